# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The jobs of child steps. Each is in progress while its child run is open, and then copies its outcome.

As with tasks, copying compares two tables and keeps no cursor, so a lost nudge loses no outcome. Functions
that write expect the parent to be locked. `runs.children` starts the children.

Source: `docs/concepts/workflows.md`, "Children".
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP
from runlane.registry.jobs.elements import LACKS_RESULT
from runlane.registry.jobs.task_jobs import STOP_WAIT_S
from runlane.registry.jobs.workflow_jobs import JobEnding, end_jobs
from runlane.registry.lifecycle.guards import COMPLETED, FAILED, IN_PROGRESS, LIVE_JOB, PENDING, is_rerun
from runlane.registry.lifecycle.run_links import IS_LAST
from runlane.registry.lifecycle.states import JobStatus, RunStatus, StepStatus
from runlane_sdk._engine import linked_runs
from runlane_sdk._engine.linked_runs import ChildOutcome
from runlane_sdk._engine.step_graph import Condition, Step, WorkflowTool


def is_reuse_sql(job: str) -> str:
    """Build the condition that the job with this alias has the result of a child that it did not start."""
    return f"({job}.copied_from = {job}.child_id) IS TRUE"


def keeps_completed_sql(step: str) -> str:
    """Build the condition that the child step with this alias has `keep_completed`."""
    return f"({step}.config -> 'keep_completed' = 'true') IS TRUE"


_IN_STEP: Final = f"j.run_id = $1 AND j.step_id = $2 AND j.{LIVE_JOB}"

_LOCK_LIVE: Final = f"SELECT id, status FROM jobs j WHERE {_IN_STEP} ORDER BY id FOR UPDATE"
_COUNT_LIVE: Final = f"""
SELECT count(*) FILTER (WHERE status = {IN_PROGRESS}), count(*) FILTER (WHERE status = {PENDING})
FROM jobs j WHERE {_IN_STEP}
"""

_HAS_INTERRUPTED_TASK: Final = f"""c.status = '{RunStatus.CANCELLED}' AND EXISTS (
  SELECT FROM jobs WHERE run_id = c.id AND status = '{JobStatus.CANCELLED}' AND is_outcome_unknown
    AND completed_at > statement_timestamp() - interval '{STOP_WAIT_S} s' {AS_LOOKUP})"""

# Index: job_histories_children.
_ENDED: Final = f"""
SELECT j.id AS job_id, c.id, {_HAS_INTERRUPTED_TASK} AS is_stopping
FROM jobs j, LATERAL (
  SELECT * FROM job_histories WHERE parent_id = j.run_id AND parent_job_id = j.id AND {IS_LAST}
  ORDER BY id DESC LIMIT 1) c
WHERE {_IN_STEP} AND j.status = {IN_PROGRESS} AND c.closed_at IS NOT NULL
ORDER BY j.id FOR UPDATE OF j
"""

# Index: job_histories_children.
_AWAITED: Final = f"""
SELECT c.id FROM jobs j, LATERAL (
  SELECT id FROM job_histories WHERE parent_id = j.run_id AND parent_job_id = j.id AND {IS_LAST}
  ORDER BY id DESC LIMIT 1) c
WHERE {_IN_STEP} AND j.status = {IN_PROGRESS}
"""

# This reads all runs of the child's chain, and those that they repeat. `is_last` marks the last iteration.
_CHILD: Final = f"""
SELECT c.id, c.status, c.iteration, c.failure, c.owed_undos, c.unknown_pivots, effects.*,
  EXISTS (SELECT FROM run_steps WHERE run_id = $1 AND (is_pivot OR condition = '{Condition.UNDO}')) AS is_saga
FROM job_histories c, LATERAL (
  SELECT coalesce(bool_or(s.is_pivot), false) AS has_passed_pivot,
    coalesce(bool_or(s.is_pivot AND r.is_last), false) AS is_past_pivot, count(*) > 0 AS has_effect
  FROM (SELECT unnest(c.earlier_runs || c.id) AS id, true AS is_last
        UNION ALL
        SELECT unnest(earlier_runs || id), false FROM job_histories
        WHERE chain_id = c.chain_id AND next_id IS NOT NULL) r,
    LATERAL (SELECT * FROM run_steps WHERE run_id = r.id {AS_LOOKUP}) s
  WHERE s.tool_id IN ('{WorkflowTool.TASK}', '{WorkflowTool.CHILD}') AND EXISTS (
    SELECT FROM jobs WHERE run_id = s.run_id AND step_id = s.step_id
      AND (status = {COMPLETED} OR is_outcome_unknown) {AS_LOOKUP})) effects
WHERE c.id = $1
"""

