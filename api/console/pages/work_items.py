"""Console pages for work items, their attempts and their dependencies."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Final
from uuid import UUID

from fastapi import Response
from fastapi.responses import PlainTextResponse

from api.console.components import (
    STATUS,
    Block,
    Column,
    Facts,
    Filters,
    Lines,
    Link,
    Log,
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
    has_matches,
    preview_matches,
    split_batches,
    with_filters,
)
from api.console.formatting import elapsed, humanize, plural, reveal_controls
from api.console.forms import IDS, REASON, Done, Form, get_selection, report_bulk
from api.console.halves import list_run_sections
from api.console.pages.jobs import format_result, redirect_to_step
from api.console.routing import Context, action, page
from api.jobs.routes import get_job
from api.schemas import ReasonRequest
from api.work_items import routes as rest
from api.work_items.schemas import (
    CancelWorkItemsRequest,
    ReleaseWorkItemsRequest,
    RetryWorkItemsRequest,
    WorkQuery,
)
from runlane.core.errors import NotFound
from runlane.registry.inspection.outcome import summarize_error
from runlane.registry.inspection.queries import Job
from runlane.work import queries
from runlane.work.admin import CHUNK_SIZE
from runlane.work.model import AttemptOutcome
from runlane.work.queries import ItemFilter, WorkAttempt, WorkItem, WorkItemDetail
from runlane.work.states import ENDED, SKIPPED, WorkStatus
from runlane.workspaces.api_keys import Permission

_KIND: Final = Column("Kind", lambda item: Link(item.kind, f"/work-items/{item.id}"), "m")
_MAX_LOGS: Final = 10
_OUTCOMES: Final = {
    None: "running",
    AttemptOutcome.DONE: "completed",
    AttemptOutcome.LATE_DONE: "completed",
    AttemptOutcome.RETRIED: "failed",
    AttemptOutcome.EXPIRED: "lost",
}
"""The outcomes of attempts that people know by another word."""


class ListedItems(WorkQuery):
    """The items outside runs. Those of steps are on the page of their run, unless a filter names them."""

    @property
    def filters(self) -> ItemFilter:
        is_named = self.kind or self.label or self.key
        return replace(super().filters, is_standalone=self.standalone or not is_named)


class MatchingItems(ListedItems, ReasonRequest):
    pass


@page("/work-items", Permission.WORK_ITEMS_READ, "Work items")
async def list_items(context: Context) -> View:
    found = await rest.list_work_items(context.access, context.query(ListedItems))
    columns = [
        replace(STATUS, value=_get_status),
        _KIND,
        Column("Label", "label"),
        Column("Last error", lambda item: item.warning or summarize_error(item.last_error or "")),
        Column("Attempts", "attempts", "xs"),
        Column("Created", "created_at", "xs", sort="created_at"),
    ]
    empty = "No work items yet. Tasks that you enqueue appear here. A workflow's steps are on its run's page."
    can_retry = await has_matches(_without_steps(context), ListedItems, queries.list_items, WorkStatus.FAILED)
    table = Table(found.items, columns, empty=empty, bulk=["/work-items/retry"] if can_retry else ())
    bulk = ["/work-items/retry-all"] if can_retry else []
    if await has_matches(
        context, ListedItems, queries.list_items, *sorted(set(WorkStatus).difference(ENDED))
    ):
        bulk.append("/work-items/cancel-all")
    filters = Filters(ListedItems, ["kind", "label", "status", "queue"])
    filters = await add_counts(context, filters, queries.count_items_by, "status")
    return View(
        "Work items",
        [filters, table, Pager(found.next)],
        actions=with_filters(context, WorkQuery, *bulk),
        tabs=list_run_sections(await context.load_use()),
    )


def _without_steps(context: Context) -> Context:
    return replace(context, values={**context.values, "standalone": ["true"]})


@page("/work-items/{item_id:uuid}", Permission.WORK_ITEMS_READ)
async def show_item(context: Context, item_id: UUID) -> View | Response:
    item = await rest.get_work_item(context.access, item_id)
    if job := await _find_job(context, item):
        return redirect_to_step(job)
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
        "Snoozes": item.snoozes or None,
        "Lease expires": item.lease_expires_at,
        "Finished": item.ended_at,
        "ID": Mono(item.id),
    }
    related = [STATUS, _KIND, Column("ID", lambda row: Mono(row.id))]
    blocks = [
        Facts(facts),
        Text("Warning", item.warning),
        Text("Wait reason", item.wait_reason, is_prose=True),
        Text("Result", format_result(item.result)),
        Log("Last error", item.last_error),
        Table(item.blocked_by, related, title="Blocked by"),
        *list_attempts(item.id, item.attempt_history, item.last_error, is_skipped=item.reason == SKIPPED),
        Table(item.dependencies, related, title="Depends on"),
        Table(item.dependents, related, title="Needed by"),
        Text("Progress", item.progress),
        Text("Payload", item.payload),
    ]
    is_retrying = item.status is WorkStatus.RUNNABLE and item.failures and item.run_after > datetime.now(UTC)
    can_retry = item.status is WorkStatus.FAILED or is_retrying or item.snoozed_until
    retry = f"/work-items/{item_id}/retry" if can_retry else None
    cancel = None if item.status in ENDED else f"/work-items/{item_id}/cancel"
    is_stalled = item.status is WorkStatus.RUNNING and item.warning
    release = f"/work-items/{item_id}/release" if is_stalled else None
    return View(item.kind, blocks, badges=[_get_status(item)], actions=[retry, release, cancel])


def _get_status(item: WorkItem) -> Status:
    return Status("snoozed" if item.snoozed_until else item.status)


async def _find_job(context: Context, item: WorkItemDetail) -> Job | None:
    """Return the job of the step that an item runs, if the member may see that step."""
    job_id = item.provenance.get("job") if isinstance(item.provenance, dict) else None
    if job_id and context.can(Permission.RUNS_READ) and context.can(Permission.JOBS_READ):
        with suppress(NotFound, ValueError):
            job = await get_job(context.access, UUID(str(job_id)))
            return job if job.work_item_id == item.id else None
    return None


def list_attempts(
    item_id: UUID,
    attempts: Sequence[WorkAttempt],
    shown_error: str | None,
    *,
    is_skipped: bool,
    release: str | None = None,
) -> list[Block]:
    """Return the latest log, a table of all attempts, and the logs and tracebacks of the earlier ones.

    The table does not repeat `shown_error`, which the page has above it. Nor does it name the `release` of
    the run that the page shows.
    """
    if not attempts:
        return []
    latest, *earlier = newest_first = attempts[::-1]
    download = f"/work-items/{item_id}/log"

    def describe(attempt: WorkAttempt) -> Lines:
        outcome = _OUTCOMES.get(attempt.outcome, str(attempt.outcome))
        text = _explain(attempt)
        if text and text == summarize_error(shown_error or ""):
            text = "With the error above."
        # A `Skip` is stored as a cancellation.
        return Lines(Status("skipped" if is_skipped and attempt is latest else outcome), text)

    def describe_start(attempt: WorkAttempt) -> Lines:
        other = f" with release {attempt.release}" if attempt.release not in (None, release) else ""
        return Lines(attempt.claimed_at, f"on {attempt.worker}{other}")

    columns = [
        Column("Attempt", "attempt", "xs"),
        Column("Outcome", describe),
        Column("Started", describe_start, "m"),
        Column("Duration", lambda each: elapsed(each.claimed_at, each.ended_at), "xs"),
    ]
    table = Table(
        newest_first,
        columns,
        title="Attempts",
        key="attempt",
        note="The logs of the oldest attempts are only in the download." if earlier[_MAX_LOGS:] else "",
        buttons=[download] if earlier and not latest.log else (),
        wrap=True,
    )
    return [
        Log(f"Log of attempt {latest.attempt}", latest.log, download),
        table,
        *(
            Log(f"Log of attempt {each.attempt}", _join_output(each), is_folded=True)
            for each in earlier[:_MAX_LOGS]
        ),
    ]


def _explain(attempt: WorkAttempt) -> str:
    if attempt.succeeded_late_at:
        return (
            "It succeeded after it had been given up, so check what it has done. Its result, database "
            "writes, events and follow-ups were discarded."
        )
    if attempt.outcome is AttemptOutcome.EXPIRED:
        return "Its worker died or stopped responding."
    return summarize_error(attempt.error or "")


def _join_output(attempt: WorkAttempt) -> str:
    return "\n".join(text.rstrip("\n") for text in (attempt.log, attempt.error) if text)


@page("/work-items/{item_id:uuid}/log", Permission.WORK_ITEMS_READ, "Download")
async def download_log(context: Context, item_id: UUID) -> Response:
    item = await rest.get_work_item(context.access, item_id)
    text = "".join(
        f"--- Attempt {each.attempt} on {each.worker} ---\n{_join_output(each)}\n"
        for each in item.attempt_history
    )
    headers = {"Content-Disposition": f'attachment; filename="{item_id}.log"'}
    return PlainTextResponse(reveal_controls(text), headers=headers)


@action("/work-items/retry", Permission.WORK_ITEMS_WRITE, "Retry")
async def retry_items(context: Context) -> Form:
    ids = get_selection(context.values)

    async def submit(body: RetryWorkItemsRequest) -> Done:
        result = await rest.retry_work_items(context.access, body)
        return report_bulk("Queued", result.items, len(ids), "work item", "failed outside a run")

    text = f"Retry {plural(len(ids), 'work item')}? Only failed items run again, and no step of a run."
    return Form(text, submit, model=RetryWorkItemsRequest, fields=[IDS, REASON])


@action("/work-items/{item_id:uuid}/retry", Permission.WORK_ITEMS_WRITE, "Retry", "primary")
async def retry_item(context: Context, item_id: UUID) -> Form:
    item = await rest.get_work_item(context.access, item_id)
    text = f"Run this {item.kind} item again? Its failure count is reset."
    if item.status is WorkStatus.RUNNABLE:
        text = f"Start the next attempt of this {item.kind} item now? It counts toward the item's limit."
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
    failed = await find_matches(context, MatchingItems, queries.list_items, WorkStatus.FAILED)
    items = await find_matches(_without_steps(context), MatchingItems, queries.list_items, WorkStatus.FAILED)
    ids = [item.id for item in items]

    async def submit(body: MatchingItems) -> Done:
        requests = [
            RetryWorkItemsRequest(ids=batch, reason=body.reason) for batch in split_batches(ids, CHUNK_SIZE)
        ]
        changed = [(await rest.retry_work_items(context.access, each)).items for each in requests]
        return report_bulk("Queued", sum(changed), len(ids), "work item", "failed")

    form = confirm_matches(context, MatchingItems, len(ids), "Retry", "failed work item", submit)
    errors = ((item.kind, summarize_error(item.last_error or item.reason or "")) for item in items)
    form = replace(form, preview=preview_matches(context, MatchingItems, "kind", errors))
    if steps := len({item.id for item in failed}.difference(ids)):
        hint = f"This leaves out {plural(steps, 'item')} of steps. To repeat those, rerun their failed runs."
        return replace(form, text=f"{form.text} {hint}")
    return form


@action("/work-items/cancel-all", Permission.WORK_ITEMS_WRITE, "Cancel all unfinished", "danger")
async def cancel_matching(context: Context) -> Form:
    items = await find_matches(context, MatchingItems, queries.list_items, *set(WorkStatus).difference(ENDED))
    ids = [item.id for item in items]

    async def submit(body: MatchingItems) -> Done:
        requests = [
            CancelWorkItemsRequest(ids=batch, reason=body.reason) for batch in split_batches(ids, CHUNK_SIZE)
        ]
        changed = [(await rest.cancel_work_items(context.access, each)).items for each in requests]
        return report_bulk("Cancelled", sum(changed), len(ids), "work item", "unfinished")

    form = confirm_matches(context, MatchingItems, len(ids), "Cancel", "unfinished work item", submit)
    statuses = ((item.kind, humanize(item.status)) for item in items)
    return replace(form, preview=preview_matches(context, MatchingItems, "kind", statuses))
