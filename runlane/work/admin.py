# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Cancellation, manual retry and release of work items by an operator."""

from collections.abc import Sequence
from dataclasses import asdict
from typing import Final
from uuid import UUID

from sqlalchemy import func, select, update

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.bridge.events.policy import CAUSE_BULK
from runlane.core import names
from runlane.core.errors import Conflict, Invalid
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.tables import work_attempts, work_item_details, work_items
from runlane.work import events
from runlane.work.announcements import NOTIFY_WORKERS
from runlane.work.completion import notify_runs
from runlane.work.leases import expire_leases
from runlane.work.model import AttemptOutcome, ItemSelector
from runlane.work.queries import IS_STALLED
from runlane.work.states import GRACE, WorkStatus, WorkVerb, allows_sql, is_snoozed_sql, is_step_item_sql

CHUNK_SIZE: Final = 1_000
"""Maximum number of items changed in one transaction."""

_MATCHES_SELECTOR: Final = """
  w.workspace_id = $workspace_id AND ($ids::uuid[] IS NULL OR w.id = ANY($ids))
  AND ($status::text IS NULL OR w.status = $status) AND ($kind::text IS NULL OR w.kind = $kind)
  AND ($queue::text IS NULL OR w.lane = $queue) AND ($label::text IS NULL OR w.label = $label)
"""


_CANCEL: Final = f"""
WITH chosen AS MATERIALIZED (
  SELECT w.workspace_id, w.id FROM work_items w
  WHERE {_MATCHES_SELECTOR} AND {allows_sql(WorkVerb.CANCEL, "w")}
  ORDER BY w.id LIMIT $limit FOR NO KEY UPDATE
), moved AS (
  UPDATE work_items w
  SET status = '{WorkStatus.CANCELLED}', ended_at = clock_timestamp(), lease_expires_at = NULL,
      reason = $reason, stopping_until = w.lease_expires_at + $grace::interval
  FROM chosen c WHERE w.workspace_id = c.workspace_id AND w.id = c.id
  RETURNING w.workspace_id, w.id, w.kind, w.attempt, w.epoch, w.label, old.status AS before
)
SELECT * FROM moved ORDER BY id
"""


async def cancel_item(conn: Connection, workspace_id: UUID, item_id: UUID, audit: AuditContext) -> bool:
    """Cancel one item. Return False if it was already cancelled.

    Raises:
        NotFound: `work_item.not_found`.
        Conflict: The item is done or has failed (`work.ended`).
    """
    if await cancel_items(conn, workspace_id, ItemSelector(ids=(item_id,)), audit):
        return True
    status = await _get_status(conn, workspace_id, item_id)
    if status is WorkStatus.CANCELLED:
        return False
    raise Conflict(
        f"Work item {item_id} cannot be cancelled because its status is {status}.", code="work.ended"
    )


async def cancel_items(
    conn: Connection,
    workspace_id: UUID,
    selector: ItemSelector,
    audit: AuditContext,
    *,
    is_audited: bool = True,
) -> list[UUID]:
    """Cancel up to `CHUNK_SIZE` unfinished work items that match `selector`, and return their ids.

    Call this repeatedly until the result is empty. If a cancelled item is running, its worker is told to stop
    it, and the item's result is rejected. It counts toward limits until `leases.confirm_stops`, or until its
    lease would have been recovered. Items that depend on a cancelled item stay pending.
    `is_audited` is False where this is part of an action that has its own audit event.

    Raises:
        Invalid: `filter.empty` if the filter has no condition.
    """
    rows = await query.fetch_records(
        conn, _CANCEL, **_selector_args(workspace_id, selector), reason=audit.clean_reason, grace=GRACE
    )
    if not rows:
        return []
    if running := [row["id"] for row in rows if row["before"] == WorkStatus.RUNNING]:
        # This must be a separate statement. If _CANCEL waited for a concurrent claim, its snapshot does
        # not include the attempt which that claim started.
        now, attempt = query.clock_timestamp(), work_attempts.c
        await query.execute(
            conn,
            update(work_attempts)
            .where(attempt.workspace_id == workspace_id, query.any_of(attempt.item_id, running))
            .where(attempt.ended_at.is_(None))
            .values(ended_at=now, lease_until=now, outcome=AttemptOutcome.CANCELLED),
        )
        await query.execute(conn, select(func.pg_notify(names.WORK_STOPS_CHANNEL, "")))
    await conn.execute(NOTIFY_WORKERS)  # An item may have taken the key of one of these.
    await notify_runs(conn, rows)
    cause = CAUSE_BULK if len(rows) > 1 else None
    item_events = [events.item_cancelled(row, audit, cause) for row in rows]
    acted = [events.operator_acted(rows, AuditAction.WORK_CANCEL, audit)] if is_audited else []
    await outbox.insert(conn, [*item_events, *acted])
    return [row["id"] for row in rows]


