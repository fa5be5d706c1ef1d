"""The lab's websites.

Some are ordinary, some are deliberately vulnerable, and some only look vulnerable, to expose false positives.
"""

from runlane.local.lab.model import SECURITY_HEADERS, PlantedFinding, Site, SitePage

_NGINX = "nginx/1.24.0"
_APACHE = "Apache/2.4.58 (Debian)"
_GIT_HEAD = SitePage(
    "/.git/HEAD", text="ref: refs/heads/main\n", content_type="text/plain", finding=PlantedFinding.EXPOSED_GIT
)
_SCRIPT = "text/javascript"


def _env_file(*lines: str) -> SitePage:
    return SitePage(
        "/.env", text="\n".join(lines) + "\n", content_type="text/plain", finding=PlantedFinding.EXPOSED_ENV
    )


def _icon(number: int) -> bytes:
    """Build a one-pixel gray favicon. Each number gives an icon with a different hash."""
    size, pixel = b"\x01\x00\x01\x00", bytes((number, number, number, 255))
    head = (
        b"\x00\x00\x01\x00\x01\x00\x01\x01\x00\x00" + size[:2] + b"\x20\x00\x30\x00\x00\x00\x16\x00\x00\x00"
    )
    return head + pixel


UNKNOWN_HOST = Site(
    server=_NGINX,
    pages=(),
    headers=SECURITY_HEADERS,
    catch_all=SitePage("/", title="Unknown site", text="No site of this name lives here.", status=404),
)
"""The default site for unknown virtual hosts."""

TO_HTTPS = Site(
    server=_NGINX,
    pages=(),
    catch_all=SitePage("/", title="301 Moved Permanently", status=301, location="https://{host}:18443/"),
)

HOME = Site(
    server=_NGINX,
    icon=_icon(1),
    headers=SECURITY_HEADERS,
    generator="Hugo 0.128.0",
    disallow=("/drafts/", "/internal/reports/"),
    sitemap=("/", "/about", "/press/2025"),
    pages=(
        SitePage("/", title="Lab home", links=("/about", "/team#people", "news/"), scripts=("/js/site.js",)),
        SitePage("/about", title="About the lab", links=("/", "./team", "https://elsewhere.example/")),
        SitePage("/team", title="The team", links=("/about", "/contact", "/team/history")),
        SitePage("/contact", title="Contact", forms=("/contact/search",)),
        SitePage("/news/", title="News", links=("1", "2?lang=en", "../about"), scripts=("/js/site.js",)),
        SitePage("/news/1", title="First news", links=("2",)),
        SitePage("/news/2", title="Second news", links=("1",)),
        SitePage("/press/2025", title="Press 2025", text="Found by the sitemap alone."),
        SitePage("/drafts/", title="Drafts", text="Found by robots.txt alone.", scripts=("/js/site.js",)),
        SitePage("/js/site.js", text="document.title += '';", content_type=_SCRIPT),
    ),
)
"""A site without findings, with every kind of link and one broken link."""

APP = Site(
    server=_APACHE,
    headers={"X-Powered-By": "PHP/8.2.7"},
    pages=(
        SitePage(
            "/",
            title="Lab app",
            links=("/login", "/calendar?month=1", "/portal", "mailto:nobody@lab.test", "javascript:void(0)"),
            forms=("/search",),
            scripts=("/assets/app.js", "/assets/vendor.js"),
        ),
        SitePage("/login", title="Log in", links=("/help",), forms=("/signin",)),
        SitePage("/help", title="Forgot password", links=("/login", "/")),
        SitePage("/search", title="Search", links=("/search?page=2", "/")),
        SitePage("/calendar?month=1", title="January", links=("/calendar?month=2",)),
        SitePage("/calendar?month=2", title="February", links=("/calendar?month=3", "/calendar?month=1")),
        SitePage("/calendar?month=3", title="March", links=("/calendar?month=4",)),
        SitePage("/calendar?month=4", title="April", text="One link further than a crawl goes."),
        SitePage("/portal", status=302, location="/landing", title="302 Found"),
        SitePage("/landing", title="Landing", links=("/login",)),
        SitePage("/assets/app.js", text="void 0;", content_type=_SCRIPT),
        SitePage("/assets/vendor.js", text="void 1;", content_type=_SCRIPT),
        _GIT_HEAD,
    ),
)
"""Exposes its Git repository and sends no security headers."""

SHOP = Site(
    server=_APACHE,
    icon=_icon(2),
    headers=SECURITY_HEADERS,
    generator="WordPress 6.5.2",
    pages=(
        SitePage("/", title="Lab shop", links=("/item/1", "/item/2", "/cart"), scripts=("/cart.js",)),
        SitePage("/item/1", title="Item 1", links=("/item/2", "/cart")),
        SitePage("/item/2", title="Item 2", links=("/item/1", "/item/3")),
        SitePage("/item/3", title="Item 3", links=("/",)),
        SitePage("/cart", title="Cart", forms=("/search",)),
        SitePage("/cart.js", text="void 2;", content_type=_SCRIPT),
        _env_file("APP_KEY=lab-not-a-key", "DB_PASSWORD=lab-not-a-password", "DEBUG=false"),
    ),
)

