"""Carries out a change and rolls it back, to learn what it would do."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Final

from runlane.db.connection import Connection

IS_REHEARSAL: Final = ContextVar("is_rehearsal", default=False)
"""Code with an effect outside PostgreSQL, such as on a metric, leaves that out while this is set."""


@asynccontextmanager
async def rehearse(conn: Connection) -> AsyncIterator[None]:
    """Roll back the block. That also releases its locks, even inside a longer transaction."""
    transaction = conn.transaction()
    await transaction.start()
    try:
        with IS_REHEARSAL.set(True):
            yield
    finally:
        await transaction.rollback()
