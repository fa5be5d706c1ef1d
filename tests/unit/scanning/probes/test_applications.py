"""Applications behind nginx: the ways that lead to them, and the proxy's handling of their paths."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from runlane.core.rate import AddressSpacer
from runlane.scanning.probes import webcheck, webcrawl, webprobe
from runlane.scanning.probes.html import read_page
from runlane.scanning.probes.page_redirects import find_page_redirect
from runlane.scanning.probes.web import WebClient
from runlane.scanning.tools.urls import parse_url
from tests.support.ports import free_port
from tests.support.scanner.probe_servers import Reply, page, run_job, serve_dns, serve_http
from tests.support.scanner.reproduction import find_unproven
from tests.support.servers.daemons import run_nsd
from tests.support.servers.nginx import Nginx, run_nginx, write_files

DUMP, STYLE = "CREATE TABLE staff (name text);", "<link rel=stylesheet href=/static/site.css>"
FILES = {
    "www/index.html": f"<title>Acme</title>{STYLE}<a href=/about/><a href=/billing/><a href=/tools/wiki/>",
    "www/about/index.html": f"<title>About</title>{STYLE}",
    "www/static/site.css": "p {}",
    "www/blog.html": "<title>Blog</title>",
    "www/blog/post.html": "<title>Post</title>",
    "srv/static/site.css": "p {}",
    "srv/public/site.css": "p {}",
    "srv/package.json": '{"dependencies": {"express": "4.17.1"}}',
    "srv/WEB-INF/web.xml": '<?xml version="1.0"?><web-app version="4.0"></web-app>',
    "dumps/nightly.txt": "",
    "app/index.html": "<title>Billing</title>",
    "app/login": "<title>Sign in</title><input type=password>",
    "app/backup.sql": DUMP,
    "app/v1/index.html": "<title>Version one</title>",
    "app/admin/index.html": "<title>Staff</title>",
    "secret/.htpasswd": "admin:$apr1$invented$0123456789abcdefghijkl\n",
    "old/index.html": "<title>Old</title>",
    "old/mysql.sql": DUMP,
    "plain/index.html": "<title>Acme</title><a href=/billing/>",
    "plain/billing/index.html": "<title>Billing</title>",
    "plain/billing/backup.sql": DUMP,
}
# A backend that, like many frameworks, ignores case and a final slash.
BACKEND = """root app; error_page 404 @missing; location @missing { return 404 'No such page'; }
    location ~* ^/admin/?$ { try_files /admin/index.html =404; }"""
PROMETHEUS = """location = /prometheus/ { return 302 /prometheus/graph; }
    location = /prometheus/graph { return 200 '<title>Prometheus</title>'; }
    location = /prometheus/api/v1/status/flags { return 200 '{"status":"success","query.timeout":"2m"}'; }"""
SHOP = "location /q7/ { proxy_pass http://APP/; } location = / { %s }"
GATE = "root app; location / { if ($cookie_seen != 1) { %s } } location = /gate { %s }"
SET_COOKIE = "add_header Set-Cookie 'seen=1; Path=/';"
DENY = "location / { proxy_pass http://APP; } location %s { deny all; }"
FRONT = "location = / { return 200 '<title>Acme</title>%s'; }"
BARE = FRONT % ""
INDEX = """location = / { default_type application/json; return 200 '{"me": "/v1/account"}'; }"""
SCRIPT = (
    FRONT % "<script src=/js/a.js></script>"
    + """location = /js/a.js { return 200 'fetch("/v1/account"); fetch("/v1/jobs/1/neustart")'; }"""
)
API = """location = /v1/account { default_type application/json; add_header Access-Control-Allow-Origin %s;
    add_header Access-Control-Allow-Credentials true; return 200 '{}'; }"""
ORIGIN = API % "$allowed" + "set $allowed ''; if ($http_origin ~ %s) { set $allowed $http_origin; }"
NEXT = (
    FRONT % '<a href="/login?next=/"><a href="/logout?next=/"><a href="/neustart?next=/" rel=nofollow>'
    + "location ~ ^/(login|logout|neustart)$ { return 302 %s; }"
)
CORS, REDIRECT = "cors-api-any-origin /v1/account", "open-redirect /login"
MOVED = "root app; location / { return 301 https://$host$request_uri; }"
TRAVERSAL, BYPASS = "proxy-path-traversal", "proxy-access-bypass"
SITES = {  # The configuration, and the findings above low
    "plain": ("", ""),
    "redirect": (SHOP % "return 302 /q7/login;", "exposed-sql-dump /q7/backup.sql"),
    "script": (
        SHOP % """return 200 '<title>Acme</title><script>location.replace("q7/")</script>';""",
        "exposed-sql-dump /q7/backup.sql",
    ),
    "refresh": (
        SHOP % """return 200 '<title>Acme</title><meta http-equiv=refresh content="0;url=/q7/">';""",
        "exposed-sql-dump /q7/backup.sql",
    ),
    "cookie": (GATE % ("return 302 /gate;", f"{SET_COOKIE} return 302 /;"), "exposed-sql-dump /backup.sql"),
    "script-cookie": (
        GATE % ("""return 200 '<script>document.cookie="seen=1;path=/";location.reload()</script>';""", ""),
        "exposed-sql-dump /backup.sql",
    ),
    "linked": ("location /billing/ { proxy_pass http://APP/; }", "exposed-sql-dump /billing/backup.sql"),
    "nested": (
        "location /tools/wiki/ { proxy_pass http://APP/; }",
        "exposed-sql-dump /tools/wiki/backup.sql",
    ),
    "folder": ("root plain;", "exposed-sql-dump /billing/backup.sql"),
    "unlinked": (PROMETHEUS, "prometheus-no-auth /prometheus/api/v1/status/flags"),
    "topics": (
        "location ^~ /app/ { proxy_pass http://APP/; }"
        "location ~ ^/([a-z]+)/$ { return 200 '<title>Thema $1</title><link rel=stylesheet href=/t.css>'; }",
        "exposed-sql-dump /app/backup.sql",
    ),
    "alias": ("location /static { alias FOLDER/srv/public/; }", f"{TRAVERSAL} /static/"),
    "alias-files": (
        "location /static { alias FOLDER/srv/static/; if (-d $request_filename) { return 404; } }",
        f"{TRAVERSAL} /static/",
    ),
    "alias-ok": ("location /static/ { alias FOLDER/srv/public/; }", ""),
    "alias-no-slashes": ("location /static { alias FOLDER/srv/public; }", ""),
    "alias-unlinked": (f"{BARE} location /static {{ alias FOLDER/srv/static/; }}", f"{TRAVERSAL} /static/"),
    "alias-unlinked-ok": (f"{BARE} location /static/ {{ alias FOLDER/srv/static/; }}", ""),
    "robots": (
        "location = /robots.txt { return 200 'Disallow: /db-exports/'; }"
        "location /db-exports/ { alias FOLDER/dumps/; autoindex on; }",
        "directory-listing /db-exports/",
    ),
    "cors-index": (INDEX + API % "$http_origin", CORS),
    "cors-script": (SCRIPT + API % "$http_origin", CORS),
    "cors-twice": (
        INDEX.replace('"}', '", "orders": "/v1/orders"}')
        + API % "$http_origin"
        + API.replace("account", "orders") % "$http_origin",
        CORS,
    ),
    "cors-prefix": (INDEX + ORIGIN % "^https://cors-prefix.test", "cors-api-origin-prefix /v1/account"),
    "cors-suffix": (INDEX + ORIGIN % "cors-suffix.test$", "cors-api-origin-suffix /v1/account"),
    "cors-exact": (INDEX + ORIGIN % "^https://cors-exact.test$", ""),
    "cors-null": (INDEX + API % "null", ""),
    "cors-ok": (INDEX + API % "https://app.test", ""),
    "next": (NEXT % "$arg_next", REDIRECT),
    "next-slash": (
        NEXT % "$to" + "absolute_redirect off; set $to /; if ($arg_next ~ ^/) { set $to $arg_next; }",
        REDIRECT,
    ),
    "next-ok": (NEXT % "/", ""),
    "project": (
        f"root srv; {BARE} add_header X-Powered-By Servlet/4.0;",
        "exposed-web-inf /WEB-INF/web.xml",
    ),
    "forwarded-host": ("location = / { return 302 http://$http_x_forwarded_host/about/; }", ""),
    "internal": ("location = /about/ { return 302 http://10.1.2.3:8080/; }", ""),
    "pass": ("location /billing { proxy_pass http://APP/v1/; }", f"{TRAVERSAL} /billing/"),
    "pass-ok": ("location /billing/ { proxy_pass http://APP/v1/; }", ""),
    "filter": (r"if ($request_uri ~ '\.\.') { return 403; }", ""),
    "catch-all": ("try_files $uri /index.html;", ""),
    "exact-rule": (DENY % "= /admin/" + "location ~ sql { deny all; }", f"{BYPASS} /admin/"),
    "prefix-rule": (DENY % "/admin" + "location ~ sql { deny all; }", f"{BYPASS} /admin/"),
    "rule-ok": (DENY % "~* ^/admin|sql", ""),
    "forwarded": (
        "location /admin/ { root app; if ($http_x_forwarded_for != 127.0.0.1) { return 403; } }",
        f"{BYPASS} /admin/",
    ),
    "forwarded-site": ("if ($http_x_real_ip !~ ^192.168) { return 403; }", f"{BYPASS} /"),
    "denied-site": ("deny all;", ""),
    "page-beside-folder": (
        "location = / { return 200 '<title>Acme</title><a href=/blog/>'; }"
        "location / { try_files $uri.html $uri $uri/ =404; }",
        "",
    ),
    "injection": ("return 301 https://$host$uri;", "proxy-header-injection /runlane%0D%0AX-Runlane-Check:1"),
    "injection-ok": ("return 301 https://$host$request_uri;", ""),
    "renamed": ("return 301 http://www.renamed.test$request_uri;", ""),
    "beside-redirect": (MOVED + r"location ~ \.sql$ { }", "exposed-sql-dump /backup.sql"),
    "files-before-redirect": (
        "root old; try_files $uri @tls; location @tls { return 301 https://$host$request_uri; }",
        "exposed-sql-dump /mysql.sql",
    ),
    "passwords-before-redirect": (
        "root secret; try_files $uri @tls; location @tls { return 301 https://$host$request_uri; }",
        "exposed-htpasswd /.htpasswd",
    ),
    "lone-exception": (MOVED + "location = /mysql.sql { root old; }", ""),
    "own-store": ("return 404 '<Error><Code>NoSuchBucket</Code></Error>';", ""),
    "bucket": (
        "add_header X-Amz-Cf-Id 1 always; return 404 '<Error><Code>NoSuchBucket</Code></Error>';",
        "unclaimed-bucket /",
    ),
    "private-bucket": ("return 404 '<Error><Code>NoSuchKey</Code></Error>';", ""),
    "pages": ("""return 404 "<p>There isn't a GitHub Pages site here.";""", "unclaimed-site /"),
    "article": ("""location = / { return 200 "<p>There isn't a GitHub Pages site here."; }""", ""),
}
REASONS = dict.fromkeys(("denied-site", "forwarded-site"), "blocked") | {"catch-all": "catch_all"}
REASONS |= dict.fromkeys(("cors-script", "next", "next-slash", "next-ok", "robots"), "withheld")
SCRIPT_HOSTS = {
    "cdn.lapsed.example": ["lapsed.example"],
    "alias.vendor.example": ["alias.vendor.example"],
    "cdn.vendor.example": [],
    "gone.vendor.example": [],
}
"""By the host of a script, the names through which anyone could take it over."""


@dataclass(frozen=True)
class Proxy:
    nginx: Nginx
    port: int

    def target(self, site: str) -> dict[str, Any]:
        host = f"{site}.test"
        return {"host": host, "address": "127.0.0.1", "port": self.port, "url": f"http://{host}:{self.port}/"}

    async def check(self, site: str, known: str = "", **options: Any) -> tuple[set[str], Any]:
        target = self.target(site)
        target["known_findings"] = [known.replace(" /", f" {target['url']}")] if known else []
        records: Any
        async with serve_dns({}) as names:  # The check of an unclaimed site looks up its name.
            options.setdefault("resolver", names.address)
            records, done = await run_job(webcheck.run_job, target, **options)
        # The cookie that a script sets has to be copied by hand.
        assert not await find_unproven(
            each for each in records if each["severity"] not in ("info", "low") and site != "script-cookie"
        )
        return {
            f"{each['check']} {parse_url(each['url']).path}"
            for each in records
            if each["severity"] not in ("info", "low") and each["check"] != "cleartext-password-form"
        }, done


@pytest.fixture(autouse=True)
def no_pacing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AddressSpacer, "wait_s", lambda *_: 0)


@pytest.fixture(scope="module")
def proxy(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Proxy]:
    folder, port, backend = (
        tmp_path_factory.mktemp("proxy"),
        free_port(),
        f"127.0.5.1:{free_port('127.0.5.1')}",
    )
    write_files(folder, FILES)
    config = f"root www; default_type text/html; server {{ listen {backend}; {BACKEND} }}" + "".join(
        f"server {{ listen 127.0.0.1:{port}; server_name {name}.test; {rules} }}"
        for name, (rules, _) in SITES.items()
    )
    widget = FRONT % "<script src=//$1/a.js></script>"
    config += f"server {{ listen 127.0.0.1:{port}; server_name ~^(.+.example).test$; {widget} }}"
    with run_nginx(folder, config.replace("APP", backend).replace("FOLDER", str(folder))) as nginx:
        yield Proxy(nginx, port)


@pytest.mark.parametrize("site", SITES)
async def test_only_the_weak_site_is_reported(proxy: Proxy, site: str) -> None:
    found, done = await proxy.check(site)

    assert found == {SITES[site][1]} - {""}
    assert done.reason in (None, REASONS.get(site)), done.error


@pytest.mark.parametrize(
    ("check", "weak", "twin"),
    [
        ("cleartext-password-form", "redirect", "injection-ok"),
        ("cors-api-null-origin", "cors-null", "cors-ok"),
        ("exposed-dependency-list", "project", "catch-all"),
        ("proxy-forwarded-host", "forwarded-host", "redirect"),
        ("proxy-internal-address", "internal", "redirect"),
    ],
)
async def test_minor_weakness_is_reported_with_proof(proxy: Proxy, check: str, weak: str, twin: str) -> None:
    found, _ = await run_job(webcheck.run_job, proxy.target(weak), only=[check])
    others, _ = await run_job(webcheck.run_job, proxy.target(twin), only=[check])

    assert ([each["check"] for each in found], others) == ([check], [])
    assert not await find_unproven(found)


async def test_script_is_reported_only_if_its_host_can_be_registered(proxy: Proxy, tmp_path: Path) -> None:
    zones = {"example": "", "vendor.example": "cdn A 192.0.2.1\nalias CNAME cdn.lapsed.example."}
    with run_nsd(tmp_path, ("127.0.5.2", free_port("127.0.5.2")), zones) as resolver:
        for host, expected in SCRIPT_HOSTS.items():
            options = {"only": ["claimable-script"], "resolver": resolver}
            target = proxy.target(host)
            found, done = await run_job(webcheck.run_job, target, **options)

            assert [(each["check"], each["claimable"]) for each in found] == [
                ("claimable-script", [name]) for name in expected
            ]
            assert done.reason is None
            assert not await find_unproven(found)

            target["known_findings"] = [f"claimable-script {target['url']}"]
            _, again = await run_job(webcheck.run_job, target, **options)
            assert again.coverage["references"] == {"claimable-script": [] if expected else [host]}


async def test_unclaimed_bucket_names_its_provider_for_as_long_as_the_route_leads_there(
    tmp_path: Path,
) -> None:
    missing = Reply(b"<Error><Code>NoSuchBucket</Code></Error>", 404, {"X-Amz-Cf-Id": "1"})
    claimed, own = Reply(b"<p>Hello", 200, missing.headers), page("<p>Hello")
    zones = {
        "corp.test": "www CNAME edge\nedge CNAME shop.store.test.\ndirect A 127.0.0.1",
        "store.test": "shop CNAME front\nfront A 127.0.0.1",
    }
    provider = ["shop.store.test", "front.store.test", "127.0.0.1"]
    reply = missing

    with run_nsd(tmp_path, ("127.0.5.2", free_port("127.0.5.2")), zones) as resolver:
        async with serve_http(lambda _: reply) as server:

            async def scan(label: str, *known: str) -> tuple[list[Any], Any]:
                target = {"host": f"{label}.corp.test", "address": server.host, "port": server.port}
                target |= {"tls": False, "known_findings": list(known)}
                return await run_job(webcheck.run_job, target, only=["unclaimed-bucket"], resolver=resolver)

            [direct], [aliased] = [(await scan(label))[0] for label in ("direct", "www")]
            assert (direct["claimable"], aliased["claimable"]) == (provider[2:], provider[:1])

            known = f"unclaimed-bucket {aliased['url']}"
            for reply, references in ((claimed, provider), (own, [])):  # noqa: B007  # The server reads it.
                assert (await scan("www", known))[1].coverage["references"] == {known: references}


@pytest.mark.parametrize(
    "text", ["mailto:a@pay.corp.test", "connect-src pay.corp.test;", '"pay.corp.test"', "<td>pay.corp.test."]
)
async def test_name_is_found_outside_a_url(text: str) -> None:
    async with serve_http(lambda _: page(f"{text} //pay.corp.test.evil.test %2Fb.corp.test")) as server:
        target = {"host": server.host, "port": server.port, "tls": False, "domain": "corp.test"}
        urls, _ = await run_job(webcrawl.run_job, target)

    assert urls[0]["names"] == ["pay.corp.test"]


@pytest.mark.parametrize("site", ["next", "cors-script"])
async def test_action_is_not_tested_as_a_redirect_or_an_endpoint(proxy: Proxy, site: str) -> None:
    found, _ = await proxy.check(site, only=["open-redirect", "cors-api-any-origin"])

    assert found
    assert [each for each in proxy.nginx.requests() if "logout" in each or "neustart" in each] == []


async def test_section_of_a_site_is_spared_the_checks_of_an_application(proxy: Proxy) -> None:
    await proxy.check("plain", only=["exposed-sql-dump"])

    requests = "\n".join(each for each in proxy.nginx.requests() if each.startswith("plain."))
    assert " /about/ " in requests
    assert " /about/backup.sql " not in requests


async def count_requests(proxy: Proxy, site: str, target: Any = None, **options: Any) -> tuple[Any, Any, Any]:
    """Return the plain requests of a job by path, with its records and its result."""
    with patch.object(WebClient, "get", autospec=True, side_effect=WebClient.get) as get:
        records, done = await run_job(webcheck.run_job, proxy.target(site) | (target or {}), **options)
    plain = (call.args[1] for call in get.call_args_list if not any(call.args[3:]))
    return Counter(f"{url.path}?{url.query}".rstrip("?") for url in plain), records, done


async def test_guess_is_no_application_if_any_word_gets_its_page(proxy: Proxy) -> None:
    requests, _, _ = await count_requests(proxy, "topics", only=["exposed-sql-dump"])

    assert {"/app/dump.sql", "/kibana/", "/kibana/dump.sql"} & set(requests) == {"/app/dump.sql", "/kibana/"}


@pytest.mark.parametrize(
    ("site", "moved_to"), [("injection-ok", "injection-ok.test:443"), ("renamed", "www.renamed.test:80")]
)
async def test_site_that_only_redirects_gets_few_requests(proxy: Proxy, site: str, moved_to: str) -> None:
    requests, _, done = await count_requests(proxy, site)

    assert done.coverage["moved_to"] == moved_to
    assert requests.total() < 25
    assert "exposed-git" in done.coverage["checks"]
    assert "exposed-sql-dump" not in done.coverage["checks"]  # Only one of its paths was tried.


@pytest.mark.parametrize(
    "options",
    [{"all_paths": True}, {"known": "exposed-sql-dump /backup.sql"}, {"only": ["exposed-sql-dump"]}],
)
async def test_redirect_is_not_trusted_on_request_or_after_a_finding(proxy: Proxy, options: Any) -> None:
    found, _ = await proxy.check("lone-exception", **options)

    assert found == {"exposed-sql-dump /mysql.sql"}


async def test_one_crawl_gives_the_urls_and_feeds_the_checks(proxy: Proxy) -> None:
    requests, records, done = await count_requests(proxy, "linked", report_urls=True)
    urls, crawl = await run_job(webcrawl.run_job, proxy.target("linked"))

    *linked, guessed = (each for each in records if "check" not in each)
    assert (linked, guessed["url"]) == (urls, f"{proxy.target('linked')['url']}billing/admin/")
    assert done.coverage["crawl"] == crawl.coverage
    assert "exposed-sql-dump" in {each.get("check") for each in records}
    # The witnesses of the site and of the finding's directory must be current.
    assert {path: count for path, count in requests.items() if count > 1} == {"/": 2, "/billing/": 2}


@pytest.mark.parametrize(("site", "is_crawled"), [("linked", False), ("plain", True)])
async def test_unchanged_site_is_crawled_only_if_a_finding_has_gone(
    proxy: Proxy, site: str, is_crawled: bool
) -> None:
    finding = f"exposed-sql-dump {proxy.target(site)['url']}billing/backup.sql"
    _, _, full = await count_requests(proxy, site, {"known_findings": [finding]}, only=["exposed-sql-dump"])

    target = {"known_findings": [finding], "only": ["exposed-sql-dump"]}
    requests, records, done = await count_requests(proxy, site, target, report_urls=True)

    assert ("/about/" in requests, len(records)) == (is_crawled, 0 if is_crawled else 1)
    assert done.coverage["witness"] == full.coverage["witness"]


async def test_application_limit_is_reported(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(webcheck, "_UNLINKED_APPLICATIONS", ("/admin/", "/v1/"))

    _, done = await proxy.check("cookie", only=["exposed-sql-dump"], max_applications=1)

    assert "/v1/: Only 1 applications under a path got all checks" in done.error


@pytest.mark.parametrize(
    ("site", "finding", "is_fixed"),
    [
        ("alias-ok", f"{TRAVERSAL} /static/", True),
        ("alias-unlinked-ok", f"{TRAVERSAL} /static/", True),
        ("cors-ok", CORS, True),
        ("next-ok", f"{REDIRECT}?next=https://runlane.invalid/", True),
        ("rule-ok", f"{BYPASS} /admin/", True),
        ("bucket", f"{TRAVERSAL} /static/", False),  # The directory was not seen again.
        ("cookie", f"{BYPASS} /admin/", False),  # The rule has gone, and the page is open to all.
    ],
)
async def test_retest_passes_only_a_fixed_path(proxy: Proxy, site: str, finding: str, is_fixed: bool) -> None:
    found, done = await proxy.check(site, finding, only=finding.split()[:1])

    assert (found, done.coverage["checks"]) == (set(), finding.split()[:1])
    assert ("inconclusive" not in done.coverage) is is_fixed


@pytest.mark.parametrize("site", ["cookie", "script-cookie"])
async def test_probe_and_crawler_complete_a_handshake(proxy: Proxy, site: str) -> None:
    [record], _ = await run_job(webprobe.run_job, proxy.target(site))
    urls, _ = await run_job(webcrawl.run_job, proxy.target(site))

    assert record["title"] == "Billing"
    assert [each["status"] for each in urls] == [200]


@pytest.mark.parametrize("host", ["127.0.0.1", "pages.test"])
async def test_address_is_not_an_unclaimed_name(host: str) -> None:
    async with serve_http(lambda _: page("There isn't a GitHub Pages site here.", status=404)) as server:
        target = {"host": host, "address": server.host, "port": server.port, "tls": False}
        async with serve_dns({}) as names:
            records, done = await run_job(
                webcheck.run_job, target, only=["unclaimed-site"], resolver=names.address
            )

    assert (bool(records), done.coverage["checks"]) == (host == "pages.test", ["unclaimed-site"])


@pytest.mark.parametrize(
    ("markup", "reference"),
    [
        ("<script>window.location.href = '/a/';</script>", "/a/"),
        ('<script><!--\n// Go on.\ntop.location="\\/a"\n//--></script>', "/a"),
        ("<script>location.assign(location.origin + '/a' + location.hash)</script>", "/a"),
        ("<script>setTimeout(function() { document.location = '/a' }, 500);</script>", "/a"),
        ("<body onload=\"location='/a'\">", "/a"),
        ("<script>setTimeout(() => location = '/a', 900000)</script>", None),
        ("<script>function wipe() { location = '/a' }</script>", None),
        ("<script>if (confirm('Sure?')) location = '/a'</script>", None),
        ("<script>location = '/a' + id</script>", None),
        ("<button onclick=\"location='/a'\">", None),
        ("<title>Shop</title><noscript><meta http-equiv=refresh content='0;url=/a'>", None),
    ],
)
def test_only_a_redirect_that_every_visitor_follows_counts(markup: str, reference: str | None) -> None:
    assert find_page_redirect(read_page(markup)).reference == reference
