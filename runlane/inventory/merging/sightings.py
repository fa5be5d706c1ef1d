# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The rules that decide which finding a reported weakness belongs to.

A weakness of a service is one finding for all hosts on its address, and follows a name to a new address. A
weakness of a site is one finding for all addresses of its name, and for the hosts and ports that reach the
same site. A dismissed finding is never combined with that of another server.

Source: `docs/concepts/inventory.md`, "Duplicate findings across names and addresses".
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from itertools import chain
from typing import Final
from urllib.parse import urlsplit
from uuid import UUID

from runlane.core.addresses import parse_address
from runlane.core.hosts import normalize_host
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.inventory.findings.conditions import IS_DISMISSED, MANUAL_VALUES
from runlane.inventory.findings.lifecycle import CauseKind, Duplicate
from runlane.inventory.findings.locations import (
    choose_hosts,
    drop_locations,
    finding_sql,
    has_left_sql,
)
from runlane.inventory.findings.transitions import apply_causes
from runlane.inventory.merging.observations import (
    CheckCoverage,
    MergeJob,
    MergeTracker,
    check_coverage,
    columns,
)
from runlane.inventory.merging.subjects import (
    PinnedAsset,
    fetch_runs,
    fetch_sharing_assets,
    fetch_specs,
    find_services,
)
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.checks.model import API_DETECTORS
from runlane.scanning.tools.finding_identity import PER_SITE, identify_path
from runlane.scanning.tools.products import may_receive_name
from runlane.scanning.tools.records import FindingRecord, digest

_ORIGIN: Final = re.compile(r"https?://[^/\s]*")


@dataclass(frozen=True, slots=True)
class CheckJob:
    """A job of a check tool, and what it checked."""

    job: MergeJob
    asset_id: UUID
    host: str
    network_id: UUID | None
    address: str | None
    """None if it is unknown, as in an imported result about a name."""
    coverage: CheckCoverage | None
    run_started_at: datetime
    shared_with: Sequence[UUID]
    """The other hosts on the address, for which this job ran the checks that do not depend on a name."""
    is_site_only: bool
    """Whether another job ran those checks instead."""
    services: Mapping[tuple[UUID, int], Record]
    """Those of `find_services`."""


@dataclass(slots=True)
class Sighting:
    """One job's report of a weakness. `assign_findings` completes it."""

    check: CheckJob
    record: FindingRecord
    places: Sequence[str] = ()
    """The URLs other than the record's that its finding covers."""
    address: str | None = field(init=False)
    site: bytes = field(init=False)
    """Equal for hosts and ports that show this weakness of one site. Empty if it depends on no name."""
    fingerprint: bytes = field(init=False)
    moved_ids: Sequence[UUID] = field(init=False, default=())
    """Other hosts that now have the address, and had this weakness on another."""

    def __post_init__(self) -> None:
        self.address = self.check.address if self.record.port else None
        self.site = _identify_site(self.check, self.record)

    @property
    def asset_ids(self) -> Sequence[UUID]:
        return [self.check.asset_id, *(() if self.site else (*self.check.shared_with, *self.moved_ids))]

    @property
    def site_key(self) -> _SiteKey:
        return self.check.job.workspace_id, self.check.network_id, self.address, self.site

    @property
    def service_key(self) -> _ServiceKey:
        return *self.site_key, self.record.key


type _SiteKey = tuple[UUID, UUID | None, str | None, bytes]
type _ServiceKey = tuple[UUID, UUID | None, str | None, bytes, bytes]


@dataclass(frozen=True, slots=True)
class _Resident:
    """The finding that a server already has."""

    fingerprint: bytes
    is_dismissed: bool = False


@dataclass(frozen=True, slots=True)
class _Location:
    asset_id: UUID
    key: bytes
    fingerprint: bytes
    address: str | None
    site: bytes | None
    last_seen: datetime
    has_left: bool = False
    is_held: bool = False
    """Whether the address has left this host, but another host still has the weakness there."""
    is_held_by_name: bool = False
    """Whether that host is a name, so that the server has not moved with this one."""
    is_dismissed: bool = False
    id: UUID | None = None


