"""Seeding of the built-in tools."""

import pytest

from runlane.db.connection import Pool
from runlane.maintenance.built_in_tools import seed_tools
from runlane.scanning.catalog import TOOLS
from runlane_sdk._engine.step_graph import WorkflowTool

pytestmark = pytest.mark.integration


async def test_seeding_updates_a_tool_without_enabling_it(pool: Pool) -> None:
    await pool.execute("UPDATE tools SET enabled = false, version = 'old' WHERE id = 'dnsprobe'")

    await seed_tools(pool, enable_noop=True)

    row = await pool.fetchrow("SELECT enabled, version FROM tools WHERE id = 'dnsprobe'")
    assert tuple(row or ()) == (False, TOOLS["dnsprobe"].version)
    assert await pool.fetchval("SELECT count(*) FROM tools") == len(TOOLS) + len(WorkflowTool)
