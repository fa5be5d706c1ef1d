"""Additional Redis-compatible servers for the event bridge tests."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from redis.exceptions import RedisError

from runlane.bridge.bus import stream
from tests.support.ports import free_port
from tests.support.waiting import until

EMBEDDED = "embedded"
INSTALLED = "redis-server"
"""The system's server, which is version 7.0 on Debian 12."""


class RedisServer:
    """An unsupervised server. Once killed, it stays down until it is restarted at the same URL."""

    def __init__(self, program: str, folder: Path, *options: str) -> None:
        port = free_port()
        self.url = f"redis://127.0.0.1:{port}"
        self._argv = [program, "--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder)]
        self._argv += ["--save", "", *options]
        self._process: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        """Start the server and wait until it responds."""
        self._process = await asyncio.create_subprocess_exec(
            *self._argv, stdout=asyncio.subprocess.DEVNULL, start_new_session=True
        )
        await until(self._is_ready)

    async def _is_ready(self) -> bool:
        try:
            async with stream.connect(self.url) as client:
                return bool(await client.ping())
        except OSError, RedisError:
            return False

    async def kill(self) -> None:
        """Kill the server and wait for it to exit."""
        if self._process and self._process.returncode is None:
            self._process.kill()
            await self._process.wait()


def installed_server() -> str | None:
    """Return the path of the system's Redis server, if there is one."""
    return shutil.which(INSTALLED)


@asynccontextmanager
async def run_server(program: str, folder: Path, *options: str) -> AsyncIterator[RedisServer]:
    server = RedisServer(program, folder, *options)
    try:
        await server.start()
        yield server
    finally:
        await server.kill()
