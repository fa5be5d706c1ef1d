# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The locations of findings, and the status that a finding gets from them.

A location is one host on one of its addresses. Scans give evidence about locations. A finding is open while
any of its locations is, and resolved only when all of them are.

Findings are shared across targets, so whoever changes locations holds `lock_findings` and then locks the
findings' rows.

Source: `docs/adr/0040-share-findings-between-names-and-addresses.md`.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Final
from uuid import UUID

from runlane.bridge.events import Envelope
from runlane.core.addresses import Address
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.inventory import events
from runlane.inventory.observations import MISSES_TO_CLOSE
from runlane.inventory.upserts import to_json
from runlane.scanning.tools.records import RecordSeverity

MAX_LISTED: Final = 100
"""The hosts or addresses that a finding or service names, unless it is read with `all_hosts`."""

ANY_NAME: Final = r"'\x'::bytea"
"""SQL for the `site` of a location whose weakness does not depend on the host's name."""


class LocationStatus(StrEnum):
    OPEN = "open"
    UNREACHABLE = "unreachable"
    RESOLVED = "resolved"


@dataclass(frozen=True, slots=True)
class Evidence:
    """What one scan learned about a location at which it did not see the weakness."""

    workspace_id: UUID
    location_id: UUID
    run_id: UUID
    at: datetime
    status: LocationStatus | None
    """`open` if the service answered but proved nothing, and None if it did not answer."""
    reason: str | None
    is_final: bool = False
    """Whether the status changes at once, instead of after `MISSES_TO_CLOSE` runs."""


@dataclass(slots=True)
class _State:
    id: UUID
    finding_id: UUID
    status: str
    status_reason: str | None
    last_seen: datetime
    missed: int
    missed_at: datetime | None
    rechecked_at: datetime | None
    ended_at: datetime | None

    def add(self, evidence: Evidence, run_started_at: datetime) -> None:
        if evidence.status is LocationStatus.OPEN:
            if self.status == LocationStatus.UNREACHABLE and self.ended_at and self.ended_at < evidence.at:
                self.status, self.ended_at = LocationStatus.OPEN, None
        elif evidence.status is not None:
            # Several jobs of one run can check the same service under different names.
            if evidence.is_final or self.missed_at is None or self.missed_at < run_started_at:
                self.missed += MISSES_TO_CLOSE if evidence.is_final else 1
                self.missed_at = evidence.at
            if self.missed >= MISSES_TO_CLOSE and self.status not in (
                evidence.status,
                LocationStatus.RESOLVED,
            ):
                self.status, self.ended_at = evidence.status, evidence.at
        if evidence.status is not None or self.status != LocationStatus.UNREACHABLE:
            self.status_reason = evidence.reason
        self.rechecked_at = max(self.rechecked_at or evidence.at, evidence.at)


def has_left_sql(address: str, host: str) -> str:
    """Build the SQL condition that `address` is not known to be an address of the asset with alias `host`.

    An alias stores no addresses, so it has those on which its latest port scans found open ports.
    """
    return f"""(CASE WHEN {host}.addresses <> '{{}}' THEN {address} = ANY ({host}.addresses) ELSE EXISTS (
  SELECT FROM ports own WHERE own.workspace_id = {host}.workspace_id AND own.asset_id = {host}.id
    AND own.address = {address} AND own.missed = 0 AND own.closed_at IS NULL {AS_LOOKUP}) END IS NOT TRUE)"""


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
    """Build SQL expressions for a finding's affected `hosts` and `addresses`, and for their counts."""
    limit = "ALL" if all_hosts else MAX_LISTED
    rows = f"FROM {affected_locations_sql(finding)} l"
    return {
        "hosts": f"""ARRAY(SELECT DISTINCT (SELECT value FROM assets h WHERE h.id = l.asset_id) {rows}
  ORDER BY 1 LIMIT {limit})""",
        "host_count": f"(SELECT count(DISTINCT l.asset_id) {rows})",
        "addresses": f"""ARRAY(SELECT host(l.address) {rows} WHERE l.address IS NOT NULL
  GROUP BY l.address ORDER BY l.address LIMIT {limit})""",
        "address_count": f"(SELECT count(DISTINCT l.address) {rows})",
    }


# In the order of triage, to avoid deadlocks.
_LOCK_ROWS: Final = """
SELECT FROM vulnerabilities
WHERE id = ANY (ARRAY(
  SELECT (SELECT finding_id FROM finding_locations WHERE id = wanted) FROM unnest($1::uuid[]) wanted))
ORDER BY workspace_id, fingerprint FOR NO KEY UPDATE
"""

_STATES: Final = f"""
SELECT l.* FROM unnest($1::uuid[]) wanted,
  {lookup_sql("finding_locations", "id = wanted")} l
"""

