# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The cause of a failed run: the step that went wrong first, and the type of its error.

It is stored with the run, so that lists can filter and count by it without reading steps and jobs.

Source: `docs/guides/find-runs.md`, "Find failures by their cause".
"""

import re
from collections.abc import Mapping
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.registry.lifecycle.guards import FAILED, is_rerun
from runlane.registry.lifecycle.states import StepStatus
from runlane_sdk._engine.job_specs import TASK_FAILED
from runlane_sdk._engine.step_graph import Condition

TIMED_OUT: Final = "timed_out"
NOT_STARTED: Final = "not_started"
STEP_CANCELLED: Final = "step_cancelled"
"""A cancellation fails a run that it leaves with an owed undo, or with a pivot whose outcome is unknown."""
UNKNOWN: Final = "unknown"
"""Stands for a missing error type, as of a run that had lost its jobs before causes were stored."""

MAX_ERROR_TYPE_CHARS: Final = 100

# Workers of every version begin a task's error as Python does: with its class, or else with Runlane's code.
_ERROR_CLASS: Final = re.compile(r"(?:[\w.<>]+\.)?((?![a-z0-9])\w+)(?=: |\n|$)|([\w.]+)(?=: )")

# A saga cancels steps because another has failed, so a cancelled step comes first only after a timeout.
# Indexes: the unique key of `jobs`, and job_histories_children.
_FIRST_FAILURES: Final = f"""
SELECT h.id, h.failure IS NOT NULL AS has_timed_out, s.step_id, s.status, j.reason,
  child.failed_step AS child_step, child.error_type AS child_error_type, (
    SELECT left(message, 500) FROM job_error_logs WHERE workspace_id = j.workspace_id AND job_id = j.id
    ORDER BY last_occurred_at DESC LIMIT 1) AS error
FROM unnest($1::uuid[]) AS wanted (id)
CROSS JOIN {lookup_sql("job_histories", "id = wanted.id")} h
LEFT JOIN LATERAL (
  SELECT * FROM run_steps WHERE run_id = h.id
    AND (status = '{StepStatus.FAILED}'
         OR status = '{StepStatus.CANCELLED}' AND opened_at IS NOT NULL)
  ORDER BY status = '{StepStatus.CANCELLED}' AND h.failure IS NULL, condition = '{Condition.UNDO}',
    closed_at, position LIMIT 1) s ON true
LEFT JOIN LATERAL (
  SELECT * FROM (
    SELECT * FROM jobs j WHERE run_id = (SELECT coalesce(s.copied_from, s.run_id)) AND step_id = s.step_id
      AND s.status = '{StepStatus.FAILED}' AND status = {FAILED} AND NOT {is_rerun("j")} {AS_LOOKUP}) failed
  ORDER BY subject_id LIMIT 1) j ON true
LEFT JOIN LATERAL (
  SELECT failed_step, error_type FROM job_histories
  WHERE parent_id = j.run_id AND parent_job_id = j.id AND error_type IS NOT NULL
  ORDER BY id DESC LIMIT 1) child ON true
"""

_STORE: Final = """
UPDATE job_histories SET failed_step = $2, error_type = $3 WHERE id = $1
"""


async def store_causes(conn: Connection, error_types: Mapping[UUID, str | None]) -> None:
    """Store the causes of locked runs that have just failed.

    Args:
        error_types: By run, its error type if the caller knows that no step is the cause, or else None.
    """
    if not error_types:
        return
    causes = []
    for row in await conn.fetch(_FIRST_FAILURES, list(error_types)):
        known = error_types[row["id"]]
        causes.append((row["id"], None, known) if known else (row["id"], *_decide_cause(row)))
    await conn.executemany(_STORE, causes)


def _decide_cause(row: Record) -> tuple[str | None, str | None]:
    """Return a run's failed step and error type. A parent takes both from the child that has failed it."""
    step_id = row["step_id"]
    if row["child_error_type"]:
        return row["child_step"] or step_id, row["child_error_type"]
    if row["reason"] == TASK_FAILED:
        return step_id, read_error_type(row["error"] or "") or TASK_FAILED
    if row["status"] == StepStatus.FAILED:
        return step_id, row["reason"]
    if row["has_timed_out"]:
        return step_id, TIMED_OUT
    return step_id, STEP_CANCELLED if step_id else None


def read_error_type(error: str) -> str | None:
    """Return the class with which a task's error begins, without its module, or a code like `work.child`."""
    match = _ERROR_CLASS.match(error)
    return (match[1] or match[2])[:MAX_ERROR_TYPE_CHARS] if match else None
