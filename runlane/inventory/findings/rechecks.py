# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The evidence about findings that a scan tried to see, but did not.

Check jobs, port scans and DNS lookups all give some. It is proof of a fix if the check passed on the same
application, if the DNS record was deleted, or if the port is closed on a server that still answers. A scan
that did not try gives none, and one without an answer waits for `silence`. `lifecycle` decides what follows.

A check of a name that anyone can claim also passes once a stranger has claimed it. That is proof only if the
job shows that the record, script tag or route no longer refers to the name.

A finding's witness is never replaced by that of a page without the finding, because a long outage would then
pass as a redesign.

Source: `docs/concepts/inventory.md`, "When a finding is resolved".
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from ipaddress import ip_address
from typing import Any, Final, NamedTuple, Self
from uuid import UUID

from runlane.core.hosts import is_under
from runlane.core.names import IMPORT_KIND, MANUAL_TOOL
from runlane.core.redaction.scrub import scrub_text
from runlane.db import locks, query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.inventory.findings.conditions import IS_OPEN
from runlane.inventory.findings.lifecycle import CauseKind, NotSeen, Proof
from runlane.inventory.findings.locations import (
    ANY_NAME,
    at_service_sql,
    finding_sql,
    has_left_sql,
    of_host_sql,
)
from runlane.inventory.findings.transitions import apply_causes
from runlane.inventory.merging.observations import (
    CheckCoverage,
    MergeJob,
    MergeTracker,
    PublishEvents,
    can_prove_absence,
    columns,
    inconclusive_urls,
)
from runlane.inventory.merging.planner_statistics import of_asset_sql
from runlane.inventory.merging.sightings import CheckJob
from runlane.inventory.merging.subjects import fetch_runs
from runlane.scanning.catalog import PROBE_NAMES
from runlane.scanning.tools.checks import builtin_checks, select_checks
from runlane.scanning.tools.intent import INTENT_CHECKS
from runlane.scanning.tools.outcomes import DENIED, FINDING_KEY_PREFIX, JobReason, finding_key

_MAX_REASON_LENGTH: Final = 1_000

# No scan could reopen a finding that a person entered. Matching locks exposures in another order, so one that
# it holds is left to the next scan.
IS_TRACKED: Final = f"""(v.{IS_OPEN} OR l.status <> 'resolved' AND v.ended_at IS NULL)
  AND v.tool_id IS DISTINCT FROM '{MANUAL_TOOL}' AND (v.upgrade IS NULL OR EXISTS (
    SELECT FROM vulnerabilities WHERE id = v.id FOR NO KEY UPDATE SKIP LOCKED))"""
"""The SQL condition that the location `l` of the finding `v` needs evidence."""

LOST_ADDRESS: Final = "The name no longer has the address on which it was seen."
_CLOSED_PORT: Final = "Port {} is closed or filtered, while another service of its address answers."
_DELETED_NAME: Final = "The zone's own server no longer has the name."
_CLAIMED: Final = (
    "Somebody has claimed {}, which this host still refers to. If that was you, mark the finding as "
    "resolved. If not, remove the DNS record, script tag or route at once."
)


class Evidence(NamedTuple):
    """What one job learned about a location at which it did not see the weakness."""

    workspace_id: UUID
    finding_id: UUID
    location_id: UUID
    run_id: UUID
    at: datetime
    reason: str
    proof: Proof | None = None
    has_answer: bool = True
    """Whether the job heard from the host at all. See `has_left_private_network` for an exception."""
    is_claimed: bool = False

    @classmethod
    def from_row(
        cls, row: Record, reason: str, proof: Proof | None = None, *, has_answer: bool = True
    ) -> Self:
        """Read the first five fields from a row that begins with them."""
        return cls._make((*row[:5], reason, proof, has_answer, False))


