# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Read-only queries for work items: lists, counts, and one item with its history and dependencies."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from uuid import UUID

from sqlalchemy import ColumnElement, FromClause, ScalarSelect, Table, Text, any_, case, exists, func, select
from sqlalchemy.dialects.postgresql import array
from sqlalchemy.sql import literal_column, null, text
from sqlalchemy.types import Integer

from runlane.core.names import RUN_PREFIX
from runlane.core.read_models import described, get_values, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.pagination import Orders, Page, PageRequest, Statement, fetch_page
from runlane.db.tables import (
    pauses,
    work_item_archive,
    work_item_details,
    work_item_edges,
    work_items,
    work_kinds,
)
from runlane.work.dead_letters import WorkDeadLetterSummary, list_item_dead_letters
from runlane.work.kinds import ASYNC_LANE, BUILT_IN_KINDS
from runlane.work.limits import find_limited_items
from runlane.work.model import AttemptOutcome, ItemSelector
from runlane.work.registry import BUILT_IN, IS_LIVE, load_kinds
from runlane.work.release_tasks import is_left_alone_sql
from runlane.work.states import (
    ENDED,
    WorkStatus,
    count_attempts_sql,
    find_pause_sql,
    has_no_predecessor_sql,
    is_held_sql,
    is_snoozed_sql,
    is_step_item_sql,
    runnable_sql,
    running_sql,
)
from runlane.work.worker_scopes import serves_sql
from runlane_sdk._values.codec import MAX_TRANSFER_BYTES
from runlane_sdk._values.untyped import MAX_WRAPPED_BYTES
from runlane_sdk.kinds import ClaimLane

MAX_LIST_LENGTH: Final = 1_000
"""Maximum length of each list in an item's details."""

RESULTS_PER_PAGE: Final = MAX_TRANSFER_BYTES // MAX_WRAPPED_BYTES

_MAX_CHAIN: Final = 20_000
"""Maximum number of items visited when searching for blockers."""

_MAX_INSERT_LAG: Final = timedelta(minutes=10)
"""How long after generating an id its row may be inserted, because enqueuing waits for locks."""

_ORDERS: Final[Orders] = {"created_at": (work_items.c.id,)}  # UUIDv7 ids sort by time.
# With a status filter, this order selects work_items_list. The primary key would read all other statuses.
_STATUS_ORDERS: Final[Orders] = {"created_at": (work_items.c.status, work_items.c.id)}


@dataclass(frozen=True, slots=True)
class ItemFilter:
    """Filters for listing work items. A field that is None matches every item.

    `selector` filters by id, status, kind and so on, `key` by idempotency key, and `since` and `until` by
    enqueue time.
    """

    selector: ItemSelector = field(default_factory=ItemSelector)
    key: str | None = None
    since: datetime | None = None
    until: datetime | None = None
    is_standalone: bool = False
    """Leaves out the items that run the steps of runs."""


@read_model
class WorkItem:
    """A task in the background work queue. It omits the lease token, which only its worker may know."""

    id: UUID
    kind: str
    queue: str
    status: WorkStatus
    priority: int
    aged: int = described("Priority levels gained by waiting, included in `priority`.")
    key: str | None
    predecessor_id: UUID | None = described("The previous holder of `key`, which must end first.")
    label: str | None
    open_deps: int = described("Number of dependencies that are not done.")
    run_after: datetime
    attempt: int = described("Identifies the latest attempt in logs and events. Never reset.")
    attempts: int = described("Attempts since the item was enqueued or retried manually. Snoozes add none.")
    snoozes: int = described("Snoozes since the item was enqueued or retried manually.")
    snoozed_until: datetime | None = described("When the task is called again, while it is snoozed.")
    failures: int = described("Transient failures that count toward the attempt limit.")
    epoch: int = described("Number of manual retries so far.")
    worker: str | None = described("The worker that claimed the item last.")
    lease_expires_at: datetime | None
    reason: str | None = described("Why the item failed or was cancelled.")
    last_error: str | None
    warning: str | None = described("Why the item is not making progress, if it is paused or lacks a worker.")
    wait_reason: str | None = described("Set if the item only waits for a free slot. Names the setting.")
    created_at: datetime
    ended_at: datetime | None
    archived_at: datetime | None


