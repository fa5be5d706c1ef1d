"""A proxy for the engine's socket that simulates outages."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path


class Door:
    def __init__(self, engine: str) -> None:
        self._engine = engine
        self._writers: set[asyncio.StreamWriter] = set()
        self._is_open = True

    def shut(self) -> None:
        """Abort current connections and refuse new ones."""
        self._is_open = False
        for writer in self._writers:
            writer.transport.abort()

    def open(self) -> None:
        self._is_open = True

    async def take(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not self._is_open:
            writer.transport.abort()
            return
        their_reader, their_writer = await asyncio.open_unix_connection(self._engine)
        both = {writer, their_writer}
        self._writers |= both
        try:
            await asyncio.gather(_pass(reader, their_writer), _pass(their_reader, writer))
        finally:
            self._writers -= both
            for each in both:
                each.transport.abort()


async def _pass(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(65_536):
            writer.write(data)
            await writer.drain()
        writer.write_eof()


@asynccontextmanager
async def door_to(engine: str, folder: Path) -> AsyncIterator[tuple[Door, str]]:
    """Yield a proxy and its URL."""
    door = Door(engine.removeprefix("unix://"))
    path = folder / "proxy.sock"
    async with await asyncio.start_unix_server(door.take, path):
        yield door, f"unix://{path}"
        door.shut()