@dataclass(frozen=True, slots=True)
class _Finding:
    """A finding at one location."""

    job_id: UUID
    id: UUID
    location_id: UUID
    address: str | None
    key: bytes
    is_of_service: bool
    """Whether the weakness depends on no name."""
    has_lost_address: bool
    """Whether the location's address has left the host, and the job's address did not take its place."""
    service_id: UUID | None
    check_id: str
    port: int | None
    protocol: str | None
    url: str | None
    tags: list[str]
    profile_key: bytes | None
    witness: dict[str, str] | None
    claimable: list[str]
    """The names or addresses through which anyone could take over."""
    places: list[str]
    """The URLs other than `url` that the finding covers."""
    has_other_service: bool
    """For UDP, whether the latest port scan of the job's address found an open port."""

    @property
    def path(self) -> str:
        return "/" + "".join((self.url or "").split("/", 3)[3:])

    def is_described_by(self, key: str) -> bool:
        """Return whether an entry of a witness applies to this finding."""
        if key.startswith("/"):
            return self.url is not None and self.path.startswith(key)
        return not key.startswith(FINDING_KEY_PREFIX) or key == finding_key(self.check_id, self.url)


# A job speaks for its own address and for those that its host has left, and for a service's other hosts.
# It does not speak for a former address that it served beside without being affected, or while it has a
# finding of its own.
# A retest also needs evidence about a finding that has ended.
_UNREPORTED: Final = f"""
SELECT job.id AS job_id, v.id, l.id AS location_id, l.site = {ANY_NAME} AS is_of_service, l.service_id,
  host(l.address) AS address, l.key, v.check_id, l.port, v.protocol, l.url, v.tags, l.profile_key, l.witness,
  l.claimable, l.places,
  v.protocol = 'udp' AND EXISTS (
    SELECT FROM ports p WHERE (p.workspace_id, p.asset_id, p.address) = (a.workspace_id, a.id, job.address)
      AND p.protocol = 'tcp' AND p.missed = 0 AND p.last_seen > job.observed_at - interval '2 days'
    {AS_LOOKUP}) AS has_other_service,
  (l.address <> job.address AND coalesce(
    (SELECT o.finding_id <> l.finding_id OR o.last_seen >= job.observed_at OR o.ended_at < l.last_seen IS TRUE
     FROM finding_locations o
     WHERE (o.workspace_id, o.asset_id, o.key, o.address) = (l.workspace_id, l.asset_id, l.key, job.address)),
    job.address = ANY (l.siblings))) IS TRUE AS has_lost_address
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
WHERE l.tool_id = job.tool_id AND ({IS_TRACKED} OR v.id = h.rescan_of)
"""

_OPTIONS: Final = f"""
SELECT j.id, s.config || jsonb_strip_nulls(jsonb_build_object('only', j.spec -> 'only'))
FROM unnest($1::uuid[]) wanted, {lookup_sql("jobs", "id = wanted")} j,
  {lookup_sql("run_steps", "(run_id, step_id) = (j.run_id, j.step_id)")} s
"""


async def apply_rechecks(
    conn: Connection,
    checks: Mapping[UUID, CheckJob],
    folded: Mapping[tuple[UUID, bytes], str],
    tracker: MergeTracker,
) -> None:
    """Update the findings that these jobs' tools reported earlier, but not this time.

    `folded` has a reason, by job ID and key, for each weakness that a job saw, but that is no finding
    of its own any more.
    """
    keys = [
        (key, each.asset_id, each.address, each.job.run_id, each.job.tool_id, each.job.observed_at)
        for key, each in checks.items()
    ]
    if not (findings := await query.fetch_all(conn, _UNREPORTED, _Finding, *columns(keys)) if keys else ()):
        return
    options = {row[0]: row[1] for row in await conn.fetch(_OPTIONS, {each.job_id for each in findings})}
    evidence = []
    folds = []
    for finding in findings:
        check = checks[finding.job_id]
        if reason := folded.get((finding.job_id, finding.key)):
            cause = (finding.id, CauseKind.MOVE, check.job.observed_at, reason)
            folds.append(NotSeen(*cause, location_ids=[finding.location_id], run_id=check.job.run_id))
            continue
        job = check.job
        source = (job.workspace_id, finding.id, finding.location_id, job.run_id, job.observed_at)
        if check.coverage and (names := _find_remaining_references(finding, check.coverage)):
            if _is_negative(finding, job, check.coverage) and finding.check_id in check.coverage.checks:
                evidence.append(Evidence(*source, _CLAIMED.format(names[0]), is_claimed=True))
            continue
        outcome = _judge(finding, job, check.coverage, options.get(finding.job_id, {}))
        if outcome is None or (check.is_site_only and finding.is_of_service):
            continue
        if finding.has_lost_address:
            outcome = LOST_ADDRESS, None
        reason = scrub_text(outcome[0][:_MAX_REASON_LENGTH])
        is_elsewhere = outcome[1] is None and has_left_private_network(finding.address, [check.address])
        evidence.append(Evidence(*source, reason, outcome[1], has_answer=job.reachable and not is_elsewhere))
    await apply_causes(conn, folds, tracker.add_events)
    await apply_evidence(conn, evidence, tracker)


