"""Process supervision: restarts, adoption and PID reuse."""

import asyncio
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from runlane.core import errors
from runlane.local.embedded.errors import ProcessDied, StackError
from runlane.local.embedded.process_monitor import FIRST_DELAY_S, ProcessMonitor, ProcessState, stop_leftover
from runlane.local.embedded.processes import ProcessSpec, launch, wait_ready
from runlane.local.embedded.state import ProcessRecord, StackState, prepare_folder
from tests.support.waiting import until

pytestmark = pytest.mark.integration

SLEEPER = (sys.executable, "-c", "import signal; signal.pause()")
STUBBORN = """
import signal
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("set", flush=True)
signal.pause()
"""
CRASHER = (sys.executable, "-c", "import time; time.sleep(0.2)")


@pytest.fixture
def state(tmp_path: Path) -> StackState:
    return StackState.load(prepare_folder(tmp_path / "state"))


@pytest.fixture
async def monitor(state: StackState, tmp_path: Path) -> AsyncIterator[ProcessMonitor]:
    instance = ProcessMonitor(
        "sleeper", lambda: ProcessSpec("sleeper", SLEEPER), state, tmp_path / "sleeper.log"
    )
    yield instance
    await instance.stop()


@pytest.fixture
def unrelated_process() -> Iterator[subprocess.Popen[bytes]]:
    """A process that the monitor does not own and must not stop."""
    with subprocess.Popen(SLEEPER, start_new_session=True) as process:
        yield process
        process.kill()


async def test_a_killed_process_is_restarted_and_counted(monitor: ProcessMonitor) -> None:
    await monitor.start()

    for restarts in (1, 2):
        killed = monitor.kill()
        successor = await monitor.wait_for_restart(killed)

        assert successor != killed
        assert monitor.status().restarts == restarts


async def test_requested_restart_is_not_counted_as_crash(monitor: ProcessMonitor) -> None:
    await monitor.start()
    before = monitor.pid

    await monitor.restart()

    assert monitor.pid != before
    assert monitor.status().restarts == 0


async def test_a_stopped_process_stays_stopped_and_is_forgotten(
    monitor: ProcessMonitor, state: StackState
) -> None:
    await monitor.start()
    record = state.processes["sleeper"]

    await monitor.stop()

    assert not record.is_alive()
    assert monitor.status().state is ProcessState.STOPPED
    assert state.processes == {}
    with pytest.raises(StackError, match="is not running"):
        _ = monitor.pid


@pytest.mark.parametrize("is_leftover", [False, True])
async def test_a_process_that_ignores_the_stop_signal_is_killed_after_its_grace_period(
    state: StackState, tmp_path: Path, is_leftover: bool
) -> None:
    log_path = tmp_path / "stubborn.log"

    async def ready() -> None:
        if "set" not in log_path.read_text():
            raise errors.Unavailable("handler not set")

    spec = ProcessSpec("stubborn", (sys.executable, "-c", STUBBORN), ready=ready, stop_grace_s=0.2)
    monitor = ProcessMonitor("stubborn", lambda: spec, state, log_path)
    await monitor.start()
    record = state.processes["stubborn"]

    with capture_logs() as logs:
        if is_leftover:
            await monitor._stop_monitoring()
            await stop_leftover(StackState.load(tmp_path / "state"), "stubborn")
        await monitor.stop()

    assert not record.is_alive()
    killed = [(log["name"], log["grace_s"]) for log in logs if log["event"] == "process_killed"]
    assert killed == [("stubborn", 0.2)]


async def test_startup_failure_includes_log_tail(state: StackState, tmp_path: Path) -> None:
    spec = ProcessSpec("broken", (sys.executable, "-c", "raise SystemExit('no such table')"), ready=_never)
    monitor = ProcessMonitor("broken", lambda: spec, state, tmp_path / "broken.log")

    with pytest.raises(ProcessDied, match="no such table"):
        await monitor.start()

    assert monitor.status().state is ProcessState.STOPPED


async def test_missing_executable_is_named_in_error(state: StackState, tmp_path: Path) -> None:
    monitor = ProcessMonitor(
        "ghost", lambda: ProcessSpec("ghost", ("/nonexistent/program",)), state, tmp_path / "log"
    )

    with pytest.raises(StackError, match="/nonexistent/program"):
        await monitor.start()


