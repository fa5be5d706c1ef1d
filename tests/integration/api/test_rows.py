"""Workspace transactions: JSON codecs, rollback and outages."""

from uuid import uuid4

import pytest
from sqlalchemy import literal, select
from sqlalchemy.dialects.postgresql import JSONB

from runlane.core.errors import Unavailable
from runlane.db import query
from runlane.db.connection import open_pool, workspace_transaction
from runlane.settings import Settings

pytestmark = pytest.mark.integration


async def test_json_round_trips_in_raw_sql_and_core(settings: Settings) -> None:
    api_pool = await open_pool(settings.database_api_url, size=1, min_size=0)
    value = {"a": [1, None, "ä"], "b": {"c": True}}
    try:
        async with workspace_transaction(api_pool, uuid4()) as conn:
            assert await conn.fetchval("SELECT $1::jsonb", value) == value
            assert await conn.fetchval("SELECT $1::json", value) == value
            assert await query.fetch_value(conn, select(literal(value, JSONB))) == value
    finally:
        await api_pool.close()


async def test_error_in_the_block_rolls_everything_back(settings: Settings) -> None:
    api_pool = await open_pool(settings.database_api_url, size=1, min_size=0)

    async def fail() -> None:
        async with workspace_transaction(api_pool, uuid4()) as conn:
            await conn.execute("CREATE TEMPORARY TABLE left_behind ()")
            raise ZeroDivisionError

    try:
        with pytest.raises(ZeroDivisionError):
            await fail()
        async with workspace_transaction(api_pool, uuid4()) as conn:
            assert await conn.fetchval("SELECT to_regclass('left_behind')") is None
    finally:
        await api_pool.close()


async def test_unreachable_database_raises_unavailable(settings: Settings) -> None:
    api_pool = await open_pool("postgresql://nobody@127.0.0.1:1/none", size=1, min_size=0)
    try:
        with pytest.raises(Unavailable):
            async with workspace_transaction(api_pool, uuid4()):
                pass
    finally:
        await api_pool.close()


async def test_connection_that_breaks_in_the_block_is_unavailable(settings: Settings) -> None:
    api_pool = await open_pool(settings.database_api_url, size=1, min_size=0)

    async def use_broken() -> None:
        async with workspace_transaction(api_pool, uuid4()) as conn:
            await conn.close()
            await conn.execute("SELECT 1")

    try:
        with pytest.raises(Unavailable):
            await use_broken()
        async with workspace_transaction(api_pool, uuid4()) as conn:
            assert await conn.fetchval("SELECT 1") == 1
    finally:
        await api_pool.close()


async def test_exhausted_pool_is_unavailable(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    async with await open_pool(settings.database_api_url, size=1) as api_pool, api_pool.acquire():
        monkeypatch.setattr("runlane.db.connection.ACQUIRE_TIMEOUT_S", 0.01)
        with pytest.raises(Unavailable):
            async with workspace_transaction(api_pool, uuid4()):
                pass
