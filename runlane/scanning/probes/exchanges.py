"""Connections to a TCP service, and the runner of the requests and patterns in a check's `tcp` section."""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from typing import Final

from runlane.core.backoff import retry
from runlane.scanning.probes.banners import decode_banner
from runlane.scanning.probes.egress import Egress
from runlane.scanning.probes.proofs import Endpoint, Turn, prove_dialogue
from runlane.scanning.probes.tls import permissive_context
from runlane.scanning.tools.checks.model import Check, Exchange, Proof, format_evidence, render, search

REPLY_TIMEOUT_S: Final = 3.0
SLOW_REPLY_TIMEOUT_S: Final = 12.0
"""The timeout if the protocol is known. Such servers often look up the client's name before they respond."""
MAX_REPLY_BYTES: Final = 65_536
BUSY_DELAYS_S: Final = (1.0, 2.0, 4.0)
"""The pauses after a temporary refusal. Exim counts a connection for seconds after its client has left."""

_TEMPORARY_ERROR: Final = re.compile(rb"4\d\d[ -]|\* BYE|-ERR max")
_OVERLOAD: Final = re.compile(rb"(?i)too many|maximum (number|conn)|try (again )?later|overload|\bbusy\b")
"""FTP, X11 and others report a connection limit with the same code as a denial, so only the text differs."""


class UnexpectedReply(ConnectionError):
    """The response shows neither that the service is vulnerable nor that it is protected."""


class Busy(UnexpectedReply):
    """The service refuses a connection for now, usually because it has too many."""


class Rejected(ConnectionError):
    """The service refuses the scanner's address, so it shows nothing about the weakness."""


class Disconnected(Rejected):
    """The service denied a request by disconnecting, as a proxy without a backend would too."""


@dataclass(frozen=True, slots=True)
class Channel:
    """An open connection to a service."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    egress: Egress
    timeout_s: float
    turns: list[Turn] = field(default_factory=list)
    """The exchanges that went as expected."""

    async def send(self, data: bytes) -> None:
        if data:
            await self.egress.pace()
            if not self.writer.is_closing():
                self.writer.write(data)

    async def request[T](self, data: bytes, parse: Callable[[bytes], T | None]) -> tuple[T, Turn]:
        """Send a request, and read until `parse` makes something other than None of the response so far.

        The returned turn has no pattern. Raises `OSError` if the response ends or grows too long before that.
        """
        await self.send(data)
        reply, started = b"", time.monotonic()
        async with asyncio.timeout(self.timeout_s):
            while True:
                received = b""
                with suppress(ConnectionResetError, BrokenPipeError):
                    received = await self.reader.read(MAX_REPLY_BYTES)
                reply += received
                if (parsed := parse(reply)) is not None:
                    return parsed, Turn(data, reply, "", time.monotonic() - started)
                if not received or len(reply) > MAX_REPLY_BYTES:
                    raise_if_busy(reply if not self.turns else b"")
                    raise UnexpectedReply("The service's response was not recognized.")

    async def exchange(self, exchange: Exchange, variables: dict[str, bytes]) -> bool:
        """Send a request and return whether the response is as expected (True) or a denial (False).

        The named groups of an expected response are added to `variables`. Raises `OSError` in other cases.
        """

        def judge(reply: bytes) -> bool | None:
            if (groups := search(exchange.expect, reply)) is not None:
                variables.update(groups)
                return True
            if search(exchange.rejected, reply) is not None:
                raise Rejected("The service refuses the scanner's address.")
            if search(exchange.denied, reply) is None:
                return None
            if not reply:
                raise Disconnected("The service closed the connection without a response.")
            if _OVERLOAD.search(reply[:300]):
                raise Busy("The service is overloaded.")
            return False

        is_expected, turn = await self.request(render(exchange.send, variables), judge)
        if is_expected:
            self.turns.append(replace(turn, pattern=exchange.expect))
        return is_expected


@dataclass(frozen=True, slots=True)
class TcpService:
    egress: Egress
    host: str
    address: str
    port: int
    uses_tls: bool
    timeout_s: float
    """The time limit of each response."""
    proofs: dict[str, Proof]
    """Receives the proof of each failed check, by its ID."""

    @property
    def endpoint(self) -> Endpoint:
        return Endpoint(self.host, self.address, self.port)

    def prove(self, turns: Sequence[Turn], check: Check | None = None) -> Proof:
        transport = "tls" if self.uses_tls else "tcp"
        return prove_dialogue(check, self.endpoint, turns, transport=transport)

    @asynccontextmanager
    async def connect(self, alpn: str | None = None) -> AsyncIterator[Channel]:
        # A server for one client, such as Java's debugger, stops listening while it has one.
        pause = [timedelta(seconds=each) for each in BUSY_DELAYS_S[:1]]
        sock = await retry(
            partial(self.egress.connect, self.address, self.port), ConnectionRefusedError, pause
        )
        context, name = (permissive_context(alpn), self.host) if self.uses_tls else (None, None)
        async with asyncio.timeout(self.timeout_s):
            reader, writer = await asyncio.open_connection(sock=sock, ssl=context, server_hostname=name)
        try:
            yield Channel(reader, writer, self.egress, self.timeout_s)
        finally:
            writer.transport.abort()


def raise_if_busy(reply: bytes) -> None:
    if _TEMPORARY_ERROR.match(reply):
        raise Busy(f"The service is temporarily unavailable: {decode_banner(reply)[:100]!r}")


async def retry_while_busy[T](attempt: Callable[[], Awaitable[T]]) -> T:
    return await retry(attempt, Busy, (timedelta(seconds=each) for each in BUSY_DELAYS_S))


async def run_exchanges(service: TcpService, check: Check) -> str | None:
    """Return evidence, or None if the service denied access. Raises `OSError` if neither is the case."""
    if check.plaintext_only and service.uses_tls:
        return None
    for value in check.values:
        variables = {"value": render(value, {})}
        has_answered = False
        try:
            async with service.connect() as channel:
                for exchange in check.tcp:
                    if exchange.when and exchange.when not in variables:
                        continue
                    if not await channel.exchange(exchange, variables):
                        break
                    has_answered = True
                else:
                    service.proofs[check.id] = service.prove(channel.turns, check)
                    credentials = "default" if check.default_login else "no"
                    # Text after "credentials:" would be masked as a secret.
                    answer = ". The service answered" if variables.get("evidence") else ""
                    summary = f"Confirmed by a request with {credentials} credentials{answer}"
                    return format_evidence(summary, variables)
        except Disconnected:
            if not (has_answered or await _answers(service, check.control)):
                raise
    return None


async def _answers(service: TcpService, control: Exchange | None) -> bool:
    if control is not None:
        with suppress(OSError):
            async with service.connect() as channel:
                return await channel.exchange(control, {})
    return False
