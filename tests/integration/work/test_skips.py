"""An item that raises `Skip` is cancelled together with the items that wait for it."""

import asyncio
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.work.states import SKIPPED
from tests.support.work.work_queue_harness import QueueHarness, item

pytestmark = pytest.mark.integration


@pytest.fixture
def queue(pool: Pool, workspace_id: UUID) -> QueueHarness:
    return QueueHarness(pool, workspace_id)


async def test_skip_reaches_all_dependents_and_no_other_item(queue: QueueHarness) -> None:
    first, child, grandchild, other = await queue.add(
        item(1), item(2, after=(0,)), item(3, after=(1, 3)), item(4, priority=0)
    )

    await queue.fail(await queue.claim_one(), reason=SKIPPED)
    late = await queue.enqueue(item(5, after=(grandchild,)), item(6, after=(0,)), item(7, after=(other,)))

    assert await queue.status(first, child, grandchild, other) == [*["cancelled"] * 3, "runnable"]
    assert [each.status for each in late] == ["cancelled", "cancelled", "pending"]
    assert await queue.events(first) == await queue.events(child) == ["cancelled"]
    assert await queue.pool.fetchval("SELECT count(*) FROM work_dead_letters") == 0


async def test_item_that_is_enqueued_during_a_skip_is_not_left_waiting(queue: QueueHarness) -> None:
    for _ in range(10):
        _, child = await queue.add(item(1), item(2, after=(0,)))
        ref = await queue.claim_one()

        _, late = await asyncio.gather(queue.fail(ref, reason=SKIPPED), queue.add(item(3, after=(child,))))

        assert await queue.status(*late) == ["cancelled"]
