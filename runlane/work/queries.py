# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Work items as people see them: lists, one item with all that is known of it, how many there are.

What an item waits for, what waits for it, and what it is that holds it up.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import UUID

from sqlalchemy import ColumnElement, ScalarSelect, Table, Text, any_, func, select
from sqlalchemy.dialects.postgresql import array

from runlane.core.errors import NotFound
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.pagination import Orders, Page, PageRequest, Statement, fetch_page
from runlane.db.tables import (
    work_dead_letters,
    work_item_archive,
    work_item_details,
    work_items,
)
from runlane.work.effects import MAX_AFTER
from runlane.work.model import Which
from runlane.work.states import WorkStatus

MAX_SHOWN: Final = MAX_AFTER
"""Neighbours of each kind that are shown; an item has no more dependencies than this."""

_MAX_CHAIN: Final = 10_000
"""Items that are looked at on the way to what holds an item up."""

_DEPENDENCIES: Final = """
SELECT w.id, w.kind, w.status, e.satisfied_at
FROM work_item_edges e JOIN work_items w ON w.workspace_id = e.workspace_id AND w.id = e.dep_id
WHERE e.workspace_id = $1 AND e.item_id = $2
ORDER BY e.dep_id LIMIT $3
"""

# Index: work_item_edges_dependents.
_DEPENDENTS: Final = """
SELECT w.id, w.kind, w.status, e.satisfied_at
FROM work_item_edges e JOIN work_items w ON w.workspace_id = e.workspace_id AND w.id = e.item_id
WHERE e.workspace_id = $1 AND e.dep_id = $2
ORDER BY e.item_id LIMIT $3
"""

# Barriers first: of very many, they are what a person has to see.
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


async def find_neighbours(
    conn: Connection, workspace_id: UUID, item_id: UUID
) -> dict[str, list[dict[str, object]]]:
    """`dependencies` and `dependents` of an item, and `blocked_by`: where its chains of those end.

    Each has `MAX_SHOWN` at most. Of what holds an item up, an item that failed or was cancelled is a barrier;
    the others are still to be worked on.
    """
    statements = {"dependencies": _DEPENDENCIES, "dependents": _DEPENDENTS, "blocked_by": _BLOCKERS}
    return {
        name: [dict(row) for row in await conn.fetch(statement, workspace_id, item_id, MAX_SHOWN)]
        for name, statement in statements.items()
    }


_ORDERS: Final[Orders] = {"created_at": (work_items.c.id,)}
"""Ids are drawn in the order of time."""

_ORDERS_OF_STATE: Final[Orders] = {"created_at": (work_items.c.status, work_items.c.id)}
"""The same within one state, as only work_items_list has it: by the key, all other states would be passed."""

_SHOWN: Final = tuple(
    column for column in work_items.c if column.name not in {"body_hash", "lease_token", "losses"}
)
"""Of an item to a person: a lease's token is nobody's but its worker's."""

_HIDDEN: Final = frozenset({"workspace_id", "item_id", "token"})
"""Of what belongs to the item, likewise."""


def _of_item(table: Table, value: ColumnElement[str]) -> ScalarSelect[str]:
    """A value of the row that an item has in another table, looked up for what is shown only."""
    c = table.c
    return (
        select(value)
        .where(c.workspace_id == work_items.c.workspace_id, c.item_id == work_items.c.id)
        .correlate(work_items)
        .scalar_subquery()
    )


_LAST_ERROR: Final = func.coalesce(
    _of_item(work_item_details, work_item_details.c.last_error),
    _of_item(work_item_archive, work_item_archive.c.details["last_error"].astext),
).label("last_error")

_WIDE: Final = """
SELECT coalesce(to_jsonb(d), a.details) AS details, coalesce(a.attempts, (
    SELECT jsonb_agg(to_jsonb(t) ORDER BY t.attempt) FROM (
      SELECT * FROM work_attempts
      WHERE workspace_id = $1 AND item_id = $2 ORDER BY attempt DESC LIMIT $3) AS t), '[]') AS attempts
FROM work_items w
LEFT JOIN work_item_details d ON d.workspace_id = w.workspace_id AND d.item_id = w.id
LEFT JOIN work_item_archive a ON a.workspace_id = w.workspace_id AND a.item_id = w.id
WHERE w.workspace_id = $1 AND w.id = $2
"""

# All items of the workspace are read: they are counted, not estimated.
_ALL_COUNTS: Final = f"""
SELECT lane, kind, status, count(*) AS items,
  count(*) FILTER (WHERE status = '{WorkStatus.RUNNABLE}' AND run_after <= statement_timestamp()) AS due
FROM work_items WHERE workspace_id = $1
GROUP BY lane, kind, status ORDER BY lane, kind, status
"""

