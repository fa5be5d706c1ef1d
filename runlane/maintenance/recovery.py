# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Jobs whose merge failed for good are done once more while their budget lasts.

No row leaves a final state: the re-run is a new row, which takes over what was charged. It comes into the run
if its step is still open, else into a new run with that step. Of a run or step that a person has cancelled
nothing is done once more.
Source: Job registry, When something goes wrong (failed jobs that still have budget left and a real asset).

What was put off for longer than anything is: by a clock that had jumped, or a back-off that was wrong.

A pending job waits for its back-off, or for the end of a window that is open; a command waits for its
back-off. Whatever waits for longer, and for no open window, is due now: if a window covers it all the same,
its run puts it off again when it looks.

Runs that nobody drives, or that stopped advancing; jobs whose batch nobody waits for.

Rows of jobs are not touched here: the workflow that dispatched is asked to look, a lost one is started again
and adopts what it finds, and what no workflow waits for is given to the settle.
Source: Job registry, When something goes wrong.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.bus import outbox
from runlane.core import names
from runlane.db import commands
from runlane.db.commands import CommandKind, write_start
from runlane.db.connection import Connection, Record
from runlane.events import EVENT_CATALOG, Envelope, envelope
from runlane.events.payloads.scanning import JobResetStuck
from runlane.registry.lifecycle import events as lifecycle_events
from runlane.registry.lifecycle.guards import IN_PROGRESS, LIVE_JOB, PENDING
from runlane.registry.lifecycle.states import MAX_FAILURES, RunStatus, StepStatus
from runlane.registry.policies import blackouts
from runlane.registry.runs.rerun import CopyOptions, copy_jobs
from runlane.tools import FanOut

CAUSE: Final = "sweep"
"""Value of `jobs.cause` and `job_histories.trigger` of what this sweep began."""

_WANTED: Final = f"h.status <> '{RunStatus.CANCELLED}' AND s.status <> '{StepStatus.CANCELLED}'"

# What a job is about may be gone since: such a job can never be claimed, and is left alone.
_FIND: Final = f"""
SELECT j.id FROM jobs j
JOIN targets t ON t.id = j.target_id AND t.deleted_at IS NULL
JOIN tools k ON k.id = j.tool_id
JOIN run_steps s ON s.run_id = j.run_id AND s.step_id = j.step_id
JOIN job_histories h ON h.id = j.run_id
WHERE j.retryable AND j.id > $1 AND j.failures_before + j.failures < {MAX_FAILURES} AND {_WANTED}
  AND (j.asset_id IS NOT NULL OR k.fans_out = '{FanOut.TARGETS}')
ORDER BY j.id LIMIT $2
"""

# Rows of runs before those of jobs, as who re-runs one by hand.
_HOLD_RUNS: Final = """
SELECT FROM job_histories WHERE id IN (SELECT run_id FROM jobs WHERE id = ANY($1::uuid[]))
ORDER BY id FOR NO KEY UPDATE
"""

_LOCK: Final = f"""
SELECT j.id, j.workspace_id, j.run_id, j.step_id, j.tool_id, j.category, j.target_id, j.asset_id, j.attempt,
       h.closed_at IS NULL AND s.status = '{StepStatus.RUNNING}' AS is_open
FROM jobs j
JOIN run_steps s ON s.run_id = j.run_id AND s.step_id = j.step_id
JOIN job_histories h ON h.id = j.run_id
WHERE j.id = ANY($1::uuid[]) AND j.retryable AND {_WANTED}
ORDER BY j.id
FOR UPDATE OF j FOR NO KEY UPDATE OF s, h
"""

_CLEAR: Final = "UPDATE jobs SET retryable = false WHERE id = ANY($1::uuid[])"

