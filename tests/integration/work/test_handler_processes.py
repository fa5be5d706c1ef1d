"""A misbehaving or killed handler process affects only its own item."""

import asyncio
import gc
import os
import signal
from dataclasses import replace
from pathlib import Path
from uuid import UUID

import pytest
from structlog.testing import capture_logs

from runlane.core.errors import Unavailable
from runlane.db.connection import Pool
from runlane.work.kinds import ProcessLimits
from runlane.work.runner.process import HandlerProcess
from tests.support.paths import ROOT
from tests.support.waiting import is_process_alive, until
from tests.support.work import faulty_handlers
from tests.support.work.faulty_handlers import GARBAGE
from tests.support.work.work_runner_harness import RunnerHarness, program_of

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
def work_runner(pool: Pool, workspace_id: UUID, tmp_path: Path) -> RunnerHarness:
    return RunnerHarness(pool, workspace_id, program_of(faulty_handlers), tmp_path)


async def first_pid(work_runner: RunnerHarness, label: str) -> int:
    return int((await work_runner.wait_for_log(label))[0].split()[-1])


async def test_protocol_violation_fails_only_its_own_item(work_runner: RunnerHarness) -> None:
    beside = await work_runner.enqueue("block")
    async with work_runner.executor(total=2) as executor:
        await executor.claim("general")

        for garbage in GARBAGE:
            item = await work_runner.enqueue(garbage)
            await until(lambda: executor.claim("general"))
            await work_runner.wait_for_status(item, "failed")
            assert "handler process exited unexpectedly" in (await work_runner.details(item))["last_error"], (
                garbage
            )

        work_runner.gate.touch()
        await work_runner.wait_for_status(beside, "done")
    assert await work_runner.queue.outcomes(beside) == ["done"]


async def test_failed_or_cancelled_start_leaks_nothing(work_runner: RunnerHarness) -> None:
    for steps in range(10):  # Varies the point of cancellation.
        start = asyncio.create_task(
            HandlerProcess.start(replace(work_runner.program, python="false"), ProcessLimits())
        )
        await asyncio.sleep(steps / 1000)
        start.cancel()
        with pytest.raises((Unavailable, asyncio.CancelledError)):
            await start

    gc.collect()  # A leaked transport raises a ResourceWarning here.


async def test_failed_process_start_stops_claims_without_failing_items(work_runner: RunnerHarness) -> None:
    directory = work_runner.folder / "missing"
    item = await work_runner.enqueue("succeed")
    async with replace(
        work_runner, program=replace(work_runner.program, directory=directory)
    ).executor() as executor:
        await executor.claim("general")
        await until(lambda: executor.busy == 0)
        assert await executor.claim("general") == 0

        directory.symlink_to(ROOT)
        await until(lambda: executor.claim("general"))
        await work_runner.wait_for_status(item, "done")
    assert await work_runner.queue.outcomes(item) == ["released", "done"]


async def test_handler_process_ignores_stop_signals(work_runner: RunnerHarness) -> None:
    item = await work_runner.enqueue("block")
    async with work_runner.executor() as executor:
        await executor.claim("general")

        for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            os.killpg(os.getpgid(await first_pid(work_runner, "begin")), signum)
        work_runner.gate.touch()

        await work_runner.wait_for_status(item, "done")


async def test_handler_can_terminate_its_own_fork(work_runner: RunnerHarness) -> None:
    item = await work_runner.enqueue("terminate")
    async with work_runner.executor() as executor:
        await executor.claim("general")

        await work_runner.wait_for_status(item, "done")


@pytest.mark.parametrize("action", ["orphan", "orphan_without_environment"])
async def test_orphan_process_is_killed_when_the_attempt_ends(
    work_runner: RunnerHarness, action: str
) -> None:
    item = await work_runner.enqueue(action)
    async with work_runner.executor() as executor:
        await executor.claim("general")
        await work_runner.wait_for_status(item, "done")

        orphan = await first_pid(work_runner, "orphan")
        await until(lambda: not is_process_alive(orphan))


@pytest.mark.parametrize("victim", ["handler", "watchdog"])
async def test_orphan_process_is_killed_with_its_handler_process(
    work_runner: RunnerHarness, victim: str
) -> None:
    item = await work_runner.enqueue("orphan_and_block")
    async with work_runner.executor() as executor:
        await executor.claim("general")
        orphan = await first_pid(work_runner, "orphan")
        assert is_process_alive(orphan)

        pid = await first_pid(work_runner, "begin")
        os.kill(pid if victim == "handler" else os.getpgid(pid), signal.SIGKILL)
        await work_runner.wait_for_status(item, "failed")
        await until(lambda: executor.capacity("general"))

        await until(lambda: not is_process_alive(orphan))


async def test_mistyped_follow_up_is_a_permanent_failure(work_runner: RunnerHarness) -> None:
    item = await work_runner.enqueue("mistyped_follow_up")

    async with work_runner.executor() as executor:
        await executor.claim("general")
        row = await work_runner.wait_for_status(item, "failed")

    details = await work_runner.details(item)
    assert (row["reason"], details["usage"]) == ("permanent", {"tokens": 3})
    assert "priority" in details["last_error"]


async def test_work_ended_log_event_matches_the_items_row(work_runner: RunnerHarness) -> None:
    item = await work_runner.enqueue("succeed")

    with capture_logs() as lines:
        async with work_runner.executor() as executor:
            await executor.claim("general")
            await until(lambda: any(line["event"] == "work_ended" for line in lines))

    row = await work_runner.queue.row(item)
    (event,) = (line for line in lines if line["event"] == "work_ended")
    assert (event["item"], event["workspace"]) == (f"work_item:{item}", str(row["workspace_id"]))
    assert (event["worker"], event["kind"], event["attempt"]) == (row["worker"], row["kind"], row["attempt"])
    assert [event["outcome"]] == await work_runner.queue.outcomes(item)
