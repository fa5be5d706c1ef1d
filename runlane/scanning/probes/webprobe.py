"""An HTTP probe that records a service's response to `GET /` and the page that it redirects to.

A port that does not speak HTTP gives a valid empty result. If it responds in another protocol, the result's
`coverage` field has `"is_http": false`.
"""

import hashlib
import re
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final

from runlane.scanning.probes.access import has_content_despite_redirect, judge_access
from runlane.scanning.probes.job import EgressDenied, Emit, ProbeJob, ProbeResult, ProbeTarget
from runlane.scanning.probes.options import PATH_OPTIONS
from runlane.scanning.probes.redirects import MAX_REDIRECTS, follow_redirects
from runlane.scanning.probes.responses import Inconclusive, WebResponse, resolve_link
from runlane.scanning.probes.technologies import identify_technologies
from runlane.scanning.probes.tls import describe_session, note_certificate_omissions
from runlane.scanning.probes.web import (
    NoHttpResponse,
    OtherProtocol,
    RequestDropped,
    WebClient,
    candidate_urls,
    web_result,
)
from runlane.scanning.probes.webcrawl import find_names
from runlane.scanning.tools import WEBSITE, Category, FanOut, Probe, Tool
from runlane.scanning.tools.adapters.options import HEADER_OPTIONS
from runlane.scanning.tools.harmless import is_file
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.urls import Url

_FALLBACK_PATH: Final = "/robots.txt"
_VERSION_PATHS: Final = ("/version", "/v2/")
"""Where etcd and container registries identify themselves. Tomcat and Spring do so on their error pages."""
_NEEDS_TLS: Final = re.compile(rb"sent to HTTPS port|SSL-enabled server port|to an HTTPS server|requires TLS")
"""The errors with which nginx, Apache, Go and Tomcat answer plain HTTP on a TLS port."""


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    """Request the root page from one port of one host, and report the HTTP response."""
    async with WebClient(job) as client:
        coverage: dict[str, object] = {"host": client.start.host, "port": client.start.port}
        problem, was_dropped = None, False
        for url in candidate_urls(job.target):
            try:
                response = await _request_root(client, url)
            except OtherProtocol:
                continue
            except RequestDropped as error:
                problem = _judge_drop(job.target, error.inconclusive) or problem
                was_dropped = True
                continue
            except NoHttpResponse as error:
                is_reachable = error.inconclusive.reason is JobReason.TLS_REJECTED
                return web_result(coverage, error.inconclusive, reachable=is_reachable)
            chain, problem = await follow_redirects(client, response, is_entry=True)
            await emit(await _build_record(client, chain, job.target.domain))
            result = web_result(coverage, problem or await client.find_ban(chain[-1]), reachable=True)
            return replace(result, complete=False) if job.omissions.has_failure else result
    return web_result(coverage if was_dropped else coverage | {"is_http": False}, problem, reachable=True)


def _judge_drop(target: ProbeTarget, drop: Inconclusive) -> Inconclusive | None:
    """Return the problem of a service that did not answer a request, unless it is likely no web site."""
    may_be_web = target.was_web or target.service in (None, "unknown") or "http" in str(target.service)
    if drop.is_timeout and may_be_web:
        return replace(drop, reason=JobReason.TOO_SLOW)
    # Many other protocols also close the connection, so only a known web service has an outage.
    return drop if target.was_web else None


async def _request_root(client: WebClient, url: Url) -> WebResponse:
    """Request a service's root URL and return the response.

    Some servers do not answer requests for the root. In that case, the status and headers of `_FALLBACK_PATH`
    are returned instead.
    """
    try:
        response = await client.get(url)
    except RequestDropped:
        fallback = replace(url, path=_FALLBACK_PATH, query="")
        if client.exclusions.covers(fallback):
            raise
        note = f"The server dropped the request, so this status is that of {_FALLBACK_PATH}."
        return replace(await client.get(fallback), url=url, body=b"", is_truncated=True, error=note)
    if url.scheme == "http" and response.status == 400 and _NEEDS_TLS.search(response.body):
        return await _request_root(client, replace(url, scheme="https"))
    return response