async def describe_jobs(
    conn: Connection, jobs: Sequence[MergeJob], assets: Mapping[UUID, PinnedAsset]
) -> dict[UUID, CheckJob]:
    """Return what each job checked, by job ID. Jobs whose asset was deleted are omitted."""
    scanned = [(job, job.asset_id) for job in jobs if job.asset_id and job.asset_id in assets]
    shared: dict[UUID, list[UUID]] = defaultdict(list)
    for row in await fetch_sharing_assets(conn, jobs):
        shared[row["job_id"]].append(row["id"])
    specs, services = await fetch_specs(conn, jobs), await find_services(conn, jobs)
    runs = await fetch_runs(conn, [job.run_id for job in jobs])
    described = {}
    for job, asset_id in scanned:
        asset, spec, coverage = assets[asset_id], specs.get(job.job_id, {}), check_coverage(job.coverage)
        only_address = min(asset.addresses) if len(asset.addresses) == 1 else None
        address = str(spec.get("address") or only_address or job.coverage.get("address"))
        described[job.job_id] = CheckJob(
            job,
            asset_id,
            asset.value,
            asset.network_id,
            normalize_host(address) if parse_address(address) else None,
            coverage if coverage and coverage.host in asset.hosts else None,
            runs[job.run_id]["created_at"],
            shared[job.job_id],
            is_site_only="site_only" in spec,
            services=services,
        )
    return described


def _identify_site(check: CheckJob, record: FindingRecord) -> bytes:
    """Hash what shows that two hosts reach the same site. Without such evidence, hash the host itself."""
    own = digest(str(check.asset_id), record.key.hex())
    if record.port is None:
        return own
    service = check.services.get((check.asset_id, record.port))
    if record.url is None:
        if known := builtin_checks().get(record.check):
            depends_on_name = known.detector in ("tls", "declared")
        else:
            depends_on_name = record.protocol == "tcp" and not (
                service and not may_receive_name(service["service"], is_tls=service["is_tls"])
            )
        if not depends_on_name:
            return b""
        return digest(record.evidence, record.key.hex()) if record.evidence else own
    if not (front := check.coverage and check.coverage.witness.get("/")):
        if service is None or service["status"] is None:
            return own
        front = f"{service['status']} {service['title']}"
    evidence = (record.evidence or "").replace(check.host, "")
    # Many applications have no front page, so two ports need a title, an ETag or an API in common.
    rule = known.http if (known := builtin_checks().get(record.check)) else None
    describes_api = rule is not None and rule.detector in API_DETECTORS
    port = "" if record.etag or describes_api or (service and service["title"]) else record.port
    path = identify_path(urlsplit(record.url).path, record.tags)
    weakness = (record.check, path, record.discriminator or "", port)
    if PER_SITE in record.tags:  # The discriminator has the value, in whichever file each host has found it.
        return digest(_ORIGIN.sub("", front), *weakness)
    return digest(_ORIGIN.sub("", f"{front} {evidence}"), record.etag or "", *weakness)


_OF_HOSTS: Final = f"""
SELECT l.id, l.asset_id, l.key, host(l.address) AS address, l.site, l.last_seen, found.has_left,
  v.fingerprint, v.{IS_DISMISSED} AS is_dismissed, held.*
FROM unnest($1::uuid[], $2::uuid[], $3::bytea[]) AS k (workspace_id, asset_id, key),
  {lookup_sql("finding_locations", "(workspace_id, asset_id, key) = (k.workspace_id, k.asset_id, k.key)")} l,
  {finding_sql("l")} v,
  LATERAL (SELECT {has_left_sql("l.address", "a")} AS has_left
           FROM assets a WHERE id = l.asset_id {AS_LOOKUP}) found,
  LATERAL (
    SELECT count(*) > 0 AS is_held,
      bool_or(o.address = l.address AND NOT pg_input_is_valid(h.value, 'inet')) IS TRUE AS is_held_by_name
    FROM {lookup_sql("finding_locations", "finding_id = l.finding_id AND found.has_left")} o,
      {lookup_sql("assets", "id = o.asset_id")} h
    WHERE o.status = 'open' AND NOT {has_left_sql("o.address", "h")}
      AND NOT EXISTS (SELECT FROM asset_services WHERE id = o.service_id AND missed > 0)) held
ORDER BY l.last_seen DESC, l.address
"""

