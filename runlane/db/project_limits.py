"""Limiting a workspace's transaction to the hosts and findings of some projects.

PostgreSQL enforces the limit; see `migrations/baseline/19_project_access.sql` and
`migrations/member_views.sql`.
"""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection

_SET_PROJECTS: Final = "SELECT set_config('runlane.projects', $1::uuid[]::text, true)"
# A migration locks this view first, and so must a member, or the two could deadlock. The lock also fails if
# the view is missing, where a query would read the table behind it.
# A merge join would read a whole table, because the policies hide the row at which it expects to stop.
_LIMIT: Final = """SET LOCAL ROLE runlane_member; SET LOCAL search_path = runlane_member, public;
SET LOCAL enable_mergejoin = off; LOCK runlane_member.vulnerabilities IN ACCESS SHARE MODE"""
_LIFT: Final = "SET LOCAL ROLE NONE; SET LOCAL search_path = DEFAULT; SET LOCAL enable_mergejoin = DEFAULT"

_limited: ContextVar[Connection | None] = ContextVar("limited_connection", default=None)


@asynccontextmanager
async def limit_to_projects(conn: Connection, project_ids: Collection[UUID] | None) -> AsyncIterator[None]:
    """Let the rest of a `workspace_transaction` only read, and only these projects. None sets no limit."""
    if project_ids is None:
        yield
        return
    await conn.execute(_SET_PROJECTS, list(project_ids))
    await conn.execute(_LIMIT)
    token = _limited.set(conn)
    try:
        yield
    finally:
        _limited.reset(token)


@asynccontextmanager
async def read_as_team(conn: Connection, project_ids: Collection[UUID] | None) -> AsyncIterator[None]:
    """Apply `limit_to_projects` to one block, unless there is a limit already or no project is given."""
    if is_limited(conn) or not project_ids:
        yield
        return
    async with conn.transaction(), limit_to_projects(conn, project_ids):
        yield
        await conn.execute(_LIFT)


def is_limited(conn: Connection) -> bool:
    """Return whether the current task has limited a connection to projects."""
    return _limited.get() is conn


@asynccontextmanager
async def whole_workspace(conn: Connection) -> AsyncIterator[None]:
    """Lift the limit of `limit_to_projects` for a block, if there is one.

    Use it only with IDs that were read under the limit, and return nothing about other hosts from it.
    """
    if not is_limited(conn):
        yield
        return
    token = _limited.set(None)
    try:
        async with conn.transaction():  # After an error, the savepoint restores the limit.
            await conn.execute(_LIFT)
            yield
            await conn.execute(_LIMIT)
    finally:
        _limited.reset(token)
