"""Read-only checks of one TCP service: its TLS configuration and the checks of its protocol."""

import asyncio
import re
import socket
import ssl
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache, partial
from ipaddress import ip_address
from typing import Final

from runlane.core.addresses import is_private
from runlane.core.hosts import format_endpoint
from runlane.scanning.probes import exchanges
from runlane.scanning.probes.banners import decode_banner, identify, read_banner
from runlane.scanning.probes.certificate_checks import (
    check_certificate,
    check_certificates,
    find_subject,
    is_renewal_urgent,
)
from runlane.scanning.probes.egress import Egress, target_host
from runlane.scanning.probes.exchanges import TcpService, raise_if_busy, retry_while_busy, run_exchanges
from runlane.scanning.probes.handshakes import (
    LEGACY_SUITES,
    OBSOLETE_VERSIONS,
    Handshake,
    TlsClient,
    offer_version,
)
from runlane.scanning.probes.job import BadInput, EgressDenied, Emit, ProbeJob, ProbeResult
from runlane.scanning.probes.network_checks import CheckResults, emit_findings
from runlane.scanning.probes.options import CHECK_OPTIONS
from runlane.scanning.probes.proofs import Endpoint, join_command, prove_certificate, prove_handshake
from runlane.scanning.probes.protocol_detectors import DETECTORS
from runlane.scanning.probes.tls import TlsSession, find_key_type
from runlane.scanning.probes.web import TIME_BUDGET
from runlane.scanning.probes.zone_transfers import find_unlisted_transfer
from runlane.scanning.tools import Category, Expectation, FanOut, Probe, Tool
from runlane.scanning.tools.authorities import AUTHORITIES, read_authorities
from runlane.scanning.tools.checks.model import Check, Proof, search
from runlane.scanning.tools.outcomes import INTERRUPTED, JobReason
from runlane.scanning.tools.portlists import PRINTER_PORTS

