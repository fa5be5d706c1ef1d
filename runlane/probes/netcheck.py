"""Read-only checks of one TCP service: its certificate, obsolete TLS versions and password-less Redis."""

import asyncio
import re
import socket
import ssl
import sys
from collections.abc import Awaitable
from datetime import UTC, datetime
from typing import Final

from runlane.probes.banners import decode_banner, identify, read_banner
from runlane.probes.egress import Egress, target_host
from runlane.probes.handshakes import OBSOLETE_VERSIONS, Handshake, TlsClient, offer_version
from runlane.probes.job import BadInput, EgressDenied, Emit, ProbeJob, ProbeResult
from runlane.probes.network_checks import (
    REDIS_NO_AUTH,
    TLS_CHECKS,
    TLS_OBSOLETE_VERSION,
    CheckResults,
    check_certificate,
    emit_findings,
)
from runlane.probes.stream import serve_stream
from runlane.tools import TOOLS
from runlane.tools.outcomes import JobReason
from runlane.tools.portlists import PRINTER_PORTS

REPLY_TIMEOUT_S: Final = 4.0

_PING: Final = b"PING\r\n"
_MAX_REPLY_BYTES: Final = 16_384
_ANY_LINE: Final = re.compile(rb"\A.*\n")
_FINAL_LINE: Final = re.compile(rb"^(?:\d{3}[ \r]|\+OK|-ERR|\* (?:OK|BAD|BYE)|a ).*\n", re.MULTILINE)
_TEMPORARY_ERROR: Final = re.compile(rb"4\d\d[ -]|\* BYE|-(?:ERR max|LOADING|BUSY|MASTERDOWN|MISCONF)")
_STARTTLS: Final = {
    "smtp": ((b"EHLO runlane.invalid\r\n", b"250"), (b"STARTTLS\r\n", b"220")),
    "ftp": ((b"AUTH TLS\r\n", b"234"),),
    "imap": ((b"a STARTTLS\r\n", b"a OK"),),
    "pop3": ((b"STLS\r\n", b"+OK"),),
}
"""The commands that upgrade a connection, with their positive replies. Source: RFC 3207, 4217 and 2595."""


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    """Run the security checks on one port of one host.

    The result's `coverage` field lists the checks that reached a definite answer.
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
    checker = _ServiceChecker(egress, host, address, port)
    reason = note = None
    try:
        await checker.run(expects_tls=job.target.tls is True)
    except ssl.SSLError:
        reason, note = JobReason.TLS_REJECTED, "The service ended the TLS handshake without a certificate."
    except OSError as error:
        reason = JobReason.INCOMPLETE if checker.results else JobReason.UNREACHABLE
        note = f"Not all checks of {host}:{port} could run: {str(error) or 'The connection timed out.'}"
    coverage = await emit_findings(checker.results, {"host": host, "port": port}, emit)
    return ProbeResult(
        reachable=reason is not JobReason.UNREACHABLE, coverage=coverage, reason=reason, error=note
    )


class _ServiceChecker:
    """The security checks of one TCP service, such as those of its TLS certificate.

    If a check raises `OSError`, the results of the earlier checks remain in `results`.
    """

    def __init__(self, egress: Egress, host: str, address: str, port: int) -> None:
        self.results: CheckResults = {}
        self._egress = egress
        self._host = host
        self._endpoint = (address, port)
        self._starttls: tuple[tuple[bytes, bytes], ...] = ()

    async def run(self, *, expects_tls: bool) -> None:
        with await self._egress.connect(*self._endpoint) as sock:
            banner = None if expects_tls else await read_banner(sock)
            if banner is None:
                client = TlsClient(sock, self._host)
                handshake = await client.handshake()
                if handshake.is_established:
                    await self._check_redis(client.request(_PING))
                elif identify(late_banner := decode_banner(client.received)):
                    banner = late_banner
        if banner is not None:
            await self._check_greeting_service(banner)
        elif handshake.is_tls:
            await self._check_tls(handshake)
        elif expects_tls and not client.received:
            raise ConnectionError("The service did not respond to the TLS handshake.")
        else:
            if client.received:
                self.results |= dict.fromkeys(TLS_CHECKS)
            with await self._egress.connect(*self._endpoint) as sock:
                await self._check_redis(_request(sock, _PING, _ANY_LINE))

    async def _check_greeting_service(self, banner: str) -> None:
        _raise_if_temporary(banner.encode())
        self.results[REDIS_NO_AUTH] = None  # Redis speaks first only to refuse a client.
        self._starttls = _STARTTLS.get(str(identify(banner).get("service")), ())
        handshake = None
        if self._starttls:
            with await self._egress.connect(*self._endpoint) as sock:
                if await self._upgrade(sock):
                    handshake = await TlsClient(sock, self._host).handshake()
        if handshake is None:
            self.results |= dict.fromkeys(TLS_CHECKS)
        else:
            await self._check_tls(handshake)

    async def _upgrade(self, sock: socket.socket) -> bool:
        """Read the service's greeting, request STARTTLS and return whether the service agreed."""
        for command, expected in ((b"", b""), *self._starttls):
            reply = await _request(sock, command, _FINAL_LINE)
            _raise_if_temporary(reply)
            if not reply.startswith(expected):
                return False
        return True

    async def _check_tls(self, handshake: Handshake) -> None:
        session = handshake.session
        accepted: set[str] = set()
        try:
            for version in sorted(OBSOLETE_VERSIONS, reverse=True):
                with await self._egress.connect(*self._endpoint) as sock:
                    if self._starttls and not await self._upgrade(sock):
                        raise ConnectionError(
                            "The TLS versions could not be checked, because the service accepted STARTTLS "
                            "on the first connection but refused it on a later one."
                        )
                    legacy = await offer_version(sock, self._host, version)
                if legacy is not None and legacy.version in OBSOLETE_VERSIONS.values():
                    accepted.add(str(legacy.version))
                    self.results[TLS_OBSOLETE_VERSION] = f"Accepted versions: {', '.join(sorted(accepted))}"
                    session = session or legacy
        finally:
            if session is not None:
                self.results |= check_certificate(session, self._host, datetime.now(UTC))
        if session is None:
            raise ssl.SSLError
        self.results.setdefault(TLS_OBSOLETE_VERSION, None)

    async def _check_redis(self, ping: Awaitable[bytes]) -> None:
        try:
            reply = await ping
        except OSError:
            return  # Many other protocols ignore an unknown request or disconnect.
        if reply and not _TEMPORARY_ERROR.match(reply):
            is_open = reply == b"+PONG\r\n"
            self.results[REDIS_NO_AUTH] = "PING without credentials returned +PONG." if is_open else None


async def _request(sock: socket.socket, command: bytes, pattern: re.Pattern[bytes]) -> bytes:
    """Send a command and return the first reply line that matches the pattern, or raise `OSError`."""
    loop, reply = asyncio.get_running_loop(), b""
    async with asyncio.timeout(REPLY_TIMEOUT_S):
        await loop.sock_sendall(sock, command)
        while len(reply) < _MAX_REPLY_BYTES and (data := await loop.sock_recv(sock, _MAX_REPLY_BYTES)):
            reply += data
            if match := pattern.search(reply):
                return match[0]
    raise ConnectionError("The security check sent a command to the service but got no valid reply.")


def _raise_if_temporary(reply: bytes) -> None:
    if _TEMPORARY_ERROR.match(reply):
        raise ConnectionError(f"The service is temporarily unavailable: {decode_banner(reply)[:100]!r}")


if __name__ == "__main__":
    sys.exit(serve_stream(TOOLS["netcheck"], run_job))
