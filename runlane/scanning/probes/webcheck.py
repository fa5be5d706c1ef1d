"""Read-only vulnerability checks for a web service, chosen for a low false positive rate.

The site's root is checked first, then the URLs of earlier findings, then the pages, directories and
applications that a crawl reveals, the proxy's path handling, and last the APIs that describe themselves.
Default credentials are tried only with the option `default_logins`, because login attempts are intrusive.
With the option `report_urls`, the crawl's URLs are reported too, so that no step has to crawl again.
"""

import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from runlane.core.addresses import parse_address
from runlane.scanning.probes.api_checks import ApiChecks
from runlane.scanning.probes.job import Emit, ProbeJob, ProbeResult
from runlane.scanning.probes.login_checks import LoginChecks
from runlane.scanning.probes.options import CHECK_OPTIONS, CRAWL_OPTIONS
from runlane.scanning.probes.page_checks import PageChecks
from runlane.scanning.probes.page_secrets import FILE_WEAKNESSES
from runlane.scanning.probes.proofs import combine, prove_http
from runlane.scanning.probes.proxy_paths import Found, PathChecks
from runlane.scanning.probes.redirects import follow_redirects, skip_handshake
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.probes.technologies import add_libraries
from runlane.scanning.probes.web import NoHttpResponse, WebClient, web_result
from runlane.scanning.probes.web_detectors import select_shown
from runlane.scanning.probes.web_rechecks import (
    describe_directories,
    find_change,
    list_closed_findings,
    list_finding_directories,
    recheck_findings,
)
from runlane.scanning.probes.web_site import (
    MAX_DIRECTORY_DEPTH,
    MAX_FAILURES,
    Site,
    Unanswered,
    check_page,
    find_known_secrets,
    note_guess,
    request_again,
    run_check,
    try_path,
)
from runlane.scanning.probes.web_witness import Page, Witness, choose_missing, describe_page, request_page
from runlane.scanning.probes.webcrawl import Crawler, Link, UrlReport, restrict_site
from runlane.scanning.tools import GIT_REPOSITORY, Category, FanOut, Probe, Tool
from runlane.scanning.tools.adapters.options import FLAG, integer
from runlane.scanning.tools.checks.model import API_DETECTORS, PATH_DETECTORS, Check, HttpRule, Proof
from runlane.scanning.tools.fingerprints import gitleaks, retirejs
from runlane.scanning.tools.harmless import is_file, replace_destination
from runlane.scanning.tools.headers import has_credentials
from runlane.scanning.tools.outcomes import COMPUTED_URLS, INTERRUPTED, LIBRARIES, JobReason
from runlane.scanning.tools.paths import MAX_KNOWN_FINDINGS
from runlane.scanning.tools.redaction import redact_urls
from runlane.scanning.tools.urls import MASK, Url, parse_url

DEFAULT_DIRECTORIES: Final = 50
MAX_DIRECTORIES: Final = 500
DEFAULT_APPLICATIONS: Final = 10
MAX_APPLICATIONS: Final = 100

_MAX_MOUNT_DEPTH: Final = 2
"""The depth of the deepest directory that is expected to have a route of its own in a proxy."""
_MIN_PAGES: Final = 4
"""The different pages that show a site to be more than a block page, which may link to a few of its own."""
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
_MAX_HIDDEN_LENGTH: Final = 4_000
"""The part of the coverage's size limit that the crawl's inconclusive URLs may take from the checks."""


