"""Servers beside the stack's own that speak the protocol of Redis, for the tests of the bus."""

import asyncio
import shutil
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from redis.exceptions import RedisError

from runlane.bus import stream
from tests.support.waiting import until

EMBEDDED = "embedded"
INSTALLED = "redis-server"
"""The server of the system, as Debian 12 has it in version 7.0."""


class Server:
    """One that nobody keeps alive: once killed it is away until it is started again, at the same `url`."""

    def __init__(self, program: str, folder: Path, *options: str) -> None:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        self.url = f"redis://127.0.0.1:{port}"
        self._argv = [program, "--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder)]
        self._argv += ["--save", "", *options]
        self._process: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        """Returns when it answers."""
        self._process = await asyncio.create_subprocess_exec(
            *self._argv, stdout=asyncio.subprocess.DEVNULL, start_new_session=True
        )
        await until(self._is_answering)

    async def _is_answering(self) -> bool:
        try:
            async with stream.connect(self.url) as client:
                return bool(await client.ping())
        except (OSError, RedisError):
            return False

    async def kill(self) -> None:
        """Ends it as a crash would; returns when it is gone."""
        if self._process and self._process.returncode is None:
            self._process.kill()
            await self._process.wait()


def installed_server() -> str | None:
    """Path of the system's server, None if there is none."""
    return shutil.which(INSTALLED)


@asynccontextmanager
async def run_server(program: str, folder: Path, *options: str) -> AsyncIterator[Server]:
    """Runs one for the length of the block."""
    server = Server(program, folder, *options)
    try:
        await server.start()
        yield server
    finally:
        await server.kill()
