"""The crawler's link discovery, requests and limits."""

from collections.abc import Callable, Mapping
from typing import Any

import pytest

from runlane.scanning.probes import webcheck, webcrawl
from runlane.scanning.probes.job import EgressDenied
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.probes.webcrawl import find_links
from runlane.scanning.tools import Category, parse_records
from runlane.scanning.tools.records import UrlRecord
from runlane.scanning.tools.urls import parse_url
from tests.support.scanner.probe_servers import Reply, Request, WebServer, page, run_job, serve_http


def site(pages: Mapping[str, Reply | str]) -> Callable[[Request], Reply]:
    def respond(request: Request) -> Reply:
        found = pages.get(request.target)
        if found is None:
            return page("gone", status=404)
        return page(found) if isinstance(found, str) else found

    return respond


async def crawl(
    server: WebServer, *, is_interrupted: bool = False, **options: Any
) -> tuple[dict[str, UrlRecord], Any]:
    origin = f"http://app.test:{server.port}"
    target = {"host": "app.test", "address": server.host, "port": server.port, "url": f"{origin}/"}
    records, done = await run_job(webcrawl.run_job, target, **options)
    parsed = parse_records(Category.URL_DISCOVERY, records)
    assert parsed.reasons == {}
    urls = [record for record in parsed.records if isinstance(record, UrlRecord)]
    assert len({record.url for record in urls}) == len(urls)
    assert done.coverage == {"prefix": f"{origin}/"} | ({"interrupted": True} if is_interrupted else {})
    return {record.url.removeprefix(origin): record for record in urls}, done


def links(body: str, url: str = "http://app.test/dir/page", **headers: str) -> list[tuple[str, str]]:
    head = {"content-type": "text/html", **headers}
    response = WebResponse(parse_url(url), 200, head, (), body.encode(), False, 1, None)
    return [(str(link.url), link.found_in) for link in find_links(response)]


async def test_each_url_is_reported_once_at_its_minimum_depth() -> None:
    pages: dict[str, Reply | str] = {
        "/": '<script src=s.js></script><a href="/a#x">a</a><a href="a#y"></a><form action=/f></form>',
        "/a": '<a href="/">up</a><a href="/b">b</a><a href="/gone">gone</a>',
        "/b": '<a href="/c">c</a>',
        "/c": '<a href="/too-deep">d</a>',
        "/s.js": Reply(b"'<a href=/no>'", headers={"Content-Type": "text/javascript"}),
        "/f": "form",
    }
    async with serve_http(site(pages)) as server:
        found, done = await crawl(server, intrusive=True)

    assert {path: (record.status, record.depth, record.found_in) for path, record in found.items()} == {
        "/": (200, 0, "start"),
        "/s.js": (200, 1, "script"),
        "/a": (200, 1, "link"),
        "/f": (200, 1, "form"),
        "/b": (200, 2, "link"),
        "/gone": (404, 2, "link"),
        "/c": (200, 3, "link"),
    }
    assert (done.complete, done.reachable) == (True, True)


async def test_urls_from_robots_and_sitemaps_have_depth_one() -> None:
    def respond(request: Request) -> Reply:
        here = f"http://{request.headers['host']}"
        robots = f"User-agent: *\nDisallow: /secret/\nAllow: /ok$\nDisallow: /*?x\nSitemap: {here}/maps.xml\n"
        xml = {"Content-Type": "application/xml"}
        pages: dict[str, Reply | str] = {
            "/": '<a href="/secret/">also linked</a>',
            "/robots.txt": Reply(robots.encode(), headers={"Content-Type": "text/plain"}),
            "/maps.xml": Reply(
                f"<sitemapindex><loc>{here}/map1.xml</loc><loc>{here}/maps.xml</loc></sitemapindex>".encode(),
                headers=xml,
            ),
            "/map1.xml": Reply(
                f"<urlset><url><loc>\n{here}/listed </loc></url><loc>http://x.test/</loc></urlset>".encode(),
                headers=xml,
            ),
        }
        return site(pages)(request)

    async with serve_http(respond) as server:
        found, _ = await crawl(server)

    assert {path: (record.depth, record.found_in) for path, record in found.items()} == {
        "/": (0, "start"),
        "/secret/": (1, "robots"),
        "/ok": (1, "robots"),
        "/listed": (1, "sitemap"),
    }


async def test_other_origins_are_neither_reported_nor_requested() -> None:
    async with serve_http(lambda _: page("x"), host="127.0.0.2") as other:
        body = f'<a href="http://127.0.0.2:{other.port}/x"></a><a href="https://app.test/"></a>'
        async with serve_http(site({"/": body})) as server:
            found, _ = await crawl(server)

    assert set(found) == {"/"}
    assert other.connections == 0


