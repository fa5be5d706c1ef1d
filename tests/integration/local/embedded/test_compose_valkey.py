"""The command of Compose's Valkey, run without a container."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path

import pytest
import yaml
from redis.asyncio import Redis
from redis.exceptions import RedisError

from runlane.local.embedded.binaries import from_wheel_or_system
from tests.support.paths import ROOT
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def count_start(folder: Path) -> int:
    """Start and stop the server, and return the number of starts that its data remembers."""
    command = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"]["valkey"]["command"]
    shell = [each.replace("$$", "$") for each in command[:3]]
    options = ("--port", "0", "--unixsocket", "socket", *command[5:])
    server = await asyncio.create_subprocess_exec(
        *shell, from_wheel_or_system("valkey", os.environ).path, *options, cwd=folder
    )

    counts: list[int] = []

    async def increment() -> list[int]:
        with suppress(RedisError):
            async with Redis(unix_socket_path=str(folder / "socket")) as client:
                counts.append(await client.incr("starts"))
        return counts

    try:
        await until(increment)
        return counts[0]
    finally:
        server.terminate()
        assert await server.wait() == 0


async def test_files_are_deleted_only_if_they_are_damaged(tmp_path_factory: pytest.TempPathFactory) -> None:
    folder = tmp_path_factory.mktemp("valkey")
    assert [await count_start(folder) for _ in range(2)] == [1, 2]

    (path,) = folder.glob("appendonlydir/*.incr.aof")
    path.write_bytes(path.read_bytes() + bytes(512))

    assert await count_start(folder) == 1
