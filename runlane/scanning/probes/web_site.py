"""A site under check, which holds what was fetched, and the running of one check against it."""

import base64
import re
import secrets
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from itertools import chain
from typing import Final

from runlane.scanning.probes.dns_targets import follow_name
from runlane.scanning.probes.job import EgressDenied, Emit, ProbeJob
from runlane.scanning.probes.page_secrets import (
    MAX_CANDIDATES,
    MAX_SECRETS,
    Secret,
    digest_contents,
    list_candidates,
    list_secrets,
)
from runlane.scanning.probes.personal_records import is_certain_leak
from runlane.scanning.probes.proofs import prove_http
from runlane.scanning.probes.redirects import follow_redirects
from runlane.scanning.probes.resolver import DnsLookupError, Resolver
from runlane.scanning.probes.responses import PAGE_START, Inconclusive, WebResponse
from runlane.scanning.probes.web import (
    MAX_BODY_BYTES,
    MAX_SCRIPT_BYTES,
    ClosedWithoutResponse,
    NoHttpResponse,
    WebClient,
)
from runlane.scanning.probes.web_detectors import (
    find_listing,
    find_match,
    shows_product,
)
from runlane.scanning.probes.web_witness import Page, Witness, describe_page, request_page
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.checks.model import Check, HttpRule, Proof, compile_pattern
from runlane.scanning.tools.finding_identity import (
    CHANGING_VALUE,
    DIGEST_KEY_OPTION,
    PER_FOLDER,
    PER_SITE,
    is_generated,
    label_secret,
)
from runlane.scanning.tools.urls import Url, parse_url

MAX_DIRECTORY_DEPTH: Final = 20
MAX_FAILURES: Final = 8
"""Consecutive requests that are unanswered or rate limited before the job gives up."""
NO_RESPONSE: Final = 444
"""The status that nginx logs for a request that it refuses by closing the connection."""
PLAIN_GET: Final = HttpRule()
_UNKNOWN_HOST: Final = "runlane.invalid"
_GZIP_START: Final = b"\x1f\x8b"
_TAG: Final = re.compile(rb"<[!A-Za-z]")
_CONTENT_DETECTORS: Final = (None, "tokens", "tables", "source")
_SERIOUS: Final = ("high", "critical")
_MAX_REUSED_BYTES: Final = 1024 * 1024
_PROCESS_KEY: Final = secrets.token_hex()
"""Stands in for the workspace's digest key when the probe is run by hand."""


class Unanswered(Exception):
    """A check is inconclusive, for lack of a usable response unless the message names a limit."""