@dataclass
class _Survey:
    """What the crawl has shown of a site."""

    page_checks: PageChecks
    api_checks: ApiChecks
    logins: LoginChecks
    crawler: Crawler | None = None
    urls: UrlReport | None = None
    pages: set[str] = field(default_factory=set)
    """Descriptions of the first different pages."""
    has_script: bool = False
    libraries: dict[str, str] | None = None
    """The versions of JavaScript libraries, or None if none were looked for."""
    products: dict[tuple[Check, str], None] = field(default_factory=dict)
    """The directories in or below which a page mentions a check's product, in the order found."""
    files: dict[str, str] = field(default_factory=dict)
    """The relative path of one static file in each directory that has any."""
    page_directories: set[str] = field(default_factory=set)
    """The directories near the top that have more than static files in or below them."""


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    async with WebClient(job) as client:
        rules = dict(_list_rules(job, client.start.host))
        api_rules = {
            check: rules.pop(check) for check in list(rules) if rules[check].detector in API_DETECTORS
        }
        login_checks = [
            check for check in list(rules) if rules[check].detector == "login" and rules.pop(check)
        ]
        path_rules = {check: rule for check, rule in rules.items() if rule.detector in PATH_DETECTORS}
        # The few checks of every directory go first, in case a firewall bans the scanner after a while.
        ordered = sorted(rules.items(), key=lambda each: each[1].applies_to != "directories")
        rules = {check: rule for check, rule in ordered if check not in path_rules}
        site = Site(client, job, emit, parse_url(client.start.origin), rules, path_rules, api_rules)
        result = await _check_site(site, LoginChecks(site, login_checks, _UNLINKED_APPLICATIONS))
        await site.emit_held()
        # A check may have read a file, such as `/.env`, that the crawl has left out.
        read = {url.path for url in site.responses if not url.query}
        client.withheld = [path for path in client.withheld if path not in read]
        return client.add_withheld(result)


def _list_rules(job: ProbeJob, host: str) -> Iterator[tuple[Check, HttpRule]]:
    """Yield the job's checks with their paths on one site. An address gets no path that needs a name."""
    domain = job.target.domain or host
    name = domain.removeprefix("www.").partition(".")[0]
    variables = {} if parse_address(host) else {"host": host, "domain": domain, "name": name}
    for check in job.options.checks("webcheck"):
        if (rule := check.http) is None:
            continue
        if rule.detector == "tokens" and not gitleaks.is_loaded():  # It would pass without having looked.
            continue
        tries_values = rule.detector in PATH_DETECTORS or (check.default_login and rule.paths)
        if any(check.values) and not tries_values:
            job.omissions.add(
                "The check's `values` were not tried. An HTTP check tries them only as logins, "
                "so give it `default_login: true` and `paths`, or remove `values`.",
                check.id,
            )
        if "{{" not in "".join(rule.paths):
            yield check, rule
        elif paths := rule.expand_paths(variables):
            yield check, replace(rule, paths=paths)


async def _check_site(site: Site, logins: LoginChecks) -> ProbeResult:
    findings = site.job.target.known_findings
    survey = _Survey(PageChecks(site), ApiChecks(site), logins)
    index = await _check_start(site, "/")
    await _check_denied_root(site)
    for start in site.client.start_urls:
        parent, _, name = start.path.rpartition("/")
        if (directory := f"{parent}/" if "." in name else f"{start.path.rstrip('/')}/") != "/":
            await _check_start(site, directory)
    await logins.check_start(index)
    unsettled = await recheck_findings(site, findings)
    is_confirmed = await _is_confirmed(site)
    if findings and not is_confirmed and (change := await find_change(site)):
        site.covered.clear()
        site.problem = change
    witness: dict[str, str] = {}
    if is_confirmed:
        witness = await describe_directories(site)
    # The path checks alone, as in a retest, cover nothing before the crawl.
    elif site.covered or ((site.path_rules or site.api_rules) and not site.rules and not site.problem):
        await _check_unlinked(site, "/")
        mounts = await _check_subdirectories(site, survey)
        await _search_unchecked_files(site)
        remaining = [each for each in findings if each.partition(" ")[2] in unsettled]
        unsettled = await recheck_findings(site, remaining, is_crawled=True)
        unsettled |= await _check_paths(site, survey, mounts)
        unsettled |= await survey.api_checks.run()
        witness = await describe_directories(site)
        site.note(None if site.has_moved else await find_change(site))
    elif site.is_reachable and site.failures < MAX_FAILURES:
        await _crawl(site, survey, is_checked=False)
        unsettled |= await survey.api_checks.run()
    await logins.conclude()
    return _conclude(site, survey, witness, unsettled)


