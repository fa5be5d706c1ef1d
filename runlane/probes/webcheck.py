"""Read-only vulnerability checks for a web service, chosen for a low false positive rate.

Default credentials are tried only if the step sets `default_logins`, because login attempts are intrusive.
"""

import base64
import secrets
import sys
from collections.abc import Mapping
from datetime import UTC, datetime
from types import MappingProxyType
from typing import Final

from runlane.probes import checks
from runlane.probes.egress import Egress, target_host
from runlane.probes.job import Emit, ProbeJob, ProbeResult
from runlane.probes.stream import serve_stream
from runlane.probes.web import NoHttpResponse, ScopedHeaders, WebClient, WebResponse
from runlane.probes.webprobe import candidate_urls
from runlane.tools import TOOLS
from runlane.tools.urls import Url, parse_url

_FILE_CHECKS: Final = {
    "exposed-git": (".git/HEAD", checks.find_exposed_git),
    "exposed-env": (".env", checks.find_exposed_env),
}
_MAX_BODY_BYTES: Final = 256 * 1024
_NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    egress = Egress(job.options)
    start = parse_url(candidate_urls(job.target)[0].origin)
    address = await egress.resolve_target(job.target)
    if address is None:
        return ProbeResult(complete=False, coverage={"url": start.origin, "checks": []})
    host = target_host(job.target)
    headers = ScopedHeaders(host, start.port, job.options.headers())
    async with WebClient(egress, {host: address}, headers) as client:
        may_log_in = job.options.values.get("default_logins") is True
        checker = _Checker(client, start, emit, may_log_in=may_log_in)
        await checker.run()
    coverage = {"url": start.origin, "checks": checker.completed}
    return ProbeResult(complete=checker.is_complete, reachable=bool(checker.completed), coverage=coverage)


class _Checker:
    """The checks of one service. `completed` lists those that received the responses they need."""

    def __init__(self, client: WebClient, start: Url, emit: Emit, *, may_log_in: bool) -> None:
        self.completed: list[str] = []
        self.is_complete = True
        self._client = client
        self._start = start
        self._emit = emit
        self._may_log_in = may_log_in

    async def run(self) -> None:
        root = await self._get(self._start)
        if root is None:
            return
        await self._report("directory-listing", root.url, checks.find_listing(root))
        await self._report("missing-security-headers", root.url, checks.find_missing_headers(root))
        if root.tls is not None:
            now = datetime.now(UTC)
            await self._report("tls-expired", root.url, checks.find_expired_certificate(root.tls, now))
            await self._report(
                "tls-self-signed", root.url, checks.find_self_signed_certificate(root.tls, now)
            )
        if self._may_log_in:
            await self._check_logins(root)
        await self._check_files()

    async def _check_logins(self, root: WebResponse) -> None:
        evidence = None
        if checks.requires_basic_auth(root):
            for name, password in checks.DEFAULT_LOGINS:
                token = base64.b64encode(f"{name}:{password}".encode()).decode()
                response = await self._get(root.url, {"Authorization": f"Basic {token}"})
                if response is None:
                    return
                evidence = checks.find_default_login(response, name)
                if evidence is not None:
                    break
        await self._report("default-login", root.url, evidence)

    async def _check_files(self) -> None:
        # A random path is the baseline: if it matches a check, the server has a catch-all page.
        baseline = await self._get(parse_url(f"{self._start.origin}{secrets.token_hex(12)}"))
        if baseline is None:
            return
        for check, (path, find) in _FILE_CHECKS.items():
            response = await self._get(parse_url(f"{self._start.origin}{path}"))
            if response is not None:
                evidence = find(response) if find(baseline) is None else None
                await self._report(check, response.url, evidence)

    async def _report(self, check: str, url: Url, evidence: str | None) -> None:
        self.completed.append(check)
        if evidence is not None:
            await self._emit(checks.CHECKS[check].finding(url, evidence))

    async def _get(self, url: Url, headers: Mapping[str, str] = _NO_HEADERS) -> WebResponse | None:
        try:
            return await self._client.get(url, _MAX_BODY_BYTES, headers)
        except NoHttpResponse:
            self.is_complete = False
            return None


if __name__ == "__main__":
    sys.exit(serve_stream(TOOLS["webcheck"], run_job))
