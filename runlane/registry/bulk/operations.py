"""What bulk operations on jobs and on runs share: their rows, their progress and the loop over their chunks.

Each chunk is one transaction, which locks its operation. Concurrent processes therefore work on different
operations, and any process can continue one after a crash.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol
from uuid import UUID

from sqlalchemy import ColumnElement, Table, select, text, update

from runlane.db import parking, query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.pagination import Page, PageRequest, fetch_page


class Operation(Protocol):
    @property
    def id(self) -> UUID: ...


@dataclass(frozen=True, slots=True)
class OperationTable[RowT: Operation]:
    """The stored operations of one kind."""

    table: Table
    row_type: type[RowT]
    columns: Sequence[ColumnElement[Any]]
    loop: parking.Loop
    resource: str
    """Its name in the error `RESOURCE.not_found`."""
    hint: str

    async def get(self, conn: Connection, workspace_id: UUID, operation_id: UUID) -> RowT:
        statement = select(*self.columns).filter_by(workspace_id=workspace_id, id=operation_id)
        row = await query.fetch_optional(conn, statement, self.row_type)
        return require_found(row, self.resource, operation_id, self.hint)

    async def list_page(self, conn: Connection, workspace_id: UUID, page: PageRequest) -> Page[RowT]:
        # Uses the index on (workspace_id, id).
        statement = select(*self.columns).filter_by(workspace_id=workspace_id)
        return await fetch_page(conn, statement, {"created_at": (self.table.c.id,)}, page, self.row_type)

    async def advance(
        self, conn: Connection, process_chunk: Callable[[Connection, RowT], Awaitable[object]]
    ) -> bool:
        """Process a chunk of the operation that has waited longest, and park it if that raises an error.

        Returns False if every operation is finished, parked or locked by another process.
        """
        is_due = text(parking.is_due_sql(self.loop, f"{self.table.name}.id"))
        statement = (
            select(*self.columns)
            .where(self.table.c.finished_at.is_(None), is_due)
            .order_by(self.table.c.progressed_at)
            .limit(1)
            .with_for_update(skip_locked=True)
        )
        if operation := await query.fetch_optional(conn, statement, self.row_type):
            async with parking.isolate(conn, self.loop, operation.id):
                await process_chunk(conn, operation)
        return operation is not None

    async def add_progress(
        self, conn: Connection, operation_id: UUID, *, is_done: bool, **counts: int
    ) -> RowT:
        """Add to an operation's counters, which are named by their columns, and return the operation."""
        now = query.clock_timestamp()
        statement = (
            update(self.table)
            .filter_by(id=operation_id)
            .values({name: self.table.c[name] + count for name, count in counts.items()})
            .values(progressed_at=now, finished_at=now if is_done else None)
        )
        return await query.fetch_one(conn, statement.returning(*self.columns), self.row_type)

    async def abort(
        self, conn: Connection, workspace_id: UUID, operation_id: UUID, *conditions: query.Condition
    ) -> RowT | None:
        """Finish an operation early and return it, if it is unfinished and meets the conditions."""
        statement = (
            update(self.table)
            .filter_by(workspace_id=workspace_id, id=operation_id, finished_at=None)
            .where(*conditions)
            .values(finished_at=query.clock_timestamp(), is_aborted=True)
        )
        return await query.fetch_optional(conn, statement.returning(*self.columns), self.row_type)
