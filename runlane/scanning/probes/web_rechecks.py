"""The rechecks of a site's earlier findings, and the witnesses that show whether a pass is a fix."""

import re
import secrets
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from runlane.scanning.probes.responses import Inconclusive
from runlane.scanning.probes.web import MAX_SCRIPT_BYTES
from runlane.scanning.probes.web_detectors import find_listing, find_match, has_headers, shows_product
from runlane.scanning.probes.web_site import (
    MAX_DIRECTORY_DEPTH,
    MAX_FAILURES,
    NO_RESPONSE,
    PLAIN_GET,
    Site,
    choose_control,
    report,
    report_page,
    try_path,
)
from runlane.scanning.probes.web_witness import Page, Witness, describe_directory, request_page
from runlane.scanning.tools.checks.model import Check, search
from runlane.scanning.tools.harmless import drop_version, is_file, is_script, replace_destination
from runlane.scanning.tools.headers import BROWSER_USER_AGENT, has_credentials
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.urls import MASK, Url

_REFUSALS: Final = (400, 401, 403, 404, 405, 406, 407, 410, 415, 422, NO_RESPONSE, 451)
"""The statuses with which a server denies a request or lacks its URL, as opposed to being busy."""
_LISTING_CHECK: Final = "directory-listing"
_NEEDS_CREDENTIALS: Final = re.compile(rb"(?i)anonymous|auth|credential|login|permission|token")


async def recheck_findings(site: Site, findings: Iterable[str], *, is_crawled: bool = False) -> set[str]:
    """Repeat the check of each earlier finding, and return the URLs at which it was inconclusive.

    Until `is_crawled`, these include the URLs that are masked or may be actions. The crawl may lead to them.
    """
    checks, may_follow = {check.id: check for check in site.rules}, site.client.may_follow
    unsettled, uncovered = set(), set()
    for check_id, _, text in (each.partition(" ") for each in findings):
        if (url := site.root.join(text)) is None:
            continue
        is_settled, url = False, replace(site.root, path=url.path, query=url.query)
        if (check := checks.get(check_id)) is None:
            if check_id == _LISTING_CHECK and MASK not in text and not await _note_listing(site, url):
                unsettled.add(text)
            elif any(each.id == check_id for each in site.path_rules):
                site.client.robots.release(url)  # Its check follows the crawl.
            continue
        location = _unmask(site, check, url) if MASK in text and is_crawled else url
        is_known = _locate_check(site, check, url) or location in site.examined or is_file(location)
        is_known = is_known or is_script(location)
        if check.finds_secrets:  # The secret may be in a script that has no extension.
            is_known = is_known or may_follow(drop_version(location))
        is_allowed = is_known or may_follow(location) or location in replace_destination(location, may_follow)
        # Without the token in its path, a URL is missing whether or not the finding is.
        if not is_allowed or f"/{MASK}" in location.path or (MASK in text and not is_crawled):
            unsettled.add(text)
            continue
        with site.job.omissions.isolate(f"{check_id} at {url}"):
            is_settled = await _recheck(site, check, location) and await _confirm(
                site, check, location, f"{check_id} {text}"
            )
            if check.finds_unclaimed_site and not site.results.get((check, location)):
                await _note_references(site, check, location, f"{check_id} {text}")
        if is_settled:
            site.covered.add(check_id)
        elif url == site.root:
            uncovered.add(check_id)  # The URLs act as prefixes, so this one would keep all findings open.
        else:
            unsettled.add(text)
    site.covered -= uncovered
    return unsettled


def list_closed_findings(site: Site) -> set[str]:
    """Return the URLs of the earlier findings at which the server closed the connection."""
    closed = {(url.path, url.query) for url in site.closed}
    texts = (each.partition(" ")[2] for each in site.job.target.known_findings)
    return {text for text in texts if (url := site.root.join(text)) and (url.path, url.query) in closed}


async def _note_references(site: Site, check: Check, url: Url, finding: str) -> None:
    """Note whether the URL of an unclaimed site or bucket still leads to its provider."""
    rule, response = site.rules[check], await site.get(url)
    if response and not response.inconclusive and not has_headers(rule, response):
        site.references[finding] = []  # The route has gone.
        return
    aliases, addresses = await site.find_provider()
    if addresses:
        site.references[finding] = [*aliases, *addresses]


