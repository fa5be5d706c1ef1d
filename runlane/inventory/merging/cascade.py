# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Closing of the inventory entries that belong to a vanished host or a closed service.

For example, when a host no longer exists, its services, URLs and technologies are closed too. An entry
stays open if a scan saw it after its host or service closed. If the host or service comes back, each entry
stays closed until a scan sees it again. Findings do not follow: `rechecks` collects their evidence.
"""

from collections.abc import Iterable
from typing import Final
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.inventory.events import port_closed, service_closed, technology_removed
from runlane.inventory.merging.observations import MergeTracker
from runlane.inventory.merging.planner_statistics import of_asset_sql

_ASSETS: Final = """unnest($workspace_ids::uuid[], $asset_ids::uuid[]) AS k (workspace_id, id)
JOIN assets a ON a.workspace_id = k.workspace_id AND a.id = k.id"""

_OF_ASSET: Final = f"o.workspace_id = a.workspace_id AND {of_asset_sql('o', 'a.id')}"

_AFFECTED: Final = f"""
SELECT a.workspace_id, a.id FROM {_ASSETS}
WHERE a.gone_at IS NOT NULL OR EXISTS (
  SELECT FROM asset_services s
  WHERE s.workspace_id = a.workspace_id AND {of_asset_sql("s", "a.id")}
    AND s.closed_at IS NOT NULL {AS_LOOKUP})
"""

_CLOSE_PORTS, _CLOSE_SERVICES = (
    f"""
UPDATE {table} o SET closed_at = a.gone_at
FROM {_ASSETS}
WHERE {_OF_ASSET} AND o.closed_at IS NULL
  AND o.last_seen < a.gone_at
RETURNING o.workspace_id, o.id, o.asset_id, host(o.address) AS address, o.port, o.protocol,
  o.closed_at AS at, a.value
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
    conn: Connection, assets: Iterable[tuple[UUID, UUID]], tracker: MergeTracker
) -> None:
    """Close the services, URLs and technologies that belong to vanished hosts or closed services.

    `assets` lists the hosts to check, as `(workspace_id, asset_id)`. The caller must have locked the assets'
    targets with `lock_subjects`.
    """
    # Hosts and services that closed earlier are checked too, because a delayed scan result may have added
    # entries to them since.
    hosts = set(assets)
    keys = query.arrays(hosts, "workspace_ids", "asset_ids")
    affected = await query.fetch_records(conn, _AFFECTED, **keys) if hosts else []
    if not affected:
        return
    keys = query.arrays(affected, *keys)
    for row in await query.fetch_records(conn, _CLOSE_PORTS, **keys):
        tracker.events.append(port_closed(row))
    for row in await query.fetch_records(conn, _CLOSE_SERVICES, **keys):
        tracker.events.append(service_closed(row))
    for row in await query.fetch_records(conn, _REMOVE_TECHNOLOGIES, **keys):
        tracker.events.append(technology_removed(row))
    await query.execute(conn, _CLOSE_URLS, **keys)