# Not a start (`runlane.registry.runs.start`): the step goes on as its row says, with the options frozen there.
# Whether a secret, a profile or room for one more run is there is not asked: a repair is refused by nothing.
_NEW_RUN: Final = f"""
INSERT INTO job_histories (workspace_id, name, kind, definition, priority, trigger, rerun_of)
SELECT workspace_id, name, kind,
       jsonb_build_object('name', name, 'jobs',
                          jsonb_build_object($2::text, (definition -> 'jobs' -> $2) - 'needs' - 'tolerance')),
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
    """Jobs that may be re-run. Index: `jobs_retryable`."""
    return [row["id"] for row in await conn.fetch(_FIND, after, limit)]


async def rerun(conn: Connection, job_ids: Sequence[UUID]) -> list[UUID]:
    """Re-runs jobs and says so, in one transaction of the caller; returns them.

    A second call finds `retryable` cleared and does nothing. Jobs of one step come into one run.
    """
    await conn.execute(_HOLD_RUNS, job_ids)
    rows = await conn.fetch(_LOCK, job_ids)
    steps: dict[tuple[UUID, str], list[Record]] = defaultdict(list)
    for row in rows:
        steps[row["run_id"], row["step_id"]].append(row)
    events: list[Envelope] = []
    for (run_id, step_id), jobs in steps.items():
        ids = [job["id"] for job in jobs]
        into = run_id if jobs[0]["is_open"] else await _new_run(conn, run_id, step_id, ids)
        copies = await copy_jobs(conn, ids, CopyOptions(into, CAUSE, inherit_failures=True))
        events += [
            lifecycle_events.job_created_event(copies[job["id"]], into, job, CAUSE)
            for job in jobs
            if job["id"] in copies
        ]
        events += [_reset(job, copies[job["id"]]) for job in jobs if job["id"] in copies]
        if into == run_id:
            await commands.nudge(conn, [names.run_workflow_id(run_id)])
    done = [row["id"] for row in rows]
    await conn.execute(_CLEAR, done)
    await outbox.insert(conn, events)
    return done


async def _new_run(conn: Connection, run_id: UUID, step_id: str, job_ids: list[UUID]) -> UUID:
    made: UUID = await conn.fetchval(_NEW_RUN, run_id, step_id)
    await conn.execute(_NEW_TARGETS, job_ids, made)
    await conn.execute(_NEW_STEP, run_id, step_id, made, len(job_ids))
    workspace_id = await conn.fetchval("SELECT workspace_id FROM job_histories WHERE id = $1", made)
    await write_start(conn, workspace_id, made)
    return made


def _reset(job: Record, retry_job_id: UUID) -> Envelope:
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


MOST_S: Final = 600
"""The longest back-off is 144 s, that of a command 60 s, and events are gathered for less than that."""

_IS_FAR: Final = f"""j.{LIVE_JOB} AND j.dispatch_id IS NULL AND j.status = {PENDING}
  AND j.due_at > clock_timestamp() + interval '{MOST_S} s'"""

_FIND_FAR_OFF: Final = f"""
SELECT h.id FROM job_histories h
WHERE h.id > $1 AND h.closed_at IS NULL AND EXISTS (SELECT FROM jobs j WHERE j.run_id = h.id AND {_IS_FAR})
ORDER BY h.id LIMIT $2
"""

_WORKSPACES: Final = "SELECT DISTINCT workspace_id FROM job_histories WHERE id = ANY($1::uuid[])"

_WHICH: Final = f"""
j.run_id = ANY($1::uuid[]) AND {_IS_FAR} AND NOT EXISTS (
  SELECT FROM unnest($2::uuid[], $3::timestamptz[]) AS w (workspace_id, until)
  WHERE w.workspace_id = j.workspace_id AND w.until = j.due_at)
"""

_RUNS: Final = f"SELECT DISTINCT j.run_id FROM jobs j WHERE {_WHICH}"

_BRING_BACK: Final = f"""
UPDATE jobs SET due_at = clock_timestamp()
WHERE (id, workspace_id) IN (SELECT j.id, j.workspace_id FROM jobs j WHERE {_WHICH} FOR UPDATE SKIP LOCKED)
"""

# What is due at an endpoint may be so in a day.
_BRING_BACK_COMMANDS: Final = f"""
UPDATE commands SET due_at = clock_timestamp()
WHERE id IN (
  SELECT id FROM commands
  WHERE done_at IS NULL AND kind <> '{CommandKind.DELIVER}'
    AND due_at > clock_timestamp() + interval '{MOST_S} s'
  LIMIT $1 FOR UPDATE SKIP LOCKED
)
"""


async def find_far_off(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Open runs with jobs that are due in a long time. Indexes: `job_histories_open`, `jobs_dispatchable`."""
    return [row["id"] for row in await conn.fetch(_FIND_FAR_OFF, after, limit)]


