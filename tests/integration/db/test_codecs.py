"""The array types that connections know without asking the server."""

import pytest

from runlane.db.connection import ARRAY_TYPES, Pool, open_pool
from tests.support.databases import Database

pytestmark = pytest.mark.integration


async def test_array_types_match_the_catalog(pool: Pool) -> None:
    rows = await pool.fetch(
        "SELECT typname, oid, typarray FROM pg_type WHERE typname = ANY($1) AND typdelim = ','",
        list(ARRAY_TYPES),
    )

    assert {name: (oid, array_oid) for name, oid, array_oid in rows} == ARRAY_TYPES


async def test_new_connection_uses_arrays_without_a_lookup(database: Database) -> None:
    empty_arrays = ", ".join(f"ARRAY[]::{name}[]" for name in ARRAY_TYPES)
    async with await open_pool(database.system, size=1) as pool:
        row = await pool.fetchrow(f"SELECT $1::jsonb[], {empty_arrays}", [{"a": 1}, None])
        statements = await pool.fetchval("SELECT string_agg(statement, '') FROM pg_prepared_statements")

    assert list(row or ()) == [[{"a": 1}, None], *([] for _ in ARRAY_TYPES)]
    assert "pg_type" not in statements