def _conclude(site: Site, survey: _Survey, witness: dict[str, str], unsettled: set[str]) -> ProbeResult:
    has_login = has_credentials(site.client.select_headers(site.root))
    unsettled |= list_closed_findings(site)
    for directory, each in site.witnesses.items():
        witness[directory] = str(each)
        is_application = survey.has_script and each.front is not None and each.front.is_shell
        has_content = is_application or len(survey.pages) >= _MIN_PAGES
        site.note(each.find_obstacle(site.job.target.domain, has_content=has_content, has_login=has_login))
    if has_login:
        witness["the scan's login"] = "sent"
    coverage: dict[str, object] = {
        "url": site.root.origin,
        "checks": sorted(site.covered),
        "verified": sorted(site.verified),
        "witness": {redact_urls(name): text for name, text in witness.items()},
    }
    if site.references:
        coverage["references"] = site.references
    if moved_to := site.witnesses["/"].moved_to:
        coverage["moved_to"] = f"{moved_to.host}:{moved_to.port}"
    if survey.libraries is not None:
        coverage[LIBRARIES] = survey.libraries
    if survey.crawler and survey.crawler.scripts.computes_urls:
        coverage[COMPUTED_URLS] = True
    if unsettled:
        coverage["inconclusive"] = sorted(unsettled)
    # A secret that has left its file may be in another one.
    if survey.crawler is None or survey.crawler.has_missed_file:
        site.unfinished.update(check.id for check in site.rules if check.finds_secrets)
    if unfinished := site.unfinished & {each.partition(" ")[0] for each in site.job.target.known_findings}:
        coverage["inconclusive_checks"] = sorted(unfinished)
    if site.is_interrupted:
        coverage[INTERRUPTED] = True
    problem = site.problem
    has_unchecked_paths = any(
        rule.paths and check.id not in site.covered for check, rule in site.rules.items()
    )
    has_waited = (
        problem and problem.is_timeout and (site.is_reachable or problem.reason is JobReason.UNREACHABLE)
    )
    if problem and has_waited and site.failures >= MAX_FAILURES and has_unchecked_paths:
        problem = replace(problem, reason=JobReason.TOO_SLOW)
    elif problem and site.is_reachable and problem.reason in (JobReason.UNREACHABLE, JobReason.TLS_REJECTED):
        problem = replace(problem, reason=JobReason.INCOMPLETE)
    # The coverage is accurate despite any problem, provided that the job lists every earlier finding.
    is_complete = bool(site.covered)
    if len(site.job.target.known_findings) >= MAX_KNOWN_FINDINGS:
        is_complete = False
        site.job.omissions.add(
            f"Only {MAX_KNOWN_FINDINGS} earlier findings were rechecked, so none can be resolved."
        )
    result = replace(web_result(coverage, problem, reachable=site.is_reachable), complete=is_complete)
    if not (survey.urls and survey.crawler):
        return result
    crawl = survey.urls.conclude(survey.crawler)
    # The crawl's coverage is left out unless it can show that a URL has gone.
    if crawl.complete and len(str(crawl.coverage)) <= _MAX_HIDDEN_LENGTH:
        result.coverage = {**result.coverage, "crawl": crawl.coverage}
    return result if result.reason else replace(result, reason=crawl.reason, error=crawl.error)


