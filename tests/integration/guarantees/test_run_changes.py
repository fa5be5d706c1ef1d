# ruff: noqa: S608  # SQL interpolates only constants.
"""A run has one owner, ends once, and gets no jobs after its end."""

import asyncio
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any
from uuid import UUID

import pytest
from temporalio.service import RPCError, RPCStatusCode

from activities.runs import RunActivities, RunRef
from activities.schedules import DecideFiringInput, ScheduleActivities
from lanes.tasks import backlogs
from runlane.bridge.bus import outbox
from runlane.core import names
from runlane.db import commands
from runlane.db.connection import Connection, Pool
from runlane.db.parking import Loop
from runlane.maintenance import recovery
from runlane.registry.automation import firings
from runlane.registry.definitions.service import read_definition
from runlane.registry.jobs import admission
from runlane.registry.lifecycle.states import RunVerb
from runlane.registry.runs import service
from runlane.registry.runs.advance import AdvanceRequest
from runlane.registry.runs.cancel import cancel_open_steps
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs import shards
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.registry.scans import host_flow
from runlane.work.applications import register_kinds
from tests.support.api_harness import ApiHarness, Caller
from tests.support.bus.event_bus import cancelled
from tests.support.guards import (
    Crash,
    Operation,
    Race,
    commit,
    count_events,
    crash_after_event,
    race,
    sql,
    supposing,
    unchanged,
)
from tests.support.registry.dispatched_run import OWNER
from tests.support.registry.run_changes import adopt_run, advance_run, close_run, close_step
from tests.support.registry.run_harness import RunHarness, graph
from tests.support.registry.single_batch import SingleBatch
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.registry.task_steps import KINDS, advance_step, echo
from tests.support.work.work_queue_harness import QueueHarness

pytestmark = pytest.mark.integration

LOCK_RUN = sql("SELECT FROM job_histories FOR NO KEY UPDATE")
END_JOBS = "UPDATE jobs SET status = 'cancelled', completed_at = now()"
CLOSE_RUN = "UPDATE job_histories SET status = 'cancelled', closed_at = now()"
CLOSE_STEP = "UPDATE run_steps SET status = 'cancelled', closed_at = now()"
RESTART_ADMISSION = "UPDATE run_steps SET admitted_at = NULL, admit_cursor = NULL"
TABLES = ("job_histories", "run_steps", "jobs")


async def test_changes_to_a_run_wait_for_its_lock(pool: Pool, batch: SingleBatch) -> None:
    run_id = batch.run_id
    await commit(pool, partial(commands.nudge_runs, run_ids=[run_id]))
    operations: dict[str, Operation[object]] = {
        "admit": lambda conn: admission.admit_chunk(conn, run_id, "only"),
        "open shards": lambda conn: shards.open_shards(conn, run_id, "only", 0),
        "pass hosts on": lambda conn: host_flow.pass_hosts_on(conn, run_id),
        "advance": lambda conn: advance_run(conn, AdvanceRequest(run_id, OWNER.workflow_run_id)),
        "nudge again": lambda conn: commands.nudge_runs(conn, [run_id]),
    }

    for name, operation in operations.items():
        assert (await race(pool, LOCK_RUN, operation)).has_waited, name


async def test_closed_run_or_step_admits_no_jobs(pool: Pool, batch: SingleBatch) -> None:
    for statement, jobs in ((CLOSE_RUN, 0), (CLOSE_STEP, 0), ("", 2)):
        async with supposing(pool, f"DELETE FROM jobs; {RESTART_ADMISSION}; {statement}") as conn:
            assert (await admission.admit_chunk(conn, batch.run_id, "only")).jobs == jobs, statement
    async with supposing(pool, CLOSE_RUN) as conn:
        assert await shards.open_shards(conn, batch.run_id, "only", 1) == []


async def test_repeated_chunk_adds_no_jobs(pool: Pool, batch: SingleBatch) -> None:
    async with supposing(pool, RESTART_ADMISSION) as conn, unchanged(conn, "jobs"):
        await admission.admit_chunk(conn, batch.run_id, "only")


async def test_ended_run_or_step_keeps_its_status(pool: Pool, batch: SingleBatch) -> None:
    async with supposing(pool, f"{END_JOBS}; {CLOSE_STEP}") as conn, unchanged(conn, *TABLES):
        await admission.open_step(conn, batch.run_id, "only")
        events = outbox.Buffer()
        await service.skip_steps(conn, batch.run_id, ["only"], events)
        await events.flush(conn)
        await close_step(conn, batch.run_id, "only")
        await cancel_open_steps(conn, batch.run_id)
    async with supposing(pool, f"{END_JOBS}; {CLOSE_RUN}") as conn, unchanged(conn, *TABLES):
        await service.mark_running(conn, batch.run_id)
        await close_step(conn, batch.run_id, "only")
        await close_run(conn, batch.run_id, RunVerb.COMPLETE)


