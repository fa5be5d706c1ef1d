"""A breadth-first crawler for one origin, starting from its root, robots.txt and sitemap.xml.

Paths in robots.txt are treated as links. Forms are never submitted: the action of a GET form is requested
without fields, and other actions are only reported.
"""

import asyncio
import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from runlane.probes.egress import Egress, target_host
from runlane.probes.html import HtmlPage, read_page
from runlane.probes.job import EgressDenied, Emit, ProbeJob, ProbeResult
from runlane.probes.resolver import DnsLookupError
from runlane.probes.stream import serve_stream
from runlane.probes.web import NoHttpResponse, ScopedHeaders, WebClient, WebResponse
from runlane.probes.webprobe import candidate_urls
from runlane.tools import TOOLS
from runlane.tools.urls import Url, parse_url

MAX_DEPTH: Final = 3
"""Maximum link distance from the root. A redirect, robots.txt entry or sitemap entry counts as one."""

DEFAULT_PAGES: Final = 200
MAX_PAGES: Final = 5_000
MAX_URLS: Final = 10_000
"""The limit on reported URLs, including those not requested."""

_MAX_BODY_BYTES: Final = 512 * 1024
_CONCURRENCY: Final = 8
_MAX_SITEMAPS: Final = 5
_LOCATION: Final = re.compile(r"<loc>\s*([^<\s]{1,4096})\s*</loc>", re.IGNORECASE)
_ROBOTS_LINE: Final = re.compile(r"^(allow|disallow|sitemap)\s*:\s*(\S{1,4096})", re.IGNORECASE)
_REFRESH: Final = re.compile(r"url\s*=\s*['\"]?([^'\"]{1,4000})", re.IGNORECASE)
_LINE_BREAKS: Final = re.compile(r"[\t\r\n]")


@dataclass(frozen=True, slots=True)
class _Link:
    url: Url
    source: str
    is_followed: bool = True


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    egress = Egress(job.options)
    start = candidate_urls(job.target)[0]
    address = await egress.resolve_target(job.target)
    coverage = {"scope": start.origin}
    if address is None:
        return ProbeResult(complete=False, coverage=coverage)
    host = target_host(job.target)
    headers = ScopedHeaders(host, start.port, job.options.headers())
    async with WebClient(egress, {host: address}, headers) as client:
        pages = job.options.integer("max_pages", DEFAULT_PAGES, 1, MAX_PAGES)
        crawl = _Crawl(client, start, pages, emit)
        await crawl.run()
    return ProbeResult(complete=crawl.is_complete, reachable=crawl.is_reachable, coverage=coverage)