@dataclass
class Site:
    """One job's requests to a web service, and what they have shown."""

    client: WebClient
    job: ProbeJob
    emit: Emit
    root: Url
    rules: dict[Check, HttpRule]
    path_rules: dict[Check, HttpRule]
    """The checks that choose their own requests, which `rules` lacks."""
    api_rules: dict[Check, HttpRule] = field(default_factory=dict)
    """The checks that ask the site to describe its API, which both of those lack."""
    is_reachable: bool = False
    has_moved: bool = False
    """Whether every request so far was redirected to the site's new origin."""
    problem: Inconclusive | None = None
    is_interrupted: bool = False
    """Whether a check was left undecided by a lost response or a gateway's error, so that it is due again."""
    failures: int = 0
    index: WebResponse | None = None
    """The response for the directory that is being checked."""
    responses: dict[Url, WebResponse] = field(default_factory=dict)
    """Conclusive responses to a plain GET, which the checks and the crawl share."""
    reused_bytes: int = 0
    unanswered: set[Url] = field(default_factory=set)
    closed: list[Url] = field(default_factory=list)
    """The requests that got `NO_RESPONSE`. A crashing worker looks the same, so they prove no fix."""
    denied: dict[Url, None] = field(default_factory=dict)
    """The URLs that refused a plain GET."""
    examined: set[Url] = field(default_factory=set)
    """The URLs whose content was checked."""
    entries: list[Url] = field(default_factory=list)
    """The URLs through which the site's root redirects."""
    directories: dict[str, bool] = field(default_factory=dict)
    """The crawl's directories, and whether each may be requested itself, rather than only its files."""
    applications: dict[str, Witness] = field(default_factory=dict)
    """The applications that have been checked, by directory."""
    witnesses: dict[str, Witness] = field(default_factory=dict)
    """The applications at the root and at start URLs, before their checks."""
    results: dict[tuple[Check, Url], bool | None] = field(default_factory=dict)
    """Whether each check matched at each URL, or None if it was inconclusive."""
    reported: set[object] = field(default_factory=set)
    """The `_identify` values of the findings, by which their copies at other URLs are known."""
    covered: set[str] = field(default_factory=set)
    """The checks that were conclusive at the root or at an earlier finding."""
    verified: set[str] = field(default_factory=set)
    """The earlier findings whose fix shows in the response itself, and may have changed the witness."""
    references: dict[str, list[str]] = field(default_factory=dict)
    """The names that an earlier finding about a claimable name now refers to, by `CHECK` or `CHECK URL`."""
    secrets: dict[Check, set[bytes | str]] = field(default_factory=lambda: defaultdict(set))
    """The values that each check has reported, and the kinds of those that change with every response."""
    seen_secrets: set[str] = field(default_factory=set)
    """The secrets that their checks have reported, as `CHECK DISCRIMINATOR`."""
    moved_secrets: dict[str, dict[str, object]] = field(default_factory=dict)
    """The findings from `find_known_secrets`, which wait for `emit_held`."""
    unfinished: set[str] = field(default_factory=set)
    """The checks that may have missed a moved secret or a rotated file, and so can prove no fix."""
    guessed_pages: dict[Url, None] = field(default_factory=dict)
    """The pages that a guess has found, and whose links the crawl has yet to follow."""
    listings: dict[Url, None] = field(default_factory=dict)
    """The directories that list their files."""
    files: list[tuple[Url, dict[str, object]]] = field(default_factory=list)
    """The findings about files, which wait for `emit_held`."""

    @property
    def digest_key(self) -> str:
        return self.job.options.text(DIGEST_KEY_OPTION) or _PROCESS_KEY

    def list_findings(self) -> set[str]:
        return {f"{check.id} {url}" for (check, url), matched in self.results.items() if matched}

    def list_missing_secrets(self, check: Check) -> set[str]:
        """Return the discriminators of a check's known secrets that the job has not seen yet."""
        missing = set(self.job.target.known_secrets) - self.seen_secrets - self.moved_secrets.keys()
        labels = (each.partition(" ")[2] for each in missing if each.startswith(f"{check.id} "))
        return {label for label in labels if not label.startswith(CHANGING_VALUE)}

    async def get(
        self,
        url: Url,
        rule: HttpRule = PLAIN_GET,
        max_body: int = MAX_BODY_BYTES,
        *,
        is_anonymous: bool = False,
    ) -> WebResponse | None:
        """Send a rule's request. Return None if the URL is excluded or the request failed.

        If the server twice closes the connection without responding, but serves other paths, it is assumed
        to block this URL on purpose, and an empty response is returned. Logins are never repeated.
        """
        is_plain = rule.is_plain and not is_anonymous and max_body == MAX_BODY_BYTES
        if is_plain and self.index is not None and self.index.url == url:
            return self.index
        if is_plain and url in self.responses:
            return self.responses[url]
        if self.failures >= MAX_FAILURES:
            if self.is_reachable:
                note = f"The checks stopped after {MAX_FAILURES} failed requests in a row. Scan again."
                self.job.omissions.add(note)
            return None
        if is_plain and url in self.unanswered:
            return None
        send = partial(
            self.client.get,
            url,
            max_body,
            rule.headers,
            method=rule.method,
            body=rule.body,
            is_anonymous=is_anonymous,
        )
        try:
            try:
                response = await send()
            except ClosedWithoutResponse:
                if is_anonymous or not await self.client.serves_other_paths(url):
                    raise
                response = WebResponse(
                    url, NO_RESPONSE, {}, (), b"", is_truncated=False, elapsed_ms=0, tls=None
                )
                with suppress(ClosedWithoutResponse):
                    response = await send()
        except EgressDenied:
            return None
        except NoHttpResponse as error:
            self.failures += 1
            self.unanswered.add(url)
            self.note(error.inconclusive)
            return None
        self.is_reachable = True
        if response.status == NO_RESPONSE:
            self.closed.append(url)
        if is_plain and response.status in (401, 403):
            self.denied[url] = None
        self.failures = self.failures + 1 if response.status == 429 else 0
        if is_plain:
            self.remember(response)
        if rule.fallback_host and response.rejects_host:
            return await self._get_with_fallback_host(response, rule, max_body)
        return response

    async def _get_with_fallback_host(
        self, rejection: WebResponse, rule: HttpRule, max_body: int
    ) -> WebResponse | None:
        """Repeat a request whose name was rejected. Return `rejection` if another site would answer.

        A proxy hands a request with another name to another of its sites. The answer belongs to this site
        only if the server does not route by name, which it shows by rejecting an unknown name alike.
        """

        async def send(host: str) -> WebResponse | None:
            renamed = replace(rule, headers={**rule.headers, "Host": host}, fallback_host=None)
            return await self.get(rejection.url, renamed, max_body, is_anonymous=True)

        response = await send(rule.fallback_host or "")
        if response is None:
            return None
        if response.status == rejection.status:
            return rejection
        if (control := await send(_UNKNOWN_HOST)) is None:
            return None
        own = _describe_rejection(rejection, rejection.url.host)
        return response if _describe_rejection(control, _UNKNOWN_HOST) == own else rejection

    async def require(self, url: Url, rule: HttpRule = PLAIN_GET) -> WebResponse:
        response = await self.get(url, rule)
        # Applications fail on odd paths and values, so only a gateway's error means that one was not tried.
        if response is None or (response.inconclusive and response.status != 500):
            self.is_interrupted |= not (
                self.client.exclusions.covers(url) or self.client.robots.protects(url)
            )
            raise Unanswered
        return response

    def remember(self, response: WebResponse) -> None:
        # A refusal may be a passing ban, and a redirect within the site may hand out a cookie.
        is_passing = response.next_url is not None and response.next_url.origin == response.url.origin
        is_passing |= response.is_refusal or response.is_truncated or response.inconclusive is not None
        if not is_passing and self.reused_bytes < _MAX_REUSED_BYTES:
            self.responses[response.url] = response
            self.reused_bytes += len(response.body) + sum(map(len, response.headers.values()))

    def note(self, problem: Inconclusive | None) -> None:
        self.problem = self.problem or problem

    def locate(self, directory: str, path: str) -> Url:
        root = self.root
        return Url(root.scheme, root.host, root.port, *_split_target(directory + path[1:]))

    async def is_conclusive(self, response: WebResponse) -> bool:
        """Return whether a response shows the real page, rather than a server error or a firewall block."""
        problem = response.inconclusive
        if problem is None and response.redirect is not None:
            _, problem = await follow_redirects(self.client, response, same_origin=True)
        problem = problem or await self.client.find_ban(response)
        self.note(problem)
        return problem is None

    async def find_provider(self) -> tuple[list[str], list[str]]:
        """Return the aliases of the site's name in other domains, and its addresses. Both may be unknown."""
        address = self.job.target.address
        with suppress(DnsLookupError):
            aliases, addresses = await follow_name(Resolver(self.job.options.resolver), self.root.host)
            return aliases, list(addresses or filter(None, [address]))
        return [], []

    def may_request(self, directory: str) -> bool:
        url = self.locate(directory, "/")
        return (
            self.directories.get(directory) or self.client.may_follow(url)
        ) and self.client.robots.allows_get(url)

    async def record(self, check: Check, url: Url, evidence: str, proof: Proof, **fields: object) -> None:
        """Emit a finding once. `fields` are added to its record, or replace those of the check."""
        if not self.results.get((check, url)):
            self.results[check, url] = True
            finding = check.finding(evidence, proof, url=str(url), host=url.host, port=url.port)
            rule = self.rules.get(check)
            if rule and (rule.also_at or rule.paths[1:]) and not (rule.product or url.path.endswith("/")):
                self.files.append((url, finding | fields))
            else:
                await self.emit(finding | fields)

    async def emit_held(self) -> None:
        """Emit the findings that depend on which folders are listed, or on where else a secret is."""
        for secret, finding in self.moved_secrets.items():
            if secret not in self.seen_secrets:
                await self.emit(finding)
        for url, finding in self.files:
            is_listed = replace(url, path=url.path.rpartition("/")[0] + "/", query="") in self.listings
            await self.emit(finding | {"tags": [PER_FOLDER]} if is_listed else finding)