async def test_run_or_step_with_a_live_job_stays_open(pool: Pool, batch: SingleBatch) -> None:
    async with pool.acquire() as conn, unchanged(conn, *TABLES):
        await close_step(conn, batch.run_id, "only")
        await close_run(conn, batch.run_id, RunVerb.COMPLETE)


async def test_concurrent_cancellations_end_a_run_once(pool: Pool, batch: SingleBatch) -> None:
    assert await race(pool, batch.cancel, batch.cancel) == Race(0, has_waited=True)
    assert await count_events(pool, "workflow.run.cancelled") == 1
    assert await count_events(pool, "job.cancelled") == 2


async def test_only_the_owner_advances_a_run(pool: Pool, batch: SingleBatch) -> None:
    async with supposing(pool, END_JOBS) as conn:
        async with unchanged(conn, *TABLES):
            await advance_run(conn, AdvanceRequest(batch.run_id, "predecessor", drained=["only"]))
        await advance_run(conn, AdvanceRequest(batch.run_id, OWNER.workflow_run_id, drained=["only"]))

        assert await count_events(conn, "workflow.step.cancelled") == 1
        assert await count_events(conn, "workflow.run.cancelled") == 1


async def test_new_owner_takes_over_running_batches(pool: Pool, batch: SingleBatch) -> None:
    await commit(pool, batch.claim)
    successor = service.RunOwner("successor", OWNER.started_at + timedelta(seconds=1))

    async with pool.acquire() as conn, unchanged(conn, "jobs"):
        assert await adopt_run(conn, batch.run_id, successor) == [batch.dispatch_id]


async def test_batch_of_a_lost_worker_is_recovered(pool: Pool, batch: SingleBatch) -> None:
    await commit(pool, batch.claim)
    workflow_id = names.run_workflow_id(batch.run_id)

    for change, orphans in {
        "status = 'offline'": [batch.dispatch_id],
        "deleted_at = now()": [batch.dispatch_id],
        "incarnation = uuidv7(), joined_at = now()": [batch.dispatch_id],
        "status = 'draining'": [],
    }.items():
        async with supposing(pool, f"UPDATE workers SET {change}") as conn:
            assert await recovery.nudge_unowned(conn, 10) == len(orphans), change
            assert (await service.resync_run(conn, batch.run_id, workflow_id)).orphans == orphans, change


async def test_sweeps_find_lost_batches_nudges_and_workflows(pool: Pool, batch: SingleBatch) -> None:
    an_hour_later = """UPDATE commands SET done_at = now();
        UPDATE dispatches SET closed_at = now() - interval '1 h';
        UPDATE job_histories SET created_at = now() - interval '1 h', nudged_at = now() - interval '1 h'"""

    async with supposing(pool, an_hour_later) as conn:
        assert await recovery.find_orphaned(conn, UUID(int=0), 10) == [batch.dispatch_id]
        assert await recovery.repeat_nudges(conn, 10) == 1
        open_runs = await recovery.find_open_runs(conn, UUID(int=0), 10)
        assert await recovery.restart_runs(conn, open_runs) == [batch.run_id]


async def test_command_goes_to_one_relay_until_it_is_done(pool: Pool, batch: SingleBatch) -> None:
    await pool.execute("UPDATE commands SET due_at = now()")
    claim = partial(commands.claim_due, limit=10, kinds=[commands.CommandKind.START_RUN])

    assert await race(pool, claim, claim) == Race([], has_waited=False)
    [command] = await commit(pool, claim)
    await commit(pool, partial(commands.mark_done, command_ids=[command.command_id]))
    assert await commit(pool, claim) == []


async def test_activity_changes_a_run_together_with_its_events(pool: Pool, batch: SingleBatch) -> None:
    ref = RunRef(str(batch.run_id), names.run_workflow_id(batch.run_id))

    async with unchanged(pool, *TABLES), crash_after_event("workflow.run.cancelled"):
        await RunActivities(pool, heartbeat_s=60).cancel_run(ref)


async def test_request_stores_a_run_together_with_its_events(api: ApiHarness, caller: Caller) -> None:
    target = await api.add_target(caller)

    async with unchanged(api.pool, *TABLES, "commands"), crash_after_event("job.created"):
        await api.start_run(caller, target)


