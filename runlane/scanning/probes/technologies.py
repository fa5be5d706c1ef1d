"""Recognition of the software behind HTTP responses, such as nginx or Jenkins, by its fingerprints."""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress

from runlane.scanning.probes.job import EgressDenied
from runlane.scanning.probes.responses import PAGE_START, WebResponse, resolve_link
from runlane.scanning.probes.web import NoHttpResponse, WebClient
from runlane.scanning.probes.web_detectors import list_scripts
from runlane.scanning.tools.fingerprints import builtin_products, markers_by_place, recog, retirejs


async def identify_technologies(
    client: WebClient, responses: Sequence[WebResponse]
) -> list[dict[str, str | None]]:
    """Return the detected technologies as unique `{"name", "version"}` objects, sorted by name.

    A missing version takes one request for each product that has a version path, and none on any other site.
    """
    found: dict[str, str | None] = {}
    pages = {}
    for response in responses:
        for name, version in recognize(response):
            found[name] = found.get(name) or version or None
            if response.url.port == client.start.port:
                pages[name] = response.url
    for name, page in pages.items():
        marker = product.version if (product := builtin_products().get(name)) else None
        if marker and marker.path and not found[name] and (url := resolve_link(page, marker.path)):
            with suppress(EgressDenied, NoHttpResponse):
                answer = await client.get(url)
                found[name] = marker.find_version(answer.body) if answer.status == 200 else None
    return [{"name": name, "version": version} for name, version in sorted(found.items())]


def add_libraries(versions: dict[str, str], response: WebResponse) -> None:
    """Add the JavaScript libraries in a script, or those that a page loads from other hosts, by name.

    Of several versions the oldest stays, because it is the one to upgrade.

    Raises:
        TimeoutError: Only a part of the script was read.
    """
    if response.status != 200:
        return
    others = (url for url in list_scripts(response) if url.origin != response.url.origin)
    texts = [(retirejs.URL, f"{url.origin}{url.path}".encode()) for url in others]
    if response.is_script and not PAGE_START.match(response.body):
        texts.append((retirejs.CONTENT, response.body))
    for place, text in texts:
        for name, version in retirejs.find_libraries(place, text):
            versions[name] = min(version, versions.get(name, version), key=_list_numbers)


def _list_numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def is_device(response: WebResponse) -> bool:
    """Return whether a response seems to come from an embedded device, on which any request may act."""
    # Only a server without a clock may leave out the date (RFC 9110, 6.6.1), and TLS needs a clock.
    return ("date" not in response.headers and not response.tls) or is_appliance(response)


def is_appliance(response: WebResponse) -> bool:
    products = (builtin_products().get(name) for name, _ in recognize(response))
    return any(each and each.is_appliance for each in products)


def recognize(response: WebResponse) -> Iterator[tuple[str, str | None]]:
    for place, text in _list_texts(response):
        is_matched = False
        for product, marker in markers_by_place().get(place, ()):
            if (version := marker.find_version(text)) is not None:
                is_matched = True
                yield product.name, version
                if product.version and not product.version.path:
                    yield product.name, product.version.find_version(response.body)
        if not is_matched and (software := recog.find_product(place, text[:1_024].decode(errors="replace"))):
            yield software[:2]


def _list_texts(response: WebResponse) -> Iterator[tuple[str, bytes]]:
    texts = [(f"header:{name}", value) for name, value in response.headers.items()]
    texts += [("title", response.page.title or ""), *(("cookie", name) for name in response.cookies)]
    if response.next_url and response.next_url.host == response.url.host:
        texts.append(("redirect", response.next_url.path))
    for tag in response.page.tags:
        if tag.name == "meta":
            texts.append(
                (f"meta:{tag.attributes.get('name', '').lower()}", tag.attributes.get("content", ""))
            )
        elif url := tag.attributes.get("href" if tag.name == "link" else "src"):
            texts.append(("asset", url))
    yield from ((place, text.encode(errors="replace")) for place, text in dict.fromkeys(texts))
    yield "body", response.body