_NAMES: Final = """FROM finding_locations o WHERE finding_id = l.finding_id
  AND (SELECT NOT pg_input_is_valid(value, 'inet') FROM assets WHERE id = o.asset_id)"""

# A finding has departed from an address if it has names, and all of them now point elsewhere.
# A site identifies its weakness without the key, which has the port.
_OF_SERVICES: Final = f"""
SELECT k.number, v.fingerprint, v.{IS_DISMISSED},
  EXISTS (SELECT {_NAMES} {AS_LOOKUP}) AND NOT EXISTS (
    SELECT {_NAMES}
      AND EXISTS (SELECT FROM asset_addresses WHERE asset_id = o.asset_id AND address = l.address)
    {AS_LOOKUP}) AS has_departed
FROM unnest($1::uuid[], $2::uuid[], $3::text[], $4::bytea[], $5::bytea[])
    WITH ORDINALITY AS k (workspace_id, network_id, address, site, key, number),
  LATERAL (SELECT * FROM finding_locations l
           WHERE (workspace_id, address, site) = (k.workspace_id, k.address::inet, k.site)
             AND (key = k.key OR site <> '')
             AND (SELECT network_id IS NOT DISTINCT FROM k.network_id AND deleted_at IS NULL FROM assets
                  WHERE id = l.asset_id)
           ORDER BY key <> k.key, last_seen DESC LIMIT 1) l,
  {finding_sql("l")} v
"""

# A site that was deployed anew has another ETag, so its front page is enough here. A name that keeps its
# weak address has not moved, and only its own checks can show whether another name is the same site.
_MOVED_HOSTS: Final = f"""
SELECT k.number, array_agg(d.asset_id ORDER BY l.site <> k.site, d.asset_id)
FROM unnest($1::uuid[], $2::uuid[], $3::text[], $4::bytea[], $5::bytea[], $6::text[], $7::boolean[])
    WITH ORDINALITY AS k (workspace_id, network_id, address, site, key, front, is_default_site, number),
  {lookup_sql("asset_addresses", "workspace_id = k.workspace_id AND address = k.address::inet")} d,
  LATERAL (SELECT site FROM finding_locations l
           WHERE (workspace_id, asset_id, key) = (k.workspace_id, d.asset_id, k.key) AND address <> d.address
             AND (site = k.site OR witness ->> '/' = k.front)
             AND (k.is_default_site OR NOT EXISTS (
               SELECT FROM asset_addresses WHERE asset_id = d.asset_id AND address = l.address {AS_LOOKUP}))
           LIMIT 1) l
WHERE (SELECT network_id IS NOT DISTINCT FROM k.network_id AND deleted_at IS NULL FROM assets
       WHERE id = d.asset_id)
GROUP BY 1
"""

# An alias can be scanned before the inventory knows that its canonical name has moved.
_CANONICAL_NAMES: Final = f"""
WITH RECURSIVE chain AS (
  SELECT a.id AS alias_id, a.id, a.workspace_id, a.network_id, a.records, 0 AS hops
  FROM unnest($1::uuid[]) wanted, {lookup_sql("assets", "id = wanted")} a
  UNION ALL
  SELECT c.alias_id, a.id, a.workspace_id, a.network_id, a.records, c.hops + 1 FROM chain c, LATERAL (
    SELECT * FROM assets WHERE workspace_id = c.workspace_id
      AND path = runlane_path(c.network_id, lower(rtrim(c.records -> 'CNAME' ->> 0, '.'))) {AS_LOOKUP}) a
  WHERE c.records ? 'CNAME' AND c.hops < 8
)
SELECT DISTINCT ON (alias_id) alias_id, id FROM chain WHERE hops > 0 ORDER BY alias_id, hops DESC
"""

