"""Schedules recover when Temporal and the database disagree."""

from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest
from temporalio.client import ScheduleHandle

from api.health.model import CheckLevel
from runlane.core import names
from runlane.registry.automation import firings
from runlane.registry.automation.schedules import list_all_schedules
from runlane.settings import Settings
from tests.support.health import run_check
from tests.support.registry.schedule_harness import ScheduleHarness
from tests.support.waiting import until
from workflows.schedule_reconciliation import Drift, find_drift, reconcile_schedules

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def handle(harness: ScheduleHarness, schedule: str) -> ScheduleHandle:
    return harness.client.get_schedule_handle(names.schedule_id(UUID(schedule)))


async def reconcile(harness: ScheduleHarness) -> None:
    await reconcile_schedules(harness.api.pool, harness.client)
    await harness.relay()


async def test_drift_is_reported_and_repaired(schedule_harness: ScheduleHarness, settings: Settings) -> None:
    harness, pool = schedule_harness, schedule_harness.api.pool
    lost, orphan, edited, paused = [
        await harness.create(name) for name in ("lost", "orphan", "edited", "paused")
    ]
    intact = await harness.create(
        "intact", cron=None, every_s=999_999, jitter_s=9, ends_at="2099-01-01T00:00:00+02:00"
    )
    await harness.relay()
    await handle(harness, lost).delete()
    await pool.execute("DELETE FROM schedules WHERE id = $1", orphan)
    await pool.execute("UPDATE schedules SET spec = spec || $2 WHERE id = $1", edited, {"cron": "5 0 1 1 *"})
    await pool.execute("UPDATE schedules SET paused_at = now(), expected_at = NULL WHERE id = $1", paused)
    expected = {lost: Drift.MISSING, orphan: Drift.ORPHANED, edited: Drift.DIFFERENT, paused: Drift.DIFFERENT}

    async def has_drift(wanted: dict[str, Drift]) -> bool:
        async with pool.acquire() as conn:
            drift = await find_drift(harness.client, await list_all_schedules(conn))
        return all(drift.get(UUID(key)) == wanted.get(key) for key in (*expected, intact))

    await until(lambda: has_drift(expected), poll_s=0.2)
    check = await run_check(settings, "schedules")
    await reconcile(harness)
    await until(lambda: has_drift({}), poll_s=0.2)

    assert check.level is CheckLevel.FAIL
    assert f"The schedule {lost} is missing from Temporal." in check.detail


@pytest.mark.parametrize(("is_paused", "outcomes"), [(False, ["ran", "buffered"]), (True, ["missed"] * 2)])
async def test_undelivered_firings_are_processed_once(
    schedule_harness: ScheduleHarness, outcomes: list[str], *, is_paused: bool
) -> None:
    harness = schedule_harness
    oldest = datetime.now(UTC).replace(second=0, microsecond=0) - timedelta(minutes=150)
    schedule = await harness.create(cron=f"{oldest.minute} * * * *", catch_up_s=7200, overlap="buffer_one")
    await harness.relay()
    await (handle(harness, schedule).pause() if is_paused else handle(harness, schedule).delete())
    await harness.api.pool.execute("UPDATE schedules SET expected_at = $1", oldest)

    for _ in range(2):
        await reconcile(harness)

    assert [entry["outcome"] for entry in await harness.list_firings(schedule)] == outcomes
    assert (await harness.describe(schedule)).state.paused is is_paused
    # The firing outside the catch-up window is left for the sweep to report.
    assert await harness.api.pool.fetchval("SELECT expected_at FROM schedules") == oldest


async def test_buffered_firing_gets_its_workflow_back(schedule_harness: ScheduleHarness) -> None:
    harness = schedule_harness
    schedule = await harness.create(overlap="buffer_one")
    for hour in (0, 1):
        await harness.fire(schedule, hour)

    await reconcile(harness)

    workflow = harness.client.get_workflow_handle(f"{names.firing_workflow_id(UUID(schedule))}-1")
    assert (await workflow.describe()).close_time is None


async def test_each_day_of_a_clock_change_has_one_run(schedule_harness: ScheduleHarness) -> None:
    harness, pool = schedule_harness, schedule_harness.api.pool
    schedule = await harness.create(cron="30 2 * * *", time_zone="Europe/Berlin", overlap="allow")
    spring = {"catch_up_s": 2_000_000_000, "ends_at": "2025-03-30T12:00:00Z"}
    async with pool.acquire() as conn, conn.transaction():
        for hour in (0, 1):  # Both are 02:30 in Berlin.
            due_at = datetime(2024, 10, 27, hour, 30, tzinfo=UTC)
            await firings.process_firing(conn, firings.DueFiring(UUID(schedule), due_at, f"firing-{hour}"))
        await conn.execute(
            "UPDATE schedules SET spec = spec || $1, expected_at = '2025-03-30T00:00Z'", spring
        )

    await reconcile_schedules(pool, harness.client)

    history = {entry["due_at"]: entry["outcome"] for entry in await harness.list_firings(schedule)}
    assert history == {"2024-10-27T00:30:00Z": "ran", "2025-03-30T01:30:00Z": "ran"}
