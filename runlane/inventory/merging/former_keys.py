# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The adoption of the findings that 0.1.0 stored with a build's hash in their key.

It happens when a scan next sees the weakness. A migration would miss what older processes write after it, and
could not close the tickets of the copies.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final
from urllib.parse import urlsplit
from uuid import UUID

from sqlalchemy import update

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import finding_locations
from runlane.inventory.findings.locations import drop_locations, finding_sql, of_host_sql
from runlane.inventory.findings.triage import IS_DISMISSED
from runlane.inventory.merging.observations import MergeTracker, columns
from runlane.inventory.merging.sightings import Sighting, combine_findings
from runlane.scanning.tools.build_hashes import mask_build_hash
from runlane.scanning.tools.records import digest


@dataclass(frozen=True, slots=True)
class _Location:
    id: UUID
    asset_id: UUID
    address: str | None
    port: int
    url: str
    key: bytes
    first_seen: datetime
    last_seen: datetime
    finding_id: UUID
    fingerprint: bytes
    check_id: str
    discriminator: str | None
    is_dismissed: bool

    @property
    def current_key(self) -> bytes:
        path = mask_build_hash(urlsplit(self.url).path)
        return digest(self.check_id, self.port, path, self.discriminator or "")


_AT_URLS: Final = f"""
SELECT l.id, l.asset_id, host(l.address) AS address, l.port, l.url, l.key, l.first_seen, l.last_seen,
  l.finding_id, v.fingerprint, v.check_id, v.discriminator, v.{IS_DISMISSED} AS is_dismissed
FROM unnest($1::uuid[], $2::uuid[]) AS h (workspace_id, id),
  {of_host_sql("h.workspace_id", "h.id")} l, {finding_sql("l")} v
WHERE l.url IS NOT NULL AND l.port IS NOT NULL
ORDER BY l.last_seen DESC, l.id
"""


async def adopt_former_keys(conn: Connection, sightings: Sequence[Sighting], tracker: MergeTracker) -> None:
    """Give the stored locations of these weaknesses their current key, and combine each server's findings."""
    wanted = {(each.check.asset_id, each.record.key): each.check.job for each in sightings if _has_hash(each)}
    hosts = list({(job.workspace_id, asset_id) for (asset_id, _), job in wanted.items()})
    is_outdated = bool(hosts)
    while is_outdated:
        is_outdated = False
        groups = defaultdict(list)
        for location in await query.fetch_all(conn, _AT_URLS, _Location, *columns(hosts)):
            groups[location.asset_id, location.current_key, location.address].append(location)
        for (asset_id, key, _), builds in groups.items():
            job = wanted.get((asset_id, key))
            if job is None or all(each.key == key for each in builds):
                continue
            fingerprints = {each.fingerprint for each in builds}
            if len(fingerprints) > 1:
                await combine_findings(conn, job, fingerprints, tracker, _find_judged(builds))
                is_outdated = True  # That has moved the locations of other groups too.
            await drop_locations(conn, [each.id for each in builds[1:]])
            latest = update(finding_locations).filter_by(workspace_id=job.workspace_id, id=builds[0].id)
            await query.execute(conn, latest.values(key=key))
            if is_outdated:
                break


def _has_hash(sighting: Sighting) -> bool:
    path = urlsplit(sighting.record.url or "").path
    return mask_build_hash(path) != path


def _find_judged(builds: Sequence[_Location]) -> UUID | None:
    """Return a dismissed finding of which the others are copies. One that appeared beside it is no copy."""
    unjudged = {each.first_seen for each in builds if not each.is_dismissed}
    judged = (each for each in builds if each.is_dismissed and each.first_seen not in unjudged)
    return next((each.finding_id for each in judged), None)
