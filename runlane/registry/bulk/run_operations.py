"""Bulk operations on runs, which cancel or rerun all that match a filter.

The request records the matching runs and handles the first chunk. The lanes process handles the others, with
the permissions that the request had. A run's item is deleted in the transaction that changes the run, so any
process can continue after a crash, and no run is repeated twice.
"""

from datetime import datetime
from enum import StrEnum
from typing import Any, Final
from uuid import UUID

from sqlalchemy import CTE, case, delete, func, insert, literal, null, select, true, update

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Conflict, Invalid, Refused
from runlane.core.read_models import described, internal, read_model
from runlane.core.redaction.scrub import scrub_text
from runlane.db import parking, query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.db.pagination import Orders, Page, PageRequest, Statement, fetch_page
from runlane.db.tables import job_histories, run_operation_items, run_operations
from runlane.registry.bulk.operations import OperationTable
from runlane.registry.inspection.queries import RunFilter, resolve_filter, select_runs
from runlane.registry.lifecycle.run_links import UNSETTLED_DESCENDANTS
from runlane.registry.lifecycle.states import RUNS, RunStatus
from runlane.registry.runs import cancel, rerun
from runlane.registry.runs.lookups import LockedRun, lock_run

CHUNK_SIZE: Final = 10
"""The runs of a chunk stay locked until its last one is done."""
MORE_MATCHES: Final = "run_operation.more_matches"
UNKNOWN_PIVOT: Final = "run.unknown_pivot"

_SKIPPED_ORDERS: Final[Orders] = {"created_at": (run_operation_items.c.run_id,)}

_UNKNOWN_PIVOT: Final = f"""
SELECT id, unknown_pivots[1] AS step_id FROM job_histories
WHERE workspace_id = $1 AND cardinality(unknown_pivots) > 0 AND (id = $2 OR id IN (
  SELECT unsettled_id FROM ({UNSETTLED_DESCENDANTS.format(workspace_id="$1")}) found
  WHERE parent_id = ANY ($3::uuid[])))
ORDER BY id LIMIT 1
"""  # noqa: S608  # It interpolates only constants.


class RunAction(StrEnum):
    """`cancel` takes open runs, and `rerun` repeats ended ones entirely.

    `rerun_failed` repeats the failed steps. It takes only failed runs, unless the filter has statuses or IDs.
    """

    CANCEL = "cancel"
    RERUN = "rerun"
    RERUN_FAILED = "rerun_failed"

    def select_statuses(self, filters: RunFilter) -> list[RunStatus]:
        """Return the statuses of the matching runs to which the action applies."""
        wanted = list(filters.status or RunStatus)
        if filters.ids:  # A run that was picked by hand is reported as skipped.
            return wanted
        if self is RunAction.CANCEL:
            return [status for status in wanted if status not in RUNS.terminal]
        if self is RunAction.RERUN_FAILED and not filters.status:
            return [RunStatus.FAILED]
        return [status for status in wanted if status in RUNS.terminal]


@read_model
class RunOperation:
    """A bulk action on runs, and its progress."""

    id: UUID
    workspace_id: UUID = internal()
    audit: dict[str, Any] = internal()
    action: RunAction
    created_by: str | None
    reason: str | None
    matched: int = described("The number of runs that matched when it was created.")
    changed: int = described("How many of those have been cancelled or rerun.")
    skipped: int = described("How many of those refused the action.")
    is_aborted: bool
    created_at: datetime
    finished_at: datetime | None


@read_model
class SkippedRun:
    """A run that a bulk action left as it was, with the error of the single action."""

    run_id: UUID
    name: str | None = described("Null if the run has been deleted.")
    key: str | None
    code: str
    detail: str


OPERATIONS: Final = OperationTable(
    run_operations,
    RunOperation,
    query.columns(
        run_operations,
        RunOperation,
        created_by=run_operations.c.audit["name"].astext,
        reason=run_operations.c.audit["reason"].astext,
    ),
    parking.Loop("bulk operations on runs"),
    resource="run_operation",
    hint="See `runlane api GET run-operations`.",
)