def _describe_rejection(response: WebResponse, host: str) -> str:
    """Describe an error page without the name that it may quote."""
    body = re.sub(re.escape(host.encode()) + rb"(?::\d+)?", b"", response.body)
    return describe_page(replace(response, body=body), response.url)


async def check_page(site: Site, page: WebResponse, *, is_guess: bool = False) -> None:
    """Run the checks that judge a response by its content, at whatever path, and report what is new.

    A guessed URL is no page of the site, so it is spared the detectors for pages, such as that for cookies.
    """
    url = page.url
    site.examined.add(url)
    rules = [
        (check, rule)
        for check, rule in site.rules.items()
        if (rule.applies_to == "pages" and not (is_guess and rule.detector not in _CONTENT_DETECTORS))
        or _is_also_at(rule, page)
    ]
    # An exposed file is one finding whatever secrets it holds. Its record has their digests.
    is_exposed_file = False
    for check, rule in sorted(rules, key=lambda each: _rank(*each)):
        with site.job.omissions.isolate(check.id):
            if check.finds_secrets:
                if not is_exposed_file:
                    await _report_secrets(site, check, page)
                continue
            if not (evidence := find_match(rule, page)):
                if rule.also_at and _may_be_rotated(site, check, page):
                    site.unfinished.add(check.id)
                continue
            mark = _identify(check, rule, page, evidence)
            if is_exposed_file and _finds_files(rule):
                site.reported.add(mark)
            elif mark not in site.reported:
                path = f"{url.path}?{url.query}".rstrip("?")
                await (try_path(site, check, "/", path) if rule.paths else report_page(site, check, page))
            is_exposed_file |= _is_exposed_file(check, rule, page)
    find_known_secrets(site, page)


