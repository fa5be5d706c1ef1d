"""The migration finds a value with type tags wherever a job keeps one."""

import json
from decimal import Decimal

import pytest

from runlane.db.connection import open_connection
from runlane.maintenance.migrate import upgrade
from runlane_sdk._values.untyped import TYPE_KEY, restore_untyped

pytestmark = pytest.mark.integration

STORE = """
UPDATE jobs SET result = $1::jsonb, spec = spec || jsonb_build_object(
  'element', $1::jsonb, 'undone', jsonb_build_object('element', $1::jsonb))
WHERE id = (SELECT id FROM jobs WHERE status = 'completed' AND result IS NOT NULL ORDER BY id LIMIT 1)
RETURNING id
"""
READ = "SELECT result, spec -> 'element', spec #> '{undone,element}' FROM jobs WHERE id = $1"


async def test_result_element_and_compensated_element_are_converted(load):
    database = await load("0.3.0")
    async with open_connection(database.system) as conn:
        job_id = await conn.fetchval(STORE, json.dumps({TYPE_KEY: "Decimal", "value": "1.50"}))

    await upgrade(database.owner)

    async with open_connection(database.system) as conn:
        values = [json.loads(each) for each in await conn.fetchrow(READ, job_id)]
    assert [restore_untyped(each) for each in values] == [Decimal("1.50")] * 3
