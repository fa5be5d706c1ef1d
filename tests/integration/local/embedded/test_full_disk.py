"""On a full disk, the supervisor loses no process, and `down` and the next start find them all."""

import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from runlane.local.embedded.process_monitor import ProcessMonitor
from runlane.local.embedded.processes import ProcessSpec
from runlane.local.embedded.shutdown import down
from runlane.local.embedded.state import StackState, log_file, prepare_folder
from runlane.local.embedded.supervisor import Stack
from tests.support.disks import fill, small_disk
from tests.support.servers.partial_stack import with_servers
from tests.support.waiting import is_process_alive

pytestmark = pytest.mark.integration

SLEEPER = ProcessSpec("sleeper", (sys.executable, "-c", "import signal; signal.pause()"))


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    with small_disk(tmp_path / "disk", 1) as disk:
        yield prepare_folder(disk / "state")


@pytest.fixture
async def monitor(folder: Path) -> AsyncIterator[ProcessMonitor]:
    instance = ProcessMonitor(
        "sleeper", lambda: SLEEPER, StackState.load(folder), log_file(folder, "sleeper")
    )
    yield instance
    await instance.stop()


@pytest.fixture
async def orphan(folder: Path, monitor: ProcessMonitor) -> int:
    """A process that was restarted on the full disk, and whose supervisor has then died."""
    await monitor.start()
    fill(folder.parent)
    pid = await monitor.wait_for_restart(monitor.kill())
    await monitor._stop_monitoring()
    assert f'"pid": {pid},' not in (folder / "state.json").read_text()
    return pid


@pytest.mark.parametrize("are_logs_deleted", [False, True])
async def test_down_stops_an_unrecorded_process(folder: Path, orphan: int, are_logs_deleted: bool) -> None:
    if are_logs_deleted:
        shutil.rmtree(folder / "logs")

    assert await down(folder) == ["sleeper"]

    assert not is_process_alive(orphan)
    assert await down(folder) == []


async def test_next_start_stops_an_unrecorded_process(folder: Path, orphan: int) -> None:
    (folder.parent / "filler").unlink()

    async with Stack.open(folder, with_servers()):
        assert not is_process_alive(orphan)


async def test_process_that_was_never_recorded_does_not_start(folder: Path, monitor: ProcessMonitor) -> None:
    fill(folder.parent)

    with pytest.raises(OSError, match="No space left"):
        await monitor.start()

    assert monitor.status().pid is None


async def test_process_is_restarted_after_the_logs_were_deleted(
    folder: Path, monitor: ProcessMonitor
) -> None:
    await monitor.start()
    shutil.rmtree(folder / "logs")

    await monitor.wait_for_restart(monitor.kill())

    assert log_file(folder, "sleeper").exists()


@pytest.mark.parametrize(
    ("output", "is_daemon"),
    [("other/logs/sleeper.log", True), ("state/logs/mine.log", True), ("state/logs/sleeper.log", False)],
)
async def test_down_leaves_other_programs_alone(
    folder: Path, orphan: int, output: str, is_daemon: bool
) -> None:
    await down(folder)  # The record stays, because the disk is full.
    (path := folder.parent / output).parent.mkdir(parents=True, exist_ok=True)
    with (
        path.open("a") as log,
        subprocess.Popen(SLEEPER.argv, stdout=log, start_new_session=is_daemon) as other,  # noqa: ASYNC220
    ):
        try:
            assert list(StackState.load(folder).processes) == ["sleeper"]
            assert (await down(folder), other.poll()) == ([], None)
        finally:
            other.kill()
