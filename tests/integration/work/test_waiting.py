"""When a worker may claim again: it sleeps until then, so nothing that it can do may be overlooked."""

from datetime import timedelta
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.work.claims import time_until_due
from runlane.work.states import GRACE, LEASE
from tests.support.work.work_queue_harness import KIND, OTHER, Queue, item

pytestmark = pytest.mark.integration

HOUR = timedelta(hours=1)


async def due(pool: Pool, lane: str = "general", kind: str = KIND) -> timedelta | None:
    async with pool.acquire() as conn:
        return await time_until_due(conn, "w1", lane, [kind])


async def test_nothing_is_due_for_a_worker_that_can_do_nothing_of_what_waits(
    pool: Pool, workspace_id: UUID
) -> None:
    queue = Queue(pool, workspace_id)
    assert await due(pool) is None
    first = await queue.add(item())
    await queue.add(item(after=tuple(first), kind=OTHER))
    assert await due(pool, kind=OTHER) is None
    assert await due(pool, lane="extraction") is None


async def test_what_can_be_claimed_is_due_now_also_of_the_other_lane(pool: Pool, workspace_id: UUID) -> None:
    queue = Queue(pool, workspace_id)
    await queue.add(item(run_after=None, delay=HOUR))
    waits = await due(pool)
    assert waits is not None
    assert timedelta(minutes=59) < waits <= HOUR
    await queue.add(item(lane="extraction"))
    assert await due(pool) == await due(pool, lane="extraction") == timedelta(0)


async def test_lease_of_a_lost_worker_is_due_after_its_grace(pool: Pool, workspace_id: UUID) -> None:
    queue = Queue(pool, workspace_id)
    await queue.add(item())
    await queue.claim_one()
    waits = await due(pool, kind=OTHER)
    assert waits is not None
    assert LEASE < waits <= LEASE + GRACE
    await queue.let_leases_run_out()
    overdue = await due(pool, kind=OTHER)
    assert overdue is not None
    assert overdue < timedelta(0)


async def test_worker_asks_for_no_pump_for_a_suspect_that_it_may_not_take(
    pool: Pool, workspace_id: UUID
) -> None:
    queue = Queue(pool, workspace_id)
    await queue.add(item(), item())
    for life in ("a", "b"):
        await queue.claim(2, life)
        await queue.let_leases_run_out()
    held = await queue.claim_one("w1")

    assert await due(pool) != timedelta(0)
    await queue.complete(held)
    assert await due(pool) == timedelta(0)
