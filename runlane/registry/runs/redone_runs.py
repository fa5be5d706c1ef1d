# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Links an ended run to a newer one that replaces it without being its rerun.

The run then leaves the lists of failures, and bulk reruns skip it. Unlike a rerun, the newer run takes over
no debts: an owed undo, an unknown pivot and unread signals stay with the older run, which stays listed.
The parent of a replaced child takes the replacement's result when it is rerun.
"""

from typing import Final
from uuid import UUID

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Conflict
from runlane.core.validation import raising_refused
from runlane.db.connection import Connection
from runlane.registry.lifecycle.guards import FAILED, successor_job_sql
from runlane.registry.lifecycle.states import RUNS, RunStatus, StepStatus
from runlane.registry.runs.lookups import LockedRun, lock_run
from runlane_sdk._engine.reruns import HAS_NEWER, require_rerunnable
from runlane_sdk._engine.step_graph import WorkflowTool

# Only the rerun of a parent could resume its failed children, so they count as redone too.
_MARK: Final = f"""
WITH RECURSIVE family AS (
  SELECT id, earlier_runs FROM job_histories WHERE workspace_id = $1 AND id = $2
  UNION
  SELECT h.id, h.earlier_runs FROM family f JOIN job_histories h ON h.parent_id = ANY (f.earlier_runs || f.id)
  WHERE h.workspace_id = $1 AND h.status <> '{RunStatus.COMPLETED}' AND h.closed_at IS NOT NULL
    AND h.successor_id IS NULL AND h.redone_by IS NULL)
UPDATE job_histories SET redone_by = $3 WHERE id = ANY (ARRAY(SELECT id FROM family))
"""

# $3 says whether the retry also runs the steps that the failure has kept from running.
_MARK_RETRIED: Final = f"""
UPDATE job_histories h SET redone_by = $2
WHERE h.id = $1 AND h.status = '{RunStatus.FAILED}' AND h.failure IS NULL AND h.redone_by IS NULL
  AND NOT EXISTS (
    SELECT FROM run_steps s WHERE s.run_id = $1 AND (
      s.tool_id IN ('{WorkflowTool.TASK}', '{WorkflowTool.CHILD}') OR s.status = '{StepStatus.CANCELLED}'
      OR s.status = '{StepStatus.SKIPPED}' AND NOT $3
      OR s.status = '{StepStatus.FAILED}' AND (s.copied_from IS NOT NULL OR EXISTS (
        SELECT FROM jobs j WHERE j.run_id = $1 AND j.step_id = s.step_id AND j.status = {FAILED}
          AND {successor_job_sql("j")} IS NULL))))
"""


def check_correctable(run: LockedRun) -> None:
    """Raise a `Conflict` unless a new run can take the place of this one."""
    with raising_refused():
        require_rerunnable(run.id, run.successor_id, has_ended=run.status in RUNS.terminal)
    if run.redone_by:
        detail = f"Run '{run.id}' has already been replaced. Correct the newer run '{run.redone_by}' instead."
        raise Conflict(detail, code="run.has_successor")
    if run.next_id:
        detail = f"Run '{run.id}' has started the next run of its chain. Correct the last one."
        raise Conflict(detail, code="run.has_next")


async def lock_correctable(conn: Connection, workspace_id: UUID, run_id: UUID, workflow: str) -> None:
    """Lock a run before a run of `workflow` starts as its correction.

    Raises:
        NotFound: `run.not_found`.
        Conflict: Those of `check_correctable`; `run.is_child` if it is a child of another workflow.
    """
    run = await lock_run(conn, workspace_id, run_id)
    check_correctable(run)
    if run.parent_id and run.definition["name"] != workflow:
        detail = (
            f"Run '{run.id}' is a child, and its parent needs the result of {run.definition['name']!r}. "
            f"Start that workflow, or correct the parent '{run.parent_id}'."
        )
        raise Conflict(detail, code="run.is_child")


async def lock_replacement(conn: Connection, workspace_id: UUID, run_id: UUID) -> LockedRun:
    """Follow a correction through its own reruns, corrections and iterations, and lock the last run."""
    run = await lock_run(conn, workspace_id, run_id)
    while later_id := run.successor_id or run.redone_by or run.next_id:
        run = await lock_run(conn, workspace_id, later_id)
    return run


async def mark_corrected(
    conn: Connection, workspace_id: UUID, run_id: UUID, new_id: UUID, audit: AuditContext
) -> None:
    await conn.execute(_MARK, workspace_id, run_id, new_id)
    subject = names.run_subject(run_id)
    entry = AuditEntry(AuditAction.RUN_RERUN, workspace_id, subject, str(new_id), run_id, value=str(new_id))
    await record_audit(conn, audit, entry)


async def mark_if_retried(conn: Connection, run_id: UUID, new_id: UUID, *, follows: bool) -> None:
    """Mark a locked, failed scan as redone if every job that has failed it now has a retry."""
    await conn.execute(_MARK_RETRIED, run_id, new_id, follows)


def require_not_redone(run: LockedRun) -> None:
    """Raise `run.has_newer`, which a person can overrule for a single run."""
    if run.redone_by:
        detail = (
            f"Run '{run.id}' has been replaced by run '{run.redone_by}', so a rerun may do its work twice. "
            "If you mean to, rerun this run alone and confirm that, for example with `--yes`."
        )
        raise Conflict(detail, code=HAS_NEWER)
