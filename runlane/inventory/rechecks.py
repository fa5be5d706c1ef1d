# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The evidence about a finding's location at which a scan did not report it again.

It is resolved only on proof: its check was conclusively negative, and the scan saw the same application as
when the finding was seen. It is unreachable if its service has gone. Otherwise it stays open, with a reason.

Source: `docs/adr/0036-resolve-only-on-proof.md`.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from runlane.core.redaction.scrub import scrub_text
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import lookup_sql
from runlane.inventory.locations import (
    ANY_NAME,
    Evidence,
    LocationStatus,
    apply_evidence,
    at_service_sql,
    finding_sql,
    has_left_sql,
    of_host_sql,
)
from runlane.inventory.observations import (
    CheckCoverage,
    MergeJob,
    MergeTracker,
    can_prove_absence,
    columns,
    inconclusive_urls,
)
from runlane.inventory.sightings import CheckJob
from runlane.inventory.triage import IS_UNSETTLED
from runlane.scanning.catalog import PROBE_NAMES
from runlane.scanning.tools.outcomes import DENIED, FINDING_KEY_PREFIX, finding_key

_MAX_REASON_LENGTH: Final = 1_000


@dataclass(frozen=True, slots=True)
class _Finding:
    """A finding at one location."""

    job_id: UUID
    id: UUID
    location_id: UUID
    is_of_service: bool
    """Whether the weakness depends on no name."""
    lost_address: str | None
    """The location's address, if it has left the host and the job's address did not take its place."""
    service_id: UUID | None
    check_id: str
    port: int | None
    protocol: str | None
    url: str | None
    tags: list[str]
    profile_key: bytes | None
    witness: dict[str, str] | None
    rescan_of: UUID | None

    @property
    def path(self) -> str:
        return "/" + "".join((self.url or "").split("/", 3)[3:])

    def is_described_by(self, key: str) -> bool:
        """Return whether an entry of a witness applies to this finding."""
        if key.startswith("/"):
            return self.url is not None and self.path.startswith(key)
        return not key.startswith(FINDING_KEY_PREFIX) or key == finding_key(self.check_id, self.url)


@dataclass(frozen=True, slots=True)
class _Recheck:
    """One job's evidence about one finding. `status` is None if the job says nothing about it."""

    status: LocationStatus | None
    reason: str | None = None


# A job speaks for its own address and for those that its host has left, and for a service's other hosts.
# It does not speak for a former address that it served beside without being affected, or while it has a
# finding of its own.
# A retest also needs evidence about a finding that is accepted or was resolved by hand.
_UNREPORTED: Final = f"""
SELECT job.id AS job_id, v.id, l.id AS location_id, l.site = {ANY_NAME} AS is_of_service, l.service_id,
  v.check_id, v.port, v.protocol, l.url, v.tags, l.profile_key, l.witness, h.rescan_of,
  CASE WHEN l.address <> job.address AND coalesce(
    (SELECT o.finding_id <> l.finding_id OR o.last_seen >= job.observed_at OR o.ended_at < l.last_seen IS TRUE
     FROM finding_locations o
     WHERE (o.workspace_id, o.asset_id, o.key, o.address) = (l.workspace_id, l.asset_id, l.key, job.address)),
    job.address = ANY (l.siblings)) THEN host(l.address) END AS lost_address
FROM unnest($1::uuid[], $2::uuid[], $3::text[]::inet[], $4::uuid[], $5::text[], $6::timestamptz[])
    AS job (id, asset_id, address, run_id, tool_id, observed_at),
  {lookup_sql("assets", "id = job.asset_id")} a,
  {lookup_sql("job_histories", "id = job.run_id")} h,
  LATERAL (
    SELECT own.* FROM {of_host_sql("a.workspace_id", "a.id")} own
    WHERE own.last_seen < job.observed_at AND (own.address IS NULL OR own.address = job.address
      OR own.last_seen < h.created_at AND {has_left_sql("own.address", "a")})
    UNION ALL
    SELECT shared.* FROM {at_service_sql("a", "job.address")} shared WHERE shared.last_seen < job.observed_at
  ) l,
  {finding_sql("l")} v
WHERE l.tool_id = job.tool_id AND (v.{IS_UNSETTLED} AND l.status <> 'resolved' OR v.id = h.rescan_of)
"""

_RECORD_PASSED: Final = """
INSERT INTO run_observations (workspace_id, run_id, entry_id, asset_id, kind, is_present, attributes,
                              observed_at)
SELECT $1, $2, $3, $4, 'finding', false, jsonb_build_object('is_rechecked', true), $5
WHERE NOT EXISTS (
  SELECT FROM finding_locations l WHERE finding_id = $3 AND CASE status
    WHEN 'resolved' THEN status_reason IS NOT NULL
    WHEN 'unreachable' THEN NOT EXISTS (
      SELECT FROM finding_locations WHERE finding_id = $3 AND address = l.address AND status = 'resolved')
    ELSE true END)
ON CONFLICT (run_id, entry_id) DO UPDATE SET attributes = run_observations.attributes || excluded.attributes
"""


