# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The adoption of findings that were stored under the key of a single file.

A stored key can contain a build's hash, or a secret's file. A file also has a key of its own until a scan
finds its folder's listing, or if another tool reports it. A token that the site keeps renewing has the key of
its previous value.

Adoption happens when a scan next sees the weakness. Only that scan shows what such a finding is about, and a
migration could not close the tickets of the copies.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final
from urllib.parse import urlsplit
from uuid import UUID

from sqlalchemy import update

from runlane.core.redaction.scrub import scrub_text
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import lookup_sql
from runlane.db.tables import finding_locations
from runlane.inventory.findings.conditions import IS_DISMISSED
from runlane.inventory.findings.lifecycle import CauseKind, Unjudged
from runlane.inventory.findings.locations import drop_locations, finding_sql, of_host_sql
from runlane.inventory.findings.transitions import apply_causes
from runlane.inventory.merging.observations import MergeTracker, columns
from runlane.inventory.merging.sightings import Sighting, combine_findings
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.finding_identity import (
    CHANGING_VALUE,
    PER_FOLDER,
    PER_SITE,
    TOKEN_CHECKS,
    find_token_start,
    identify_path,
)
from runlane.scanning.tools.records import digest

_UNKNOWN_VALUE: Final = (
    "Each secret is now a finding of its own, and the earlier evidence does not show whether this is the "
    "value that was dismissed. Dismiss it again if it is."
)
_MORE_FILES: Final = (
    "It now stands for all such files in the listed folder, and not all of them were dismissed."
)

type _Subject = tuple[UUID, str, int | None]
"""A host's ID, a check and a port."""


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
    has_ended: bool
    site: bytes | None
    tool_id: str | None
    tags: list[str]
    evidence: str | None
    matched_urls: list[str]
    contents: list[str] | None

    @property
    def subject(self) -> _Subject:
        return self.asset_id, self.check_id, self.port

    def make_key(self, tags: Sequence[str]) -> bytes:
        return digest(self.check_id, self.port, _identify(self.url, tags), self.discriminator or "")

    @property
    def has_value_key(self) -> bool:
        return PER_SITE in self.tags and self.key == self.make_key([PER_SITE])


_AT_URLS: Final = f"""
SELECT l.id, l.asset_id, host(l.address) AS address, l.port, l.url, l.key, l.first_seen, l.last_seen,
  l.finding_id, v.fingerprint, v.check_id, v.discriminator, v.{IS_DISMISSED} AS is_dismissed,
  v.ended_at IS NOT NULL AS has_ended, l.site, l.tool_id, l.contents, v.tags, v.evidence,
  jsonb_path_query_array(v.matches, '$[*].matched_at') AS matched_urls
FROM unnest($1::uuid[], $2::uuid[]) AS h (workspace_id, id),
  {of_host_sql("h.workspace_id", "h.id")} l, {finding_sql("l")} v
WHERE l.url IS NOT NULL AND l.port IS NOT NULL
ORDER BY l.last_seen DESC, l.id
"""

_WITH_FOLDER_KEY: Final = f"""
SELECT l.asset_id FROM unnest($1::uuid[], $2::uuid[], $3::bytea[]) AS k (workspace_id, asset_id, key),
  {lookup_sql("finding_locations", "(workspace_id, asset_id, key) = (k.workspace_id, k.asset_id, k.key)")} l
"""


async def join_wider_findings(conn: Connection, sightings: Sequence[Sighting]) -> list[Sighting]:
    """Give each sighting of a single file the identity of the folder's or secret's finding that has the file.

    A listing that is turned off thus fixes none of its files, and a program's report opens no second ticket.
    """
    files = [each for each in sightings if _is_single_file(each)]
    keys = {
        (each.check.job.workspace_id, each.check.asset_id, key)
        for each in files
        if (key := _make_folder_key(each)) != each.record.key
    }
    host_ids = set(await query.fetch_values(conn, _WITH_FOLDER_KEY, *columns(list(keys))) if keys else ())
    for each in files:
        if (check := builtin_checks().get(each.record.check)) and check.finds_secrets:
            host_ids.add(each.check.asset_id)
    wider = defaultdict(list)
    for location in await _fetch_locations(conn, (each for each in files if each.check.asset_id in host_ids)):
        if location.has_value_key or PER_FOLDER in location.tags:
            wider[location.subject].append(location)
    return [_widen(each, wider[_get_subject(each)]) if _is_single_file(each) else each for each in sightings]


