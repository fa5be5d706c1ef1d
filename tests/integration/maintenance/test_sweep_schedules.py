"""Sweep schedules on a real Temporal server, and how the CLI and doctor report them."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict, replace
from datetime import UTC, datetime, timedelta
from typing import Any, cast

import pytest
import pytest_asyncio
from temporalio.client import (
    Client,
    ScheduleActionStartWorkflow,
    ScheduleBackfill,
    ScheduleOverlapPolicy,
    ScheduleUpdate,
    WorkflowFailureError,
)
from temporalio.worker import Worker

from activities.sweeps import SweepActivities
from api.health.model import CheckLevel
from runlane.cli.errors import ExitCode
from runlane.core import names
from runlane.db.connection import Pool
from runlane.maintenance.model import SWEEPS, Retention, SweepCounts, SweepPart
from runlane.maintenance.retention import build_prune_rules
from runlane.processes.temporal_workers import RUNNER, maintain_schedules
from runlane.settings import Settings
from tests.support.cli import run_cli
from tests.support.health import run_check
from tests.support.registry.sweep_harness import SweepHarness, open_sweep_harness
from tests.support.waiting import until
from workflows.sweep_schedules import (
    build_schedule,
    create_missing_schedules,
    ensure_schedules,
    has_failed,
    read_schedule,
    run_now,
    wait_for_result,
)
from workflows.sweeps import PartReport, SweepWorkflow

pytestmark = pytest.mark.integration

RULES = build_prune_rules(Retention())


@pytest_asyncio.fixture
async def sweeps(settings: Settings, pool: Pool) -> AsyncIterator[SweepHarness]:
    """Yield a harness, then delete its schedules because other tests share the server."""
    async with open_sweep_harness(settings, pool) as harness:
        yield harness
        for sweep in SWEEPS.values():
            await harness.temporal.get_schedule_handle(names.sweep_schedule_id(sweep.name)).delete()


@asynccontextmanager
async def sweep_workers(client: Client, activities: SweepActivities) -> AsyncIterator[None]:
    """Run the workflow and activity workers for sweeps."""
    core = Worker(client, task_queue=names.CORE_QUEUE, workflows=[SweepWorkflow], workflow_runner=RUNNER)
    parts = Worker(client, task_queue=names.SWEEP_QUEUE, activities=[activities.sweep])
    async with core, parts:
        yield


async def schedules_exist(client: Client) -> bool:
    return all([(await read_schedule(client, sweep)).exists for sweep in SWEEPS.values()])


async def test_only_missing_schedules_are_recreated(sweeps: SweepHarness) -> None:
    client = sweeps.temporal
    await ensure_schedules(client)
    await client.get_schedule_handle(names.sweep_schedule_id("jobs")).pause(note="maintenance")
    await client.get_schedule_handle(names.sweep_schedule_id("frequent")).delete()

    await create_missing_schedules(client)

    assert (await read_schedule(client, SWEEPS["frequent"])).exists
    assert (await read_schedule(client, SWEEPS["jobs"])).is_paused


async def test_only_obsolete_sweep_schedules_are_deleted(sweeps: SweepHarness) -> None:
    client = sweeps.temporal
    obsolete = replace(SWEEPS["jobs"], name="obsolete")
    schedule = build_schedule(obsolete)
    other_workflow = ScheduleActionStartWorkflow("Other", id="other", task_queue="other")
    unrelated = {"operator/sweep": schedule, "sweep/other": replace(schedule, action=other_workflow)}
    created = {names.sweep_schedule_id(obsolete.name): schedule, **unrelated}
    await ensure_schedules(client)
    for schedule_id, definition in created.items():
        await client.create_schedule(schedule_id, definition)

    async def all_are_listed() -> bool:
        listed = {entry.id async for entry in await client.list_schedules() if entry.schedule}
        return listed >= {*created, *map(names.sweep_schedule_id, SWEEPS)}

    await until(all_are_listed)

    await asyncio.gather(ensure_schedules(client), ensure_schedules(client))

    for schedule_id in unrelated:
        handle = client.get_schedule_handle(schedule_id)
        assert (await handle.describe()).id == schedule_id
        await handle.delete()
    assert not (await read_schedule(client, obsolete)).exists
    assert await schedules_exist(client)


async def test_ensuring_schedules_preserves_an_operators_pause(
    sweeps: SweepHarness, settings: Settings
) -> None:
    client = sweeps.temporal
    missing = await run_check(settings, "sweeps")
    replicas = [asyncio.create_task(maintain_schedules(settings)) for _ in range(2)]
    await until(lambda: schedules_exist(client))
    for replica in replicas:
        replica.cancel()
    paused = client.get_schedule_handle(names.sweep_schedule_id("jobs"))
    await paused.pause(note="maintenance")

    await ensure_schedules(client)

    states = {name: await read_schedule(client, sweep) for name, sweep in SWEEPS.items()}
    assert {name for name, state in states.items() if state.is_paused} == {"jobs"}
    assert states["jobs"].note == "maintenance"
    described = (await paused.describe()).schedule
    assert described.policy.overlap is ScheduleOverlapPolicy.SKIP
    assert described.policy.catchup_window == SWEEPS["jobs"].every
    found = await run_check(settings, "sweeps")
    assert missing.level is found.level is CheckLevel.FAIL
    assert "The sweep jobs is paused (maintenance)." in found.detail


async def test_current_schedules_are_not_written_again(sweeps: SweepHarness) -> None:
    """A write would undo a pause that arrives after the schedule has been read."""
    client = sweeps.temporal
    await create_missing_schedules(client)

    await ensure_schedules(client)

    for name in SWEEPS:
        described = await client.get_schedule_handle(names.sweep_schedule_id(name)).describe()
        assert described.info.last_updated_at is None, name


@pytest.mark.parametrize(
    "changes",
    [
        {"every": timedelta(days=9)},
        {"at": timedelta(seconds=7)},
        {"parts": ()},
        {"description": "Something else."},
        {"is_concurrent": True},
    ],
    ids=lambda changes: next(iter(changes)),
)
async def test_outdated_schedule_is_updated_and_stays_paused(
    sweeps: SweepHarness, changes: dict[str, Any]
) -> None:
    client, sweep = sweeps.temporal, SWEEPS["jobs"]
    outdated = build_schedule(replace(sweep, **changes))
    handle = await client.create_schedule(names.sweep_schedule_id(sweep.name), outdated)
    await handle.pause()

    await ensure_schedules(client)

    described = await handle.describe()
    assert described.info.last_updated_at is not None
    assert described.schedule.spec.intervals == build_schedule(sweep).spec.intervals
    assert described.schedule.state.paused


async def command(settings: Settings, *arguments: str) -> tuple[int, str]:
    """Run `runlane admin sweep …` and return its exit code and output."""
    env = {
        "RUNLANE_TEMPORAL_ADDRESS": settings.temporal_address,
        "RUNLANE_TEMPORAL_NAMESPACE": settings.temporal_namespace,
        "RUNLANE_STATE_DIR": str(settings.state_dir),
    }
    result = await asyncio.to_thread(
        run_cli, "admin", "sweep", *arguments, cwd=settings.state_dir.parent, env=env
    )
    return result.code, result.out


@pytest.mark.slow
async def test_manual_sweep_reports_its_counts(sweeps: SweepHarness, settings: Settings) -> None:
    unknown, _ = await command(settings, "run", "floor")
    unscheduled, _ = await command(settings, "run", "rows")
    await ensure_schedules(sweeps.temporal)
    await sweeps.pool.execute(
        """INSERT INTO commands (kind, workflow_id, done_at)
           SELECT 'nudge', 'x', clock_timestamp() - interval '8 days' FROM generate_series(1, 1500)"""
    )

    async with sweep_workers(sweeps.temporal, sweeps.activities):
        code, out = await command(settings, "run", "rows", "--json")
        _, listed = await command(settings, "list", "--json")

    assert (unknown, unscheduled, code) == (ExitCode.NOT_FOUND, ExitCode.NOT_FOUND, ExitCode.OK)
    expected = {"part": "old_rows", **asdict(PartReport(1500, 1500, 0, iterations=len(RULES) + 1))}
    assert json.loads(out) == {"name": "rows", "parts": [expected]}
    rows = {row["name"]: row for row in json.loads(listed)}
    assert rows.keys() == SWEEPS.keys()
    assert rows["rows"]["parts"] == [expected]
    assert rows["jobs"]["parts"] is None


@pytest.mark.slow
async def test_failed_part_fails_the_sweep_after_the_others_have_run(
    sweeps: SweepHarness, settings: Settings
) -> None:
    await ensure_schedules(sweeps.temporal)
    unknown = cast(SweepPart, "no_such_part")  # As if a newer version had scheduled it.
    broken = replace(SWEEPS["rows"], parts=(unknown, *SWEEPS["rows"].parts))
    schedule = sweeps.temporal.get_schedule_handle(names.sweep_schedule_id("rows"))
    await schedule.update(lambda _: ScheduleUpdate(build_schedule(broken)))

    async with sweep_workers(sweeps.temporal, sweeps.activities):
        handle = sweeps.temporal.get_workflow_handle(await run_now(sweeps.temporal, broken))
        with pytest.raises(WorkflowFailureError) as failure:
            await handle.result()
        check = await run_check(settings, "sweeps")

    assert "no_such_part" in str(failure.value.cause)
    assert "old_rows" not in str(failure.value.cause)
    history = await handle.fetch_history()
    done = [e for e in history.events if e.HasField("activity_task_completed_event_attributes")]
    assert len(done) == len(RULES)
    assert check.detail.startswith("The sweep rows fails. sweep.incomplete: no_such_part: ")
    assert "`runlane admin sweep run" in check.detail


@pytest.mark.slow
async def test_one_failure_of_a_sweep_that_is_soon_repeated_is_forgiven(
    sweeps: SweepHarness, settings: Settings
) -> None:
    client, sweep = sweeps.temporal, SWEEPS["outbox"]
    await ensure_schedules(client)
    await client.get_workflow_handle(await run_now(client, sweep)).terminate()

    once = await run_check(settings, "sweeps")
    await client.get_workflow_handle(await run_now(client, sweep)).terminate()

    assert once.level is CheckLevel.OK
    assert "The sweep outbox fails." in (await run_check(settings, "sweeps")).detail


@pytest.mark.parametrize(("reason", "is_failure"), [(names.UPGRADE_REASON, False), ("Too large", True)])
async def test_terminated_sweep_has_failed_unless_an_upgrade_ended_it(sweeps, reason, is_failure):
    client, sweep = sweeps.temporal, SWEEPS["rows"]
    await ensure_schedules(client)

    await client.get_workflow_handle(await run_now(client, sweep)).terminate(reason=reason)

    assert await has_failed(client, await read_schedule(client, sweep)) == is_failure


@pytest.mark.slow
async def test_hanging_part_delays_neither_other_parts_nor_the_next_sweep(
    sweeps: SweepHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("activities.sweeps.BUSY_WAIT_S", 0.01)
    client, frequent, calls, release = sweeps.temporal, SWEEPS["frequent"], [], asyncio.Event()

    async def hang(_loop: object, cursor: str) -> SweepCounts:
        calls.append(cursor)
        await release.wait()
        return SweepCounts()

    monkeypatch.setitem(vars(sweeps.activities)["_parts"], frequent.parts[0], hang)
    await ensure_schedules(client)
    async with sweep_workers(client, sweeps.activities):
        schedule = client.get_schedule_handle(names.sweep_schedule_id("frequent"))
        await schedule.pause()
        minute = datetime(2026, 1, 1, tzinfo=UTC)
        await schedule.backfill(ScheduleBackfill(minute, minute + timedelta(seconds=30)))
        await until(lambda: len(calls))
        beside = await wait_for_result(client, await run_now(client, frequent))
        monkeypatch.setattr("activities.sweeps.HANGS_AFTER_S", 0)
        with pytest.raises(WorkflowFailureError) as failure:
            await wait_for_result(client, await run_now(client, frequent))
        is_reported = await has_failed(client, await read_schedule(client, frequent))
        release.set()

    assert (len(calls), set(beside.parts), is_reported) == (1, set(frequent.parts), True)
    assert str(failure.value.cause).count("has not returned") == 1
    assert (await schedule.describe()).schedule.policy.overlap is ScheduleOverlapPolicy.ALLOW_ALL
