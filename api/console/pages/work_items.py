"""Console pages for work items, their attempts and their dependencies."""

from functools import partial
from typing import Final
from uuid import UUID

from api.console.components import (
    STATUS,
    Column,
    Facts,
    Filters,
    Link,
    Mono,
    Pager,
    Status,
    Table,
    Text,
    View,
)
from api.console.filters import (
    add_counts,
    confirm_matches,
    find_matches,
    split_batches,
    with_filters,
)
from api.console.formatting import elapsed, plural
from api.console.forms import IDS, REASON, Done, Form, get_selection, report_bulk
from api.console.routing import Context, action, page
from api.schemas import ReasonRequest
from api.work_items import routes as rest
from api.work_items.schemas import (
    CancelWorkItemsRequest,
    ReleaseWorkItemsRequest,
    RetryWorkItemsRequest,
    WorkQuery,
)
from runlane.work import queries
from runlane.work.admin import CHUNK_SIZE
from runlane.work.states import ENDED, WorkStatus
from runlane.workspaces.api_keys import Permission

_KIND: Final = Column("Kind", lambda item: Link(item.kind, f"/work-items/{item.id}"), "m")


class MatchingItems(WorkQuery, ReasonRequest):
    pass


@page("/work-items", Permission.WORK_ITEMS_READ, "Work items")
async def list_items(context: Context) -> View:
    found = await rest.list_work_items(context.access, context.query(WorkQuery))
    columns = [
        STATUS,
        _KIND,
        Column("Label", "label"),
        Column("Last error", lambda item: item.warning or item.last_error),
        Column("Attempts", "attempts", "xs"),
        Column("Created", "created_at", "xs", sort="created_at"),
    ]
    empty = "No work items yet. Background work from Runlane and your applications appears here."
    table = Table(found.items, columns, empty=empty, bulk=["/work-items/retry"])
    bulk = with_filters(context, WorkQuery, "/work-items/retry-all", "/work-items/cancel-all")
    filters = Filters(WorkQuery, ["kind", "label", "status", "queue"])
    filters = await add_counts(context, filters, queries.list_items, status=lambda item: [item.status])
    return View("Work items", [filters, table, Pager(found.next)], actions=bulk if found.items else ())


@page("/work-items/{item_id:uuid}", Permission.WORK_ITEMS_READ)
async def show_item(context: Context, item_id: UUID) -> View:
    item = await rest.get_work_item(context.access, item_id)
    facts = {
        "Reason": item.reason,
        "Queue": item.queue,
        "Priority": item.priority,
        "Label": item.label,
        "Idempotency key": item.key,
        "Predecessor": item.predecessor_id
        and Link(str(item.predecessor_id), f"/work-items/{item.predecessor_id}"),
        "Created": item.created_at,
        "Due": None if item.ended_at else item.run_after,
        "Lease expires": item.lease_expires_at,
        "Finished": item.ended_at,
        "ID": Mono(item.id),
    }
    attempt_columns = [
        Column("Attempt", "attempt", "xs"),
        Column("Outcome", lambda attempt: Status(attempt.outcome or "running"), "s"),
        Column("Worker", "worker", "m"),
        Column("Started", "claimed_at", "xs"),
        Column("Duration", lambda attempt: elapsed(attempt.claimed_at, attempt.ended_at), "xs"),
        Column("Error", "error"),
    ]
    related = [STATUS, _KIND, Column("ID", lambda row: Mono(row.id))]
    blocks = [
        Facts(facts),
        Text("Warning", item.warning),
        Text("Last error", item.last_error),
        Table(item.blocked_by, related, title="Blocked by"),
        Table(item.attempt_history[::-1], attempt_columns, title="Attempts", key="attempt"),
        Table(item.dependencies, related, title="Depends on"),
        Table(item.dependents, related, title="Needed by"),
        *(Text(f"Log of attempt {each.attempt}", each.log) for each in item.attempt_history[::-1]),
        Text("Progress", item.progress),
        Text("Payload", item.payload),
    ]
    retry = f"/work-items/{item_id}/retry" if item.status is WorkStatus.FAILED else None
    cancel = None if item.status in ENDED else f"/work-items/{item_id}/cancel"
    is_stalled = item.status is WorkStatus.RUNNING and item.warning
    release = f"/work-items/{item_id}/release" if is_stalled else None
    return View(item.kind, blocks, badges=[Status(item.status)], actions=[retry, release, cancel])