class _Crawl:
    def __init__(self, client: WebClient, start: Url, pages: int, emit: Emit) -> None:
        self.is_complete = True
        self.is_reachable = False
        self._client = client
        self._start = start
        self._pages_left = pages
        self._emit = emit
        self._found: set[str] = set()
        self._slots = asyncio.Semaphore(_CONCURRENCY)

    async def run(self) -> None:
        level = self._take_new([_Link(self._start, "start")])
        for depth in range(MAX_DEPTH + 1):
            responses = await self._visit(level)
            if depth == 0 and responses == [None]:
                self.is_complete = False
                return
            await self._report(level, responses, depth)
            if depth == MAX_DEPTH:
                return
            links = await self._read_indexes() if depth == 0 else []
            for response in responses:
                links += find_links(response) if response is not None else ()
            level = self._take_new(links)

    def _take_new(self, links: Iterable[_Link]) -> list[_Link]:
        """Return the unseen same-origin links, up to `MAX_URLS` in total."""
        fresh = []
        for link in links:
            if link.url.origin != self._start.origin or str(link.url) in self._found:
                continue
            if len(self._found) >= MAX_URLS:
                self.is_complete = False
                break
            self._found.add(str(link.url))
            fresh.append(link)
        return fresh

    async def _visit(self, level: list[_Link]) -> list[WebResponse | None]:
        """Request the links. The result has None for each one that was skipped or failed."""
        selected = []
        for link in level:
            selected.append(link.is_followed and self._pages_left > 0)
            self._pages_left -= selected[-1]
            self.is_complete &= selected[-1] or not link.is_followed
        async with asyncio.TaskGroup() as group:
            visits = [
                group.create_task(self._get(link.url)) if is_selected else None
                for link, is_selected in zip(level, selected, strict=True)
            ]
        return [visit.result() if visit is not None else None for visit in visits]

    async def _get(self, url: Url) -> WebResponse | None:
        async with self._slots:
            try:
                response = await self._client.get(url, _MAX_BODY_BYTES)
            except (NoHttpResponse, DnsLookupError, EgressDenied):
                self.is_complete = False
                return None
            self.is_reachable = True
            return response

    async def _report(self, level: list[_Link], responses: list[WebResponse | None], depth: int) -> None:
        for link, response in zip(level, responses, strict=True):
            await self._emit(
                {
                    "url": str(link.url),
                    "status": response.status if response else None,
                    "content_type": response.headers.get("content-type") if response else None,
                    "depth": depth,
                    "source": link.source,
                }
            )

    async def _read_indexes(self) -> list[_Link]:
        """Return the links from robots.txt, followed by those from sitemaps."""
        robots = await self._get(self._url("/robots.txt"))
        lines = _robots_lines(robots) if robots is not None and robots.status == 200 else []
        links = [
            _Link(url, "robots")
            for kind, value in lines
            if kind != "sitemap" and (url := _join(self._start, value.partition("*")[0].rstrip("$")))
        ]
        sitemaps = [self._url("/sitemap.xml")]
        sitemaps += [url for kind, value in lines if kind == "sitemap" and (url := _join(self._start, value))]
        return links + [_Link(url, "sitemap") for url in await self._read_sitemaps(sitemaps)]

    async def _read_sitemaps(self, queue: list[Url]) -> list[Url]:
        found: list[Url] = []
        seen: set[str] = set()
        for url in queue:  # Sitemap indexes extend the queue during iteration.
            if url.origin != self._start.origin or str(url) in seen or len(seen) >= _MAX_SITEMAPS:
                continue
            seen.add(str(url))
            response = await self._get(url)
            if response is None or response.status != 200 or response.is_html:
                continue
            text = response.text
            urls = [entry for match in _LOCATION.finditer(text) if (entry := _join(url, match[1]))]
            (queue if "<sitemapindex" in text else found).extend(urls[:MAX_URLS])
        return found

    def _url(self, path: str) -> Url:
        return parse_url(f"{self._start.origin}{path[1:]}")


def find_links(response: WebResponse) -> list[_Link]:
    """Return the page's scripts, links and forms in document order, then any redirect target."""
    links = list(_page_links(response.url, read_page(response.text))) if response.is_html else []
    location = response.headers.get("location") if 300 <= response.status < 400 else None
    if location and (url := _join(response.url, location)):
        links.append(_Link(url, "link"))
    return links


def _page_links(url: Url, page: HtmlPage) -> Iterator[_Link]:
    base = url
    for tag in page.tags:
        attributes = tag.attributes
        match tag.name:
            case "base":
                base = _join(url, attributes.get("href", "")) or base
            case "a" | "area" if "href" in attributes:
                yield from _link(base, attributes["href"], "link")
            case "iframe" | "frame" if "src" in attributes:
                yield from _link(base, attributes["src"], "link")
            case "script" if "src" in attributes:
                yield from _link(base, attributes["src"], "script")
            case "form":
                is_get = attributes.get("method", "get").strip().lower() == "get"
                yield from _link(base, attributes.get("action", ""), "form", is_followed=is_get)
            case "meta" if attributes.get("http-equiv", "").lower() == "refresh":
                refresh = _REFRESH.search(attributes.get("content", ""))
                yield from _link(base, refresh[1], "link") if refresh else ()


def _link(base: Url, reference: str, source: str, *, is_followed: bool = True) -> Iterator[_Link]:
    if url := _join(base, reference):
        yield _Link(url, source, is_followed)


def _join(base: Url, reference: str) -> Url | None:
    """Resolve a reference as browsers do. Return None if the result is not an HTTP(S) URL."""
    return base.join(_LINE_BREAKS.sub("", reference).strip().replace(" ", "%20"))


def _robots_lines(response: WebResponse) -> list[tuple[str, str]]:
    if response.is_html:
        return []
    matches = (_ROBOTS_LINE.match(line.strip()) for line in response.text.splitlines()[:5_000])
    return [(match[1].lower(), match[2]) for match in matches if match]


if __name__ == "__main__":
    sys.exit(serve_stream(TOOLS["webcrawl"], run_job))
