"""The checks for pages that open without the login that their owner intends.

An earlier finding is reported for as long as its page opens, whatever the job's `Intent`. Only the server may
end it for that reason, so that a looser declaration never counts as a fix.
"""

import re
from collections import Counter
from collections.abc import Container, Iterable
from dataclasses import replace
from typing import Final

from runlane.scanning.probes.access import has_content_despite_redirect, judge_access
from runlane.scanning.probes.proofs import prove_http
from runlane.scanning.probes.record_lists import JSON_LIST
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.probes.web_site import Site
from runlane.scanning.probes.web_witness import Page, choose_missing, request_page
from runlane.scanning.tools.checks.model import Check
from runlane.scanning.tools.finding_identity import PER_SITE
from runlane.scanning.tools.harmless import is_file
from runlane.scanning.tools.intent import BYPASS_CHECK, LOGIN_CHECK, Access
from runlane.scanning.tools.urls import Url

MAX_EXAMPLES: Final = 20
"""The open pages that a site's finding lists. It stays open for as long as a scan finds any."""
_MAX_PER_SECTION: Final = 3
_FOR_EVERYONE: Final = ("/robots.txt", "/sitemap", "/favicon.", "/.well-known/")
_PAGE_PARTS: Final = ("image/", "font/", "text/css", "application/manifest")
_SETTINGS: Final = re.compile(
    rb'(?i)[^\[]*"\w*(?:lang|locale|icon|provider|route|plugin|theme|menu|link)\w*":\s*\['
)
"""The start of a document whose first list is one that a login page may need."""
_CANNOT_TELL: Final = (
    "It must ask for a login, but a script draws the page or its form is unclear. Check it by hand."
)