_MAX_CONNECTIONS: Final = 16
_MAX_REPLY_BYTES: Final = 16_384
_WEAK_SUITES: Final = {
    "tls-weak-cipher": (*range(0x01, 0x0A), 0x11, 0x12, 0x14, 0x15, 0x3B, 0xC006, 0xC007, 0xC010, 0xC011),
    "tls-anonymous-cipher": (0x18, 0x1B, 0x34, 0x3A, 0x6C, 0x6D, 0xA6, 0xA7, *range(0xC015, 0xC01A)),
    "tls-3des": (0x0A, 0x13, 0x16, 0xC008, 0xC012),
}
"""The cipher suites that each check offers. Source: IANA's TLS parameters."""
_SUITES_BY_KEY: Final = {
    "RSA": (0xC02F, 0xC030, 0xCCA8, 0xC027, 0xC028, 0xC013, 0xC014, 0x9E, 0x9F, 0x9C, 0x9D, 0x2F, 0x35, 0xFF),
    "ECDSA": (0xC02B, 0xC02C, 0xCCA9, 0xC023, 0xC024, 0xC009, 0xC00A, 0xFF),
}
"""A server may have a certificate for each type of key. In TLS 1.2, the cipher suites select one."""
_FINAL_LINE: Final = re.compile(rb"^(?:\d{3}[ \r]|\+OK|-ERR|\* (?:OK|BAD|BYE)|a ).*\n", re.MULTILINE)
_HTTP_HEAD: Final = re.compile(rb"\AHTTP/1\.\d \d{3}.*?\n\r?\n", re.DOTALL)
_STARTTLS: Final = {
    "smtp": ((b"EHLO runlane.invalid\r\n", b"250"), (b"STARTTLS\r\n", b"220")),
    "ftp": ((b"AUTH TLS\r\n", b"234"),),
    "imap": ((b"a STARTTLS\r\n", b"a OK"),),
    "pop3": ((b"STLS\r\n", b"+OK"),),
}
"""The commands that upgrade a connection, with their positive replies. Source: RFC 3207, 4217 and 2595."""


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    """Run the security checks on one port of one host.

    The result's `coverage` field lists the `checks` that reached a definite answer, and those that are
    `ruled_out` because the service speaks another protocol or refuses the scanner's address.

    A recognized response proves which protocol answered, so those checks are `verified`. A TLS handshake
    proves that only with a certificate for the host. Any other may be a proxy's default, and is the
    `witness`.
    """
    host, port = target_host(job.target), job.target.port
    if port is None:
        raise BadInput("The security check needs a port, but the job's target has none.")
    if port in PRINTER_PORTS:
        raise EgressDenied(
            f"Port {port} is a printer port. No data is sent to it, because a printer would print it."
        )
    egress = Egress(job.options)
    address = await egress.resolve_target(job.target)
    if address is None:
        return ProbeResult(reason=JobReason.UNRESOLVED, error=f"{host} did not resolve to an address.")
    checks = [
        each for each in job.options.checks("netcheck") if each.detector == "tls" or not job.target.site_only
    ]
    if job.options.is_bound or is_private(address) or ip_address(address).is_loopback:
        # An internal network may offer any protocol, except one that sends passwords in clear text.
        checks = [each for each in checks if each.detector != "exposure" or "CWE-319" in each.cwe]
    checker = _ServiceChecker(egress, job, address, port, checks)
    reason = note = None
    with job.omissions.isolate(f"Port {port}"):
        try:
            async with asyncio.timeout(job.options.timeout_s * TIME_BUDGET):
                await checker.run()
        except ssl.SSLError:
            reason, note = (
                JobReason.TLS_REJECTED,
                "The service ended the TLS handshake without a certificate.",
            )
        except OSError as error:
            reason = JobReason.INCOMPLETE if checker.has_responded else JobReason.UNREACHABLE
            note = f"Not all checks of {host}:{port} could run: {str(error) or 'The connection timed out.'}"
    if reason is None and (unanswered := checker.list_unanswered()):
        reason = JobReason.INCOMPLETE
        job.omissions.add("The service gave no usable answer. Check it by hand.", *unanswered)
    if reason is None and checker.is_withheld:
        reason, note = JobReason.WITHHELD, "The protocol is unknown, so only the port's usual checks ran."
    checker.judge_exposure()
    if checker.is_renewal_urgent:
        checks = [replace(each, severity="medium") if each.id == "tls-expiring" else each for each in checks]
    coverage = await emit_findings(
        checks, checker.results, checker.proofs, {"host": host, "port": port}, emit
    )
    if reason is JobReason.INCOMPLETE:
        coverage[INTERRUPTED] = True
    coverage["ruled_out"] = sorted(checker.ruled_out)
    is_own = checker.subject == host
    coverage["verified"] = [
        c.id for c in checks if c.id in checker.results and (is_own or c.detector != "tls")
    ]
    if checker.subject is not None:
        coverage["witness"] = {"the certificate": f"for '{checker.subject}'"}
    return ProbeResult(
        reachable=reason is not JobReason.UNREACHABLE, coverage=coverage, reason=reason, error=note
    )