async def _note_listing(site: Site, url: Url) -> bool:
    """Have an earlier listing crawled although its check is not selected. Return False if it is unreadable.

    A retest of its logs would otherwise take their rotation for a fix.
    """
    if not any(rule.also_at or check.finds_secrets for check, rule in site.rules.items()):
        return True
    response = await site.get(url)
    if response and find_listing(response):
        site.listings[url] = None
    return response is not None and response.inconclusive is None


def _unmask(site: Site, check: Check, url: Url) -> Url:
    """Return the URL of this job that a stored one with a masked token stands for, or else the stored one."""
    path = "^{}$".format(".*".join(map(re.escape, url.path.split(MASK))))
    known = (*(each for tried, each in site.results if tried is check), *sorted(site.examined, key=str))
    return next(
        (each for each in known if MASK not in str(each) and search(path, each.path.encode()) is not None),
        url,
    )


def _locate_check(site: Site, check: Check, url: Url) -> tuple[str, str] | None:
    """Return the directory and the check's own path that make up a URL, if they do."""
    for path in site.rules[check].paths:
        directory = url.path.removesuffix(site.locate("/", path).path) + "/"
        if site.locate(directory, path).path == url.path:
            return directory, path
    return None


async def _recheck(site: Site, check: Check, url: Url) -> bool:
    rule = site.rules[check]
    if rule.paths:
        place = _locate_check(site, check, url) or ("/", f"{url.path}?{url.query}".rstrip("?"))
        return await try_path(site, check, *place) is not None
    page = await site.get(url, PLAIN_GET if rule.applies_to == "pages" else rule, MAX_SCRIPT_BYTES)
    if page is not None and MASK in str(url) and page.status not in (404, 410):
        # Without its token, the URL can confirm the finding, but not refute it.
        return bool(await report(site, check, page))
    return page is not None and await report_page(site, check, page) is not None


async def _confirm(site: Site, check: Check, url: Url, finding: str) -> bool:
    """Return whether an earlier finding was seen again, or its URL now responds as a fixed one would."""
    if site.results.get((check, url)) or check.default_login or MASK in str(url):
        return True
    rule, needs_login = site.rules[check], check.lacks_login
    as_browser = replace(rule, headers={"User-Agent": BROWSER_USER_AGENT, **rule.headers})
    first = await site.get(url, as_browser, MAX_SCRIPT_BYTES, is_anonymous=needs_login)
    if first is None:
        return False
    page = Page(first, "") if first.has_other_host else await Page.follow(site.client, first)
    if find_match(rule, first):
        problem = "still matches for a browser, so the site may be blocking only the scanner"
    elif rule.detector == "git" and await _serves_repository(site, url):
        problem = "has gone, but the rest of the repository is still served"
    elif _shows_fix(site, check, page):
        # The folders below a listed one are part of its finding, and would only fill the coverage.
        if rule.detector != "listing" or not finding.startswith(tuple(site.verified)):
            site.verified.add(finding)
        return True
    elif not await _is_ordinary(site, check, url, page):
        problem = f"returned {page.description}, which is neither a denial nor a missing page"
    elif not needs_login and await _has_lost_session(site, url, page):
        problem = "refuses the scan's credentials, which may have expired"
    else:
        return True
    site.problem = Inconclusive(JobReason.BLOCKED, f"{replace(url, query='')} {problem}.")
    return False


async def _serves_repository(site: Site, head: Url) -> bool:
    """Return whether a repository's other files remain, from which its history can be rebuilt."""
    for name, start in (("config", b"[core]"), ("index", b"DIRC")):
        url = replace(head, path=head.path.removesuffix("HEAD") + name)
        site.client.robots.release(url, with_parents=False)
        if (response := await site.get(url)) and response.status == 200 and response.body.startswith(start):
            return True
    return False


def _shows_fix(site: Site, check: Check, page: Page) -> bool:
    """Return whether a response is the very remedy that the check asks for."""
    rule, response = site.rules[check], page.response
    if rule.detector == "listing":
        missing = site.witnesses["/"].missing
        return response.status == 403 and missing is not None and missing.response.status == 404
    if not check.lacks_login:
        return False
    front = site.witnesses["/"].front
    is_product = shows_product(rule, response) or shows_product(rule, front.response if front else None)
    is_api = response.content_type == "application/json" and _NEEDS_CREDENTIALS.search(response.body)
    if response.status == 403:
        return is_product or bool(is_api)
    return response.status == 401 or (page.is_login and is_product)


