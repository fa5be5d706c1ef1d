"""A frozen process is replaced, and a process that is idle, busy or recovering is not."""

import os
import signal
import sys
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import psutil
import pytest

from runlane.core.processes import python_argv
from runlane.local.embedded import liveness
from runlane.local.embedded.liveness import MAX_IDLE_CHECKS, MAX_MISSED_KEEPALIVES, LivenessWatch, Silence
from runlane.local.embedded.process_monitor import ProcessState
from runlane.local.embedded.processes import ProcessSpec
from runlane.local.embedded.supervisor import SERVERS, Stack
from tests.support.servers.partial_stack import with_servers
from tests.support.waiting import is_process_alive, until

pytestmark = [pytest.mark.integration, pytest.mark.skipif(not psutil.LINUX, reason="Reads thread states.")]

SPINNER = "while True: pass"
STUCK_LOOP = """
import asyncio
from runlane.core.keepalives import send_keepalives

async def main():
    send_keepalives()
    while True:
        pass

asyncio.run(main())
"""
PARENT = "import os, signal; os.fork() or os.setsid(); signal.pause()"
BUSY_PARENT = "import os, signal\nos.fork() or signal.pause()\nwhile True: pass"


@pytest.fixture
async def stack(tmp_path: Path) -> AsyncIterator[Stack]:
    async with Stack.open(tmp_path, with_servers()) as running:
        yield running


async def start(stack: Stack, code: str) -> int:
    return await stack.start_process(ProcessSpec("program", (sys.executable, "-c", code)))


async def freeze(*pids: int) -> None:
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
        await until(partial(is_at_rest, pid))


def is_at_rest(pid: int) -> bool:
    threads = (psutil.Process(each.id) for each in psutil.Process(pid).threads())
    return all(each.status() == psutil.STATUS_STOPPED for each in threads)


async def check_until_killed(stack: Stack, pid: int) -> None:
    watch = LivenessWatch(stack.list_watched)

    async def is_killed() -> bool:
        await watch.check()
        return not is_process_alive(pid)

    await until(is_killed)


async def check_often(stack: Stack, times: int = 2 * MAX_MISSED_KEEPALIVES) -> None:
    watch = LivenessWatch(stack.list_watched)
    for _ in range(times):
        await watch.check()


async def test_frozen_process_is_replaced_together_with_its_frozen_child(stack: Stack) -> None:
    pid = await start(stack, PARENT)
    await until(psutil.Process(pid).children)
    (child,) = psutil.Process(pid).children()
    await freeze(pid, child.pid)

    await check_until_killed(stack, pid)

    await until(lambda: not is_process_alive(child.pid))
    successor = await stack.wait_for_restart("program", pid)
    await until(psutil.Process(successor).children)
    psutil.Process(successor).children()[0].kill()


@pytest.mark.parametrize(("title", "is_killed"), [("runlane_sdk.runner", True), ("ffmpeg", False)])
async def test_stopped_helper_of_a_live_process_is_killed_but_not_a_users_program(
    stack: Stack, title: str, is_killed: bool
) -> None:
    pid = await stack.start_process(ProcessSpec("program", (sys.executable, "-c", BUSY_PARENT, title)))
    await until(psutil.Process(pid).children)
    (child,) = psutil.Process(pid).children()
    await freeze(child.pid)

    await check_often(stack, MAX_IDLE_CHECKS + 2)

    if is_killed:
        await until(lambda: not is_process_alive(child.pid))
    else:
        assert is_at_rest(child.pid)
        child.kill()
    assert await count_restarts_once_it_runs(stack, pid) == 0


async def test_busy_process_and_short_freeze_are_left_alone(stack: Stack) -> None:
    pid = await start(stack, SPINNER)

    await check_often(stack)
    await freeze(pid)
    await check_often(stack, MAX_IDLE_CHECKS)

    assert await count_restarts_once_it_runs(stack, pid) == 0


async def count_restarts_once_it_runs(stack: Stack, pid: int) -> int:
    """Wait until the program computes again, which shows that no SIGKILL is on its way."""
    os.kill(pid, signal.SIGCONT)
    before = sum(psutil.Process(pid).cpu_times())
    await until(lambda: sum(psutil.Process(pid).cpu_times()) > before + 0.05)
    return stack.status()[-1].restarts


async def test_process_whose_event_loop_is_stuck_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(liveness, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(liveness, "MAX_IDLE_CHECKS", sys.maxsize)
    async with Stack.open(tmp_path, with_servers(), replaces_frozen=True) as stack:
        await start(stack, STUCK_LOOP)

        await until(lambda: stack.status()[-1].restarts)


def test_one_late_keepalive_ends_a_silence() -> None:
    silence = Silence()
    for _ in range(2):
        silence = silence.after_check(None, has_keepalive=True)
        for _ in range(MAX_MISSED_KEEPALIVES - 1):
            silence = silence.after_check(None, has_keepalive=False)
        assert not silence.is_frozen
    assert silence.after_check(None, has_keepalive=False).is_frozen


async def test_frozen_fork_server_is_killed_without_the_processes_that_it_forked(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(f"if __name__ == '__main__':\n    {SPINNER}")
    env = with_servers() | {"PYTHONPATH": f"{tmp_path}:{os.environ.get('PYTHONPATH', '')}"}
    async with Stack.open(tmp_path / "state", env, preload=["program"]) as stack:
        pid = await stack.start_process(ProcessSpec("program", python_argv("program")))
        server = psutil.Process(pid).ppid()
        assert server != os.getpid()
        await check_often(stack)
        await freeze(server)

        await check_until_killed(stack, server)

        assert await count_restarts_once_it_runs(stack, pid) == 0
        assert await stack.wait_for_restart("program", stack.kill("program")) != pid


@pytest.mark.slow
async def test_idle_servers_stay_and_a_frozen_one_is_replaced(tmp_path: Path) -> None:
    async with Stack.open(tmp_path, with_servers(*SERVERS)) as stack:
        await stack.start_temporal_ui()
        await check_often(stack, 3 * MAX_IDLE_CHECKS)
        await freeze(pid := stack.pid("postgres"))

        await check_until_killed(stack, pid)

        await stack.wait_for_restart("postgres", pid)
        assert {each.name: each.restarts for each in stack.status() if each.restarts} == {"postgres": 1}


@pytest.mark.slow
async def test_postgres_in_recovery_is_left_alone(tmp_path: Path) -> None:
    async with Stack.open(tmp_path, with_servers("postgres")) as stack:
        # A standby without a primary stays in recovery, and refuses every connection.
        (tmp_path / "postgres/data/postgresql.auto.conf").write_text("hot_standby = off\n")
        (tmp_path / "postgres/data/standby.signal").touch()
        stack.kill("postgres")
        await until(lambda: "entering standby mode" in stack.log_path("postgres").read_text())
        before = stack.status()[-1]

        await check_often(stack)

        assert (stack.status()[-1], before.state) == (before, ProcessState.STARTING)