class _ServiceChecker:
    """The security checks of one TCP service, such as those of its TLS certificate.

    If a check raises `OSError`, the results of the earlier checks remain in `results`.
    """

    def __init__(
        self, egress: Egress, job: ProbeJob, address: str, port: int, checks: Sequence[Check]
    ) -> None:
        self.results: CheckResults = {}
        self.proofs: dict[str, Proof] = {}
        self.ruled_out: set[str] = set()
        self.subject: str | None = None
        """The name that the service's certificate is for."""
        self.has_responded = False
        self.is_withheld = False
        self.is_renewal_urgent = False
        self._egress = egress
        self._job = job
        self._host = target_host(job.target)
        self._endpoint = (address, port)
        self._service = job.target.service
        self._tls_checks = {check.id for check in checks if check.detector == "tls"}
        self._exposure_checks = [check for check in checks if check.detector == "exposure"]
        self._checks = [check for check in checks if check.detector not in ("tls", "exposure")]
        self._starttls: tuple[tuple[bytes, bytes], ...] = ()
        self._uses_tls = False
        self._starts_with_tls = False

    def list_unanswered(self) -> list[str]:
        """Return the IDs of the checks that apply to the service's protocols but have no result."""
        own = {
            check.id for check in self._checks if self._service in check.services and self._service != "http"
        }
        return sorted((own | self._tls_checks if self._uses_tls else own) - self.results.keys())

    async def run(self) -> None:
        banner, handshake = await retry_while_busy(self._greet)
        self._starts_with_tls = bool(handshake.is_tls)
        try:
            if not handshake.is_tls or handshake.is_established:
                await self._check_protocol(banner, uses_tls=handshake.is_established)
        except OSError:
            await self._check_encryption(handshake)
            raise
        await self._check_encryption(handshake)
        if not self.has_responded and any(self._service in each.services for each in self._exposure_checks):
            with await self._egress.connect(*self._endpoint):
                self.has_responded = True

    def judge_exposure(self) -> None:
        """Report a protocol that should not be offered, unless it is reported as open to anyone."""
        (address, port), failed = self._endpoint, [each for each in self._checks if self.results.get(each.id)]
        is_open = any(each.default_login or "CWE-306" in each.cwe for each in failed)
        for check in self._exposure_checks if self.has_responded else ():
            is_protected = self._starts_with_tls and "CWE-319" in check.cwe
            if self._service in check.services and not (is_open or is_protected):
                self.results[check.id] = f"The protocol {self._service} accepts connections."
                command = join_command("nmap", "-n", "-Pn", *["-6"] * (":" in address), "-p", port, address)
                self.proofs[check.id] = Proof(f"> Connection to port {port}\n< {self._service}", command)
            else:
                self.ruled_out.add(check.id)

    async def _greet(self) -> tuple[str | None, Handshake]:
        """Find out whether the service speaks first or uses TLS, unless the port scan already has."""
        expects_tls = self._job.target.tls
        # HTTPS servers answer plain HTTP too, which can mislead a port scan.
        if expects_tls is False and self._service not in (None, "http") and self._checks:
            return None, Handshake(False, None)
        with await self._egress.connect(*self._endpoint) as sock:
            client = TlsClient(sock, self._host, expects_tls=bool(expects_tls))
            handshake = Handshake(False, None)
            banner = None if expects_tls or self._service == "http" else await read_banner(sock)
            if banner is None:
                handshake = await client.handshake()
        if expects_tls and not client.received:
            raise ConnectionError("The service did not respond to the TLS handshake.")
        if client.received.startswith(b"HTTP/"):
            self._service = self._service or "http"
        elif not handshake.is_tls and identify(late_banner := decode_banner(client.received)):
            banner = banner or late_banner
        if banner is not None:
            raise_if_busy(banner.encode())
            self._service = self._service or str(identify(banner).get("service") or "") or None
        self.has_responded = bool(banner or client.received)
        return banner, handshake

    async def _check_protocol(self, banner: str | None, *, uses_tls: bool) -> None:
        """Run the checks of the service's protocol and port. An unknown one also gets those that its
        greeting suggests, and if it has none and the scan is intrusive, all that could apply.
        """
        connections = asyncio.Semaphore(_MAX_CONNECTIONS)
        # One run of a detector answers all of its checks.
        checks = {(check.detector, check.detector or check.id): check for check in self._checks}.values()
        errors: dict[Check, OSError] = {}

        async def run(check: Check) -> None:
            is_known = self._service in check.services
            timeout_s = exchanges.SLOW_REPLY_TIMEOUT_S if is_known else exchanges.REPLY_TIMEOUT_S
            service = TcpService(self._egress, self._host, *self._endpoint, uses_tls, timeout_s, self.proofs)
            with self._job.omissions.isolate(check.detector or check.id):
                try:
                    async with connections:
                        if check.detector is None:
                            attempt = partial(run_exchanges, service, check)
                            self.results[check.id] = await retry_while_busy(attempt)
                        elif check.detector == "transfer":
                            self.results[check.id] = await find_unlisted_transfer(self._job, service, check)
                        else:
                            self.results.update(await DETECTORS[check.detector](service))
                except exchanges.Rejected as error:
                    # An unknown service may disconnect for any reason.
                    if self._is_likely(check) or not isinstance(error, exchanges.Disconnected):
                        self.ruled_out.add(check.id)
                        self.has_responded = True
                except OSError as error:
                    errors[check] = error
                    self.has_responded |= isinstance(error, exchanges.UnexpectedReply)
                else:
                    self.has_responded = True

        # One at a time, because some servers allow a client only one connection.
        for check in filter(self._is_likely, checks):
            await run(check)
        others = [check for check in checks if not self._is_likely(check)]
        if self._service is None and not any(self.results.values()):
            guesses = [check for check in others if _could_apply(check, banner)]
            self.is_withheld = bool(guesses) and banner is None and not self._job.options.is_intrusive
            await asyncio.gather(*map(run, () if self.is_withheld else guesses))
        if any(self._service in check.services for check in self._checks if check.id in self.results):
            self.ruled_out.update(
                check.id
                for check in self._checks
                if check.services and self._service not in check.services and check.id not in self.results
            )
        for check, error in errors.items():
            # A retest runs no check of the service's new protocol.
            is_foreign = self._service and check.services and self._service not in check.services
            if is_foreign and isinstance(error, exchanges.UnexpectedReply):
                self.ruled_out.add(check.id)
            # Web servers treat proxy requests in arbitrary ways, and `webcheck` reports their outages.
            if self._service in check.services and self._service != "http":
                raise ConnectionError(
                    f"{check.detector or check.id}: {str(error) or 'The response timed out.'}"
                )

    def _is_likely(self, check: Check) -> bool:
        if self._service in check.services or self._job.options.values.get("only"):
            return True
        return self._endpoint[1] in check.ports and not (self._service and check.services)

    async def _check_encryption(self, handshake: Handshake) -> None:
        if not self._tls_checks:
            return
        if not handshake.is_tls and self._service in _STARTTLS:
            self._starttls = _STARTTLS[self._service]
            sock, is_offered = await retry_while_busy(self._connect_and_upgrade)
            with sock:
                self.has_responded = True
                if is_offered:
                    handshake = replace(await TlsClient(sock, self._host).handshake(), is_tls=True)
        if handshake.is_tls and not await self._is_plain_site(handshake.session):
            await self._check_tls(handshake)
        elif self.has_responded:
            self.ruled_out |= self._tls_checks

    async def _is_plain_site(self, session: TlsSession | None) -> bool:
        """Return whether the site uses plain HTTP, and TLS only reaches a proxy's default certificate."""
        port = self._endpoint[1]
        if session is None or port == 443 or self._service != "http":
            return False
        if port != 80 and not check_certificate(session, self._host, datetime.now(UTC)).get(
            "tls-name-mismatch"
        ):
            return False
        request = f"GET / HTTP/1.1\r\nHost: {format_endpoint(self._host, port)}\r\nConnection: close\r\n\r\n"
        with suppress(OSError), await self._egress.connect(*self._endpoint) as sock:
            head = await _request(sock, request.encode(), _HTTP_HEAD)
            is_served = (
                head[9:12] < b"400" or head[9:12] in (b"401", b"403") or (port == 80 and head[9:12] != b"400")
            )
            self.has_responded = True
            return is_served and not re.search(rb"(?im)^location: *https://[^/\s]+:%d\b" % port, head)
        return False

    async def _connect_and_upgrade(self) -> tuple[socket.socket, bool]:
        """Return a connection, which the caller closes, and whether it is ready for a TLS handshake."""
        with ExitStack() as stack:
            sock = stack.enter_context(await self._egress.connect(*self._endpoint))
            is_ready = not self._starttls or await self._upgrade(sock)
            stack.pop_all()
            return sock, is_ready

    async def _upgrade(self, sock: socket.socket) -> bool:
        """Read the service's greeting, request STARTTLS and return whether the service agreed."""
        for command, expected in ((b"", b""), *self._starttls):
            reply = await _request(sock, command, _FINAL_LINE)
            raise_if_busy(reply)
            if not reply.startswith(expected):
                return False
        return True

    async def _check_tls(self, handshake: Handshake) -> None:
        self._uses_tls, is_complete = True, False
        sessions = [handshake.session] if handshake.session else []
        accepted: set[str] = set()
        endpoint, starttls = Endpoint(self._host, *self._endpoint), self._service if self._starttls else None
        authorities = read_authorities(self._job.options.text("authorities") or "")
        issuers: list[bytes] = []

        @cache
        def judge_once(some: tuple[TlsSession, ...], known: tuple[bytes, ...]) -> CheckResults:
            return check_certificates(some, self._host, datetime.now(UTC), authorities, known)

        def judge(some: Sequence[TlsSession]) -> CheckResults:
            return judge_once(tuple(some), tuple(issuers))

        try:
            if self._tls_checks - {"tls-obsolete-version", *_WEAK_SUITES}:
                for kind, suites in _SUITES_BY_KEY.items():
                    if kind not in map(find_key_type, sessions):
                        sessions += filter(None, [await self._offer(0x0303, suites)])
                issuers += (der for each in sessions for der in each.issuers_der)
                if self._host != endpoint.address and judge(sessions).get("tls-untrusted"):
                    issuers += await self._read_default_issuers()
            is_complete = True
            for version in sorted(OBSOLETE_VERSIONS, reverse=True):
                legacy = await self._offer(version)
                if legacy is not None and legacy.version in OBSOLETE_VERSIONS.values():
                    accepted.add(str(legacy.version))
                    self.results["tls-obsolete-version"] = f"Accepted versions: {', '.join(sorted(accepted))}"
                    proof = prove_handshake(endpoint, legacy, starttls, OBSOLETE_VERSIONS[version], "ALL")
                    self.proofs.setdefault("tls-obsolete-version", proof)
                    if legacy.certificate_der or not sessions:
                        sessions.append(legacy)
        finally:
            if sessions:
                results = judge(sessions)
                self.results |= {check: found for check, found in results.items() if found or is_complete}
                self.subject = find_subject(sessions[0], self._host)
                if results.get("tls-expiring"):
                    self.is_renewal_urgent = is_renewal_urgent(sessions, datetime.now(UTC))
                for session in sessions if any(results.values()) else ():
                    key_type = None if session is handshake.session else find_key_type(session)
                    proof = prove_certificate(endpoint, session, starttls, key_type=key_type)
                    own = judge([session])
                    for check in filter(own.get, own):
                        self.proofs.setdefault(check, proof)
        if not sessions:
            raise ssl.SSLError
        self.results.setdefault("tls-obsolete-version", None)
        for check_id, suites in _WEAK_SUITES.items():
            if check_id in self._tls_checks:
                if weak := await self._offer(0x0303, suites):
                    offer = f"only {', '.join(f'0x{suite:04X}' for suite in suites)}"
                    ciphers = "aNULL" if check_id == "tls-anonymous-cipher" else None
                    self.proofs[check_id] = prove_handshake(endpoint, weak, starttls, offer, ciphers)
                evidence = "The server accepted a handshake that offered only these cipher suites."
                self.results[check_id] = evidence if weak else None

    async def _read_default_issuers(self) -> tuple[bytes, ...]:
        """Return the issuers that the server sends to a client that names no host."""
        with await self._connect_for_tls() as sock:
            session = (await TlsClient(sock, self._endpoint[0]).handshake()).session
        return session.issuers_der if session else ()

    async def _offer(self, version: int, suites: Sequence[int] = LEGACY_SUITES) -> TlsSession | None:
        with await self._connect_for_tls() as sock, suppress(ConnectionError):
            return await offer_version(sock, self._host, version, suites)
        # Some servers decline by disconnecting, but so does a connection limit.
        with await self._connect_for_tls() as sock:
            if not (await TlsClient(sock, self._host).handshake()).is_tls:
                raise ConnectionError("The service stopped answering TLS handshakes.")
        return None

    async def _connect_for_tls(self) -> socket.socket:
        sock, is_ready = await retry_while_busy(self._connect_and_upgrade)
        if not is_ready:
            sock.close()
            raise ConnectionError(
                "The TLS versions could not be checked, because the service accepted STARTTLS "
                "on the first connection but refused it on a later one."
            )
        return sock


