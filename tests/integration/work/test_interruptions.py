"""Workers that stop or die: cleanup, tasks that run at most once, warnings and the release of items."""

import asyncio
import signal
from datetime import timedelta
from pathlib import Path
from uuid import UUID

import pytest

from runlane.db.connection import Pool, encode_json
from runlane.settings import Settings
from runlane.work import queries
from runlane.work.applications import mark_stopped, register_kinds
from runlane.work.leases import record_start
from runlane.work.runner.executor import WorkExecutor
from runlane_sdk import Payload, WorkKind
from tests.support.api_harness import Caller
from tests.support.waiting import until
from tests.support.work import ordinary_tasks
from tests.support.work.work_queue_harness import QueueHarness, another_workspace, claimed_ids, item
from tests.support.work.work_runner_harness import RunnerHarness, program_of, queue_worker, worker_process

pytestmark = pytest.mark.integration


@pytest.fixture
def runner(pool: Pool, workspace_id: UUID, tmp_path: Path) -> RunnerHarness:
    return RunnerHarness(pool, workspace_id, program_of(ordinary_tasks), tmp_path)


async def start(runner: RunnerHarness, kind: str) -> UUID:
    return await runner.enqueue("", kind, payload=encode_json({"log": str(runner.log)}))


@pytest.mark.slow
async def test_sigterm_runs_cleanup_and_fails_only_the_item_that_must_not_repeat(
    runner: RunnerHarness, settings: Settings
) -> None:
    once, repeatable = await start(runner, "wait_once"), await start(runner, "wait")
    async with worker_process(settings) as process:
        await runner.wait_for_log("begin", 2)
        process.send_signal(signal.SIGTERM)
        assert await process.wait() == 0

    assert len(runner.log_entries("cleanup")) == 2
    assert await runner.queue.status(once, repeatable) == ["failed", "runnable"]
    assert (await runner.queue.row(once))["reason"] == "interrupted"


@pytest.mark.slow
async def test_item_of_a_killed_worker_fails_and_repeats_only_on_request(
    runner: RunnerHarness, settings: Settings
) -> None:
    once = await start(runner, "wait_once")
    async with worker_process(settings):
        await runner.wait_for_log("begin")
    async with queue_worker(settings):
        assert (await runner.wait_for_status(once, "failed"))["reason"] == "interrupted"
        assert "Check what the task has done" in (await runner.details(once))["last_error"]
        assert len(runner.log_entries("begin")) == 1

        await runner.queue.retry(once)
        await runner.wait_for_log("begin", 2)


@pytest.mark.slow
async def test_handler_that_returns_early_at_shutdown_is_not_done(runner: RunnerHarness) -> None:
    item_id = await start(runner, "give_up")
    async with runner.executor(stop_grace=timedelta(hours=1)) as executor:
        await executor.claim("general")
        await runner.wait_for_log("begin")
        await executor.drain(timedelta(0))
    assert await runner.queue.outcomes(item_id) == ["released"]


@pytest.mark.slow
async def test_item_that_must_not_repeat_is_released_if_it_has_not_started(
    runner: RunnerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.work.runner.prefetch.PrefetchLimit.items", 10)
    items = [await start(runner, "wait_once") for _ in range(3)]
    async with runner.executor() as executor:
        assert await executor.claim("general") == 3
        await runner.wait_for_log("begin")
        await executor.drain(timedelta(0))
    assert sorted(await runner.queue.status(*items)) == ["failed", "runnable", "runnable"]


@pytest.mark.slow
async def test_item_that_must_not_repeat_does_not_start_without_its_lease(
    runner: RunnerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_record, record = asyncio.Event(), WorkExecutor._record_start

    async def record_late(*arguments: object) -> bool:
        await may_record.wait()
        return await record(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(WorkExecutor, "_record_start", record_late)
    item_id = await start(runner, "wait_once")
    async with runner.executor() as executor, executor._renewer._lock:
        await executor.claim("general")
        await runner.queue.expire_leases()
        await runner.queue.claim(worker="w2")
        may_record.set()
        await until(lambda: not executor._in_flight)
    assert (await runner.queue.status(item_id), runner.log_entries("begin")) == (["runnable"], [])


async def test_lost_lease_fails_only_a_started_item(runner: RunnerHarness) -> None:
    queue = runner.queue
    await queue.add(item(), item())
    started, unstarted = await queue.claim(2)
    async with queue.pool.acquire() as conn:
        assert await record_start(conn, started.ref, is_unrepeatable=True)

    await queue.expire_leases()

    assert claimed_ids(await queue.claim(2, "w2")) == [unstarted.id]
    assert (await queue.events(started.id), await queue.status(started.id)) == (["failed"], ["failed"])


@pytest.mark.checks_route_event("POST /v1/work-items/release")
async def test_dead_workers_items_have_warnings_and_can_be_released(pool: Pool, caller: Caller) -> None:
    queue, other = QueueHarness(pool, caller.workspace_id), await another_workspace(pool)
    (stalled,), (foreign,) = await queue.add(item(limit_key="1")), await other.add(item())
    await queue.claim(2, "lost")
    await pool.execute("UPDATE work_items SET kind = 'sync' WHERE id = $1", stalled)
    behind, unrelated = await queue.add(*(item(kind="sync", limit_key=key) for key in "12"))
    kinds = [WorkKind(name="sync", payload=Payload, concurrency=1)]

    async def read_warnings() -> list[str | None]:
        async with pool.acquire() as conn:
            ids = stalled, behind, unrelated
            return [(await queries.get_item(conn, queue.workspace_id, each)).warning for each in ids]

    async with pool.acquire() as conn:
        for worker in ("lost", "live"):
            await register_kinds(conn, kinds, worker)
        assert await read_warnings() == [None] * 3
        refused = await caller.http.post("/v1/work-items/release", json={"worker": "lost"})
        assert refused.json()["code"] == "work.worker_alive"
        await mark_stopped(conn, "lost")
    hints = ["runlane work release lost" in str(each) for each in await read_warnings()]
    assert hints == [True, True, False]

    released = await caller.http.post("/v1/work-items/release", json={"worker": "lost"})

    assert released.json() == {"items": 1}
    await queue.claim(1, "live")
    assert await queue.status(stalled, foreign) == ["runnable", "running"]
    assert await pool.fetchval("SELECT count(*) FROM outbox WHERE data ->> 'action' = 'work.release'") == 1


def test_tasks_have_a_short_lease() -> None:
    assert ordinary_tasks.wait.kind.lease == timedelta(seconds=30)
