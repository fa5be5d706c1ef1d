"""Priority aging and archiving of work items."""

from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.maintenance.model import SweepCounts, SweepPart
from runlane.settings import Settings
from runlane.work.applications import register_kinds
from runlane_sdk import Payload, WorkKind
from tests.support.registry.sweep_harness import open_sweep_harness
from tests.support.work.work_queue_harness import QueueHarness, another_workspace, claimed_ids, item

pytestmark = pytest.mark.integration


@pytest.fixture
def queue(pool: Pool, workspace_id: UUID) -> QueueHarness:
    return QueueHarness(pool, workspace_id)


@pytest.fixture
def aging(settings: Settings) -> Settings:
    """Return settings with one priority step per minute."""
    return settings.model_copy(update={"work_aging_interval_s": 60})


async def sweep_after(
    passed: timedelta, part: SweepPart, settings: Settings, queue: QueueHarness
) -> SweepCounts:
    await queue.pool.execute(
        """UPDATE work_items SET run_after = run_after - $1::interval, created_at = created_at - $1::interval,
             ended_at = ended_at - $1::interval""",
        passed,
    )
    async with open_sweep_harness(settings, queue.pool) as harness:
        return await harness.sweep(part)


async def ranks(queue: QueueHarness, ids: list[UUID]) -> list[tuple[int, int]]:
    rows = [await queue.row(item_id) for item_id in ids]
    return [(row["priority"], row["aged"]) for row in rows]


async def test_aging_is_disabled_by_default(queue: QueueHarness, settings: Settings) -> None:
    added = await queue.add(item(priority=1))

    assert await sweep_after(timedelta(days=1), SweepPart.WAITING_WORK, settings, queue) == SweepCounts()
    assert await ranks(queue, added) == [(1, 0)]


async def test_due_items_gain_priority_up_to_the_ceiling(queue: QueueHarness, aging: Settings) -> None:
    added = await queue.add(
        item(priority=1), item(priority=9), item(priority=11), item(delay=timedelta(days=1)), item(after=(0,))
    )

    first = await sweep_after(timedelta(minutes=3), SweepPart.WAITING_WORK, aging, queue)
    again = await sweep_after(timedelta(0), SweepPart.WAITING_WORK, aging, queue)

    assert (first, again) == (SweepCounts(2, 2), SweepCounts())
    assert await ranks(queue, added) == [(4, 3), (10, 1), (11, 0), (5, 0), (5, 0)]


async def test_aging_prevents_starvation_by_a_growing_backlog(queue: QueueHarness, aging: Settings) -> None:
    (low,) = await queue.add(item(priority=1))
    claimed = []

    for _ in range(9):
        await queue.add(*[item(priority=10)] * 9)
        await sweep_after(timedelta(minutes=1), SweepPart.WAITING_WORK, aging, queue)
        claimed += claimed_ids(await queue.claim(1))

    assert claimed.index(low) == 8


async def test_backdated_run_after_gains_no_priority(queue: QueueHarness, aging: Settings) -> None:
    await queue.add(item(run_after=datetime(2001, 1, 1, tzinfo=UTC)))

    assert await sweep_after(timedelta(0), SweepPart.WAITING_WORK, aging, queue) == SweepCounts()


async def test_manual_retry_restores_the_original_priority(queue: QueueHarness, aging: Settings) -> None:
    added = await queue.add(item(priority=1))
    assert await sweep_after(timedelta(hours=1), SweepPart.WAITING_WORK, aging, queue) == SweepCounts(1, 1)
    await queue.fail(await queue.claim_one())

    await queue.retry(added[0])

    assert await ranks(queue, added) == [(1, 0)]


async def test_archiving_continues_past_a_bad_row(
    queue: QueueHarness, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("activities.sweeps.PAGE_SIZE", 2)
    bad, *good = await queue.add(*[item()] * 4)
    good += await (await another_workspace(queue.pool)).add(item())
    await queue.complete(*(claim.ref for claim in await queue.claim(5)))
    await queue.add(item())
    await queue.pool.execute(
        "INSERT INTO work_item_archive VALUES ($1, $2, '{}', '[]')", queue.workspace_id, bad
    )

    early = await sweep_after(timedelta(days=6), SweepPart.ENDED_WORK, settings, queue)
    in_time = await sweep_after(timedelta(days=2), SweepPart.ENDED_WORK, settings, queue)
    await queue.pool.execute("DELETE FROM work_item_archive WHERE item_id = $1", bad)

    assert (early, in_time) == (SweepCounts(), SweepCounts(5, 4, 1))
    archived = await queue.pool.fetch("SELECT id FROM work_items WHERE archived_at IS NOT NULL")
    assert {row["id"] for row in archived} == set(good)


async def test_cron_sweep_enqueues_a_periodic_task(queue: QueueHarness, settings: Settings) -> None:
    async with queue.pool.acquire() as conn:
        await register_kinds(conn, [WorkKind(name="report", payload=Payload, cron="* * * * *")])
        await conn.execute("UPDATE work_kinds SET triggered_since = now() - interval '1 hour'")

    assert await sweep_after(timedelta(0), SweepPart.SCHEDULED_WORK, settings, queue) == SweepCounts(1, 1)
