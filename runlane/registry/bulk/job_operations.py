"""Bulk operations, which cancel all jobs that match a filter, one chunk per transaction.

Jobs that were created after the operation began (`as_of`) are left alone. A cancelled job no longer matches
the filter, so any process can continue the operation after a crash, without a cursor.
"""

from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final
from uuid import UUID

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.bridge.events import Actor
from runlane.core import names
from runlane.core.errors import Conflict, Invalid
from runlane.db import commands, parking, query
from runlane.db.connection import Connection, Record
from runlane.db.crud import not_found
from runlane.db.tables import job_histories, operations
from runlane.inventory.scopes import Scope, resolve_scope
from runlane.registry.bulk.operations import OperationTable
from runlane.registry.definitions.permission import check_cancel_permission
from runlane.registry.lifecycle.events import CAUSE_RUN, CAUSE_STEP
from runlane.registry.runs import cancel
from runlane.registry.runs.cancel import OperationRow, cancel_jobs
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLS

CAUSES: Final = {
    AuditAction.JOBS_CANCEL: "operation",
    AuditAction.RUN_CANCEL: CAUSE_RUN,
    AuditAction.STEP_CANCEL: CAUSE_STEP,
}
"""The `cause` attribute of each action's per-job events."""

OPERATIONS: Final = OperationTable(
    operations,
    OperationRow,
    query.columns(operations, OperationRow),
    parking.Loop("bulk operations"),
    resource="operation",
    hint="See `runlane api GET operations`.",
)


@dataclass(frozen=True, slots=True)
class CancelFilter:
    """Conditions that select the pending or running jobs to cancel. At least one field must be set."""

    run_id: UUID | None = None
    step_id: str | None = None
    tool_id: str | None = None
    scope: Scope = field(default_factory=Scope)
    status: str | None = None

    def as_json(self) -> dict[str, Any]:
        """Return the filter as the JSON object that is stored in the `operations.filter` column."""
        texts = {name: str(value) for name, value in asdict(self).items() if value}
        return texts | ({"scope": self.scope.as_json()} if self.scope else {})


# Only open runs have live jobs. There is no ORDER BY, because sorting would dominate the cost of each chunk.
# A child that has started is a run, so it ends when its own jobs are cancelled.
_MATCHING_JOBS: Final = """
SELECT j.*, h.id AS run_id
FROM job_histories h
CROSS JOIN LATERAL (
  SELECT id, step_id FROM jobs
  WHERE run_id = h.id AND completed_at IS NULL
    AND ($3::text IS NULL OR step_id = $3) AND ($4::text IS NULL OR tool_id = $4)
    AND ($5::jsonb IS NULL OR runlane_in_scope($5, workspace_id, network_id, spec ->> 'host'))
    AND ($6::text IS NULL OR status = $6) AND created_at <= $7 AND child_id IS NULL
  LIMIT $8
) j
WHERE h.workspace_id = $1 AND h.closed_at IS NULL AND ($2::uuid IS NULL OR h.id = $2)
LIMIT $8
"""

# A cancelled run or step gets no new jobs, so `as_of` is not needed.
_REMAINING_JOBS: Final = """
SELECT id, run_id FROM jobs
WHERE run_id = $1 AND ($2::text IS NULL OR step_id = $2) AND completed_at IS NULL
LIMIT $3
"""


async def begin_cancel(
    conn: Connection, workspace_id: UUID, filters: CancelFilter, audit: AuditContext
) -> OperationRow:
    """Create a bulk cancellation and process its first chunk. A background task processes the rest.

    Raises:
        Invalid: `filter.empty` if the filter has no condition.
        NotFound: `run.not_found`, or the scope has an unknown name.
        Forbidden: `run.tasks` if it can match a task, wait or approval, and the actor may not enqueue work.
    """
    filters = replace(filters, scope=await resolve_scope(conn, workspace_id, filters.scope, discovered=True))
    if not (conditions := filters.as_json()):
        detail = "The filter is empty. Specify a run, step, tool, scope or status."
        raise Invalid(detail, code="filter.empty", fields={"filter": detail})
    is_run = (job_histories.c.workspace_id == workspace_id, job_histories.c.id == filters.run_id)
    if filters.run_id and not await query.exists(conn, job_histories, *is_run):
        raise not_found("run", filters.run_id, "List the existing runs with `runlane run list`.")
    operation = await cancel.create_operation(conn, workspace_id, AuditAction.JOBS_CANCEL, conditions, audit)
    if not audit.may_enqueue:
        await _require_scan_jobs(conn, operation)
    await record_audit(conn, audit, _audit_entry(operation, AuditAction.JOBS_CANCEL))
    operation = await _process_chunk(conn, operation)
    if operation.finished_at is None:
        await cancel.notify_operations(conn)
    return operation


