# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Periodic recovery of stuck runs and jobs.

It handles these problems:

- A job's result could not be merged.
- A clock jump left a job due far in the future.
- A run's Temporal workflow is missing, or has stopped making progress.

A stuck run is recovered through its workflow, which is nudged or started again.

Source: job registry specification, "When something goes wrong".
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final
from uuid import UUID

from sqlalchemy import select, update

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, Envelope, envelope
from runlane.bridge.events.payloads.scanning import JobResetStuck
from runlane.core import names
from runlane.db import commands, query
from runlane.db.commands import CommandKind, enqueue_start
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP
from runlane.db.tables import job_histories, jobs
from runlane.registry.lifecycle import events as lifecycle_events
from runlane.registry.lifecycle.guards import IN_PROGRESS, LIVE_JOB, PENDING, takes_reruns_sql
from runlane.registry.lifecycle.states import MAX_FAILURES, RunStatus, StepStatus
from runlane.registry.policies import blackouts
from runlane.registry.runs.rerun import CopyOptions, copy_jobs
from runlane.scanning.tools import FanOut
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLSET, WorkflowTool

CAUSE: Final = "sweep"
"""The `jobs.cause` and `job_histories.trigger` of reruns that a sweep creates."""

_NOT_CANCELLED: Final = f"h.status <> '{RunStatus.CANCELLED}' AND s.status <> '{StepStatus.CANCELLED}'"

# Skips jobs whose target or asset has been deleted, because they could never be claimed.
# A rerun of an imported job would scan its host.
_FIND_FAILED_MERGES: Final = f"""
SELECT j.id FROM jobs j
JOIN targets t ON t.id = j.target_id AND t.deleted_at IS NULL
JOIN tools k ON k.id = j.tool_id
JOIN run_steps s ON s.run_id = j.run_id AND s.step_id = j.step_id
JOIN job_histories h ON h.id = j.run_id
WHERE j.retryable AND j.id > $1 AND j.failures_before + j.failures < {MAX_FAILURES} AND {_NOT_CANCELLED}
  AND (j.asset_id IS NOT NULL OR k.fans_out = '{FanOut.TARGETS}') AND h.kind <> '{names.IMPORT_KIND}'
ORDER BY j.id LIMIT $2
"""

_LOCK_FAILED_JOBS: Final = f"""
SELECT j.id, j.workspace_id, j.run_id, j.step_id, j.tool_id, j.category, j.target_id, j.asset_id, j.attempt,
       h.closed_at IS NULL AND {takes_reruns_sql("s")} AS is_open
FROM jobs j
JOIN run_steps s ON s.run_id = j.run_id AND s.step_id = j.step_id
JOIN job_histories h ON h.id = j.run_id
WHERE j.id = ANY($1::uuid[]) AND j.retryable AND {_NOT_CANCELLED}
ORDER BY j.id
FOR UPDATE OF j FOR NO KEY UPDATE OF s, h
"""

# Bypasses the normal start of a run. The step reuses its stored options, and secrets and run quotas are not
# checked, so that nothing can block the repair.
_NEW_RUN: Final = f"""
INSERT INTO job_histories (workspace_id, name, kind, definition, priority, trigger, rerun_of)
SELECT workspace_id, name, kind,
       jsonb_build_object('name', name, 'jobs',
         jsonb_build_object($2::text,
           (definition -> 'jobs' -> $2) - '{{needs,if,tolerance,optional}}'::text[])),
       priority, '{CAUSE}', id
FROM job_histories WHERE id = $1
RETURNING id
"""

_NEW_TARGETS: Final = """
INSERT INTO run_targets (workspace_id, run_id, target_id)
SELECT DISTINCT workspace_id, $2::uuid, target_id FROM jobs WHERE id = ANY($1::uuid[])
"""