async def _is_confirmed(site: Site) -> bool:
    """Return whether an unchanged site still has all of its findings, so that no crawl is needed."""
    findings = site.job.target.known_findings
    if not (site.job.target.is_unchanged and findings and site.list_findings().issuperset(findings)):
        return False
    if any(map(site.list_missing_secrets, site.rules)):  # Its file may match because of another secret.
        return False
    # A crawl could still change the witness, by showing a directory or a block page to be harmless.
    directories, domain = list_finding_directories(site), site.job.target.domain
    if above := [path for path, is_above in directories.items() if is_above]:
        await Crawler(site.client, site.job.options, _ignore_url, site.responses).read_robots()
    return all(map(site.may_request, above)) and not any(
        each.find_obstacle(domain, has_content=False) for each in site.witnesses.values()
    )


async def _ignore_url(_link: Link, _response: WebResponse | None) -> None:
    pass


async def _check_start(site: Site, directory: str) -> WebResponse | None:
    """Check the application at the site's root or at a start URL, and return the directory's response."""
    page = site.index = await site.get(site.locate(directory, "/"))
    if page is not None and (page.status, directory, site.root.scheme) == (404, "/", "https"):
        page = site.index = await _find_plain_root(site) or page
    if page is not None:
        chain, problem = await follow_redirects(site.client, page, same_origin=True, is_entry=True)
        site.note(problem)
        restrict_site(site.client, chain[-1], is_entry=True)
        site.entries += (each.url for each in chain[1:])
        page = site.index = skip_handshake(chain)
        await check_page(site, page)
        if directory == "/" and await site.is_conclusive(page):
            site.covered.update(check.id for check, rule in site.rules.items() if not rule.paths)
        page = chain[-1]
    site.witnesses[directory] = await Witness.take(site.client, site.locate(directory, "/"), page)
    site.has_moved = directory == "/" and await _redirects_everything(site, site.witnesses["/"])
    index = site.index
    await _check_application(site, directory, site.witnesses[directory])
    return index


async def _find_plain_root(site: Site) -> WebResponse | None:
    """Switch to plain HTTP if the application is there. Traefik, for one, accepts TLS on every port."""
    with suppress(NoHttpResponse):
        page = await site.client.get(replace(site.root, scheme="http"))
        if page.status < 400 and (page.redirect or page.url).origin == page.url.origin:
            site.root = page.url
            return page
    return None


async def _redirects_everything(site: Site, home: Witness) -> bool:
    """Return whether a site has moved, and redirects even the paths that are often served beside that."""
    values, findings = site.job.options.values, site.job.target.known_findings
    if home.moved_to is None or findings or values.get("only") or values.get("all_paths"):
        return False
    for path in _BESIDE_REDIRECT:
        if not site.client.exclusions.covers(url := site.locate("/", path)):
            response = await site.get(url)
            if not (response and response.redirect and response.redirect.origin == home.moved_to.origin):
                return False
    return True


async def _check_denied_root(site: Site) -> None:
    """Try to get past a rule that denies the whole site. A pass proves nothing, as a ban looks alike."""
    home = site.witnesses["/"]
    for check, rule in site.path_rules.items():
        if rule.detector == "bypass" and home.front and home.front.response.status in (401, 403):
            with suppress(Unanswered):
                if found := await PathChecks(site, {}).find_bypass(site.root):
                    await _record(site, check, site.root, found)


async def _check_application(site: Site, directory: str, witness: Witness, above: Url | None = None) -> None:
    """Run all applicable checks in a directory. `above` is the application in which it was found."""
    site.applications[directory] = witness
    page = witness.front.response if witness.front else None
    missing = witness.missing.response if witness.missing else None
    # An ordinary site is spared the requests for products that it does not mention. An error, an API or
    # a page without a title could belong to any product.
    has_title = page is not None and page.status == 200 and bool(page.page.title)
    is_ordinary = has_title or witness.only_redirects_to_https
    # A site that wants a login for every path may count each request as a failed one, and lock up.
    is_locked = page and missing and page.status == missing.status and page.status in (400, 401, 407)
    shown = select_shown(site.rules, site.index, page, missing)
    for check, rule in site.rules.items():
        # The sections of one site share its headers, which are one finding.
        if above and rule.applies_to == "root" and not rule.match and site.results.get((check, above)):
            continue
        is_likely = (
            check in shown or rule.applies_to != "root" or (site.root.port in check.ports and not above)
        )
        if page is not None and page.rejects_host:
            is_likely = is_likely or bool(rule.fallback_host) or "Host" in rule.headers or 400 in rule.status
        is_spared = is_locked or (is_ordinary and rule.product)
        is_wanted = is_likely or not is_spared or site.job.options.values.get("only")
        if is_wanted and await run_check(site, check, directory) and check in shown and check.lacks_login:
            site.client.restricted.add(directory)  # It is an open control panel.