def _rank(check: Check, rule: HttpRule) -> tuple[bool, ...]:
    """Order the checks so that a file is reported by the one that says the most about it."""
    return check.possible, not rule.paths, not _finds_files(rule)


def _finds_files(rule: HttpRule) -> bool:
    return bool(rule.paths) or rule.detector == "source"


async def report_page(site: Site, check: Check, page: WebResponse) -> bool | None:
    """Like `report`. A login is not missing if only the job's own credentials have opened the page."""
    rule = site.rules[check]
    if check.lacks_login and site.client.select_headers(site.root) and find_match(rule, page):
        if (anonymous := await site.get(page.url, rule, is_anonymous=True)) is None:
            return None
        page = anonymous
    return await report(site, check, page)


def _is_also_at(rule: HttpRule, page: WebResponse) -> bool:
    if not rule.also_at:
        return False
    gate = compile_pattern(rule.also_at)
    return bool(gate.search(f"{page.url.path} {page.content_type}".encode()) or gate.match(page.body[:4_096]))


def _has_own_finding(file: WebResponse) -> bool:
    """Return whether a built-in check reports a response as an exposed file, even if the job lacks it."""
    return any(
        (file.url.path.endswith(tuple(rule.paths)) or _is_also_at(rule, file) or rule.detector == "source")
        and _is_exposed_file(check, rule, file)
        and find_match(rule, file)
        for check in builtin_checks().values()
        if (rule := check.http)
    )


