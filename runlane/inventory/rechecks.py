# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The status of a known finding that a scan did not report again.

It is resolved only on proof: its check was conclusively negative, and the scan saw the same application as
when the finding was seen. It is unreachable if its service has gone. Otherwise it stays open, with a reason.

Source: `docs/adr/0036-resolve-only-on-proof.md`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

from runlane.core.redaction.scrub import scrub_text
from runlane.db import query
from runlane.db.connection import Connection
from runlane.inventory import events
from runlane.inventory.observations import (
    MISSES_TO_CLOSE,
    CheckCoverage,
    MergeJob,
    MergeTracker,
    can_prove_absence,
    check_coverage,
    columns,
    inconclusive_urls,
)
from runlane.inventory.planner_statistics import of_asset_sql
from runlane.inventory.subjects import PinnedAsset
from runlane.inventory.triage import IS_UNSETTLED, FindingStatus
from runlane.inventory.upserts import to_json
from runlane.scanning.catalog import PROBE_NAMES
from runlane.scanning.tools.outcomes import DENIED, FINDING_KEY_PREFIX, ORDINARY, finding_key

_MAX_REASON_LENGTH: Final = 1_000


@dataclass(frozen=True, slots=True)
class _Finding:
    job_id: UUID
    id: UUID
    asset_id: UUID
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

    status: FindingStatus | None
    reason: str | None = None


# A retest also needs evidence about a finding that is accepted or was resolved by hand.
# OFFSET 0 forces one lookup per job. A join could read the findings of all assets.
_UNREPORTED: Final = f"""
SELECT job.id AS job_id, v.id, v.asset_id, v.service_id, v.check_id, v.port, v.protocol, v.url, v.tags,
  v.profile_key, v.witness, (SELECT rescan_of FROM job_histories WHERE id = job.run_id) AS rescan_of
FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::uuid[], $5::text[], $6::timestamptz[])
  AS job (id, workspace_id, asset_id, run_id, tool_id, observed_at)
CROSS JOIN LATERAL (
  SELECT * FROM vulnerabilities v
  WHERE v.workspace_id = job.workspace_id AND {of_asset_sql("v", "job.asset_id")}
  OFFSET 0) v
WHERE v.tool_id = job.tool_id AND v.last_seen < job.observed_at
  AND (v.{IS_UNSETTLED} OR v.id = (SELECT rescan_of FROM job_histories WHERE id = job.run_id))
ORDER BY job.observed_at, job.id
"""

_RECORD_PASSED: Final = """
INSERT INTO run_observations (workspace_id, run_id, entry_id, asset_id, kind, is_present, attributes,
                              observed_at)
VALUES ($1, $2, $3, $4, 'finding', false, jsonb_build_object('is_rechecked', true), $5)
ON CONFLICT (run_id, entry_id) DO UPDATE SET attributes = run_observations.attributes || excluded.attributes
"""

# Each finding's latest evidence decides. Accepted and false positive findings keep their status.
_STATUS: Final = f"""CASE
  WHEN NOT v.{IS_UNSETTLED} THEN v.status
  WHEN r.status = 'open' AND v.unreachable_at < r.at THEN 'open'
  WHEN r.status <> 'open' AND v.missed + r.misses >= {MISSES_TO_CLOSE} THEN r.status
  ELSE v.status END"""