async def _check_unlinked(site: Site, directory: str) -> None:
    for check, rule in site.rules.items():
        for path in _UNLINKED_DIRECTORIES if rule.detector == "listing" else ():
            site.client.robots.release(site.locate(directory, path), with_parents=False)
            await run_check(site, check, directory + path[1:])


async def _crawl(site: Site, survey: _Survey, *, is_checked: bool) -> None:
    """Crawl the site to check its pages, to report its URLs, or both."""
    values = site.job.options.values
    is_reported = values.get("report_urls") and not site.job.target.is_unchanged
    urls = survey.urls = UrlReport(site.job, site.emit) if is_reported else None

    async def visit(link: Link, response: WebResponse | None) -> None:
        if urls:
            await urls.add(link, response)
        if response and link.url.path.endswith("/"):
            site.remember(response)
        if is_checked:
            await _visit(site, survey, link, response)
        if response and survey.libraries is not None:
            try:
                add_libraries(survey.libraries, response)
            except TimeoutError:
                site.job.omissions.add("Finding the script's libraries took too long. Review it.", link.url)

    if urls or is_checked:
        survey.libraries = {} if retirejs.is_loaded() else None
        crawler = survey.crawler = Crawler(site.client, site.job.options, visit, site.responses)
        await crawler.run()
    if is_checked:
        await _crawl_guesses(site, survey)


async def _crawl_guesses(site: Site, survey: _Survey) -> None:
    """Crawl the listings and pages that checks have found, so that they give the findings of linked ones."""
    if crawler := survey.crawler:
        await crawler.read_listings(site.listings)
        guessed, site.guessed_pages = site.guessed_pages, {}
        await crawler.read_guesses(guessed)
        site.listings |= dict.fromkeys(crawler.listings)
        site.note(crawler.problem)


async def _visit(site: Site, survey: _Survey, link: Link, response: WebResponse | None) -> None:
    """Check a crawled page, and collect the directories and products that it reveals."""
    parents = [link.url.path[: slash.end()] for slash in re.finditer("/", link.url.path)]
    if link.is_followed and (response or not link.is_withheld):
        await request_again(site, "redirects", *replace_destination(link.url, site.client.may_follow))
        _add_directories(site, survey, link)
        if not (link.is_file or is_file(link.url)):
            survey.page_directories.update(parents[: _MAX_MOUNT_DEPTH + 1])
    if response is not None:
        survey.page_checks.add(response)
        survey.api_checks.add(response)
        await survey.logins.add(response, is_loaded=link.is_file)
        # The front page has checks of its own.
        if response.content_type.endswith("json") and link.url.path != "/" and not link.is_file:
            await request_again(site, "endpoints", link.url)
        await check_page(site, response)
        if response.status == 200 and response.is_html and len(survey.pages) < _MIN_PAGES:
            survey.pages.add(describe_page(response, link.url))
        if link.is_file and response.status == 200 and not response.is_html:
            survey.has_script |= not response.body.lstrip().startswith(b"<")
        if response.status in (401, 403):
            site.denied[link.url] = None
        if response.is_html or response.content_type == "application/json":
            for check in select_shown(site.rules, response):
                # A product has its paths in its top directory, or at the root if they include that.
                survey.products |= {(check, path): None for path in reversed(parents[:2])}
        tags = response.page.tags
        references = (tag.attributes.get("href" if tag.name == "link" else "src") for tag in tags)
        for url in dict.fromkeys(response.links.resolve(link.url, each) for each in references if each):
            if url and url.origin == site.root.origin:
                _add_directories(site, survey, Link(url, "script", is_trusted=is_file(url)))