def has_left_private_network(former: str | None, current: Sequence[str | None]) -> bool:
    """Return whether a name now has only public addresses in place of a private one.

    A scanner that has lost its internal DNS view gets such answers from a public wildcard. They say nothing
    about the former server, so `silence` decides whether they count.
    """
    is_private = [ip_address(each).is_private for each in current if each]
    return bool(former and ip_address(former).is_private and is_private and not any(is_private))


def _judge(
    finding: _Finding, job: MergeJob, coverage: CheckCoverage | None, options: Mapping[str, Any]
) -> tuple[str, Proof | None] | None:
    """Return why a job did not see a finding, and its proof of a fix. Return None if the job did not try."""
    if coverage is None:
        is_own = job.service_id == finding.service_id and (job.error or job.reason)
        if not is_own or job.reason is JobReason.WITHHELD or not _is_selected(finding, job, options):
            return None
        return job.error or f"The check did not run: {job.reason}.", None
    has_profile = finding.profile_key is not None and finding.profile_key == coverage.profile_key(job.tool_id)
    # A job without a port covers the UDP ports of its checks.
    is_port = finding.port == coverage.port or (coverage.port is None and finding.protocol == "udp")
    if not (has_profile or (is_port and finding.path.startswith(coverage.path))):
        return None
    if can_prove_absence(job) and finding.check_id in coverage.ruled_out:
        if finding.has_other_service:
            return _CLOSED_PORT.format(finding.port), Proof.PORT
        return "The service or record has gone, refuses the scanner's address or has a worse finding.", None
    has_run = (is_port and finding.check_id in coverage.checks) or (
        has_profile and (not coverage.tags or not set(coverage.tags).isdisjoint(finding.tags))
    )
    if not (has_run or has_profile or (coverage.profile is None and _is_selected(finding, job, options))):
        return None
    if not (has_run and _is_negative(finding, job, coverage)):
        return job.error or "The check got no recognizable response.", None
    if finding.claimable and _get_references(finding, coverage) is None:
        return "The check no longer matches, but the scan could not tell whether the name was claimed.", None
    if difference := _compare(finding, job, coverage):
        return f"The check no longer matches, but this may be another application: {difference}.", None
    return "The check passed on the same application.", Proof.CHECK


def _is_negative(finding: _Finding, job: MergeJob, coverage: CheckCoverage) -> bool:
    """Return whether a check that has run gave a clear answer at every place that the finding covers."""
    unanswered = tuple(inconclusive_urls(job.coverage))
    return (
        can_prove_absence(job)
        and finding.check_id not in coverage.inconclusive_checks
        and not any(url.startswith(unanswered) for url in (finding.url or "", *finding.places))
    )


def _get_references(finding: _Finding, coverage: CheckCoverage) -> Sequence[str] | None:
    return coverage.references.get(
        f"{finding.check_id} {finding.url}", coverage.references.get(finding.check_id)
    )


def _find_remaining_references(finding: _Finding, coverage: CheckCoverage) -> list[str]:
    """Return the finding's claimable names to which, or below which, the host still refers."""
    references = _get_references(finding, coverage) or ()
    return sorted(name for name in finding.claimable if any(is_under(each, name) for each in references))