@read_model
class RelatedWorkItem:
    """A dependency or dependent of a work item."""

    id: UUID
    kind: str
    status: WorkStatus
    satisfied_at: datetime | None = described("When the dependency was completed.")


@read_model
class WorkItemBlocker:
    """A work item that another item is waiting for.

    If the blocking item has failed or was cancelled, the waiting item stays pending until an operator
    intervenes.
    """

    id: UUID
    kind: str
    status: WorkStatus
    reason: str | None


@read_model
class WorkAttempt:
    """One worker's attempt to run a work item."""

    attempt: int
    epoch: int
    worker: str
    claimed_at: datetime
    lease_until: datetime
    ended_at: datetime | None
    outcome: AttemptOutcome | None
    error: str | None
    usage: object
    log: str | None = described("The end of what the handler logged and printed.", default=None)
    release: str | None = described("The release of the worker's application.", default=None)
    succeeded_late_at: datetime | None = described(
        "When it reported a success after it had been given up. Its result, writes, events and follow-ups "
        "were discarded.",
        default=None,
    )


@read_model
class WorkItemDetail(WorkItem):
    """A work item with its payload, history and related items."""

    # These accept any JSON, as their columns do, so that an item with a damaged value can be inspected.
    payload: object
    result: object = described("The value that the handler returned, once the item is done.")
    provenance: object
    usage: object = described("Usage totals over all attempts, by counter name.")
    progress: object
    attempt_history: list[WorkAttempt] = described("The latest 1,000, with 20 snoozes at most, oldest first.")
    dead_letters: Sequence[WorkDeadLetterSummary]
    dependencies: list[RelatedWorkItem] = described("The first 1,000 items that this one depends on.")
    dependents: list[RelatedWorkItem] = described("The first 1,000 items that depend on this one.")
    blocked_by: list[WorkItemBlocker] = described("Direct and indirect dependencies that block this item.")


@read_model
class WorkCount:
    """The number of work items that have the same kind, status and queue."""

    queue: str
    kind: str
    status: WorkStatus
    items: int
    due: int = described("How many of these items can be claimed now.")


@dataclass(frozen=True, slots=True)
class WaitExplanation:
    """Why a work item is not making progress. At most one field is set."""

    warning: str | None = None
    """A problem that needs somebody's attention. It marks the item's step as blocked."""
    wait_reason: str | None = None
    """An ordinary wait, which ends by itself."""


@dataclass(frozen=True, slots=True)
class _WaitRow:
    id: UUID
    kind: str
    warning: str | None
    full_slots: str | None


# Follows pending dependencies to the ends of their chains. Failed and cancelled items sort first, so that the
# limit does not cut them off.
_BLOCKERS: Final = f"""
WITH RECURSIVE chain AS (
  SELECT $2::uuid AS id
  UNION
  SELECT e.dep_id FROM chain c
  JOIN work_items w ON w.workspace_id = $1 AND w.id = c.id AND w.status = '{WorkStatus.PENDING}'
  JOIN work_item_edges e ON e.workspace_id = $1 AND e.item_id = c.id AND e.satisfied_at IS NULL
)
SELECT w.id, w.kind, w.status, w.reason
FROM (SELECT id FROM chain LIMIT {_MAX_CHAIN}) AS c
JOIN work_items w ON w.workspace_id = $1 AND w.id = c.id
WHERE w.id <> $2 AND w.status NOT IN ('{WorkStatus.PENDING}', '{WorkStatus.DONE}')
ORDER BY w.ended_at IS NULL, w.id LIMIT $3
"""


