# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The origins of hosts: how and when each was found.

A host has at most one row for each method, tool and source, so repeated scans and syncs add no rows.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import batched
from typing import Final, NamedTuple, Self
from uuid import UUID

from pydantic import computed_field
from sqlalchemy import select

from runlane.bridge.bus import outbox
from runlane.core.names import IMPORT_KIND
from runlane.core.read_models import described, read_model
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.containment import containing_sql
from runlane.db.crud import require_found
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.tables import assets
from runlane.inventory.events import asset_discovered
from runlane.inventory.merging.mentions import OriginKind
from runlane.inventory.merging.observations import CHUNK_SIZE, MergeJob, columns
from runlane.inventory.merging.planner_statistics import analyze_outgrown_tables
from runlane.inventory.merging.upserts import to_json
from runlane.inventory.targets.overlaps import lock_for_addition
from runlane.inventory.trigger_queue import Discoverer, queue_discovery_triggers

_DESCRIPTIONS: Final = {
    OriginKind.TARGET: "Added as a target",
    OriginKind.RANGE: "In the target range {}",
    OriginKind.GUESS: "Guessed from a word list",
    OriginKind.ZONE_TRANSFER: "In a zone transfer of {}",
    OriginKind.DNS_RECORD: "In a DNS record of {}",
    OriginKind.CERTIFICATE: "In the certificate of {}",
    OriginKind.REDIRECT: "In a redirect from {}",
    OriginKind.LINK: "In a link from {}",
    OriginKind.TOOL: "Reported by {}",
    OriginKind.IMPORT: "Imported from {}",
    OriginKind.SOURCE: "Listed by the source {}",
}


@read_model
class Origin:
    """One way in which a host was found."""

    kind: OriginKind
    first_via: str = described("The target, host, zone, tool, file or source that first named it.")
    last_via: str = described("The one that named it last.")
    first_seen: datetime
    last_seen: datetime
    withdrawn_at: datetime | None = described("Set if the source no longer lists the host.")

    @computed_field  # type: ignore[prop-decorator]
    @property
    def description(self) -> str:
        via = (
            self.last_via
            if self.last_via == self.first_via
            else f"{self.first_via} (latest: {self.last_via})"
        )
        return _DESCRIPTIONS[self.kind].format(via)


class Sighting(NamedTuple):
    """A run's report of a host that is in the inventory."""

    workspace_id: UUID
    run_id: UUID
    target_id: UUID | None
    name: str
    at: datetime | None
    kind: OriginKind
    via: str | None = None
    """If None, the host `scanned_id`, or else the target."""
    scanned_id: UUID | None = None

    @classmethod
    def of_job(cls, job: MergeJob, name: str, kind: OriginKind, via: str | None = None) -> Self:
        via = job.tool_id if kind is OriginKind.TOOL else via
        return cls(
            job.workspace_id, job.run_id, job.target_id, name, job.observed_at, kind, via, job.asset_id
        )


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


# A host that names itself has not been found that way. `least` ignores NULL and future times.
_RECORD: Final = f"""
WITH seen AS (
  SELECT s.workspace_id, a.id, least(s.at, statement_timestamp()) AS at,
    CASE WHEN h.name IS NULL THEN s.kind ELSE 'import' END AS kind,
    coalesce(h.name, s.via, (SELECT value FROM assets WHERE id = s.scanned_id), t.value) AS via
  FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::text[], $5::timestamptz[], $6::text[], $7::text[],
              $8::uuid[]) AS s (workspace_id, run_id, target_id, name, at, kind, via, scanned_id)
  CROSS JOIN {lookup_sql("targets", "id = s.target_id", "value, network_id")} t
  CROSS JOIN LATERAL (SELECT runlane_path(t.network_id, s.name) COLLATE "C" AS path {AS_LOOKUP}) p
  CROSS JOIN {lookup_sql("assets", "workspace_id = s.workspace_id AND path = p.path", "id")} a
  LEFT JOIN (SELECT id, name FROM job_histories WHERE id = ANY ($2) AND kind = '{IMPORT_KIND}') h
    ON h.id = s.run_id AND s.kind IN ('tool', 'import')
  WHERE a.id IS DISTINCT FROM s.scanned_id
)
INSERT INTO asset_origins AS o (workspace_id, asset_id, kind, reference, first_via, last_via, first_seen,
                                last_seen)
SELECT workspace_id, id, kind, CASE kind WHEN 'tool' THEN via ELSE '' END,
       (array_agg(via ORDER BY at, via))[1], (array_agg(via ORDER BY at DESC, via))[1], min(at), max(at)
FROM seen GROUP BY 1, 2, 3, 4 ORDER BY 1, 2, 3, 4
ON CONFLICT (workspace_id, asset_id, kind, reference) DO UPDATE SET
  first_via = CASE WHEN excluded.first_seen < o.first_seen THEN excluded.first_via ELSE o.first_via END,
  last_via = CASE WHEN excluded.last_seen > o.last_seen THEN excluded.last_via ELSE o.last_via END,
  first_seen = least(o.first_seen, excluded.first_seen), last_seen = greatest(o.last_seen, excluded.last_seen)
"""