@pytest.mark.core
async def test_only_same_origin_redirects_are_followed() -> None:
    pages: dict[str, Reply | str] = {
        "/": '<a href="/in"></a><a href="/out"></a>',
        "/in": Reply(status=302, headers={"Location": "/landed"}),
        "/out": Reply(status=302, headers={"Location": "http://169.254.169.254/latest/"}),
    }
    async with serve_http(site(pages)) as server:
        found, done = await crawl(server, intrusive=True)

    assert {path: (record.status, record.depth) for path, record in found.items()} == {
        "/": (200, 0),
        "/in": (302, 1),
        "/out": (302, 1),
        "/landed": (404, 2),
    }
    assert done.complete


async def test_post_forms_are_reported_but_not_requested() -> None:
    body = '<form method=POST action="/delete"></form><form action="/search"><input name=q></form>'
    async with serve_http(site({"/": body})) as server:
        found, done = await crawl(server)

    assert (found["/delete"].status, found["/search"].status) == (None, 404)
    assert "/delete" not in server.targets
    assert done.complete


async def test_crawl_stops_at_the_page_limit() -> None:
    def respond(request: Request) -> Reply:
        here = request.target.rstrip("/")
        return page("".join(f'<a href="{here}/p{number}x"></a>' for number in range(30)))

    async with serve_http(respond) as server:
        found, done = await crawl(server, max_pages=50)

    requested = [path for path, record in found.items() if record.status is not None]
    assert len(requested) == 50
    assert len(found) > 50
    assert not done.complete


async def test_unresponsive_site_gives_an_incomplete_empty_result() -> None:
    async with serve_http(lambda _: b"") as server:
        found, done = await crawl(server)

    assert (found, done.complete, done.reachable) == ({}, False, False)


async def test_failed_page_is_reported_without_a_status() -> None:
    def respond(request: Request) -> Reply | bytes:
        return b"" if request.target == "/broken" else page('<a href="/broken"></a>')

    async with serve_http(respond) as server:
        found, done = await crawl(server, is_interrupted=True)

    assert found["/broken"].status is None
    assert (done.complete, done.reachable) == (False, True)


async def test_forbidden_site_is_not_contacted() -> None:
    async with serve_http(lambda _: page("x")) as server:
        with pytest.raises(EgressDenied):
            await crawl(server, allow=[])

    assert server.connections == 0


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ('<a href="../x?b=1&amp;a=2#f">', [("http://app.test/x?b=1&a=2", "link")]),
        ('<base href="/other/"><a href="x">', [("http://app.test/other/x", "link")]),
        ('<a href=" /a\n/b c ">', [("http://app.test/a/b%20c", "link")]),
        ('<iframe src="//x.test/y">', [("http://x.test/y", "link")]),
        ('<meta http-equiv=Refresh content="0; URL=/next">', [("http://app.test/next", "link")]),
        ('<a href="/x?a=1&copy=2&region=3">', [("http://app.test/x?a=1&copy=2&region=3", "link")]),
        ("<form>", [("http://app.test/dir/page", "form")]),
        ('<a href="javascript:x()"><a href="mailto:a@b"><a href="http://[">', []),
        ('<a href="http://user:pw@app.test/">', []),
        ("<a><script></script>", []),
    ],
)
def test_references_are_resolved_as_in_browsers(body: str, expected: list[tuple[str, str]]) -> None:
    assert links(body) == expected


@pytest.mark.parametrize("path", ["/app/", "/app", "/app/login.php?next=1"])
async def test_application_under_a_start_url_is_checked(path: str) -> None:
    secrets = Reply(b"APP_ENV=production\nDB_PASSWORD=invented\n", headers={"Content-Type": "text/plain"})
    async with serve_http(site({path: "app", "/app/.env": secrets})) as server:
        origin = f"http://app.test:{server.port}"
        start_urls = [origin + path, f"http://other.test:{server.port}/other", "http://app.test:1/other"]
        found, done = await crawl(server, start_urls=start_urls)
        target = {"host": "app.test", "address": server.host, "port": server.port, "url": f"{origin}/"}
        findings, _ = await run_job(webcheck.run_job, target, start_urls=start_urls)

    assert (found[path].status, done.reason) == (200, None)
    assert "/other" not in found
    assert f"{origin}/app/.env" in [finding["url"] for finding in findings]


@pytest.mark.parametrize("pages", [{}, {"/": "<title>Welcome to nginx!</title>"}])
async def test_site_without_a_visible_application_is_reported(pages: dict[str, str]) -> None:
    async with serve_http(site(pages)) as server:
        _, done = await crawl(server)

    assert (done.reason, done.complete) == ("no_application", True)
