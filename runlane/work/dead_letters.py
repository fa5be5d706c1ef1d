"""Dead letters of the queue: each time that an item failed for good. The record outlives a retry by hand."""

from dataclasses import dataclass
from typing import Final
from uuid import UUID

from sqlalchemy import and_, exists
from sqlalchemy.sql import select

from runlane.db.connection import Connection
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.tables import work_dead_letters, work_items
from runlane.work.states import WorkStatus

_LETTERS: Final = work_dead_letters.c
_ORDERS: Final[Orders] = {"created_at": (_LETTERS.created_at, _LETTERS.item_id, _LETTERS.epoch)}

_IS_OPEN: Final = exists().where(
    and_(
        work_items.c.workspace_id == _LETTERS.workspace_id,
        work_items.c.id == _LETTERS.item_id,
        work_items.c.epoch == _LETTERS.epoch,
        work_items.c.status == WorkStatus.FAILED,
    )
)


@dataclass(frozen=True, slots=True)
class WorkLetters:
    """Which dead letters. None: whatever it is. `is_open`: nobody has had the item tried again."""

    kind: str | None = None
    reason: str | None = None
    is_open: bool | None = None


async def list_letters(
    conn: Connection, workspace_id: UUID, which: WorkLetters, request: PageRequest
) -> Page[dict[str, object]]:
    """Lists the dead letters of a workspace. Index: work_dead_letters_list.

    Raises:
        Invalid: `sort.unknown`, `cursor.invalid`.
    """
    statement = select(work_dead_letters, _IS_OPEN.label("is_open")).where(
        _LETTERS.workspace_id == workspace_id
    )
    for column, value in ((_LETTERS.kind, which.kind), (_LETTERS.reason, which.reason)):
        if value is not None:
            statement = statement.where(column == value)
    if which.is_open is not None:
        statement = statement.where(_IS_OPEN if which.is_open else ~_IS_OPEN)
    return await fetch_page(conn, statement, _ORDERS, request)
