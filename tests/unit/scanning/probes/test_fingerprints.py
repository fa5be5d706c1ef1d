"""The built-in fingerprints, and Recog's. The examples follow the cited sources, not real products."""

import html
import re
from collections.abc import Iterator
from dataclasses import replace

import pytest

from runlane.scanning.probes import banners, technologies, webprobe
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.tools.fingerprints import Marker, builtin_products, recog
from runlane.scanning.tools.products import normalize_product
from runlane.scanning.tools.urls import parse_url
from tests.support.knowledge import advisories
from tests.support.paths import ROOT
from tests.support.scanner.probe_servers import Reply, Request, page, run_job, serve_http

PRODUCTS = builtin_products().values()
JOINED_VERSIONS = {"Roundcube": "1.6.5", "Sitecore": "10.1.0"}
ROOT_REQUESTS = ["/", "/favicon.ico"]


def read_example(marker: Marker) -> tuple[str, str | None]:
    """Return a text that a marker matches, and the version in it. A literal pattern is its own example."""
    text = marker.example or re.sub(r"^\(\?i\)|\^|\$|\\b|\\", "", marker.pattern)
    version = re.search("«(.+)»", text)
    return re.sub("[«»]", "", text), version[1] if version else None


def respond_with(place: str, text: str) -> WebResponse:
    kind, _, name = place.partition(":")
    markup = {
        "title": f"<title>{html.escape(text)}</title>",
        "meta": f'<meta name="{name}" content="{text}">',
        "asset": f'<script src="{text}"></script>',
        "body": text,
    }
    headers = {"content-type": "text/html"} | {"header": {name: text}, "redirect": {"location": text}}.get(
        kind, {}
    )
    status, cookies = 302 if kind == "redirect" else 200, (text,) if kind == "cookie" else ()
    body = markup.get(kind, "").encode()
    return WebResponse(parse_url("http://a.test/"), status, headers, cookies, body, False, 0, None)


def recognize(place: str, text: str) -> dict[object, object]:
    if place.startswith("greeting:"):
        found = banners.identify(text)
        assert found["service"] == place.partition(":")[2]
        return {found["product"]: found["version"]}
    matches = sorted(technologies.recognize(respond_with(place, text)), key=lambda each: bool(each[1]))
    return {name: version or None for name, version in matches}


async def scan(front: WebResponse, pages: dict[str, str]) -> tuple[dict[str, str | None], list[str]]:
    """Probe a site that gives `front` for every path except those of `pages`."""

    def respond(request: Request) -> Reply:
        if request.target in pages:
            return page(pages[request.target])
        cookies = {"Set-Cookie": f"{front.cookies[0]}=1"} if front.cookies else {}
        return Reply(front.body, front.status, {"Server": "web", **front.headers, **cookies})

    async with serve_http(respond) as server:
        (record,), _ = await run_job(
            webprobe.run_job, {"host": server.host, "port": server.port, "tls": False}
        )
    assert isinstance(record["technologies"], list)
    return {each["name"]: each["version"] for each in record["technologies"]}, server.targets


def test_each_marker_recognizes_its_product_and_no_other() -> None:
    for product in PRODUCTS:
        for marker in product.markers:
            text, version = read_example(marker)

            assert recognize(marker.place, text) == {product.name: version}, marker


async def test_versions_are_read_after_a_marker_has_matched() -> None:
    for product in PRODUCTS:
        if marker := product.version:
            text, version = read_example(marker)
            front = respond_with(product.markers[0].place, read_example(product.markers[0])[0])
            pages = {f"/{marker.path.lstrip('/')}": text} if marker.path else {}

            found, targets = await scan(
                front if pages else replace(front, body=front.body + text.encode()), pages
            )

            assert found == {product.name: version or JOINED_VERSIONS[product.name]}
            assert sorted(targets) == sorted([*ROOT_REQUESTS, *pages])


async def test_a_site_that_names_every_product_on_every_path_is_none_of_them() -> None:
    names = [name for product in PRODUCTS for name in (product.name, *product.aliases)]
    markers = [marker for product in PRODUCTS for marker in product.markers]
    links = (read_example(each)[0] for each in markers if each.place in ("redirect", "asset"))
    text = f"<title>We support {', '.join(names)} and more</title>"
    text += "".join(f"<h1>{name} 1.2.3</h1>" for name in names)
    text += "".join(f'<a href="{link}">' for link in links)

    assert await scan(respond_with("body", text), {}) == ({}, ROOT_REQUESTS)


def test_a_redirect_to_another_host_says_nothing_about_this_one() -> None:
    assert recognize("redirect", "https://mail.test/owa/auth/logon.aspx") == {}


def test_each_marker_cites_a_source() -> None:
    reference = (ROOT / "docs/reference/fingerprints.md").read_text()
    prefixes = ("https://", *re.findall(r"^\| `(\w+/)", reference, re.MULTILINE))
    uncited = [
        product.name
        for product in PRODUCTS
        for marker in (*product.markers, product.version)
        if marker and not marker.source.startswith(prefixes)
    ]

    assert uncited == []


def test_names_belong_to_one_product() -> None:
    for product in PRODUCTS:
        assert {normalize_product(name) for name in (product.name, *product.aliases)} == {product.name}
        assert all(re.fullmatch(r"[^:A-Z]+:[^:A-Z]+", each) for each in product.cpes)


@pytest.fixture
def _recog() -> Iterator[None]:
    files = map(advisories.recog, ("ssh.banner", "http_header.server"))
    recog.use_fingerprints(entry for file in files for entry in recog.split_file(file))
    yield
    recog.use_fingerprints(())


@pytest.mark.usefixtures("_recog")
def test_recog_names_products_that_are_not_built_in() -> None:
    assert recognize("greeting:ssh", "SSH-2.0-ACME/1.2") == {"Acme": "1.2"}
    for name in ("Acme", "nginx"):
        assert recognize("header:server", f"{name}/3") == {name: "3"}


@pytest.mark.usefixtures("_recog")
def test_recog_does_not_name_a_web_server_by_a_title() -> None:
    file = advisories.recog("html_title", "^Index of (/)").replace(b"Acme", b"nginx")
    recog.use_fingerprints(recog.split_file(file))

    assert recognize("title", "Index of /") == {}


@pytest.mark.parametrize(("pattern", "reason"), [("(?=a)(b)", "not valid RE2"), ("acme", "lacks a group")])
def test_unusable_recog_fingerprints_are_rejected(pattern: str, reason: str) -> None:
    (entry,) = recog.split_file(advisories.recog(pattern=pattern))

    with pytest.raises(ValueError, match=reason):
        recog.compile_fingerprint(entry)
