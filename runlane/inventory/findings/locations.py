# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The locations of findings, each a host on one address and port. `lifecycle` decides their status.

Findings are shared across targets, so whoever changes locations holds `lock_findings` and then locks the
findings' rows.

Source: `docs/concepts/inventory.md`, "Duplicate findings across names and addresses".
"""

from collections.abc import Collection
from typing import Final
from uuid import UUID

from runlane.core.addresses import Address
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, lookup_sql

MAX_LISTED: Final = 100
"""The hosts or addresses that a finding or service names, unless it is read with `all_hosts`."""

RECHECK_DAYS: Final = 14

ANY_NAME: Final = r"'\x'::bytea"
"""SQL for the `site` of a location whose weakness does not depend on the host's name."""


def has_left_sql(address: str, host: str) -> str:
    """Build the SQL condition that `address` is not known to be an address of the asset with alias `host`.

    An alias stores no addresses, so it has those on which its latest port scans found open ports.
    """
    return f"""(CASE WHEN {host}.addresses <> '{{}}' THEN {address} = ANY ({host}.addresses) ELSE EXISTS (
  SELECT FROM ports open_port WHERE open_port.address = {address}
    AND (open_port.workspace_id, open_port.asset_id) = ({host}.workspace_id, {host}.id)
    AND open_port.missed = 0 AND open_port.closed_at IS NULL {AS_LOOKUP}) END IS NOT TRUE)"""


def ended_recently_sql(location: str) -> str:
    """Build the SQL condition that scans still check an ended location, as an obstacle may have ended it."""
    return f"{location}.ended_at > statement_timestamp() - interval '{RECHECK_DAYS} days'"


def of_host_sql(workspace: str, host: str) -> str:
    """Build a join operand for the locations of a host. Both arguments are SQL expressions for IDs."""
    return f"""LATERAL (
  SELECT * FROM finding_locations WHERE workspace_id = {workspace} AND asset_id = {host}
  ORDER BY key {AS_LOOKUP})"""


def at_service_sql(host: str, address: str) -> str:
    """Build a join operand for other hosts' locations on an address whose weakness depends on no name."""
    return f"""LATERAL (
  SELECT * FROM finding_locations peer
  WHERE workspace_id = {host}.workspace_id AND address = {address} AND site = {ANY_NAME}
    AND asset_id <> {host}.id AND (SELECT network_id IS NOT DISTINCT FROM {host}.network_id
                                     AND deleted_at IS NULL FROM assets WHERE id = peer.asset_id)
  {AS_LOOKUP})"""


def finding_sql(location: str) -> str:
    """Build a join operand for the finding of the location with this alias."""
    return f"{lookup_sql('vulnerabilities', f'id = {location}.finding_id')}"


def affected_locations_sql(finding: str) -> str:
    """Build a subquery for the locations that a finding names: the open ones, or all once none is open."""
    return f"""(SELECT * FROM finding_locations WHERE finding_id = {finding}.id
  ORDER BY status <> 'open' FETCH FIRST ROW WITH TIES)"""


def affected_sql(finding: str, *, all_hosts: bool = False) -> dict[str, str]:
    """Build SQL expressions for a finding's affected `hosts`, `addresses` and `ports`, and for two counts."""
    limit = "ALL" if all_hosts else MAX_LISTED
    rows = f"FROM {affected_locations_sql(finding)} l"
    return {
        "hosts": f"""ARRAY(SELECT DISTINCT (SELECT value FROM assets h WHERE h.id = l.asset_id) {rows}
  ORDER BY 1 LIMIT {limit})""",
        "host_count": f"(SELECT count(DISTINCT l.asset_id) {rows})",
        "addresses": f"""ARRAY(SELECT host(l.address) {rows} WHERE l.address IS NOT NULL
  GROUP BY l.address ORDER BY l.address LIMIT {limit})""",
        "address_count": f"(SELECT count(DISTINCT l.address) {rows})",
        "ports": f"""CASE WHEN {finding}.url IS NULL THEN array_remove(ARRAY[{finding}.port], NULL)
  ELSE ARRAY(SELECT DISTINCT l.port {rows} WHERE l.port IS NOT NULL ORDER BY 1) END""",
    }


# In the order of triage, to avoid deadlocks.
_LOCK_ROWS: Final = """
SELECT FROM vulnerabilities
WHERE id = ANY (ARRAY(
  SELECT (SELECT finding_id FROM finding_locations WHERE id = wanted) FROM unnest($1::uuid[]) wanted))
ORDER BY workspace_id, fingerprint FOR NO KEY UPDATE
"""


# A name is easier to recognize than an address, and says more than its aliases.
_NAME_RANK: Final = """(SELECT 2 * pg_input_is_valid(value, 'inet')::int + (records ? 'CNAME')::int
  FROM assets WHERE id = l.asset_id)"""

_CHOOSE_HOST: Final = f"""
UPDATE vulnerabilities v SET (asset_id, service_id, url, port) = (
  SELECT l.asset_id, l.service_id, l.url, l.port FROM finding_locations l WHERE l.finding_id = v.id
  ORDER BY l.status <> 'open', {_NAME_RANK}, l.id LIMIT 1)
WHERE v.id = ANY ($1::uuid[]) AND (
  SELECT bool_and(NOT is_own)
    OR v.upgrade IS NULL AND bool_or(l.status = 'open') AND bool_and(NOT is_own OR l.status <> 'open')
    OR v.upgrade IS NULL AND min(rank) FILTER (WHERE l.status = 'open') < min(rank) FILTER (WHERE is_own)
  FROM finding_locations l,
    LATERAL (SELECT l.asset_id = v.asset_id AND (l.port <> v.port) IS NOT TRUE AS is_own,
               {_NAME_RANK} AS rank) own
  WHERE l.finding_id = v.id)
"""