# The work of a job is that of its child, of the runs that continue it, and of the children that those have
# started and do not mean to keep. The lock makes a parent that is about to reuse one of them see the undo.
_LOCK_KEYED_WORK: Final = f"""
WITH RECURSIVE work (job_id, id) AS (
  SELECT id, child_id FROM jobs WHERE id = ANY ($1::uuid[]) AND child_id IS NOT NULL
  UNION
  SELECT work.job_id, later.id FROM work, LATERAL (
    SELECT unnest(ARRAY[next_id, successor_id]) FROM job_histories WHERE id = work.id
    UNION ALL
    SELECT j.child_id FROM run_steps s, LATERAL (
      SELECT * FROM jobs WHERE run_id = coalesce(s.copied_from, s.run_id) AND step_id = s.step_id
      {AS_LOOKUP}) j
    WHERE s.run_id = work.id AND s.tool_id = '{WorkflowTool.CHILD}' AND NOT {keeps_completed_sql("s")}
      AND NOT {is_reuse_sql("j")}) later (id)
  WHERE later.id IS NOT NULL
)
SELECT work.job_id, h.id, h.is_reused FROM job_histories h JOIN work USING (id)
WHERE h.id = ANY (ARRAY(SELECT id FROM work)) AND h.key IS NOT NULL ORDER BY h.id FOR NO KEY UPDATE OF h
"""

_RESULT: Final = f"""
SELECT j.result::text, j.snapshot,
  coalesce(j.release, (SELECT release FROM job_histories WHERE id = j.run_id))
FROM run_steps own, run_steps s, LATERAL (
  SELECT * FROM jobs WHERE run_id = coalesce(s.copied_from, s.run_id) AND step_id = s.step_id
    AND status = {COMPLETED} {AS_LOOKUP}) j
WHERE own.run_id = $1 AND own.step_id = $2 AND s.run_id = $3 AND s.step_id = own.config ->> 'result'
"""

_MARK_MISSING_RESULT: Final = f"""
UPDATE jobs j SET spec = spec || '{{"{LACKS_RESULT}": true}}' FROM run_steps s
WHERE j.id = $1 AND (s.run_id, s.step_id) = (j.run_id, j.step_id) AND s.config ? 'result'
"""

# A grandchild that needs a person comes first, because that decides whether the failure can be tolerated.
_CAUSE: Final = f"""
SELECT s.step_id, j.reason, (
  SELECT message FROM job_error_logs WHERE workspace_id = j.workspace_id AND job_id = j.id
  ORDER BY last_occurred_at DESC LIMIT 1) AS error
FROM run_steps s, LATERAL (
  SELECT * FROM jobs j WHERE run_id = coalesce(s.copied_from, s.run_id) AND step_id = s.step_id
    AND status = {FAILED} AND NOT {is_rerun("j")} {AS_LOOKUP}) j
WHERE s.run_id = $1 AND s.status = '{StepStatus.FAILED}'
ORDER BY j.reason <> '{linked_runs.CHILD_UNSETTLED}', s.closed_at, j.subject_id LIMIT 1
"""

_MARK_PIVOT: Final = (
    "UPDATE run_steps SET is_pivot = true WHERE run_id = $1 AND step_id = $2 AND NOT is_pivot"
)
_MARK_UNKNOWN: Final = "UPDATE jobs SET is_outcome_unknown = true WHERE id = $1"

_RETURN_SUPPLIERS: Final = """
UPDATE job_histories h
SET supplied_by = ARRAY(SELECT DISTINCT unnest(h.supplied_by || c.supplied_by) ORDER BY 1)
FROM job_histories c WHERE h.id = $1 AND c.id = $2 AND NOT h.supplied_by @> c.supplied_by
"""


@dataclass(slots=True)
class CopyResult:
    """What is left to the caller of `copy_outcomes`."""

    to_cancel: list[UUID] = field(default_factory=list)
    """The jobs whose children were cancelled together with the step."""
    is_stopping: bool = False
    """Whether an outcome was left for later, because a task of that child may still be running."""


async def count_live_jobs(conn: Connection, run_id: UUID, step_id: str) -> tuple[int, int]:
    """Return how many of a step's children have started without being copied, and how many have yet to."""
    ((started, pending),) = await conn.fetch(_COUNT_LIVE, run_id, step_id)
    return started, pending


