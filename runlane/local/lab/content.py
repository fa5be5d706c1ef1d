"""Rendering of the HTTP responses of the lab's websites. This module does no I/O.

The test servers send these responses, and the expected scan results are computed from them.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from html import escape
from urllib.parse import urljoin, urlsplit

from runlane.local.lab.model import LinkPlace, PlantedFinding, Site, SitePage, WebConfig

ROBOTS_PATH = "/robots.txt"
SITEMAP_PATH = "/sitemap.xml"
ICON_PATH = "/favicon.ico"
_UNAUTHORIZED = SitePage("/", title="401 Unauthorized", text="Authentication required.", status=401)
_PARENT = ("../",)


@dataclass(frozen=True, slots=True)
class Origin:
    """The scheme, host and port of a web service."""

    scheme: str
    host: str
    port: int

    def url(self, path: str) -> str:
        """Return the URL of `path`, always with the port, because the lab uses no default ports."""
        return f"{self.scheme}://{self.host}:{self.port}{path}"

    def local_path(self, url: str) -> str | None:
        """Return the path and query of `url`, or None if it has another origin."""
        parts = urlsplit(url)
        if (parts.scheme, parts.hostname, parts.port) != (self.scheme, self.host, self.port):
            return None
        return (parts.path or "/") + (f"?{parts.query}" if parts.query else "")


@dataclass(frozen=True, slots=True)
class LabResponse:
    """An HTTP response of the lab, and the page definition that it was rendered from."""

    status: int
    headers: Mapping[str, str]
    """The response headers, except Content-Length and Connection."""
    body: bytes
    page: SitePage


def render_response(
    web: WebConfig, origin: Origin, target: str, login: tuple[str, str] | None = None
) -> LabResponse:
    """Render a test web server's response to a GET of `target`, which is a path with an optional query.

    The page is looked up with the query, then without it. If neither exists, the site's catch-all page is
    served, or else a 404. `login` is the request's user name and password.
    """
    site = web.site_for(origin.host)
    is_locked = site.login is not None and login != site.login
    page = _UNAUTHORIZED if is_locked else _find_page(site, origin, target)
    headers = {"Server": site.server, "Content-Type": page.content_type, **site.headers}
    if is_locked:
        headers["WWW-Authenticate"] = 'Basic realm="Lab"'
    if page.location is not None:
        headers["Location"] = page.location.format(host=origin.host)
    text = _render_html(site, page) if page.is_html else page.text
    return LabResponse(page.status, headers, text.encode() if page.data is None else page.data, page)


def linked_paths(origin: Origin, path: str, page: SitePage) -> list[tuple[str, LinkPlace]]:
    """Return a page's same-origin link and redirect paths, in document order and without fragments."""
    base_url = origin.url(path)
    links = [
        *((href, LinkPlace.SCRIPT) for href in page.scripts),
        *((href, LinkPlace.LINK) for href in _PARENT if page.finding is PlantedFinding.DIRECTORY_LISTING),
        *((href, LinkPlace.LINK) for href in page.links),
        *((href, LinkPlace.FORM) for href in page.forms),
    ]
    if page.location is not None:
        links.append((page.location.format(host=origin.host), LinkPlace.LINK))
    found = [(origin.local_path(urljoin(base_url, reference)), via) for reference, via in links]
    return [(path, via) for path, via in found if path is not None]


def _find_page(site: Site, origin: Origin, target: str) -> SitePage:
    path = target.partition("?")[0]
    icons = [] if site.icon is None else [SitePage(ICON_PATH, content_type="image/x-icon", data=site.icon)]
    declared = {page.path: page for page in (*site.pages, *icons, *_crawler_files(site, origin))}
    page = declared.get(target) or declared.get(path) or site.catch_all
    return page or SitePage(path, title="404 Not Found", text="There is nothing here.", status=404)


def _crawler_files(site: Site, origin: Origin) -> list[SitePage]:
    pages = []
    if site.disallow or site.sitemap:
        lines = ["User-agent: *", *(f"Disallow: {path}" for path in site.disallow)]
        if site.sitemap:
            lines.append(f"Sitemap: {origin.url(SITEMAP_PATH)}")
        pages.append(SitePage(ROBOTS_PATH, text="\n".join(lines) + "\n", content_type="text/plain"))
    if site.sitemap:
        entries = "".join(f"<url><loc>{escape(origin.url(path))}</loc></url>" for path in site.sitemap)
        text = f'<urlset xmlns="http://www.sitemaps.org/schemas/sitemap/0.9">{entries}</urlset>'
        pages.append(SitePage(SITEMAP_PATH, text=text, content_type="application/xml"))
    return pages


def _render_html(site: Site, page: SitePage) -> str:
    head = [f"<title>{escape(page.title)}</title>"]
    if site.generator is not None:
        head.append(f'<meta name="generator" content="{escape(site.generator)}">')
    head += [f'<script src="{escape(href)}"></script>' for href in page.scripts]
    body = _render_listing(page) if page.finding is PlantedFinding.DIRECTORY_LISTING else _render_prose(page)
    return f"<!doctype html><html><head>{''.join(head)}</head><body>\n{body}\n</body></html>\n"


def _render_listing(page: SitePage) -> str:
    rows = "\n".join(
        f'<a href="{escape(href)}">{escape(href)}</a>  01-Jan-2026 10:00  4711' for href in page.links
    )
    return f'<h1>{escape(page.title)}</h1><hr><pre><a href="../">../</a>\n{rows}\n</pre><hr>'


def _render_prose(page: SitePage) -> str:
    links = "".join(f'<li><a href="{escape(href)}">{escape(href)}</a></li>' for href in page.links)
    forms = "".join(f'<form action="{escape(href)}"><input name="q"></form>' for href in page.forms)
    return f"<h1>{escape(page.title)}</h1><p>{escape(page.text)}</p><ul>{links}</ul>{forms}"