def _is_selected(finding: _Finding, job: MergeJob, options: Mapping[str, Any]) -> bool:
    """Return whether a job would have completed the finding's check, had nothing been in its way."""
    if job.tool_id not in PROBE_NAMES:  # A program's selection is unknown, so only an obstacle counts.
        return job.reason not in (None, JobReason.WITHHELD)
    return any(check.id == finding.check_id for check in select_checks(job.tool_id, options))


def _compare(finding: _Finding, job: MergeJob, coverage: CheckCoverage) -> str | None:
    """Return how the application differs from the one that had the finding, or None if it is the same."""
    if finding.check_id in coverage.verified or f"{finding.check_id} {finding.url}" in coverage.verified:
        return None
    # A program that was blocked is as silent as one that found nothing, whatever the probes saw.
    if not coverage.witness and job.tool_id not in PROBE_NAMES:
        return f"{job.tool_id} does not show whether it was blocked"
    witness = {name: text for name, text in (finding.witness or {}).items() if finding.is_described_by(name)}
    if not witness:
        return "the run that found it could not identify it" if coverage.witness else None
    for name, before in witness.items():
        if (now := coverage.witness.get(name, "not seen")) not in (before, DENIED):
            return f"{name} was {before}, and is now {now}"
    return None


# A port scan speaks for its own host, and for every other host on an address whose port it has missed.
# A location without one of the host's addresses is missed if the port is open on none of them.
# The other ports of a retest only show that the host is up.
_MISSED_PORTS: Final = f"""
WITH scan AS MATERIALIZED (
  SELECT s.workspace_id, s.asset_id, s.run_id, s.at, s.protocol, s.reached::inet[], s.silent::inet[],
    s.ports::int4multirange - s.untried::int4multirange AS ports, s.unsure::int4multirange,
    least(h.created_at, s.at) AS since, h.rescan_of, h.port AS retested_port, found.*
  FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::timestamptz[], $5::text[], $6::text[], $7::text[],
              $8::text[], $9::text[], $10::text[])
      AS s (workspace_id, asset_id, run_id, at, protocol, reached, silent, ports, untried, unsure),
    {lookup_sql("job_histories", "id = s.run_id")} h, LATERAL (
      SELECT array_agg(DISTINCT address) FILTER (WHERE address = ANY (s.reached::inet[])) AS answering,
        range_agg(int4range(port, port + 1)) FILTER (WHERE protocol = s.protocol) AS open_ports
      FROM ports p WHERE p.workspace_id = s.workspace_id AND {of_asset_sql("p", "s.asset_id")}
        AND p.last_seen >= least(h.created_at, s.at)) found
), missed AS (
  SELECT s.*, l.id AS location_id
  FROM scan s, {lookup_sql("assets", "id = s.asset_id")} a, {of_host_sql("s.workspace_id", "s.asset_id")} l
  WHERE s.ports @> l.port AND l.last_seen < s.at
    AND CASE WHEN l.address = ANY (s.reached || s.silent) THEN NOT EXISTS (
        SELECT FROM ports WHERE (workspace_id, asset_id, address, port, protocol)
          = (s.workspace_id, s.asset_id, l.address, l.port, s.protocol) AND last_seen >= s.since {AS_LOOKUP})
      WHEN s.open_ports @> l.port THEN false
      ELSE s.reached || s.silent = '{{}}' OR {has_left_sql("l.address", "a")} END
  UNION ALL
  SELECT (p.scan).*, l.id FROM (
    SELECT DISTINCT ON (s.run_id, a.network_id, s.protocol, p.address, p.ports)
      s AS scan, s.workspace_id, s.asset_id, a.network_id, p.address, p.ports
    FROM scan s, {lookup_sql("assets", "id = s.asset_id")} a, LATERAL (
      SELECT address, array_agg(port ORDER BY port) AS ports FROM ports p
      WHERE p.workspace_id = s.workspace_id AND {of_asset_sql("p", "s.asset_id")} AND p.protocol = s.protocol
        AND s.ports @> p.port AND p.address = ANY (s.reached || s.silent) AND p.last_seen < s.since
      GROUP BY address) p) p,
    LATERAL (SELECT * FROM finding_locations
             WHERE (workspace_id, address) = (p.workspace_id, p.address) AND port = ANY (p.ports)
             {AS_LOOKUP}) l
  WHERE l.asset_id <> p.asset_id
    AND (SELECT network_id IS NOT DISTINCT FROM p.network_id FROM assets WHERE id = l.asset_id)
)
SELECT s.workspace_id, v.id, l.id, s.run_id, s.at, l.port, v.check_id,
  host(l.address) AS address, ARRAY(SELECT host(unnest(s.reached))) AS reached,
  s.reached <> '{{}}' AND l.address <> ALL (s.reached || s.silent) AS has_left,
  s.reached <> '{{}}' AND coalesce(l.address = ANY (s.reached), true) AS is_reached,
  NOT s.unsure @> l.port AND coalesce(l.address, s.answering[1]) = ANY (s.answering) AS is_proved
FROM missed s, {lookup_sql("finding_locations", "id = s.location_id")} l, {finding_sql("l")} v
WHERE v.protocol = s.protocol AND l.port = coalesce(s.retested_port, l.port)
  AND ({IS_TRACKED} OR v.id = s.rescan_of)
"""


