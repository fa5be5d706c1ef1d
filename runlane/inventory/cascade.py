# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Closing of the inventory entries that belong to a vanished host or a closed service.

For example, when a host no longer exists, its services, URLs and technologies are closed too, and its
findings become unreachable. An entry stays open if a scan saw it after its host or service closed. If the
host or service comes back, each entry stays closed until a scan sees it again.
"""

from collections.abc import Iterable
from typing import Final
from uuid import UUID

from runlane.core.names import MANUAL_TOOL
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.db.query import to_row
from runlane.inventory import events
from runlane.inventory.locations import (
    Evidence,
    LocationStatus,
    apply_evidence,
    at_service_sql,
    finding_sql,
    of_host_sql,
)
from runlane.inventory.observations import MergeTracker
from runlane.inventory.planner_statistics import of_asset_sql
from runlane.inventory.triage import IS_OPEN

_ASSETS: Final = """unnest($workspace_ids::uuid[], $asset_ids::uuid[]) AS k (workspace_id, id)
JOIN assets a ON a.workspace_id = k.workspace_id AND a.id = k.id"""

_OF_ASSET: Final = f"o.workspace_id = a.workspace_id AND {of_asset_sql('o', 'a.id')}"

_LOCATIONS: Final = of_host_sql("a.workspace_id", "a.id")

_AFFECTED: Final = f"""
SELECT a.workspace_id, a.id FROM {_ASSETS}
WHERE a.gone_at IS NOT NULL OR EXISTS (
  SELECT FROM asset_services s
  WHERE s.workspace_id = a.workspace_id AND {of_asset_sql("s", "a.id")} AND s.closed_at IS NOT NULL
  UNION ALL
  SELECT FROM ports p
  WHERE p.workspace_id = a.workspace_id AND {of_asset_sql("p", "a.id")}
    AND p.closed_at IS NOT NULL {AS_LOOKUP})
"""

_CLOSE_PORTS, _CLOSE_SERVICES = (
    f"""
UPDATE {table} o SET closed_at = a.gone_at
FROM {_ASSETS}
WHERE {_OF_ASSET} AND o.closed_at IS NULL
  AND o.last_seen < a.gone_at
RETURNING o.workspace_id, o.id, o.asset_id, o.address, o.port, o.protocol, o.closed_at AS at, a.value
"""
    for table in ("ports", "asset_services")
)

# Subqueries force one index lookup per row. With outdated statistics, a join compares every service of an
# asset with every entry.
_SERVICE_CLOSED_AT: Final = "(SELECT s.closed_at FROM asset_services s WHERE s.id = o.service_id)"

_CLOSE_URLS: Final = f"""
UPDATE urls o SET gone_at = GREATEST(a.gone_at, {_SERVICE_CLOSED_AT})
FROM {_ASSETS}
WHERE {_OF_ASSET} AND o.gone_at IS NULL
  AND o.last_seen < GREATEST(a.gone_at, {_SERVICE_CLOSED_AT})
"""

# A port also closes when its address leaves the host, which says nothing about the service.
# A finding that a user reopened after the closure keeps its status. Matching updates exposures.
# A manual finding stays open, because no scan could reopen it when its service returns.
_UNREACHABLE: Final = f"""
SELECT DISTINCT ON (l.id) a.workspace_id, a.id AS asset_id, l.id, closed.at,
  CASE WHEN closed.at = a.gone_at THEN 'The name no longer resolves.'
       ELSE 'Port ' || v.port || ' is closed.' END AS reason
FROM {_ASSETS}, LATERAL (
    SELECT own.* FROM {_LOCATIONS} own
    UNION ALL
    SELECT shared.* FROM (
      SELECT DISTINCT address FROM ports p
      WHERE p.workspace_id = a.workspace_id AND {of_asset_sql("p", "a.id")} AND p.closed_at IS NOT NULL) p,
      {at_service_sql("a", "p.address")} shared {AS_LOOKUP}) l,
  {finding_sql("l")} v,
  LATERAL (SELECT GREATEST(CASE WHEN l.asset_id = a.id THEN a.gone_at END, (
    SELECT closed_at FROM asset_services
    WHERE (workspace_id, asset_id, port, protocol) = (a.workspace_id, a.id, v.port, v.protocol)
      AND l.asset_id = a.id), (
    SELECT closed_at FROM ports
    WHERE (workspace_id, asset_id, address, port, protocol)
      = (a.workspace_id, a.id, l.address, v.port, v.protocol) AND l.address = ANY (a.addresses))) AS at
    {AS_LOOKUP}) closed
WHERE l.status = 'open' AND l.last_seen < closed.at AND v.verdict IS NULL
  AND v.tool_id IS DISTINCT FROM '{MANUAL_TOOL}'
  AND v.status NOT IN ('resolved', 'closed')
  AND (v.{IS_OPEN} AND (v.triage ->> 'at')::timestamptz >= closed.at) IS NOT TRUE
ORDER BY l.id, closed.at DESC
"""

_REMOVE_TECHNOLOGIES: Final = f"""
UPDATE technologies o SET gone_at = {_SERVICE_CLOSED_AT}
WHERE o.id = ANY (ARRAY(
  SELECT t.id FROM {_ASSETS}
  JOIN asset_services s ON s.workspace_id = a.workspace_id AND s.asset_id = a.id
  CROSS JOIN LATERAL (
    SELECT t.id FROM technologies t
    WHERE t.workspace_id = s.workspace_id AND t.service_id = s.id AND t.gone_at IS NULL
      AND t.last_seen < s.closed_at {AS_LOOKUP}) t))
RETURNING o.workspace_id, o.service_id, o.name, o.version, o.gone_at AS at
"""


async def cascade_closures(
    conn: Connection, assets: Iterable[tuple[UUID, UUID, UUID]], tracker: MergeTracker
) -> None:
    """Close the services, URLs, findings and technologies that belong to vanished hosts or closed services.

    `assets` lists the hosts to check, as `(workspace_id, asset_id, run_id)`. The `run_id` is used in the
    events about findings. The caller must have locked the assets' targets with `lock_subjects`.
    """
    # Hosts and services that closed earlier are checked too, because a delayed scan result may have added
    # entries to them since.
    runs = {(workspace_id, asset_id): run_id for workspace_id, asset_id, run_id in assets}
    keys = query.arrays(runs, "workspace_ids", "asset_ids")
    affected = await query.fetch_records(conn, _AFFECTED, **keys) if runs else []
    if not affected:
        return
    keys = query.arrays(affected, *keys)
    for row in await query.fetch_records(conn, _CLOSE_PORTS, **keys):
        tracker.events.append(events.port_closed(to_row(row, events.PortChange)))
    for row in await query.fetch_records(conn, _CLOSE_SERVICES, **keys):
        tracker.events.append(events.service_closed(to_row(row, events.ServiceChange), row["value"]))
    await query.execute(conn, _CLOSE_URLS, **keys)
    evidence = [
        Evidence(
            workspace_id,
            key,
            runs[workspace_id, asset_id],
            at,
            LocationStatus.UNREACHABLE,
            reason,
            is_final=True,
        )
        for workspace_id, asset_id, key, at, reason in await query.fetch_records(conn, _UNREACHABLE, **keys)
    ]
    changes = await apply_evidence(conn, evidence)
    tracker.events += changes
    for row in await query.fetch_records(conn, _REMOVE_TECHNOLOGIES, **keys):
        tracker.events.append(events.technology_removed(to_row(row, events.TechnologyChange)))
