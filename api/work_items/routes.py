"""Routes for work items, which are the tasks in the background work queue."""

from collections.abc import Mapping, Sequence
from functools import cache
from typing import Annotated
from uuid import UUID

from fastapi import Depends, Path, Query, Request

from api.dependencies import (
    Access,
    AppResources,
    IdempotencyKey,
    ReadWorkItems,
    WaitSeconds,
    WriteWorkItems,
    delay_request,
    idempotent_request,
)
from api.problems import problems
from api.routers import create_router
from api.schemas import Items, ReasonRequest, get_reason
from api.work_items.schemas import (
    CancelWorkItemsRequest,
    EnqueuedItems,
    ItemId,
    NewWorkItem,
    NewWorkItems,
    ReleaseWorkItemsRequest,
    RetryWorkItemsRequest,
    WorkCounts,
    WorkDeadLetterQuery,
    WorkItemChanged,
    WorkItemsChanged,
    WorkKindInfo,
    WorkQuery,
)
from runlane.core.errors import Conflict, Invalid, NotFound
from runlane.core.offload import run_in_thread
from runlane.db import idempotency
from runlane.db.connection import Connection
from runlane.db.idempotency import StoredResponse
from runlane.db.pagination import Page
from runlane.work import admin, dead_letters, enqueue, queries
from runlane.work.dead_letters import WorkDeadLetter
from runlane.work.kinds import AnyKind, AttemptLimits
from runlane.work.model import NewItem, build_item
from runlane.work.queries import WorkItem, WorkItemDetail
from runlane.work.registry import build_payload_validator, load_kinds, require_kind
from runlane.work.states import WorkStatus
from runlane.work.workers import list_foreign_steps
from runlane.workspaces.api_keys import Permission

router = create_router("work items")

ItemPath = Annotated[ItemId, Path(description="The item's UUID, with or without the prefix `work_item:`.")]


@router.get("/work-items")
async def list_work_items(access: ReadWorkItems, query: Annotated[WorkQuery, Query()]) -> Page[WorkItem]:
    """List work items, newest first. The sort key is `created_at`."""
    return await queries.list_items(access.conn, access.workspace_id, query.filters, query.page)


@router.post("/work-items", status_code=201, responses=problems(Conflict))
async def enqueue_work_items(
    access: WriteWorkItems, body: NewWorkItems, request: Request, key: IdempotencyKey = None
) -> EnqueuedItems:
    """Enqueue work items and their dependencies atomically. Results are in request order."""
    conn = access.conn

    async def create() -> StoredResponse:
        kinds = await load_kinds(conn, access.workspace_id, {item.kind for item in body.items})
        items = await run_in_thread(
            access.workspace_id,
            lambda: _validate_items(kinds, body.items, access),
            size_chars=len(await request.body()),
        )
        results = await enqueue.enqueue_with_audit(
            conn, access.workspace_id, items, access.audit_context(body.reason)
        )
        enqueued = [{"id": str(item.id), "status": item.status, "is_new": item.is_new} for item in results]
        return StoredResponse(201, {"items": enqueued})

    result = await idempotency.run_once(
        conn, idempotent_request(access, "POST /v1/work-items", key, body), create
    )
    return EnqueuedItems.model_validate(result.response)


@router.get("/work-items/counts")
async def count_work_items(access: ReadWorkItems) -> WorkCounts:
    """Count work items, grouped by kind, status and queue."""
    found = await queries.count_items(access.conn, access.workspace_id)
    return WorkCounts.model_validate({"items": found})


@router.get("/work-items/kinds")
async def list_work_kinds(access: ReadWorkItems, resources: AppResources) -> Items[WorkKindInfo]:
    """List the kinds of work item: built-in ones, and those that applications have registered."""
    hidden = await list_foreign_steps(access.conn, access.workspace_id)
    known = await load_kinds(access.conn, access.workspace_id)
    kinds = {name: kind for name, kind in known.items() if name not in hidden}
    return Items(items=_describe_kinds(kinds, resources.settings.work_limits))


@router.get("/work-items/dead-letters")
async def list_work_dead_letters(
    access: ReadWorkItems, query: Annotated[WorkDeadLetterQuery, Query()]
) -> Page[WorkDeadLetter]:
    """List the dead letters of work items, newest first.

    A failed item runs again only if it is retried manually.
    """
    return await dead_letters.list_dead_letters(
        access.conn, access.workspace_id, query.page, kind=query.kind, reason=query.reason, is_open=query.open
    )


@router.post("/work-items/retry")
async def retry_work_items(access: WriteWorkItems, body: RetryWorkItemsRequest) -> WorkItemsChanged:
    """Retry the oldest 1,000 failed items that match a filter. Repeat the request for more.

    The items of a run's steps are left out. Rerun the run instead.
    """
    audit = access.audit_context(body.reason)
    changed = await admin.retry_items(access.conn, access.workspace_id, body.selector, audit)
    return WorkItemsChanged(items=len(changed))


@router.post("/work-items/cancel")
async def cancel_work_items(access: WriteWorkItems, body: CancelWorkItemsRequest) -> WorkItemsChanged:
    """Cancel the oldest 1,000 unfinished items that match a filter. Repeat the request for more."""
    audit = access.audit_context(body.reason)
    changed = await admin.cancel_items(access.conn, access.workspace_id, body.selector, audit)
    return WorkItemsChanged(items=len(changed))