def _is_exposed_file(check: Check, rule: HttpRule, match: WebResponse) -> bool:
    return _finds_files(rule) and not PAGE_START.match(match.body[:4_096]) and check.severity in _SERIOUS


def _may_be_rotated(site: Site, check: Check, file: WebResponse) -> bool:
    """Return whether a file is empty or compressed, and its folder has an earlier finding of the check."""
    if file.status != 200 or (file.body and not file.body.startswith(_GZIP_START)):
        return False
    folder = f"{check.id} {file.url}".rpartition("/")[0]
    return any(each.rpartition("/")[0] == folder for each in site.job.target.known_findings)


async def _report_secrets(site: Site, check: Check, page: WebResponse) -> None:
    """Emit a finding for each secret of a page that the job has not seen before."""
    found, known = list_secrets(check, page), site.secrets[check]
    if not (new := [each for each in found if each.value not in known]):
        return
    changing = await _find_changing(site, check, page, found) if len(known) < MAX_SECRETS else []
    for secret in new:
        identity = secret.kind if secret in changing else secret.value
        if len(known) >= MAX_SECRETS or len(found) > MAX_SECRETS:
            note = f"Only {MAX_SECRETS} secrets were reported by {check.id}. Remove them, and scan again."
            site.job.omissions.add(note, page.url)
            site.unfinished.add(check.id)
        if identity in known or len(known) >= MAX_SECRETS:
            continue
        known.add(identity)
        if secret in changing:
            label = f"{CHANGING_VALUE} of {secret.kind}".removesuffix(" of ")
        else:
            label = label_secret(site.digest_key, check.id, secret.value)
        site.seen_secrets.add(f"{check.id} {label}")
        site.results[check, page.url] = True
        await site.emit(_build_secret_finding(site, check, page, secret, label))


def find_known_secrets(site: Site, page: WebResponse) -> None:
    """Keep the findings of known secrets open if a response has their values, however it spells them.

    The secret's check would miss a password that has lost its quotes or its name, and skips exposed files.
    """
    for check in site.rules if site.job.target.known_secrets else ():
        if not (check.finds_secrets and (missing := site.list_missing_secrets(check))):
            continue
        with site.job.omissions.isolate(check.id):
            candidates = () if is_generated(check.id) else list_candidates(page)
            for count, secret in enumerate(chain(list_secrets(check, page), candidates)):
                if count == MAX_CANDIDATES:
                    note = "The response is too large to search for the passwords of earlier findings."
                    site.job.omissions.add(f"{note} Check it by hand.", page.url)
                    site.unfinished.add(check.id)
                    break
                if secret.value in site.secrets[check]:  # A token's digest is slow.
                    continue
                if (label := label_secret(site.digest_key, check.id, secret.value)) in missing:
                    missing.remove(label)
                    site.results[check, page.url] = True
                    finding = _build_secret_finding(site, check, page, secret, label)
                    site.moved_secrets[f"{check.id} {label}"] = finding


def _build_secret_finding(
    site: Site, check: Check, page: WebResponse, secret: Secret, label: str
) -> dict[str, object]:
    url, evidence = page.url, secret.evidence
    if evidence:
        # The transcript quotes the first match, so the text before this one is blanked.
        quoted = page if secret.offset == 0 or site.rules[check].detector else _skip_to(page, secret.offset)
    else:
        line = page.body.count(b"\n", 0, secret.offset) + 1
        evidence = f"The value that an earlier scan found is now on line {line}."
        quoted = replace(page, body=b"")
    finding = check.finding(evidence, prove_http(check, quoted), url=str(url), host=url.host, port=url.port)
    return finding | _quote_etag(page) | {"discriminator": label, "tags": [PER_SITE]}