_DETAILS_AND_ATTEMPTS: Final = """
SELECT coalesce(to_jsonb(d), a.details) AS details, coalesce(a.attempts, (
    SELECT jsonb_agg(to_jsonb(t) ORDER BY t.attempt) FROM (
      SELECT * FROM work_attempts
      WHERE workspace_id = $1 AND item_id = $2 ORDER BY attempt DESC LIMIT $3) AS t), '[]') AS attempts
FROM work_items w
LEFT JOIN work_item_details d ON d.workspace_id = w.workspace_id AND d.item_id = w.id
LEFT JOIN work_item_archive a ON a.workspace_id = w.workspace_id AND a.item_id = w.id
WHERE w.workspace_id = $1 AND w.id = $2
"""


def _lookup(table: Table, value: ColumnElement[str]) -> ScalarSelect[str]:
    """Build a correlated subquery that reads `value` from `table` for each `work_items` row of a query.

    Unlike a join, it runs only for the items that the query returns.
    """
    same_item = table.c.workspace_id == work_items.c.workspace_id, table.c.item_id == work_items.c.id
    return select(value).where(*same_item).correlate(work_items).scalar_subquery()


_LAST_ERROR: Final = func.coalesce(
    _lookup(work_item_details, work_item_details.c.last_error),
    _lookup(work_item_archive, work_item_archive.c.details["last_error"].astext),
)
_ATTEMPTS: Final = literal_column(
    f"({count_attempts_sql('work_items')} - work_items.earlier_attempts)", Integer
)
_SNOOZED_UNTIL: Final = case(
    (work_items.c.status != WorkStatus.RUNNABLE, None),
    (work_items.c.run_after <= func.statement_timestamp(), None),
    (text(is_snoozed_sql("work_items")), work_items.c.run_after),
)
_IS_ITS_WORKER: Final = (
    work_kinds.c.name == work_items.c.kind,
    text(serves_sql("work_kinds", "work_items.workspace_id")),
    IS_LIVE,
    (func.cardinality(work_kinds.c.lanes) == 0) | (work_items.c.lane == any_(work_kinds.c.lanes)),
)
_HAS_WORKER: Final = exists().where(*_IS_ITS_WORKER)
_HAS_NOT_REFUSED: Final = func.array_position(work_items.c.refused_by, work_kinds.c.worker).is_(None)
_IS_NOT_LEFT_ALONE: Final = text(f"NOT {is_left_alone_sql('work_kinds.worker', 'work_items')}")


def _is_stalled(items: FromClause) -> ColumnElement[bool]:
    """Build the condition that a running item's worker has missed its lease renewals or its heartbeats."""
    serves = text(serves_sql("work_kinds", f"{items.description}.workspace_id"))
    is_silent = exists().where(work_kinds.c.worker == items.c.worker, ~IS_LIVE, serves).correlate(items)
    expires_at = items.c.lease_expires_at
    return expires_at.is_not(None) & ((expires_at < func.statement_timestamp()) | is_silent)