@router.post("/work-items/release", responses=problems(Conflict))
async def release_work_items(access: WriteWorkItems, body: ReleaseWorkItemsRequest) -> WorkItemsChanged:
    """End the leases of a dead queue worker, so that the next live one recovers its running items.

    They run again, except started items with `max_attempts=1`, which fail.
    """
    audit = access.audit_context(body.reason)
    count = await admin.release_items(access.conn, access.workspace_id, body.worker, audit, force=body.force)
    return WorkItemsChanged(items=count)


async def _wait_for_item(request: Request, item_id: ItemPath, wait: WaitSeconds = 0) -> None:
    async def check(conn: Connection, workspace_id: UUID) -> set[str]:
        return {str(item_id)} if await queries.is_unfinished(conn, workspace_id, item_id) else set()

    await delay_request(request, Permission.WORK_ITEMS_READ, wait, {str(item_id)}, check)


@router.get("/work-items/{item_id}", responses=problems(NotFound), dependencies=[Depends(_wait_for_item)])
async def get_work_item(access: ReadWorkItems, item_id: ItemPath) -> WorkItemDetail:
    """Get a work item with its history, its dependencies and the items that block it.

    Archived work items can also be fetched.
    """
    return await queries.get_item(access.conn, access.workspace_id, item_id)


@router.post("/work-items/{item_id}/retry", responses=problems(NotFound, Conflict))
async def retry_work_item(
    access: WriteWorkItems, item_id: ItemPath, body: ReasonRequest | None = None
) -> WorkItemChanged:
    """Queue a failed work item to run again, and reset its error and failure count.

    An item in back-off becomes due now, and keeps its failure count.
    """
    audit = access.audit_context(get_reason(body))
    await admin.retry_item(access.conn, access.workspace_id, item_id, audit)
    return WorkItemChanged(id=item_id, status=WorkStatus.RUNNABLE, changed=True)


@router.post("/work-items/{item_id}/cancel", responses=problems(NotFound, Conflict))
async def cancel_work_item(
    access: WriteWorkItems, item_id: ItemPath, body: ReasonRequest | None = None
) -> WorkItemChanged:
    """Cancel an unfinished work item immediately. Items that depend on it stay pending."""
    audit = access.audit_context(get_reason(body))
    is_changed = await admin.cancel_item(access.conn, access.workspace_id, item_id, audit)
    return WorkItemChanged(id=item_id, status=WorkStatus.CANCELLED, changed=is_changed)


def _validate_items(
    kinds: Mapping[str, AnyKind], items: Sequence[NewWorkItem], access: Access
) -> list[NewItem]:
    """Check each requested work item against the rules of its kind, and convert it for enqueuing.

    Raises:
        Invalid: At least one item is invalid. The error code comes from the first invalid item. `fields`
            lists the errors of all items.
    """
    validated: list[NewItem] = []
    first: Invalid | None = None
    errors: dict[str, str] = {}
    provenance: dict[str, object] = {
        access.principal.actor_type: str(access.principal.id),
        "supplied_by": [access.principal.name],
    }
    if access.traceparent:
        provenance["traceparent"] = access.traceparent
    get_validator = cache(lambda name: build_payload_validator(kinds[name]))
    for index, item in enumerate(items):
        try:
            kind = require_kind(kinds, item.kind, item.function, item.application or "")
            validated.append(_new_item(kind, item, get_validator(item.kind)(item.payload), provenance))
        except Invalid as error:
            first = first or error
            errors |= _item_errors(index, error)
    if first is not None:
        raise Invalid(first.detail, code=first.code, fields=errors)
    return validated


def _describe_kinds(kinds: Mapping[str, AnyKind], defaults: AttemptLimits) -> list[WorkKindInfo]:
    return [
        WorkKindInfo(
            name=kind.name,
            application=getattr(kind, "application", None),
            cron=kind.cron,
            on=list(kind.on),
            queue=kind.queue,
            priority=kind.priority,
            lease_s=kind.lease.total_seconds(),
            timeout_s=defaults.for_kind(kind).timeout.total_seconds(),
            max_attempts=defaults.for_kind(kind).max_attempts,
            payload=kind.payload_schema,
        )
        for _, kind in sorted(kinds.items())
    ]


def _new_item(kind: AnyKind, item: NewWorkItem, payload: str, provenance: Mapping[str, object]) -> NewItem:
    return build_item(
        kind,
        payload,
        priority=item.priority,
        key=item.key,
        release_key=item.release_key,
        debounce_s=item.debounce_s,
        label=item.label,
        run_after=item.run_after,
        delay_s=item.delay_s,
        after=tuple(item.after),
        queue=item.queue,
        provenance=provenance,
    )


def _item_errors(index: int, error: Invalid) -> dict[str, str]:
    if not error.fields:
        return {f"items.{index}.kind": error.detail}
    prefix = f"items.{index}.payload"
    return {f"{prefix}.{path}" if path else prefix: message for path, message in error.fields.items()}