async def _build_record(client: WebClient, chain: list[WebResponse], domain: str | None) -> dict[str, object]:
    first, final = chain[0], chain[-1]
    hops = chain if final.redirect else chain[:-1]
    same_host = [response for response in chain if response.url.host == first.url.host]
    same_origin = [response for response in chain if response.url.origin == first.url.origin]
    length = first.headers.get("content-length", "")
    record: dict[str, object] = {
        "url": str(first.url),
        "scheme": first.url.scheme,
        "host": first.url.host,
        "port": first.url.port,
        "path": first.url.path,
        "status": first.status,
        "server": first.headers.get("server"),
        "content_type": first.headers.get("content-type"),
        "content_length": int(length) if length.isascii() and length.isdigit() and len(length) < 19 else None,
        "headers": {name[:200]: value[:4_000] for name, value in list(first.headers.items())[:100]},
        "redirects": [{"url": str(hop.url), "status": hop.status} for hop in hops[:MAX_REDIRECTS]],
        "final_url": str(final.url),
        "body_sha256": None if first.error else hashlib.sha256(first.body).hexdigest(),
        "tls": describe_session(first.tls, datetime.now(UTC)) if first.tls else None,
        "response_ms": first.elapsed_ms,
    }
    note_certificate_omissions(record["tls"], first.url, client.omissions)
    with client.omissions.isolate(final.url):
        record["title"] = final.page.title
        if not client.sends_credentials(first.url):
            shown = next(filter(has_content_despite_redirect, same_origin), same_origin[-1])
            record["access"] = judge_access(shown)
        if location := final.next_url:
            record["next_url"] = str(location)
        if cut := [response.url for response in chain if response.page.is_truncated]:
            client.omissions.add("The page is too large to find all of its technologies. Review it.", *cut)
        record["names"] = find_names(chain, domain, client.omissions)
        versions = await _request_version_paths(client, same_origin[-1])
        record["technologies"] = await identify_technologies(client, [*same_host, *versions])
        record["favicon_sha256"] = await _hash_icon(client, same_origin[-1])
    return record


async def _request_version_paths(client: WebClient, root: WebResponse) -> list[WebResponse]:
    """Request `_VERSION_PATHS` if the root does not name its server."""
    responses = []
    if not (root.inconclusive or "server" in root.headers):
        for path in _VERSION_PATHS:
            with suppress(EgressDenied, NoHttpResponse):
                responses.append(await client.get(replace(root.url, path=path, query="")))
    return responses


async def _hash_icon(client: WebClient, response: WebResponse) -> str | None:
    if response.redirect and response.redirect.origin != response.url.origin:
        return None  # The icon belongs to the other site.
    links = (tag.attributes for tag in response.page.tags if tag.name == "link")
    icons = (link.get("href", "") for link in links if "icon" in link.get("rel", "").lower().split())
    url = resolve_link(response.url, next(icons, "/favicon.ico"))
    if url is None or url.origin != response.url.origin or not (is_file(url) or client.may_follow(url)):
        return None
    try:
        favicon = await client.get(url)
    except EgressDenied, NoHttpResponse:
        return None
    if favicon.status != 200 or favicon.is_html or favicon.is_truncated or not favicon.body:
        return None
    return hashlib.sha256(favicon.body).hexdigest()


TOOL: Final = Tool(
    "webprobe",
    Category.HTTP_PROBE,
    FanOut.SERVICES,
    Probe(run_job, {**PATH_OPTIONS, **HEADER_OPTIONS}, uses_uvloop=True),
    lab=WEBSITE,
    timeout_s=60,
    parallelism=25,
    web_context=("domain", "was_web"),
)