class PortScan(NamedTuple):
    """What a job tried on one host. Addresses are array literals, and ports are multirange literals."""

    workspace_id: UUID
    asset_id: UUID
    run_id: UUID
    at: datetime
    protocol: str
    reached: str = "{}"
    silent: str = "{}"
    """The addresses that answered on no port. If there are none of either kind, this stands for all."""
    ports: str = "{[1,)}"
    untried: str = "{}"
    """Those of `ports` for which the job may have had no time."""
    unsure: str = "{}"
    """The ports whose silence may be a lost answer instead of a filter."""


async def apply_port_scans(conn: Connection, scans: Sequence[PortScan], tracker: MergeTracker) -> None:
    """Update the findings on the ports that these scans did not find open. Their open ports are stored."""
    evidence = []
    for row in await conn.fetch(_MISSED_PORTS, *columns(scans)) if scans else ():
        if row["is_proved"]:
            # For a port that should not be reachable, closing it is the very remedy.
            proof = Proof.CHECK if row["check_id"] in INTENT_CHECKS else Proof.PORT
            evidence.append(Evidence.from_row(row, _CLOSED_PORT.format(row["port"]), proof))
        elif row["is_reached"]:
            evidence.append(
                Evidence.from_row(row, f"Port {row['port']} is not open, which may be an outage.")
            )
        elif row["has_left"]:
            is_elsewhere = has_left_private_network(row["address"], row["reached"])
            evidence.append(Evidence.from_row(row, LOST_ADDRESS, has_answer=not is_elsewhere))
        else:
            silent = "The host does not answer, or its name has no address."
            evidence.append(Evidence.from_row(row, silent, has_answer=False))
    await apply_evidence(conn, evidence, tracker)


_OF_DELETED_NAMES: Final = f"""
SELECT n.workspace_id, v.id, l.id, n.run_id, n.at, n.is_confirmed,
  l.claimable <> '{{}}' AND (l.port IS NULL OR v.check_id = ANY ($6::text[])) AS is_about_name,
  l.port IS NULL OR EXISTS (
    SELECT FROM finding_locations o WHERE o.finding_id = v.id AND o.status = 'resolved'
      AND (o.address, o.port) = (l.address, l.port) {AS_LOOKUP}) AS is_settled
FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::timestamptz[], $5::boolean[])
    AS n (workspace_id, asset_id, run_id, at, is_confirmed),
  {of_host_sql("n.workspace_id", "n.asset_id")} l, {finding_sql("l")} v
WHERE {IS_TRACKED} OR v.id = (SELECT rescan_of FROM job_histories WHERE id = n.run_id)
"""


