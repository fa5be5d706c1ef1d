"""Failed attempts and dead-lettering.

A transient failure is retried until the item has used all its attempts. Any other failure fails the item,
blocks its dependents and writes a dead letter, which is kept even after a manual retry.
"""

from dataclasses import dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import exists
from sqlalchemy.sql import select

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.tables import work_dead_letters, work_items
from runlane.work.states import WorkStatus

_COLUMNS: Final = work_dead_letters.c
_ORDERS: Final[Orders] = {"created_at": (_COLUMNS.created_at, _COLUMNS.item_id, _COLUMNS.epoch)}

_IS_OPEN: Final = exists().where(
    work_items.c.workspace_id == _COLUMNS.workspace_id,
    work_items.c.id == _COLUMNS.item_id,
    work_items.c.epoch == _COLUMNS.epoch,
    work_items.c.status == WorkStatus.FAILED,
)


@dataclass(frozen=True, slots=True)
class WorkDeadLetterRow:
    """One final failure of an item. It is open until the item is retried."""

    item_id: UUID
    epoch: int
    attempt: int
    kind: str
    reason: str
    error: str
    created_at: datetime
    is_open: bool


_SELECT: Final = select(*query.columns(work_dead_letters, WorkDeadLetterRow, is_open=_IS_OPEN))


async def list_dead_letters(
    conn: Connection,
    workspace_id: UUID,
    request: PageRequest,
    *,
    kind: str | None = None,
    reason: str | None = None,
    is_open: bool | None = None,
) -> Page[WorkDeadLetterRow]:
    """Return a page of the workspace's dead letters. Index: work_dead_letters_list."""
    statement = _SELECT.where(_COLUMNS.workspace_id == workspace_id)
    for column, value in ((_COLUMNS.kind, kind), (_COLUMNS.reason, reason)):
        if value is not None:
            statement = statement.where(column == value)
    if is_open is not None:
        statement = statement.where(_IS_OPEN if is_open else ~_IS_OPEN)
    return await fetch_page(conn, statement, _ORDERS, request, WorkDeadLetterRow)


async def list_item_dead_letters(
    conn: Connection, workspace_id: UUID, item_id: UUID, limit: int
) -> list[WorkDeadLetterRow]:
    """Return an item's latest dead letters, oldest first."""
    statement = _SELECT.where(_COLUMNS.workspace_id == workspace_id, _COLUMNS.item_id == item_id)
    latest = statement.order_by(_COLUMNS.epoch.desc(), _COLUMNS.attempt.desc()).limit(limit)
    return (await query.fetch_all(conn, latest, WorkDeadLetterRow))[::-1]