def _widen(sighting: Sighting, wider: Iterable[_Location]) -> Sighting:
    record = sighting.record
    for each in wider:
        if each.has_value_key:
            is_covered = not each.has_ended and _identify(each.url) == _identify(record.url)
        else:
            is_unjudged = each.is_dismissed and record.url not in (each.url, *each.matched_urls)
            is_covered = each.key == _make_folder_key(sighting) and not is_unjudged
        if is_covered:
            tags = (*record.tags, PER_SITE if each.has_value_key else PER_FOLDER)
            return Sighting(
                sighting.check, replace(record, key=each.key, discriminator=each.discriminator, tags=tags)
            )
    return sighting


async def adopt_former_keys(conn: Connection, sightings: Sequence[Sighting], tracker: MergeTracker) -> None:
    """Give the stored locations of these weaknesses their current key, and combine each server's findings."""
    wanted: dict[_Subject, list[Sighting]] = defaultdict(list)
    for each in filter(_may_have_former_key, sightings):
        wanted[_get_subject(each)].append(each)
    stored = await _fetch_locations(conn, (seen[0] for seen in wanted.values()))
    stored = [each for each in stored if each.subject in wanted]
    groups = defaultdict(list)
    keys = _choose_keys(stored, wanted)
    for location in stored:
        if key := keys.get(location.id):
            groups[location.subject, key, location.address].append(location)
    successors = {each.fingerprint: each.fingerprint for each in stored}
    for (subject, key, _), copies in groups.items():
        if all(each.key == key for each in copies):
            continue
        own = [each for each in wanted[subject] if each.record.key == key]
        job = own[0].check.job
        doubt = _doubt_dismissal(copies, own, wanted[subject])
        if len(fingerprints := {successors[each.fingerprint] for each in copies}) > 1:
            kept = await combine_findings(
                conn, job, fingerprints, tracker, None if doubt else _find_judged(copies)
            )
            successors |= {old: kept for old, new in successors.items() if new in fingerprints}
        await drop_locations(conn, [each.id for each in copies[1:]])
        latest = update(finding_locations).filter_by(workspace_id=job.workspace_id, id=copies[0].id)
        contents = sorted({item for each in copies for item in each.contents or ()})
        await query.execute(conn, latest.values(key=key, contents=contents or None))
        if doubt:
            ids = {each.finding_id for each in copies}
            causes = [
                Unjudged(each, CauseKind.SCAN, job.observed_at, doubt, run_id=job.run_id) for each in ids
            ]
            await apply_causes(conn, causes, tracker.add_events)


def _choose_keys(
    stored: Sequence[_Location], wanted: Mapping[_Subject, Sequence[Sighting]]
) -> dict[UUID, bytes]:
    """Return the key of the sighting that continues each location, by the location's ID."""
    keys: dict[UUID, bytes] = {}
    reported = {subject: {each.record.key for each in seen} for subject, seen in wanted.items()}
    for location in stored:
        for key in (location.make_key([PER_FOLDER]), location.make_key([]), location.key):
            if key in reported[location.subject]:
                keys.setdefault(location.id, key)
    # All hosts of a finding must continue with the same value.
    labels = {each.finding_id: each.discriminator for each in stored if PER_SITE in each.tags}
    former = [each for each in stored if not each.has_value_key]
    for is_same_file in (True, False):
        for location in (each for each in former if each.id not in keys):
            secrets = [each for each in wanted[location.subject] if PER_SITE in each.record.tags]
            if location.finding_id in labels:
                heirs = [each for each in secrets if each.record.discriminator == labels[location.finding_id]]
            elif is_same_file:
                heirs = [each for each in secrets if _has_stayed(location, each)]
            else:
                taken = {labels.get(each.finding_id) for each in stored if each.subject == location.subject}
                heirs = [each for each in secrets if _has_moved(location, each, taken)]
            if heirs:
                keys[location.id] = heirs[0].record.key
                labels[location.finding_id] = heirs[0].record.discriminator
    return _find_renewed(stored, wanted, keys) | keys


