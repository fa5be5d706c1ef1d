"""The time until a worker's next claim, which determines how long it may sleep."""

from datetime import timedelta
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.work.states import GRACE
from runlane_sdk.kinds import DEFAULT_LEASE
from tests.support.work.work_queue_harness import KIND, OTHER_KIND, QueueHarness, item, time_until_due

pytestmark = pytest.mark.integration

HOUR = timedelta(hours=1)


async def due(pool: Pool, claim_lane: str = "general", kind: str = KIND) -> timedelta | None:
    async with pool.acquire() as conn:
        return await time_until_due(conn, "w1", claim_lane, [kind], horizon=24 * HOUR)


async def test_items_the_worker_cannot_claim_are_never_due(pool: Pool, workspace_id: UUID) -> None:
    queue = QueueHarness(pool, workspace_id)
    assert await due(pool) is None
    first = await queue.add(item())
    await queue.add(item(after=tuple(first), kind=OTHER_KIND))
    assert await due(pool, kind=OTHER_KIND) is None
    assert await due(pool, claim_lane="extraction") is None


async def test_claimable_extraction_item_is_due_in_both_claim_lanes(pool: Pool, workspace_id: UUID) -> None:
    queue = QueueHarness(pool, workspace_id)
    await queue.add(item(run_after=None, delay=HOUR))
    waits = await due(pool)
    assert waits is not None
    assert timedelta(minutes=59) < waits <= HOUR
    await queue.add(item(queue="extraction"))
    assert await due(pool) == await due(pool, claim_lane="extraction") == timedelta(0)


async def test_expired_lease_is_due_after_the_grace_period(pool: Pool, workspace_id: UUID) -> None:
    queue = QueueHarness(pool, workspace_id)
    await queue.add(item())
    await queue.claim_one()
    waits = await due(pool, kind=OTHER_KIND)
    assert waits is not None
    assert DEFAULT_LEASE < waits <= DEFAULT_LEASE + GRACE
    await queue.expire_leases()
    overdue = await due(pool, kind=OTHER_KIND)
    assert overdue is not None
    assert overdue < timedelta(0)


async def test_suspect_item_is_not_due_while_the_worker_runs_another(pool: Pool, workspace_id: UUID) -> None:
    queue = QueueHarness(pool, workspace_id)
    await queue.add(item(), item())
    for worker in ("a", "b"):
        await queue.claim(2, worker)
        await queue.expire_leases()
    held = await queue.claim_one("w1")

    assert await due(pool) != timedelta(0)
    await queue.complete(held)
    assert await due(pool) == timedelta(0)
