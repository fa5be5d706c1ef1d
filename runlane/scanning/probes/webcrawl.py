"""A breadth-first crawler for one website, starting from its root, `start_urls`, robots.txt and sitemap.xml.

Every link is reported, but it is requested only if `WebClient.may_follow` allows it or its page shows it to
be harmless. Forms are never submitted, but the URL of a search form counts as a link. Even an intrusive scan
skips non-GET forms, excluded paths and links such as `/logout`.
"""

import asyncio
import re
import time
from collections import Counter
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Hashable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import Final

from runlane.core.hosts import is_under
from runlane.scanning.probes.access import DEFAULT_PAGE
from runlane.scanning.probes.html import decode_entities
from runlane.scanning.probes.http1 import BoundedBody
from runlane.scanning.probes.job import EgressDenied, Emit, Omissions, ProbeJob, ProbeOptions, ProbeResult
from runlane.scanning.probes.options import CRAWL_OPTIONS
from runlane.scanning.probes.page_checks import fill_forms
from runlane.scanning.probes.redirects import follow_redirects, leads_inside, skip_handshake
from runlane.scanning.probes.responses import Inconclusive, WebResponse
from runlane.scanning.probes.robots import MAX_RULES, is_static, parse_lines, select_rules
from runlane.scanning.probes.script_links import FILE_NAME, ScriptReader, is_api_path
from runlane.scanning.probes.technologies import is_device
from runlane.scanning.probes.web import (
    MAX_BODY_BYTES,
    MAX_SCRIPT_BYTES,
    NoHttpResponse,
    WebClient,
    web_result,
)
from runlane.scanning.probes.web_detectors import find_listing, is_control_panel
from runlane.scanning.tools import LINKED_PAGE, Category, FanOut, Probe, Tool
from runlane.scanning.tools.build_hashes import mask_build_hash
from runlane.scanning.tools.harmless import (
    drop_version,
    has_harmless_query,
    is_file,
    is_plain,
    is_program,
    is_script,
)
from runlane.scanning.tools.outcomes import COMPUTED_URLS, JobReason
from runlane.scanning.tools.records import MAX_LINKED_NAMES
from runlane.scanning.tools.urls import Url

DEFAULT_DEPTH: Final = 3
"""The link distance from the root. A redirect, robots.txt entry or sitemap entry counts as one."""
MAX_DEPTH: Final = 20

DEFAULT_PAGES: Final = 200
MAX_PAGES: Final = 5_000
MAX_URLS: Final = 10_000
"""The limit on reported URLs, including those not requested."""

_MAX_CONCURRENCY: Final = 8
_LINKS_PER_CONNECTION: Final = 8
"""A TLS handshake costs as much processor time as about ten requests."""
_MAX_SITEMAPS: Final = 5
_COSTLY_PAGE_S: Final = 0.1
_LOCATION: Final = re.compile(
    r"<(?:\w{1,20}:)?loc>(?:\s*<!\[CDATA\[([^<>]{1,4000})\]\]>\s*|([^<]{1,4000}))</", re.IGNORECASE
)
_SITEMAP: Final = re.compile(r"\.xml(\.gz)?$")
_MAX_MISSES: Final = 10
"""The missing files in a row after which a script's other names of the same form are not requested."""
_HOST: Final = re.compile(r"""(?://|\\/\\/|[@"'`\s>(,])([a-z0-9_][a-z0-9_-]{0,62}+\.[a-z0-9_.-]{1,250})""")
"""A name in a URL or a mail address, or on its own as in a Content-Security-Policy."""
_LINKED_HOST: Final = re.compile(r"//([\w.-]{1,253}+)")
"""The name in a URL, even if it is internationalized or invalid."""
_NOFOLLOW: Final = re.compile("nofollow", re.IGNORECASE)
_ACTION_ATTRIBUTES: Final = ("data-method", "data-turbo-method", "data-confirm", "data-turbo-confirm")
"""The HTML attributes with which Rails, Phoenix and Yii mark links that change state."""


