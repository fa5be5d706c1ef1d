"""A snooze is a retry that counts no failure, until its limit."""

from datetime import timedelta
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.work.leases import record_start
from runlane.work.model import ReportOutcome
from runlane.work.queries import WorkItemDetail, get_item
from runlane.work.snoozes import MAX_KEPT_SNOOZES
from runlane.work.states import SNOOZE_LIMIT
from tests.support.work.work_queue_harness import QueueHarness, item

pytestmark = pytest.mark.integration


@pytest.fixture
def queue(pool: Pool, workspace_id: UUID) -> QueueHarness:
    return QueueHarness(pool, workspace_id)


async def read(queue: QueueHarness, item_id: UUID) -> WorkItemDetail:
    async with queue.pool.acquire() as conn:
        return await get_item(conn, queue.workspace_id, item_id)


async def test_snooze_is_no_failure_and_voids_its_claim(queue: QueueHarness) -> None:
    (item_id,) = await queue.add(item())
    ref = await queue.claim_one()

    (result,) = await queue.snooze(ref)

    found = await read(queue, item_id)
    assert (result.outcome, found.status, found.last_error) == (ReportOutcome.SNOOZED, "runnable", None)
    assert (found.attempts, found.failures, found.snoozes, found.snoozed_until) == (1, 0, 1, found.run_after)
    assert [(each.outcome, each.error) for each in found.attempt_history] == [("snoozed", None)]
    assert await queue.outcomes(item_id) == ["released"]
    assert await queue.events(item_id) == []
    assert not await queue.claim()
    assert all(each.rejection for each in (*await queue.snooze(ref), *await queue.complete(ref)))


async def test_history_keeps_the_latest_snoozes_all_failures_and_all_usage(queue: QueueHarness) -> None:
    (item_id,) = await queue.add(item())
    await queue.fail(await queue.claim_one(), transient=True, delay=timedelta(hours=1), usage={"calls": 1})
    for _ in range(MAX_KEPT_SNOOZES + 3):
        await queue.retry(item_id)
        await queue.snooze(await queue.claim_one(), usage={"calls": 1})
    await queue.retry(item_id)
    await queue.complete(await queue.claim_one(), usage={"calls": 1})
    await queue.archive()

    found = await read(queue, item_id)

    assert [each.attempt for each in found.attempt_history] == [1, *range(5, 26)]
    assert (found.attempt, found.attempts, found.snoozes, found.usage) == (25, 2, 23, {"calls": 25})


async def test_limit_counts_from_the_first_snooze_until_a_manual_retry(queue: QueueHarness) -> None:
    (item_id,) = await queue.add(item())
    await queue.snooze(await queue.claim_one(), delay=timedelta(days=7))
    first = await queue.row(item_id)
    assert first["run_after"] == first["snoozed_since"] + timedelta(days=1)
    await queue.retry(item_id)
    await queue.snooze(await queue.claim_one())
    assert (await queue.row(item_id))["snoozed_since"] == first["snoozed_since"]
    await queue.pool.execute(
        "UPDATE work_items SET snoozed_since = now() - interval '1 day', run_after = now()"
    )

    await queue.snooze(await queue.claim_one())

    found = await read(queue, item_id)
    assert (found.status, found.reason, found.attempts) == ("failed", SNOOZE_LIMIT, 1)
    assert await queue.events(item_id) == ["failed"]
    await queue.retry(item_id)
    await queue.snooze(await queue.claim_one())
    found = await read(queue, item_id)
    assert (found.status, found.attempts, found.snoozes) == ("runnable", 1, 1)


async def test_at_most_once_item_survives_a_crash_before_its_next_call(queue: QueueHarness) -> None:
    (item_id,) = await queue.add(item())
    ref = await queue.claim_one()
    async with queue.pool.acquire() as conn:
        await record_start(conn, ref, is_unrepeatable=True)
    await queue.snooze(ref, max_attempts=1)
    await queue.make_due()
    await queue.claim_one()

    await queue.expire_leases()

    assert (await queue.claim_one("w2")).id == item_id
