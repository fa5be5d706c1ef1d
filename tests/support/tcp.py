"""TCP servers and proxies that leave no connection open.

A leaked connection raises `ResourceWarning` when it is collected, which fails whichever test runs then.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from functools import partial

_CHUNK = 65_536
_LINE_LIMIT_BYTES = 1 << 20

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[object]]


@asynccontextmanager
async def serve_tcp(
    handler: Handler, *, host: str = "127.0.0.1", port: int = 0, tls: ssl.SSLContext | None = None
) -> AsyncIterator[int]:
    """Serve TCP, ignoring broken connections, and yield the port. Port 0 selects a free one.

    A connection is closed when its handler returns. At the end of the block, the remaining handlers are
    cancelled and their connections aborted.
    """
    connections: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
    is_stopping = False

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(EOFError, OSError):
            try:
                await handler(reader, writer)
            finally:
                _close(writer)
            await writer.wait_closed()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if is_stopping:
            writer.transport.abort()
            return
        task = asyncio.create_task(serve(reader, writer))
        connections[task] = writer
        task.add_done_callback(forget)

    def forget(task: asyncio.Task[None]) -> None:
        writer = connections.pop(task)
        if task.cancelled():
            abort(writer)

    server = await asyncio.start_server(accept, host, port, ssl=tls, limit=_LINE_LIMIT_BYTES)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        is_stopping = True
        server.close()
        for task in connections:
            task.cancel()
        await asyncio.gather(*connections, return_exceptions=True)


@asynccontextmanager
async def serve_proxy(
    host: str, target_port: int, *, port: int = 0, tls: ssl.SSLContext | None = None
) -> AsyncIterator[int]:
    """Forward a loopback port to a server and yield the port."""
    async with serve_tcp(partial(forward, host=host, port=target_port), port=port, tls=tls) as bound:
        yield bound


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, host: str, port: int) -> None:
    """Relay a connection until both sides close it. Raise `OSError` if the server is unreachable."""
    inner_reader, inner_writer = await asyncio.open_connection(host, port)
    with closing(inner_writer):
        await asyncio.gather(pipe(reader, inner_writer), pipe(inner_reader, writer))


async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(_CHUNK):
            writer.write(data)
            await writer.drain()
    _close(writer)


def _close(writer: asyncio.StreamWriter) -> None:
    if not writer.is_closing():  # asyncio cannot abort a TLS connection that was closed twice.
        writer.close()


def abort(writer: asyncio.StreamWriter) -> None:
    """Close a connection at once, unless it is already closed."""
    with suppress(AttributeError):  # asyncio raises this for some connections that it has already closed.
        writer.transport.abort()
