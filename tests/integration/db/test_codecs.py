"""Conversion between PostgreSQL's values and Python's."""

import pytest

from runlane.db.connection import Pool

pytestmark = pytest.mark.integration


async def test_json_arrays_hold_python_objects(pool: Pool) -> None:
    assert await pool.fetchval("SELECT $1::jsonb[]", [{"a": 1}, None]) == [{"a": 1}, None]