async def _find_changing(site: Site, check: Check, page: WebResponse, found: list[Secret]) -> list[Secret]:
    """Request a page again, and return the secrets that it has replaced with others of their kind."""
    if {"last-modified", "etag"} <= page.headers.keys():  # It is served from a file.
        return []
    again = await site.get(page.url, max_body=MAX_SCRIPT_BYTES)
    if again is None or again is page or again.status != page.status:
        return [each for each in found if each.kind in site.secrets[check]]
    kinds = {each.value: each.kind for each in list_secrets(check, again)}
    renewed = {kinds[value] for value in kinds.keys() - {each.value for each in found}}
    return [each for each in found if each.value not in kinds and each.kind in renewed]


def _skip_to(page: WebResponse, offset: int) -> WebResponse:
    return replace(page, body=b"\n" + page.body[offset:])


def _quote_etag(response: WebResponse) -> dict[str, object]:
    return {"etag": etag[:200]} if (etag := response.headers.get("etag")) else {}


def _identify(check: Check, rule: HttpRule, response: WebResponse, evidence: str) -> tuple[Check, str]:
    """Return what a finding shares with its copies, such as a stack trace on several pages."""
    # Servers often give an unknown file the content type of HTML.
    is_page = response.is_html and _TAG.search(response.body, 0, 1_024)
    if rule.paths and not is_page and (rule.detector or not check.lacks_login):
        return check, response.url.path.removesuffix("/")
    return check, "" if rule.paths else evidence.partition(" on line ")[0]


async def request_again(site: Site, applies_to: str, *urls: Url) -> None:
    """Send the requests of one kind of check to the variants of a URL from the crawl."""
    # One setting governs all endpoints of an API, so they are one finding.
    shared = {check for check, rule in site.rules.items() if rule.applies_to == "endpoints"}
    found = {cwe for (each, _), hit in site.results.items() if hit and each in shared for cwe in each.cwe}
    for check, rule in site.rules.items():
        for url in urls if rule.applies_to == applies_to else ():
            # An API that allows any origin also allows the special ones of the later checks.
            if check.id in builtin_checks() and found.intersection(check.cwe):
                break
            if (check, url) not in site.results:
                site.results[check, url] = None
                with site.job.omissions.isolate(f"{check.id} at {url}"):
                    if response := await site.get(url, rule):
                        site.results[check, url] = await report(site, check, response)
            if site.results[check, url]:
                found.update(check.cwe)


async def run_check(site: Site, check: Check, directory: str) -> bool:
    """Run a check at its paths in a directory, and return whether it matched."""
    rule, results = site.rules[check], []
    for path in rule.paths:
        url = site.locate(directory, path)
        is_known = site.directories.get(directory, True) or path.startswith("/.")
        if not (is_known or site.client.may_follow(url)):
            site.client.withheld.append(url.path)
            continue
        if url.path != directory:
            site.client.robots.release(url, with_parents=False)
        is_skipped = _is_skipped(site, check, url)
        results.append(None if is_skipped else await try_path(site, check, directory, path))
        # Each exposed file is a finding, but the paths of a product or a login are alternatives.
        if results[-1] and (rule.product or check.default_login or check.lacks_login or path == "/"):
            break
    if directory == "/" and results and None not in results:
        site.covered.add(check.id)
    return any(results)


def _is_skipped(site: Site, check: Check, url: Url) -> bool:
    """Return whether a request would only get the redirect of a site that has moved."""
    rule = site.rules[check]
    if not site.has_moved or 301 in rule.status or builtin_checks().get(check.id) is not check:
        return False
    is_likely = site.root.port in check.ports or shows_product(rule, site.index)
    return not (is_likely or (rule.is_plain and url in site.responses))