async def apply_rechecks(conn: Connection, checks: Mapping[UUID, CheckJob], tracker: MergeTracker) -> None:
    """Update the findings that these jobs' tools reported earlier, but not this time.

    A status changes after `MISSES_TO_CLOSE` scans. Somebody is waiting for a rescan or retest, so one of
    those is enough.
    """
    keys = [
        (key, each.asset_id, each.address, each.job.run_id, each.job.tool_id, each.job.observed_at)
        for key, each in checks.items()
    ]
    evidence, passed = [], []
    for finding in await query.fetch_all(conn, _UNREPORTED, _Finding, *columns(keys)) if keys else ():
        check = checks[finding.job_id]
        job, recheck = check.job, _judge(finding, check.job, check.coverage)
        if recheck is None or (check.is_site_only and finding.is_of_service):
            continue
        if finding.lost_address:
            reason = f"{check.host} no longer has the address {finding.lost_address}."
            recheck = _Recheck(LocationStatus.UNREACHABLE, reason)
        is_miss = recheck.status in (LocationStatus.RESOLVED, LocationStatus.UNREACHABLE)
        if not is_miss and finding.rescan_of not in (None, finding.id, check.asset_id):
            continue  # The retest of another finding
        if recheck.status is LocationStatus.RESOLVED and finding.rescan_of == finding.id:
            passed.append((job.workspace_id, job.run_id, finding.id, check.asset_id, job.observed_at))
        text = recheck.reason and scrub_text(recheck.reason[:_MAX_REASON_LENGTH])
        source = (job.workspace_id, finding.location_id, job.run_id, job.observed_at)
        evidence.append(Evidence(*source, recheck.status, text, is_final=finding.rescan_of is not None))
    changes = await apply_evidence(conn, evidence)
    tracker.events += changes
    for arguments in set(passed):
        await conn.execute(_RECORD_PASSED, *arguments)


def _judge(finding: _Finding, job: MergeJob, coverage: CheckCoverage | None) -> _Recheck | None:
    """Return a job's evidence about a finding, or None if the job scanned another part of the host."""
    if coverage is None:
        is_own = job.service_id == finding.service_id and (job.error or job.reason)
        return _Recheck(None, job.error or f"The check did not run: {job.reason}.") if is_own else None
    has_profile = finding.profile_key is not None and finding.profile_key == coverage.profile_key(job.tool_id)
    # A job without a port covers the UDP ports of its checks.
    is_port = finding.port == coverage.port or (coverage.port is None and finding.protocol == "udp")
    if not (has_profile or (is_port and finding.path.startswith(coverage.path))):
        return None
    if can_prove_absence(job) and finding.check_id in coverage.ruled_out:
        return _Recheck(
            LocationStatus.UNREACHABLE, "The service has gone, or it refuses the scanner's address."
        )
    has_run = (is_port and finding.check_id in coverage.checks) or (
        has_profile and (not coverage.tags or not set(coverage.tags).isdisjoint(finding.tags))
    )
    is_negative = (
        can_prove_absence(job)
        and has_run
        and finding.check_id not in coverage.inconclusive_checks
        and not (finding.url or "").startswith(tuple(inconclusive_urls(job.coverage)))
    )
    if not is_negative:
        reason = job.error or "The latest run did not repeat the check, or got no recognizable response."
    elif (difference := _compare(finding, job, coverage)) is None:
        return _Recheck(LocationStatus.RESOLVED)
    else:
        reason = f"The check no longer matches, but this may be another application: {difference}."
    return _Recheck(LocationStatus.OPEN if job.reachable and coverage.port else None, reason)


def _compare(finding: _Finding, job: MergeJob, coverage: CheckCoverage) -> str | None:
    """Return how the application differs from the one that had the finding, or None if it is the same."""
    if finding.check_id in coverage.verified or f"{finding.check_id} {finding.url}" in coverage.verified:
        return None
    # A program that was blocked is as silent as one that found nothing, whatever the probes saw.
    if not coverage.witness and job.tool_id not in PROBE_NAMES:
        return f"{job.tool_id} does not show whether it was blocked. Verify the fix, and resolve it by hand"
    witness = {name: text for name, text in (finding.witness or {}).items() if finding.is_described_by(name)}
    if not witness:
        return "the run that found it could not identify it" if coverage.witness else None
    for name, before in witness.items():
        if (now := coverage.witness.get(name, "not seen")) not in (before, DENIED):
            return f"{name} was {before}, and is now {now}"
    return None
