"""Processes started by the fork server behave like executed ones."""

import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path

import psutil
import pytest
import pytest_asyncio

from runlane.core.processes import python_argv
from runlane.local.embedded.errors import StackError
from runlane.local.embedded.fork_server import ForkServer
from runlane.local.embedded.processes import ProcessSpec, RunningProcess, launch
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="The fork server is used only on Linux.")

PROGRAM = """
import os, signal, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
print(sys.argv[1:], os.environ.get("SECRET"), os.getsid(0) == os.getpid(), repr(sys.stdin.read()))
signal.pause()
"""


@pytest_asyncio.fixture
async def server(tmp_path: Path) -> AsyncIterator[ForkServer]:
    (tmp_path / "program").mkdir()
    (tmp_path / "program/__main__.py").write_text(PROGRAM)
    env = {"PYTHONPATH": str(tmp_path)}
    async with aclosing(ForkServer.start(["program"], env, tmp_path / "server.log")) as started:
        assert await started.can_run(python_argv("program"), env)
        yield started


async def start(server: ForkServer, log: Path, **env: str) -> RunningProcess:
    def has_printed() -> bool:
        return log.read_text().endswith("\n")

    process = launch(ProcessSpec("program", python_argv("program", log.name), env), log, server)
    await until(has_printed)
    return process


async def test_each_process_has_its_own_arguments_environment_and_exit_code(
    server: ForkServer, tmp_path: Path
) -> None:
    first = await start(server, tmp_path / "first", SECRET="only mine")
    second = await start(server, tmp_path / "second")
    descriptors = psutil.Process(second.pid).num_fds()
    title = " ".join(psutil.Process(second.pid).cmdline())

    assert [await first.stop(signal.SIGTERM, 60), await second.stop(signal.SIGKILL, 60)] == [3, -9]
    assert (tmp_path / "first").read_text() == "['first'] only mine True ''\n"
    assert (tmp_path / "second").read_text() == "['second'] None True ''\n"
    assert descriptors == 3
    assert "program second" in title


async def test_processes_outlive_the_server_and_new_ones_are_executed(
    server: ForkServer, tmp_path: Path
) -> None:
    async def declines() -> bool:
        return not await server.can_run(python_argv("program"), {"PYTHONPATH": str(tmp_path)})

    process = await start(server, tmp_path / "log")

    os.kill(server.pid, signal.SIGKILL)
    await until(declines)

    assert process.exit_code() is None
    assert await process.stop(signal.SIGKILL, 60) == -1


async def test_other_programs_and_interpreter_settings_are_declined(
    server: ForkServer, tmp_path: Path
) -> None:
    assert not await server.can_run(python_argv("other"), {"PYTHONPATH": str(tmp_path)})
    assert not await server.can_run(python_argv("program"), {"PYTHONPATH": "elsewhere"})


async def test_process_that_cannot_be_set_up_is_reported(server: ForkServer, tmp_path: Path) -> None:
    spec = ProcessSpec("program", python_argv("program"), cwd=tmp_path / "missing")

    with pytest.raises(StackError, match="Cannot start program"):
        launch(spec, tmp_path / "log", server)
