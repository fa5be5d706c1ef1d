"""A loopback TCP relay that simulates network partitions."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Final, Self

from tests.support.tcp import abort, serve_tcp

_CHUNK: Final = 65_536


class Link:
    """A relay that, while cut, passes no data but keeps its connections open."""

    def __init__(self, host: str, port: int) -> None:
        self._server = (host, port)
        self._passing = asyncio.Event()
        self._passing.set()
        self._writers: set[asyncio.StreamWriter] = set()
        self._dropped: set[asyncio.StreamWriter] = set()
        self.port = 0

    @classmethod
    @asynccontextmanager
    async def to(cls, host: str, port: int) -> AsyncIterator[Self]:
        """Open a relay to a server. Clients connect to the relay's `port`."""
        link = cls(host, port)
        async with serve_tcp(link._relay) as link.port:
            try:
                yield link
            finally:
                link.restore()

    def cut(self) -> None:
        self._passing.clear()

    def drop_silently(self) -> None:
        """Discard all further data of the existing connections without closing them. New ones work."""
        self._dropped |= self._writers

    def redirect(self, port: int) -> None:
        """Send new connections to another port, as a changed DNS record would."""
        self._server = (self._server[0], port)

    def restore(self) -> None:
        """Accept new connections again and abort the existing ones."""
        for writer in self._writers:
            abort(writer)
        self._passing.set()

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with self._track(writer):
            await self._passing.wait()
            upstream_reader, upstream_writer = await asyncio.open_connection(*self._server)
            with self._track(upstream_writer):
                await asyncio.gather(self._copy(reader, upstream_writer), self._copy(upstream_reader, writer))

    @contextmanager
    def _track(self, writer: asyncio.StreamWriter) -> Iterator[None]:
        self._writers.add(writer)
        try:
            yield
        finally:
            self._writers.discard(writer)
            writer.close()

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(_CHUNK):
                await self._passing.wait()
                if writer not in self._dropped:
                    writer.write(data)
                    await writer.drain()
        await self._passing.wait()
        if writer not in self._dropped:
            writer.close()