def _add_directories(site: Site, survey: _Survey, link: Link) -> None:
    url, path = link.url, "/"
    for depth, segment in enumerate(url.path.split("/")[1:-1]):
        # No more than `MAX_DIRECTORIES` can be checked, so a full set is reported as an omission.
        if segment in ("", ".git") or len(site.directories) >= 10 * MAX_DIRECTORIES:
            break
        if depth == MAX_DIRECTORY_DEPTH:
            note = f"Directories more than {depth} levels deep were not checked. Scan their URLs."
            site.job.omissions.add(note, path)
            break
        path += f"{segment}/"
        # A directory may be an action, as in `/jobs/1/retry/now` and `/jobs/1/retry/icon.png`.
        is_page = link.is_trusted and not (link.is_file or is_file(url))
        may_request = is_page or path in _UNLINKED_MOUNTS or site.directories.get(path)
        may_request = may_request or site.client.may_follow(site.locate(path, "/"))
        if not (link.is_trusted or may_request):
            break
        site.directories[path] = may_request
        if is_file(url):
            site.client.robots.release(site.locate(path, "/") if path in _UNLINKED_MOUNTS else url)
            survey.files.setdefault(path, url.path.removeprefix(path))


async def _check_subdirectories(site: Site, survey: _Survey) -> list[str]:
    """Crawl, and check the directories. Return those that a proxy may map to a folder or a backend."""
    limit = site.job.options.integer("max_directories", DEFAULT_DIRECTORIES, 0, MAX_DIRECTORIES)
    # Only a link has a masked URL's token, and only a crawl shows where a secret has moved.
    secret_checks = tuple(f"{check.id} " for check in site.rules if check.finds_secrets)
    is_needed = any(MASK in each or each.startswith(secret_checks) for each in site.job.target.known_findings)
    await _crawl(site, survey, is_checked=limit > 0 or is_needed or bool(site.listings))
    if limit == 0:
        return []
    paths: list[str] = []
    await _check_directories(site, survey, paths, limit)
    await _find_applications(site, survey, paths, await _check_prefixes(site, survey, limit))
    await _check_directories(site, survey, paths, limit)
    if skipped := site.directories.keys() - {*paths, *site.applications}:
        note = f"Only {limit} of {limit + len(skipped)} directories were checked. Raise max_directories."
        site.job.omissions.add(note)
    for check, path in survey.products:
        is_found = any(matched for (each, _), matched in site.results.items() if each is check)
        if not (is_found or check.default_login) and path in ("/", *paths):
            await run_check(site, check, path)
    mounts = dict.fromkeys((*paths, *site.applications))
    return [path for path in mounts if 1 <= path.count("/") - 1 <= _MAX_MOUNT_DEPTH]


async def _check_directories(site: Site, survey: _Survey, checked: list[str], limit: int) -> None:
    """Check the directories that are not yet in `checked`, including those that their listings reveal."""
    while True:
        await _crawl_guesses(site, survey)
        new = sorted(site.directories.keys() - set(checked), key=lambda path: (path.count("/"), path))
        if not (paths := new[: limit - len(checked)]):
            return
        checked += paths
        for path in paths:
            is_top = path.count("/") == 2 and path in survey.page_directories and site.may_request(path)
            for check, rule in site.rules.items():
                if rule.applies_to == "directories":
                    await run_check(site, check, path)
                elif rule.method == "PROPFIND" and is_top and not site.results.get((check, site.root)):
                    await try_path(site, check, path, "/")  # A share is usually one top directory of a site.


