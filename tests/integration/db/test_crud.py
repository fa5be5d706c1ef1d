"""Quota, version and not-found checks shared by all resources."""

import asyncio
from uuid import UUID, uuid4

import pytest
from sqlalchemy import insert

from runlane.core.errors import Conflict, NotFound, Stale
from runlane.db import query
from runlane.db.connection import Pool
from runlane.db.crud import Quota, check_version, require_found
from runlane.db.tables import exclusions

pytestmark = pytest.mark.integration


async def test_concurrent_writers_cannot_exceed_a_quota(pool: Pool, workspace_id: UUID) -> None:
    quota = Quota("exclusion", exclusions, 2)
    statement = insert(exclusions).values(workspace_id=workspace_id, port=22)

    async def create(name: str) -> None:
        async with pool.acquire() as conn, conn.transaction():
            await quota.reserve(conn, workspace_id)
            await query.execute(conn, statement.values(reason=name))

    results = await asyncio.gather(*map(create, "abcdef"), return_exceptions=True)

    assert [entry.code for entry in results if isinstance(entry, Conflict)] == ["exclusion.too_many"] * 4
    async with pool.acquire() as conn, conn.transaction():
        await quota.reserve(conn, uuid4())
        await quota.reserve(conn, workspace_id, exclusions.c.port != 22)


def test_not_found_names_the_missing_value() -> None:
    with pytest.raises(NotFound, match="Dead letter 'fast' not found") as raised:
        require_found(None, "dead_letter", "fast")
    assert raised.value.code == "dead_letter.not_found"


def test_stale_update_names_both_versions() -> None:
    check_version("group", current=3, expected=3)
    with pytest.raises(Stale, match=r"version 3.*version 2"):
        check_version("group", current=3, expected=2)
