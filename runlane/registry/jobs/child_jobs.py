# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The jobs of child steps. Each is in progress while its child run is open, and then copies its outcome.

As with tasks, copying compares two tables and keeps no cursor, so a lost nudge loses no outcome. All
functions expect the parent to be locked. `runs.children` starts the children.

Source: `docs/concepts/workflows.md`, "Children".
"""

from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP
from runlane.registry.jobs.task_jobs import STOP_WAIT_S
from runlane.registry.jobs.workflow_jobs import JobEnding, end_jobs
from runlane.registry.lifecycle.guards import COMPLETED, FAILED, IN_PROGRESS, LIVE_JOB, PENDING, is_rerun
from runlane.registry.lifecycle.run_links import IS_LAST
from runlane.registry.lifecycle.states import JobStatus, RunStatus, StepStatus
from runlane_sdk._engine import linked_runs
from runlane_sdk._engine.linked_runs import ChildOutcome
from runlane_sdk._engine.step_graph import Condition, Step, WorkflowTool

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
SELECT j.id AS job_id, c.id, c.status, c.iteration, c.failure, c.owed_undos, c.unknown_pivots,
  {_HAS_INTERRUPTED_TASK} AS is_stopping
FROM jobs j, LATERAL (
  SELECT * FROM job_histories WHERE parent_id = j.run_id AND parent_job_id = j.id AND {IS_LAST}
  ORDER BY id DESC LIMIT 1) c
WHERE {_IN_STEP} AND j.status = {IN_PROGRESS} AND c.closed_at IS NOT NULL
ORDER BY j.id FOR UPDATE OF j
"""

# This reads all runs of the job's chain, and those that they repeat. `is_last` leaves out earlier iterations.
_EFFECTS: Final = f"""
SELECT coalesce(bool_or(s.is_pivot), false) AS has_passed_pivot,
  coalesce(bool_or(s.is_pivot AND r.is_last), false) AS is_past_pivot, count(*) > 0 AS has_effect,
  EXISTS (SELECT FROM run_steps WHERE run_id = $3 AND (is_pivot OR condition = '{Condition.UNDO}')) AS is_saga
FROM (SELECT unnest(earlier_runs || id) AS id, id = $3 AS is_last FROM job_histories
      WHERE parent_id = $1 AND parent_job_id = $2) r,
  LATERAL (SELECT * FROM run_steps WHERE run_id = r.id {AS_LOOKUP}) s
WHERE s.tool_id IN ('{WorkflowTool.TASK}', '{WorkflowTool.CHILD}') AND EXISTS (
  SELECT FROM jobs WHERE run_id = s.run_id AND step_id = s.step_id
    AND (status = {COMPLETED} OR is_outcome_unknown) {AS_LOOKUP})
"""

_RESULT: Final = f"""
SELECT j.result::text, j.snapshot,
  coalesce(j.release, (SELECT release FROM job_histories WHERE id = j.run_id))
FROM run_steps own, run_steps s, LATERAL (
  SELECT * FROM jobs WHERE run_id = coalesce(s.copied_from, s.run_id) AND step_id = s.step_id
    AND status = {COMPLETED} {AS_LOOKUP}) j
WHERE own.run_id = $1 AND own.step_id = $2 AND s.run_id = $3 AND s.step_id = own.config ->> 'result'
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
        (effects,) = await conn.fetch(_EFFECTS, run_id, job_id, child["id"])
        if effects["has_passed_pivot"]:
            await conn.execute(_MARK_PIVOT, run_id, step.step_id)
        if child["status"] == RunStatus.COMPLETED:
            endings.append(await _copy_result(conn, run_id, step, child))
            continue
        outcome = await _load_outcome(conn, child, effects)
        if outcome.may_have_effect:
            await mark_unknown_outcome(conn, job_id)
        if ending := outcome.decide_job_end(step, is_called_off=is_called_off):
            endings.append(JobEnding(job_id, *ending))
        else:
            result.to_cancel.append(job_id)
    await end_jobs(conn, endings)
    return result


async def _copy_result(conn: Connection, run_id: UUID, step: Step, child: Record) -> JobEnding:
    await conn.execute(_RETURN_SUPPLIERS, run_id, child["id"])
    found = await conn.fetchrow(_RESULT, run_id, step.step_id, child["id"])
    value, snapshot, release = found or (None, None, None)
    return JobEnding(child["job_id"], result=value, snapshot=snapshot, release=release)


async def _load_outcome(conn: Connection, child: Record, effects: Record) -> ChildOutcome:
    step_id, reason, error = await conn.fetchrow(_CAUSE, child["id"]) or (None, None, None)
    return ChildOutcome(
        run_id=child["id"],
        is_cancelled=child["status"] == RunStatus.CANCELLED,
        timeout=child["failure"],
        failed_step=step_id,
        reason=reason,
        error=error,
        owed_undos=child["owed_undos"],
        is_past_pivot=effects["is_past_pivot"] or bool(child["unknown_pivots"]),
        iteration=child["iteration"],
        has_effect=effects["has_effect"],
        is_saga=effects["is_saga"],
    )