@action("/work-items/retry", Permission.WORK_ITEMS_WRITE, "Retry")
async def retry_items(context: Context) -> Form:
    ids = get_selection(context.values)

    async def submit(body: RetryWorkItemsRequest) -> Done:
        result = await rest.retry_work_items(context.access, body)
        return report_bulk("Queued", result.items, len(ids), "work item", "failed")

    text = f"Retry {plural(len(ids), 'work item')}? Only failed items run again, and no step of a run."
    return Form(text, submit, model=RetryWorkItemsRequest, fields=[IDS, REASON])


@action("/work-items/{item_id:uuid}/retry", Permission.WORK_ITEMS_WRITE, "Retry", "primary")
async def retry_item(context: Context, item_id: UUID) -> Form:
    item = await rest.get_work_item(context.access, item_id)
    text = f"Run this {item.kind} item again? Its failure count is reset."
    return Form(text, partial(rest.retry_work_item, context.access, item_id), "Work item queued.")


@action("/work-items/{item_id:uuid}/cancel", Permission.WORK_ITEMS_WRITE, "Cancel item", "danger")
async def cancel_item(context: Context, item_id: UUID) -> Form:
    item = await rest.get_work_item(context.access, item_id)
    text = f"Cancel this {item.kind} item? Items that depend on it will stay pending."
    return Form(text, partial(rest.cancel_work_item, context.access, item_id), "Work item cancelled.")


@action("/work-items/{item_id:uuid}/release", Permission.WORK_ITEMS_WRITE, "Release")
async def release_item(context: Context, item_id: UUID) -> Form:
    worker = (await rest.get_work_item(context.access, item_id)).worker or "none"

    async def submit(body: ReasonRequest) -> Done:
        request = ReleaseWorkItemsRequest(worker=worker, force=False, reason=body.reason)
        result = await rest.release_work_items(context.access, request)
        return Done(f"Released {plural(result.items, 'work item')}.")

    return Form(f"Release the running items of worker {worker}? If it is alive, they may run twice.", submit)


@action("/work-items/retry-all", Permission.WORK_ITEMS_WRITE, "Retry all failed")
async def retry_matching(context: Context) -> Form:
    ids = await find_matches(context, MatchingItems, queries.list_items, WorkStatus.FAILED)

    async def submit(body: MatchingItems) -> Done:
        requests = [
            RetryWorkItemsRequest(ids=batch, reason=body.reason) for batch in split_batches(ids, CHUNK_SIZE)
        ]
        changed = [(await rest.retry_work_items(context.access, each)).items for each in requests]
        return report_bulk("Queued", sum(changed), len(ids), "work item", "failed")

    return confirm_matches(context, MatchingItems, len(ids), "Retry", "failed work item", submit)


@action("/work-items/cancel-all", Permission.WORK_ITEMS_WRITE, "Cancel all unfinished", "danger")
async def cancel_matching(context: Context) -> Form:
    ids = await find_matches(context, MatchingItems, queries.list_items, *set(WorkStatus).difference(ENDED))

    async def submit(body: MatchingItems) -> Done:
        requests = [
            CancelWorkItemsRequest(ids=batch, reason=body.reason) for batch in split_batches(ids, CHUNK_SIZE)
        ]
        changed = [(await rest.cancel_work_items(context.access, each)).items for each in requests]
        return report_bulk("Cancelled", sum(changed), len(ids), "work item", "unfinished")

    return confirm_matches(context, MatchingItems, len(ids), "Cancel", "unfinished work item", submit)