# A step's item is repeated only by a rerun, which asks for the approvals and has one successor.
_RESET: Final = f"""
WITH chosen AS MATERIALIZED (
  SELECT w.workspace_id, w.id FROM work_items w
  WHERE {_MATCHES_SELECTOR} AND {allows_sql(WorkVerb.RESET, "w")} AND NOT {is_step_item_sql("w")}
  ORDER BY w.id LIMIT $limit FOR NO KEY UPDATE
)
UPDATE work_items w
SET status = '{WorkStatus.RUNNABLE}', run_after = clock_timestamp(), failures = 0, losses = 0,
    is_unrepeatable = false, snoozes = 0, snoozed_attempt = NULL, snoozed_since = NULL,
    priority = w.priority - w.aged, aged = 0, earlier_attempts = w.attempt,
    epoch = w.epoch + 1, lease_token = NULL, worker = NULL, reason = NULL, ended_at = NULL, archived_at = NULL
FROM chosen c WHERE w.workspace_id = c.workspace_id AND w.id = c.id
RETURNING w.workspace_id, w.id, w.kind, w.attempt, w.epoch, old.archived_at IS NOT NULL AS was_archived
"""

_RESTORE: Final = """
WITH taken AS (
  DELETE FROM work_item_archive WHERE workspace_id = $1 AND item_id = ANY($2::uuid[])
  RETURNING details, attempts
), attempts AS (
  INSERT INTO work_attempts
  SELECT a.* FROM taken t, jsonb_populate_recordset(NULL::work_attempts, t.attempts) AS a
)
INSERT INTO work_item_details
SELECT d.* FROM taken t, jsonb_populate_record(NULL::work_item_details, t.details) AS d
"""


async def retry_item(conn: Connection, workspace_id: UUID, item_id: UUID, audit: AuditContext) -> None:
    """Make one failed item runnable again, or end the back-off or snooze of a waiting one.

    Raises:
        NotFound: `work_item.not_found`.
        Conflict: `work.not_failed` if the item has not failed; `work.step_item` if it ran a step of a run.
    """
    if await retry_items(conn, workspace_id, ItemSelector(ids=(item_id,)), audit):
        return
    if await end_backoffs(conn, workspace_id, [item_id]):
        item = select(work_items).filter_by(workspace_id=workspace_id, id=item_id)
        rows = await query.fetch_records(conn, item)
        await outbox.insert(conn, [events.operator_acted(rows, AuditAction.WORK_RETRY, audit)])
        return
    if (status := await _get_status(conn, workspace_id, item_id)) is WorkStatus.FAILED:
        detail = f"Work item {item_id} is a step of the run in its label. Use `runlane run rerun --failed`."
        raise Conflict(detail, code="work.step_item")
    raise Conflict(
        f"Work item {item_id} is {status}. "
        "Only failed items and those in back-off or snoozed can be retried.",
        code="work.not_failed",
    )