_LATE: Final = timedelta(minutes=10)
"""How much later than its id an item may be written: its writer has waited for what it depends on."""


@dataclass(frozen=True, slots=True)
class ItemFilter:
    """Which items a list has: those that fit, of this key, enqueued in this time. None: whatever it is."""

    which: Which = field(default_factory=Which)
    key: str | None = None
    since: datetime | None = None
    until: datetime | None = None


async def count_items(conn: Connection, workspace_id: UUID) -> list[dict[str, object]]:
    """How many items a workspace has by lane, kind and state; `due`: those that a worker may claim now."""
    return [dict(row) for row in await conn.fetch(_ALL_COUNTS, workspace_id)]


async def list_items(
    conn: Connection, workspace_id: UUID, wanted: ItemFilter, request: PageRequest
) -> Page[dict[str, object]]:
    """Lists items of a workspace with their last error.

    Indexes: work_items_list, work_items_source, work_items_key, work_items_pkey.

    Raises:
        Invalid: `sort.unknown`, `cursor.invalid`.
    """
    statement = select(*_SHOWN, _LAST_ERROR).where(work_items.c.workspace_id == workspace_id)
    orders = _ORDERS if wanted.which.status is None else _ORDERS_OF_STATE
    return await fetch_page(conn, _fitting(statement, wanted), orders, request)


def _fitting(statement: Statement, wanted: ItemFilter) -> Statement:
    table, which = work_items.c, wanted.which
    if which.ids is not None:
        statement = statement.where(table.id.in_(which.ids))
    if which.status is not None:  # no plain equality, which would take the state out of the order again
        statement = statement.where(table.status == any_(array([which.status.value], type_=Text)))
    pairs = (
        (table.kind, which.kind), (table.lane, which.lane), (table.source, which.source),
        (table.key, wanted.key),
    )  # fmt: skip
    for column, value in pairs:
        if value is not None:
            statement = statement.where(column == value)
    if wanted.since is not None:
        bound = _first_id(wanted.since - _LATE)
        statement = statement.where(table.created_at >= wanted.since, table.id >= bound)
    if wanted.until is not None:
        bound = _first_id(wanted.until + timedelta(seconds=1))
        statement = statement.where(table.created_at < wanted.until, table.id < bound)
    return statement


def _first_id(moment: datetime) -> UUID:
    """No id that was drawn then or later is lower (RFC 9562, version 7): lists are in the order of ids."""
    since_1970 = max(moment - datetime(1970, 1, 1, tzinfo=UTC), timedelta(0))
    return UUID(int=since_1970 // timedelta(milliseconds=1) << 80)


async def get_item(conn: Connection, workspace_id: UUID, item_id: UUID) -> dict[str, object]:
    """Reads an item with its details, attempts, dead letters, and what waits for what, archived or not.

    Raises:
        NotFound: `work_item.not_found`.
    """
    statement = select(*_SHOWN).where(work_items.c.workspace_id == workspace_id, work_items.c.id == item_id)
    row = await conn.fetchrow(*query.to_sql(statement))
    if row is None:
        raise NotFound("no such work item", code="work_item.not_found")
    wide = await _wide(conn, workspace_id, item_id)
    letters = await _rows_of(conn, work_dead_letters, workspace_id, item_id)
    near = await find_neighbours(conn, workspace_id, item_id)
    return {**row, **wide, "dead_letters": letters, **near}


async def _wide(conn: Connection, workspace_id: UUID, item_id: UUID) -> dict[str, object]:
    """Details and attempts, wherever they are: in one look, as they may be archived or restored meanwhile."""
    row = await conn.fetchrow(_WIDE, workspace_id, item_id, MAX_SHOWN)
    if row is None:  # the item was deleted with its workspace
        raise NotFound("no such work item", code="work_item.not_found")
    attempts = [_shown(attempt) for attempt in row["attempts"][-MAX_SHOWN:]]
    return {**_shown(row["details"]), "attempts": attempts}


async def _rows_of(
    conn: Connection, table: Table, workspace_id: UUID, item_id: UUID
) -> list[dict[str, object]]:
    """Rows of an item, the oldest first; of very many only the newest."""
    statement = (
        select(table)
        .where(table.c.workspace_id == workspace_id, table.c.item_id == item_id)
        .order_by(*(table.c[name].desc() for name in ("epoch", "attempt") if name in table.c))
        .limit(MAX_SHOWN)
    )
    rows = await query.fetch_records(conn, statement)
    return [_shown(dict(row)) for row in reversed(rows)]


def _shown(row: Mapping[str, object]) -> dict[str, object]:
    return {name: value for name, value in row.items() if name not in _HIDDEN}