async def try_path(site: Site, check: Check, directory: str, path: str) -> bool | None:
    """Run a check at one path, once per job. Return whether it matched, or None if inconclusive."""
    url = site.locate(directory, path)
    if (check, url) not in site.results:
        attempt = _try_logins if check.default_login else _try_url
        site.results[check, url] = None
        with site.job.omissions.isolate(f"{check.id} at {url}"):
            site.results[check, url] = await attempt(site, check, directory, path)
    return site.results[check, url]


async def _try_url(site: Site, check: Check, directory: str, path: str) -> bool | None:
    rule, url = site.rules[check], site.locate(directory, path)
    response = await site.get(url, rule)
    if response is None:
        return None
    if path == "/" and rule.applies_to == "root" and rule.method == "GET":
        application = site.applications.get(directory)
        if response is site.index and application and application.front:
            page = application.front.response
        else:
            page = (await follow_redirects(site.client, response, same_origin=True))[0][-1]
        response = response if page is response or page.redirect else replace(page, url=url)
        url = page.url
    if rule.detector == "headers" and response.error and not response.body:
        return None  # The missing headers may have been cut off.
    if find_match(rule, response):
        if _is_download(site, check, url) or await _matches_anywhere(site, rule, directory, path, response):
            return False
        if check.lacks_login and site.client.select_headers(site.root):
            # Authentication is not missing if the job's own credentials opened the page.
            anonymous = await site.get(url, rule, is_anonymous=True)
            if anonymous is None:
                return None
            response = replace(anonymous, url=response.url)
    elif rule.is_plain and response.status == 200 and url not in site.examined:
        known = (page for each in site.applications.values() for page in (each.front, each.missing) if page)
        if all(page.response.body != response.body for page in known):
            await check_page(site, response, is_guess=True)
            if path != "/" and path.endswith("/"):
                note_guess(site, Page(response, describe_page(response, url)))
    return await report(site, check, response)


def note_guess(site: Site, page: Page) -> None:
    """Have a guessed page crawled, unless the site shows such a page for any path."""
    response, known = page.response, site.applications.values()
    is_catch_all = any(each.missing and each.missing.description == page.description for each in known)
    if response.status == 200 and response.is_html and not is_catch_all:
        site.remember(response)
        site.guessed_pages[response.url] = None


def _is_download(site: Site, check: Check, url: Url) -> bool:
    """Return whether a supposed backup is only named after the site, and a front page offers it."""
    name = url.path.rpartition("/")[2].partition(".")[0]
    if "CWE-530" not in check.cwe or name not in url.host.removeprefix("www.").split("."):
        return False
    pages = (each.front.response for each in site.applications.values() if each.front)
    return any(
        page.links.resolve(page.url, tag.attributes.get("href", "")) == url
        for page in pages
        if not find_listing(page)
        for tag in page.page.tags
    )


async def _matches_anywhere(
    site: Site, rule: HttpRule, directory: str, path: str, response: WebResponse
) -> bool:
    """Return whether a random path in place of a guessed one matches too, so that the guess shows nothing."""
    url, name, controls = site.locate(directory, path), secrets.token_hex(12), []
    # A product's front page is exempt, because a single-page application shows it on any path.
    if (path != "/" or rule.applies_to == "directories") and response.status == 200:
        controls.append((choose_control(url, path, name), url.path))
    if directory != "/" and directory not in site.witnesses:
        controls.append((site.locate(re.sub("[^/]+/$", f"{name}/", directory), path), directory))
    for control, replaced in controls:
        # The request has no body, because a GraphQL or RPC server may answer a query on any path.
        other = await site.get(control, replace(rule, body=""))
        # A page may match only because it repeats its path, as in the title "Admin".
        guess = replaced.rstrip("/").rpartition("/")[2].encode()
        if other is not None:
            echo = replace(other, url=url, body=re.sub(f"(?i){name}".encode(), guess, other.body))
            if find_match(rule, other) or find_match(rule, echo):
                return True
    return False


