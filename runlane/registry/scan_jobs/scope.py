# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The scope of a run: which targets it covers.

Before jobs can be created for a new target, its host name or IP addresses must be added to the inventory. The
first chunk of targets is prepared when the run is created. `admission` has the remaining ones prepared in
further chunks, to keep transactions short.
"""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.bridge.bus import outbox
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.inventory import trigger_queue
from runlane.inventory.merging.assets import ensure_primary_assets
from runlane.inventory.targets.selection import CIDR_SIZE
from runlane.inventory.trigger_queue import Discoverer

CHUNK_ASSETS: Final = 4_096
"""The number of assets after which one transaction prepares no further CIDR target."""


def is_unprepared_sql(run: str) -> str:
    """Build a SQL condition for whether a run has targets that still need to be added to the inventory.

    `run` is a SQL expression for the run's id.
    """
    # Uses the index run_targets_new.
    return f"EXISTS (SELECT FROM run_targets p WHERE p.run_id = {run} AND p.is_new)"


def _mark_prepared_sql(selection: str) -> str:
    return f"""
WITH selected AS MATERIALIZED ({selection}), chosen AS MATERIALIZED (
  SELECT s.target_id, coalesce(sum(t.size) OVER (ORDER BY s.target_id), 0) AS assets FROM selected s
  LEFT JOIN LATERAL (
    SELECT {CIDR_SIZE} AS size FROM targets, run_targets
    WHERE id = s.target_id AND kind = 'cidr'
      AND (run_id, target_id) = ($run_id, s.target_id) AND is_new {AS_LOOKUP}
  ) t ON true
)
UPDATE run_targets r SET is_new = false
FROM chosen
WHERE r.run_id = $run_id AND r.target_id = chosen.target_id AND r.is_new AND chosen.assets <= $max_assets
RETURNING r.target_id, r.workspace_id
"""


_PREPARE_CHUNK: Final = _mark_prepared_sql(
    "SELECT target_id FROM run_targets WHERE run_id = $run_id AND is_new "
    "ORDER BY target_id LIMIT $chunk_size FOR UPDATE"
)

_PREPARE_BY_ID: Final = _mark_prepared_sql("SELECT unnest($target_ids::uuid[]) AS target_id")

_HAS_UNPREPARED: Final = "SELECT bool_or(is_new) FROM run_targets WHERE run_id = $1 AND target_id = ANY($2)"


async def prepare_targets(conn: Connection, run_id: UUID, chunk_size: int) -> int:
    """Add the host names or IP addresses of a run's new targets to the inventory, one chunk per call.

    Emits an event for each new asset. Returns the number of targets in the chunk.
    """
    return await _prepare(conn, run_id, _PREPARE_CHUNK, chunk_size=chunk_size)


async def prepare_listed_targets(conn: Connection, run_id: UUID, target_ids: Sequence[UUID]) -> bool:
    """Like `prepare_targets`, for these targets. Return False if some are left for another transaction."""
    await _prepare(conn, run_id, _PREPARE_BY_ID, target_ids=target_ids)
    return not await conn.fetchval(_HAS_UNPREPARED, run_id, target_ids)


async def _prepare(conn: Connection, run_id: UUID, statement: str, **selection: object) -> int:
    rows = await query.fetch_records(conn, statement, run_id=run_id, max_assets=CHUNK_ASSETS, **selection)
    if rows:
        targets = sorted(row["target_id"] for row in rows)
        workspace_id = rows[0]["workspace_id"]
        events = await ensure_primary_assets(conn, workspace_id, targets, run_id=run_id)
        await outbox.insert(conn, events)
        await trigger_queue.queue_discovery_triggers(conn, Discoverer(workspace_id, run_id), events)
    return len(rows)
