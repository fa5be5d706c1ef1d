# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Counts of findings by severity for the hosts, services and runs on one page of a list."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, TypeAlias
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import vulnerabilities
from runlane.inventory.lifecycle import OPEN_STATUSES
from runlane.inventory.locations import finding_sql, of_host_sql
from runlane.inventory.machines import Machine, Risk, load_hosts, rank_machines
from runlane.inventory.queries import InventoryFilter, select_findings
from runlane.inventory.triage import counted_sql, is_counted
from runlane.scanning.tools.records import RecordSeverity

MAX_COUNTED: Final = 1_000
"""The number of findings after which a count stops, so that its cost does not grow with the inventory."""

Counts: TypeAlias = defaultdict[UUID, dict[str, int]]
"""For each id, the number of findings by severity."""


_OPEN: Final = f"""
SELECT owner_id, v.effective_severity, count(DISTINCT v.id)
FROM unnest($ids::uuid[], $keys::uuid[]) AS a (id, key), {of_host_sql("$workspace_id", "a.id")} l,
  {finding_sql("l")} v, unnest(ARRAY[a.key, nullif(l.service_id, a.id)]) AS owner_id
WHERE owner_id IS NOT NULL AND l.status = 'open' AND {counted_sql("v")}
  AND ($address::text IS NULL OR coalesce(
    l.address = $address::inet, l.service_id IS NULL OR l.service_id = ANY ($service_ids::uuid[])))
GROUP BY 1, 2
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


async def count_open(
    conn: Connection, workspace_id: UUID, asset_ids: Sequence[UUID], **place: object
) -> Counts:
    """Count the open findings of assets, both by asset id and by the id of each of their services.

    `place` may give an `address` with its `service_ids`, and `keys` to count under instead of the ids.
    """
    params = {"keys": asset_ids, "address": None, "service_ids": [], **place}
    return await _fetch_counts(conn, _OPEN, workspace_id=workspace_id, ids=asset_ids, **params)


async def count_seen(conn: Connection, workspace_id: UUID, run_ids: Sequence[UUID]) -> Counts:
    """Count the findings that each run reported, before triage: up to `MAX_COUNTED` of each severity."""
    return await _fetch_counts(
        conn, _SEEN, workspace_id=workspace_id, ids=run_ids, severities=list(RecordSeverity)
    )


async def count_new(conn: Connection, workspace_id: UUID, run_id: UUID) -> dict[str, int]:
    """Count, by severity, the findings that a run was the first to report."""
    return (await _fetch_counts(conn, _NEW, workspace_id=workspace_id, run_id=run_id))[run_id]


async def list_worst_machines(conn: Connection, workspace_id: UUID, limit: int) -> list[Machine]:
    """Rank machines by the `MAX_COUNTED` riskiest open findings. Their `severities` count all of theirs."""
    v, filters = vulnerabilities.c, InventoryFilter(status=OPEN_STATUSES)
    riskiest = select_findings(workspace_id, filters, v.id, v.effective_severity, v.is_exploited)
    riskiest = riskiest.where(is_counted(vulnerabilities)).order_by(v.risk.desc(), v.id.desc())
    risks = {key: Risk(*risk) for key, *risk in await query.fetch_records(conn, riskiest.limit(MAX_COUNTED))}
    worst = rank_machines(await load_hosts(conn, workspace_id, risks, 5 * MAX_COUNTED), risks)[:limit]
    first = {key: each.host_ids[0] for each in worst for key in each.host_ids}
    totals = await count_open(conn, workspace_id, list(first), keys=list(first.values()))
    return [replace(each, severities=totals[each.host_ids[0]]) for each in worst]


async def _fetch_counts(conn: Connection, statement: str, **params: object) -> Counts:
    counts: Counts = defaultdict(dict)
    for key, severity, count in await query.fetch_records(conn, statement, **params):
        counts[key][severity] = count
    return counts
