"""The complete queue worker against a real PostgreSQL server."""

import signal
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from unittest.mock import patch

import pytest

from runlane.db.connection import encode_json
from runlane.settings import Settings
from runlane.telemetry import health
from runlane.work.runner.executor import ExecutorConfig, WorkerSlots, WorkExecutor
from tests.support.waiting import is_process_alive, until
from tests.support.work.work_queue_harness import another_workspace
from tests.support.work.work_runner_harness import RunnerHarness, queue_worker, worker_process

pytestmark = pytest.mark.integration


async def test_worker_completes_immediate_and_delayed_items_in_both_claim_lanes(
    work_runner: RunnerHarness, settings: Settings
) -> None:
    early = [await work_runner.enqueue("succeed"), await work_runner.enqueue("succeed", kind="read")]
    async with queue_worker(settings):
        later = [
            await work_runner.enqueue("succeed"),
            await work_runner.enqueue("succeed", delay=timedelta(seconds=1)),
        ]
        follows = await work_runner.enqueue("follow", after=(later[1],))
        for item in [*early, *later, follows]:
            await work_runner.wait_for_status(item, "done")

        async def all_done() -> bool:
            return not await work_runner.pool.fetchval(
                "SELECT count(*) FROM work_items WHERE status <> 'done'"
            )

        await until(all_done)
    assert len(work_runner.log_entries("end")) == 7


async def test_idle_claim_lane_claims_only_when_its_own_items_are_due(
    work_runner: RunnerHarness, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    claim_lanes, send = set(), WorkExecutor._send_claim

    async def note_due_items(executor, request):
        found = await send(executor, request)
        if found.items or any(each.due_in is not None for each in found.outlooks.values()):
            claim_lanes.update(request.capacity)
        return found

    monkeypatch.setattr(WorkExecutor, "_send_claim", note_due_items)
    async with queue_worker(settings):
        await work_runner.enqueue("succeed", kind="read", delay=timedelta(days=1))
        await work_runner.enqueue("succeed", kind="unhandled", queue="extraction")
        for _ in range(2):
            await work_runner.wait_for_status(await work_runner.enqueue("succeed"), "done")
    assert claim_lanes == {"general"}
    assert await work_runner.pool.fetchval("SELECT count(*) FROM work_attempts") == 2


async def test_reserved_slot_serves_only_extraction_items(work_runner: RunnerHarness) -> None:
    general = [await work_runner.enqueue("hang", priority=1_000) for _ in range(2)]
    async with work_runner.claiming(total=2, extraction=1):
        await work_runner.wait_for_log("begin")
        await work_runner.wait_for_status(await work_runner.enqueue("succeed", kind="read"), "done")
        assert await work_runner.queue.status(*general) == ["running", "runnable"]


async def test_application_gets_every_slot_and_no_built_in_task(
    work_runner: RunnerHarness, settings: Settings
) -> None:
    built_in = await work_runner.enqueue("", kind="freshness_sweep", priority=1_000, payload="{}")
    for _ in range(2):
        await work_runner.enqueue("hang")
    async with queue_worker(settings):
        await work_runner.wait_for_log("begin", 2)
        assert await work_runner.queue.status(built_in) == ["runnable"]


async def test_own_worker_reserves_slots_for_extraction(settings: Settings) -> None:
    with patch("runlane.processes.queue_worker.ExecutorConfig", wraps=ExecutorConfig) as config:
        async with queue_worker(settings, work_apps="", work_slots=8):
            await until(lambda: config.called)

    assert config.call_args.args[2] == WorkerSlots(total=8, extraction=3)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "slots", "reserved"), [("script", 1, 0), ("script", 3, 0), ("read", 2, 1)])
async def test_next_free_slot_goes_to_another_workspace(
    work_runner: RunnerHarness,
    kind: str,
    slots: int,
    reserved: int,
) -> None:
    other = replace(work_runner, workspace_id=(await another_workspace(work_runner.pool)).workspace_id)
    long_ago = datetime(2000, 1, 1, tzinfo=UTC)
    backlog = [await work_runner.enqueue("hang", kind, priority=1_000, run_after=long_ago) for _ in range(20)]
    async with work_runner.claiming(slots, reserved):
        await work_runner.wait_for_log("begin", slots)
        item = await other.enqueue("hang", kind, priority=10)
        await work_runner.queue.cancel(backlog[0])
        await work_runner.wait_for_log("begin", slots + 1)
        assert await other.queue.status(item) == ["running"]


@pytest.mark.slow
async def test_failing_claims_are_reported_and_retried(
    work_runner: RunnerHarness, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_reported() -> bool:
        return "claims_general.stalled" in await health.find_problems()

    async def is_ready() -> bool:
        return not await health.find_problems()

    monkeypatch.setattr(health, "expect_progress", partial(health.expect_progress, timeout_s=0.5))
    monkeypatch.setattr("runlane.work.runner.executor.CHECK_INTERVAL", timedelta(seconds=0.1))
    async with queue_worker(settings):
        with monkeypatch.context() as broken:
            broken.setattr("runlane.work.claims._CLAIM", "SELECT $worker FROM missing")
            item = await work_runner.enqueue("succeed")
            await until(is_reported)
        await work_runner.wait_for_status(item, "done")
        await until(is_ready)


@pytest.mark.slow
async def test_items_of_a_killed_worker_are_completed_by_another_before_their_leases_expire(
    work_runner: RunnerHarness, settings: Settings
) -> None:
    item = await work_runner.enqueue("block")
    holds_gil = await work_runner.enqueue(
        "", "wait", payload=encode_json({"log": str(work_runner.log), "how": "gil"})
    )
    async with worker_process(settings) as process:
        begun = await work_runner.wait_for_log("begin", 2)
        process.kill()
        await process.wait()
    pids = [int(pid) for entry in begun for pid in entry.removeprefix("1 ").split()]
    await until(lambda: not any(map(is_process_alive, pids)))
    await work_runner.queue.cancel(holds_gil)
    work_runner.gate.touch()
    async with queue_worker(settings):
        row = await work_runner.wait_for_status(item, "done")
    assert row["failures"] == 0
    assert await work_runner.queue.outcomes(item) == ["expired", "done"]


@pytest.mark.slow
async def test_worker_releases_its_items_on_sigterm(work_runner: RunnerHarness, settings: Settings) -> None:
    item = await work_runner.enqueue("hang")
    async with worker_process(settings) as process:
        await work_runner.wait_for_log("begin")
        process.send_signal(signal.SIGTERM)
        assert await process.wait() == 0
    assert await work_runner.queue.status(item) == ["runnable"]
    assert await work_runner.queue.outcomes(item) == ["released"]