async def begin(
    conn: Connection,
    workspace_id: UUID,
    action: RunAction,
    filters: RunFilter,
    audit: AuditContext,
    *,
    max_runs: int | None = None,
) -> RunOperation:
    """Create a bulk operation and process its first chunk. Roll the transaction back after an error.

    Raises:
        Invalid: `filter.empty` if the filter has no condition.
        Conflict: `run_operation.more_matches` if more than `max_runs` runs match.
    """
    if filters.is_empty:
        detail = "The filter is empty. Specify a workflow, a status or a search, for example."
        raise Invalid(detail, code="filter.empty", fields={"filter": detail})
    created = insert(run_operations).values(workspace_id=workspace_id, action=action, audit=audit.as_json())
    operation_id = await query.fetch_value(conn, created.returning(run_operations.c.id))

    matches = await select_matches(conn, workspace_id, action, filters)
    items = select(*matches.subquery().c, literal(operation_id, run_operations.c.id.type))
    matched = await query.execute(
        conn, insert(run_operation_items).from_select(["workspace_id", "run_id", "operation_id"], items)
    )
    if max_runs is not None and matched > max_runs:
        detail = f"The filter now matches {matched:,} instead of {max_runs:,}. Confirm the new number."
        raise Conflict(detail, code=MORE_MATCHES)

    operation = await OPERATIONS.add_progress(conn, operation_id, is_done=False, matched=matched)
    await _record(conn, operation, AuditAction.RUNS_BULK, audit)
    operation = await _process_chunk(conn, operation)
    if operation.finished_at is None:
        await cancel.notify_operations(conn)
    return operation


async def advance(conn: Connection) -> bool:
    """Process a chunk of the operation that has waited longest. Return False if none is ready."""
    return await OPERATIONS.advance(conn, _process_chunk)


async def abort(
    conn: Connection, workspace_id: UUID, operation_id: UUID, audit: AuditContext
) -> RunOperation:
    """Leave the remaining runs as they are, or raise `run_operation.not_found`. Idempotent."""
    if aborted := await OPERATIONS.abort(conn, workspace_id, operation_id):
        await _record(conn, aborted, AuditAction.RUNS_BULK_ABORT, audit)
    return aborted or await OPERATIONS.get(conn, workspace_id, operation_id)


async def list_unfinished(conn: Connection, workspace_id: UUID) -> list[RunOperation]:
    statement = select(*OPERATIONS.columns).filter_by(workspace_id=workspace_id, finished_at=None)
    return await query.fetch_all(conn, statement.order_by(run_operations.c.id), RunOperation)


async def list_skipped(
    conn: Connection, workspace_id: UUID, operation_id: UUID, page: PageRequest
) -> Page[SkippedRun]:
    """Return one page of the runs that an operation has skipped, or raise `run_operation.not_found`."""
    await OPERATIONS.get(conn, workspace_id, operation_id)
    item, run = run_operation_items.c, job_histories.c
    statement = (
        select(item.run_id, run.name, run.key, item.code, item.detail)
        .outerjoin_from(run_operation_items, job_histories, run.id == item.run_id)
        .where(item.workspace_id == workspace_id, item.operation_id == operation_id, item.code.is_not(None))
    )
    return await fetch_page(conn, statement, _SKIPPED_ORDERS, page, SkippedRun)


async def select_matches(
    conn: Connection, workspace_id: UUID, action: RunAction, filters: RunFilter
) -> Statement:
    """Select the workspace and the ID of each run to which an action applies."""
    run = job_histories.c
    runs = select_runs(workspace_id, await resolve_filter(conn, workspace_id, filters))
    matches: Statement = runs.with_only_columns(*run["workspace_id", "id"])
    matches = matches.where(query.any_of(run.status, action.select_statuses(filters)))
    if action is RunAction.CANCEL or filters.ids:  # A run that was picked by hand is reported as skipped.
        return matches
    is_last = run.successor_id.is_(None) & run.redone_by.is_(None)
    matches = matches.where(is_last | (func.cardinality(run.owed_undos) > 0))
    if action is RunAction.RERUN_FAILED and filters.lists_children:
        return _replace_children(matches)
    return matches