IS_STALLED: Final = _is_stalled(work_items)
_OTHER: Final = work_items.alias("other")
_SHARES_LIMIT: Final = _OTHER.c.limit_key.is_not_distinct_from(work_items.c.limit_key) & (
    exists()
    .where(work_kinds.c.name == _OTHER.c.kind, work_kinds.c.spec["concurrency"].astext.is_not(None))
    .where(text(serves_sql("work_kinds", "other.workspace_id")))
    .correlate(_OTHER)
)
# Index: work_items_leases. coalesce() keeps the planner from reading all items of the workspace.
_STALLED_WORKER_AHEAD: Final = (
    select(func.min(_OTHER.c.worker))
    .where(_is_stalled(_OTHER), func.coalesce(_OTHER.c.workspace_id == work_items.c.workspace_id, False))
    .where(_OTHER.c.kind == work_items.c.kind, (_OTHER.c.id == work_items.c.predecessor_id) | _SHARES_LIMIT)
    .correlate(work_items)
    .scalar_subquery()
)
_PAUSED_RUN: Final = pauses.c.run_id.cast(Text)
_RESUME_HINT: Final = func.coalesce(
    select("Resume it with: runlane run resume " + func.min(_PAUSED_RUN))
    .where(pauses.c.workspace_id == work_items.c.workspace_id, pauses.c.resumed_at.is_(None))
    .where(work_items.c.label == RUN_PREFIX + _PAUSED_RUN)
    .correlate(work_items)
    .scalar_subquery(),
    "See: runlane policy pause list",
)
_RELEASE_HINT: Final = " has stopped responding. If it is dead, run: runlane work release "
ITEM_WARNING: Final = case(
    (IS_STALLED, "Its worker" + _RELEASE_HINT + work_items.c.worker),
    (work_items.c.status != WorkStatus.RUNNABLE, None),
    (text(f"{find_pause_sql('work_items')} IS NOT NULL"), "Its run is paused. " + _RESUME_HINT),
    (query.any_of(work_items.c.kind, list(BUILT_IN)), None),
    (text(is_held_sql("work_items.workspace_id")), "Paused after a restore. See: runlane policy pause list"),
    (
        ~_HAS_WORKER,
        "No running worker has this task and serves its queue. Start one with --app. If the task was renamed "
        "or moved, give it this name with @task(name=…).",
    ),
    (
        ~_HAS_WORKER.where(_HAS_NOT_REFUSED),
        "No running worker can read its arguments, or has the version that its run needs; see the last "
        "error. Deploy code that can, or cancel it.",
    ),
    (
        ~_HAS_WORKER.where(_IS_NOT_LEFT_ALONE),
        "Only workers of replaced releases are running, and they leave it to the current release. Start one "
        "of its workers, or use `runlane workflow rollback`.",
    ),
    else_="It waits for an item whose worker" + _RELEASE_HINT + _STALLED_WORKER_AHEAD,
)

# The claim lane whose slots a due item needs, if every worker that could claim the item is full. Workers
# publish that themselves, because a workspace cannot see the items of others in their slots.
_FULL_SLOTS: Final = case(
    (work_items.c.status != WorkStatus.RUNNABLE, None),
    (work_items.c.run_after > func.statement_timestamp(), None),
    (
        text(has_no_predecessor_sql("work_items")),
        select(func.max(work_kinds.c.full_slots))
        .where(*_IS_ITS_WORKER, _HAS_NOT_REFUSED, _IS_NOT_LEFT_ALONE)
        .having(func.count() == func.count(work_kinds.c.full_slots))
        .correlate(work_items)
        .scalar_subquery(),
    ),
)
_SLOT_WAITS: Final = {
    ClaimLane.GENERAL: (
        "Waiting for a free slot. To run more at once, raise RUNLANE_WORK_SLOTS or add a worker."
    ),
    ASYNC_LANE: (
        "Waiting for a free async slot. To run more at once, raise RUNLANE_WORK_ASYNC_SLOTS or add a worker."
    ),
}

_SELECT: Final = select(
    *query.columns(
        work_items,
        WorkItem,
        queue=work_items.c.lane,
        attempts=_ATTEMPTS,
        snoozed_until=_SNOOZED_UNTIL,
        last_error=_LAST_ERROR,
        warning=ITEM_WARNING,
        wait_reason=null(),  # See `_add_wait_reasons`.
    )
)


