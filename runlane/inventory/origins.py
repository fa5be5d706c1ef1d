# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The origins of hosts: how and when each was found.

A host has at most one row for each method, tool and source, so repeated scans and syncs add no rows.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

from runlane.bridge.bus import outbox
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.containment import containing_sql
from runlane.inventory.events import asset_discovered
from runlane.inventory.observations import CHUNK_SIZE, columns
from runlane.inventory.planner_statistics import analyze_outgrown_tables
from runlane.inventory.targets.overlaps import lock_for_addition
from runlane.inventory.trigger_queue import DiscoverySource, queue_discovery_triggers
from runlane.inventory.upserts import to_json


@dataclass(frozen=True, slots=True)
class Listing:
    """The hosts that a source, such as a DNS provider, lists now."""

    source_id: UUID
    source_name: str
    hosts: Mapping[str, Mapping[str, Sequence[str]]]
    """The source's DNS records by type, for each normalized host name or address."""
    is_complete: bool
    """Whether the source lists no other hosts."""
    network_id: UUID | None = None


@dataclass(frozen=True, slots=True)
class ListingResult:
    listed: int
    """Hosts of the listing that are in the inventory now."""
    added: int
    """Those of `listed` that are new to the inventory."""
    withdrawn: int
    outside: list[str]
    """Hosts that were not recorded, because no target contains them."""


_FIND_TARGETS: Final = f"""
SELECT h.value, t.id AS target_id, t.value = h.value AS is_primary,
       NOT EXISTS (SELECT FROM assets WHERE workspace_id = $1 AND path = h.path OFFSET 0) AS is_new
FROM (SELECT $1::uuid AS workspace_id, value, runlane_path($2, value) COLLATE "C" AS path
      FROM unnest($3::text[]) AS value OFFSET 0) h
LEFT JOIN LATERAL (SELECT o.id, o.value FROM {containing_sql("h")} o ORDER BY o.path LIMIT 1) t ON true
"""

# A name gets no address: a source does not prove what the name resolves to.
_ADD_LISTED: Final = """
INSERT INTO assets (workspace_id, network_id, target_id, value, addresses, first_seen, last_seen)
SELECT $1, $2, t.id, u.value, CASE WHEN t.kind = 'domain' THEN '{}' ELSE ARRAY[u.value::inet] END, $3, $3
FROM unnest($4::uuid[], $5::text[]) AS u (target_id, value),
  LATERAL (SELECT id, kind FROM targets WHERE workspace_id = $1 AND id = u.target_id OFFSET 0) t
ORDER BY u.value
ON CONFLICT (workspace_id, path) DO NOTHING
RETURNING id, target_id, value
"""

_RECORD_LISTED: Final = """
INSERT INTO asset_origins AS o (workspace_id, asset_id, kind, reference, first_via, last_via, records,
                                first_seen, last_seen)
SELECT $1, a.id, 'source', $4, $5, $5, u.records::jsonb, $3, $3
FROM unnest($6::text[], $7::text[]) AS u (value, records), LATERAL (
  SELECT id FROM assets WHERE workspace_id = $1 AND path = runlane_path($2, u.value) FOR KEY SHARE) a
ON CONFLICT (workspace_id, asset_id, kind, reference) DO UPDATE SET
  last_via = $5, records = excluded.records, last_seen = $3, withdrawn_at = NULL
"""

_WITHDRAW: Final = """
UPDATE asset_origins SET withdrawn_at = $3
WHERE workspace_id = $1 AND kind = 'source' AND reference = $2 AND last_seen <> $3 AND withdrawn_at IS NULL
"""


async def record_listing(conn: Connection, workspace_id: UUID, listing: Listing) -> ListingResult:
    """Record a source as an origin of the hosts that it lists, and add the new ones to the inventory.

    A complete listing withdraws the source's other hosts, which stay in the inventory. Emits
    `asset.discovered` for each new host. Idempotent. Call this before locking any asset.
    """
    source, network_id = str(listing.source_id), listing.network_id
    await lock_for_addition(conn, workspace_id)
    await locks.lock(conn, f"listing/{source}")
    now: datetime = await conn.fetchval("SELECT clock_timestamp()")
    names = sorted(listing.hosts)
    chunks = [
        await conn.fetch(_FIND_TARGETS, workspace_id, network_id, names[start : start + CHUNK_SIZE])
        for start in range(0, len(names), CHUNK_SIZE)
    ]
    hosts = [host for chunk in chunks for host in chunk]
    # A lock for each target's own host could exhaust PostgreSQL's lock table.
    grown = {host["target_id"] for host in hosts if host["is_new"] and host["is_primary"] is False}
    await locks.lock_inventory(conn, grown)
    listed = added = 0
    for chunk in chunks:
        if new := [
            (host["target_id"], host["value"]) for host in chunk if host["target_id"] and host["is_new"]
        ]:
            rows = await conn.fetch(_ADD_LISTED, workspace_id, network_id, now, *columns(new))
            events = [asset_discovered(workspace_id, None, *row) for row in rows]
            await outbox.insert(conn, events)
            await queue_discovery_triggers(conn, DiscoverySource(workspace_id, None), events)
            await analyze_outgrown_tables(conn)
            added += len(rows)
        values = [host["value"] for host in chunk]
        records = [to_json(dict(listing.hosts[value])) for value in values]
        listed += await query.execute(
            conn, _RECORD_LISTED, workspace_id, network_id, now, source, listing.source_name, values, records
        )
    withdrawn = await query.execute(conn, _WITHDRAW, workspace_id, source, now) if listing.is_complete else 0
    return ListingResult(listed, added, withdrawn, [host["value"] for host in hosts if not host["target_id"]])
