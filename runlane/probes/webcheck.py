"""Read-only vulnerability checks for a web service, chosen for a low false positive rate.

The site's root is checked first, then the directories where earlier scans found vulnerabilities, then those
that a crawl reveals. Default credentials are tried only with the option `default_logins`, because login
attempts are intrusive.
"""

import base64
import secrets
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from runlane.probes import checks
from runlane.probes.job import EgressDenied, Emit, ProbeJob, ProbeResult
from runlane.probes.responses import Inconclusive, WebResponse, resolve_link
from runlane.probes.stream import serve_stream
from runlane.probes.web import ClosedWithoutResponse, NoHttpResponse, WebClient, web_result
from runlane.probes.webcrawl import DEFAULT_PAGES, MAX_PAGES, Crawler, Link
from runlane.probes.webprobe import follow_redirects
from runlane.tools import TOOLS
from runlane.tools.outcomes import JobReason
from runlane.tools.paths import MAX_KNOWN_URLS
from runlane.tools.urls import Url, parse_url

DEFAULT_DIRECTORIES: Final = 50
MAX_DIRECTORIES: Final = 500

_LISTING: Final = "directory-listing"
_FILE_CHECKS: Final = {
    "exposed-git": (".git/HEAD", checks.find_exposed_git),
    "exposed-env": (".env", checks.find_exposed_env),
}
_MAX_BODY_BYTES: Final = 256 * 1024
_MAX_DIRECTORY_DEPTH: Final = 8
_NO_RESPONSE: Final = 444
"""The status that nginx logs for a request that it refuses by closing the connection."""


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
        self._covered: list[str] = []
        """The checks that were conclusive at the root."""
        self._settled: set[str] = set()
        """The paths at which a check was conclusive."""
        self._directories: set[str] = set()

    async def run(self) -> ProbeResult:
        root = await self._check_directory("/")
        if root is not None:
            await self._check_headers(root)
            if self._job.options.values.get("default_logins") is True:
                await self._check_logins(root)
        known = [url for text in self._job.target.known_urls if (url := self._root.join(text))]
        known = [url for url in known if url.path != "/"]
        if self._covered:
            await self._check_subdirectories({_finding_directory(url) for url in known} - {"/"})
        coverage: dict[str, object] = {"url": self._root.origin, "checks": self._covered}
        if unsettled := {str(url) for url in known if url.path not in self._settled}:
            coverage["inconclusive"] = sorted(unsettled)
        problem = self._problem
        if problem and self._is_reachable and problem.reason is JobReason.UNREACHABLE:
            problem = replace(problem, reason=JobReason.INCOMPLETE)
        # The coverage is accurate despite any problem, provided that the job lists every earlier finding.
        is_complete = bool(self._covered) and len(self._job.target.known_urls) < MAX_KNOWN_URLS
        return replace(web_result(coverage, problem, reachable=self._is_reachable), complete=is_complete)

    async def _check_subdirectories(self, known: set[str]) -> None:
        for path in sorted(known):
            await self._check_directory(path)
        limit = self._job.options.integer("max_directories", DEFAULT_DIRECTORIES, 0, MAX_DIRECTORIES)
        if limit == 0:
            return
        max_pages = self._job.options.integer("max_pages", DEFAULT_PAGES, 1, MAX_PAGES)
        crawler = Crawler(self._client, max_pages, self._collect_directories)
        await crawler.run()
        self._note(crawler.problem)
        paths = sorted(self._directories, key=lambda path: (path.count("/"), path))
        if len(paths) > limit:
            detail = f"Only {limit} of {len(paths)} directories were checked. Raise max_directories."
            self._note(Inconclusive(JobReason.INCOMPLETE, detail))
        for path in paths[:limit]:
            if path not in known:
                await self._check_directory(path)

    async def _collect_directories(self, link: Link, response: WebResponse | None) -> None:
        urls = [link.url] if link.is_followed else []
        for tag in response.page.tags if response else ():
            reference = tag.attributes.get("href" if tag.name == "link" else "src")
            if reference and (url := resolve_link(link.url, reference)) and url.origin == self._root.origin:
                urls.append(url)
        for url in urls:
            path = "/"
            for segment in url.path.split("/")[1:-1][:_MAX_DIRECTORY_DEPTH]:
                if segment in ("", ".git") or len(self._directories) >= 10 * MAX_DIRECTORIES:
                    break
                path += f"{segment}/"
                self._directories.add(path)

    async def _check_directory(self, path: str) -> WebResponse | None:
        """Check a web directory for a listing and for exposed files.

        Returns the response to the request for the directory itself, or None if that request failed.
        """
        index = await self._get(path)
        if index is not None:
            await self._report(_LISTING, index, checks.find_listing(index))
        for check, (name, find) in _FILE_CHECKS.items():
            await self._check_file(check, path, name, find)
        return index

    async def _check_file(
        self, check: str, directory: str, name: str, find: Callable[[WebResponse], str | None]
    ) -> None:
        response = await self._get(directory + name)
        if response is None:
            return
        evidence = find(response)
        # If a random path matches too, the server has a catch-all page.
        if evidence and (baseline := await self._get(directory + secrets.token_hex(12))) and find(baseline):
            evidence = None
        await self._report(check, response, evidence)

    async def _check_headers(self, root: WebResponse) -> None:
        chain, problem = await follow_redirects(self._client, root, same_origin=True)
        page = chain[-1]
        has_all_headers = page.error is not None and bool(page.body)
        if problem is None or has_all_headers:
            evidence = checks.find_missing_headers(page)
            await self._report("missing-security-headers", replace(page, url=root.url), evidence)
        self._note(problem)

    async def _check_logins(self, root: WebResponse) -> None:
        for name, password in checks.DEFAULT_LOGINS if checks.requires_basic_auth(root) else ():
            token = base64.b64encode(f"{name}:{password}".encode()).decode()
            response = await self._get("/", {"Authorization": f"Basic {token}"})
            if response is None or not await self._is_conclusive(response):
                return
            if evidence := checks.find_default_login(response, name):
                await self._report("default-login", response, evidence)
                return
        await self._report("default-login", root, None)

    async def _report(self, check: str, response: WebResponse, evidence: str | None) -> None:
        if evidence is not None:
            await self._emit(checks.CHECKS[check].finding(response.url, evidence))
        elif not await self._is_conclusive(response):
            return
        self._settled.add(response.url.path)
        if _finding_directory(response.url) == "/":
            self._covered.append(check)

    async def _is_conclusive(self, response: WebResponse) -> bool:
        """Return whether a response shows the real page, rather than a server error or a firewall block."""
        problem = response.inconclusive
        if problem is None and response.redirect is not None:
            _, problem = await follow_redirects(self._client, response, same_origin=True)
        problem = problem or await self._client.find_ban(response)
        self._note(problem)
        return problem is None

    async def _get(self, path: str, headers: Mapping[str, str] | None = None) -> WebResponse | None:
        try:
            response = await self._request(replace(self._root, path=path), headers or {})
        except EgressDenied:
            return None
        except NoHttpResponse as error:
            self._note(error.inconclusive)
            return None
        self._is_reachable = True
        return response

    async def _request(self, url: Url, headers: Mapping[str, str]) -> WebResponse:
        """Request a URL, retrying once if the server closes the connection without responding.

        If that happens twice, the server is assumed to block this URL on purpose, and an empty response is
        returned.

        Raises:
            ClosedWithoutResponse: The server closed the connection, and the request was not retried. There is
                no retry for login attempts, or if the server fails to serve other paths too.
        """
        try:
            return await self._client.get(url, _MAX_BODY_BYTES, headers)
        except ClosedWithoutResponse:
            if headers or not await self._client.serves_other_paths(url):  # Logins are never repeated.
                raise
        try:
            return await self._client.get(url, _MAX_BODY_BYTES)
        except ClosedWithoutResponse:
            return WebResponse(url, _NO_RESPONSE, {}, (), b"", is_truncated=False, elapsed_ms=0, tls=None)

    def _note(self, problem: Inconclusive | None) -> None:
        self._problem = self._problem or problem


def _finding_directory(url: Url) -> str:
    """Return the directory to scan in order to recheck a vulnerability that was found at `url`.

    For example, both `/app/.env` and `/app/.git/HEAD` give `/app/`.
    """
    return url.path.removesuffix(".git/HEAD").rpartition("/")[0] + "/"


if __name__ == "__main__":
    sys.exit(serve_stream(TOOLS["webcheck"], run_job))