# Indexes: work_items_ended, which is read without the table, and work_items_list.
_COUNTS: Final = f"""
SELECT lane AS queue, kind, status, count(*) AS items, 0 AS due FROM work_items
WHERE workspace_id = $1 AND ended_at IS NOT NULL GROUP BY lane, kind, status
UNION ALL
SELECT lane, kind, status, count(*),
  count(*) FILTER (WHERE status = '{WorkStatus.RUNNABLE}' AND run_after <= statement_timestamp())
FROM work_items
WHERE workspace_id = $1
  AND status IN ({", ".join(f"'{status}'" for status in WorkStatus if status not in ENDED)})
GROUP BY lane, kind, status
ORDER BY queue, kind, status
"""


async def count_items(conn: Connection, workspace_id: UUID) -> list[WorkCount]:
    """Count a workspace's work items, grouped by kind, status and queue.

    The counts are exact, so the query gets slower as finished items accumulate.
    """
    return await query.fetch_all(conn, _COUNTS, WorkCount, workspace_id)


async def list_items(
    conn: Connection, workspace_id: UUID, filters: ItemFilter, request: PageRequest
) -> Page[WorkItem]:
    """Return a page of the workspace's work items that match `filters`."""
    statement = _select_items(workspace_id, filters)
    if filters.selector.status is None:
        page = await fetch_page(conn, statement, _ORDERS, request, WorkItem)
    else:
        page = await fetch_page(
            conn, statement, _STATUS_ORDERS, request, WorkItem, fixed_keys=[work_items.c.status]
        )
    return replace(page, items=await _add_wait_reasons(conn, workspace_id, page.items))


async def explain_waits(
    conn: Connection, workspace_id: UUID, item_ids: Sequence[UUID]
) -> dict[UUID, WaitExplanation]:
    """Return an explanation for each of these items that has a warning or only waits for a free slot."""
    if not item_ids:
        return {}
    item = work_items.c
    statement = select(item.id, item.kind, ITEM_WARNING.label("warning"), _FULL_SLOTS.label("full_slots"))
    rows = await query.fetch_all(
        conn, statement.where(item.workspace_id == workspace_id, query.any_of(item.id, item_ids)), _WaitRow
    )
    explanations = {row.id: WaitExplanation(warning=row.warning) for row in rows if row.warning}
    if waiting := [row for row in rows if row.full_slots and not row.warning]:
        # More slots would not help an item that a limit holds back.
        kinds = await load_kinds(conn, workspace_id, {row.kind for row in waiting})
        limited = await find_limited_items(conn, workspace_id, [row.id for row in waiting], kinds.values())
        for row in waiting:
            if row.id not in limited and row.full_slots in _SLOT_WAITS:
                explanations[row.id] = WaitExplanation(wait_reason=_SLOT_WAITS[row.full_slots])
    return explanations


async def _add_wait_reasons(
    conn: Connection, workspace_id: UUID, items: Sequence[WorkItem]
) -> list[WorkItem]:
    runnable = [item.id for item in items if item.status is WorkStatus.RUNNABLE and not item.warning]
    found = await explain_waits(conn, workspace_id, runnable)
    return [
        replace(item, wait_reason=found[item.id].wait_reason) if item.id in found else item for item in items
    ]


async def count_items_by(
    conn: Connection, workspace_id: UUID, filters: ItemFilter, name: str
) -> dict[str, int]:
    """Count the matching work items by a column, such as `status`."""
    return await query.count_by(conn, _select_items(workspace_id, filters), work_items.c[name])


def _select_items(workspace_id: UUID, filters: ItemFilter) -> Statement:
    # Uses the primary key or the index work_items_list, work_items_label or work_items_key.
    item, selector = work_items.c, filters.selector
    equal = {"kind": selector.kind, "lane": selector.queue, "label": selector.label, "key": filters.key}
    conditions = [item[name] == value for name, value in equal.items() if value is not None]
    if selector.ids is not None:
        conditions.append(query.any_of(item.id, selector.ids))
    if selector.status is not None:  # With `=`, the planner would drop the status from the sort order.
        conditions.append(item.status == any_(array([selector.status.value], type_=Text)))
    if (since := filters.since) is not None:
        conditions += [item.created_at >= since, item.id >= _min_uuid7(since - _MAX_INSERT_LAG)]
    if (until := filters.until) is not None:
        conditions += [item.created_at < until, item.id < _min_uuid7(until + timedelta(seconds=1))]
    statement = _SELECT.where(item.workspace_id == workspace_id, *conditions)
    if filters.is_standalone:
        statement = statement.where(text(f"NOT {is_step_item_sql('work_items')}"))
    return statement