@dataclass(frozen=True, slots=True)
class Link:
    url: Url
    found_in: str
    is_followed: bool = True
    depth: int = 0
    is_trusted: bool = False
    """Whether the link's origin shows that it is harmless, whatever its name. A sitemap does, for example."""
    is_entry: bool = False
    """Whether this is a start URL or a redirect from one."""
    is_withheld: bool = False
    """Whether its origin warns of it, as `nofollow` does, so that only an intrusive scan follows it."""
    is_guess: bool = False
    """Whether this is a string that may only look like a link. It is reported only if it exists."""
    document: Url | None = None
    """For a script or a data file, the page that loads it."""
    named_by: Url | None = None
    """For a guess, the script, page or JSON document that has the string."""
    listing_depth: int = 0
    """For an entry of a directory listing, the number of nested listings that led to it."""

    @property
    def is_file(self) -> bool:
        return self.found_in == "script"

    @property
    def budget(self) -> str:
        """The kind of URL. Each kind has `max_pages` requests, so that none crowds out another."""
        if self.listing_depth:
            return "entries"
        return "files" if self.is_file else "pages"

    @property
    def guess_kind(self) -> Hashable:
        """What a guessed file shares with those that are probably missing if it is. None for other links."""
        if not (self.named_by and self.is_file):
            return None
        directory, _, name = self.url.path.rpartition("/")
        has_hash = mask_build_hash(self.url.path) != self.url.path
        return self.named_by, directory, name.rpartition(".")[2], has_hash


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    async with WebClient(job) as client:
        report = UrlReport(job, emit)
        crawler = Crawler(client, job.options, report.add)
        await crawler.run()
    return client.add_withheld(report.conclude(crawler))


class UrlReport:
    """The URL records of one crawl, and its result."""

    def __init__(self, job: ProbeJob, emit: Emit) -> None:
        self._job = job
        self._emit = emit
        self._has_application = False

    async def add(self, link: Link, response: WebResponse | None) -> None:
        if response and response.status not in (403, 404):
            self._has_application |= not DEFAULT_PAGE.match(response.page.title or "")
        names = find_names([response], self._job.target.domain, self._job.omissions) if response else []
        await self._emit(
            {
                "kind": "url",
                "url": str(link.url),
                "status": response.status if response else None,
                "content_type": response.headers.get("content-type") if response else None,
                "depth": link.depth,
                "found_in": link.found_in,
                "names": names,
            }
        )

    def conclude(self, crawler: Crawler) -> ProbeResult:
        coverage: dict[str, object] = {"prefix": crawler.origin}
        if crawler.hidden:
            coverage["inconclusive"] = sorted(crawler.hidden)
        if crawler.scripts.computes_urls:
            coverage[COMPUTED_URLS] = True
        result = web_result(coverage, crawler.problem, reachable=crawler.is_reachable)
        result.complete &= crawler.is_exhaustive and not crawler.has_withheld
        is_empty = result.complete and not self._has_application
        return replace(result, reason=JobReason.NO_APPLICATION) if is_empty else result


