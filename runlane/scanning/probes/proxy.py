"""A loopback SOCKS5 proxy that limits another program to the hosts that its scan job may contact.

Source: RFC 1928. Only CONNECT is supported, and without authentication because Chromium offers none.
"""

import asyncio
import socket
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, Self

from runlane.core.hosts import normalize_host
from runlane.scanning.probes.egress import CONNECT_TIMEOUT_S, Egress, Scope
from runlane.scanning.probes.job import EgressDenied
from runlane.scanning.probes.resolver import DnsLookupError

MAX_CONNECTIONS: Final = 256
"""Concurrent tunnels. Further clients wait."""

_MAX_REPORTED: Final = 1_000
_HANDSHAKE_TIMEOUT_S: Final = 30.0
_CHUNK_BYTES: Final = 65_536
_VERSION, _CONNECT = 5, 1
_IPV4, _NAME, _IPV6 = 1, 3, 4
_SUCCEEDED, _NOT_ALLOWED, _UNREACHABLE, _REFUSED = 0, 2, 4, 5


class EgressProxy:
    """A SOCKS5 proxy that connects only to the hosts and ports that a scan job may contact.

    It also allows connections to `dns_server`, for programs that send DNS queries through the proxy. Leaving
    the `async with` block closes all connections.
    """

    def __init__(
        self,
        egress: Egress,
        addresses: Mapping[str, str],
        domain: str | None = None,
        *,
        dns_server: tuple[str, int] | None = None,
    ) -> None:
        self._dns_server = dns_server
        self._egress = egress
        self._scope = Scope(egress, addresses, domain)
        self._slots = asyncio.Semaphore(MAX_CONNECTIONS)
        self._clients: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
        self.blocked: dict[str, str] = {}
        """The reason for each `host:port` that the policy forbade."""
        self.failed: dict[str, str] = {}
        """The error for each `host:port` that could not be reached."""

    @property
    def url(self) -> str:
        return f"socks5://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        self._server.close()
        for task, writer in self._clients.items():
            task.cancel()
            writer.transport.abort()
        await asyncio.gather(*self._clients, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not self._server.is_serving():
            writer.close()
            return
        task = asyncio.create_task(self._serve(reader, writer))
        self._clients[task] = writer
        task.add_done_callback(lambda done: self._clients.pop(done).close())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, EOFError, ValueError):  # The client left or does not speak SOCKS5.
            async with asyncio.timeout(_HANDSHAKE_TIMEOUT_S):
                host, port = await _read_request(reader, writer)
            async with self._slots:
                code, sock = await self._connect(host, port)
                writer.write(bytes([_VERSION, code, 0, _IPV4]) + bytes(6))
                if sock is not None:
                    await _tunnel(reader, writer, sock)

    async def _connect(self, host: str, port: int) -> tuple[int, socket.socket | None]:
        try:
            if (host, port) == self._dns_server:
                return _SUCCEEDED, await asyncio.to_thread(
                    socket.create_connection, (host, port), CONNECT_TIMEOUT_S
                )
            return _SUCCEEDED, await self._egress.connect(await self._scope.resolve(host, port), port)
        except (EgressDenied, DnsLookupError, OSError) as error:
            is_denied = isinstance(error, EgressDenied)
            reasons = self.blocked if is_denied else self.failed
            if len(reasons) < _MAX_REPORTED:
                reasons[f"{host}:{port}"] = str(error) or "The connection timed out."
            if is_denied:
                return _NOT_ALLOWED, None
            return _REFUSED if isinstance(error, ConnectionRefusedError) else _UNREACHABLE, None


async def _read_request(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> tuple[str, int]:
    version, method_count = await reader.readexactly(2)
    if version != _VERSION:
        raise ValueError(f"Unsupported SOCKS version {version}. The proxy supports only version {_VERSION}.")
    await reader.readexactly(method_count)
    writer.write(bytes([_VERSION, 0]))
    _, command, _, kind = await reader.readexactly(4)
    if command != _CONNECT or kind not in (_IPV4, _NAME, _IPV6):
        raise ValueError(
            f"Unsupported SOCKS request (command {command}, address type {kind}). "
            "The proxy supports only CONNECT to an IP address or a host name."
        )
    if kind == _NAME:
        host = (await reader.readexactly(ord(await reader.readexactly(1)))).decode().strip("[]")
    else:
        host = str(ip_address(await reader.readexactly(4 if kind == _IPV4 else 16)))
    return normalize_host(host), int.from_bytes(await reader.readexactly(2))


async def _tunnel(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, sock: socket.socket) -> None:
    """Relay data in both directions, and close both sides as soon as one closes.

    Otherwise a silent server could keep half-closed tunnels open until the proxy is at its connection limit.
    """
    remote_reader, remote_writer = await asyncio.open_connection(sock=sock)
    relays = [
        asyncio.create_task(_relay(reader, remote_writer)),
        asyncio.create_task(_relay(remote_reader, writer)),
    ]
    try:
        await asyncio.wait(relays, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for relay in relays:
            relay.cancel()
        remote_writer.transport.abort()


async def _relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while (data := await reader.read(_CHUNK_BYTES)) and not writer.is_closing():
            writer.write(data)
            await writer.drain()
