"""A nudge that meets the workflow's own look at its rows, on two connections."""

import asyncio
from collections.abc import Coroutine
from dataclasses import dataclass
from uuid import UUID

import pytest
import pytest_asyncio

from runlane.bus.audit import AuditContext
from runlane.core import names
from runlane.db.commands import nudge, nudge_unheld
from runlane.db.connection import Connection, Pool
from runlane.registry.fleet.presence import disconnect_if_gone
from runlane.registry.fleet.routing import recover_jobs
from runlane.registry.fleet.service import revoke_worker
from runlane.registry.runs.service import RunState, resync_run
from tests.support.registry.dispatched_run import dispatched_run
from tests.support.scanner.scan_host import FakeScanWorker, enroll
from tests.support.waiting import until

pytestmark = pytest.mark.integration

GONE = "UPDATE workers SET status = 'offline' WHERE id = $1"
WAITS = (
    "SELECT 1 FROM pg_stat_activity"
    " WHERE datname = current_database() AND pid <> pg_backend_pid() AND wait_event_type = 'Lock'"
)
OPEN_NUDGES = "SELECT count(*) FROM commands WHERE kind = 'nudge' AND done_at IS NULL"
TOLD = "UPDATE commands SET done_at = clock_timestamp() WHERE kind = 'nudge'"
SHARD = """
INSERT INTO run_shards (workspace_id, run_id, step_id, number, workflow_id)
SELECT workspace_id, id, 'only', 0, $2 FROM job_histories WHERE id = $1
"""


@dataclass(frozen=True, slots=True)
class Scene:
    """A run that was nudged and told, with one job in progress."""

    pool: Pool
    run_id: UUID
    workflow_id: str
    dispatch_id: UUID
    host: FakeScanWorker

    async def look(self) -> RunState:
        """What the run's workflow reads after a nudge."""
        async with self.pool.acquire() as conn, conn.transaction():
            return await resync_run(conn, self.run_id, self.workflow_id)

    async def lose_host(self, conn: Connection) -> int:
        """Takes the host off line and says so."""
        await conn.execute(GONE, self.host.worker_id)
        return await recover_jobs(conn, [self.host.worker_id])

    async def begin(self, work: Coroutine[object, object, RunState | int]) -> "asyncio.Task[RunState | int]":
        """Begins work that ends at once, or waits for a lock."""
        task = asyncio.create_task(work)

        async def has_met() -> bool:
            return task.done() or await self.pool.fetchval(WAITS) is not None

        await until(has_met)
        return task


@pytest_asyncio.fixture(params=["run", "shard"])
async def scene(request: pytest.FixtureRequest, pool: Pool, workspace_id: UUID) -> Scene:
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
    await pool.execute(TOLD)
    return Scene(pool, run.run_id, workflow_id, dispatch_id, host)


async def test_nudge_of_a_flag_that_is_being_cleared_is_not_lost(scene: Scene) -> None:
    async with scene.pool.acquire() as conn, conn.transaction():
        assert await scene.lose_host(conn) == 0
        looking = await scene.begin(scene.look())
    read = await looking

    assert isinstance(read, RunState)
    assert read.orphans == [scene.dispatch_id]
    assert await scene.pool.fetchval(OPEN_NUDGES) == 0


async def test_nudge_that_waits_for_the_look_is_told_anew(scene: Scene) -> None:
    async def lose() -> int:
        async with scene.pool.acquire() as conn, conn.transaction():
            return await scene.lose_host(conn)

    async with scene.pool.acquire() as conn, conn.transaction():
        before = await resync_run(conn, scene.run_id, scene.workflow_id)
        losing = await scene.begin(lose())

    assert await losing == 1
    assert before.orphans == []
    assert (await scene.look()).orphans == [scene.dispatch_id]
    assert await scene.pool.fetchval(OPEN_NUDGES) == 1


async def test_call_that_must_not_wait_for_a_held_row_is_told_all_the_same(scene: Scene) -> None:
    async with scene.pool.acquire() as holder, holder.transaction():
        await holder.execute("SELECT FROM job_histories FOR SHARE")
        await holder.execute("SELECT FROM run_shards FOR SHARE")
        async with scene.pool.acquire() as conn, conn.transaction():
            assert await nudge_unheld(conn, [scene.workflow_id]) == 1

    assert await scene.pool.fetchval(OPEN_NUDGES) == 1
    async with scene.pool.acquire() as conn, conn.transaction():
        assert await nudge_unheld(conn, [scene.workflow_id]) == 0  # its flag is on, and nobody holds it


async def test_nudges_of_the_same_workflows_in_any_order_do_not_lock_each_other_out(
    pool: Pool, workspace_id: UUID
) -> None:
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

    async def ask(workflow_ids: list[str]) -> int:
        async with pool.acquire() as conn, conn.transaction():
            return await nudge(conn, workflow_ids)

    asked = await asyncio.gather(*(ask(ids if n % 2 else ids[::-1]) for n in range(40)))

    assert set(asked) == {0}


@pytest.mark.parametrize("ends", ["revoked", "disconnected"])
async def test_end_of_a_worker_locks_runs_in_one_order_whether_they_wait_for_it_or_are_in_its_hands(
    pool: Pool, workspace_id: UUID, ends: str
) -> None:
    """It asked in two calls: another transaction that held the second run and wanted the first was stuck."""
    host = await enroll(pool, workspace_id)
    waiting = await dispatched_run(pool, workspace_id)
    async with pool.acquire() as conn:
        await conn.execute("UPDATE targets SET value = 'x.test'")  # the next run has targets of its own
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

        async def has_met() -> bool:
            return ending.done() or await pool.fetchval(WAITS) is not None

        await until(has_met)
        await conn.execute("SELECT FROM job_histories WHERE id = $1 FOR UPDATE NOWAIT", held.run_id)

    assert await ending
    assert await pool.fetchval(OPEN_NUDGES) == 2