async def bring_back(conn: Connection, run_ids: Sequence[UUID]) -> list[UUID]:
    """Makes those of their jobs due that no open window holds, and has the runs look; returns these runs."""
    held = [
        (row["workspace_id"], window.until)
        for row in await conn.fetch(_WORKSPACES, list(run_ids))
        for window in await blackouts.list_open_windows(conn, row["workspace_id"])
    ]
    windows = [workspace_id for workspace_id, _ in held], [until for _, until in held]
    found = [row["run_id"] for row in await conn.fetch(_RUNS, list(run_ids), *windows)]
    if found:
        await commands.nudge_runs(conn, found)  # runs before jobs, as everybody locks them
        await conn.execute(_BRING_BACK, found, *windows)
    return found


async def bring_back_commands(conn: Connection, limit: int) -> int:
    """The same of up to `limit` commands; returns how many."""
    return int((await conn.execute(_BRING_BACK_COMMANDS, limit)).rpartition(" ")[2])


LATE_S: Final = 30
"""A nudge that was not heard of for this long is repeated."""

YOUNG_S: Final = 60
"""A run younger than this may still be on its way to Temporal."""

ORPHANED_S: Final = 120
"""A batch whose dispatch or shard has been closed for this long is waited for by nobody."""

STALLED_S: Final = 120
LOOKBACK_DAYS: Final = 7
STALLED_AT_ONCE: Final = 50
"""Source: Job registry, When something goes wrong (7 days and 50 runs per sweep)."""

_TOLD: Final = f"""
SELECT FROM commands c WHERE c.done_at IS NULL AND c.kind = '{CommandKind.NUDGE}'
"""

_REPEAT: Final = f"""
WITH late_runs AS (
  SELECT id FROM job_histories h
  WHERE closed_at IS NULL AND nudged_at < clock_timestamp() - interval '{LATE_S} s'
    AND NOT EXISTS ({_TOLD} AND c.workflow_id = '{names.RUN_PREFIX}' || h.id)
  LIMIT $1 FOR UPDATE SKIP LOCKED
), runs AS (
  UPDATE job_histories SET nudged_at = clock_timestamp()
  FROM late_runs l WHERE job_histories.id = l.id
  RETURNING job_histories.workspace_id, '{names.RUN_PREFIX}' || job_histories.id AS workflow_id
), late_shards AS (
  SELECT s.run_id, s.step_id, s.number FROM job_histories h
  JOIN run_shards s ON s.run_id = h.id AND s.closed_at IS NULL
    AND s.nudged_at < clock_timestamp() - interval '{LATE_S} s'
  WHERE h.closed_at IS NULL AND NOT EXISTS ({_TOLD} AND c.workflow_id = s.workflow_id)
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

_UNSTARTED: Final = f"""
h.closed_at IS NULL AND NOT EXISTS (
  SELECT FROM commands c WHERE c.done_at IS NULL AND c.kind = '{CommandKind.START_RUN}'
    AND c.workflow_id = '{names.RUN_PREFIX}' || h.id)