async def apply_deleted_names(conn: Connection, names: Sequence[Record], tracker: MergeTracker) -> None:
    """Update the findings of names that do not exist.

    Each row begins with the workspace, asset, run, time and whether the zone's own server says so.
    This verifies only those about DNS records, or about an unclaimed site of the name. A server keeps its
    weakness when it loses a name, so unless its fix is verified under another name, this is a try without an
    answer.
    """
    if not names:
        return
    site_checks = [check.id for check in builtin_checks().values() if check.finds_unclaimed_site]
    evidence = []
    for row in await conn.fetch(_OF_DELETED_NAMES, *columns([each[:5] for each in names]), site_checks):
        if not row["is_confirmed"]:
            evidence.append(Evidence.from_row(row, "The name no longer resolves.", has_answer=False))
        elif row["is_about_name"]:
            evidence.append(Evidence.from_row(row, _DELETED_NAME, Proof.CHECK))
        else:
            evidence.append(Evidence.from_row(row, _DELETED_NAME, Proof.NAME, has_answer=row["is_settled"]))
    await apply_evidence(conn, evidence, tracker)


_RECORD_PASSED: Final = """
INSERT INTO run_observations (workspace_id, run_id, entry_id, asset_id, kind, is_present, attributes,
                              observed_at)
SELECT workspace_id, $2, id, asset_id, 'finding', false, jsonb_build_object('proof', $4::text), $3
FROM vulnerabilities WHERE id = $1
ON CONFLICT (run_id, entry_id) DO UPDATE SET attributes = run_observations.attributes || excluded.attributes
"""

# A retest or rescan looks at single hosts, and somebody waits for its result.
_DEFER: Final = f"""
INSERT INTO pending_evidence (workspace_id, run_id, location_id, observed_at, reason)
SELECT h.workspace_id, e.*
FROM unnest($1::uuid[], $2::uuid[], $3::timestamptz[], $4::text[]) AS e (run_id, location_id, at, reason),
  {lookup_sql("job_histories", "id = e.run_id")} h
WHERE h.rescan_of IS NULL AND h.kind <> '{IMPORT_KIND}'
  AND EXISTS (SELECT FROM run_targets WHERE run_id = h.id {AS_LOOKUP})
RETURNING run_id
"""


async def apply_evidence(conn: Connection, evidence: Sequence[Evidence], tracker: MergeTracker) -> None:
    """Count evidence, but keep unanswered tries until the end of their run shows whether it had a route."""
    rows = [(each.run_id, each.location_id, each.at, each.reason) for each in evidence if not each.has_answer]
    deferred = set(await query.fetch_values(conn, _DEFER, *columns(rows)) if rows else ())
    counted = [each for each in evidence if each.has_answer or each.run_id not in deferred]
    await count_evidence(conn, counted, tracker.add_events)


async def count_evidence(
    conn: Connection, evidence: Sequence[Evidence], publish: PublishEvents | None = None
) -> None:
    """Pass evidence to the life cycle of its findings, and note the retests that have passed."""
    if not evidence:
        return
    await locks.lock_findings(conn, [each.workspace_id for each in evidence])
    runs = await fetch_runs(conn, (each.run_id for each in evidence))
    grouped: dict[tuple[UUID, UUID, datetime, str, Proof | None, bool], set[UUID]] = defaultdict(set)
    for each in evidence:
        grouped[each.finding_id, each.run_id, each.at, each.reason, each.proof, each.is_claimed].add(
            each.location_id
        )
    causes = [
        NotSeen(
            finding_id,
            CauseKind.SCAN,
            at,
            reason,
            proof,
            location_ids,
            runs[run_id]["created_at"],
            is_rescan=runs[run_id]["rescan_of"] is not None,
            is_retest=runs[run_id]["rescan_of"] == finding_id,
            is_claimed=is_claimed,
            run_id=run_id,
        )
        for (finding_id, run_id, at, reason, proof, is_claimed), location_ids in grouped.items()
    ]
    states = await apply_causes(conn, causes, publish)
    for finding_id, run_id, at, reason, proof, _ in grouped:
        is_retested = runs[run_id]["rescan_of"] == finding_id and finding_id in states
        if proof and is_retested and states[finding_id].is_verified:
            await conn.execute(_RECORD_PASSED, finding_id, run_id, at, reason)