# Targets and accepted related domains have their own tables, so their origins need no copy.
_LIST: Final = f"""
SELECT kind, first_via, last_via, first_seen, last_seen, withdrawn_at FROM asset_origins
WHERE workspace_id = $1 AND asset_id = $2
UNION ALL
SELECT CASE t.kind WHEN 'cidr' THEN 'range' ELSE 'target' END, t.value, t.value,
       t.created_at, t.created_at, NULL
FROM assets a, {containing_sql("a")} t
WHERE a.workspace_id = $1 AND a.id = $2 AND (t.kind = 'cidr' OR t.path = a.path)
UNION ALL
SELECT r.kind, r.host, r.host, r.first_seen, r.last_seen, NULL
FROM assets a JOIN related_domains r ON r.workspace_id = $1 AND r.value = a.value AND r.status = 'accepted'
WHERE a.workspace_id = $1 AND a.id = $2
ORDER BY first_seen, kind, first_via
"""

_FIND_TARGETS: Final = f"""
SELECT h.value, t.id AS target_id, t.value = h.value AS is_primary,
       NOT EXISTS (SELECT FROM assets WHERE workspace_id = $1 AND path = h.path {AS_LOOKUP}) AS is_new
FROM (SELECT $1::uuid AS workspace_id, value, runlane_path($2, value) COLLATE "C" AS path
      FROM unnest($3::text[]) AS value {AS_LOOKUP}) h
LEFT JOIN LATERAL (SELECT o.id, o.value FROM {containing_sql("h")} o ORDER BY o.path LIMIT 1) t ON true
"""

# For imports and sources. A name gets no address, because they do not prove what it resolves to.
ADD_HOSTS: Final = f"""
INSERT INTO assets (workspace_id, run_id, target_id, value, network_id, addresses, first_seen, last_seen)
SELECT $1, $2, t.id, u.host, t.network_id,
  CASE WHEN t.kind = 'domain' THEN '{{}}' ELSE ARRAY[u.host::inet] END,
  least(u.seen, statement_timestamp()), least(u.seen, statement_timestamp())
FROM unnest($3::uuid[], $4::text[], $5::timestamptz[]) AS u (target_id, host, seen),
  {lookup_sql("targets", "id = u.target_id")} t
WHERE t.workspace_id = $1 ORDER BY u.host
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


async def record_origins(conn: Connection, sightings: Sequence[Sighting]) -> None:
    """Add the sightings to the origins of their hosts. Idempotent, and independent of the order of calls."""
    for chunk in batched(sightings, CHUNK_SIZE, strict=False):
        await conn.execute(_RECORD, *columns(chunk))


async def list_origins(conn: Connection, workspace_id: UUID, asset_id: UUID) -> list[Origin]:
    """Return how a host was found, oldest first, or raise `host.not_found`."""
    host = select(assets.c.id).filter_by(workspace_id=workspace_id, id=asset_id, deleted_at=None)
    require_found(
        await query.fetch_value(conn, host), "host", asset_id, "List hosts with `runlane host list`."
    )
    return await query.fetch_all(conn, _LIST, Origin, workspace_id, asset_id)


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
        await conn.fetch(_FIND_TARGETS, workspace_id, network_id, chunk)
        for chunk in batched(names, CHUNK_SIZE, strict=False)
    ]
    hosts = [host for chunk in chunks for host in chunk]
    # A lock for each target's own host could exhaust PostgreSQL's lock table.
    grown = {host["target_id"] for host in hosts if host["is_new"] and host["is_primary"] is False}
    await locks.lock_inventory(conn, grown)
    listed = added = 0
    for chunk in chunks:
        if new := [(e["target_id"], e["value"], now) for e in chunk if e["target_id"] and e["is_new"]]:
            rows = await conn.fetch(ADD_HOSTS, workspace_id, None, *columns(new))
            events = [asset_discovered(workspace_id, None, *row) for row in rows]
            await outbox.insert(conn, events)
            await queue_discovery_triggers(conn, Discoverer(workspace_id, None), events)
            await analyze_outgrown_tables(conn)
            added += len(rows)
        values = [host["value"] for host in chunk]
        records = [to_json(dict(listing.hosts[value])) for value in values]
        listed += await query.execute(
            conn, _RECORD_LISTED, workspace_id, network_id, now, source, listing.source_name, values, records
        )
    withdrawn = await query.execute(conn, _WITHDRAW, workspace_id, source, now) if listing.is_complete else 0
    return ListingResult(listed, added, withdrawn, [host["value"] for host in hosts if not host["target_id"]])
