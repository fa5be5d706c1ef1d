"""Saving an edit, and pressing Ctrl-C, while `runlane up --reload` runs steps and compensations."""

import asyncio
import json
import signal
from asyncio import to_thread
from pathlib import Path

import pytest

from runlane_sdk import Client, RunHandle
from tests.e2e.commands import find_processes, start_command, stop_command, wait_for_output
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

SOURCE = """
import os, time
from runlane_sdk import PermanentError, Workflow
VERSION = {version}
def hold(gate):
    with open("starts", "a") as log:
        print(gate, VERSION, file=log)
    while not os.path.exists(gate):
        time.sleep(0.02)
    return VERSION

slow = Workflow("slow")
@slow.step
def export() -> int: return hold("export")
@slow.step
def publish(export: int) -> list[int]: return [export, VERSION]

saga = Workflow("saga")
@saga.step
def charge() -> int: return 1
@saga.undo(charge)
def refund() -> None: hold("refund")
@saga.step
def ship(charge: int) -> None: raise PermanentError("Out of stock.")

quick = Workflow("quick")
@quick.step
def greet() -> int: return VERSION
"""


def save(folder: Path, version: int) -> None:
    folder.mkdir(exist_ok=True)
    (folder / "shop.py").write_text(SOURCE.format(version=version))


def list_starts(folder: Path) -> list[str]:
    return sorted((folder / "starts").read_text().splitlines()) if (folder / "starts").exists() else []


def connect(state: Path) -> Client:
    profile = json.loads((state / "cli.json").read_text())
    return Client(profile["api_url"], profile["api_key"])


async def start(client: Client, name: str) -> RunHandle:
    return RunHandle((await to_thread(client.start_run, name)).id, client)


async def test_save_neither_repeats_a_long_step_nor_holds_up_another_run(tmp_path: Path) -> None:
    app, state = tmp_path / "app", tmp_path / "state"
    save(app, 1)
    async with start_command(state, "up", "--app", "shop", "--app-dir", str(app), "--reload") as up:
        await wait_for_output(up, "work: ready")
        with connect(state) as client:
            slow, saga = await start(client, "slow"), await start(client, "saga")
            await until(lambda: list_starts(app) == ["export 1", "refund 1"])
            for version in (2, 3, 4):
                save(app, version)
                await wait_for_output(up, "Release ")
                assert await (await start(client, "quick")).aresult("greet", 60) == version
            (app / "export").touch()
            assert await slow.aresult("publish", 60) == [1, 4]
            assert await saga.astatus() != "failed"

        up.send_signal(signal.SIGINT)
        await wait_for_output(up, "Waiting up to 30 s for running tasks and steps to finish: saga.refund.")
        async with asyncio.timeout(25):  # Without the second Ctrl-C, it would take those 30 s.
            assert (await stop_command(up, signal.SIGINT)).code == 0

    assert list_starts(app) == ["export 1", "refund 1"]
    assert "stopped=1" in (state / "logs/work.log").read_text()
    assert find_processes(tmp_path) == []


async def test_down_says_what_it_waits_for(tmp_path: Path) -> None:
    app, state = tmp_path / "app", tmp_path / "state"
    save(app, 1)
    async with start_command(state, "up", "--app", "shop", "--app-dir", str(app)) as up:
        await wait_for_output(up, "work: ready")
        with connect(state) as client:
            await start(client, "slow")
        await until(lambda: list_starts(app))
        async with start_command(state, "down") as down:
            await wait_for_output(down, "to finish: slow.export.")
            (app / "export").touch()
            assert await down.wait() == 0

    assert find_processes(tmp_path) == []
