"""Read-only vulnerability checks for a web service, chosen for a low false positive rate.

Default credentials are tried only if the step sets `default_logins`, because login attempts are intrusive.
"""

import base64
import secrets
import sys
from collections.abc import Callable, Mapping
from datetime import datetime
from types import MappingProxyType
from typing import Final

from runlane.probes.checks import (
    CHECKS,
    DEFAULT_LOGINS,
    find_default_login,
    find_expired_certificate,
    find_exposed_env,
    find_exposed_git,
    find_listing,
    find_missing_headers,
    find_self_signed_certificate,
    requires_basic_auth,
)
from runlane.probes.egress import Egress, target_host
from runlane.probes.job import Emit, ProbeJob, ProbeResult
from runlane.probes.stream import serve_stream
from runlane.probes.tls import TlsSession, utc_now
from runlane.probes.web import NoHttpResponse, ScopedHeaders, WebClient, WebResponse
from runlane.probes.webprobe import candidate_urls
from runlane.tools import TOOLS
from runlane.tools.urls import Url, parse_url

_ROOT_CHECKS: Final[dict[str, Callable[[WebResponse], str | None]]] = {
    "directory-listing": find_listing,
    "missing-security-headers": find_missing_headers,
}
_FILE_CHECKS: Final[dict[str, tuple[str, Callable[[WebResponse], str | None]]]] = {
    "exposed-git": (".git/HEAD", find_exposed_git),
    "exposed-env": (".env", find_exposed_env),
}
_TLS_CHECKS: Final[dict[str, Callable[[TlsSession, datetime], str | None]]] = {
    "tls-expired": find_expired_certificate,
    "tls-self-signed": find_self_signed_certificate,
}
_MAX_BODY_BYTES: Final = 256 * 1024
_NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    """Check one origin."""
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
        for check, find_in_root in _ROOT_CHECKS.items():
            await self._report(check, root.url, find_in_root(root))
        if root.tls is not None:
            for check, find_in_session in _TLS_CHECKS.items():
                await self._report(check, root.url, find_in_session(root.tls, utc_now()))
        if self._may_log_in:
            await self._check_logins(root)
        await self._check_files()

    async def _check_logins(self, root: WebResponse) -> None:
        evidence = None
        if requires_basic_auth(root):
            for name, password in DEFAULT_LOGINS:
                token = base64.b64encode(f"{name}:{password}".encode()).decode()
                response = await self._get(root.url, {"Authorization": f"Basic {token}"})
                if response is None:
                    return
                evidence = evidence or find_default_login(response, name)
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
            await self._emit(CHECKS[check].finding(url, evidence))

    async def _get(self, url: Url, headers: Mapping[str, str] = _NO_HEADERS) -> WebResponse | None:
        try:
            return await self._client.get(url, _MAX_BODY_BYTES, headers)
        except NoHttpResponse:
            self.is_complete = False
            return None


if __name__ == "__main__":
    sys.exit(serve_stream(TOOLS["webcheck"], run_job))