async def _search_unchecked_files(site: Site) -> None:
    """Look for missing secrets in files such as `/.env`, whose checks a retest or a scan by change lacks."""
    options = site.job.options
    if not (options.values.get("only") and any(map(site.list_missing_secrets, site.rules))):
        return
    limit = options.integer("max_directories", DEFAULT_DIRECTORIES, 0, MAX_DIRECTORIES)
    directories = sorted(site.directories, key=lambda path: (path.count("/"), path))[:limit]
    unrestricted = replace(site.job, options=replace(options, values={**options.values, "only": None}))
    for check, rule in _list_rules(unrestricted, site.root.host):
        if check in site.rules or not (rule.is_plain and FILE_WEAKNESSES.intersection(check.cwe)):
            continue
        for directory in ("/", *(directories if rule.applies_to == "directories" else ())):
            for url in (site.locate(directory, path) for path in rule.paths if path != "/"):
                site.client.robots.release(url, with_parents=False)
                if response := await site.get(url):
                    find_known_secrets(site, response)


async def _check_prefixes(site: Site, survey: _Survey, limit: int) -> list[str]:
    """Try the checks' files below the URLs that robots.txt names, and return those directories."""
    suggested = survey.crawler.prefixes if survey.crawler else ()
    prefixes = [path for path in suggested if path != "/" and site.client.may_follow(site.locate(path, "/"))]
    if skipped := prefixes[limit:]:
        site.job.omissions.add(
            f"Only {limit} rules of robots.txt were checked. Raise max_directories.", *skipped
        )
    for path in prefixes[:limit]:
        for check, rule in site.rules.items():
            if rule.applies_to == "directories" and (rule.detector != "listing" or site.may_request(path)):
                await run_check(site, check, path)
    return [path for path in prefixes[:limit] if path.count("/") == 2]


async def _find_applications(
    site: Site, survey: _Survey, directories: Sequence[str], prefixes: Sequence[str]
) -> None:
    """Run all checks in the directories that hold an application, rather than a section of the site."""
    limit = site.job.options.integer("max_applications", DEFAULT_APPLICATIONS, 0, MAX_APPLICATIONS)
    home = site.witnesses["/"]
    if limit == 0 or home.only_redirects_to_https or site.has_moved:
        return
    linked = [path for path in directories if path in survey.page_directories and site.may_request(path)]
    linked.sort(key=lambda path: not _is_entry(site, path))
    guesses = [f"{url.path}/" for url in site.entries if re.fullmatch(r"/[\w-]+", url.path)]
    guesses += _UNLINKED_APPLICATIONS if home.missing and not home.missing.is_denial else ()
    for directory in guesses:
        site.client.robots.release(site.locate(directory, "/"))
    protected = [
        path
        for path in directories
        if path in survey.page_directories and site.client.robots.protects(site.locate(path, "/"))
    ]
    for directory in dict.fromkeys((*linked, *guesses, *protected, *prefixes)):
        parent = max(filter(directory.startswith, site.applications), key=len)
        if parent == directory:
            continue
        witness = await _recognize(site, directory, parent, is_guess=directory not in linked)
        if witness is None:
            continue
        if len(site.applications) - len(site.witnesses) >= limit:
            note = f"Only {limit} applications under a path got all checks. Raise max_applications."
            site.job.omissions.add(note, site.locate(directory, "/"))
            continue
        site.directories[directory] = True
        await _check_application(site, directory, witness, site.locate(parent, "/"))
        await _check_unlinked(site, directory)


def _is_entry(site: Site, directory: str) -> bool:
    return any(url.path.startswith(directory) for url in site.entries)