async def _require_scan_jobs(conn: Connection, operation: OperationRow) -> None:
    for tool_id in sorted(WORKFLOW_TOOLS):
        if operation.filter.get("tool_id", tool_id) == tool_id:
            # A job's status can change before a later chunk.
            filters = operation.filter | {"tool_id": tool_id, "status": None}
            for job in await _find_jobs(conn, replace(operation, filter=filters)):
                check_cancel_permission(job["step_id"], tool_id, may_enqueue=False)


async def advance(conn: Connection) -> bool:
    """Cancel a chunk of the jobs of the operation that has waited longest. Return False if none is ready."""
    return await OPERATIONS.advance(conn, _process_chunk)


async def abort(
    conn: Connection, workspace_id: UUID, operation_id: UUID, audit: AuditContext
) -> OperationRow:
    """Stop a bulk cancellation early. Jobs that are already cancelled stay cancelled. Idempotent.

    Raises:
        NotFound: `operation.not_found`.
        Conflict: `operation.finished`; `operation.final` if the operation is cancelling a whole run or step.
    """
    is_bulk = operations.c.action == AuditAction.JOBS_CANCEL
    if aborted := await OPERATIONS.abort(conn, workspace_id, operation_id, is_bulk):
        await record_audit(conn, audit, _audit_entry(aborted, AuditAction.JOBS_CANCEL_ABORT))
        return aborted
    operation = await OPERATIONS.get(conn, workspace_id, operation_id)
    if operation.action is not AuditAction.JOBS_CANCEL:
        detail = (
            f"Operation '{operation_id}' cancels a run or step and cannot be aborted. "
            "Use `runlane run rerun` to repeat the run."
        )
        raise Conflict(detail, code="operation.final")
    if not operation.is_aborted:
        raise Conflict(
            f"Bulk operation '{operation_id}' has already finished and cannot be aborted.",
            code="operation.finished",
        )
    return operation


async def _process_chunk(conn: Connection, operation: OperationRow) -> OperationRow:
    """Cancel the next chunk of a bulk cancellation's jobs, and return the operation with its new progress.

    The jobs are first read without locks to find their runs, because runs must be locked before jobs.
    """
    rows = await _find_jobs(conn, operation)
    is_done = len(rows) < cancel.CHUNK_SIZE
    run_ids = {row["run_id"] for row in rows}
    if operation.action is not AuditAction.JOBS_CANCEL:
        # The run was nudged when it was cancelled, and needs another nudge only at the end.
        run_ids = {UUID(operation.filter["run_id"])} if is_done else set()
    await commands.nudge_runs(conn, sorted(run_ids))
    actor = Actor(**operation.actor) if operation.actor else None
    audit = AuditContext(actor, operation.created_by, operation.reason)
    job_ids = [row["id"] for row in rows]
    changed = await cancel_jobs(conn, operation.workspace_id, job_ids, audit, cause=CAUSES[operation.action])
    return await OPERATIONS.add_progress(
        conn, operation.id, is_done=is_done, matched=len(rows), changed=changed
    )


async def _find_jobs(conn: Connection, operation: OperationRow) -> list[Record]:
    """Return the next chunk of matching pending or running jobs."""
    # Uses the index jobs_live.
    filters = operation.filter
    if operation.action is not AuditAction.JOBS_CANCEL:
        return await conn.fetch(_REMAINING_JOBS, filters["run_id"], filters.get("step_id"), cancel.CHUNK_SIZE)
    values = [filters.get(key) for key in ("run_id", "step_id", "tool_id", "scope", "status")]
    return await conn.fetch(
        _MATCHING_JOBS, operation.workspace_id, *values, operation.as_of, cancel.CHUNK_SIZE
    )


def _audit_entry(operation: OperationRow, action: AuditAction) -> AuditEntry:
    return AuditEntry(
        action,
        operation.workspace_id,
        names.operation_subject(operation.id),
        run_id=UUID(operation.filter["run_id"]) if "run_id" in operation.filter else None,
        step_id=operation.filter.get("step_id"),
        value=" ".join(f"{name}={value}" for name, value in operation.filter.items()),
    )