async def _try_logins(site: Site, check: Check, directory: str, path: str) -> bool | None:
    """Send each default password once, and only to the product that it belongs to."""
    rule, url = site.rules[check], site.locate(directory, path)
    challenge = await site.get(url)
    if challenge is None or not await site.is_conclusive(challenge):
        return None
    is_basic = "{{value}}" not in rule.body
    if is_basic and challenge.status not in (401, 403):
        return False
    if rule.product and not shows_product(rule, challenge):
        # An earlier finding is rechecked before the crawl has found its application.
        known = site.applications.get(directory)
        front = known.front if known else await request_page(site.client, site.locate(directory, "/"))
        if front is None or not shows_product(rule, front.response):
            return False if known else None
    for value in check.values:
        token = base64.b64encode(value.encode()).decode()
        headers = {**rule.headers, "Authorization": f"Basic {token}"} if is_basic else rule.headers
        login = replace(rule, headers=headers, body=rule.body.replace("{{value}}", value))
        response = await site.get(url, login, is_anonymous=True)
        if response is None:
            return None
        user = f"User {value.partition(':')[0]}" if is_basic else "The default user"
        summary = f"{user} logged in with a default password (HTTP {response.status})."
        if (matched := await report(site, check, response, summary)) is not False:
            return matched
    return False


async def report(site: Site, check: Check, response: WebResponse, summary: str | None = None) -> bool | None:
    """Emit a finding if the response matches. Return whether it did, or None if it is inconclusive."""
    rule = site.rules[check]
    evidence = find_match(rule, response)
    if check.finds_secrets:
        if evidence:
            site.results[check, response.url] = True
            if not _has_own_finding(response):
                await _report_secrets(site, check, response)
        find_known_secrets(site, response)
        if site.results.get((check, response.url)):
            return True
    elif evidence:
        if rule.is_plain:
            find_known_secrets(site, response)
        site.reported.add(_identify(check, rule, response, evidence))
        fields = _quote_etag(response)
        if rule.is_plain and _is_exposed_file(check, rule, response):
            fields["contents"] = digest_contents(site.digest_key, check, response)
        if rule.detector == "listing":
            site.listings[response.url] = None
        if check.finds_unclaimed_site:
            aliases, addresses = await site.find_provider()
            fields["claimable"] = aliases[:1] or addresses
        if rule.detector in ("records", "tables") and is_certain_leak(response):
            fields["verdict"] = None
        await site.record(check, response.url, summary or evidence, prove_http(check, response), **fields)
        return True
    if response.redirect and response.has_other_host:
        response = site.index or response  # The redirect names the other host, so it cannot be followed.
    is_unsupported = response.status in (405, 501) and rule.method != "GET"
    # A refusal by an API or by the product itself is no ban, even if it applies to every path.
    is_product = response.headers.get("server", "").partition("/")[0] == rule.product
    # A reverse proxy replaces `Server`, but passes on a header such as `X-Squid-Error`.
    is_product |= any(name.startswith(f"x-{rule.product}-") for name in response.headers)
    is_api = is_product or response.content_type == "application/json"
    is_denied = response.status == 403 and is_api and check.lacks_login
    is_clear = is_unsupported or (is_denied and not response.inconclusive)
    return False if is_clear or await site.is_conclusive(response) else None


@lru_cache(maxsize=1_024)
def _split_target(target: str) -> tuple[str, str]:
    """Return the normalized path and query. Every site gets the same ones."""
    url = parse_url(f"http://localhost{target}")
    return url.path, url.query


def choose_control(url: Url, path: str, name: str) -> Url:
    """Return a URL with `name` beside a check's `path` and of the same form, so that it is routed alike."""
    if path.partition("?")[0] == "/":
        return replace(url, path=url.path + name + ("" if url.query else "/"), query="")
    similar = re.sub(r"/(\.?)[^/]+?(\.\w+|/)?$", rf"/\g<1>{name}\2", url.path)
    return replace(url, path=similar, query="")
