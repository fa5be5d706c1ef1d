"""What the API's code says of the database, compared with the database."""

from uuid import uuid4

import pytest

from runlane.db.engine import driver, open_engine, workspace_transaction
from runlane.errors import Unavailable
from runlane.settings import Settings

pytestmark = pytest.mark.integration


async def test_json_goes_through_raw_and_core_alike(settings: Settings) -> None:
    engine = open_engine(settings.database_api_url, size=1)
    value = {"a": [1, None, "ä"], "b": {"c": True}}
    try:
        async with workspace_transaction(engine, uuid4()) as conn:
            assert await driver(conn).fetchval("SELECT $1::jsonb", value) == value
            assert await driver(conn).fetchval("SELECT $1::json", value) == value
            core = await conn.exec_driver_sql("SELECT $1::jsonb", (value,))
            assert core.scalar_one() == value
    finally:
        await engine.dispose()


async def test_error_in_the_block_rolls_everything_back(settings: Settings) -> None:
    engine = open_engine(settings.database_api_url, size=1)

    async def fail() -> None:
        async with workspace_transaction(engine, uuid4()) as conn:
            await driver(conn).execute("CREATE TEMPORARY TABLE left_behind ()")
            raise ZeroDivisionError

    try:
        with pytest.raises(ZeroDivisionError):
            await fail()
        async with workspace_transaction(engine, uuid4()) as conn:
            assert await driver(conn).fetchval("SELECT to_regclass('left_behind')") is None
    finally:
        await engine.dispose()


async def test_database_that_is_away_is_unavailable(settings: Settings) -> None:
    engine = open_engine("postgresql://nobody@127.0.0.1:1/none", size=1)
    try:
        with pytest.raises(Unavailable):
            async with workspace_transaction(engine, uuid4()):
                pass
    finally:
        await engine.dispose()


async def test_connection_that_breaks_in_the_block_is_unavailable(settings: Settings) -> None:
    engine = open_engine(settings.database_api_url, size=1)

    async def use_broken() -> None:
        async with workspace_transaction(engine, uuid4()) as conn:
            await driver(conn).close()
            await conn.exec_driver_sql("SELECT 1")

    try:
        with pytest.raises(Unavailable):
            await use_broken()
        async with workspace_transaction(engine, uuid4()) as conn:
            assert await driver(conn).fetchval("SELECT 1") == 1
    finally:
        await engine.dispose()
