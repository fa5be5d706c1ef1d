"""Prefetched items, which run in batches, are as safe as items that are claimed one at a time."""

import os
import signal
from dataclasses import replace
from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest
from structlog.testing import capture_logs

from runlane.bridge.bus.audit import AuditContext
from runlane.registry.policies.pauses import NewPause, create_pause
from runlane.work.kinds import ProcessLimits
from runlane.work.runner import prefetch
from runlane.work.states import MAX_LOSSES, QUARANTINED
from tests.support.waiting import until
from tests.support.work.work_queue_harness import another_workspace
from tests.support.work.work_runner_harness import RunnerHarness

pytestmark = [pytest.mark.integration, pytest.mark.slow]

LONG_S = 3_600


@pytest.fixture(autouse=True)
def _always_prefetch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make prefetching independent of the machine's speed."""
    monkeypatch.setattr(prefetch.PrefetchLimit, "items", 20)
    monkeypatch.setattr(prefetch, "MAX_WAIT_S", LONG_S)


@pytest.fixture
def _never_recall(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runlane.work.runner.executor.WINDOW_S", LONG_S)


async def enqueue(runner: RunnerHarness, *actions: str) -> list[UUID]:
    return [await runner.enqueue(action) for action in actions]


async def outcomes(runner: RunnerHarness, items: list[UUID]) -> list[list[str | None]]:
    """Wait until none of the items is running, and return the outcomes of their attempts."""

    async def has_ended() -> bool:
        return "running" not in await runner.queue.status(*items)

    await until(has_ended)
    return [await runner.queue.outcomes(item) for item in items]


@pytest.mark.usefixtures("_never_recall")
async def test_each_item_of_a_batch_gets_its_own_outcome_and_runs_once(work_runner: RunnerHarness) -> None:
    actions = ["succeed", "fail_permanently", "succeed", "die", "succeed", "follow", "succeed"]
    items = await enqueue(work_runner, *actions)
    async with work_runner.executor() as executor:
        assert await executor.claim("general") == len(items)
        ended = await outcomes(work_runner, items)

    assert ended == [["done"], ["failed"], ["done"], ["retried"], ["done"], ["done"], ["done"]]
    assert len(work_runner.log_entries("begin")) == len(items)
    usage = [(await work_runner.details(item))["usage"].get("tokens") for item in items]
    assert usage == [None, 7, None, None, None, 5, None]


@pytest.mark.usefixtures("_never_recall")
async def test_killed_process_fails_only_the_item_that_it_was_running(work_runner: RunnerHarness) -> None:
    items = await enqueue(work_runner, "succeed", "block", "succeed", "succeed")
    async with work_runner.executor() as executor:
        await executor.claim("general")
        _, blocked = await work_runner.wait_for_log("begin", 2)
        assert not executor._waiting  # All items are in the process's batch.
        os.kill(int(blocked.split()[1]), signal.SIGKILL)
        assert await outcomes(work_runner, items) == [["done"], ["retried"], ["done"], ["done"]]

    assert [(await work_runner.queue.row(item))["failures"] for item in items] == [0, 1, 0, 0]
    assert len(work_runner.log_entries("begin")) == len(items)


@pytest.mark.usefixtures("_never_recall")
async def test_items_of_a_lost_worker_run_elsewhere_without_using_a_retry(work_runner: RunnerHarness) -> None:
    items = await enqueue(work_runner, "block", "succeed", "succeed")
    async with work_runner.executor() as lost:  # Without `drain`, it ends as if killed: it releases nothing.
        await lost.claim("general")
        await work_runner.wait_for_log("begin")
        items += await enqueue(work_runner, "succeed")
        await lost.claim("general")
        assert (len(lost._busy), len(lost._waiting)) == (3, 1)

    work_runner.gate.touch()
    await work_runner.queue.expire_leases()
    async with work_runner.executor(worker="w2") as executor:
        assert await executor.claim("general") == len(items)
        assert await outcomes(work_runner, items) == [["expired", "done"]] * len(items)

    assert [(await work_runner.queue.row(item))["failures"] for item in items] == [0] * len(items)
    assert [entry.split()[0] for entry in work_runner.log_entries("begin")] == ["1", "2", "2", "2", "2"]


@pytest.mark.usefixtures("_never_recall")
async def test_only_the_item_that_started_is_quarantined(work_runner: RunnerHarness) -> None:
    started, *prefetched = await enqueue(work_runner, "block", "succeed", "succeed")
    for deaths in range(1, MAX_LOSSES + 2):  # The start of the first attempt is not recorded.
        async with work_runner.executor(worker=f"w{deaths}") as lost:
            assert await lost.claim("general") == 3
            await work_runner.wait_for_log("begin", deaths)
        await work_runner.queue.expire_leases()

    await work_runner.queue.claim()  # Recovers the items, but does not handle their kind.
    assert await work_runner.queue.status(started, *prefetched) == ["failed", "runnable", "runnable"]
    assert (await work_runner.queue.row(started))["reason"] == QUARANTINED
    assert [(await work_runner.queue.row(item))["losses"] for item in prefetched] == [0, 0]


async def test_items_behind_a_blocking_handler_move_to_another_slot(work_runner: RunnerHarness) -> None:
    blocking, *others = await enqueue(work_runner, "block", *["succeed"] * 12)
    async with work_runner.executor(total=2) as executor:
        await executor.claim("general")
        await work_runner.wait_for_log("begin")
        assert await outcomes(work_runner, others) == [["done"]] * len(others)
        work_runner.gate.touch()
        await work_runner.wait_for_status(blocking, "done")

    assert len(work_runner.log_entries("begin")) == 1 + len(others)


async def test_items_that_wait_too_long_are_released(
    work_runner: RunnerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefetch, "MAX_WAIT_S", 0.01)
    blocking, *others = await enqueue(work_runner, "block", "succeed", "succeed")
    async with work_runner.executor() as executor:
        await executor.claim("general")
        assert await outcomes(work_runner, others) == [["released"]] * 2
        work_runner.gate.touch()
        await work_runner.wait_for_status(blocking, "done")

    assert len(work_runner.log_entries("begin")) == 1


@pytest.mark.usefixtures("_never_recall")
async def test_cancel_stops_only_its_own_item_of_a_batch(work_runner: RunnerHarness) -> None:
    items = await enqueue(work_runner, "hang", "succeed", "succeed")
    async with work_runner.executor(stop_grace=timedelta(seconds=LONG_S)) as executor:
        await executor.claim("general")
        await work_runner.wait_for_log("begin")
        await work_runner.queue.cancel(items[1])
        await until(lambda: any(item.is_stopped for item in executor._busy))
        await work_runner.queue.cancel(items[0])
        assert await outcomes(work_runner, items) == [["cancelled"], ["cancelled"], ["done"]]

    assert len(work_runner.log_entries("begin")) == 2


@pytest.mark.usefixtures("_never_recall")
async def test_drain_releases_waiting_and_batched_items(work_runner: RunnerHarness) -> None:
    items = await enqueue(work_runner, *["hang"] * 8)
    async with work_runner.executor(total=2) as executor:
        await executor.claim("general")
        await work_runner.wait_for_log("begin", 2)
        await executor.drain(timedelta(0))
        assert await outcomes(work_runner, items) == [["released"]] * 8

    assert len(work_runner.log_entries("begin")) == 2


async def test_only_started_items_count_toward_the_rate(work_runner: RunnerHarness) -> None:
    kinds: Any = work_runner.program.kinds
    program = replace(work_runner.program, kinds=tuple(replace(each, rate="3/hour") for each in kinds))
    items = await enqueue(work_runner, *["hang"] * 3)
    async with replace(work_runner, program=program).executor() as executor:
        assert await executor.claim("general") == 3
        await work_runner.wait_for_log("begin")
        await until(lambda: len(executor._busy) == 1)  # The others have been recalled.
        await executor.drain(timedelta(0))
        assert await outcomes(work_runner, items) == [["released"]] * 3

    assert await work_runner.pool.fetchval("SELECT count(*) FROM work_starts") == 1


async def test_waiting_items_yield_to_priority_and_to_the_reserved_slot(work_runner: RunnerHarness) -> None:
    _, waiting = await enqueue(work_runner, "block", "succeed")
    async with work_runner.executor(total=2, extraction=1) as executor:
        assert await executor.claim("general") == 2
        await work_runner.wait_for_log("begin")
        await until(lambda: executor._waiting)
        reading = await work_runner.enqueue("succeed", kind="read")
        assert await executor.claim("extraction") == 1
        await work_runner.wait_for_status(reading, "done")

        await work_runner.enqueue("hang", priority=9)
        assert await executor.claim("general") == 1
        work_runner.gate.touch()
        await work_runner.wait_for_log("begin", 3)

        assert len(work_runner.log_entries("end")) == 2
        assert await work_runner.queue.status(waiting) == ["running"]


@pytest.mark.usefixtures("_never_recall")
async def test_batch_ends_when_its_process_is_due_for_recycling(work_runner: RunnerHarness) -> None:
    items = await enqueue(work_runner, *["succeed"] * 5)
    async with work_runner.executor(process_limits=ProcessLimits(recycle_items=3)) as executor:
        await executor.claim("general")
        await outcomes(work_runner, items)

    pids = work_runner.log_entries("begin")
    assert [pids.index(pid) for pid in pids] == [0, 0, 0, 3, 3]


@pytest.mark.usefixtures("_never_recall")
async def test_output_of_a_batch_is_tagged_with_the_item_that_wrote_it(work_runner: RunnerHarness) -> None:
    items = await enqueue(work_runner, *["print"] * 6)
    with capture_logs() as lines:
        async with work_runner.executor() as executor:
            await executor.claim("general")
            await outcomes(work_runner, items)

    logged = [(line["item"], line["message"]) for line in lines if line["event"] == "handler_log"]
    assert logged == [(f"work_item:{item}", str(item)) for item in items]


async def test_waiting_items_yield_to_another_workspace_whatever_their_priority(
    work_runner: RunnerHarness,
) -> None:
    other = replace(work_runner, workspace_id=(await another_workspace(work_runner.pool)).workspace_id)
    for action in ("block", "hang", "hang"):
        await work_runner.enqueue(action, priority=1_000)
    async with work_runner.executor() as executor:
        await executor.claim("general")
        await work_runner.wait_for_log("begin")
        await until(lambda: len(executor._waiting) == 2)
        item = await other.enqueue("succeed", priority=-1_000)
        assert await executor.claim("general") == 1
        work_runner.gate.touch()
        await other.wait_for_status(item, "done")


@pytest.mark.usefixtures("_never_recall")
async def test_pause_takes_back_the_items_that_have_not_started(work_runner: RunnerHarness) -> None:
    blocked, *others = await enqueue(work_runner, "block", "succeed", "succeed")
    queue = work_runner.queue
    async with work_runner.executor() as executor:
        await executor.claim("general")
        await work_runner.wait_for_log("begin")
        await executor.kinds_changed.wait()  # It is listening.
        async with queue.pool.acquire() as conn, conn.transaction():
            await create_pause(conn, NewPause(queue.workspace_id, toolset="workflow"), AuditContext())

        assert await outcomes(work_runner, others) == [["released"]] * 2
        work_runner.gate.touch()
        assert await outcomes(work_runner, [blocked]) == [["done"]]
