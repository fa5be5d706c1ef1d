# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Counts of findings by severity for the hosts, services and runs on one page of a list."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final
from uuid import UUID

from runlane.core.severities import RecordSeverity
from runlane.db import query
from runlane.db.connection import Connection
from runlane.inventory.findings.conditions import counted_sql
from runlane.inventory.findings.locations import finding_sql, of_host_sql

type Counts = defaultdict[UUID, dict[str, int]]
"""For each id, the number of findings by severity."""


_OPEN: Final = f"""
SELECT owner_id, v.effective_severity, count(DISTINCT v.id)
FROM unnest($ids::uuid[]) AS a (id), {of_host_sql("$workspace_id", "a.id")} l,
  {finding_sql("l")} v, unnest(ARRAY[a.id, nullif(l.service_id, a.id)]) AS owner_id
WHERE owner_id IS NOT NULL AND l.status = 'open' AND {counted_sql("v")}
  AND ($address::text IS NULL OR coalesce(
    l.address = $address::inet, l.service_id IS NULL OR l.service_id = ANY ($service_ids::uuid[])))
GROUP BY 1, 2
"""

# Uses the index run_observations_severity.
_SEEN: Final = """
SELECT r.id, s.name, (
  SELECT count(*) FROM run_observations
  WHERE workspace_id = $workspace_id AND run_id = r.id AND severity = s.name)
FROM unnest($ids::uuid[]) AS r (id), unnest($severities::text[]) AS s (name)
"""

_NEW: Final = """
SELECT o.run_id, o.severity, count(*) FROM run_observations o
JOIN vulnerabilities v ON v.workspace_id = $workspace_id AND v.id = o.entry_id AND v.run_id = $run_id
WHERE o.workspace_id = $workspace_id AND o.run_id = $run_id AND o.severity IS NOT NULL GROUP BY 1, 2
"""


async def count_open(
    conn: Connection, workspace_id: UUID, asset_ids: Sequence[UUID], **place: object
) -> Counts:
    """Count the open findings of assets, both by asset id and by the id of each of their services.

    `place` may give an `address` with its `service_ids`.
    """
    params = {"address": None, "service_ids": [], **place}
    return await _fetch_counts(conn, _OPEN, workspace_id=workspace_id, ids=asset_ids, **params)


async def count_seen(conn: Connection, workspace_id: UUID, run_ids: Sequence[UUID]) -> Counts:
    """Count the findings that each run reported, before triage."""
    return await _fetch_counts(
        conn, _SEEN, workspace_id=workspace_id, ids=run_ids, severities=list(RecordSeverity)
    )


async def count_new(conn: Connection, workspace_id: UUID, run_id: UUID) -> dict[str, int]:
    """Count, by severity, the findings that a run was the first to report."""
    return (await _fetch_counts(conn, _NEW, workspace_id=workspace_id, run_id=run_id))[run_id]


async def _fetch_counts(conn: Connection, statement: str, **params: object) -> Counts:
    counts: Counts = defaultdict(dict)
    for key, severity, count in await query.fetch_records(conn, statement, **params):
        counts[key][severity] = count
    return counts