_SAVE: Final = """
UPDATE finding_locations l
SET (status, status_reason, missed, missed_at, rechecked_at, ended_at)
  = (r.status, r.status_reason, r.missed, r.missed_at, r.rechecked_at, r.ended_at)
FROM json_populate_recordset(NULL::finding_locations, $1::text::json) r
WHERE l.id = r.id AND l.id = ANY ($2::uuid[])
"""


async def get_run_starts(conn: Connection, run_ids: Collection[UUID]) -> dict[UUID, datetime]:
    rows = await conn.fetch("SELECT id, created_at FROM job_histories WHERE id = ANY ($1)", set(run_ids))
    return {row["id"]: row["created_at"] for row in rows}


async def apply_evidence(conn: Connection, evidence: Sequence[Evidence]) -> list[Envelope]:
    """Update locations and their findings, and return the events about the findings whose status changed.

    Evidence that is older than a location's latest sighting is ignored.
    """
    if not evidence:
        return []
    await locks.lock_findings(conn, [each.workspace_id for each in evidence])
    ids = list({each.location_id for each in evidence})
    await conn.execute(_LOCK_ROWS, ids)
    states = {state.id: state for state in await query.fetch_all(conn, _STATES, _State, ids)}
    starts = await get_run_starts(conn, [each.run_id for each in evidence])
    runs = {}
    for each in sorted(evidence, key=lambda each: each.at):
        if (state := states.get(each.location_id)) and state.last_seen < each.at:
            state.add(each, starts[each.run_id])
            runs[state.finding_id] = (each.run_id, each.at)
    await conn.execute(_SAVE, to_json(list(states.values())), ids)
    await choose_hosts(conn, list(runs))
    return await settle(conn, runs)


# The leading location is the least settled one. A name that has gone does not hide the fix that another name
# of the same address shows. Accepted, false positive and manually ended findings keep their status.
_SETTLE: Final = f"""
WITH settled AS MATERIALIZED (
  SELECT v.id, lead.status_reason, lead.missed, every.*, CASE
      WHEN v.status IN ('open', 'confirmed') AND lead.status = 'open' THEN v.status
      WHEN v.status IN ('open', 'confirmed', 'unreachable') THEN lead.status
      WHEN v.status = 'resolved' AND v.triage IS NULL AND lead.status = 'open' THEN 'open'
      ELSE v.status END AS status
  FROM unnest($1::uuid[]) wanted,
    {lookup_sql("vulnerabilities", "id = wanted")} v,
    LATERAL (SELECT max(ended_at) AS ended_at, max(rechecked_at) AS rechecked_at,
               array_agg(address) FILTER (WHERE status = 'resolved') AS clear
             FROM finding_locations WHERE finding_id = v.id) every,
    LATERAL (SELECT * FROM finding_locations WHERE finding_id = v.id
             ORDER BY status <> 'open',
               status <> 'open' AND (status = 'resolved' OR address = ANY (every.clear)) IS TRUE,
               status <> 'resolved', missed, status_reason NULLS FIRST LIMIT 1) lead
), updated AS (
  UPDATE vulnerabilities v
  SET status = s.status, status_reason = s.status_reason, missed = s.missed,
      rechecked_at = GREATEST(v.rechecked_at, s.rechecked_at),
      triage = CASE WHEN s.status = v.status THEN v.triage END,
      resolved_at = CASE WHEN s.status = 'resolved' THEN coalesce(v.resolved_at, s.ended_at) END,
      unreachable_at = CASE WHEN s.status = 'unreachable' THEN coalesce(v.unreachable_at, s.ended_at) END
  FROM settled s
  WHERE v.id = s.id AND v.id = ANY ($1) AND (v.status, v.status_reason, v.missed, v.rechecked_at)
    IS DISTINCT FROM (s.status, s.status_reason, s.missed, GREATEST(v.rechecked_at, s.rechecked_at))
  RETURNING v.workspace_id, v.id, v.asset_id, v.check_id, v.effective_severity AS severity, v.status,
            old.status AS before
)
SELECT * FROM updated WHERE status <> before
"""


async def settle(conn: Connection, runs: Mapping[UUID, tuple[UUID, datetime]]) -> list[Envelope]:
    """Give locked findings the status of their locations. `runs` has the cause and its time by finding ID."""
    changes = []
    for row in await conn.fetch(_SETTLE, list(runs)) if runs else ():
        run_id, at = runs[row["id"]]
        change = events.FindingChange(
            row["workspace_id"],
            row["id"],
            row["asset_id"],
            row["check_id"],
            RecordSeverity(row["severity"]),
            at,
        )
        changes.append(events.vulnerability_changed(change, run_id, row["before"], row["status"]))
    return changes


