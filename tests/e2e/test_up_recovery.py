"""`runlane up` recovers from a full disk and a frozen process, and leaves nothing behind."""

import json
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest

from runlane.local.embedded.state import StackState, lock_holder
from tests.e2e.commands import find_processes, run_command
from tests.support.disks import fill, small_disk
from tests.support.waiting import is_process_alive, until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.skipif(not psutil.LINUX, reason="Needs tmpfs.")]

LIMIT_S = 300
APPLICATION = """
from runlane_sdk import Workflow

quick = Workflow("quick")

@quick.step
def greet() -> str: return "Hello"
"""


@pytest.fixture
async def folder(tmp_path: Path) -> AsyncIterator[Path]:
    """The state directory of a running installation, on a disk of its own."""
    (tmp_path / "shop.py").write_text(APPLICATION)
    with small_disk(tmp_path / "disk", 400) as disk:
        try:
            await succeed(disk / "state", "up", "--detach", "--app", "shop", "--app-dir", str(tmp_path))
            yield disk / "state"
        finally:
            await succeed(disk / "state", "down")
        await until(lambda: not find_processes(disk / "state"))


async def succeed(folder: Path, *arguments: str) -> None:
    result = await run_command(folder, *arguments)
    assert result.code == 0, result.out + result.err


async def run_workflow(folder: Path) -> None:
    async def is_up() -> bool:
        return (await run_command(folder, "run", "list")).code == 0

    await until(is_up, LIMIT_S, poll_s=1)
    await succeed(folder, "run", "start", "quick", "--watch")


def get_pid(folder: Path, name: str) -> int:
    return StackState.load(folder).processes[name].pid


def get_supervisor(folder: Path) -> int:
    holder = lock_holder(folder)
    assert holder is not None
    return holder.pid


async def crash(folder: Path, name: str) -> None:
    os.kill(pid := get_pid(folder, name), signal.SIGKILL)
    await until(lambda: get_pid(folder, name) != pid)


async def diagnose(folder: Path) -> dict[str, str]:
    checks = json.loads((await run_command(folder, "doctor", "--json")).out)
    return {each["name"]: each["detail"] for each in checks if each["level"] == "fail"}


async def test_up_survives_a_full_disk_and_down_needs_neither_space_nor_the_supervisor(folder: Path) -> None:
    supervisor = get_supervisor(folder)
    with (folder / "logs/up.log").open("ab") as log:  # The next line needs a new block.
        log.write(b"\n" * (-log.tell() % os.sysconf("SC_PAGE_SIZE")))
    filler = fill(folder.parent)
    for name in ("services", "work"):
        await crash(folder, name)
    filler.unlink()

    await run_workflow(folder)
    assert get_supervisor(folder) == supervisor

    fill(folder.parent)
    await crash(folder, "services")
    os.kill(supervisor, signal.SIGKILL)
    await until(lambda: not is_process_alive(supervisor))
    assert "has ended" in (await diagnose(folder))["supervisor"]

    await succeed(folder, "down")
    await until(lambda: not find_processes(folder))
    fill(folder.parent)
    refused = await run_command(folder, "up")
    assert "The disk is full" in refused.err
    assert "Traceback" not in refused.err


async def test_frozen_services_are_replaced_and_doctor_says_so(folder: Path) -> None:
    before = StackState.load(folder).processes
    os.kill(supervisor := get_supervisor(folder), signal.SIGSTOP)  # So that the doctor is not too late.
    os.kill(frozen := before["services"].pid, signal.SIGSTOP)
    failures: dict[str, str] = {}

    async def is_noticed() -> bool:
        failures.update(await diagnose(folder))
        return "lanes" in failures

    await until(is_noticed, LIMIT_S, poll_s=5)
    assert "`runlane up` restarts services" in failures["lanes"]
    assert "is suspended" in failures["supervisor"]
    assert "admin serve" not in str(failures)

    os.kill(supervisor, signal.SIGCONT)
    await until(lambda: get_pid(folder, "services") != frozen, LIMIT_S, poll_s=0.5)

    await run_workflow(folder)
    after = StackState.load(folder).processes
    assert [name for name in before if after[name] != before[name]] == ["services"]