@pytest.fixture
async def task_run(pool: Pool, workspace_id: UUID) -> UUID:
    """A run whose step `only` has a job without a work item."""
    async with pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, KINDS, "worker")
        definition = await read_definition(conn, workspace_id, {"name": "test", "jobs": {"only": echo()}})
        run = await start_run(conn, StartRun(workspace_id, definition, ScanOptions(), "test"))
        await adopt_run(conn, run.run_id, OWNER)
    return run.run_id


async def test_task_job_gets_one_item_and_none_while_it_is_locked(pool: Pool, task_run: UUID) -> None:
    advance = partial(advance_step, run_id=task_run, step_id="only")

    for table in TABLES:
        await race(pool, sql(f"SELECT FROM {table} FOR NO KEY UPDATE"), advance)
        assert await pool.fetchval("SELECT count(*) FROM work_items") == 0, table
    for _ in range(2):
        await commit(pool, advance)
        assert await pool.fetchval("SELECT count(*) FROM work_items") == 1


async def test_task_job_ends_together_with_its_event(pool: Pool, workspace_id: UUID, task_run: UUID) -> None:
    await commit(pool, partial(advance_step, run_id=task_run, step_id="only"))
    await QueueHarness(pool, workspace_id).cancel(await pool.fetchval("SELECT id FROM work_items"))

    async with pool.acquire() as conn, unchanged(pool, "jobs"), crash_after_event("job.cancelled"):
        await advance_step(conn, task_run, "only")


async def test_dispatch_waits_for_a_takeover_and_then_gets_nothing(pool: Pool, batch: SingleBatch) -> None:
    successor = service.RunOwner("successor", OWNER.started_at + timedelta(seconds=1))
    adopt = partial(adopt_run, run_id=batch.run_id, owner=successor)

    assert await race(pool, adopt, batch.dispatch) == Race([], has_waited=True)


async def test_command_is_locked_while_it_is_sent_and_kept_if_that_fails(
    idle_harness: RunHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool = idle_harness.pool
    await idle_harness.begin(graph(a=[]))
    errors = [
        TimeoutError(),
        RPCError("down", RPCStatusCode.UNAVAILABLE, b""),
        RPCError("no namespace", RPCStatusCode.NOT_FOUND, b""),
    ]
    unlocked = []

    async def fail(*_: object) -> None:
        unlocked.extend(await pool.fetch("SELECT id FROM commands FOR UPDATE SKIP LOCKED"))
        raise errors.pop()

    monkeypatch.setattr("runlane.processes.command_relay._call_temporal", fail)
    for _ in range(3):
        await pool.execute("UPDATE commands SET due_at = now()")
        await idle_harness.relay()

    assert unlocked == []
    assert await pool.fetchval("SELECT attempts FROM commands WHERE done_at IS NULL") == 3


async def test_rest_of_a_cancellation_is_stored_together_with_its_events(
    pool: Pool, batch: SingleBatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.registry.runs.cancel.CHUNK_SIZE", 1)
    await commit(pool, batch.cancel)

    async with unchanged(pool, "jobs"), crash_after_event("job.cancelled"):
        await backlogs.advance_operations(pool, asyncio.Event())


async def test_sweep_stores_nothing_if_it_crashes(sweeps: SweepHarness, workspace_id: UUID) -> None:
    async def emit(conn: Connection, *_: object) -> Any:
        await outbox.insert(conn, [cancelled(workspace_id)])

    async with unchanged(sweeps.pool):
        async with crash_after_event("job.cancelled"):
            await sweeps.activities._apply(Loop("test"), [workspace_id], emit)
        async with crash_after_event("job.cancelled"):
            await sweeps.activities._once(emit, Loop("test"), "")


async def test_schedule_starts_a_run_together_with_its_events_and_once(
    api: ApiHarness, caller: Caller
) -> None:
    scope = {"targets": [await api.add_target(caller)]}
    schedule = {"name": "hourly", "every_s": 3_600, "definition": "domain_discovery", "scope": scope}
    schedule_id = (await caller.http.post("/v1/schedules", json=schedule)).json()["id"]
    firing = DecideFiringInput(schedule_id=schedule_id, due_at=datetime.now(UTC), workflow_id="firing")
    decide = ScheduleActivities(api.pool).decide_firing
    process = firings.process_firing

    async def process_and_crash(conn: Connection, due: firings.DueFiring) -> None:
        await process(conn, due)
        raise Crash

    async with unchanged(api.pool, *TABLES):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(firings, "process_firing", process_and_crash)
            with pytest.raises(Crash):
                await decide(firing)

    assert await decide(firing) == await decide(firing)
    assert await api.pool.fetchval("SELECT count(*) FROM job_histories") == 1
