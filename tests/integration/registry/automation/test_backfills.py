"""What holds up the times of a backfill, and what makes them unnecessary."""

from collections.abc import AsyncIterator

import pytest

from runlane.db.connection import Pool
from runlane.registry.automation import backfills
from runlane.settings import Settings
from tests.support.registry.schedule_harness import ScheduleHarness, open_schedule_harness

pytestmark = pytest.mark.integration

DAILY = "0 0 * * *"


@pytest.fixture
async def harness(settings: Settings, pool: Pool) -> AsyncIterator[ScheduleHarness]:
    async with open_schedule_harness(settings, pool) as harness:
        yield harness


async def request(harness: ScheduleHarness, schedule: str) -> list[int]:
    """Ask for 2 to 4 January, and return the days that are queued."""
    days = {"start": "2026-01-02", "end": "2026-01-04"}
    response = await harness.caller.http.post(f"/v1/schedules/{schedule}/backfill", json=days)
    return [int(time[8:10]) for time in response.raise_for_status().json()["queued"]]


async def advance(harness: ScheduleHarness, schedule: str) -> list[str]:
    """Start what can start, and return the outcome of each of a schedule's times."""
    async with harness.api.pool.acquire() as conn:
        for _ in range(2):
            await backfills.start_due_runs(conn)
        outcomes = "SELECT outcome FROM schedule_firings WHERE schedule_id = $1 ORDER BY due_at"
        return [row["outcome"] for row in await conn.fetch(outcomes, schedule)]


async def start_by_hand(harness: ScheduleHarness, **fields: str) -> None:
    body = {"definition": "domain_discovery", "scope": {"targets": [harness.target]}, **fields}
    (await harness.caller.http.post("/v1/runs", json=body)).raise_for_status()


async def test_regular_run_is_in_the_way_unless_overlaps_are_allowed(harness: ScheduleHarness) -> None:
    for overlap, first in (("skip", "buffered"), ("cancel_other", "buffered"), ("allow", "ran")):
        schedule = await harness.create(overlap, cron=DAILY, overlap=overlap)
        await harness.fire(schedule)
        await request(harness, schedule)

        assert await advance(harness, schedule) == ["ran", first, "buffered", "buffered"], overlap


async def test_deleted_schedule_ends_its_backfill_and_its_runs_count_for_the_next(
    harness: ScheduleHarness,
) -> None:
    old = await harness.create("old", cron=DAILY)
    await request(harness, old)
    await advance(harness, old)
    await harness.apply_action(old, "delete")
    assert await advance(harness, old) == ["ran", "skipped", "skipped"]

    new = await harness.create("new", cron=DAILY)
    assert await request(harness, new) == [3, 4]
    for outcome in ("missed", "skipped"):
        await harness.api.pool.execute(
            "UPDATE schedule_firings SET outcome = $2 WHERE schedule_id = $1", new, outcome
        )
        assert await request(harness, new) == [3, 4]

    await start_by_hand(harness, scheduled_at="2026-01-03T00:00Z")
    assert await advance(harness, new) == ["skipped", "ran"]


async def test_time_keeps_waiting_while_its_key_is_taken(harness: ScheduleHarness) -> None:
    schedule = await harness.create(cron=DAILY, key="report")
    await start_by_hand(harness, key="report")
    await request(harness, schedule)

    assert await advance(harness, schedule) == ["buffered"] * 3
