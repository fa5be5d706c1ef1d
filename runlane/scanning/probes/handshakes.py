"""TLS handshakes that reveal the server's certificate and protocol version even if the handshake fails.

The `ssl` module hides the certificate of a failed handshake, and OpenSSL builds omit old protocol versions.
This module therefore also reads the server's unencrypted messages itself (RFC 5246, sections 6.2 and 7.4).
"""

import asyncio
import secrets
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from runlane.core.addresses import parse_address
from runlane.scanning.probes.binary import be16, pack
from runlane.scanning.probes.tls import TlsSession, permissive_context, read_issuers, read_session

HANDSHAKE_TIMEOUT_S: Final = 4.0
PATIENCE: Final = 3
"""How many times as long a port that is known to speak TLS may take. Dovecot starts a process per client."""
OBSOLETE_VERSIONS: Final = {0x0300: "SSLv3", 0x0301: "TLSv1", 0x0302: "TLSv1.1"}
"""Names by wire value. Source: RFC 7568 and RFC 8996."""

_VERSIONS: Final = {**OBSOLETE_VERSIONS, 0x0303: "TLSv1.2"}
_MAX_BYTES: Final = 128 * 1024
_ALERT_RECORD: Final = b"\x15\x03"
_HANDSHAKE_RECORD: Final = b"\x16\x03"
_SERVER_HELLO, _CERTIFICATE, _SERVER_HELLO_DONE = 2, 11, 14
LEGACY_SUITES: Final = (
    *range(0xC001, 0xC01A),
    *range(0x2F, 0x3B),
    *range(0x41, 0x47),
    *range(0x84, 0x8A),
    *range(0x01, 0x1C),
    0xFF,
)
"""The elliptic curve, AES, Camellia and original cipher suites, and the secure renegotiation signal."""


@dataclass(frozen=True, slots=True)
class Handshake:
    """The result of an attempted TLS handshake."""

    is_tls: bool | None
    """Whether the server responded with TLS, even if only with an alert. None if it stayed silent."""
    session: TlsSession | None
    """Set if the handshake completed or the server sent its certificate."""
    is_established: bool = False


class TlsClient:
    """A TLS client on a connected socket, which the caller closes.

    `received` holds the bytes that the server sent.
    """

    def __init__(
        self, sock: socket.socket, host: str, *, expects_tls: bool = False, alpn: str | None = None
    ) -> None:
        self.received = b""
        self._timeout_s = HANDSHAKE_TIMEOUT_S * (PATIENCE if expects_tls else 1)
        self._sock = sock
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = permissive_context(alpn).wrap_bio(self._incoming, self._outgoing, server_hostname=host)

    async def handshake(self) -> Handshake:
        """Attempt a TLS handshake. Network and protocol errors are returned in the result, not raised."""
        try:
            await self._run(self._tls.do_handshake)
        except OSError as error:
            if isinstance(error, TimeoutError) and not self.received:
                return Handshake(None, None)
            is_tls = self.received.startswith((_ALERT_RECORD, _HANDSHAKE_RECORD))
            return Handshake(is_tls, _read_session(_parse_messages(self.received)[0]))
        session = replace(read_session(self._tls), issuers_der=read_issuers(self._tls))
        return Handshake(True, session, is_established=True)

    async def request(self, data: bytes) -> bytes:
        """Send data after the handshake and return the start of the response. Raises `OSError` on failure."""
        self._tls.write(data)
        return await self._run(lambda: self._tls.read(1_024))

    async def _run[T](self, operation: Callable[[], T]) -> T:
        async with asyncio.timeout(self._timeout_s):
            while True:
                with suppress(ssl.SSLWantReadError):
                    return operation()
                await asyncio.get_running_loop().sock_sendall(self._sock, self._outgoing.read())
                data = await _receive(self._sock, len(self.received))
                self.received += data
                self._incoming.write(data)