class Crawler:
    """A breadth-first crawler of one website.

    It calls `on_url` once for each URL found, with the response, or with None if the URL was not requested or
    did not respond. It takes the responses in `known` instead of requesting them again.
    """

    def __init__(
        self,
        client: WebClient,
        options: ProbeOptions,
        on_url: Callable[[Link, WebResponse | None], Awaitable[None]],
        known: Mapping[Url, WebResponse] | None = None,
    ) -> None:
        self.origin = client.start.origin
        self.problem: Inconclusive | None = None
        """The first reason why links may have been missed."""
        self.is_exhaustive = True
        """False if a limit or a failed page may have hidden links within the crawl's depth."""
        self.is_reachable = False
        self.hidden: set[str] = set()
        """URLs that are excluded or need authorization. Pages below them may exist unseen."""
        self.has_withheld = False
        self.has_missed_file = False
        """Whether a script or a data file may exist, but could not be read."""
        self.prefixes: dict[str, None] = {}
        """The directories that rules of robots.txt only suggest, as `Disallow: /old` suggests `/old/`."""
        self.listings: set[Url] = set()
        """The directory listings whose entries were crawled."""
        self.client = client
        self._start = client.start
        self._max_pages = options.integer("max_pages", DEFAULT_PAGES, 1, MAX_PAGES)
        self._spent = Counter[str]()
        """The requests by `Link.budget`."""
        self.scripts = ScriptReader(client.omissions)
        self._max_depth = options.integer("max_depth", DEFAULT_DEPTH, 1, MAX_DEPTH)
        self._on_url = on_url
        self._found = {self._start}
        self._skipped: set[Url] = set()
        """The URLs that were found but not requested. A listing may yet show that they are files."""
        self._ruled_out: list[Link] = []
        self._known = {} if known is None else known
        self._misses = Counter[Hashable]()
        """The missing files since the last one that existed, by `Link.guess_kind`."""
        self._refusal: WebResponse | None = None
        self._followed: dict[Url, WebResponse] = {}
        """The responses to which the start pages redirect, until the crawl gets to them."""

    async def run(self) -> None:
        others = [Link(url, "start", is_trusted=True, is_entry=True) for url in self.client.start_urls]
        level = [Link(self._start, "start", is_trusted=True, is_entry=True), *self._take_new(others, 0)]
        await self._crawl(level, 0)
        # These come last, because they would take the place of a page's links to the same files.
        await self._visit(list(self._take_new(self._ruled_out, 1)))
        self.has_withheld = bool(self.client.withheld)
        if self.problem is None and self._refusal is not None:
            self.problem = await self.client.find_ban(self._refusal)

    async def read_listings(self, urls: Iterable[Url]) -> None:
        """Continue after `run` with the directory listings to which no link has led."""
        new = [url for url in urls if url not in self.listings]
        self.listings.update(new)
        self._found.update(new)
        await self._crawl([Link(url, "link", depth=1, is_trusted=True, is_guess=True) for url in new], 1)

    async def read_guesses(self, urls: Iterable[Url]) -> None:
        """Continue after `run` with pages that a guess has found, as if the front page linked to them."""
        links = [Link(url, "link", is_trusted=True, is_guess=True) for url in urls]
        await self._crawl(list(self._take_new(links, 1)), 1)

    async def _crawl(self, level: list[Link], depth: int) -> None:
        postponed: list[Link] = []
        while level or postponed:
            if not level:
                level, postponed = postponed, []
            current, level, depth = level, [], depth + 1
            concurrency = min(_MAX_CONCURRENCY, 1 + len(current) // _LINKS_PER_CONNECTION)
            for offset in range(0, len(current), concurrency):
                links = await self._visit(current[offset : offset + concurrency])
                if (depth, offset) == (1, 0):
                    links = await self._read_indexes() + links
                level += self._take_new(links, min(depth, self._max_depth))
            if depth > self._max_depth and (deep := [link.url for link in level if not self._is_part(link)]):
                note = f"Pages more than {self._max_depth} links deep were not crawled. Raise max_depth."
                self.client.omissions.add(note, *deep)
                self._skipped.update(deep)
                level = [link for link in level if self._is_part(link)]
            level, repeated = _split_series(level)
            postponed += repeated
        self.is_exhaustive &= not self.client.omissions.has_failure

    def _is_part(self, link: Link) -> bool:
        """Return whether a link belongs to its page, as scripts and the entries of a listing do."""
        return link.is_file or 0 < link.listing_depth <= self._max_depth

    def _note(self, reason: JobReason, detail: str) -> None:
        self.problem = self.problem or Inconclusive(reason, detail)

    def _omit(self, note: str, *subjects: object) -> None:
        self.is_exhaustive = False
        self.client.omissions.add(note, *subjects)

    @asynccontextmanager
    async def _reading(self, url: Url, response: WebResponse | None) -> AsyncIterator[None]:
        """Confine the errors and the processor time of reading one response to this job and page."""
        started = time.thread_time()
        with self.client.omissions.isolate(url):
            yield
            if response and (response.page.is_truncated or response.links.is_exhausted):
                self._omit(
                    "The page is too large to read all of its links. Pass the others in start_urls.", url
                )
        # The jobs of a process share one thread, so the others get as much time as a costly page took.
        spent_s = time.thread_time() - started
        await asyncio.sleep(spent_s if spent_s > _COSTLY_PAGE_S else 0)

    def _take_new(self, links: Sequence[Link], depth: int) -> Iterator[Link]:
        """Yield the same-origin links that have not been seen yet, up to `MAX_URLS` in total."""
        trusted = {link.url: link for link in links if link.is_trusted}
        for link in links:
            if link.url.origin != self._start.origin:
                continue
            self._release(link)
            if link.listing_depth and link.is_trusted and link.url in self._skipped:
                self._skipped.remove(link.url)
                self.client.withheld = [path for path in self.client.withheld if path != link.url.path]
            elif link.url in self._found:
                continue
            if len(self._found) >= MAX_URLS:
                self._omit(f"The crawl stopped at its limit of {MAX_URLS} URLs. Narrow it with start_urls.")
                break
            self._found.add(link.url)
            other = trusted.get(link.url, link)
            taken = replace(link, is_trusted=other.is_trusted, is_entry=other.is_entry, depth=depth)
            if self._is_disallowed(other):
                # It is listed whether or not it exists, so that the user can decide about it.
                taken = replace(taken, is_trusted=False, is_withheld=True, is_guess=False)
            yield taken

    def _release(self, link: Link) -> None:
        """Lift the protection of a URL that the scan would request even if no rule named it."""
        if link.found_in == "robots" or not link.is_followed or self._is_disallowed(link):
            return
        # A page that only a rule has led to may link to itself and to its parents.
        is_from_inside = link.document and link.document.path.startswith(link.url.path)
        if not is_from_inside and (
            link.is_trusted or (not link.is_withheld and self.client.may_follow(link.url))
        ):
            self.client.robots.release(link.url)

    def _is_disallowed(self, link: Link) -> bool:
        """Apply robots.txt to the links that `WebClient.may_follow` cannot judge by their URL alone."""
        if link.named_by and (not link.is_file or is_api_path(link.url)):
            return self.client.robots.disallows(link.url)
        return link.found_in == "sitemap" and self.client.robots.disallows_link(link.url)

    async def _visit(self, links: Sequence[Link]) -> list[Link]:
        """Request the links concurrently, pass each response to `on_url`, and return the pages' links."""
        async with asyncio.TaskGroup() as group:
            visits = [group.create_task(self._follow(link)) for link in links]
        found: list[Link] = []
        for link, visit in zip(links, visits, strict=True):
            response = visit.result()
            if response and (kind := link.guess_kind):
                self._misses[kind] = 0 if _exists(link, response) else self._misses[kind] + 1
            if link.is_guess and not _exists(link, response):
                continue
            async with self._reading(link.url, response):
                is_panel = response is not None and restrict_site(
                    self.client, response, is_entry=link.is_entry
                )
                if self.is_reachable:
                    with self.client.omissions.isolate(link.url):
                        await self._on_url(link, response)
                if response is not None:
                    if find_listing(response):
                        self.listings.add(link.url)
                    named = find_links(response) + self._find_named(link, response)
                    found += _mark_origin(named, link, response, is_panel=is_panel)
        return found

    def _find_named(self, parent: Link, response: WebResponse) -> list[Link]:
        document = parent.document if parent.document and not response.is_html else _find_base(response)
        named = list(self.scripts.read(response, document))
        if parent.url.path.endswith(".js") and response.status == 200 and not parent.is_guess:
            named.append((replace(parent.url, path=f"{parent.url.path}.map", query=""), True))  # A hidden map
        return [
            Link(
                url, "script" if is_loaded else "link", is_guess=True, document=document, named_by=parent.url
            )
            for url, is_loaded in named
        ]

    async def _follow(self, link: Link) -> WebResponse | None:
        if not link.is_followed:
            return None
        if self.client.exclusions.covers(link.url):
            if replace(self.client.exclusions, allows_unsafe=True).covers(link.url):
                self.hidden.add(str(link.url))
            return None
        judged = drop_version(link.url) if link.is_file and not link.is_guess else link.url
        may_follow = self.client.is_intrusive if link.is_withheld else self.client.may_follow(judged)
        if not (link.is_trusted or may_follow):
            self.client.withheld.append(link.url.path + ("?…" if link.url.query else ""))
            self._skipped.add(link.url)
            return None
        if self._misses[link.guess_kind] >= _MAX_MISSES:
            note = f"After {_MAX_MISSES} missing files, similar ones were skipped. Pass them in start_urls."
            self._omit(note, link.named_by)
            return None
        if self._spent[link.budget] >= self._max_pages and link.url not in self.listings:
            self._omit("The crawl stopped at its page limit. Raise max_pages.")
            self._skipped.add(link.url)
            self.has_missed_file |= link.is_file
            return None
        self._spent[link.budget] += 1
        max_body = MAX_SCRIPT_BYTES if link.is_file else MAX_BODY_BYTES
        response = self._followed.pop(link.url, None) or await self._get(link.url, max_body, link.is_guess)
        if link.is_file and not (link.is_guess and response and response.status == 500):
            self.has_missed_file |= response is None or response.inconclusive is not None
        if response is not None and link.found_in == "start":
            # The other requests need the cookies that these redirects set.
            with self.client.omissions.isolate(link.url):
                chain, problem = await follow_redirects(
                    self.client, response, same_origin=True, is_entry=True
                )
                self.problem = self.problem or problem
                self._followed |= {each.url: each for each in chain if each.url != link.url}
                response = skip_handshake(chain)
        if response is not None and (response.is_refusal or response.status == 401) and not link.is_guess:
            self.hidden.add(str(link.url))
            self._refusal = response if response.is_refusal else self._refusal
        return response

    async def _get(
        self, url: Url, max_body: int = MAX_BODY_BYTES, is_guess: bool = False
    ) -> WebResponse | None:
        response = None
        with self.client.omissions.isolate(url), suppress(EgressDenied):
            try:
                response = self._known.get(url) or await self.client.get(url, max_body)
            except NoHttpResponse as error:
                self._note(
                    JobReason.INCOMPLETE if self.is_reachable else error.inconclusive.reason, str(error)
                )
        if response is None:
            return None
        if self.problem and not self.is_reachable:
            self.problem = replace(self.problem, reason=JobReason.INCOMPLETE)
        self.is_reachable = True
        if not (is_guess and response.status == 500):  # An API may fail without its parameters.
            self.problem = self.problem or response.inconclusive
        if response.is_truncated and response.is_html:
            self.is_exhaustive = False
        return response

    async def _get_index(self, url: Url) -> WebResponse | None:
        """Request a robots.txt or a sitemap. It is read as text whatever its content type."""
        response = await self._get(url)
        if response is not None and response.status == 200 and response.is_truncated:
            self._omit("Only a part of the file was read. Pass its other pages in start_urls.", url)
        return response

    async def _read_indexes(self) -> list[Link]:
        """Return the links listed in the site's robots.txt, followed by those in its sitemaps."""
        links, sitemaps = await self.read_robots()
        listed = await self._read_sitemaps(sitemaps) if self.is_reachable else []
        return links + [Link(url, "sitemap", is_trusted=has_harmless_query(url)) for url in listed]

    async def read_robots(self) -> tuple[list[Link], list[Url]]:
        """Make the client obey the site's robots.txt, and return its links and the site's sitemaps."""
        robots = await self._get_index(replace(self._start, path="/robots.txt", query=""))
        moved = robots.redirect if robots else None
        if moved and moved.origin == self.origin and moved.path.endswith("/robots.txt"):
            robots = await self._get_index(moved)
        links, sitemaps = [], [replace(self._start, path="/sitemap.xml", query="")]
        if robots is not None and robots.status == 200:
            async with self._reading(robots.url, robots):
                self._adopt_rules(robots)
                for kind, url, is_whole in _read_robots(robots):
                    if kind == "sitemap":
                        sitemaps.append(url)
                        self.client.robots.release(url)
                    elif kind == "disallow" or is_whole or self.client.is_intrusive:
                        links += self._obey(url, is_whole=is_whole)
        return links, sitemaps

    def _obey(self, url: Url, *, is_whole: bool) -> list[Link]:
        """Protect the URL of an `Allow` or `Disallow` rule, and return the links that the crawl may take."""
        directory = replace(url, path=f"{url.path}/" if re.fullmatch(r"/[\w-]+", url.path) else url.path)
        if self.client.is_intrusive:
            return [Link(url, "robots"), Link(directory, "robots", is_guess=True)]
        is_exact = is_whole and not url.query
        self.client.robots.protect(url, is_exact=is_exact)
        if is_exact and url.path.endswith("/"):
            if url in self._known:
                self.client.single_responses[url] = self._known[url]
            return [Link(url, "robots")]
        self._ruled_out.append(Link(url, "robots", is_withheld=True))
        # A rule such as `/search?q=` covers nothing below `/search/`, so it suggests no directory.
        if not is_program(url) and (is_static(url) or (url.path != directory.path and not url.query)):
            self.prefixes[directory.path.rpartition("/")[0] + "/"] = None
        return []

    def _adopt_rules(self, robots: WebResponse) -> None:
        rules = [] if self.client.is_intrusive else list(select_rules(parse_lines(robots.text)))
        if len(rules) > MAX_RULES:
            note = f"Only {MAX_RULES} rules were applied. Pass the others in exclude_paths."
            self.client.omissions.add(note, robots.url)
        self.client.robots.rules = rules[:MAX_RULES]

    async def _read_sitemaps(self, queue: list[Url]) -> list[Url]:
        found: list[Url] = []
        seen: set[Url] = set()
        for url in queue:  # Sitemap indexes and redirects extend the queue during iteration.
            if url.origin != self._start.origin or url in seen:
                continue
            if not (self.client.may_follow(url) or (_SITEMAP.search(url.path) and has_harmless_query(url))):
                self.client.withheld.append(url.path)
                continue
            if len(seen) >= _MAX_SITEMAPS:
                self._omit(
                    f"Only the first {_MAX_SITEMAPS} sitemaps were read. Pass other pages in start_urls."
                )
                break
            seen.add(url)
            response = await self._get_index(url)
            if response is not None and response.redirect is not None:
                queue.append(response.redirect)
            elif response is not None and response.status == 200:
                async with self._reading(url, response):
                    text = self._unpack_sitemap(response)
                    (queue if "sitemapindex" in text[:2_000] else found).extend(_read_sitemap(response, text))
        return found

    def _unpack_sitemap(self, response: WebResponse) -> str:
        if not response.body.startswith(b"\x1f\x8b"):
            return response.text
        body, is_whole = BoundedBody(MAX_BODY_BYTES, "gzip"), False
        with suppress(ValueError):
            is_whole = body.feed(response.body)
        if not is_whole:
            self._omit(
                "The sitemap is damaged or too large. Pass its other pages in start_urls.", response.url
            )
        return body.value().decode(errors="replace")


def restrict_site(client: WebClient, page: WebResponse, *, is_entry: bool) -> bool:
    """Keep the scan from the links of a device or an open control panel. Return whether the page is one."""
    is_front = is_entry and page.is_html and page.status == 200
    if is_panel := (is_front and is_device(page)) or is_control_panel(page):
        client.restricted.add(page.url.path.rpartition("/")[0] + "/" if is_entry else page.url.path)
    return is_panel


def _split_series(links: Sequence[Link]) -> tuple[list[Link], list[Link]]:
    """Set apart the entries of listings that differ from an earlier one only in their numbers.

    They are read last, so that daily logs crowd out no dump.
    """
    firsts: list[Link] = []
    repeated: list[Link] = []
    seen = set()
    for link in links:
        series = re.sub(r"\d+", "0", link.url.path)
        (repeated if link.listing_depth and series in seen else firsts).append(link)
        seen.add(series)
    return firsts, repeated


def _exists(link: Link, response: WebResponse | None) -> bool:
    """Return whether a response is a URL's own. A single-page application answers for missing files too."""
    if response is None or response.status in (404, 410):
        return False
    return not link.is_file or (response.status == 200 and not response.is_html)


def _find_base(page: WebResponse) -> Url:
    references = (tag.attributes.get("href", "") for tag in page.page.tags if tag.name == "base")
    return page.links.resolve(page.url, next(references, "")) or page.url


def find_links(response: WebResponse) -> list[Link]:
    """Return a page's links, scripts and forms in document order, and then its redirect URL."""
    links, base = [], _find_base(response)
    searches = {url.path for url in fill_forms(response)}
    robots = response.headers.get("x-robots-tag", "")
    for tag in response.page.tags:
        attributes = tag.attributes
        reference, found_in, is_followed = tag.refresh_url, "link", True
        match tag.name:
            case "meta" if attributes.get("name", "").lower() == "robots":
                robots += f" {attributes.get('content')}"
            case "a" | "area":
                reference = attributes.get("href")
                is_marked = any(attributes.get(name, "get").lower() != "get" for name in _ACTION_ATTRIBUTES)
                is_followed = not is_marked and "confirm(" not in attributes.get("onclick", "")
            case "iframe" | "frame":
                reference = attributes.get("src")
            case "script":
                reference, found_in = attributes.get("src"), "script"
            case "link" if FILE_NAME.search(attributes.get("href", "")):
                reference, found_in = attributes["href"], "script"
            case "form":
                reference, found_in = attributes.get("action", ""), "form"
                is_followed = attributes.get("method", "get").strip().lower() == "get"
        if reference is not None and (url := response.links.resolve(base, reference)):
            is_nofollow = found_in == "link" and bool(_NOFOLLOW.search(f"{robots} {attributes.get('rel')}"))
            is_button = found_in == "form" and url.path not in searches
            links.append(
                Link(url, found_in, is_followed, is_withheld=is_nofollow or is_button, document=base)
            )
    if response.next_url is not None:
        links.append(Link(response.next_url, "link", document=base))
    return list(dict.fromkeys(links))


def _mark_origin(links: Iterable[Link], parent: Link, page: WebResponse, *, is_panel: bool) -> Iterator[Link]:
    """Mark the links that the page shows to be harmless, and those that it gives reason to avoid.

    The first are the redirect that every visitor of a start page or an application follows, a redirect that
    only adds a slash, a page's scripts and data files, the entries of a directory listing, and the HTML files
    next to a page served from a file. The second are a control panel's links and a listing's programs.
    """
    is_listing = find_listing(page) is not None
    is_from_file = {"last-modified", "etag"} <= page.headers.keys() and not is_panel
    for link in links:
        url = link.url
        if url == page.next_url:
            is_trusted = parent.is_entry or url == replace(page.url, path=f"{page.url.path}/")
            is_trusted |= leads_inside(page.url, url)
            yield replace(link, is_trusted=is_trusted, is_entry=parent.is_entry)
        elif link.is_file:
            is_trusted = is_file(url) or bool(FILE_NAME.search(url.path) and is_plain(url))
            yield replace(link, is_trusted=is_trusted or (is_script(url) and not link.is_guess))
        elif is_listing:
            is_entry = url.path.startswith(page.url.path) and not url.query
            depth = parent.listing_depth + 1 if is_entry else 0
            yield replace(
                link, is_trusted=is_entry and not is_program(url), is_withheld=is_entry, listing_depth=depth
            )
        else:
            is_document = is_from_file and url.path.endswith((".htm", ".html")) and not url.query
            is_withheld = link.is_withheld or is_panel
            yield replace(link, is_trusted=is_document and not is_withheld, is_withheld=is_withheld)


def find_names(responses: Sequence[WebResponse], domain: str | None, omissions: Omissions) -> list[str]:
    """Return the subdomains of `domain` that appear in the headers or bodies of these HTTP responses.

    The host of the first response is left out.
    """
    if domain is None:
        return []
    names = {
        name.rstrip(".")
        for response in responses
        for text in (*response.headers.values(), response.body.decode("latin-1"))
        for name in _HOST.findall(_keep_near(domain, text.lower()))
    }
    for response in (each for each in responses if each.is_html):
        names.update(_LINKED_HOST.findall(_keep_near(domain, response.text.lower())))
    found = sorted(name for name in names - {responses[0].url.host} if is_under(name, domain))
    if len(found) > MAX_LINKED_NAMES:
        note = f"Only {MAX_LINKED_NAMES} of the host names in the page are stored. Add the others as targets."
        omissions.add(note, responses[0].url)
    return found[:MAX_LINKED_NAMES]


def _keep_near(domain: str, text: str) -> str:
    """Cut out the text that is too far from `domain` to be part of a name. `_HOST` would try every word."""
    parts = text.split(domain)
    return domain.join(part if len(part) < 600 else f"{part[:300]}\0{part[-300:]}" for part in parts)


def _read_robots(response: WebResponse) -> Iterator[tuple[str, Url, bool]]:
    """Yield each line's lower-case directive, its URL up to any wildcard, and whether that is all."""
    for directive, value in () if response.page.tags else parse_lines(response.text):
        prefix = value.partition("*")[0].rstrip("$")
        if prefix and directive != "user-agent" and (url := response.links.resolve(response.url, prefix)):
            yield directive, url, prefix == value.rstrip("*$")


def _read_sitemap(response: WebResponse, text: str) -> Iterator[Url]:
    for literal, escaped in _LOCATION.findall(text):
        if url := response.links.resolve(response.url, literal or decode_entities(escaped)):
            yield url


TOOL: Final = Tool(
    "webcrawl",
    Category.URL_DISCOVERY,
    FanOut.WEB_SERVICES,
    Probe(run_job, CRAWL_OPTIONS, uses_uvloop=True),
    lab=LINKED_PAGE,
    timeout_s=300,
    parallelism=5,
    web_context=("domain",),
)