_APPLY: Final = f"""
WITH latest AS (
  SELECT DISTINCT ON (id) workspace_id, id, run_id, at, status, reason,
    sum(misses) OVER (PARTITION BY id)::int AS misses
  FROM json_to_recordset($1::text::json)
    AS r (workspace_id uuid, id uuid, run_id uuid, at timestamptz, status text, reason text, misses int)
  ORDER BY id, at DESC, misses DESC
), updated AS (
  UPDATE vulnerabilities v
  SET missed = v.missed + r.misses * (v.{IS_UNSETTLED})::int, status = {_STATUS},
      triage = CASE WHEN {_STATUS} = v.status THEN v.triage END,
      resolved_at = CASE WHEN {_STATUS} = 'resolved' THEN coalesce(v.resolved_at, r.at) END,
      unreachable_at = CASE WHEN {_STATUS} = 'unreachable' THEN coalesce(v.unreachable_at, r.at) END,
      status_reason = CASE WHEN r.status IS NULL AND v.status = 'unreachable' THEN v.status_reason
                           ELSE r.reason END,
      rechecked_at = GREATEST(v.rechecked_at, r.at)
  FROM latest r
  WHERE v.workspace_id = r.workspace_id AND v.id = r.id
  RETURNING v.workspace_id, v.id, v.asset_id, v.check_id, v.effective_severity AS severity, r.at, r.run_id,
            v.status, old.status AS before
)
SELECT * FROM updated WHERE status <> before
"""


def read_coverages(jobs: Sequence[MergeJob], assets: Mapping[UUID, PinnedAsset]) -> dict[UUID, CheckCoverage]:
    """Return the valid coverages by job ID."""
    return {
        job.job_id: coverage
        for job in jobs
        if job.asset_id and job.asset_id in assets and (coverage := check_coverage(job.coverage))
        if coverage.host in assets[job.asset_id].hosts
    }


async def apply_rechecks(
    conn: Connection, jobs: Sequence[MergeJob], coverages: Mapping[UUID, CheckCoverage], tracker: MergeTracker
) -> None:
    """Update the findings that these jobs' tools reported earlier, but not this time.

    A status changes after `MISSES_TO_CLOSE` scans. Somebody is waiting for a rescan or retest, so one of
    those is enough.
    """
    by_id = {job.job_id: job for job in jobs}
    keys = [(j.job_id, j.workspace_id, j.asset_id, j.run_id, j.tool_id, j.observed_at) for j in jobs]
    rows: list[dict[str, UUID | datetime | str | int | None]] = []
    for finding in await query.fetch_all(conn, _UNREPORTED, _Finding, *columns(keys)) if keys else ():
        job = by_id[finding.job_id]
        recheck = _judge(finding, job, coverages.get(job.job_id))
        if recheck is None:
            continue
        is_miss = recheck.status in (FindingStatus.RESOLVED, FindingStatus.UNREACHABLE)
        if not is_miss and finding.rescan_of not in (None, finding.id, finding.asset_id):
            continue  # The retest of another finding
        if recheck.status is FindingStatus.RESOLVED and finding.rescan_of == finding.id:
            ids = (job.workspace_id, job.run_id, finding.id, finding.asset_id)
            await conn.execute(_RECORD_PASSED, *ids, job.observed_at)
        rows.append(
            {
                "workspace_id": job.workspace_id,
                "id": finding.id,
                "run_id": job.run_id,
                "at": job.observed_at,
                "status": recheck.status,
                "reason": recheck.reason and scrub_text(recheck.reason[:_MAX_REASON_LENGTH]),
                "misses": is_miss * (MISSES_TO_CLOSE if finding.rescan_of else 1),
            }
        )
    for row in await conn.fetch(_APPLY, to_json(rows)) if rows else ():
        change = query.to_row(row, events.FindingChange)
        tracker.events.append(
            events.vulnerability_changed(change, row["run_id"], row["before"], row["status"])
        )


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
            FindingStatus.UNREACHABLE, "The service has gone, or it refuses the scanner's address."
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
        return _Recheck(FindingStatus.RESOLVED)
    else:
        reason = f"The check no longer matches, but this may be another application: {difference}."
    return _Recheck(FindingStatus.OPEN if job.reachable and coverage.port else None, reason)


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
        if (now := coverage.witness.get(name, "not seen")) not in (before, DENIED, ORDINARY):
            return f"{name} was {before}, and is now {now}"
    return None
