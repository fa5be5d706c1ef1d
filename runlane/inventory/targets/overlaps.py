# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The upkeep of assets and summaries when targets overlap, such as a domain and one of its subdomains."""

from collections.abc import Collection
from typing import Final
from uuid import UUID

from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.containment import contained_sql, containing_sql
from runlane.db.lookups import AS_LOOKUP, lookup_sql

_TARGETS: Final = f"""
SELECT t.id FROM assets a, {containing_sql("a")} t WHERE a.workspace_id = $1 AND a.id = $2 ORDER BY t.id
"""

_HAND_OVER: Final = f"""
UPDATE assets SET target_id = heir.id
FROM targets t, {contained_sql("t")} a,
  LATERAL (SELECT o.id FROM {containing_sql("a")} o WHERE o.id <> t.id ORDER BY o.path LIMIT 1) heir
WHERE t.workspace_id = $1 AND t.id = $2 AND assets.id = a.id
"""

# The workspace's totals count a shared service for one of its hosts. When a host comes or goes, that may be
# another one, so the other hosts on its present and former ports are recounted too.
_REQUEST_RECOUNT: Final = f"""
WITH target AS (
  SELECT t.* FROM unnest($1::uuid[], $2::uuid[]) AS e (workspace_id, id)
  JOIN targets t ON t.workspace_id = e.workspace_id AND t.id = e.id
), service AS (
  SELECT DISTINCT p.workspace_id, p.address, p.port
  FROM (SELECT * FROM unnest($3::uuid[], $4::uuid[])
        UNION SELECT a.workspace_id, a.id FROM target t, {contained_sql("t")} a) AS e (workspace_id, id),
    {lookup_sql("ports", "workspace_id = e.workspace_id AND asset_id = e.id")} p
), peer AS (
  SELECT DISTINCT (SELECT target_id FROM assets WHERE id = p.asset_id) AS target_id FROM service s, LATERAL (
    SELECT asset_id FROM ports WHERE (workspace_id, address, port) = (s.workspace_id, s.address, s.port)
      AND closed_at IS NULL {AS_LOOKUP}) p
)
INSERT INTO target_summaries AS s (workspace_id, target_id)
SELECT o.workspace_id, o.id FROM target t, {containing_sql("t")} o
UNION
SELECT o.workspace_id, o.id FROM target t, {contained_sql("t", "targets")} o
UNION
SELECT o.workspace_id, o.id
FROM peer, {lookup_sql("targets", "id = peer.target_id")} t, {containing_sql("t")} o
UNION
SELECT o.workspace_id, o.id FROM (
  SELECT * FROM unnest($3::uuid[], $4::uuid[])
  UNION
  SELECT f.workspace_id, l.asset_id FROM unnest($5::uuid[], $6::uuid[]) AS f (workspace_id, id),
    {lookup_sql("finding_locations", "finding_id = f.id", "asset_id")} l
) AS e (workspace_id, id)
JOIN assets a ON a.workspace_id = e.workspace_id AND a.id = e.id
CROSS JOIN {containing_sql("a")} o
ORDER BY 1, 2
ON CONFLICT (workspace_id, target_id) DO UPDATE SET
  stale_since = coalesce(s.stale_since, excluded.stale_since), invalidations = s.invalidations + 1
"""


async def list_asset_targets(conn: Connection, workspace_id: UUID, asset_id: UUID) -> list[UUID]:
    """Return the sorted IDs of the targets that contain an asset."""
    return await query.fetch_values(conn, _TARGETS, workspace_id, asset_id)


async def lock_for_addition(conn: Connection, workspace_id: UUID) -> None:
    """Keep targets from being deleted, which would hide assets that a new target contains."""
    await locks.lock_shared(conn, f"targets/{workspace_id}")


async def lock_for_removal(conn: Connection, workspace_id: UUID) -> None:
    """Wait for new targets, and keep others from being added. Call this before taking any other lock."""
    await locks.lock(conn, f"targets/{workspace_id}")


async def hand_over_assets(conn: Connection, workspace_id: UUID, target_id: UUID) -> int:
    """Assign each of a target's assets to another target that contains it, if any. Return how many."""
    return await query.execute(conn, _HAND_OVER, workspace_id, target_id)


async def request_recount(
    conn: Connection,
    targets: Collection[tuple[UUID, UUID]],
    assets: Collection[tuple[UUID, UUID]] = (),
    findings: Collection[tuple[UUID, UUID]] = (),
) -> None:
    """Mark as stale all targets that overlap these `(workspace ID, ID)` pairs or share a port with them."""
    if targets or assets:
        columns = ([pair[side] for pair in pairs] for pairs in (targets, assets, findings) for side in (0, 1))
        await conn.execute(_REQUEST_RECOUNT, *columns)