# A name is easier to recognize than an address.
_CHOOSE_HOST: Final = """
UPDATE vulnerabilities v SET (asset_id, service_id, url) = (
  SELECT l.asset_id, l.service_id, l.url FROM finding_locations l WHERE l.finding_id = v.id
  ORDER BY l.status <> 'open', (SELECT pg_input_is_valid(value, 'inet') FROM assets WHERE id = l.asset_id),
    l.id LIMIT 1)
WHERE v.id = ANY ($1::uuid[]) AND (
  SELECT bool_and(l.asset_id <> v.asset_id)
    OR bool_or(l.status = 'open') AND bool_and(l.asset_id <> v.asset_id OR l.status <> 'open')
  FROM finding_locations l WHERE l.finding_id = v.id)
"""


async def choose_hosts(conn: Connection, finding_ids: Collection[UUID]) -> None:
    """Name locked findings after another of their hosts, if the present one no longer has the weakness."""
    if finding_ids:
        await conn.execute(_CHOOSE_HOST, finding_ids)


_RESTART: Final = """
UPDATE finding_locations l
SET missed = 0, missed_at = NULL, status = 'open', status_reason = NULL, ended_at = NULL
WHERE finding_id = ANY ($1::uuid[]) AND (missed > 0 OR status_reason IS NOT NULL) AND (
  status = 'open'
  OR NOT EXISTS (SELECT FROM finding_locations WHERE finding_id = l.finding_id AND status = 'open'))
"""


async def discard_evidence(conn: Connection, finding_ids: Collection[UUID]) -> None:
    """Make scans prove anew that locked findings have ended, because a person has set their status."""
    await conn.execute(_RESTART, finding_ids)


_SHARED_WITH_OTHERS: Final = f"""
SELECT l.id, l.finding_id FROM assets a, {of_host_sql("$workspace_id", "a.id")} l
WHERE a.workspace_id = $workspace_id AND (a.id = $owner_id OR a.target_id = $owner_id) AND EXISTS (
  SELECT FROM finding_locations o WHERE o.finding_id = l.finding_id
    AND (SELECT $owner_id NOT IN (id, target_id) FROM assets WHERE id = o.asset_id) {AS_LOOKUP})
"""


async def release_hosts(conn: Connection, workspace_id: UUID, owner_id: UUID) -> None:
    """Leave shared findings to their other hosts before a host or target is deleted.

    `owner_id` is the host, or the `target_id` of the hosts.
    """
    await locks.lock_findings(conn, [workspace_id])
    if rows := await query.fetch_records(
        conn, _SHARED_WITH_OTHERS, workspace_id=workspace_id, owner_id=owner_id
    ):
        ids = [row["id"] for row in rows]
        await conn.execute(_LOCK_ROWS, ids)
        await conn.execute("DELETE FROM finding_locations WHERE id = ANY ($1::uuid[])", ids)
        await choose_hosts(conn, {row["finding_id"] for row in rows})


_PLACES: Final = """unnest($service_ids::uuid[], $asset_ids::uuid[], $addresses::inet[], $owner_ids::uuid[])
  AS r (service_id, asset_id, address, owner_id)"""

_DROP_EXPOSED: Final = f"""
DELETE FROM finding_locations WHERE workspace_id = $workspace_id AND id = ANY (ARRAY(
  SELECT l.id FROM {_PLACES},
    {lookup_sql("finding_locations", "observed_id = r.service_id")} l,
    {finding_sql("l")} v
  WHERE (l.address, v.service_id) IS DISTINCT FROM (r.address, r.owner_id)))
"""

_ADD_EXPOSED: Final = f"""
INSERT INTO finding_locations (workspace_id, finding_id, asset_id, service_id, observed_id, address, key,
                               first_seen, last_seen)
SELECT $workspace_id, v.id, r.asset_id, r.service_id, r.service_id, r.address, v.fingerprint, v.last_seen,
  v.last_seen
FROM {_PLACES},
  {lookup_sql("vulnerabilities", "service_id = r.owner_id AND verdict IS NOT NULL")} v
ON CONFLICT DO NOTHING
"""


async def place_exposures(
    conn: Connection, workspace_id: UUID, places: Collection[tuple[UUID, UUID, Address | None, UUID]]
) -> None:
    """Make services the locations of their owners' exposures, and of no others.

    Each place is a service's ID, asset ID and address, and the ID of the service that has its exposures.
    Matching decides an exposure's status, so these locations stay open.
    """
    arrays = query.arrays(places, "service_ids", "asset_ids", "addresses", "owner_ids")
    for statement in (_DROP_EXPOSED, _ADD_EXPOSED) if places else ():
        await query.execute(conn, statement, workspace_id=workspace_id, **arrays)
