"""Read-only vulnerability checks for a web service, chosen for a low false positive rate.

The site's root is checked first, then the URLs of earlier findings, then the pages, directories and
applications that a crawl reveals, and last the proxy's path handling. Default credentials are tried only with
the option `default_logins`, because login attempts are intrusive. With the option `report_urls`, the crawl's
URLs are reported too, so that no step has to crawl the site again.
"""

import base64
import re
import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from typing import Final

from runlane.scanning.probes.job import EgressDenied, Emit, ProbeJob, ProbeResult
from runlane.scanning.probes.options import CHECK_OPTIONS, CRAWL_OPTIONS
from runlane.scanning.probes.page_checks import PageChecks
from runlane.scanning.probes.proofs import combine, prove_http
from runlane.scanning.probes.proxy_paths import Found, PathChecks, Unanswered
from runlane.scanning.probes.redirects import follow_redirects, skip_handshake
from runlane.scanning.probes.responses import Inconclusive, WebResponse
from runlane.scanning.probes.web import (
    MAX_BODY_BYTES,
    MAX_SCRIPT_BYTES,
    ClosedWithoutResponse,
    NoHttpResponse,
    WebClient,
    web_result,
)
from runlane.scanning.probes.web_detectors import find_match, select_shown, shows_product
from runlane.scanning.probes.web_witness import (
    Page,
    Witness,
    choose_missing,
    describe_directory,
    describe_page,
    request_page,
)
from runlane.scanning.probes.webcrawl import Crawler, Link, UrlReport
from runlane.scanning.tools import GIT_REPOSITORY, Category, FanOut, Probe, Tool
from runlane.scanning.tools.adapters.options import FLAG, integer
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.checks.model import CRAWLED, PATH_DETECTORS, Check, HttpRule, Proof, search
from runlane.scanning.tools.harmless import is_file, replace_destination
from runlane.scanning.tools.headers import BROWSER_USER_AGENT, has_credentials
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.paths import MAX_KNOWN_FINDINGS
from runlane.scanning.tools.redaction import redact_urls
from runlane.scanning.tools.urls import MASK, Url, parse_url

DEFAULT_DIRECTORIES: Final = 50
MAX_DIRECTORIES: Final = 500
DEFAULT_APPLICATIONS: Final = 10
MAX_APPLICATIONS: Final = 100

_MAX_MOUNT_DEPTH: Final = 2
"""The depth of the deepest directory that is expected to have a route of its own in a proxy."""
_MAX_DIRECTORY_DEPTH: Final = 20
_MIN_PAGES: Final = 4
"""The different pages that show a site to be more than a block page, which may link to a few of its own."""
_MAX_FAILURES: Final = 8
"""Consecutive requests that are unanswered or rate limited before the job gives up."""
_NO_RESPONSE: Final = 444
"""The status that nginx logs for a request that it refuses by closing the connection."""
_REFUSALS: Final = (400, 401, 403, 404, 405, 406, 407, 410, 415, 422, _NO_RESPONSE, 451)
"""The statuses with which a server denies a request or lacks its URL, as opposed to being busy."""
_UNLINKED_DIRECTORIES: Final = ("/backup/", "/backups/", "/data/", "/files/", "/logs/", "/uploads/")
_UNLINKED_APPLICATIONS: Final = (
    "/admin/",
    "/alertmanager/",
    "/api/",
    "/app/",
    "/grafana/",
    "/jenkins/",
    "/kibana/",
    "/prometheus/",
    "/pushgateway/",
)
_UNLINKED_MOUNTS: Final = ("/assets/", "/images/", "/media/", "/static/")
"""The usual directories of a host that serves the static files of other sites, and links to none itself."""
_BESIDE_REDIRECT: Final = (
    *("/robots.txt", "/sitemap.xml", "/index.html"),
    *("/.env", "/.git/HEAD", "/.htpasswd", "/backup.sql", "/backup.zip", "/config.json", "/phpinfo.php"),
    *("/server-status", "/nginx_status", "/actuator/env", "/metrics"),
    *("/admin/", "/backup/"),
)
"""Paths that reveal the usual exceptions to a redirect: existing files, file types, status pages, folders."""
_MAX_REUSED_BYTES: Final = 1024 * 1024
_MAX_HIDDEN_LENGTH: Final = 4_000
"""The part of the coverage's size limit that the crawl's inconclusive URLs may take from the checks."""
_PLAIN_GET: Final = HttpRule()
_NEEDS_CREDENTIALS: Final = re.compile(rb"(?i)anonymous|auth|credential|login|permission|token")


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    async with WebClient(job) as client:
        return await _Checker(client, job, emit).run()


