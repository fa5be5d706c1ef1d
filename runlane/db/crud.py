"""Checks shared by the create, update and delete operations of all resources.

The `resource` argument names a resource type, such as `dead_letter`. It is used in error messages and as
the prefix of error codes, such as `dead_letter.not_found`.
"""

from dataclasses import dataclass
from uuid import UUID

from sqlalchemy import Table

from runlane.core.errors import Conflict, NotFound, Stale
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.query import Condition


def not_found(resource: str, key: object, hint: str = "") -> NotFound:
    """Build the error `<resource>.not_found` for an id or name. `hint` is a sentence with a remedy."""
    detail = f"{_label(resource).capitalize()} '{key}' not found. {hint}"
    return NotFound(detail.rstrip(), code=f"{resource}.not_found")


def require_found[RowT](row: RowT | None, resource: str, key: object, hint: str = "") -> RowT:
    """Return `row`, or raise `not_found` if it is None."""
    if row is None:
        raise not_found(resource, key, hint)
    return row


def check_version(resource: str, *, current: int, expected: int) -> None:
    """Reject an update unless the row's version (`current`) equals the client's version (`expected`).

    The caller must hold the row's lock, so that the version cannot change after the check.

    Raises:
        Stale: The versions differ.
    """
    if current != expected:
        raise Stale(
            f"The {_label(resource)} is at version {current}, but this update is based on version "
            f"{expected}. Fetch it again and retry."
        )


@dataclass(frozen=True, slots=True)
class Quota:
    """The maximum number of rows that a table may hold per workspace.

    Rows that belong to no workspace share one quota of the same size.
    """

    resource: str
    table: Table
    maximum: int

    async def lock(self, conn: Connection, workspace_id: UUID | None) -> None:
        """Take the advisory lock that serializes checks of this quota within a workspace."""
        await locks.lock(conn, f"quota/{self.table.name}/{workspace_id}")

    async def reserve(self, conn: Connection, workspace_id: UUID | None, *conditions: Condition) -> None:
        """Check that one more row in this table would not exceed the workspace's quota.

        Only rows that meet `conditions` count toward the quota. Concurrent checks wait until this transaction
        ends, so concurrent inserts cannot exceed the quota.

        Raises:
            Conflict: `<resource>.too_many`.
        """
        await self.lock(conn, workspace_id)
        used = await query.count(conn, self.table, self.table.c.workspace_id == workspace_id, *conditions)
        if used >= self.maximum:
            owner = "platform" if workspace_id is None else "workspace"
            raise Conflict(
                f"The {owner} has reached its {_label(self.resource)} quota of {self.maximum}. "
                f"Delete an existing {_label(self.resource)} before creating another.",
                code=f"{self.resource}.too_many",
            )

    async def reserve_name(
        self, conn: Connection, workspace_id: UUID, name: str, *conditions: Condition
    ) -> None:
        """Check that the workspace has no row named `name` in this table.

        Only rows that meet `conditions` count. An advisory lock keeps the name free until the transaction
        ends.

        Raises:
            Conflict: `<resource>.duplicate`.
        """
        await self.lock(conn, workspace_id)
        same_name = (self.table.c.workspace_id == workspace_id, self.table.c.name == name)
        if await query.exists(conn, self.table, *same_name, *conditions):
            detail = f"{_label(self.resource).capitalize()} '{name}' already exists. Choose another name."
            raise Conflict(detail, code=f"{self.resource}.duplicate", fields={"name": detail})


def _label(resource: str) -> str:
    return resource.replace("_", " ")
