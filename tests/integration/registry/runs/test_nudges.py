"""Races between nudging a workflow and the workflow reloading its run."""

import asyncio
from collections.abc import Coroutine
from dataclasses import dataclass
from uuid import UUID

import pytest
import pytest_asyncio

from runlane.bridge.bus.audit import AuditContext
from runlane.core import names
from runlane.db.commands import nudge, nudge_nowait
from runlane.db.connection import Connection, Pool
from runlane.registry.fleet.presence import disconnect_if_gone
from runlane.registry.fleet.routing import recover_jobs
from runlane.registry.fleet.service import revoke_worker
from runlane.registry.runs.service import RunBatches, resync_run
from tests.support.registry.dispatched_run import dispatched_run
from tests.support.scanner.scan_host import FakeScanWorker, enroll
from tests.support.waiting import until

pytestmark = pytest.mark.integration

MARK_OFFLINE = "UPDATE workers SET status = 'offline' WHERE id = $1"
IS_BLOCKED = (
    "SELECT 1 FROM pg_stat_activity"
    " WHERE datname = current_database() AND pid <> pg_backend_pid() AND wait_event_type = 'Lock'"
)
OPEN_NUDGES = "SELECT count(*) FROM commands WHERE kind = 'nudge' AND done_at IS NULL"
MARK_DELIVERED = "UPDATE commands SET done_at = clock_timestamp() WHERE kind = 'nudge'"
SHARD = """
INSERT INTO run_shards (workspace_id, run_id, step_id, number, workflow_id)
SELECT workspace_id, id, 'only', 0, $2 FROM job_histories WHERE id = $1
"""


@dataclass(frozen=True, slots=True)
class NudgeHarness:
    """A run with one job in progress and a nudge that was delivered but not yet handled."""

    pool: Pool
    run_id: UUID
    workflow_id: str
    dispatch_id: UUID
    host: FakeScanWorker

    async def resync(self) -> RunBatches:
        """Reload the run as its workflow does after a nudge."""
        async with self.pool.acquire() as conn, conn.transaction():
            return await resync_run(conn, self.run_id, self.workflow_id)

    async def lose_host(self, conn: Connection) -> int:
        """Take the worker offline and return the number of new nudges."""
        await conn.execute(MARK_OFFLINE, self.host.worker_id)
        return await recover_jobs(conn, [self.host.worker_id])

    async def begin(
        self, work: Coroutine[object, object, RunBatches | int]
    ) -> asyncio.Task[RunBatches | int]:
        """Start a task and wait until it finishes or blocks on a lock."""
        task = asyncio.create_task(work)

        async def is_done_or_blocked() -> bool:
            return task.done() or await self.pool.fetchval(IS_BLOCKED) is not None

        await until(is_done_or_blocked)
        return task


@pytest_asyncio.fixture(params=["run", "shard"])
async def harness(request: pytest.FixtureRequest, pool: Pool, workspace_id: UUID) -> NudgeHarness:
    host = await enroll(pool, workspace_id)
    run = await dispatched_run(pool, workspace_id)
    (dispatch_id,) = run.dispatches
    workflow_id = names.run_workflow_id(run.run_id)
    if request.param == "shard":
        workflow_id = names.shard_workflow_id(run.run_id, "only", 0)
        await pool.execute(SHARD, run.run_id, workflow_id)
        await pool.execute("UPDATE dispatches SET workflow_id = $1", workflow_id)
    await host.claim(dispatch_id, "key", 1)
    async with pool.acquire() as conn, conn.transaction():
        assert await nudge(conn, [workflow_id]) == 1
        assert await nudge(conn, [workflow_id]) == 0
    await pool.execute(MARK_DELIVERED)
    return NudgeHarness(pool, run.run_id, workflow_id, dispatch_id, host)


async def test_resync_waits_for_a_change_whose_nudge_was_coalesced(harness: NudgeHarness) -> None:
    async with harness.pool.acquire() as conn, conn.transaction():
        assert await harness.lose_host(conn) == 0
        resyncing = await harness.begin(harness.resync())
    read = await resyncing

    assert isinstance(read, RunBatches)
    assert read.orphans == [harness.dispatch_id]
    assert await harness.pool.fetchval(OPEN_NUDGES) == 0