class LoginChecks:
    """The checks of one site. They judge only responses to requests without credentials."""

    def __init__(self, site: Site, checks: Iterable[Check], guessed: Container[str]) -> None:
        self._site = site
        self._guessed = guessed
        """The paths that every scan may request."""
        self._intent = site.job.target.intent
        self._checks = {check.id: check for check in checks}
        self._earlier: dict[str, dict[Url, str]] = {LOGIN_CHECK: {}, BYPASS_CHECK: {}}
        """The findings' entries of `known_findings` that the job has yet to decide, by check and URL."""
        self._idle: set[str] = set()
        """The checks that have nothing to look for, and so pass wherever others have run."""
        self._judged: set[Url] = set()
        self._sections = Counter[str]()
        self._front: WebResponse | None = None

    async def check_start(self, index: WebResponse | None) -> None:
        """Judge the front page, and the pages of earlier findings that are harmless to request.

        `index` is the response for `/`, before any redirect.
        """
        site, front = self._site, self._site.witnesses["/"].front
        for entry in site.job.target.known_findings:
            check_id, _, text = entry.partition(" ")
            if check_id in self._checks and (url := site.root.join(text)):
                self._earlier[check_id][replace(site.root, path=url.path, query=url.query)] = entry
        expected = {LOGIN_CHECK: self._intent.public_paths, BYPASS_CHECK: self._intent.login_port}
        self._idle = {each for each in self._checks if not (expected[each] or self._earlier[each])}
        self._checks = {name: check for name, check in self._checks.items() if name not in self._idle}
        self._front = await self._request(site.root, index, front) if self._checks and front else None
        if self._front is None:
            return
        await self._check_other_port(self._front)
        await self._check_page(site.root, self._front)
        for url in [each for each in self._earlier[LOGIN_CHECK] if self._may_repeat(each)]:
            site.client.robots.release(url)
            if response := await self._request(url):
                await self._check_page(url, response)

    async def add(self, response: WebResponse, *, is_loaded: bool) -> None:
        """Judge a response of the crawl. `is_loaded` says that a page loads it, as it does its scripts."""
        site, url = self._site, response.url
        if self._front is None or url in self._judged:
            return
        if url not in self._earlier[LOGIN_CHECK]:
            is_front = url == self._front.url or response.body == self._front.body
            if is_front or not (self._intent.needs_login(url.path) and self._has_room(url)):
                return
            if not _is_content(response, is_loaded=is_loaded):
                return
        if not site.client.sends_credentials(url):
            await self._check_page(url, response)
        elif anonymous := await site.get(url, is_anonymous=True):
            await self._check_page(url, anonymous)

    async def conclude(self) -> None:
        """Note the earlier findings that stay undecided. A login on every path decides all of them."""
        site = self._site
        if self._earlier[LOGIN_CHECK] and self._front and judge_access(self._front) is Access.LOGIN:
            missing = await request_page(
                site.client, choose_missing(site.root), is_anonymous=site.client.sends_credentials(site.root)
            )
            if missing and judge_access(missing.response) is Access.LOGIN:
                for url in self._earlier[LOGIN_CHECK].keys() - self._judged:
                    if not self._may_repeat(url):
                        self._settle(LOGIN_CHECK, url, Access.LOGIN)
        site.covered |= self._idle if site.covered else set()
        site.unfinished.update(check_id for check_id, entries in self._earlier.items() if entries)

    async def _request(
        self, url: Url, first: WebResponse | None = None, followed: Page | None = None
    ) -> WebResponse | None:
        """Return what a visitor can read at a URL. `first` and `followed` are what the job itself has got."""
        site, is_anonymous = self._site, self._site.client.sends_credentials(url)
        if first is None or is_anonymous:
            first = await site.get(url, is_anonymous=is_anonymous)
        if first is None or has_content_despite_redirect(first):
            return first
        if followed is None or is_anonymous:
            followed = await Page.follow(
                site.client, first, is_entry=url == site.root, is_anonymous=is_anonymous
            )
        return followed.response

    async def _check_other_port(self, front: WebResponse) -> None:
        site, port = self._site, self._intent.login_port
        check, access = self._checks.get(BYPASS_CHECK), judge_access(front)
        if check is None or access is None:
            return
        self._settle(BYPASS_CHECK, site.root, access)
        if front.is_html and access in (Access.OPEN, Access.UNKNOWN):
            evidence = (
                f"Port {port or 'of the main site'} asks for a login, and port {site.root.port} does not."
            )
            await site.record(check, site.root, evidence, prove_http(check, front))

    async def _check_page(self, url: Url, response: WebResponse) -> None:
        site, check = self._site, self._checks.get(LOGIN_CHECK)
        if check is None:
            return
        place = url
        # A front page that redirects is one with its destination, and is public if either path is.
        if self._front and response.url == self._front.url:
            place = response.url if self._intent.needs_login("/") else site.root
        is_earlier, needs_login = url in self._earlier[LOGIN_CHECK], self._intent.needs_login(place.path)
        self._judged.add(url)
        access, missing = judge_access(response), site.witnesses["/"].missing
        if access is Access.OPEN and url != site.root and missing and missing.response.body == response.body:
            access = Access.NONE
        if access is Access.UNKNOWN and needs_login:
            site.job.omissions.add(_CANNOT_TELL, url)
        elif access is not None and access is not Access.UNKNOWN:
            self._settle(LOGIN_CHECK, url, access)
        if access is Access.OPEN and (is_earlier or needs_login):
            self._sections[_get_section(place)] += needs_login
            evidence = f"{place.path} opens without a login."
            await site.record(check, place, evidence, prove_http(check, response), tags=[PER_SITE])

    def _settle(self, check_id: str, url: Url, access: Access) -> None:
        self._site.covered.add(check_id)
        # A login is the very remedy, although it changes how the site looks.
        if (entry := self._earlier[check_id].pop(url, None)) and access is Access.LOGIN:
            self._site.verified.add(entry)

    def _has_room(self, url: Url) -> bool:
        return self._sections.total() < MAX_EXAMPLES and self._sections[_get_section(url)] < _MAX_PER_SECTION

    def _may_repeat(self, url: Url) -> bool:
        """An intrusive scan may have found a page that is an action."""
        is_allowed = self._site.client.may_follow(url) or is_file(url) or url.path in self._guessed
        return is_allowed and url not in self._judged


def _is_content(response: WebResponse, *, is_loaded: bool) -> bool:
    """Return whether a response is more than what a login page may need too, such as its translations."""
    if is_loaded:
        has_records = JSON_LIST.match(response.body) and not _SETTINGS.match(response.body[:1_024])
        return response.url.path.endswith(".csv") or bool(has_records)
    if response.next_url:
        return has_content_despite_redirect(response)
    is_shared = response.url.path.startswith(_FOR_EVERYONE) or response.content_type.startswith(_PAGE_PARTS)
    return not (is_shared or response.is_script)


def _get_section(url: Url) -> str:
    return url.path.split("/")[1]
