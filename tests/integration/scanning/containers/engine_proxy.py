"""A proxy for the engine's socket that simulates outages."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path


class EngineProxy:
    def __init__(self, engine: str) -> None:
        self._engine = engine
        self._writers: set[asyncio.StreamWriter] = set()
        self._is_open = True

    def disconnect(self) -> None:
        """Abort current connections and refuse new ones."""
        self._is_open = False
        for writer in self._writers:
            writer.transport.abort()

    def reconnect(self) -> None:
        self._is_open = True

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not self._is_open:
            writer.transport.abort()
            return
        engine_reader, engine_writer = await asyncio.open_unix_connection(self._engine)
        both = {writer, engine_writer}
        self._writers |= both
        try:
            await asyncio.gather(_forward(reader, engine_writer), _forward(engine_reader, writer))
        finally:
            self._writers -= both
            for stream in both:
                stream.transport.abort()


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(65_536):
            writer.write(data)
            await writer.drain()
        writer.write_eof()


@asynccontextmanager
async def serve_engine_proxy(engine: str, folder: Path) -> AsyncIterator[tuple[EngineProxy, str]]:
    """Yield a proxy and its URL."""
    proxy = EngineProxy(engine.removeprefix("unix://"))
    path = folder / "proxy.sock"
    async with await asyncio.start_unix_server(proxy.handle, path):
        yield proxy, f"unix://{path}"
        proxy.disconnect()