def _could_apply(check: Check, banner: str | None) -> bool:
    """Return whether to try a check on an unknown service, given its greeting or the lack of one."""
    if check.detector == "shell":
        return banner is not None
    if check.tcp and not check.tcp[0].send:
        return banner is not None and search(check.tcp[0].expect, f"{banner}\r\n".encode()) is not None
    return banner is None and not check.default_login


async def _request(sock: socket.socket, command: bytes, pattern: re.Pattern[bytes]) -> bytes:
    """Send a command and return the first reply line that matches the pattern, or raise `OSError`."""
    loop, reply = asyncio.get_running_loop(), b""
    async with asyncio.timeout(exchanges.SLOW_REPLY_TIMEOUT_S):
        await loop.sock_sendall(sock, command)
        while len(reply) < _MAX_REPLY_BYTES and (data := await loop.sock_recv(sock, _MAX_REPLY_BYTES)):
            reply += data
            if match := pattern.search(reply):
                return match[0]
    raise ConnectionError("The security check sent a command to the service but got no valid reply.")


TOOL: Final = Tool(
    "netcheck",
    Category.VULNERABILITIES,
    FanOut.SERVICES,
    Probe(run_job, {**CHECK_OPTIONS, "authorities": AUTHORITIES}),
    lab=Expectation(
        "that the mail server confirms no user names",
        "smtp-user-enumeration",
        {"only": ["smtp-user-enumeration"]},
        {"host": "mail.lab.test", "port": 12525, "service": "smtp", "url": None},
    ),
    timeout_s=120,
    parallelism=25,
    web_context=("zones",),
)