def _find_renewed(
    stored: Sequence[_Location], wanted: Mapping[_Subject, Sequence[Sighting]], keys: Mapping[UUID, bytes]
) -> dict[UUID, bytes]:
    """Return the new keys of the tokens that a site keeps renewing, by location ID. `keys` are those in use.

    The sign is a file whose open secrets were all replaced, and which has had a value for only one scan
    before. A dismissed finding is never continued, because it would hide the key that replaces a revoked one.
    """
    gone = defaultdict(list)
    for location in stored:
        if PER_SITE in location.tags and location.id not in keys:
            gone[location.subject, location.address, _identify(location.url)].append(location)
    taken = {(each.subject, each.address, keys[each.id]) for each in stored if each.id in keys}
    renewed: dict[UUID, bytes] = {}
    for (subject, address, path), locations in gone.items():
        last_seen = max(each.last_seen for each in locations)
        replaced = [each for each in locations if each.last_seen == last_seen]
        new = {
            each.record.key
            for each in wanted[subject]
            if (each.address, _identify(each.record.url)) == (address, path)
            and (subject, address, each.record.key) not in taken
        }
        is_short_lived = any(each.first_seen == each.last_seen < last_seen for each in locations)
        is_open = not any(each.is_dismissed or each.has_ended for each in replaced)
        if is_short_lived and is_open and len(new) == len(replaced):
            replaced.sort(key=lambda each: each.finding_id)  # All hosts must pair the values alike.
            renewed.update(zip((each.id for each in replaced), sorted(new), strict=True))
    return renewed


def _has_stayed(location: _Location, secret: Sighting) -> bool:
    """Return whether a secret is in a former finding's file, and no evidence shows it to be another one."""
    is_changing = (secret.record.discriminator or "").startswith(CHANGING_VALUE)
    is_comparable = location.tool_id == secret.check.job.tool_id and not is_changing
    is_same_file = _identify(location.url) == _identify(secret.record.url)
    return is_same_file and (_has_same_evidence(location, secret) or not is_comparable)


def _has_moved(location: _Location, secret: Sighting, taken: set[str | None]) -> bool:
    """Return whether a secret in another file continues a former finding. `taken` have a finding already."""
    is_free = not location.has_ended and secret.record.discriminator not in taken
    return _has_same_evidence(location, secret) and (
        is_free or bool(find_token_start(secret.record.evidence))
    )


def _has_same_evidence(location: _Location, secret: Sighting) -> bool:
    return scrub_text(secret.record.evidence or "").partition(" on line ")[0] in (location.evidence or "")


def _doubt_dismissal(
    copies: Sequence[_Location], own: Sequence[Sighting], seen: Sequence[Sighting]
) -> str | None:
    """Return why a dismissal of the `copies` may not hold for their sightings, or None if it does.

    `seen` has all sightings of the check on the site, including `own`.
    """
    record = own[0].record
    dismissed = [each for each in copies if each.is_dismissed]
    if PER_FOLDER in record.tags:
        is_judged = {each.record.url for each in own} <= {each.url for each in dismissed}
        return None if is_judged or any(PER_FOLDER in each.tags for each in dismissed) else _MORE_FILES
    if PER_SITE not in record.tags or any(PER_SITE in each.tags for each in dismissed):
        return None
    # A location's site is a hash that has its file's ETag, so it shows whether the file has changed.
    as_file = Sighting(own[0].check, replace(record, tags=(), discriminator=None))
    start = (record.evidence or "").partition(" on line ")[0]
    is_unique = all(each.record.key == record.key for each in seen if start in (each.record.evidence or ""))
    for each in dismissed:
        is_unchanged = record.check in TOKEN_CHECKS and record.etag and each.site == as_file.site
        if is_unique and _has_same_evidence(each, own[0]) and (find_token_start(start) or is_unchanged):
            return None
    return _UNKNOWN_VALUE


async def _fetch_locations(conn: Connection, sightings: Iterable[Sighting]) -> list[_Location]:
    hosts = list({(each.check.job.workspace_id, each.check.asset_id) for each in sightings})
    return await query.fetch_all(conn, _AT_URLS, _Location, *columns(hosts)) if hosts else []


def _identify(url: str | None, tags: Sequence[str] = ()) -> str:
    return identify_path(urlsplit(url or "").path, tags)


def _get_subject(sighting: Sighting) -> _Subject:
    return sighting.check.asset_id, sighting.record.check, sighting.record.port


def _make_folder_key(sighting: Sighting) -> bytes:
    record = sighting.record
    return digest(record.check, record.port or "", _identify(record.url, [PER_FOLDER]), "")


def _is_single_file(sighting: Sighting) -> bool:
    record = sighting.record
    return record.url is not None and not record.discriminator and PER_FOLDER not in record.tags


def _may_have_former_key(sighting: Sighting) -> bool:
    url, tags = sighting.record.url, sighting.record.tags
    return url is not None and (PER_SITE in tags or _identify(url, tags) != urlsplit(url).path)


def _find_judged(builds: Sequence[_Location]) -> UUID | None:
    """Return a dismissed finding of which the others are copies. One that appeared beside it is no copy."""
    unjudged = {each.first_seen for each in builds if not each.is_dismissed}
    judged = (each for each in builds if each.is_dismissed and each.first_seen not in unjudged)
    return next((each.finding_id for each in judged), None)