async def _recognize(site: Site, directory: str, parent: str, *, is_guess: bool) -> Witness | None:
    """Return the witness of a directory if it is an application of its own within that at `parent`.

    It is one if the site's root redirects into it, if another backend answers for it, or if it is a top
    directory whose front page shares no script or style sheet with the site's.
    """
    url, outer = site.locate(directory, "/"), site.applications[parent]
    # A directory that robots.txt protects may be an action, but a file in it is not.
    start = url if site.client.robots.allows_get(url) else site.locate(directory, "/index.html")
    if (index := await site.get(start)) is None:
        return None
    front = await Page.follow(site.client, index)
    if is_guess and (outer.has_backend(front) or await front.has_twin(site.client, url)):
        return None
    if is_guess:
        note_guess(site, front)
    missing = await request_page(site.client, choose_missing(url), is_entry=True)
    if missing is None or (missing.response.inconclusive and missing.response.status != 500):
        site.is_interrupted = True
        site.job.omissions.add("It gave no usable answer, so it got only some checks. Scan again.", url)
        return None
    if missing.response.status in (403, 500):
        return None
    is_section = directory.count("/") > 2 or outer.has_section(front)
    if is_section and outer.has_backend(missing) and not _is_entry(site, directory):
        return None
    site.index = index
    await check_page(site, front.response)
    return Witness(front, missing)


async def _check_paths(site: Site, survey: _Survey, mounts: Sequence[str]) -> set[str]:
    """Run the checks that choose their own requests. Return the earlier findings that stay unsettled."""
    home, unsettled = site.witnesses["/"], set[str]()
    if home.missing is None or home.missing.response.status in (401, 403):
        return unsettled
    is_bare = not survey.files and home.missing.response.status == 404
    guesses = [path for path in _UNLINKED_MOUNTS if is_bare and path not in mounts]
    paths = PathChecks(site, survey.files)
    denied = [url for url in site.denied if not site.client.robots.protects(url)]
    for protected in site.denied.keys() - set(denied):
        site.client.withhold_protected(protected)
    for check, rule in site.path_rules.items():
        findings = (each.partition(" ") for each in site.job.target.known_findings)
        earlier = {
            replace(site.root, path=url.path, query=url.query): text
            for check_id, _, text in findings
            if check_id == check.id and (url := site.root.join(text))
        }
        find: Callable[[Url], Awaitable[Found | None]]
        if rule.detector == "bypass":
            find, urls = paths.find_bypass, paths.select_denied(earlier, denied)
        elif rule.detector == "traversal":
            find = paths.find_traversal
            urls = [site.locate(path, "/") for path in (*mounts, *guesses)]
        else:
            find = partial(survey.page_checks.find, check, rule)
            urls = survey.page_checks.select(check, rule, earlier)
        for url in urls:
            closed = len(site.closed)
            with site.job.omissions.isolate(f"{check.id} at {url}"):
                try:
                    found = await find(url)
                    is_unseen = rule.detector == "traversal" and url.path in guesses and not found
                    if is_unseen and not (url in earlier and await paths.is_confined(url)):
                        continue
                except Unanswered as error:
                    cause = str(error) or "got no usable answer"
                    site.job.omissions.add(f"{check.id} {cause}. Check it by hand.", url)
                    continue
                fields = survey.page_checks.describe_finding(url) if rule.detector == "scripts" else {}
                await _record(site, check, url, found, **fields)
            if url in earlier and len(site.closed) > closed:
                site.closed.append(url)  # The check requests variants of the finding's URL.
        if earlier and rule.detector == "scripts":
            site.references[check.id] = survey.page_checks.list_owned_hosts()
        site.covered.add(check.id)
        unsettled.update(text for url, text in earlier.items() if (check, url) not in site.results)
    return unsettled


async def _record(site: Site, check: Check, url: Url, found: Found | None, **fields: object) -> None:
    if found:
        evidence, parts = found
        sent = (each for each in parts if isinstance(each, Proof) or each.request)
        proof = combine(each if isinstance(each, Proof) else prove_http(check, each) for each in sent)
        await site.record(check, url, evidence, proof, **fields)
    site.results.setdefault((check, url), False)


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
    reads_scripts=True,
    timeout_s=300,
    parallelism=25,
    web_context=("domain", "known_findings", "known_secrets"),
)