API = Site(
    server="uvicorn",
    pages=(
        SitePage("/", text='{"service":"lab api"}', content_type="application/json"),
        _env_file("# deployment", "SMTP_HOST=mail.lab.test", "SMTP_PASSWORD=lab-not-a-password"),
    ),
)
"""Serves no HTML, so the security header check does not apply."""

FILES = Site(
    server=_NGINX,
    headers=SECURITY_HEADERS,
    pages=(
        SitePage(
            "/",
            title="Index of /",
            links=("archive/", "report.txt"),
            finding=PlantedFinding.DIRECTORY_LISTING,
        ),
        SitePage("/archive/", title="Archive", text="An index page stands in front of these files."),
        SitePage("/report.txt", text="Nothing to report.\n", content_type="text/plain"),
    ),
)

WEBMAIL = Site(
    server=_APACHE,
    headers=SECURITY_HEADERS,
    pages=(
        SitePage("/", title="Lab mail", forms=("/login",)),
        SitePage("/login", title="Log in", links=("/",)),
    ),
)

OLD = Site(
    server="Apache/2.2.22 (Unix)",
    pages=(
        SitePage("/", title="It still works", links=("/manual",)),
        SitePage("/manual", title="Manual", links=("/",)),
    ),
)
"""An unmaintained server with no security headers and an expired certificate."""

CHAIN = Site(
    server=_NGINX,
    headers=SECURITY_HEADERS,
    pages=(
        SitePage("/", status=302, location="/step-1", title="302 Found"),
        SitePage("/step-1", status=307, location="/step-2", title="307 Temporary Redirect"),
        SitePage("/step-2", status=301, location="/end", title="301 Moved Permanently"),
        SitePage("/end", title="End of the chain"),
    ),
)

BLOG = Site(
    server=_NGINX,
    headers=SECURITY_HEADERS,
    pages=(
        SitePage(
            "/",
            title="Index of /thoughts, a blog",
            text="How .git/HEAD with ref: refs/heads/main, .env with KEY=VALUE and Index of / get exposed.",
            links=("/posts/1", "/posts/2"),
        ),
        SitePage("/posts/1", title="What .git/HEAD tells", links=("/", "/posts/2")),
        SitePage("/posts/2", title="Index of /", text="Parent Directory: a story.", links=("/posts/1",)),
        SitePage("/.git/HEAD", title="Not here", text="You looked for .git/HEAD. Nice try.", status=403),
    ),
)
"""A decoy that mentions every vulnerability but has none."""

STATUS = Site(
    server="Caddy",
    headers=SECURITY_HEADERS,
    delay_ms=40,
    pages=(
        SitePage("/", title="Lab status", links=("/history",)),
        SitePage("/history", title="History", links=("/",)),
    ),
)

SOFT_404 = Site(
    server=_NGINX,
    headers=SECURITY_HEADERS,
    pages=(SitePage("/", title="Welcome", links=("/welcome",)),),
    catch_all=SitePage(
        "/", title="Welcome", text="ref: refs/heads/main KEY=VALUE is what you asked for, surely."
    ),
)
"""A decoy that returns status 200 for every path."""

DEV = Site(
    server="Werkzeug/3.0.1 Python/3.11.7",
    headers={"X-Content-Type-Options": "nosniff"},  # only one of the required headers
    pages=(
        SitePage("/", title="Dev box", links=("/status",), scripts=("/dev.js",)),
        SitePage("/status", title="Debug", links=("/",)),
        SitePage("/dev.js", text="void 3;", content_type=_SCRIPT),
        _GIT_HEAD,
        _env_file("export STRIPE_SECRET_KEY=lab-not-a-key", "PORT=8000"),
    ),
)

SMALL = Site(
    server=_NGINX,
    pages=(
        SitePage("/", title="Small lab", links=("/page-1",)),
        SitePage("/page-1", title="One", links=("/", "/page-2")),
        SitePage("/page-2", title="Two"),
        _GIT_HEAD,
    ),
)

ADMIN = Site(
    server=_APACHE,
    headers=SECURITY_HEADERS,
    login=("admin", "admin"),
    icon=_icon(3),
    pages=(SitePage("/", title="Lab admin", links=("/users",)), SitePage("/users", title="Users")),
)
"""Protected by default credentials."""

IPV6 = Site(
    server="Caddy",
    headers=SECURITY_HEADERS,
    pages=(SitePage("/", title="Lab over IPv6", links=("/welcome",)), SitePage("/welcome", title="Hello")),
)
"""Reachable only over IPv6."""