async def offer_version(
    sock: socket.socket, host: str, version: int, suites: Sequence[int] = LEGACY_SUITES
) -> TlsSession | None:
    """Test whether a server accepts a TLS version or cipher suites, without completing the handshake.

    `version` is offered as the highest version that the client supports.

    Returns:
        The version that the server chose and its certificate, or None if the server declined.

    Raises:
        ConnectionError: The server disconnected without a response, which may be its way to decline.
        OSError: The server neither accepted nor declined in time.
    """
    received = b""
    try:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S * PATIENCE):
            await asyncio.get_running_loop().sock_sendall(sock, _build_hello(host, version, suites))
            has_ended = False
            while not has_ended:
                received += await _receive(sock, len(received))
                messages, has_ended = _parse_messages(received)
                # A server can still decline after its hello, for lack of a permitted signature algorithm.
                if _SERVER_HELLO_DONE in messages:
                    return _read_session(messages)
    except ConnectionError:
        if not received:
            raise
    return None


async def _receive(sock: socket.socket, received_bytes: int) -> bytes:
    # `sock_recv` does not yield while data is waiting, so a steady trickle would block the other jobs.
    await asyncio.sleep(0)
    data = await asyncio.get_running_loop().sock_recv(sock, _MAX_BYTES)
    if not data or received_bytes > _MAX_BYTES:
        raise ConnectionAbortedError(
            "The server disconnected or sent too much data during the protocol handshake."
        )
    return data


def _build_hello(host: str, version: int, suites: Sequence[int]) -> bytes:
    curves = pack(x25519=be16(29), p256=be16(23), p384=be16(24), p521=be16(25))
    signatures = pack(
        pss_sha256=be16(0x804), rsa_sha256=be16(0x401), ecdsa_sha256=be16(0x403), ecdsa_sha384=be16(0x503),
        rsa_sha1=be16(0x201),
    )  # fmt: skip
    extensions = {10: _vector(curves), 11: b"\x01\x00"}  # supported groups, point formats
    if parse_address(host) is None:
        extensions[0] = _vector(b"\x00" + _vector(host.encode()))  # server name
    if version not in OBSOLETE_VERSIONS:
        extensions[13] = _vector(signatures)
    hello = (
        version.to_bytes(2)
        + secrets.token_bytes(32)
        + b"\x00"  # no session ID
        + _vector(b"".join(suite.to_bytes(2) for suite in suites))
        + b"\x01\x00"  # no compression
        + _vector(b"".join(kind.to_bytes(2) + _vector(body) for kind, body in extensions.items()))
    )
    return b"\x16" + min(version, 0x0301).to_bytes(2) + _vector(b"\x01" + _vector(hello, 3))


def _vector(data: bytes, length_bytes: int = 2) -> bytes:
    return len(data).to_bytes(length_bytes) + data


def _parse_messages(data: bytes) -> tuple[dict[int, bytes], bool]:
    """Parse the unencrypted TLS handshake messages that a server has sent so far.

    Returns `(messages, has_ended)`. `messages` has the complete messages, keyed by type. `has_ended` is true
    if no further unencrypted messages can follow.
    """
    stream, offset, has_ended = bytearray(), 0, False
    while not has_ended and len(data) > offset + 5:
        end = offset + 5 + int.from_bytes(data[offset + 3 : offset + 5])
        if data.startswith(_HANDSHAKE_RECORD, offset):
            stream += data[offset + 5 : end]
        else:
            is_warning = data.startswith(_ALERT_RECORD, offset) and data[offset + 5] == 1
            has_ended = not is_warning
        offset = end
    messages: dict[int, bytes] = {}
    while len(stream) >= (end := 4 + int.from_bytes(stream[1:4])):
        messages[stream[0]] = bytes(stream[4:end])
        del stream[:end]
    return messages, has_ended


def _read_session(messages: dict[int, bytes]) -> TlsSession | None:
    if _SERVER_HELLO not in messages or not messages.keys() & {_CERTIFICATE, _SERVER_HELLO_DONE}:
        return None
    rest, chain = messages.get(_CERTIFICATE, b"")[3:], list[bytes]()
    while size := int.from_bytes(rest[:3]):
        chain.append(rest[3 : 3 + size])
        rest = rest[3 + size :]
    version = _VERSIONS.get(int.from_bytes(messages[_SERVER_HELLO][:2]))
    return TlsSession(version, None, chain[0] if chain else None, tuple(chain[1:]))