async def retry_items(
    conn: Connection, workspace_id: UUID, selector: ItemSelector, audit: AuditContext
) -> list[UUID]:
    """Requeue up to `CHUNK_SIZE` failed work items that match `selector`, and return their ids.

    Call this repeatedly until the result is empty. Each item's lease, last error and attempt count are
    cleared, and it is restored from the archive if necessary. Its dead letter is kept. The items of a run's
    steps are left out.

    Raises:
        Invalid: `filter.empty` if the filter has no condition.
    """
    rows = await query.fetch_records(conn, _RESET, **_selector_args(workspace_id, selector))
    if not rows:
        return []
    if archived := [row["id"] for row in rows if row["was_archived"]]:
        await conn.execute(_RESTORE, workspace_id, archived)
    ids, details = [row["id"] for row in rows], work_item_details.c
    selected = details.workspace_id == workspace_id, query.any_of(details.item_id, ids)
    await query.execute(conn, update(work_item_details).where(*selected).values(last_error=None))
    cause = CAUSE_BULK if len(rows) > 1 else None
    item_events = [events.item_retried_manually(row, audit, cause) for row in rows]
    await outbox.insert(conn, [*item_events, events.operator_acted(rows, AuditAction.WORK_RETRY, audit)])
    await conn.execute(NOTIFY_WORKERS)
    return ids


_END_BACKOFFS: Final = f"""
WITH chosen AS MATERIALIZED (
  SELECT w.workspace_id, w.id FROM work_items w
  WHERE w.workspace_id = $1 AND w.id = ANY ($2::uuid[]) AND {allows_sql(WorkVerb.CLAIM, "w")}
    AND (w.failures > 0 OR {is_snoozed_sql("w")}) AND w.run_after > clock_timestamp()
  ORDER BY w.id FOR NO KEY UPDATE
)
UPDATE work_items w SET run_after = clock_timestamp()
FROM chosen c WHERE w.workspace_id = c.workspace_id AND w.id = c.id
"""


async def end_backoffs(conn: Connection, workspace_id: UUID, item_ids: Sequence[UUID]) -> int:
    """Make those of the items due that wait after a failure or a snooze, and return their number."""
    if count := await query.execute(conn, _END_BACKOFFS, workspace_id, item_ids):
        await conn.execute(NOTIFY_WORKERS)
    return count


async def release_items(
    conn: Connection, workspace_id: UUID, worker: str, audit: AuditContext, *, force: bool = False
) -> int:
    """End a dead worker's leases in a workspace, and return the number of its running items.

    The next claim of any worker recovers them as after a crash. Idempotent.

    Raises:
        Conflict: The worker is not known to have stopped, and `force` is false (`work.worker_alive`).
    """
    item = work_items.c
    held = item.workspace_id == workspace_id, item.worker == worker, item.lease_expires_at.is_not(None)
    if not await query.exists(conn, work_items, *held):
        return 0
    if not force and not await query.exists(conn, work_items, *held, IS_STALLED):
        raise Conflict(
            f"Worker {worker} has missed no heartbeat, so it may still be running its items. Wait until they "
            "show a warning, or use --force if you know that it is dead.",
            code="work.worker_alive",
        )
    count = await expire_leases(conn, worker, workspace_id)
    subject, value = names.workspace_subject(workspace_id), f"{count} items of {worker}"
    await record_audit(
        conn, audit, AuditEntry(AuditAction.WORK_RELEASE, workspace_id, subject, None, value=value)
    )
    return count


async def _get_status(conn: Connection, workspace_id: UUID, item_id: UUID) -> WorkStatus:
    item = work_items.c
    statement = select(item.status).where(item.workspace_id == workspace_id, item.id == item_id)
    return WorkStatus(require_found(await query.fetch_value(conn, statement), "work_item", item_id))


def _selector_args(workspace_id: UUID, selector: ItemSelector) -> dict[str, object]:
    """Return the SQL arguments for the statements that cancel or retry the work items matching `selector`.

    Raises `Invalid` if the selector is empty, because it would match every work item.
    """
    if selector == ItemSelector():
        detail = "The filter is empty. Select work items by id, kind, queue or label."
        raise Invalid(detail, code="filter.empty", fields={"filter": detail})
    return asdict(selector) | {"workspace_id": workspace_id, "limit": CHUNK_SIZE}