_NEW_STEP: Final = f"""
INSERT INTO run_steps (workspace_id, run_id, step_id, position, name, tool_id, status, config, scope_as_of,
                       admitted_at, opened_at, jobs_total)
SELECT workspace_id, $3, step_id, 0, name, tool_id, '{StepStatus.RUNNING}', config, clock_timestamp(),
       clock_timestamp(), clock_timestamp(), $4
FROM run_steps WHERE run_id = $1 AND step_id = $2
"""


async def find_failed_merges(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Find jobs whose results could not be merged and that have retries left."""
    # Uses the index jobs_retryable.
    return await query.fetch_values(conn, _FIND_FAILED_MERGES, after, limit)


async def rerun_failed_merges(conn: Connection, job_ids: Sequence[UUID]) -> list[UUID]:
    """Run jobs again if their results could not be merged. Return those jobs' ids.

    Each job is retried as a new job that keeps the original's failure count. The new job joins the same step
    of the same run if that step is open and no dependent step has started. Otherwise it goes into a new
    run.

    Jobs of cancelled runs and steps are skipped. The original job is marked as not retryable, so a repeated
    call does not retry it twice.
    """
    # Lock runs before jobs, in the same order as a manual rerun.
    run_ids = select(jobs.c.run_id).where(query.any_of(jobs.c.id, job_ids))
    runs = select(job_histories.c.id).where(job_histories.c.id.in_(run_ids)).order_by(job_histories.c.id)
    await query.execute(conn, runs.with_for_update(key_share=True))
    rows = await conn.fetch(_LOCK_FAILED_JOBS, job_ids)
    steps: dict[tuple[UUID, str], list[Record]] = defaultdict(list)
    for row in rows:
        steps[row["run_id"], row["step_id"]].append(row)
    events: list[Envelope] = []
    for (run_id, step_id), failed in steps.items():
        ids = [job["id"] for job in failed]
        destination = run_id if failed[0]["is_open"] else await _create_run(conn, run_id, step_id, ids)
        copies = await copy_jobs(conn, ids, CopyOptions(destination, CAUSE, inherit_failures=True))
        events += [
            lifecycle_events.job_created_event(copies[job["id"]], destination, job, CAUSE)
            for job in failed
            if job["id"] in copies
        ]
        events += [_reset_event(job, copies[job["id"]]) for job in failed if job["id"] in copies]
        if destination == run_id:
            await commands.nudge(conn, [names.run_workflow_id(run_id)])
    done = [row["id"] for row in rows]
    await query.execute(conn, update(jobs).where(query.any_of(jobs.c.id, done)).values(retryable=False))
    await outbox.insert(conn, events)
    return done


async def _create_run(conn: Connection, run_id: UUID, step_id: str, job_ids: list[UUID]) -> UUID:
    new_run_id: UUID = await conn.fetchval(_NEW_RUN, run_id, step_id)
    await conn.execute(_NEW_TARGETS, job_ids, new_run_id)
    await conn.execute(_NEW_STEP, run_id, step_id, new_run_id, len(job_ids))
    workspace = select(job_histories.c.workspace_id).where(job_histories.c.id == new_run_id)
    await enqueue_start(conn, await query.fetch_value(conn, workspace), new_run_id)
    return new_run_id


def _reset_event(job: Record, retry_job_id: UUID) -> Envelope:
    payload = JobResetStuck(
        job_id=job["id"],
        run_id=job["run_id"],
        step_id=job["step_id"],
        tool_id=job["tool_id"],
        attempt=job["attempt"],
        retry_job_id=retry_job_id,
    )
    return envelope(
        EVENT_CATALOG.job.reset_stuck,
        payload,
        workspace_id=job["workspace_id"],
        subject=names.job_subject(job["id"]),
        cause=CAUSE,
    )


MAX_DELAY_S: Final = 600
"""Longer than any legitimate delay: job back-off (144 s), command back-off (60 s) and trigger debouncing."""

_IS_FAR_FUTURE: Final = f"""j.{LIVE_JOB} AND j.dispatch_id IS NULL AND j.status = {PENDING}
  AND j.due_at > clock_timestamp() + interval '{MAX_DELAY_S} s'"""

_FIND_FAR_FUTURE: Final = f"""
SELECT h.id FROM job_histories h
WHERE h.id > $1 AND h.closed_at IS NULL
  AND EXISTS (SELECT FROM jobs j WHERE j.run_id = h.id AND {_IS_FAR_FUTURE})
ORDER BY h.id LIMIT $2
"""

_IS_MISSCHEDULED: Final = f"""
j.run_id = ANY($run_ids::uuid[]) AND {_IS_FAR_FUTURE} AND NOT EXISTS (
  SELECT FROM unnest($workspace_ids::uuid[], $ends::timestamptz[]) AS w (workspace_id, until)
  WHERE w.workspace_id = j.workspace_id AND w.until = j.due_at)
"""

_MISSCHEDULED_RUNS: Final = f"SELECT DISTINCT j.run_id FROM jobs j WHERE {_IS_MISSCHEDULED}"

_RESCHEDULE_JOBS: Final = f"""
UPDATE jobs SET due_at = clock_timestamp()
WHERE (id, workspace_id) IN (
  SELECT j.id, j.workspace_id FROM jobs j WHERE {_IS_MISSCHEDULED} FOR UPDATE SKIP LOCKED)
"""

# Deliveries are excluded because their back-off can legitimately last a day, and so are runs' timeouts.
_RESCHEDULE_COMMANDS: Final = f"""
UPDATE commands SET due_at = clock_timestamp()
WHERE id IN (
  SELECT id FROM commands
  WHERE done_at IS NULL AND kind NOT IN ('{CommandKind.DELIVER}', '{CommandKind.TIMEOUT}')
    AND due_at > clock_timestamp() + interval '{MAX_DELAY_S} s'
  LIMIT $1 FOR UPDATE SKIP LOCKED
)
"""


async def find_far_future_runs(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Find unfinished runs that have a job whose due time is implausibly far in the future.

    A jump of the database's clock can cause such a due time.
    """
    # Uses the indexes job_histories_open and jobs_dispatchable.
    return await query.fetch_values(conn, _FIND_FAR_FUTURE, after, limit)


async def reschedule_jobs(conn: Connection, run_ids: Sequence[UUID]) -> list[UUID]:
    """Reset the due time of these runs' jobs to now if it is implausibly far in the future.

    A jump of the database's clock can cause such a due time. Jobs that are waiting for the end of a blackout
    window are left alone. Returns the ids of the runs whose jobs were changed.
    """
    workspaces = select(job_histories.c.workspace_id).where(query.any_of(job_histories.c.id, run_ids))
    window_ends = [
        (workspace_id, window.until)
        for workspace_id in await query.fetch_values(conn, workspaces.distinct())
        for window in await blackouts.list_open_windows(conn, workspace_id)
    ]
    windows = query.arrays(window_ends, "workspace_ids", "ends")
    found = await query.fetch_values(conn, _MISSCHEDULED_RUNS, run_ids=run_ids, **windows)
    if found:
        await commands.nudge_runs(conn, found)  # Lock order: runs before jobs.
        await query.execute(conn, _RESCHEDULE_JOBS, run_ids=found, **windows)
    return found


async def reschedule_commands(conn: Connection, limit: int) -> int:
    """Reset the due time of commands to now if it is implausibly far in the future.

    A jump of the database's clock can cause such a due time. Changes at most `limit` requests, and returns
    how many it changed.
    """
    return await query.execute(conn, _RESCHEDULE_COMMANDS, limit)


NUDGE_TIMEOUT_S: Final = 30  # An unacknowledged nudge is repeated after this.
START_GRACE_S: Final = 60  # The workflow of a younger run may not have started yet.
ORPHANED_S: Final = 120  # A batch is orphaned once its dispatch or shard has been closed this long.

STALLED_S: Final = 120
LOOKBACK_DAYS: Final = 7  # From the specification, as is the limit of 50 runs per sweep.
MAX_STALLED_RUNS: Final = 50

_PENDING_NUDGE: Final = f"SELECT FROM commands c WHERE c.done_at IS NULL AND c.kind = '{CommandKind.NUDGE}'"

_REPEAT_NUDGES: Final = f"""
WITH late_runs AS (
  SELECT id FROM job_histories h
  WHERE closed_at IS NULL AND nudged_at < clock_timestamp() - interval '{NUDGE_TIMEOUT_S} s'
    AND NOT EXISTS ({_PENDING_NUDGE} AND c.workflow_id = '{names.RUN_PREFIX}' || h.id)
  LIMIT $1 FOR UPDATE SKIP LOCKED
), runs AS (
  UPDATE job_histories SET nudged_at = clock_timestamp()
  FROM late_runs l WHERE job_histories.id = l.id
  RETURNING job_histories.workspace_id, '{names.RUN_PREFIX}' || job_histories.id AS workflow_id
), late_shards AS (
  SELECT s.run_id, s.step_id, s.number FROM job_histories h
  JOIN run_shards s ON s.run_id = h.id AND s.closed_at IS NULL
    AND s.nudged_at < clock_timestamp() - interval '{NUDGE_TIMEOUT_S} s'
  WHERE h.closed_at IS NULL AND NOT EXISTS ({_PENDING_NUDGE} AND c.workflow_id = s.workflow_id)
  LIMIT $1 FOR UPDATE OF s SKIP LOCKED
), shards AS (
  UPDATE run_shards SET nudged_at = clock_timestamp()
  FROM late_shards l
  WHERE (run_shards.run_id, run_shards.step_id, run_shards.number) = (l.run_id, l.step_id, l.number)
  RETURNING run_shards.workspace_id, run_shards.workflow_id
), written AS (
  INSERT INTO commands (workspace_id, kind, workflow_id)
  SELECT workspace_id, '{CommandKind.NUDGE}', workflow_id FROM (TABLE runs UNION ALL TABLE shards) w
  RETURNING 1
)
SELECT count(*), pg_notify('{names.COMMANDS_CHANNEL}', '') FROM written
"""

_NO_START_PENDING: Final = f"""
h.closed_at IS NULL AND NOT EXISTS (
  SELECT FROM commands c WHERE c.done_at IS NULL AND c.kind = '{CommandKind.START_RUN}'
    AND c.workflow_id = '{names.RUN_PREFIX}' || h.id)
"""

_FIND_OPEN_RUNS: Final = f"""
SELECT h.id FROM job_histories h
WHERE h.id > $1 AND h.created_at < clock_timestamp() - interval '{START_GRACE_S} s' AND {_NO_START_PENDING}
ORDER BY h.id LIMIT $2
"""

# A wait, approval or receive step ends at its job's `due_at`. The end of a task or child nudges.
# A scan waits if all its jobs are postponed, as by a blackout window.
_FIND_WAITING: Final = f"""
SELECT h.id FROM job_histories h
WHERE h.closed_at IS NULL AND h.owner IS NOT NULL AND h.nudged_at IS NULL AND ((
  SELECT bool_and(s.admitted_at IS NOT NULL AND coalesce((
    SELECT j.toolset = '{WORKFLOW_TOOLSET}' AND (s.task IS NOT NULL OR s.tool_id = '{WorkflowTool.CHILD}'
      OR j.due_at > statement_timestamp())
    FROM jobs j WHERE j.run_id = s.run_id AND j.step_id = s.step_id AND j.{LIVE_JOB} LIMIT 1), false))
  FROM run_steps s WHERE s.run_id = h.id AND s.status = '{StepStatus.RUNNING}')
  OR h.is_queued OR h.blocked_reasons <> '[]' AND (
    SELECT every(j.toolset <> '{WORKFLOW_TOOLSET}' AND j.due_at > statement_timestamp())
    FROM jobs j WHERE j.run_id = h.id AND j.{LIVE_JOB}))
"""

_RESTART_RUNS: Final = f"""
WITH written AS (
  INSERT INTO commands (workspace_id, kind, workflow_id)
  SELECT h.workspace_id, '{CommandKind.START_RUN}', '{names.RUN_PREFIX}' || h.id FROM job_histories h
  WHERE h.id = ANY($1::uuid[]) AND {_NO_START_PENDING}
  RETURNING split_part(workflow_id, '/', 2)::uuid AS id
)
SELECT id, pg_notify('{names.COMMANDS_CHANNEL}', '') FROM written
"""

# Groups by worker first (by dispatch in the next statement). With many finished jobs, the planner
# underestimates the live ones and would do a lookup for each. A worker that joined after a claim is usually a
# new incarnation; if the same one merely rejoined, the extra nudge is harmless.
_UNOWNED: Final = f"""
WITH held AS MATERIALIZED (
  SELECT worker_id, min(picked_at) AS since FROM jobs
  WHERE completed_at IS NULL AND dispatch_id IS NOT NULL AND status = {IN_PROGRESS}
  GROUP BY worker_id
), gone AS MATERIALIZED (
  SELECT h.worker_id FROM held h JOIN workers w ON w.id = h.worker_id
  WHERE w.status IN ('offline', 'revoked') OR w.deleted_at IS NOT NULL OR w.joined_at > h.since
)
SELECT DISTINCT d.workflow_id
FROM jobs j JOIN dispatches d ON d.id = j.dispatch_id
WHERE j.completed_at IS NULL AND j.dispatch_id IS NOT NULL AND j.status = {IN_PROGRESS}
  AND EXISTS (SELECT FROM gone) AND j.worker_id IN (SELECT worker_id FROM gone)
LIMIT $1
"""

# Looks up each workflow's shard once, not once per batch.
_ORPHANED: Final = f"""
WITH out AS MATERIALIZED (
  SELECT DISTINCT dispatch_id FROM jobs
  WHERE completed_at IS NULL AND dispatch_id IS NOT NULL AND dispatch_id > $1
), batches AS MATERIALIZED (
  SELECT out.dispatch_id, d.id IS NULL AS is_missing, d.workflow_id, d.closed_at FROM out
  LEFT JOIN LATERAL (
    SELECT d.id, d.workflow_id, d.closed_at FROM dispatches d WHERE d.id = out.dispatch_id {AS_LOOKUP}
  ) d ON true
), closed_shards AS MATERIALIZED (
  SELECT b.workflow_id FROM (SELECT DISTINCT workflow_id FROM batches) b,
  LATERAL (SELECT s.closed_at FROM run_shards s WHERE s.workflow_id = b.workflow_id {AS_LOOKUP}) s
  WHERE s.closed_at < clock_timestamp() - interval '{ORPHANED_S} s'
)
SELECT dispatch_id FROM batches
WHERE is_missing OR closed_at < clock_timestamp() - interval '{ORPHANED_S} s'
   OR workflow_id IN (SELECT workflow_id FROM closed_shards)
ORDER BY dispatch_id LIMIT $2
"""

_STALLED: Final = f"""
SELECT h.id FROM job_histories h
WHERE h.closed_at IS NULL AND h.created_at > clock_timestamp() - interval '{LOOKBACK_DAYS} days'
  AND h.created_at < clock_timestamp() - interval '{STALLED_S} s'
  AND NOT EXISTS (SELECT FROM jobs j WHERE j.run_id = h.id AND j.completed_at IS NULL)
  AND NOT (h.chain_id IS NOT NULL AND h.blocked_reasons <> '[]') AND NOT h.is_queued
ORDER BY random() LIMIT {MAX_STALLED_RUNS}
"""


async def repeat_nudges(conn: Connection, limit: int) -> int:
    """Nudge workflows again if they have not acted on an earlier nudge in time.

    A workflow is skipped if its earlier nudge has not been sent yet. `limit` applies separately to runs and
    to shards. Returns the number of nudges queued.
    """
    return int(await conn.fetchval(_REPEAT_NUDGES, limit))


async def find_open_runs(conn: Connection, after: UUID, limit: int | None = None) -> list[UUID]:
    """Find unfinished runs that are old enough that their Temporal workflow should have started."""
    # Uses the index job_histories_open.
    return await query.fetch_values(conn, _FIND_OPEN_RUNS, after, limit)


async def find_waiting_runs(conn: Connection) -> set[UUID]:
    """Find the runs whose workflows have nothing to do until a task ends, a person acts or a time comes."""
    return set(await query.fetch_values(conn, _FIND_WAITING))


async def omit_open_runs(conn: Connection, run_ids: set[UUID]) -> set[UUID]:
    """Return those of the runs that have ended or do not exist."""
    open_runs = select(job_histories.c.id).where(job_histories.c.closed_at.is_(None))
    return run_ids.difference(await query.fetch_values(conn, open_runs))


async def restart_runs(conn: Connection, run_ids: Sequence[UUID]) -> list[UUID]:
    """Make sure that each unfinished run has a Temporal workflow, by queuing a request to start one.

    The request replaces a stuck workflow and leaves a healthy one alone. A run is skipped if it already has a
    queued start request. Returns the ids of the runs for which a request was queued.
    """
    return await query.fetch_values(conn, _RESTART_RUNS, run_ids)


async def restart_open_runs(conn: Connection) -> int:
    """Make each unfinished run adopt its state anew, in a new workflow if it has none. Count them."""
    disown = update(job_histories).filter_by(closed_at=None).values(owner=None, owner_started_at=None)
    run_ids = await query.fetch_values(conn, disown.returning(job_histories.c.id))
    await restart_runs(conn, run_ids)
    return len(run_ids)


async def nudge_unowned(conn: Connection, limit: int) -> int:
    """Find jobs whose scan worker was lost, and nudge the jobs' workflows to recover them.

    A worker is lost if it is offline, revoked or deleted. It also counts as lost if it registered again after
    taking the jobs, for example after a restart. Returns the number of nudges queued.
    """
    # Uses the index jobs_dispatched.
    rows = await conn.fetch(_UNOWNED, limit)
    return await commands.nudge(conn, [row["workflow_id"] for row in rows]) if rows else 0


async def find_orphaned(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Find batches that still have unfinished jobs, although no workflow is waiting for the batch."""
    # Uses the index jobs_dispatched.
    return await query.fetch_values(conn, _ORPHANED, after, limit)


async def find_dispatch_runs(conn: Connection, dispatch_ids: Sequence[UUID]) -> list[UUID]:
    """Return the ids of the runs that own the unfinished jobs of the batches `dispatch_ids`."""
    unfinished = query.any_of(jobs.c.dispatch_id, dispatch_ids), jobs.c.completed_at.is_(None)
    return await query.fetch_values(conn, select(jobs.c.run_id).where(*unfinished).distinct())


async def find_stalled(conn: Connection) -> list[UUID]:
    """Find recent runs that are still open although all of their jobs have finished.

    A run that is held before the next run of its chain does not count.

    Returns the ids of up to `MAX_STALLED_RUNS` such runs, chosen at random.
    """
    # Uses the indexes job_histories_open and jobs_live.
    return await query.fetch_values(conn, _STALLED)


async def nudge_runs(conn: Connection, run_ids: Sequence[UUID]) -> list[UUID]:
    """Nudge the workflows of these runs.

    The length of the returned list is the number of nudges queued. Its contents have no meaning.
    """
    nudged = await commands.nudge(conn, [names.run_workflow_id(run_id) for run_id in run_ids])
    return list(run_ids[:nudged])
