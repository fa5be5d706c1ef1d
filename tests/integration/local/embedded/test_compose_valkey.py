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
from runlane.local.embedded.valkey import DAMAGE
from tests.support.paths import ROOT
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]


COMMAND = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"]["valkey"]["command"]


async def start(folder: Path, *extra: str) -> asyncio.subprocess.Process:
    shell = [each.replace("$$", "$") for each in COMMAND[:3]]
    program = from_wheel_or_system("valkey", os.environ).path
    options = ("--port", "0", "--unixsocket", "socket", *COMMAND[5:], *extra)
    return await asyncio.create_subprocess_exec(*shell, program, *options, cwd=folder, start_new_session=True)


async def count_start(folder: Path) -> int:
    """Start and stop the server, and return the number of starts that its data remembers."""
    server = await start(folder)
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


def find_file(folder: Path, pattern: str) -> Path:
    (path,) = folder.glob(f"appendonlydir/{pattern}")
    return path


@pytest.fixture
async def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data of a server that has started once."""
    path = tmp_path_factory.mktemp("valkey")
    assert await count_start(path) == 1
    return path


@pytest.mark.parametrize("pattern", ["*.incr.aof", "*.base.rdb", "*.manifest"])
@pytest.mark.parametrize("damage", ["zeroed", "overwritten"])
async def test_damaged_files_are_deleted(folder: Path, pattern: str, damage: str) -> None:
    path = find_file(folder, pattern)
    path.write_bytes(path.read_bytes()[:20] + bytes(512) if damage == "zeroed" else b"?" * 512)

    assert await count_start(folder) == 1


@pytest.mark.parametrize("pattern", ["*.incr.aof", "*.base.rdb"])
async def test_files_with_one_wrong_letter_are_deleted(folder: Path, pattern: str) -> None:
    path = find_file(folder, pattern)
    path.write_bytes(path.read_bytes().replace(b"INCRBY", b"INCRBX").replace(b"ctime", b"xtime"))

    assert await count_start(folder) == 1


@pytest.mark.parametrize("pattern", ["*.incr.aof", "*.base.rdb"])
async def test_incomplete_set_of_files_is_deleted(folder: Path, pattern: str) -> None:
    find_file(folder, pattern).unlink()

    assert await count_start(folder) == 1


@pytest.mark.parametrize("option", ["--unknown setting", "--unixsocket missing/socket"])
async def test_files_are_kept_after_another_failure(folder: Path, option: str) -> None:
    server = await start(folder, *option.split())

    assert await server.wait() == 1
    assert await count_start(folder) == 2


async def test_files_are_kept_if_one_cannot_be_opened(folder: Path) -> None:
    path = find_file(folder, "*.incr.aof")
    saved = path.rename(folder / "saved")
    path.symlink_to(path)  # Unlike a file mode, this also stops root.

    assert await (await start(folder)).wait() == 1
    saved.replace(path)
    assert await count_start(folder) == 2


def test_embedded_server_recognizes_the_same_damage() -> None:
    assert f"damage='{DAMAGE.decode()}'" in COMMAND[2]