async def list_awaited_children(conn: Connection, run_id: UUID, step_id: str) -> list[UUID]:
    """Return the last run of each child that has started without being copied."""
    return [child_id for (child_id,) in await conn.fetch(_AWAITED, run_id, step_id)]


async def lock_unstarted_jobs(conn: Connection, run_id: UUID, step_id: str) -> list[UUID]:
    """Lock a step's unfinished jobs, and return those that have no child yet."""
    rows = await conn.fetch(_LOCK_LIVE, run_id, step_id)
    return [job_id for job_id, status in rows if status == JobStatus.PENDING]


async def mark_unknown_outcome(conn: Connection, job_id: UUID) -> None:
    await conn.execute(_MARK_UNKNOWN, job_id)


async def copy_outcomes(
    conn: Connection, run_id: UUID, step: Step, *, is_called_off: bool, awaits_stop: bool
) -> CopyResult:
    """End the jobs whose children have ended. Idempotent.

    Args:
        is_called_off: Whether a cancelled child skips its job, instead of failing it.
        awaits_stop: Whether an interrupted task gets time to stop, so that no undo overtakes its effect.
    """
    result = CopyResult()
    endings = []
    for child in await conn.fetch(_ENDED, run_id, step.step_id):
        job_id = child["job_id"]
        if awaits_stop and child["is_stopping"]:
            result.is_stopping = True
            continue
        if not (outcome := await take_outcome(conn, run_id, step.step_id, child["id"])):
            endings.append(await copy_result(conn, run_id, step.step_id, job_id, child["id"]))
            continue
        if outcome.may_have_effect:
            await mark_unknown_outcome(conn, job_id)
        if ending := outcome.decide_job_end(step, is_called_off=is_called_off):
            endings.append(JobEnding(job_id, *ending))
        else:
            result.to_cancel.append(job_id)
    await end_jobs(conn, endings)
    return result


async def read_effects(conn: Connection, child_id: UUID) -> Record:
    """Return a child's row, with `has_effect` and `has_passed_pivot` for its whole chain so far."""
    (child,) = await conn.fetch(_CHILD, child_id)
    return child


async def take_outcome(conn: Connection, run_id: UUID, step_id: str, child_id: UUID) -> ChildOutcome | None:
    """Like `load_outcome`, and make the parent's step a pivot if the child has passed one."""
    child = await read_effects(conn, child_id)
    if child["has_passed_pivot"]:
        await conn.execute(_MARK_PIVOT, run_id, step_id)
    return await _describe_failure(conn, child)


async def load_outcome(conn: Connection, child_id: UUID) -> ChildOutcome | None:
    """Describe the last run of an ended child, or return None if it has completed."""
    return await _describe_failure(conn, await read_effects(conn, child_id))


async def copy_result(
    conn: Connection, run_id: UUID, step_id: str, job_id: UUID, child_id: UUID
) -> JobEnding:
    """Return how a job ends with the result of a completed child, whose suppliers become the parent's."""
    await conn.execute(_RETURN_SUPPLIERS, run_id, child_id)
    if not (found := await conn.fetchrow(_RESULT, run_id, step_id, child_id)):
        await mark_missing_result(conn, job_id)
    value, snapshot, release = found or (None, None, None)
    return JobEnding(job_id, result=value, snapshot=snapshot, release=release)


async def mark_missing_result(conn: Connection, job_id: UUID) -> None:
    """Let later steps see a job as skipped, if it was to get a result. For its undo, it is an effect."""
    await conn.execute(_MARK_MISSING_RESULT, job_id)


async def lock_reused_work(conn: Connection, job_ids: Sequence[UUID]) -> dict[UUID, UUID]:
    """Return, for those of the jobs whose work another run relies on, a child whose result it has reused."""
    rows = await conn.fetch(_LOCK_KEYED_WORK, job_ids)
    return {job_id: child_id for job_id, child_id, is_reused in rows if is_reused}


async def _describe_failure(conn: Connection, child: Record) -> ChildOutcome | None:
    if child["status"] == RunStatus.COMPLETED:
        return None
    step_id, reason, error = await conn.fetchrow(_CAUSE, child["id"]) or (None, None, None)
    return ChildOutcome(
        run_id=child["id"],
        is_cancelled=child["status"] == RunStatus.CANCELLED,
        timeout=child["failure"],
        failed_step=step_id,
        reason=reason,
        error=error,
        owed_undos=child["owed_undos"],
        is_past_pivot=child["is_past_pivot"] or bool(child["unknown_pivots"]),
        iteration=child["iteration"],
        has_effect=child["has_effect"],
        is_saga=child["is_saga"],
    )