async def _is_ordinary(site: Site, check: Check, url: Url, page: Page) -> bool:
    """Return whether a response is one of the application's own, rather than a page put in its place."""
    rule, response = site.rules[check], page.response
    if response.has_other_host or any(each.has_page(page) for each in site.witnesses.values()):
        return True
    if response.redirect or page.is_interstitial or find_match(rule, response):
        return False
    if response.status >= 400 or page.is_login:
        return response.status < 400 or response.status in _REFUSALS
    if not response.body.strip(b" \t\r\n[]{}"):  # A rotated log fills again.
        return rule.match_headers is not None
    # These checks examine a page's content, so the page is expected to stay.
    is_page = not rule.paths and not response.url.path.endswith(".js")
    if is_page or rule.detector == "listing" or shows_product(rule, response):
        return response.status in (200, 206)
    # A file that is still served has not gone, whatever it holds at the moment.
    if response.is_html or (
        rule.is_plain and rule.paths and not (rule.product or rule.detector == "records")
    ):
        return False
    # Data is the URL's own only if a similar URL gets another response.
    control = await request_page(site.client, choose_control(url, url.path, secrets.token_hex(12)))
    return control is not None and control.description != page.description


async def _has_lost_session(site: Site, url: Url, page: Page) -> bool:
    """Return whether a refusal may be due to the job's credentials, rather than to a denied path."""
    if not has_credentials(site.client.select_headers(site.root)):
        return False
    if page.is_login or page.response.url != url:
        return True
    if page.response.status != 403:
        return False
    parent = replace(url, path=url.path.rstrip("/").rpartition("/")[0] + "/", query="")
    for each in (parent, *(site.locate(directory, "/") for directory in site.witnesses)):
        own, other = [await request_page(site.client, each, is_anonymous=flag) for flag in (False, True)]
        if own and other and own.response.status == 200 and own.description != other.description:
            return False
    return True


async def describe_directories(site: Site) -> dict[str, str]:
    """Return the witness of each directory above a current or earlier finding, if it has its own."""
    directories, witness = list_finding_directories(site), {}
    for path in directories.keys() - site.witnesses.keys():
        url, home = site.locate(path, "/"), site.witnesses["/"]
        has_front = directories[path] and site.may_request(path)
        if description := await describe_directory(site.client, url, home, has_front=has_front):
            witness[path] = description
    return witness


def list_finding_directories(site: Site) -> dict[str, bool]:
    """Return the directories in the findings' URLs, and whether each would outlast a fix."""
    rules = {check.id: rule for check, rule in (site.rules | site.path_rules | site.api_rules).items()}
    directories: dict[str, bool] = {}
    for check_id, _, text in (
        each.partition(" ") for each in {*site.list_findings(), *site.job.target.known_findings}
    ):
        if check_id in rules and (url := site.root.join(text)) and MASK not in url.path:
            # A fix may remove the page that has the finding, or a directory in the check's own path.
            own = [path.partition("?")[0] for path in rules[check_id].paths]
            above = min((url.path.removesuffix(path) for path in own), key=len, default=url.path) + "/"
            for slash in list(re.finditer("(?<=.)/", url.path))[:MAX_DIRECTORY_DEPTH]:
                path = url.path[: slash.end()]
                is_above = above.startswith(path) and path != url.path
                directories[path] = directories.get(path, False) or is_above
    return directories


async def find_change(site: Site) -> Inconclusive | None:
    """Take the witnesses again, to notice a block or an outage that began during the job."""
    for directory, before in site.witnesses.items():
        url = site.locate(directory, "/")
        after = await Witness.take(site.client, url) if site.failures < MAX_FAILURES else None
        if after is None or (before.missing and not after.missing):
            return site.problem or Inconclusive(JobReason.INCOMPLETE, f"{url} stopped responding.")
        if str(after) != str(before):
            detail = f"{url} changed during the scan, from {before} to {after}."
            return (after.missing and after.missing.response.inconclusive) or Inconclusive(
                JobReason.BLOCKED, detail
            )
    return None