async def test_change_during_a_resync_sends_a_new_nudge(harness: NudgeHarness) -> None:
    async def lose() -> int:
        async with harness.pool.acquire() as conn, conn.transaction():
            return await harness.lose_host(conn)

    async with harness.pool.acquire() as conn, conn.transaction():
        before = await resync_run(conn, harness.run_id, harness.workflow_id)
        losing = await harness.begin(lose())

    assert await losing == 1
    assert before.orphans == []
    assert (await harness.resync()).orphans == [harness.dispatch_id]
    assert await harness.pool.fetchval(OPEN_NUDGES) == 1


async def test_nonblocking_nudge_is_sent_while_the_row_is_locked(harness: NudgeHarness) -> None:
    async with harness.pool.acquire() as holder, holder.transaction():
        await holder.execute("SELECT FROM job_histories FOR SHARE")
        await holder.execute("SELECT FROM run_shards FOR SHARE")
        async with harness.pool.acquire() as conn, conn.transaction():
            assert await nudge_nowait(conn, [harness.workflow_id]) == 1

    assert await harness.pool.fetchval(OPEN_NUDGES) == 1
    async with harness.pool.acquire() as conn, conn.transaction():
        assert await nudge_nowait(conn, [harness.workflow_id]) == 0  # Coalesced, since the row is unlocked.


async def test_concurrent_nudges_in_different_orders_do_not_deadlock(pool: Pool, workspace_id: UUID) -> None:
    await enroll(pool, workspace_id)
    ids = []
    for name in ("one", "two"):
        run_id = await pool.fetchval(
            """INSERT INTO job_histories (workspace_id, name, definition, nudged_at)
               VALUES ($1, $2, '{}', clock_timestamp()) RETURNING id""",
            workspace_id,
            name,
        )
        ids.append(names.run_workflow_id(run_id))

    async def send_nudge(workflow_ids: list[str]) -> int:
        async with pool.acquire() as conn, conn.transaction():
            return await nudge(conn, workflow_ids)

    counts = await asyncio.gather(*(send_nudge(ids if n % 2 else ids[::-1]) for n in range(40)))

    assert set(counts) == {0}


@pytest.mark.parametrize("ends", ["revoked", "disconnected"])
async def test_losing_a_worker_locks_all_affected_runs_in_id_order(
    pool: Pool, workspace_id: UUID, ends: str
) -> None:
    """Locking runs with claimed jobs and runs with pending jobs in separate statements could deadlock."""
    host = await enroll(pool, workspace_id)
    waiting = await dispatched_run(pool, workspace_id)
    async with pool.acquire() as conn:
        await conn.execute("UPDATE targets SET value = 'x.test'")  # Free the name for the next run.
    held = await dispatched_run(pool, workspace_id)
    assert waiting.run_id < held.run_id
    await host.claim(held.dispatches[0], "key", 1)
    await pool.execute("UPDATE workers SET stream_seen_at = NULL")

    async def end() -> bool:
        async with pool.acquire() as conn, conn.transaction():
            if ends == "revoked":
                return await revoke_worker(conn, workspace_id, host.worker_id, AuditContext(reason="stolen"))
            return await disconnect_if_gone(conn, host.worker_id, host.incarnation)

    async with pool.acquire() as conn, conn.transaction():
        await conn.execute("SELECT FROM job_histories WHERE id = $1 FOR UPDATE", waiting.run_id)
        ending = asyncio.create_task(end())

        async def is_done_or_blocked() -> bool:
            return ending.done() or await pool.fetchval(IS_BLOCKED) is not None

        await until(is_done_or_blocked)
        await conn.execute("SELECT FROM job_histories WHERE id = $1 FOR UPDATE NOWAIT", held.run_id)

    assert await ending
    assert await pool.fetchval(OPEN_NUDGES) == 2