_DROP_DEPARTED: Final = """
DELETE FROM finding_locations l
WHERE (workspace_id, address, site, key) = ($1, $2::text::inet, $3, $4)
  AND finding_id = (SELECT id FROM vulnerabilities WHERE workspace_id = $1 AND fingerprint = $5
                    FOR NO KEY UPDATE)
  AND (SELECT pg_input_is_valid(value, 'inet') FROM assets WHERE id = l.asset_id)
RETURNING finding_id
"""


async def _find_at_addresses(conn: Connection, sightings: Sequence[Sighting]) -> dict[_ServiceKey, _Resident]:
    """Return the findings at the sightings' addresses, and set `Sighting.moved_ids`.

    Suppose that `a` has moved away from an address, and `b` has taken it over. Then the address joins the
    finding of `b`, and leaves that of `a`.
    """
    fronts = {s.service_key: s.check.coverage and s.check.coverage.witness.get("/") for s in sightings}
    services = list(fronts)
    rows = await conn.fetch(_OF_SERVICES, *columns(services))
    found = {services[row[0] - 1]: _Resident(*row[1:3]) for row in rows}
    settled = {services[row[0] - 1] for row in rows if not row["has_departed"]}
    if not (vacant := [key for key in services if key not in settled]):
        return found
    default_sites = {each.service_key for each in sightings if each.site and parse_address(each.check.host)}
    wanted = [(*key, fronts[key], key in default_sites) for key in vacant]
    rows = await conn.fetch(_MOVED_HOSTS, *columns(wanted))
    moved = {vacant[number - 1]: asset_ids for number, asset_ids in rows}
    for key in moved.keys() & found.keys():
        dropped = await query.fetch_values(conn, _DROP_DEPARTED, key[0], *key[2:], found.pop(key).fingerprint)
        await choose_hosts(conn, dropped)
    for each in sightings:
        own = set(each.asset_ids)
        each.moved_ids = [other for other in moved.get(each.service_key, ()) if other not in own]
    return found


async def assign_findings(conn: Connection, sightings: Sequence[Sighting], tracker: MergeTracker) -> None:
    """Give each sighting the fingerprint of its finding. Combine the findings that turn out to be one."""
    index = await _load_index(conn, sightings)
    released: set[UUID] = set()
    for each in sorted(sightings, key=lambda each: (each.check.job.observed_at, each.check.job.job_id)):
        if each.address is None:
            each.address = index.find_last_address(each)
        linked = index.find_linked(each)
        if len(existing := linked & index.stored) > 1:
            each.fingerprint = await combine_findings(conn, each.check.job, existing, tracker)
        else:
            each.fingerprint = min(existing or linked, default=index.make_fingerprint(each))
        index.redirect(linked, each.fingerprint)
        index.add(each)
        released |= index.find_released(each)
    await drop_locations(conn, released)
    for each in sightings:
        each.fingerprint = index.follow(each.fingerprint)


