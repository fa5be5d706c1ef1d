"""The lab's TCP services: a minimal HTTP/1.1 server, and services that only send a greeting."""

import asyncio
import base64
import ssl
from asyncio import StreamReader, StreamWriter
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from email.utils import formatdate
from functools import partial
from http import HTTPStatus

import structlog

from runlane.local.lab.content import LabResponse, Origin, render_response
from runlane.local.lab.model import Banner, Listener, WebConfig

log = structlog.get_logger(__name__)

Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
_TLS_TIMEOUT_S = 5.0

_IDLE_S = 10.0
_HEAD_LIMIT_BYTES = 16_384
_BODY_LIMIT_BYTES = 65_536


class TcpServer:
    """A listener that runs `serve` in one task per connection. Client errors affect only that task."""

    def __init__(self, serve: Serve, latency_s: float = 0.0, tls: ssl.SSLContext | None = None) -> None:
        self._serve = serve
        self._latency_s = latency_s
        self._tls = tls
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def open(self, address: str, port: int) -> int:
        """Start listening and return the port. Port 0 selects a free one."""
        timeout_s = None if self._tls is None else _TLS_TIMEOUT_S
        self._server = await asyncio.start_server(
            self._accept,
            address,
            port,
            ssl=self._tls,
            ssl_handshake_timeout=timeout_s,
            ssl_shutdown_timeout=timeout_s,
        )
        bound: int = self._server.sockets[0].getsockname()[1]
        return bound

    async def close(self) -> None:
        """Stop listening and close all connections. Idempotent."""
        if self._server is not None:
            self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._server is not None:
            await self._server.wait_closed()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._server is None or not self._server.is_serving():
            writer.transport.abort()  # Accepted during shutdown, so nothing else would close it.
            return
        task = asyncio.create_task(self._run(reader, writer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: _abort(writer))  # The task may never start.

    async def _run(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await asyncio.sleep(self._latency_s)
            await self._serve(reader, writer)
            writer.close()
            await writer.wait_closed()
        except (OSError, TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
            log.debug("lab_connection_broken", reason=repr(error))


def _abort(writer: asyncio.StreamWriter) -> None:
    with suppress(AttributeError):  # asyncio raises this for some connections that it has already closed.
        writer.transport.abort()


class _BadRequestError(Exception):
    """The request is not valid HTTP/1.x."""


@dataclass(frozen=True, slots=True)
class _Request:
    method: str
    target: str
    host: str
    login: tuple[str, str] | None


def create_server(
    listener: Listener, hits: Counter[str], latency_s: float, tls: ssl.SSLContext | None
) -> TcpServer:
    """Create the server for one port of the lab, without starting it.

    Its HTTP requests are counted by host name in `hits`.
    """
    match listener.service:
        case Banner() as banner:
            return TcpServer(partial(_serve_banner, banner), latency_s, tls)
        case WebConfig() as web:
            scheme = "https" if tls is not None else "http"
            return TcpServer(partial(_serve_http, web, scheme, listener.port, hits), latency_s, tls)


async def _serve_banner(banner: Banner, reader: StreamReader, writer: StreamWriter) -> None:
    """Serve one connection: send a fixed greeting, wait for any input, then send a fixed reply."""
    if banner.greeting is not None:
        writer.write(f"{banner.greeting}\r\n".encode())
        await writer.drain()
    async with asyncio.timeout(_IDLE_S):
        received = await reader.read(_HEAD_LIMIT_BYTES)
    if received and banner.reply is not None:
        writer.write(f"{banner.reply}\r\n".encode())
        await writer.drain()


async def _serve_http(
    web: WebConfig, scheme: str, port: int, hits: Counter[str], reader: StreamReader, writer: StreamWriter
) -> None:
    """Answer one HTTP request. Connections are not reused, so a simulated delay applies to every request."""
    try:
        async with asyncio.timeout(_IDLE_S):
            request = await _read_request(reader)
    except _BadRequestError:
        writer.write(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        await writer.drain()
        return
    hits[request.host] += 1
    await asyncio.sleep(web.site_for(request.host).delay_ms / 1000)
    origin = Origin(scheme, request.host, port)
    reply = render_response(web, origin, request.target, request.login)
    writer.write(_encode(reply, with_body=request.method != "HEAD"))
    await writer.drain()


async def _read_request(reader: StreamReader) -> _Request:
    first = await reader.readexactly(1)
    if not first.isalpha():
        # A TLS ClientHello may contain no line break, and waiting for one would stall the scanner.
        raise _BadRequestError
    head = first + await reader.readuntil(b"\r\n")
    # Like nginx, reject another protocol's command without waiting for headers.
    words = head.decode("latin-1").split(" ")
    if len(words) != 3 or not words[1].startswith("/") or not words[2].startswith("HTTP/1."):
        raise _BadRequestError
    while not head.endswith(b"\r\n\r\n"):
        head += await reader.readuntil(b"\r\n")
        if len(head) > _HEAD_LIMIT_BYTES:
            raise _BadRequestError
    lines = head.decode("latin-1").split("\r\n")[1:]
    fields = {
        name.strip().lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)
    }
    if "host" not in fields:
        raise _BadRequestError
    await reader.readexactly(_body_size(fields))
    host = fields["host"].rpartition(":")[0] or fields["host"]
    return _Request(words[0], words[1], host, _read_login(fields.get("authorization", "")))


def _read_login(text: str) -> tuple[str, str] | None:
    scheme, _, encoded = text.partition(" ")
    if scheme.lower() != "basic":
        return None
    try:
        name, _, password = base64.b64decode(encoded.strip(), validate=True).decode().partition(":")
    except ValueError as error:
        raise _BadRequestError from error
    return name, password


def _body_size(fields: dict[str, str]) -> int:
    """Return a request's Content-Length, or raise `_BadRequestError` if it is invalid or too large.

    The caller must read the body, because closing a connection with unread data would reset it.
    """
    text = fields.get("content-length", "0")
    if not text.isdecimal() or int(text) > _BODY_LIMIT_BYTES:
        raise _BadRequestError
    return int(text)


def _encode(reply: LabResponse, *, with_body: bool) -> bytes:
    reason = HTTPStatus(reply.status).phrase
    fields = {**reply.headers, "Content-Length": str(len(reply.body)), "Connection": "close"}
    fields["Date"] = formatdate(usegmt=True)
    head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
    return f"HTTP/1.1 {reply.status} {reason}\r\n{head}\r\n".encode() + (reply.body if with_body else b"")
