"""The rows of the built-in scan tools, which each migration of the database brings up to date."""

from sqlalchemy.dialects.postgresql import insert

from runlane.db import query
from runlane.db.connection import Pool
from runlane.db.tables.definitions import tools
from runlane.scanning.catalog import TOOLS
from runlane.scanning.probes import noop
from runlane.scanning.tools import FanOut
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLSET, WorkflowTool


async def seed_tools(pool: Pool, *, enable_noop: bool) -> None:
    """Insert or update the rows of the built-in scan tools, and enable or disable `noop`."""
    rows: list[dict[str, object]] = [
        {
            "id": tool.name,
            "category": tool.category,
            "fans_out": tool.fans_out,
            "toolset": tool.toolset,
            "version": tool.version,
            "timeout_s": tool.timeout_s,
            "parallelism": tool.parallelism,
            "max_batch": tool.max_batch,
            "large_max_batch": tool.large_max_batch,
        }
        for tool in sorted(TOOLS.values(), key=lambda tool: tool.name)
    ]
    shared = {"category": WORKFLOW_TOOLSET, "toolset": WORKFLOW_TOOLSET, "fans_out": FanOut.TARGETS}
    rows += [rows[0] | shared | {"id": each.value} for each in WorkflowTool]  # Their limits are not used.
    statement = insert(tools).values(rows)
    upsert = statement.on_conflict_do_update(
        index_elements=["id"],
        set_={name: statement.excluded[name] for name in rows[0] if name != "id"},
        where=tools.c.workspace_id.is_(None),
    )
    async with pool.acquire() as conn, conn.transaction():
        await query.execute(conn, upsert)
        await query.execute(conn, tools.update().filter_by(id=noop.TOOL.name).values(enabled=enable_noop))