class _FindingIndex:
    """The findings that some sightings may belong to: the stored ones, and those of the sightings so far."""

    def __init__(
        self,
        by_service: dict[_ServiceKey, _Resident],
        locations: Sequence[_Location],
        canonical_ids: Mapping[UUID, UUID],
    ) -> None:
        found: list[_Resident | _Location] = [*by_service.values(), *locations]
        self.stored = frozenset(each.fingerprint for each in found)
        self._dismissed = frozenset(each.fingerprint for each in found if each.is_dismissed)
        self._canonical_ids = canonical_ids
        self._by_service = by_service
        self._by_site: dict[_SiteKey, _Resident] = {}
        self._by_host: dict[tuple[UUID, bytes], list[_Location]] = defaultdict(list)
        for location in locations:
            self._by_host[location.asset_id, location.key].append(location)
        self._successors: dict[bytes, bytes] = {}

    def follow(self, fingerprint: bytes) -> bytes:
        """Return the fingerprint of the finding that has absorbed this one, or else the same."""
        while fingerprint in self._successors:
            fingerprint = self._successors[fingerprint]
        return fingerprint

    def find_last_address(self, sighting: Sighting) -> str | None:
        """Return the address at which the sighting's host last had the weakness."""
        locations = self._by_host[sighting.check.asset_id, sighting.record.key]
        return locations[0].address if locations else None

    def find_linked(self, sighting: Sighting) -> set[bytes]:
        """Return the fingerprints of the findings that are about the same weakness."""
        known = self._list_locations(sighting)
        resident = self._by_service.get(sighting.service_key) or self._by_site.get(sighting.site_key)
        linked = _link(sighting, known, resident)
        if not linked and not any(known) and sighting.address:
            linked = self._link_related_host(sighting)
        return set(map(self.follow, linked))

    def make_fingerprint(self, sighting: Sighting) -> bytes:
        """Return the fingerprint for a sighting that is linked to no finding."""
        is_new_site = sighting.site and not any(self._list_locations(sighting))
        address = "" if is_new_site else sighting.address
        place = (sighting.check.network_id, sighting.check.asset_id, sighting.record.key.hex(), address)
        return self.follow(digest(*map(str, place)))

    def redirect(self, fingerprints: set[bytes], successor: bytes) -> None:
        """Record that these findings have become one."""
        self._successors |= dict.fromkeys(fingerprints - {successor}, successor)

    def add(self, sighting: Sighting) -> None:
        """Let later sightings find this one's finding by its hosts, its service and its site."""
        key = sighting.record.key
        for asset_id in sighting.asset_ids:
            locations = self._by_host[asset_id, key]
            if all(each.address != sighting.address for each in locations):
                seen = (sighting.address, sighting.site, sighting.check.job.observed_at)
                locations.append(_Location(asset_id, key, sighting.fingerprint, *seen))
        if sighting.address is not None:
            resident = _Resident(sighting.fingerprint, sighting.fingerprint in self._dismissed)
            self._by_service[sighting.service_key] = resident
            if sighting.site:
                self._by_site[sighting.site_key] = resident

    def find_released(self, sighting: Sighting) -> set[UUID]:
        """Return the IDs of its hosts' former locations whose finding stays behind with another host."""
        return {
            each.id
            for each in chain.from_iterable(self._list_locations(sighting))
            if each.id and each.is_held and self.follow(each.fingerprint) != sighting.fingerprint
        }

    def _list_locations(self, sighting: Sighting) -> list[list[_Location]]:
        """Return the locations of the weakness, as one list for each of the sighting's hosts."""
        return [self._by_host[asset_id, sighting.record.key] for asset_id in sighting.asset_ids]

    def _link_related_host(self, sighting: Sighting) -> list[bytes]:
        """Return at most one finding: of a host that has moved to the address, or of the canonical name."""
        key = sighting.record.key
        related = [each for asset_id in sighting.moved_ids for each in self._by_host[asset_id, key]]
        if not related and (canonical_id := self._canonical_ids.get(sighting.check.asset_id)):
            related = [each for each in self._by_host[canonical_id, key] if each.site == sighting.site]
        return [each.fingerprint for each in related if _may_follow(each, None)][:1]