def _replace_children(matches: Statement) -> Statement:
    """Replace each child with the failed ancestor whose rerun resumes it.

    A child that owes an undo runs that by itself. One without such an ancestor stays too, and is skipped.
    """
    run = job_histories.c
    parent = job_histories.alias("parent").c
    has_due_undo = ~run.owed_undos.contained_by(run.held_undos)
    line = matches.add_columns(case((has_due_undo, null()), else_=run.parent_id).label("parent_id"))
    steps = line.cte("line", recursive=True, nesting=True)
    is_resumable = (
        (parent.status == RunStatus.FAILED) & parent.successor_id.is_(None) & parent.redone_by.is_(None)
    )

    def select_parent(child: CTE) -> Statement:
        found = select(parent.workspace_id, parent.id, parent.parent_id)
        return found.where(parent.id == child.c.parent_id, is_resumable).suffix_with(AS_LOOKUP)

    above = select_parent(steps).correlate(steps).lateral()
    steps = steps.union_all(select(*above.c).select_from(steps.join(above, true())))
    is_top = steps.c.parent_id.is_(None) | ~select_parent(steps).exists()
    return select(steps.c.workspace_id, steps.c.id).where(is_top).distinct()


async def _process_chunk(conn: Connection, operation: RunOperation) -> RunOperation:
    item, run = run_operation_items.c, job_histories.c
    pending = select(item.run_id).filter_by(operation_id=operation.id, code=None).order_by(item.run_id)
    run_ids = await query.fetch_values(conn, pending.limit(CHUNK_SIZE))
    # In the lock order, all runs come before the steps and jobs of the first.
    chunk = select(run.id).where(query.any_of(run.id, run_ids)).order_by(run.id)
    await query.execute(conn, chunk.with_for_update(key_share=True))

    audit = AuditContext.from_json(operation.audit)
    skipped = 0
    for run_id in run_ids:
        is_item = (item.operation_id == operation.id) & (item.run_id == run_id)
        try:
            async with conn.transaction():
                await apply(conn, operation.workspace_id, operation.action, run_id, audit)
        except Refused as error:
            refusal = {"code": error.code, "detail": scrub_text(error.describe())}
            await query.execute(conn, update(run_operation_items).where(is_item).values(refusal))
            skipped += 1
        else:
            await query.execute(conn, delete(run_operation_items).where(is_item))

    is_done = not await query.fetch_value(conn, pending.limit(1))
    return await OPERATIONS.add_progress(
        conn, operation.id, is_done=is_done, changed=len(run_ids) - skipped, skipped=skipped
    )


async def apply(
    conn: Connection, workspace_id: UUID, action: RunAction, run_id: UUID, audit: AuditContext
) -> UUID:
    """Apply an action to one run, and return the run that is cancelled or started."""
    run = await lock_run(conn, workspace_id, run_id)
    if action is RunAction.CANCEL:
        run.require_open()
        (await cancel.cancel_run(conn, workspace_id, run_id, audit)).require_in_time()
        return run_id
    await _refuse_unknown_pivot(conn, run)
    failed = action is RunAction.RERUN_FAILED
    return (await rerun.rerun_run(conn, workspace_id, run_id, audit, failed=failed)).run_id


async def _refuse_unknown_pivot(conn: Connection, run: LockedRun) -> None:
    """A rerun would repeat a pivot that may have taken effect. A person decides that for each run."""
    if found := await conn.fetchrow(_UNKNOWN_PIVOT, run.workspace_id, run.id, [*run.earlier_runs, run.id]):
        owner = "" if found["id"] == run.id else f" of the child '{found['id']}'"
        detail = (
            f"The pivot '{found['step_id']}'{owner} may have taken effect. Check whether it did and record "
            "the outcome, or rerun this run alone."
        )
        raise Conflict(detail, code=UNKNOWN_PIVOT)


async def _record(
    conn: Connection, operation: RunOperation, action: AuditAction, audit: AuditContext
) -> None:
    subject = names.operation_subject(operation.id)
    value = f"action={operation.action} matched={operation.matched}"
    await record_audit(conn, audit, AuditEntry(action, operation.workspace_id, subject, value=value))