async def get_item(conn: Connection, workspace_id: UUID, item_id: UUID) -> WorkItemDetail:
    """Return an item with its payload, history and related items, even if it is archived.

    Raises:
        NotFound: `work_item.not_found`.
    """
    statement = _SELECT.where(work_items.c.workspace_id == workspace_id, work_items.c.id == item_id)
    row = require_found(await query.fetch_optional(conn, statement, WorkItem), "work_item", item_id)
    (row,) = await _add_wait_reasons(conn, workspace_id, [row])
    return WorkItemDetail(
        **get_values(row),
        **await _fetch_details(conn, workspace_id, item_id),
        dead_letters=await list_item_dead_letters(conn, workspace_id, item_id, MAX_LIST_LENGTH),
        dependencies=await _follow_edges(conn, workspace_id, item_id, "item_id", "dep_id"),
        dependents=await _follow_edges(conn, workspace_id, item_id, "dep_id", "item_id"),
        blocked_by=await query.fetch_all(
            conn, _BLOCKERS, WorkItemBlocker, workspace_id, item_id, MAX_LIST_LENGTH
        ),
    )


async def is_unfinished(conn: Connection, workspace_id: UUID, item_id: UUID) -> bool:
    """Return whether an item exists and has not ended."""
    # As a condition, `ended_at IS NULL` would offer the planner the partial indexes of open items.
    statement = select(work_items.c.ended_at.is_(None)).filter_by(workspace_id=workspace_id, id=item_id)
    return any(await query.fetch_values(conn, statement))


async def find_by_key(conn: Connection, workspace_id: UUID, key: str) -> list[UUID]:
    """Return the id of the item that holds an idempotency key, or an empty list."""
    item = work_items.c
    return await query.fetch_values(
        conn, select(item.id).where(item.workspace_id == workspace_id, item.key == key)
    )


async def _fetch_details(conn: Connection, workspace_id: UUID, item_id: UUID) -> dict[str, Any]:
    """Read a work item's payload, result, attempts and other details, even if the item is archived."""
    # One statement reads both the active and the archive table, because the item may move at any time.
    row = require_found(
        await conn.fetchrow(_DETAILS_AND_ATTEMPTS, workspace_id, item_id, MAX_LIST_LENGTH),
        "work_item",
        item_id,
    )
    details = {
        name: row["details"].get(name) for name in ("payload", "result", "provenance", "usage", "progress")
    }
    attempts = row["attempts"][-MAX_LIST_LENGTH:]
    for attempt in attempts:
        del attempt["token"]
        if attempt.get("snoozed_until"):
            attempt["outcome"] = AttemptOutcome.SNOOZED
    return details | {"attempt_history": attempts}


async def _follow_edges(
    conn: Connection, workspace_id: UUID, item_id: UUID, from_column: str, to_column: str
) -> list[RelatedWorkItem]:
    """Return the work items that `item_id` directly depends on, or those that directly depend on it.

    Pass the columns `"item_id", "dep_id"` for its dependencies, and `"dep_id", "item_id"` for its dependents.
    """
    # Uses the primary key of work_item_edges or the index work_item_edges_dependents.
    edge, item = work_item_edges.c, work_items.c
    statement = (
        select(item.id, item.kind, item.status, edge.satisfied_at)
        .where(edge.workspace_id == workspace_id, edge[from_column] == item_id)
        .where(item.workspace_id == edge.workspace_id, item.id == edge[to_column])
    )
    return await query.fetch_all(
        conn, statement.order_by(edge[to_column]).limit(MAX_LIST_LENGTH), RelatedWorkItem
    )