async def _load_index(conn: Connection, sightings: Sequence[Sighting]) -> _FindingIndex:
    by_service = await _find_at_addresses(conn, sightings)
    rows = await conn.fetch(_CANONICAL_NAMES, list({each.check.asset_id for each in sightings}))
    canonical_ids = {row["alias_id"]: row["id"] for row in rows}
    hosts = {
        (each.check.job.workspace_id, asset_id, each.record.key)
        for each in sightings
        for asset_id in (*each.asset_ids, *each.moved_ids, canonical_ids.get(each.check.asset_id))
        if asset_id is not None
    }
    locations = await query.fetch_all(conn, _OF_HOSTS, _Location, *columns(list(hosts)))
    return _FindingIndex(by_service, locations, canonical_ids)


def _link(sighting: Sighting, by_host: Sequence[list[_Location]], resident: _Resident | None) -> list[bytes]:
    """Return the fingerprints of the findings that are about the same weakness as a sighting."""
    if here := [e for locations in by_host for e in locations if e.address == sighting.address]:
        # Another tool may have reported it first, with evidence that did not show the site to be the same.
        if resident and sighting.site and not (resident.is_dismissed or any(e.is_dismissed for e in here)):
            return [resident.fingerprint, *(each.fingerprint for each in here)]
        return [each.fingerprint for each in here]
    by_host = [[each for each in locations if _may_follow(each, resident)] for locations in by_host]
    known = [each for locations in by_host for each in locations]
    linked = [resident.fingerprint] if resident else []
    if sighting.site:
        return linked + [each.fingerprint for each in known]
    # The service takes over one finding from the former addresses of each of its names.
    taken = {
        each.fingerprint
        for each in known
        if not each.has_left or each.last_seen >= sighting.check.run_started_at
    }
    for locations in by_host:
        free = (
            each for each in locations if each.fingerprint not in taken and not (resident and each.is_held)
        )
        linked += [each.fingerprint for each in free][:1]
    return linked


def _may_follow(former: _Location, resident: _Resident | None) -> bool:
    """Return whether the finding at a host's other address may continue on a server.

    If it does, and nobody has judged that server, `lifecycle` reopens a dismissed finding.
    """
    if resident:
        return not (former.is_held_by_name or former.is_dismissed or resident.is_dismissed)
    return not (former.is_held_by_name and former.is_dismissed)


# An open finding stays rather than a dismissed one, and then the one that people have worked on.
# The run may have seen the others already, and must not list them as copies.
_COMBINE: Final = f"""
WITH ranked AS MATERIALIZED (
  SELECT id, fingerprint, first_value(id) OVER (
    ORDER BY id IS DISTINCT FROM $4::uuid, ended_at IS NOT NULL,
      {IS_DISMISSED}, {MANUAL_VALUES} = 0, id) AS kept_id
  FROM (SELECT * FROM vulnerabilities WHERE workspace_id = $1 AND fingerprint = ANY ($2)
        ORDER BY fingerprint FOR NO KEY UPDATE) v
), moved AS (
  UPDATE finding_locations SET (finding_id, observed_id) = (SELECT kept_id, kept_id FROM ranked LIMIT 1)
  WHERE finding_id = ANY (ARRAY(SELECT id FROM ranked WHERE id <> kept_id))
), unlisted AS (
  DELETE FROM run_observations
  WHERE run_id = $3 AND entry_id = ANY (ARRAY(SELECT id FROM ranked WHERE id <> kept_id))
)
SELECT id, fingerprint FROM ranked ORDER BY id <> kept_id
"""


async def combine_findings(
    conn: Connection,
    job: MergeJob,
    fingerprints: set[bytes],
    tracker: MergeTracker,
    kept_id: UUID | None = None,
) -> bytes:
    """Give one of these findings the locations of the others, close them, and return its fingerprint."""
    kept, *others = await conn.fetch(_COMBINE, job.workspace_id, fingerprints, job.run_id, kept_id)
    reason = f"It is the same weakness as finding {kept['id']}."
    causes = [Duplicate(e["id"], CauseKind.MOVE, job.observed_at, reason, run_id=job.run_id) for e in others]
    await apply_causes(conn, causes, tracker.add_events)
    return bytes(kept["fingerprint"])
