"""Rendering of the lab's HTTP responses."""

import pytest

from runlane.local.lab.content import Origin, linked_paths, render_response
from runlane.local.lab.model import SECURITY_HEADERS, LinkPlace, PlantedFinding, Site, SitePage, WebConfig

ORIGIN = Origin("http", "a.test", 8080)


def site(*pages: SitePage, **fields: object) -> WebConfig:
    return WebConfig(Site("server/1", pages, **fields))  # type: ignore[arg-type]  # test factory


def test_unknown_path_is_not_found() -> None:
    assert render_response(site(SitePage("/")), ORIGIN, "/x").status == 404


def test_match_with_query_takes_precedence_over_path() -> None:
    web = site(SitePage("/p", title="all"), SitePage("/p?n=1", title="one"))

    assert render_response(web, ORIGIN, "/p?n=1").page.title == "one"
    assert render_response(web, ORIGIN, "/p?n=2").page.title == "all"


def test_catch_all_serves_undeclared_paths() -> None:
    web = site(SitePage("/"), catch_all=SitePage("/", title="soft"))

    reply = render_response(web, ORIGIN, "/anything")

    assert (reply.status, reply.page.title) == (200, "soft")


def test_redirect_uses_the_requested_host() -> None:
    web = site(SitePage("/", status=301, location="https://{host}:8443/"))

    assert render_response(web, ORIGIN, "/").headers["Location"] == "https://a.test:8443/"


def test_host_header_selects_the_site() -> None:
    web = WebConfig(Site("default", ()), {"a.test": Site("named", (SitePage("/"),), SECURITY_HEADERS)})

    named, other = (
        render_response(web, ORIGIN, "/"),
        render_response(web, Origin("http", "127.7.0.9", 8080), "/"),
    )

    assert (named.status, named.headers["Server"]) == (200, "named")
    assert (other.status, other.headers["Server"]) == (404, "default")


def test_robots_lists_disallowed_paths_and_the_sitemap() -> None:
    web = site(SitePage("/"), disallow=("/hidden",), sitemap=("/listed",))

    robots, sitemap = (
        render_response(web, ORIGIN, "/robots.txt"),
        render_response(web, ORIGIN, "/sitemap.xml"),
    )

    assert robots.body.decode().splitlines() == [
        "User-agent: *",
        "Disallow: /hidden",
        "Sitemap: http://a.test:8080/sitemap.xml",
    ]
    assert b"<loc>http://a.test:8080/listed</loc>" in sitemap.body


def test_site_without_rules_has_no_robots_file() -> None:
    assert render_response(site(SitePage("/")), ORIGIN, "/robots.txt").status == 404


def test_page_content_is_html_escaped() -> None:
    body = render_response(site(SitePage("/", title="<b>", links=('"x',))), ORIGIN, "/").body

    assert b"<title>&lt;b&gt;</title>" in body
    assert b'href="&quot;x"' in body


def test_directory_listing_uses_autoindex_markup() -> None:
    page = SitePage("/", title="Index of /", links=("a.txt",), finding=PlantedFinding.DIRECTORY_LISTING)

    body = render_response(site(page), ORIGIN, "/").body

    assert b'<h1>Index of /</h1><hr><pre><a href="../">../</a>\n<a href="a.txt">a.txt</a>' in body


@pytest.mark.parametrize(
    ("href", "path"),
    [
        ("/x", "/x"),
        ("y", "/d/y"),
        ("../z", "/z"),
        ("/x#part", "/x"),
        ("?n=1", "/d/?n=1"),
        ("http://a.test:8080/same", "/same"),
    ],
)
def test_reference_is_resolved_against_its_page(href: str, path: str) -> None:
    assert linked_paths(ORIGIN, "/d/", SitePage("/d/", links=(href,))) == [(path, LinkPlace.LINK)]


@pytest.mark.parametrize(
    "href",
    [
        "http://b.test:8080/",
        "https://a.test:8080/",
        "http://a.test/",
        "mailto:a@a.test",
        "javascript:void(0)",
    ],
)
def test_cross_origin_reference_is_ignored(href: str) -> None:
    assert linked_paths(ORIGIN, "/", SitePage("/", links=(href,))) == []


def test_linked_paths_include_their_source() -> None:
    page = SitePage("/", links=("/l",), forms=("/f",), scripts=("/s",))

    assert linked_paths(ORIGIN, "/", page) == [
        ("/s", LinkPlace.SCRIPT),
        ("/l", LinkPlace.LINK),
        ("/f", LinkPlace.FORM),
    ]