async def choose_hosts(conn: Connection, finding_ids: Collection[UUID]) -> None:
    """Name locked findings after another host or port, if the present one is clear or less telling."""
    if finding_ids:
        await conn.execute(_CHOOSE_HOST, finding_ids)


async def drop_locations(conn: Connection, location_ids: Collection[UUID]) -> None:
    """Delete locations whose findings have others. The caller holds `lock_findings`."""
    if location_ids:
        await conn.execute(_LOCK_ROWS, location_ids)
        statement = "DELETE FROM finding_locations WHERE id = ANY ($1::uuid[]) RETURNING finding_id"
        await choose_hosts(conn, set(await query.fetch_values(conn, statement, location_ids)))


_SHARED_WITH_OTHERS: Final = f"""
SELECT l.id FROM assets a, {of_host_sql("$workspace_id", "a.id")} l
WHERE a.workspace_id = $workspace_id AND (a.id = $owner_id OR a.target_id = $owner_id) AND EXISTS (
  SELECT FROM finding_locations o WHERE o.finding_id = l.finding_id
    AND (SELECT $owner_id NOT IN (id, target_id) FROM assets WHERE id = o.asset_id) {AS_LOOKUP})
"""


async def release_hosts(conn: Connection, workspace_id: UUID, owner_id: UUID) -> None:
    """Leave shared findings to their other hosts before a host or target is deleted.

    `owner_id` is the host, or the `target_id` of the hosts.
    """
    await locks.lock_findings(conn, [workspace_id])
    shared = await query.fetch_values(conn, _SHARED_WITH_OTHERS, workspace_id=workspace_id, owner_id=owner_id)
    await drop_locations(conn, shared)


_PLACES: Final = """unnest($service_ids::uuid[], $asset_ids::uuid[], $addresses::inet[], $sites::text[],
  $owner_ids::uuid[]) AS r (service_id, asset_id, address, site, owner_id)"""

# An exposure keeps its last locations, or it would drop out of its projects' history.
_DROP_EXPOSED: Final = f"""
WITH outdated AS MATERIALIZED (
  SELECT l.id, l.finding_id FROM {_PLACES},
    {lookup_sql("finding_locations", "observed_id = r.service_id")} l, {finding_sql("l")} v
  WHERE (l.address, v.service_id) IS DISTINCT FROM (r.address, r.owner_id))
DELETE FROM finding_locations WHERE workspace_id = $workspace_id AND id = ANY (ARRAY(
  SELECT l.id FROM outdated l WHERE EXISTS (
    SELECT FROM finding_locations WHERE finding_id = l.finding_id AND id NOT IN (SELECT id FROM outdated)
    {AS_LOOKUP})))
"""

_ADD_EXPOSED: Final = f"""
INSERT INTO finding_locations AS l (workspace_id, finding_id, asset_id, service_id, observed_id, address,
                                    port, site, key, first_seen, last_seen)
SELECT $workspace_id, v.id, r.asset_id, r.service_id, r.service_id, r.address, v.port,
  sha256(convert_to(r.site, 'UTF8')), v.fingerprint, v.last_seen, v.last_seen
FROM {_PLACES},
  {lookup_sql("vulnerabilities", "service_id = r.owner_id AND upgrade IS NOT NULL")} v
ON CONFLICT (workspace_id, asset_id, key, address) DO UPDATE SET site = excluded.site
WHERE l.site IS DISTINCT FROM excluded.site
"""

# An unchanged exposure writes nothing here.
_SEE_EXPOSED: Final = f"""
UPDATE finding_locations l
SET status = 'open', status_reason = NULL, ended_at = NULL, missed = 0, rechecked_at = NULL
WHERE id = ANY (ARRAY(
  SELECT l.id FROM unnest($1::uuid[]) wanted, {lookup_sql("finding_locations", "finding_id = wanted")} l,
    {lookup_sql("asset_services", "id = l.service_id")} s
  WHERE l.status_reason IS NOT NULL AND coalesce(l.rechecked_at <= s.last_seen, true)))
"""

type Place = tuple[UUID, UUID, Address | None, str | None, UUID]
"""A service's ID, asset ID, address and site, and the ID of the service that has its exposures."""


async def place_exposures(
    conn: Connection, workspace_id: UUID, places: Collection[Place], matched_ids: Collection[UUID]
) -> None:
    """Make services the locations of their owners' exposures, and of no others.

    The locations of the exposures `matched_ids` open again, unless a scan has missed their service since.
    """
    arrays = query.arrays(places, "service_ids", "asset_ids", "addresses", "sites", "owner_ids")
    for statement in (_ADD_EXPOSED, _DROP_EXPOSED) if places else ():
        await query.execute(conn, statement, workspace_id=workspace_id, **arrays)
    if matched_ids:
        await conn.execute(_SEE_EXPOSED, matched_ids)
