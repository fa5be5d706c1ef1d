"""An HTTP probe that records a service's response to `GET /` and its redirect chain.

A port that does not speak HTTP gives a valid empty result.
"""

import hashlib
import sys
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

from runlane.probes.egress import Egress, target_host
from runlane.probes.html import HtmlPage, read_page
from runlane.probes.job import BadInput, EgressDenied, Emit, ProbeJob, ProbeResult, ProbeTarget
from runlane.probes.resolver import DnsLookupError
from runlane.probes.stream import serve_stream
from runlane.probes.technologies import find_technologies
from runlane.probes.tls import describe_session
from runlane.probes.web import NoHttpResponse, ScopedHeaders, WebClient, WebResponse
from runlane.tools import TOOLS
from runlane.tools.urls import MalformedUrl, Url, parse_url

MAX_REDIRECTS: Final = 5
"""The egress policy checks every hop."""

_MAX_ICON_BYTES: Final = 256 * 1024
_REDIRECTS: Final = frozenset({301, 302, 303, 307, 308})


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    """Probe one port of one host."""
    egress = Egress(job.options)
    host = target_host(job.target)
    candidates = candidate_urls(job.target)
    port = candidates[0].port
    address = await egress.resolve_target(job.target)
    coverage = {"host": host, "port": port}
    if address is None:
        return ProbeResult(coverage=coverage)
    async with WebClient(egress, {host: address}, ScopedHeaders(host, port, job.options.headers())) as client:
        for url in candidates:
            try:
                response = await client.get(url)
            except NoHttpResponse:
                continue
            await emit(await _build_record(client, response))
            return ProbeResult(reachable=True, coverage=coverage)
    # The port does not speak HTTP, but it still counts as reachable if it accepts a connection.
    with suppress(OSError), await egress.connect(address, port):
        return ProbeResult(reachable=True, coverage=coverage)
    return ProbeResult(coverage=coverage)


def candidate_urls(target: ProbeTarget) -> list[Url]:
    """Return the URLs to try, in order: the target's URL, or else the root URL for each possible scheme.

    Raises:
        BadInput: The target has neither a port nor a valid URL.
    """
    if target.url is None and target.port is None:
        raise BadInput("The probe needs target.port or target.url, but the job has neither.")
    host = target_host(target)
    authority = f"[{host}]" if ":" in host else host
    # Try HTTPS first, because many TLS servers respond to plain HTTP with an HTTP error page.
    schemes = ("http",) if target.tls is False else ("https", "http")
    texts = [target.url] if target.url else [f"{scheme}://{authority}:{target.port}/" for scheme in schemes]
    try:
        return [parse_url(text) for text in texts]
    except MalformedUrl as error:
        raise BadInput(f"target.url: {error}") from error


async def _build_record(client: WebClient, response: WebResponse) -> dict[str, object]:
    page = read_page(response.text) if response.is_html else HtmlPage()
    redirects, final = await _follow(client, response)
    length = response.headers.get("content-length", "")
    return {
        "url": str(response.url),
        "scheme": response.url.scheme,
        "host": response.url.host,
        "port": response.url.port,
        "path": response.url.path,
        "status": response.status,
        "title": page.title,
        "server": response.headers.get("server"),
        "content_type": response.headers.get("content-type"),
        "content_length": int(length) if length.isascii() and length.isdigit() and len(length) < 19 else None,
        "headers": dict(list(response.headers.items())[:100]),
        "redirects": redirects,
        "final_url": str(final),
        "technologies": find_technologies(response, page),
        "body_sha256": hashlib.sha256(response.body).hexdigest(),
        "favicon_sha256": await _hash_icon(client, response, page),
        "tls": describe_session(response.tls, datetime.now(UTC)) if response.tls else None,
        "response_ms": response.elapsed_ms,
    }


async def _follow(client: WebClient, response: WebResponse) -> tuple[list[dict[str, object]], Url]:
    """Follow redirects. Return the hops and the last URL that responded."""
    hops: list[dict[str, object]] = []
    while len(hops) < MAX_REDIRECTS and (location := _redirect_target(response)) is not None:
        hops.append({"url": str(response.url), "status": response.status})
        try:
            response = await client.get(location, max_body=0)
        except (NoHttpResponse, EgressDenied, DnsLookupError):
            break
    return hops, response.url


def _redirect_target(response: WebResponse) -> Url | None:
    location = response.headers.get("location")
    return response.url.join(location) if location and response.status in _REDIRECTS else None


async def _hash_icon(client: WebClient, response: WebResponse, page: HtmlPage) -> str | None:
    links = (tag.attributes for tag in page.tags if tag.name == "link")
    icons = (link.get("href", "") for link in links if "icon" in link.get("rel", "").lower().split())
    url = response.url.join(next(icons, "/favicon.ico"))
    if url is None or url.origin != response.url.origin:
        return None
    try:
        favicon = await client.get(url, _MAX_ICON_BYTES)
    except (ValueError, NoHttpResponse):
        return None
    if favicon.status != 200 or favicon.is_html or favicon.is_truncated or not favicon.body:
        return None
    return hashlib.sha256(favicon.body).hexdigest()


if __name__ == "__main__":
    sys.exit(serve_stream(TOOLS["webprobe"], run_job))