async def test_readiness_timeout_includes_last_probe_error(tmp_path: Path) -> None:
    spec = ProcessSpec("slow", SLEEPER, ready=_never)
    process = launch(spec, tmp_path / "slow.log")
    try:
        with pytest.raises(StackError, match="not yet open"):
            await wait_ready(spec, process, tmp_path / "slow.log", timeout_s=0.2)
    finally:
        await process.stop(signal.SIGKILL, 5)


async def test_output_goes_to_the_log_and_a_large_log_is_rotated(tmp_path: Path) -> None:
    log_path = tmp_path / "talker.log"
    log_path.write_bytes(b"x" * (11 * 1024 * 1024))

    process = launch(ProcessSpec("talker", (sys.executable, "-c", "print('hello')")), log_path)
    await process.wait()

    assert log_path.read_text() == "hello\n"
    assert (tmp_path / "talker.log.1").stat().st_size > 10 * 1024 * 1024


async def test_restarts_back_off_exponentially(
    state: StackState, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []
    sleep = asyncio.sleep

    async def record_sleep(seconds: float) -> None:
        pauses.append(seconds)
        await sleep(min(seconds, 0.01))

    own = SimpleNamespace(**vars(asyncio) | {"sleep": record_sleep})  # The test servers are supervised too.
    monkeypatch.setattr("runlane.local.embedded.process_monitor.asyncio", own)
    spec = ProcessSpec("crasher", CRASHER)
    monitor = ProcessMonitor("crasher", lambda: spec, state, tmp_path / "crasher.log")

    await monitor.start()
    await until(lambda: len([delay for delay in pauses if delay >= FIRST_DELAY_S]) >= 3)
    await monitor.stop()

    assert [delay for delay in pauses if delay >= FIRST_DELAY_S][:3] == [0.1, 0.2, 0.4]


async def test_adopted_process_is_supervised(
    monitor: ProcessMonitor, state: StackState, tmp_path: Path
) -> None:
    await monitor.start()
    pid = monitor.pid
    await monitor._stop_monitoring()
    successor = ProcessMonitor(
        "sleeper", lambda: ProcessSpec("sleeper", SLEEPER), state, tmp_path / "sleeper.log"
    )

    assert await successor.adopt()

    try:
        assert successor.pid == pid
        killed = successor.kill()
        assert await successor.wait_for_restart(killed) != pid
    finally:
        await successor.stop()


async def test_unrecorded_process_is_adopted_by_command_line(state: StackState, tmp_path: Path) -> None:
    marked = ProcessSpec("sleeper", (*SLEEPER, str(tmp_path)))
    orphan = launch(marked, tmp_path / "sleeper.log")
    monitor = ProcessMonitor("sleeper", lambda: marked, state, tmp_path / "sleeper.log")

    assert await monitor.adopt()

    assert monitor.pid == orphan.pid
    await monitor.stop()
    await orphan.wait()


async def test_leftover_process_with_different_arguments_is_stopped(
    state: StackState, tmp_path: Path
) -> None:
    old = launch(ProcessSpec("sleeper", (*SLEEPER, "old")), tmp_path / "sleeper.log")
    state.record("sleeper", old.record)
    monitor = ProcessMonitor(
        "sleeper", lambda: ProcessSpec("sleeper", SLEEPER), state, tmp_path / "sleeper.log"
    )

    assert not await monitor.adopt()

    assert await old.wait() == -signal.SIGTERM


async def test_unrelated_process_with_reused_pid_is_not_stopped(
    state: StackState, tmp_path: Path, unrelated_process: subprocess.Popen[bytes]
) -> None:
    record = ProcessRecord.from_pid(unrelated_process.pid)
    assert record is not None
    state.record("sleeper", replace(record, started_at=record.started_at - 3600))

    await stop_leftover(state, "sleeper")

    assert unrelated_process.poll() is None
    assert state.processes == {}


async def _never() -> None:
    raise errors.Unavailable("not yet open")


async def test_process_stops_on_python_without_pidfd_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("os.pidfd_open", raising=False)
    process = launch(ProcessSpec("sleeper", SLEEPER), tmp_path / "sleeper.log")

    assert await process.stop(signal.SIGTERM, 60) == -signal.SIGTERM
