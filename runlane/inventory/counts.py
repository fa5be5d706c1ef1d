# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Counts of findings by severity for the hosts, services and runs on one page of a list."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.inventory.locations import finding_sql, of_host_sql
from runlane.inventory.triage import IS_OPEN, counted_sql
from runlane.scanning.tools.records import RecordSeverity

MAX_COUNTED: Final = 1_000
"""The number of findings after which a count stops, so that its cost does not grow with the inventory."""

Counts: TypeAlias = defaultdict[UUID, dict[str, int]]
"""For each id, the number of findings by severity."""


@dataclass(frozen=True, slots=True)
class HostName:
    id: UUID
    value: str


_OPEN: Final = f"""
SELECT owner_id, v.effective_severity, count(DISTINCT v.id)
FROM unnest($ids::uuid[]) AS a (id), {of_host_sql("$workspace_id", "a.id")} l, {finding_sql("l")} v,
     unnest(ARRAY[a.id, nullif(l.service_id, a.id)]) AS owner_id
WHERE owner_id IS NOT NULL AND l.status = 'open' AND {counted_sql("v")} GROUP BY 1, 2
"""

# Uses the index run_observations_severity.
_SEEN: Final = f"""
SELECT r.id, s.name, (SELECT count(*) FROM (
  SELECT FROM run_observations WHERE workspace_id = $workspace_id AND run_id = r.id AND severity = s.name
  ORDER BY observed_at LIMIT {MAX_COUNTED}) seen)
FROM unnest($ids::uuid[]) AS r (id), unnest($severities::text[]) AS s (name)
"""

_NEW: Final = """
SELECT o.run_id, o.severity, count(*) FROM run_observations o
JOIN vulnerabilities v ON v.workspace_id = $workspace_id AND v.id = o.entry_id AND v.run_id = $run_id
WHERE o.workspace_id = $workspace_id AND o.run_id = $run_id AND o.severity IS NOT NULL GROUP BY 1, 2
"""

# In a join, the planner expects a single target to leave one host, and pairs each with each finding.
_WORST: Final = f"""
SELECT id, value FROM (
  SELECT a.id, a.value, v.severity_rank, {counted_sql("v")} AS is_counted FROM vulnerabilities v
  CROSS JOIN LATERAL (
    SELECT DISTINCT asset_id FROM finding_locations WHERE finding_id = v.id AND status = 'open') l
  JOIN assets a ON a.workspace_id = $1 AND a.id = l.asset_id
  WHERE v.workspace_id = $1 AND v.{IS_OPEN} AND NOT EXISTS (
    SELECT FROM targets t WHERE t.workspace_id = $1 AND t.id = a.target_id AND t.deleted_at IS NOT NULL
    {AS_LOOKUP})
  ORDER BY v.risk DESC, v.id DESC LIMIT {MAX_COUNTED}) worst
WHERE is_counted
GROUP BY id, value ORDER BY array_agg(severity_rank ORDER BY severity_rank DESC) DESC, value LIMIT $2
"""

_PORTS: Final = """
SELECT a.id, ARRAY(
  SELECT DISTINCT port FROM asset_services
  WHERE workspace_id = $1 AND asset_id = a.id AND closed_at IS NULL ORDER BY port)
FROM unnest($2::uuid[]) AS a (id)
"""


async def count_open(conn: Connection, workspace_id: UUID, asset_ids: Sequence[UUID]) -> Counts:
    """Count the open findings of assets, both by asset id and by the id of each of their services."""
    return await _fetch(conn, _OPEN, workspace_id=workspace_id, ids=list(set(asset_ids)))


async def count_seen(conn: Connection, workspace_id: UUID, run_ids: Sequence[UUID]) -> Counts:
    """Count the findings that each run reported, before triage: up to `MAX_COUNTED` of each severity."""
    return await _fetch(conn, _SEEN, workspace_id=workspace_id, ids=run_ids, severities=list(RecordSeverity))


async def count_new(conn: Connection, workspace_id: UUID, run_id: UUID) -> dict[str, int]:
    """Count, by severity, the findings that a run was the first to report."""
    return (await _fetch(conn, _NEW, workspace_id=workspace_id, run_id=run_id))[run_id]


async def list_worst_hosts(conn: Connection, workspace_id: UUID, limit: int) -> list[HostName]:
    """Rank hosts by critical findings, then high ones and so on, among the `MAX_COUNTED` riskiest."""
    return await query.fetch_all(conn, _WORST, HostName, workspace_id, limit)


async def get_open_ports(
    conn: Connection, workspace_id: UUID, asset_ids: Sequence[UUID]
) -> dict[UUID, list[int]]:
    return {row[0]: row[1] for row in await conn.fetch(_PORTS, workspace_id, asset_ids)}


async def _fetch(conn: Connection, statement: str, **params: object) -> Counts:
    counts: Counts = defaultdict(dict)
    for key, severity, count in await query.fetch_records(conn, statement, **params):
        counts[key][severity] = count
    return counts