_RESULTS: Final = f"""
SELECT (SELECT kind FROM work_items WHERE workspace_id = $1 AND id = e.dep_id), coalesce(
  (SELECT result FROM work_item_details WHERE workspace_id = $1 AND item_id = e.dep_id),
  (SELECT details -> 'result' FROM work_item_archive WHERE workspace_id = $1 AND item_id = e.dep_id))
FROM (
  SELECT dep_id, ordinal FROM work_item_edges WHERE workspace_id = $1 AND item_id = $2
  ORDER BY ordinal OFFSET $3 LIMIT {RESULTS_PER_PAGE}
) AS e
ORDER BY e.ordinal
"""


async def list_dependency_results(
    conn: Connection, workspace_id: UUID, item_id: UUID, offset: int
) -> list[tuple[str, Any]]:
    """Return the kinds and results of a page of an item's dependencies, in the order of its `after`."""
    return [(kind, result) for kind, result in await conn.fetch(_RESULTS, workspace_id, item_id, offset)]


def _min_uuid7(moment: datetime) -> UUID:
    """Return a lower bound for the UUIDv7 ids generated at or after a time (RFC 9562)."""
    since_1970 = max(moment - datetime(1970, 1, 1, tzinfo=UTC), timedelta(0))
    return UUID(int=since_1970 // timedelta(milliseconds=1) << 80)


_SERVING: Final = f"""SELECT FROM work_kinds k
  WHERE k.name = due.kind AND k.live_until > statement_timestamp()
    AND {serves_sql("k", "due.workspace_id")}"""
_HAS_QUEUE: Final = "(k.lanes = '{}' OR due.lane = ANY (k.lanes))"

# Runlane's own worker registers no kinds, so any running item of a built-in kind stands for it.
_UNCLAIMED_KINDS: Final = f"""
SELECT DISTINCT due.kind, due.lane AS queue, EXISTS ({_SERVING}) AS is_loaded,
  EXISTS ({_SERVING} AND {_HAS_QUEUE}) AS is_left_alone
FROM (
  SELECT DISTINCT w.workspace_id, w.kind, w.lane, w.refused_by FROM work_items w
  WHERE {runnable_sql("w")} AND greatest(w.run_after, w.created_at) < statement_timestamp() - $1::interval
    AND {find_pause_sql("w")} IS NULL
) due
WHERE NOT EXISTS ({_SERVING} AND {_HAS_QUEUE} AND NOT {is_left_alone_sql("k.worker", "due")})
  AND NOT (due.kind = ANY ($2::text[]) AND EXISTS (
    SELECT FROM work_items w
    WHERE {running_sql("w")} AND w.lease_expires_at > statement_timestamp() AND w.kind = ANY ($2)))
ORDER BY 1
"""


@dataclass(frozen=True, slots=True)
class UnclaimedKind:
    kind: str
    queue: str
    is_loaded: bool
    """Whether a live worker has the kind, but does not take these items."""
    is_left_alone: bool
    """Whether only workers of replaced releases serve it, which leave it to the current release."""


async def find_unclaimed_kinds(conn: Connection, due_for: timedelta) -> list[UnclaimedKind]:
    """Return the kinds that no live worker handles, although an item has been due for over `due_for`."""
    built_in = [kind.name for kind in BUILT_IN_KINDS]
    return await query.fetch_all(conn, _UNCLAIMED_KINDS, UnclaimedKind, due_for, built_in)


def error_message(error: ColumnElement[str]) -> ColumnElement[str]:
    """Build a SQL expression that extracts the message from a work item's stored error text.

    It removes the leading error code and exception class name, and the traceback.
    """
    return func.substring(error, r"^(?:[\w.]+: )*([^\n]*)")
