"""Builders of work item events, which are written in the transaction that changes the item.

Enqueuing and claiming emit no events, because they happen thousands of times per second.
"""

from collections.abc import Sequence
from typing import Any
from uuid import UUID

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, build_audit_event
from runlane.bridge.events import EVENT_CATALOG, Envelope, Leaf, envelope
from runlane.bridge.events.payloads.base import Payload
from runlane.bridge.events.payloads.work import (
    WorkItemCancelled,
    WorkItemDone,
    WorkItemFailed,
    WorkItemReleased,
    WorkItemRetried,
)
from runlane.core import names
from runlane.db.connection import Record
from runlane.work.states import SKIPPED


def item_done(row: Record, *, is_late: bool) -> Envelope:
    payload = WorkItemDone(**_identify(row), is_late=is_late)
    return _event(EVENT_CATALOG.work_item.done, payload, row, row["epoch"])


def item_failed(row: Record, reason: str, error_code: str, error_type: str | None = None) -> Envelope:
    """Build the event for a work item that has failed permanently."""
    payload = WorkItemFailed(
        **_identify(row),
        reason=reason,
        error_type=error_type,
        error_code=error_code,
        failures=row["failures"],
        epoch=row["epoch"],
        run_id=_find_run(row["label"] or ""),
    )
    return _event(EVENT_CATALOG.work_item.failed, payload, row, row["epoch"])


def item_retried(row: Record, error_code: str, error_type: str | None = None) -> Envelope:
    """Build the event for a failed attempt that will be retried automatically."""
    payload = WorkItemRetried(
        **_identify(row),
        is_by_hand=False,
        failures=row["failures"],
        run_after=row["run_after"].isoformat(),
        error_type=error_type,
        error_code=error_code,
    )
    return _event(EVENT_CATALOG.work_item.retried, payload, row, f"attempt/{row['attempt']}")


def item_retried_manually(row: Record, audit: AuditContext, cause: str | None) -> Envelope:
    payload = WorkItemRetried(
        **_identify(row), is_by_hand=True, failures=0, run_after=None, error_type=None, error_code=None
    )
    leaf = EVENT_CATALOG.work_item.retried
    return _event(leaf, payload, row, f"epoch/{row['epoch']}", cause=cause, actor=audit.actor)


def item_released(row: Record, outcome: str) -> Envelope:
    """Build the event for a work item that was requeued because its lease expired or was given up."""
    payload = WorkItemReleased(**_identify(row), outcome=outcome)
    return _event(EVENT_CATALOG.work_item.released, payload, row, row["attempt"])


def item_cancelled(row: Record, audit: AuditContext, cause: str | None) -> Envelope:
    payload = WorkItemCancelled(**_identify(row), reason=audit.clean_reason)
    leaf = EVENT_CATALOG.work_item.cancelled
    return _event(leaf, payload, row, row["epoch"], cause=cause, actor=audit.actor)


def item_skipped(row: Record) -> Envelope:
    return item_cancelled(row, AuditContext(reason=SKIPPED), None)


def operator_acted(rows: Sequence[Record], action: AuditAction, audit: AuditContext) -> Envelope:
    """Build the audit event for an operator's cancellation or retry of work items.

    For a single item, the event identifies it. For several, the event gives only their number.
    """
    first = rows[0]
    subject, value = names.work_item_subject(first["id"]), first["kind"]
    if len(rows) > 1:
        subject, value = names.workspace_subject(first["workspace_id"]), f"{len(rows)} items"
    ordinal = f"{first['id']}/{first['epoch']}"
    return build_audit_event(
        audit, AuditEntry(action, first["workspace_id"], subject, ordinal=ordinal, value=value)
    )


def _find_run(label: str) -> UUID | None:
    run_id = label.removeprefix(names.RUN_PREFIX)
    return UUID(run_id) if run_id != label and names.is_uuid(run_id) else None


def _identify(row: Record) -> dict[str, Any]:
    return {"item_id": row["id"], "kind": row["kind"], "attempt": row["attempt"]}


def _event[PayloadT: Payload](
    leaf: Leaf[PayloadT], payload: PayloadT, row: Record, ordinal: int | str, **extra: Any
) -> Envelope:
    workspace_id, subject = row["workspace_id"], names.work_item_subject(row["id"])
    return envelope(leaf, payload, workspace_id=workspace_id, subject=subject, ordinal=ordinal, **extra)