"""

_OPEN: Final = f"""
SELECT h.id FROM job_histories h
WHERE h.id > $1 AND h.created_at < clock_timestamp() - interval '{YOUNG_S} s' AND {_UNSTARTED}
ORDER BY h.id LIMIT $2
"""

_START: Final = f"""
WITH written AS (
  INSERT INTO commands (workspace_id, kind, workflow_id)
  SELECT h.workspace_id, '{CommandKind.START_RUN}', '{names.RUN_PREFIX}' || h.id FROM job_histories h
  WHERE h.id = ANY($1::uuid[]) AND {_UNSTARTED}
  RETURNING split_part(workflow_id, '/', 2)::uuid AS id
)
SELECT id, pg_notify('{names.COMMANDS_CHANNEL}', '') FROM written
"""

# Worker by worker first, dispatch by dispatch below: with many finished rows the planner takes live ones for
# few, and would look up something for each. A life that began after a claim is another one than claimed; the
# same life may join again, and then a workflow looks for nothing.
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

_ORPHANED: Final = f"""
WITH out AS MATERIALIZED (
  SELECT DISTINCT dispatch_id FROM jobs
  WHERE completed_at IS NULL AND dispatch_id IS NOT NULL AND dispatch_id > $1
)
SELECT out.dispatch_id FROM out
LEFT JOIN LATERAL (
  SELECT d.id, d.workflow_id, d.closed_at FROM dispatches d WHERE d.id = out.dispatch_id OFFSET 0
) d ON true
LEFT JOIN LATERAL (
  SELECT s.closed_at FROM run_shards s WHERE s.workflow_id = d.workflow_id OFFSET 0
) s ON true
WHERE d.id IS NULL OR d.closed_at < clock_timestamp() - interval '{ORPHANED_S} s'
   OR s.closed_at < clock_timestamp() - interval '{ORPHANED_S} s'
ORDER BY out.dispatch_id LIMIT $2
"""

_RUNS_OF: Final = """
SELECT DISTINCT run_id FROM jobs WHERE dispatch_id = ANY($1::uuid[]) AND completed_at IS NULL
"""

_STALLED: Final = f"""
SELECT h.id FROM job_histories h
WHERE h.closed_at IS NULL AND h.created_at > clock_timestamp() - interval '{LOOKBACK_DAYS} days'
  AND h.created_at < clock_timestamp() - interval '{STALLED_S} s'
  AND NOT EXISTS (SELECT FROM jobs j WHERE j.run_id = h.id AND j.completed_at IS NULL)
ORDER BY random() LIMIT {STALLED_AT_ONCE}
"""


async def repeat_nudges(conn: Connection, limit: int) -> int:
    """Repeats up to `limit` nudges of runs and as many of shards that were not heard of; returns how many.

    A signal may be lost with the workflow that it reached; one that was not sent yet is not doubled.
    """
    return int(await conn.fetchval(_REPEAT, limit))


async def find_open_runs(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Open runs that should have a workflow by now. Index: `job_histories_open`."""
    return [row["id"] for row in await conn.fetch(_OPEN, after, limit)]


async def start_again(conn: Connection, run_ids: Sequence[UUID]) -> list[UUID]:
    """Writes a start for each that is open and has none to come; a start finds a workflow that runs."""
    return [row["id"] for row in await conn.fetch(_START, run_ids)]


async def nudge_unowned(conn: Connection, limit: int) -> int:
    """Asks workflows to look whose jobs are with a worker that is gone. Index: `jobs_dispatched`."""
    rows = await conn.fetch(_UNOWNED, limit)
    return await commands.nudge(conn, [row["workflow_id"] for row in rows]) if rows else 0


async def find_orphaned(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Dispatches with live jobs that no workflow waits for. Index: `jobs_dispatched`."""
    return [row["dispatch_id"] for row in await conn.fetch(_ORPHANED, after, limit)]


async def runs_of(conn: Connection, dispatch_ids: Sequence[UUID]) -> list[UUID]:
    """Runs of the live jobs of these dispatches."""
    return [row["run_id"] for row in await conn.fetch(_RUNS_OF, dispatch_ids)]


async def find_stalled(conn: Connection) -> list[UUID]:
    """Up to 50 runs of the last 7 days that are unfinished without a live job; others the next time.

    Indexes: `job_histories_open`, `jobs_live`.
    """
    return [row["id"] for row in await conn.fetch(_STALLED)]


async def nudge(conn: Connection, run_ids: Sequence[UUID]) -> list[UUID]:
    """Asks runs to advance; returns those that had not been asked already, as far as can be told."""
    asked = await commands.nudge(conn, [names.run_workflow_id(run_id) for run_id in run_ids])
    return list(run_ids[:asked])