class _Checker:
    def __init__(self, client: WebClient, job: ProbeJob, emit: Emit) -> None:
        self._client = client
        self._job = job
        self._emit = emit
        self._root = parse_url(client.start.origin)
        self._is_reachable = False
        self._problem: Inconclusive | None = None
        self._failures = 0
        self._unanswered: set[Url] = set()
        checks = job.options.checks("webcheck")
        # The few checks of every directory go first, in case a firewall bans the scanner after a while.
        checks.sort(key=lambda check: check.http is None or check.http.applies_to != "directories")
        rules = {check: check.http for check in checks if check.http}
        self._path_rules = {check: rule for check, rule in rules.items() if rule.detector in PATH_DETECTORS}
        self._rules = {check: rule for check, rule in rules.items() if check not in self._path_rules}
        self._page_rules = {check: rule for check, rule in self._rules.items() if rule.applies_to in CRAWLED}
        self._page_checks = PageChecks(job, self._get, client.may_follow)
        self._results: dict[tuple[Check, Url], bool | None] = {}
        """Whether each check matched at each URL, or None if it was inconclusive."""
        self._covered: set[str] = set()
        """The checks that were conclusive at the root or at an earlier finding."""
        self._page_findings: set[tuple[Check, str]] = set()
        self._crawled = set(client.start_urls)
        self._deferred: list[str] = []
        """Earlier findings at URLs that are masked or may be actions, which only the crawl can lead to."""
        self._directories: dict[str, bool] = {}
        """The crawl's directories, and whether each may be requested itself, rather than only its files."""
        self._pages: set[str] = set()
        """Descriptions of the first different pages of the crawl."""
        self._has_script = False
        self._products: dict[tuple[Check, str], None] = {}
        """The directories in or below which a page mentions a check's product, in the order found."""
        self._files: dict[str, str] = {}
        """The relative path of one static file in each directory that has any."""
        self._page_directories: set[str] = set()
        """The directories near the top in or below which the crawl found more than static files."""
        self._mounts: list[str] = []
        """The checked directories near the top, which a proxy may map to a folder or a backend."""
        self._denied: dict[Url, None] = {}
        """The URLs that refused a plain GET."""
        self._entries: list[Url] = []
        """The URLs through which the site's root redirects."""
        self._applications: dict[str, Witness] = {}
        """The applications that have been checked, by directory."""
        self._links: list[Url] | None = None
        """The site's links, once a recheck has needed them."""
        self._index: WebResponse | None = None
        """The response for the directory that is being checked."""
        self._front_page: WebResponse | None = None
        """The page to which `_index` redirects."""
        self._witnesses: dict[str, Witness] = {}
        """Each application's witness before its checks, by directory."""
        self._verified: set[str] = set()
        """The earlier findings whose fix shows in the response itself, and may have changed the witness."""
        self._responses: dict[Url, WebResponse] = {}
        """Conclusive responses to a plain GET, which the checks and the crawl share."""
        self._reused_bytes = 0
        self._has_moved = False
        """Whether every request so far was redirected to the site's new origin."""
        self._crawl_result: ProbeResult | None = None

    async def run(self) -> ProbeResult:
        await self._check_start("/")
        await self._check_denied_root()
        for start in self._client.start_urls:
            parent, _, name = start.path.rpartition("/")
            if (directory := f"{parent}/" if "." in name else f"{start.path.rstrip('/')}/") != "/":
                await self._check_start(directory)
        unsettled = await self._recheck_findings(self._job.target.known_findings)
        is_confirmed = self._is_confirmed()
        if self._job.target.known_findings and not is_confirmed and (change := await self._find_change()):
            self._covered.clear()
            self._problem = change
        witness: dict[str, str] = {}
        if is_confirmed:
            witness = await self._describe_directories()
        # The path checks alone, as in a retest, cover nothing before the crawl.
        elif self._covered or (self._path_rules and not self._rules and not self._problem):
            await self._check_unlinked("/")
            await self._check_subdirectories()
            deferred, self._deferred = self._deferred, []
            unsettled -= {each.partition(" ")[2] for each in deferred}
            unsettled |= await self._recheck_findings(deferred)
            unsettled |= await self._check_paths()
            witness = await self._describe_directories()
            self._note(None if self._has_moved else await self._find_change())
        elif self._is_reachable and self._failures < _MAX_FAILURES:
            await self._crawl(is_checked=False)
        for directory, each in self._witnesses.items():
            witness[directory] = str(each)
            is_application = self._has_script and each.front is not None and each.front.is_shell
            has_content = is_application or len(self._pages) >= _MIN_PAGES
            self._note(each.find_obstacle(self._job.target.domain, has_content=has_content))
        if withheld := set(self._client.withheld):
            detail = f"URLs that were not requested: {len(withheld)}, such as {min(withheld):.100}"
            self._note(Inconclusive(JobReason.WITHHELD, detail))
        if has_credentials(self._job.options.headers()):
            witness["the scan's login"] = "sent"
        coverage: dict[str, object] = {
            "url": self._root.origin,
            "checks": sorted(self._covered),
            "verified": sorted(self._verified),
            "witness": {redact_urls(name): text for name, text in witness.items()},
        }
        if unsettled:
            coverage["inconclusive"] = sorted(unsettled)
        problem = self._problem
        if problem and self._is_reachable and problem.reason is JobReason.UNREACHABLE:
            problem = replace(problem, reason=JobReason.INCOMPLETE)
        # The coverage is accurate despite any problem, provided that the job lists every earlier finding.
        is_complete = bool(self._covered)
        if len(self._job.target.known_findings) >= MAX_KNOWN_FINDINGS:
            is_complete = False
            self._job.omissions.add(
                f"Only {MAX_KNOWN_FINDINGS} earlier findings were rechecked, so none can be resolved."
            )
        result = replace(web_result(coverage, problem, reachable=self._is_reachable), complete=is_complete)
        return _add_crawl(result, self._crawl_result) if self._crawl_result else result

    def _is_confirmed(self) -> bool:
        """Return whether an unchanged site still has all of its findings, so that no crawl is needed."""
        findings = self._job.target.known_findings
        if not (self._job.target.is_unchanged and findings):
            return False
        seen = {f"{check.id} {url}" for (check, url), matched in self._results.items() if matched}
        if not seen.issuperset(findings):
            return False
        # A crawl could still change the witness, by showing a directory or a block page to be harmless.
        directories, domain = self._list_finding_directories(), self._job.target.domain
        return all(self._may_request(path) for path, is_above in directories.items() if is_above) and not any(
            each.find_obstacle(domain, has_content=False) for each in self._witnesses.values()
        )

    async def _check_start(self, directory: str) -> None:
        """Check the application at the site's root or at a start URL."""
        page = self._index = await self._get(self._locate(directory, "/"))
        if page is not None and (page.status, directory, self._root.scheme) == (404, "/", "https"):
            page = self._index = await self._find_plain_root() or page
        if page is not None:
            chain, problem = await follow_redirects(self._client, page, same_origin=True, is_entry=True)
            self._note(problem)
            self._entries += (each.url for each in chain[1:])
            page = self._index = skip_handshake(chain)
            await self._check_page(page)
            if directory == "/" and await self._is_conclusive(page):
                self._covered.update(check.id for check in self._page_rules)
            page = chain[-1]
        self._witnesses[directory] = await Witness.take(self._client, self._locate(directory, "/"), page)
        self._has_moved = directory == "/" and await self._redirects_everything(self._witnesses["/"])
        await self._check_application(directory, self._witnesses[directory])

    async def _redirects_everything(self, site: Witness) -> bool:
        """Return whether a site has moved, and redirects even the paths that are often served beside that."""
        values, findings = self._job.options.values, self._job.target.known_findings
        if site.moved_to is None or findings or values.get("only") or values.get("all_paths"):
            return False
        for path in _BESIDE_REDIRECT:
            if not self._client.exclusions.covers(url := self._locate("/", path)):
                response = await self._get(url)
                if not (response and response.redirect and response.redirect.origin == site.moved_to):
                    return False
        return True

    def _is_skipped(self, check: Check, url: Url) -> bool:
        """Return whether a request would only get the redirect of a site that has moved."""
        rule = self._rules[check]
        if not self._has_moved or 301 in rule.status or builtin_checks().get(check.id) is not check:
            return False
        is_likely = self._root.port in check.ports or shows_product(rule, self._index)
        return not (is_likely or (_is_plain(rule) and url in self._responses))

    async def _check_application(self, directory: str, witness: Witness, parent: str | None = None) -> None:
        """Run all applicable checks in a directory. `parent` is the application in which it was found."""
        self._applications[directory] = witness
        page = self._front_page = witness.front.response if witness.front else None
        missing = witness.missing.response if witness.missing else None
        # An ordinary site is spared the requests for products that it does not mention. An error, an API or
        # a page without a title could belong to any product.
        has_title = page is not None and page.status == 200 and bool(page.page.title)
        is_ordinary = has_title or witness.only_redirects_to_https
        # A site that wants a login for every path may count each request as a failed one, and lock up.
        is_locked = page and missing and page.status == missing.status and page.status in (400, 401, 407)
        shown = select_shown(self._rules, self._index, page, missing)
        for check, rule in self._rules.items():
            if parent and self._is_inherited(check, witness, parent):
                continue
            is_likely = (
                check in shown or rule.applies_to != "root" or (self._root.port in check.ports and not parent)
            )
            if page is not None and page.status == 400:  # The server may only reject the host name.
                is_likely = is_likely or "Host" in rule.headers or 400 in rule.status
            is_spared = is_locked or (is_ordinary and rule.product)
            if is_likely or not is_spared or self._job.options.values.get("only"):
                await self._run_check(check, directory)

    def _is_inherited(self, check: Check, witness: Witness, parent: str) -> bool:
        """Return whether a check would only repeat a finding of the enclosing application."""
        outer, rule = self._applications[parent], self._rules[check]
        found = [path for path in rule.paths if self._results.get((check, self._locate(parent, path)))]
        if rule.applies_to != "root" or all("." in path.partition("?")[0] for path in found):
            return False  # Each directory has its own files.
        is_same_front = witness.front is not None and outer.has_page(witness.front) and "/" in found
        return is_same_front or (witness.missing is not None and outer.has_backend(witness.missing))

    async def _check_unlinked(self, directory: str) -> None:
        for check, rule in self._rules.items():
            for path in _UNLINKED_DIRECTORIES if rule.detector == "listing" else ():
                await self._run_check(check, directory + path[1:])

    async def _find_plain_root(self) -> WebResponse | None:
        """Switch to plain HTTP if the application is there. Traefik, for one, accepts TLS on every port."""
        with suppress(NoHttpResponse):
            page = await self._client.get(replace(self._root, scheme="http"))
            if page.status < 400 and (page.redirect or page.url).origin == page.url.origin:
                self._root = page.url
                return page
        return None

    async def _recheck_findings(self, findings: Sequence[str]) -> set[str]:
        """Repeat the check of each earlier finding, and return the URLs at which it was inconclusive."""
        checks = {check.id: check for check in self._rules}
        unsettled, uncovered = set(), set()
        for check_id, _, text in (each.partition(" ") for each in findings):
            if check_id not in checks or (url := self._root.join(text)) is None:
                continue
            is_settled, location = False, replace(self._root, path=url.path, query=url.query)
            if checks[check_id] in self._page_rules and (current := await self._find_unmasked(location)):
                location = current
                self._crawled.add(current)
            elif f"/{MASK}" in url.path:
                tried = (each for check, each in self._results if check.id == check_id)
                location = next((each for each in tried if redact_urls(each.path) == url.path), location)
            is_allowed = location in self._crawled or is_file(location) or self._client.may_follow(location)
            is_allowed |= location in replace_destination(location)
            # Without the token in its path, a URL is missing whether or not the finding is.
            if f"/{MASK}" in location.path or (checks[check_id] in self._page_rules and not is_allowed):
                self._deferred.append(f"{check_id} {text}")
                unsettled.add(text)
                continue
            with self._job.omissions.isolate(f"{check_id} at {url}"):
                is_settled = await self._recheck(checks[check_id], location) and await self._confirm(
                    checks[check_id], location, f"{check_id} {text}"
                )
            if is_settled:
                self._covered.add(check_id)
            elif text == url.origin:
                uncovered.add(check_id)  # The URLs act as prefixes, so this one would keep all findings open.
            else:
                unsettled.add(text)
        self._covered -= uncovered
        return unsettled

    async def _recheck(self, check: Check, url: Url) -> bool:
        if check in self._page_rules:
            rule = self._rules[check]
            page = await self._get(url, _PLAIN_GET if rule.applies_to == "pages" else rule, MAX_SCRIPT_BYTES)
            if page is not None and MASK in str(url) and page.status not in (404, 410):
                # Without its token, the URL can confirm the finding, but not refute it.
                return bool(await self._report(check, page))
            return page is not None and await self._report(check, page) is not None
        for path in self._rules[check].paths:
            directory = url.path.removesuffix(self._locate("/", path).path) + "/"
            if self._locate(directory, path).path == url.path:
                return await self._try_path(check, directory, path) is not None
        return False

    async def _find_unmasked(self, url: Url) -> Url | None:
        """Return the site's current link to a stored URL whose token is masked, or None if there is none."""
        if MASK not in str(url):
            return None
        if self._links is None:
            links = self._links = []

            async def collect(link: Link, response: WebResponse | None) -> None:
                if response is not None:
                    links.append(link.url)

            await Crawler(self._client, self._job.options, collect).run()
        path = "^{}$".format(".*".join(map(re.escape, url.path.split(MASK))))
        return next((link for link in self._links if search(path, link.path.encode()) is not None), None)

    async def _confirm(self, check: Check, url: Url, finding: str) -> bool:
        """Return whether an earlier finding was seen again, or its URL now responds as a fixed one would."""
        if self._results.get((check, url)) or check.default_login or MASK in str(url):
            return True
        rule, needs_login = self._rules[check], "CWE-306" in check.cwe
        as_browser = replace(rule, headers={"User-Agent": BROWSER_USER_AGENT, **rule.headers})
        first = await self._get(url, as_browser, MAX_SCRIPT_BYTES, is_anonymous=needs_login)
        if first is None:
            return False
        page = Page(first, "") if "Host" in rule.headers else await Page.follow(self._client, first)
        if find_match(rule, first):
            problem = "still matches for a browser, so the site may be blocking only the scanner"
        elif self._shows_fix(check, page):
            self._verified.add(finding)
            return True
        elif not await self._is_ordinary(check, url, page):
            problem = f"returned {page.description}, which is neither a denial nor a missing page"
        elif not needs_login and await self._has_lost_session(url, page):
            problem = "refuses the scan's credentials, which may have expired"
        else:
            return True
        self._problem = Inconclusive(JobReason.BLOCKED, f"{replace(url, query='')} {problem}.")
        return False

    def _shows_fix(self, check: Check, page: Page) -> bool:
        """Return whether a response is the very remedy that the check asks for."""
        rule, response = self._rules[check], page.response
        if rule.detector == "listing":
            missing = self._witnesses["/"].missing
            return response.status == 403 and missing is not None and missing.response.status == 404
        if "CWE-306" not in check.cwe:
            return False
        front = self._witnesses["/"].front
        is_product = shows_product(rule, response) or shows_product(rule, front.response if front else None)
        is_api = response.content_type == "application/json" and _NEEDS_CREDENTIALS.search(response.body)
        if response.status == 403:
            return is_product or bool(is_api)
        return response.status == 401 or (page.is_login and is_product)

    async def _is_ordinary(self, check: Check, url: Url, page: Page) -> bool:
        """Return whether a response is one of the application's own, rather than a page put in its place."""
        rule, response = self._rules[check], page.response
        if "Host" in rule.headers or any(each.has_page(page) for each in self._witnesses.values()):
            return True
        if response.redirect or page.is_interstitial or find_match(rule, response):
            return False
        if response.status >= 400 or page.is_login:
            return response.status < 400 or response.status in _REFUSALS
        if not response.body.strip(b" \t\r\n[]{}"):  # A rotated log fills again.
            return rule.match_headers is not None
        # These checks examine a page's content, so the page is expected to stay.
        is_page = check in self._page_rules and not response.url.path.endswith(".js")
        if is_page or rule.detector == "listing" or shows_product(rule, response):
            return response.status in (200, 206)
        # A file that is still served has not gone, whatever it holds at the moment.
        if response.is_html or (_is_plain(rule) and not (rule.product or check in self._page_rules)):
            return False
        # Data is the URL's own only if a similar URL gets another response.
        control = await request_page(self._client, _choose_control(url, url.path))
        return control is not None and control.description != page.description

    async def _has_lost_session(self, url: Url, page: Page) -> bool:
        """Return whether a refusal may be due to the job's credentials, rather than to a denied path."""
        if not has_credentials(self._job.options.headers()):
            return False
        if page.is_login or page.response.url != url:
            return True
        if page.response.status != 403:
            return False
        parent = replace(url, path=url.path.rstrip("/").rpartition("/")[0] + "/", query="")
        for each in (parent, *(self._locate(directory, "/") for directory in self._witnesses)):
            own, other = [await request_page(self._client, each, is_anonymous=flag) for flag in (False, True)]
            if own and other and own.response.status == 200 and own.description != other.description:
                return False
        return True

    async def _describe_directories(self) -> dict[str, str]:
        """Return the witness of each directory above a current or earlier finding, if it has its own."""
        directories, witness = self._list_finding_directories(), {}
        for path in directories.keys() - self._witnesses.keys():
            url, site = self._locate(path, "/"), self._witnesses["/"]
            has_front = directories[path] and self._may_request(path)
            if description := await describe_directory(self._client, url, site, has_front=has_front):
                witness[path] = description
        return witness

    def _list_finding_directories(self) -> dict[str, bool]:
        """Return the directories in the findings' URLs, and whether each would outlast a fix."""
        found = {f"{check.id} {url}" for (check, url), matched in self._results.items() if matched}
        rules = {check.id: rule for check, rule in (self._rules | self._path_rules).items()}
        directories: dict[str, bool] = {}
        for check_id, _, text in (each.partition(" ") for each in found | {*self._job.target.known_findings}):
            if check_id in rules and (url := self._root.join(text)) and MASK not in url.path:
                # A fix may remove the page that has the finding, or a directory in the check's own path.
                own = [path.partition("?")[0] for path in rules[check_id].paths]
                above = min((url.path.removesuffix(path) for path in own), key=len, default=url.path) + "/"
                for slash in list(re.finditer("(?<=.)/", url.path))[:_MAX_DIRECTORY_DEPTH]:
                    path = url.path[: slash.end()]
                    is_above = above.startswith(path) and path != url.path
                    directories[path] = directories.get(path, False) or is_above
        return directories

    def _may_request(self, directory: str) -> bool:
        return self._directories.get(directory) or self._client.may_follow(self._locate(directory, "/"))

    async def _find_change(self) -> Inconclusive | None:
        """Take the witnesses again, to notice a block or an outage that began during the job."""
        for directory, before in self._witnesses.items():
            url = self._locate(directory, "/")
            after = await Witness.take(self._client, url) if self._failures < _MAX_FAILURES else None
            if after is None or (before.missing and not after.missing):
                return self._problem or Inconclusive(JobReason.INCOMPLETE, f"{url} stopped responding.")
            if str(after) != str(before):
                detail = f"{url} changed during the scan, from {before} to {after}."
                return (after.missing and after.missing.response.inconclusive) or Inconclusive(
                    JobReason.BLOCKED, detail
                )
        return None

    async def _crawl(self, *, is_checked: bool) -> None:
        """Crawl the site to check its pages, to report its URLs, or both."""
        values = self._job.options.values
        is_reported = values.get("report_urls") and not self._job.target.is_unchanged
        report = UrlReport(self._job, self._emit) if is_reported else None

        async def visit(link: Link, response: WebResponse | None) -> None:
            if report:
                await report.add(link, response)
            if response and link.url.path.endswith("/"):
                self._remember(response)
            if is_checked:
                await self._visit(link, response)

        if report or is_checked:
            crawler = Crawler(self._client, self._job.options, visit, self._responses)
            await crawler.run()
            self._note(crawler.problem if is_checked else None)
            self._crawl_result = report.conclude(crawler) if report else None

    async def _check_subdirectories(self) -> None:
        limit = self._job.options.integer("max_directories", DEFAULT_DIRECTORIES, 0, MAX_DIRECTORIES)
        await self._crawl(is_checked=limit > 0)
        if limit == 0:
            return
        paths = sorted(self._directories, key=lambda path: (path.count("/"), path))
        if len(paths) > limit:
            note = f"Only {limit} of {len(paths)} directories were checked. Raise max_directories."
            self._job.omissions.add(note)
        for path in paths[:limit]:
            is_top = path.count("/") == 2 and path in self._page_directories and self._may_request(path)
            for check, rule in self._rules.items():
                if rule.applies_to == "directories":
                    await self._run_check(check, path)
                elif rule.method == "PROPFIND" and is_top and not self._results.get((check, self._root)):
                    await self._try_path(check, path, "/")  # A share is usually one top directory of a site.
        await self._find_applications(paths[:limit])
        mounts = dict.fromkeys((*paths[:limit], *self._applications))
        self._mounts = [path for path in mounts if 1 <= path.count("/") - 1 <= _MAX_MOUNT_DEPTH]
        for check, path in self._products:
            is_found = any(matched for (each, _), matched in self._results.items() if each is check)
            if not (is_found or check.default_login) and path in ("/", *paths[:limit]):
                await self._run_check(check, path)

    async def _find_applications(self, directories: Sequence[str]) -> None:
        """Run all checks in the directories that hold an application, rather than a section of the site."""
        limit = self._job.options.integer("max_applications", DEFAULT_APPLICATIONS, 0, MAX_APPLICATIONS)
        site = self._witnesses["/"]
        if limit == 0 or site.only_redirects_to_https or self._has_moved:
            return
        linked = [path for path in directories if path in self._page_directories and self._may_request(path)]
        linked.sort(key=lambda path: not self._is_entry(path))
        guesses = [f"{url.path}/" for url in self._entries if re.fullmatch(r"/[\w-]+", url.path)]
        guesses += _UNLINKED_APPLICATIONS if site.missing and not site.missing.is_denial else ()
        for directory in dict.fromkeys((*linked, *guesses)):
            parent = max(filter(directory.startswith, self._applications), key=len)
            if parent == directory:
                continue
            witness = await self._recognize(
                directory, self._applications[parent], is_guess=directory not in linked
            )
            if witness is None:
                continue
            if len(self._applications) - len(self._witnesses) >= limit:
                note = f"Only {limit} applications under a path got all checks. Raise max_applications."
                self._job.omissions.add(note, self._locate(directory, "/"))
                continue
            self._directories[directory] = True
            await self._check_application(directory, witness, parent)
            await self._check_unlinked(directory)

    def _is_entry(self, directory: str) -> bool:
        return any(url.path.startswith(directory) for url in self._entries)

    async def _recognize(self, directory: str, outer: Witness, *, is_guess: bool) -> Witness | None:
        """Return the witness of a directory if it is an application of its own within `outer`.

        It is one if the site's root redirects into it, if another backend answers for it, or if it is a top
        directory whose front page shares no script or style sheet with the site's.
        """
        url = self._locate(directory, "/")
        if (index := await self._get(url)) is None:
            return None
        front = await Page.follow(self._client, index)
        if is_guess and outer.has_backend(front):
            return None
        missing = await request_page(self._client, choose_missing(url), is_entry=True)
        if missing is None or missing.response.status == 403 or missing.response.inconclusive:
            return None
        is_section = directory.count("/") > 2 or outer.has_section(front)
        if is_section and outer.has_backend(missing) and not self._is_entry(directory):
            return None
        self._index = index
        await self._check_page(front.response)
        return Witness(front, missing)

    async def _check_paths(self) -> set[str]:
        """Run the checks that choose their own requests. Return the earlier findings that stay unsettled."""
        site, unsettled = self._witnesses["/"], set[str]()
        if site.missing is None or site.missing.response.status in (401, 403):
            return unsettled
        is_bare = not self._files and site.missing.response.status == 404
        guesses = [path for path in _UNLINKED_MOUNTS if is_bare and path not in self._mounts]
        paths, denied = PathChecks(self._get, site, self._files, self._applications), list(self._denied)
        for check, rule in self._path_rules.items():
            findings = (each.partition(" ") for each in self._job.target.known_findings)
            earlier = {
                replace(self._root, path=url.path, query=url.query): text
                for check_id, _, text in findings
                if check_id == check.id and (url := self._root.join(text))
            }
            find: Callable[[Url], Awaitable[Found | None]]
            if rule.detector == "bypass":
                find, urls = paths.find_bypass, paths.select_denied(earlier, denied, self._job.omissions)
            elif rule.detector == "traversal":
                find = paths.find_traversal
                urls = [self._locate(path, "/") for path in (*self._mounts, *guesses)]
            else:
                find = partial(self._page_checks.find, check, rule)
                urls = self._page_checks.select(check, rule, earlier)
            for url in urls:
                with self._job.omissions.isolate(f"{check.id} at {url}"):
                    try:
                        found = await find(url)
                        is_unseen = rule.detector == "traversal" and url.path in guesses and not found
                        if is_unseen and not (url in earlier and await paths.is_confined(url)):
                            continue
                    except Unanswered:
                        self._job.omissions.add(f"{check.id} got no usable answer. Check it by hand.", url)
                        continue
                    await self._record(check, url, found)
            self._covered.add(check.id)
            unsettled.update(text for url, text in earlier.items() if (check, url) not in self._results)
        return unsettled

    async def _check_denied_root(self) -> None:
        """Try to get past a rule that denies the whole site. A pass proves nothing, as a ban looks alike."""
        site = self._witnesses["/"]
        for check, rule in self._path_rules.items():
            if rule.detector == "bypass" and site.front and site.front.response.status in (401, 403):
                with suppress(Unanswered):
                    if found := await PathChecks(self._get, site, {}, ()).find_bypass(self._root):
                        await self._record(check, self._root, found)

    async def _record(self, check: Check, url: Url, found: Found | None) -> None:
        if found and not self._results.get((check, url)):
            evidence, parts = found
            sent = (each for each in parts if isinstance(each, Proof) or each.request)
            proof = combine(each if isinstance(each, Proof) else prove_http(check, each) for each in sent)
            await self._emit(check.finding(evidence, proof, url=str(url), host=url.host, port=url.port))
        self._results[check, url] = self._results.get((check, url)) or found is not None

    async def _visit(self, link: Link, response: WebResponse | None) -> None:
        """Check a crawled page, and collect the directories and products that it reveals."""
        if link.is_followed:
            await self._request_again("redirects", *replace_destination(link.url))
        parents = [link.url.path[: slash.end()] for slash in re.finditer("/", link.url.path)]
        if link.is_followed and not is_file(link.url):
            self._page_directories.update(parents[: _MAX_MOUNT_DEPTH + 1])
        if response is not None:
            self._page_checks.add(response)
            # The front page has checks of its own.
            if response.content_type.endswith("json") and link.url.path != "/" and link.found_in != "script":
                await self._request_again("endpoints", link.url)
            self._crawled.add(link.url)
            await self._check_page(response)
            if response.status == 200 and response.is_html and len(self._pages) < _MIN_PAGES:
                self._pages.add(describe_page(response, link.url))
            if link.found_in == "script" and response.status == 200 and not response.is_html:
                self._has_script |= not response.body.lstrip().startswith(b"<")
            if response.status in (401, 403):
                self._denied[link.url] = None
            if response.is_html or response.content_type == "application/json":
                for check in select_shown(self._rules, response):
                    # A product has its paths in its top directory, or at the root if they include that.
                    self._products |= {(check, path): None for path in reversed(parents[:2])}
        urls = [link.url] if link.is_followed else []
        if response is not None:
            tags = response.page.tags
            references = (tag.attributes.get("href" if tag.name == "link" else "src") for tag in tags)
            linked = (response.links.resolve(link.url, each) for each in references if each)
            urls += (url for url in dict.fromkeys(linked) if url and url.origin == self._root.origin)
        for url in urls:
            is_trusted = url is link.url and link.is_trusted
            is_known = is_trusted or self._client.may_follow(url) or (url is not link.url and is_file(url))
            path = "/"
            for depth, segment in enumerate(url.path.split("/")[1:-1]):
                # No more than `MAX_DIRECTORIES` can be checked, so a full set is reported as an omission.
                if segment in ("", ".git") or len(self._directories) >= 10 * MAX_DIRECTORIES:
                    break
                if depth == _MAX_DIRECTORY_DEPTH:
                    note = f"Directories more than {depth} levels deep were not checked. Scan their URLs."
                    self._job.omissions.add(note, path)
                    break
                path += f"{segment}/"
                # A directory may be an action, as in `/jobs/1/retry/now` and `/jobs/1/retry/icon.png`.
                may_request = self._may_request(path) or (is_trusted and not is_file(url))
                if not (is_known or may_request):
                    break
                self._directories[path] = may_request
                if is_file(url):
                    self._files.setdefault(path, url.path.removeprefix(path))

    async def _request_again(self, applies_to: str, *urls: Url) -> None:
        """Send the requests of one kind of check to the variants of a URL from the crawl."""
        found: set[str] = set()
        for check, rule in self._page_rules.items():
            for url in urls if rule.applies_to == applies_to else ():
                # An API that allows any origin also allows the special ones of the later checks.
                if check.id in builtin_checks() and found.intersection(check.cwe):
                    break
                if (check, url) not in self._results:
                    self._results[check, url] = None
                    with self._job.omissions.isolate(f"{check.id} at {url}"):
                        if response := await self._get(url, rule):
                            self._results[check, url] = await self._report(check, response)
                if self._results[check, url]:
                    found.update(check.cwe)

    async def _check_page(self, page: WebResponse) -> None:
        for check, rule in self._page_rules.items():
            with self._job.omissions.isolate(check.id):
                evidence = find_match(rule, page) if rule.applies_to == "pages" else None
                # Text in a site's template is reported only for the first page, whatever its line.
                evidence = evidence and evidence.partition(" on line ")[0]
                if evidence and not (page.is_html and (check, evidence) in self._page_findings):
                    self._page_findings.add((check, evidence))
                    await self._report(check, page)

    async def _run_check(self, check: Check, directory: str) -> None:
        rule, results = self._rules[check], []
        for path in rule.paths:
            url = self._locate(directory, path)
            if not (self._directories.get(directory, True) or self._client.may_follow(url)):
                self._client.withheld.append(url.path)
                continue
            is_skipped = self._is_skipped(check, url)
            results.append(None if is_skipped else await self._try_path(check, directory, path))
            # Each exposed file is a finding, but the paths of a product or a login are alternatives.
            if results[-1] and (rule.product or check.default_login or path == "/"):
                break
        if directory == "/" and results and None not in results:
            self._covered.add(check.id)

    async def _try_path(self, check: Check, directory: str, path: str) -> bool | None:
        """Run a check at one path, once per job. Return whether it matched, or None if inconclusive."""
        url = self._locate(directory, path)
        if (check, url) not in self._results:
            is_login = check.default_login
            attempt = self._try_logins(check, url, directory) if is_login else self._try_url(check, url, path)
            self._results[check, url] = None
            with self._job.omissions.isolate(f"{check.id} at {url}"):
                self._results[check, url] = await attempt
        return self._results[check, url]

    async def _try_url(self, check: Check, url: Url, path: str) -> bool | None:
        rule = self._rules[check]
        response = await self._get(url, rule)
        if response is None:
            return None
        if path == "/" and rule.applies_to == "root" and rule.method == "GET":
            if response is self._index and self._front_page:
                page = self._front_page
            else:
                page = (await follow_redirects(self._client, response, same_origin=True))[0][-1]
            response = response if page is response or page.redirect else replace(page, url=url)
            url = page.url
        if rule.detector == "headers" and response.error and not response.body:
            return None  # The missing headers may have been cut off.
        if find_match(rule, response):
            # A product's front page is exempt, because a single-page application shows it on any path.
            if (path != "/" or rule.applies_to == "directories") and response.status == 200:
                # If a random path matches too, the server has a catch-all page. The request has no body,
                # because a GraphQL or RPC server may answer a query on any path.
                control = await self._get(_choose_control(url, path), replace(rule, body=""))
                if control is not None and find_match(rule, control):
                    return False
            if "CWE-306" in check.cwe and self._job.options.headers():
                # Authentication is not missing if the job's own credentials opened the page.
                anonymous = await self._get(url, rule, is_anonymous=True)
                if anonymous is None:
                    return None
                response = replace(anonymous, url=response.url)
        return await self._report(check, response)

    async def _try_logins(self, check: Check, url: Url, directory: str) -> bool | None:
        """Send each default password once, and only to the product that it belongs to."""
        rule = self._rules[check]
        challenge = await self._get(url)
        if challenge is None or not await self._is_conclusive(challenge):
            return None
        is_basic = "{{value}}" not in rule.body
        if is_basic and challenge.status not in (401, 403):
            return False
        if rule.product and not shows_product(rule, challenge):
            # An earlier finding is rechecked before the crawl has found its application.
            known = self._applications.get(directory)
            front = known.front if known else await request_page(self._client, self._locate(directory, "/"))
            if front is None or not shows_product(rule, front.response):
                return False if known else None
        for value in check.values:
            token = base64.b64encode(value.encode()).decode()
            headers = {**rule.headers, "Authorization": f"Basic {token}"} if is_basic else rule.headers
            login = replace(rule, headers=headers, body=rule.body.replace("{{value}}", value))
            response = await self._get(url, login, is_anonymous=True)
            if response is None:
                return None
            user = f"User {value.partition(':')[0]}" if is_basic else "The default user"
            summary = f"{user} logged in with a default password (HTTP {response.status})."
            if (matched := await self._report(check, response, summary)) is not False:
                return matched
        return False

    async def _report(self, check: Check, response: WebResponse, summary: str | None = None) -> bool | None:
        """Emit a finding if the response matches. Return whether it did, or None if it is inconclusive."""
        url = response.url
        if evidence := find_match(self._rules[check], response):
            if not self._results.get((check, url)):
                self._results[check, url] = True
                location = {"url": str(url), "host": url.host, "port": url.port}
                etag = {"etag": tag[:200]} if (tag := response.headers.get("etag")) else {}
                await self._emit(
                    check.finding(summary or evidence, prove_http(check, response), **location) | etag
                )
            return True
        if response.redirect and "Host" in self._rules[check].headers:
            response = self._index or response  # The redirect names the other host, so it cannot be followed.
        is_unsupported = response.status in (405, 501) and self._rules[check].method != "GET"
        # A refusal by an API or by the product itself is no ban, even if it applies to every path.
        is_product = response.headers.get("server", "").partition("/")[0] == self._rules[check].product
        is_api = is_product or response.content_type == "application/json"
        is_denied = response.status == 403 and is_api and "CWE-306" in check.cwe
        return (
            False
            if is_unsupported
            or (is_denied and not response.inconclusive)
            or await self._is_conclusive(response)
            else None
        )

    def _locate(self, directory: str, path: str) -> Url:
        root = self._root
        return Url(root.scheme, root.host, root.port, *_split_target(directory + path[1:]))

    async def _is_conclusive(self, response: WebResponse) -> bool:
        """Return whether a response shows the real page, rather than a server error or a firewall block."""
        problem = response.inconclusive
        if problem is None and response.redirect is not None:
            _, problem = await follow_redirects(self._client, response, same_origin=True)
        problem = problem or await self._client.find_ban(response)
        self._note(problem)
        return problem is None

    async def _get(
        self,
        url: Url,
        rule: HttpRule = _PLAIN_GET,
        max_body: int = MAX_BODY_BYTES,
        *,
        is_anonymous: bool = False,
    ) -> WebResponse | None:
        """Send a rule's request. Return None if the URL is excluded or the request failed.

        If the server twice closes the connection without responding, but serves other paths, it is assumed
        to block this URL on purpose, and an empty response is returned. Logins are never repeated.
        """
        is_plain = _is_plain(rule) and not is_anonymous and max_body == MAX_BODY_BYTES
        if is_plain and self._index is not None and self._index.url == url:
            return self._index
        if is_plain and url in self._responses:
            return self._responses[url]
        if self._failures >= _MAX_FAILURES:
            if self._is_reachable:
                note = f"The checks stopped after {_MAX_FAILURES} failed requests in a row. Scan again."
                self._job.omissions.add(note)
            return None
        if is_plain and url in self._unanswered:
            return None
        send = partial(
            self._client.get,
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
                if is_anonymous or not await self._client.serves_other_paths(url):
                    raise
                response = WebResponse(
                    url, _NO_RESPONSE, {}, (), b"", is_truncated=False, elapsed_ms=0, tls=None
                )
                with suppress(ClosedWithoutResponse):
                    response = await send()
        except EgressDenied:
            return None
        except NoHttpResponse as error:
            self._failures += 1
            self._unanswered.add(url)
            self._note(error.inconclusive)
            return None
        self._is_reachable = True
        if is_plain and response.status in (401, 403):
            self._denied[url] = None
        self._failures = self._failures + 1 if response.status == 429 else 0
        if is_plain:
            self._remember(response)
        return response

    def _remember(self, response: WebResponse) -> None:
        # A refusal may be a passing ban, and a redirect within the site may hand out a cookie.
        is_passing = response.next_url is not None and response.next_url.origin == response.url.origin
        is_passing |= response.is_refusal or response.is_truncated or response.inconclusive is not None
        if not is_passing and self._reused_bytes < _MAX_REUSED_BYTES:
            self._responses[response.url] = response
            self._reused_bytes += len(response.body) + sum(map(len, response.headers.values()))

    def _note(self, problem: Inconclusive | None) -> None:
        self._problem = self._problem or problem


@lru_cache(maxsize=1_024)
def _split_target(target: str) -> tuple[str, str]:
    """Return the normalized path and query. Every site gets the same ones."""
    url = parse_url(f"http://localhost{target}")
    return url.path, url.query


def _is_plain(rule: HttpRule) -> bool:
    return rule.method == "GET" and not (rule.headers or rule.body)


def _add_crawl(checks: ProbeResult, crawl: ProbeResult) -> ProbeResult:
    """Combine the results. The crawl's coverage is left out unless it can show that a URL has gone."""
    is_usable = crawl.complete and len(str(crawl.coverage)) <= _MAX_HIDDEN_LENGTH
    coverage = {**checks.coverage, "crawl": crawl.coverage} if is_usable else checks.coverage
    first = checks if checks.reason else crawl
    return replace(checks, coverage=coverage, reason=first.reason, error=first.error)


def _choose_control(url: Url, path: str) -> Url:
    """Return a random URL beside a check's `path` and of the same form, so that it is routed alike."""
    name = secrets.token_hex(12)
    if path.partition("?")[0] == "/":
        return replace(url, path=url.path + name + ("" if url.query else "/"), query="")
    similar = re.sub(r"/(\.?)[^/]+?(\.\w+|/)?$", rf"/\g<1>{name}\2", url.path)
    return replace(url, path=similar, query="")


TOOL: Final = Tool(
    "webcheck",
    Category.VULNERABILITIES,
    FanOut.WEB_SERVICES,
    Probe(
        run_job,
        {
            **CRAWL_OPTIONS,
            **CHECK_OPTIONS,
            "max_directories": integer(0, MAX_DIRECTORIES),
            "max_applications": integer(0, MAX_APPLICATIONS),
            "report_urls": FLAG,
            "all_paths": FLAG,
        },
        uses_uvloop=True,
    ),
    lab=GIT_REPOSITORY,
    timeout_s=300,
    parallelism=25,
    web_context=("domain", "known_findings"),
)
