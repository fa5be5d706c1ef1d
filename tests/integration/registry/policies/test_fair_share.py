"""The cap on a workspace's shared worker slots while other workspaces wait."""

from dataclasses import dataclass
from uuid import UUID, uuid4

import pytest

from runlane.clients.storage import Storage
from runlane.core import names
from runlane.db.connection import Pool
from runlane.registry.lifecycle.states import Priority
from runlane.registry.scan_jobs.finalization import BatchEnding
from runlane.settings import Settings
from tests.support.registry.dispatched_run import DispatchedRun, RunShape, dispatched_run
from tests.support.registry.run_driver import RunDriver
from tests.support.registry.run_harness import RunHarness, graph
from tests.support.scanner.scan_host import FakeResult, FakeScanWorker, enroll, serve

pytestmark = pytest.mark.integration


@dataclass(frozen=True, slots=True)
class Tenant:
    """A workspace with a run."""

    workspace_id: UUID
    run: DispatchedRun
    driver: RunDriver

    async def claim(self, host: FakeScanWorker, number: int) -> int:
        """Claim one batch and return its job count."""
        return len((await host.claim(self.run.dispatches[number], str(uuid4()), 10)).jobs)


async def create_tenant(pool: Pool, settings: Settings, name: str, batches: int) -> Tenant:
    """Create a workspace that allows shared workers, with a run of this many batches."""
    workspace_id = await pool.fetchval(
        "INSERT INTO workspaces (name, allow_shared) VALUES ($1, true) RETURNING id", name
    )
    run = await dispatched_run(pool, workspace_id, RunShape(batches=batches))
    storage = Storage(settings.storage)
    return Tenant(workspace_id, run, RunDriver(pool, storage, workspace_id, run.run_id))


async def test_workspace_may_hold_every_shared_slot_until_another_one_waits(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    host = await enroll(pool, workspace_id, is_shared=True, slots=4)
    greedy = await create_tenant(pool, settings, "greedy", 8)
    alone = [await greedy.claim(host, number) for number in range(3)]
    modest = await create_tenant(pool, settings, "modest", 1)

    refused = await greedy.claim(host, 3)
    held = await greedy.driver.request_batches()
    its_turn = await modest.claim(host, 0)
    after = await greedy.claim(host, 4)

    assert alone == [1, 1, 1]
    assert (refused, its_turn, after) == (0, 1, 1)
    assert held.dispatches == []
    assert held.steps[0].has_more is False
    assert await pool.fetchval("SELECT max(free_attempts + failures) FROM jobs") == 0


async def test_workspace_below_its_share_is_given_slots_while_others_wait(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    host = await enroll(pool, workspace_id, is_shared=True, slots=4)
    first = await create_tenant(pool, settings, "first", 4)
    second = await create_tenant(pool, settings, "second", 4)

    both = [await first.claim(host, 0), await second.claim(host, 0), await first.claim(host, 1)]
    above = await first.claim(host, 2)
    await first.driver.finalize(first.run.dispatches[:1], BatchEnding.RELEASED)
    below = await first.claim(host, 3)

    assert (both, above, below) == ([1, 1, 1], 0, 1)
    assert len(second.run.dispatches) == 2  # Only its share is dispatched while the other one waits.


async def test_share_is_at_least_one_slot(pool: Pool, workspace_id: UUID, settings: Settings) -> None:
    host = await enroll(pool, workspace_id, is_shared=True, slots=4)
    small = await create_tenant(pool, settings, "small", 3)
    await create_tenant(pool, settings, "other", 1)
    await pool.execute("UPDATE workspaces SET shared_slot_share = 0.1")

    assert [await small.claim(host, number) for number in range(2)] == [1, 0]


async def test_opted_in_workspace_dispatches_to_shared_queue(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    await enroll(pool, workspace_id, is_shared=True, slots=4)
    one = await create_tenant(pool, settings, "one", 1)
    queue = await pool.fetchval("SELECT task_queue FROM dispatches WHERE workspace_id = $1", one.workspace_id)

    assert queue == names.shared_scan_queue("probe")


@pytest.mark.parametrize(("is_shared", "expected"), [(True, Priority.NORMAL), (False, Priority.CRITICAL)])
async def test_temporal_gets_a_batchs_priority_only_on_the_workspaces_own_queue(
    run_harness: RunHarness, is_shared: bool, expected: Priority
) -> None:
    pool = run_harness.pool
    await pool.execute("UPDATE workspaces SET allow_shared = true")
    host = await enroll(pool, run_harness.workspace_id, is_shared=is_shared)
    run_id = await run_harness.begin(graph(a=[]))
    for table in ("job_histories", "jobs"):
        await pool.execute(f"UPDATE {table} SET priority = $1", Priority.CRITICAL.rank)  # noqa: S608
    await run_harness.relay()
    queue = (
        names.shared_scan_queue("probe") if is_shared else names.scan_queue(run_harness.workspace_id, "probe")
    )
    async with serve(host, run_harness.temporal, lambda _step, _job: FakeResult(), queue=queue):
        await run_harness.wait_for_result(run_id)

    history = await run_harness.handle(run_id).fetch_history()
    activities = [event.activity_task_scheduled_event_attributes for event in history.events]
    assert {each.priority.priority_key for each in activities if each.task_queue.name == queue} == {
        expected.rank + 1
    }
