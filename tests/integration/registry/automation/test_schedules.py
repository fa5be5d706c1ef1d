"""Synchronization of schedules to Temporal, and processing of their firings."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

import pytest
from temporalio.api.workflowservice.v1 import ListScheduleMatchingTimesRequest
from temporalio.client import ScheduleActionExecutionStartWorkflow, ScheduleBackfill, ScheduleOverlapPolicy
from temporalio.service import RPCError

from runlane.core import names
from runlane.core.schedule_spec import FiringOutcome, parse_timing
from runlane.maintenance.model import SweepPart
from runlane.settings import Settings
from tests.support.api_harness import assert_problem
from tests.support.registry.schedule_harness import YEARLY, ScheduleHarness, has_items, run_firing_worker
from tests.support.registry.sweep_harness import open_sweep_harness
from tests.support.waiting import until
from workflows.schedules import build_spec

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_schedule_changes_are_synchronized_to_temporal(schedule_harness: ScheduleHarness) -> None:
    schedule = await schedule_harness.create(
        cron="30 2 * * mon-fri", time_zone="Europe/Berlin", catch_up_s=7200
    )
    await schedule_harness.relay()
    created = await schedule_harness.describe(schedule)
    await schedule_harness.apply_action(schedule, "pause")
    await schedule_harness.relay()
    paused = await schedule_harness.describe(schedule)
    shown = (await schedule_harness.caller.http.get(f"/v1/schedules/{schedule}")).json()
    await schedule_harness.apply_action(schedule, "resume")
    await schedule_harness.relay()
    resumed = await schedule_harness.describe(schedule)
    await schedule_harness.apply_action(schedule, "delete")
    await schedule_harness.relay()

    assert created.policy.catchup_window == timedelta(hours=2)
    assert (created.state.paused, paused.state.paused, resumed.state.paused) == (False, True, False)
    assert (shown["next_firings"], shown["paused_at"] is not None) == ([], True)
    with pytest.raises(RPCError):
        await schedule_harness.describe(schedule)
    assert await schedule_harness.events("scan.schedule.%") == [
        "scan.schedule.created", "scan.schedule.updated", "scan.schedule.updated", "scan.schedule.deleted",
    ]  # fmt: skip
    gone = await schedule_harness.caller.http.get(f"/v1/schedules/{schedule}")
    assert_problem(gone, 404, "schedule.not_found")


async def test_pause_set_in_temporal_survives_synchronization(
    schedule_harness: ScheduleHarness,
) -> None:
    schedule = await schedule_harness.create()
    await schedule_harness.relay()
    await schedule_harness.client.get_schedule_handle(names.schedule_id(UUID(schedule))).pause(
        note="maintenance"
    )

    await schedule_harness.apply_action(schedule, "pause")
    await schedule_harness.apply_action(schedule, "resume")
    await schedule_harness.relay()

    state = (await schedule_harness.describe(schedule)).state
    assert (state.paused, state.note) == (True, "maintenance")


async def test_temporal_fires_at_the_listed_times_except_in_a_skipped_hour(
    schedule_harness: ScheduleHarness,
) -> None:
    cases: list[tuple[dict[str, object], datetime]] = [
        ({"cron": "30 2 * * *", "time_zone": "Europe/Berlin"}, datetime(2024, 3, 29, tzinfo=UTC)),
        ({"cron": "30 2 * * *", "time_zone": "Europe/Berlin"}, datetime(2024, 10, 25, tzinfo=UTC)),
        ({"cron": "*/20 1,2 * * *", "time_zone": "America/New_York"}, datetime(2024, 11, 3, tzinfo=UTC)),
        ({"cron": "*/45 5-7/2 * */2 sun,wed"}, datetime(2024, 12, 1, tzinfo=UTC)),
        ({"every_s": 5400}, datetime(2024, 12, 1, tzinfo=UTC)),
    ]
    plain = {"time_zone": "UTC", "jitter_s": 0, "overlap": "skip", "catch_up_s": 60}
    for spec, start_at in cases:
        schedule = await schedule_harness.create(f"fires {uuid4()}")
        await schedule_harness.relay()
        timing = parse_timing(plain | spec, UUID(schedule))
        request = replace(await schedule_harness.describe(schedule), spec=build_spec(timing))
        handle = schedule_harness.client.get_schedule_handle(f"test/{schedule}")
        await schedule_harness.client.create_schedule(handle.id, request)
        query = ListScheduleMatchingTimesRequest(
            namespace=schedule_harness.client.namespace, schedule_id=handle.id
        )
        query.start_time.FromDatetime(start_at - timedelta(seconds=1))
        query.end_time.FromDatetime(start_at + timedelta(days=45))
        matches = await schedule_harness.client.workflow_service.list_schedule_matching_times(query)
        await handle.delete()

        temporal_times = [each.ToDatetime(UTC) for each in matches.start_time]
        delivered = {timing.normalize(due_at) for due_at in temporal_times}
        listed = timing.next_firings(start_at - timedelta(seconds=1), len(temporal_times) + 1)
        left_to_reconciliation = {datetime(2024, 3, 31, 1, 30, tzinfo=UTC)}
        assert {due_at for due_at in listed if due_at <= max(delivered)} - left_to_reconciliation == delivered


async def test_temporal_starts_one_run_a_day_when_the_clocks_go_back(
    schedule_harness: ScheduleHarness,
) -> None:
    harness = schedule_harness
    schedule = await harness.create(cron="30 2 26-28 10 *", time_zone="Europe/Berlin", overlap="allow")
    await harness.relay()
    handle = harness.client.get_schedule_handle(names.schedule_id(UUID(schedule)))
    # The server's clock cannot be set, so its scheduler replays these days.
    days = datetime(2024, 10, 25, tzinfo=UTC), datetime(2024, 10, 29, tzinfo=UTC)

    async def has_fired() -> bool:
        info = (await handle.describe()).info
        for action in info.recent_actions:
            assert isinstance(action.action, ScheduleActionExecutionStartWorkflow)
            await harness.client.get_workflow_handle(action.action.workflow_id).result()
        return any(action.scheduled_at.day == 28 for action in info.recent_actions)

    async with run_firing_worker(harness):
        await handle.backfill(ScheduleBackfill(*days, overlap=ScheduleOverlapPolicy.ALLOW_ALL))
        await until(has_fired)

    runs = (await harness.caller.http.get("/v1/runs")).json()["items"]
    assert sorted(datetime.fromisoformat(run["scheduled_at"]) for run in runs) == [
        datetime(2024, 10, day, hour, 30, tzinfo=UTC) for day, hour in ((26, 0), (27, 0), (28, 1))
    ]


async def test_firings_are_recorded_once_under_their_scheduled_time(
    schedule_harness: ScheduleHarness,
) -> None:
    # An hourly schedule could really fire during the test.
    schedule = await schedule_harness.create(cron="0 4-6 1 1 *", overlap="buffer_one", jitter_s=600)
    await schedule_harness.relay()
    handle = schedule_harness.client.get_schedule_handle(names.schedule_id(UUID(schedule)))
    since, until_then = datetime(2026, 1, 1, 3, 30, tzinfo=UTC), datetime(2026, 1, 1, 6, 30, tzinfo=UTC)
    backfill = ScheduleBackfill(since, until_then, overlap=ScheduleOverlapPolicy.ALLOW_ALL)

    async def outcomes() -> list[object]:
        return [entry["outcome"] for entry in await schedule_harness.list_firings(schedule)]

    async with run_firing_worker(schedule_harness):
        await handle.backfill(backfill)
        await until(lambda: has_items(outcomes, ["ran", "buffered", "skipped"]))
        (ran, *_) = [
            entry for entry in await schedule_harness.list_firings(schedule) if entry["outcome"] == "ran"
        ]
        await schedule_harness.caller.http.post(f"/v1/runs/{ran['run_id']}/cancel")
        await schedule_harness.relay()
        await until(lambda: has_items(outcomes, ["ran", "ran", "skipped"]))
        again = await schedule_harness.fire(schedule, 4)

    history = await schedule_harness.list_firings(schedule)
    assert [entry["due_at"] for entry in history] == [f"2026-01-01T0{hour}:00:00Z" for hour in (4, 5, 6)]
    runs = (await schedule_harness.caller.http.get("/v1/runs")).json()["items"]
    assert {run["id"] for run in runs} == {entry["run_id"] for entry in history} - {None}
    assert {(run["trigger"], run["name"]) for run in runs} == {("schedule", "nightly")}
    assert again.outcome in {FiringOutcome.RAN, FiringOutcome.SKIPPED}
    assert len(runs) == 2


async def test_duplicate_firing_starts_one_run(schedule_harness: ScheduleHarness) -> None:
    schedule = await schedule_harness.create()

    first, second = await asyncio.gather(schedule_harness.fire(schedule), schedule_harness.fire(schedule))

    assert first == second
    assert first.outcome is FiringOutcome.RAN
    assert await schedule_harness.api.pool.fetchval("SELECT count(*) FROM job_histories") == 1


async def test_previous_run_is_cancelled_by_cancel_other_but_not_by_allow(
    schedule_harness: ScheduleHarness,
) -> None:
    replacing = await schedule_harness.create("replacing", overlap="cancel_other")
    both = await schedule_harness.create("both", overlap="allow")

    fired = [await schedule_harness.fire(schedule, hour) for schedule in (replacing, both) for hour in (0, 1)]

    status = {
        row["id"]: row["status"]
        for row in await schedule_harness.api.pool.fetch("SELECT id, status FROM job_histories")
    }
    assert [status[item.run_id] for item in fired] == ["cancelled", "accepted", "accepted", "accepted"]


async def test_rejected_start_is_skipped_without_cancelling_the_previous_run(
    schedule_harness: ScheduleHarness,
) -> None:
    schedule = await schedule_harness.create(overlap="cancel_other")
    first = await schedule_harness.fire(schedule, 0)
    await schedule_harness.api.pool.execute("UPDATE targets SET deleted_at = clock_timestamp()")

    second = await schedule_harness.fire(schedule, 1)

    assert second.outcome is FiringOutcome.SKIPPED
    assert second.reason is not None
    assert second.reason.startswith("run.no_target")
    status = await schedule_harness.api.pool.fetchval(
        "SELECT status FROM job_histories WHERE id = $1", first.run_id
    )
    assert status == "accepted"


async def test_firing_of_a_deleted_schedule_starts_nothing(schedule_harness: ScheduleHarness) -> None:
    schedule = await schedule_harness.create()
    await schedule_harness.apply_action(schedule, "delete")

    fired = await schedule_harness.fire(schedule)

    assert fired.outcome is None
    assert await schedule_harness.api.pool.fetchval("SELECT count(*) FROM job_histories") == 0


async def test_sweep_records_missed_firings_and_recreates_the_schedule(
    schedule_harness: ScheduleHarness, settings: Settings
) -> None:
    schedule = await schedule_harness.create(cron="0 * * * *", catch_up_s=60)
    await schedule_harness.relay()
    await schedule_harness.client.get_schedule_handle(names.schedule_id(UUID(schedule))).delete()
    await schedule_harness.api.pool.execute(
        "UPDATE schedules SET expected_at = date_trunc('hour', clock_timestamp()) - interval '5 hours'"
    )

    async with open_sweep_harness(settings, schedule_harness.api.pool) as sweeps:
        report = await sweeps.sweep(SweepPart.MISSED_FIRINGS)
        again = await sweeps.sweep(SweepPart.MISSED_FIRINGS)
    await schedule_harness.relay()

    history = await schedule_harness.list_firings(schedule)
    assert (report.changed, again.changed) == (1, 0)
    assert {entry["outcome"] for entry in history} == {"missed"}
    assert len(history) in {5, 6}
    assert all("catch-up" in str(entry["reason"]) for entry in history)
    assert not (await schedule_harness.describe(schedule)).state.paused
    assert await schedule_harness.events("scan.schedule.missed") == ["scan.schedule.missed"]


async def test_sweep_finds_missed_firings_around_one_that_ran(
    schedule_harness: ScheduleHarness, settings: Settings
) -> None:
    schedule = await schedule_harness.create(cron="0 * * * *", catch_up_s=60, ends_at="2099-01-01T00:00:00Z")
    await schedule_harness.api.pool.execute("UPDATE schedules SET expected_at = '2026-01-01T00:00Z'")
    await schedule_harness.api.pool.execute(
        """UPDATE schedules SET spec = spec || '{"ends_at": "2026-01-01T02:00:00Z"}'"""
    )
    await schedule_harness.fire(schedule, 1)

    async with open_sweep_harness(settings, schedule_harness.api.pool) as sweeps:
        await sweeps.sweep(SweepPart.MISSED_FIRINGS)

    outcomes = [entry["outcome"] for entry in await schedule_harness.list_firings(schedule)]
    assert outcomes == ["missed", "ran", "missed"]
    data = await schedule_harness.api.pool.fetchval(
        "SELECT data FROM outbox WHERE type = 'scan.schedule.missed'"
    )
    assert data["fires"] == 2
    assert await schedule_harness.api.pool.fetchval("SELECT expected_at FROM schedules") is None


async def test_all_validation_errors_are_reported_at_once(schedule_harness: ScheduleHarness) -> None:
    body = {
        "name": "x", "cron": "61 * * * *", "time_zone": "Mars/Olympus", "scope": {"targets": [str(uuid4())]},
        "definition": {"name": "x", "jobs": {"a": {"run": "nothing"}}},
    }  # fmt: skip

    response = await schedule_harness.caller.http.post("/v1/schedules", json=body)

    problem = assert_problem(response, 422, "schedule.invalid")
    assert problem["fields"].keys() == {"cron", "time_zone", "scope.targets", "jobs.a.run"}  # type: ignore[attr-defined]


async def test_schedules_are_unique_by_name_and_private_to_their_workspace(
    schedule_harness: ScheduleHarness,
) -> None:
    schedule = await schedule_harness.create()
    body = {
        "name": "nightly",
        "definition": "domain_discovery",
        "scope": {"targets": [schedule_harness.target]},
    } | YEARLY

    duplicate = await schedule_harness.caller.http.post("/v1/schedules", json=body)
    async with schedule_harness.api.caller("theirs") as other:
        listed = (await other.http.get("/v1/schedules")).json()["items"]
        shown = await other.http.get(f"/v1/schedules/{schedule}")
        history = await other.http.get(f"/v1/schedules/{schedule}/firings")
        paused = await other.http.post(f"/v1/schedules/{schedule}/pause")
        cross_tenant = await other.http.post("/v1/schedules", json=body)

    assert_problem(duplicate, 409, "schedule.duplicate")
    assert listed == []
    for response in (shown, history, paused):
        assert_problem(response, 404, "schedule.not_found")
    assert_problem(cross_tenant, 404, "target.not_found")
