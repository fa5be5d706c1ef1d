# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Storage of findings in the `vulnerabilities` table."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import fields
from typing import Final, TypeAlias
from uuid import UUID

from runlane.core.offload import run_in_thread
from runlane.db.connection import Connection
from runlane.db.query import to_row
from runlane.db.tables import vulnerabilities
from runlane.events import scrub_text
from runlane.registry.inventory import events, history
from runlane.registry.inventory.observations import (
    MISSES_TO_CLOSE,
    CheckCoverage,
    MergeJob,
    MergeTracker,
    Observation,
    can_prove_absence,
    check_coverage,
    chunks,
    deduplicate,
    inconclusive_urls,
    read_ahead,
)
from runlane.registry.inventory.planner_statistics import of_asset_sql
from runlane.registry.inventory.subjects import (
    ServiceIds,
    filter_own_records,
    find_rescans,
    find_services,
    pin_assets,
)
from runlane.registry.inventory.triage import IS_OPEN
from runlane.registry.inventory.upserts import (
    array_literal,
    assign_sql,
    entry_presence_sql,
    to_json,
)
from runlane.tools import TOOLS, Toolset
from runlane.tools.records import FindingRecord, RecordSeverity, digest

MAX_MATCHES: Final = 100
"""Distinct matches kept per finding."""

_RECORD_COLUMNS: Final = tuple(
    field.name
    for field in fields(FindingRecord)
    if field.name in vulnerabilities.c
    and field.name not in ("discriminator", "evidence", "matched_at", "reproduction")  # redacted first
)
"""The columns that are copied from record fields of the same name."""

_COLUMNS: Final = f"""workspace_id, asset_id, service_id, run_id, tool_id, check_id, fingerprint,
  discriminator, reference_urls, profile_key, first_seen, last_seen, {", ".join(_RECORD_COLUMNS)}"""

_MATCH_COLUMNS: Final = "matches, evidence, matched_at, reproduction"


def _matches_sql(matches: str) -> str:
    """Build a query that combines several detections of one vulnerability, for example at different URLs.

    `matches` is a SQL expression for a JSON array of detections. The query returns four columns:

    1. Up to `MAX_MATCHES` distinct detections.
    2. Their combined evidence.
    3. The location of the first detection.
    4. The instructions for reproducing the first detection.
    """
    return f"""
SELECT coalesce(jsonb_agg(m), '[]'), string_agg(DISTINCT m ->> 'evidence', E'\\n'),
       jsonb_agg(m) -> 0 ->> 'matched_at', jsonb_agg(m) -> 0 ->> 'reproduction'
FROM (SELECT DISTINCT m FROM jsonb_array_elements({matches}) AS m ORDER BY m LIMIT {MAX_MATCHES}) AS kept"""


_PROBES: Final = array_literal(name for name, tool in TOOLS.items() if tool.toolset is Toolset.PROBE)

# Of several tools that report a finding, a built-in check supplies the details and decides when it resolves.
# It is part of every default scan, whereas a program may be missing from the next one.
_NEW_RANK: Final = f"(excluded.tool_id = ANY ('{_PROBES}'), excluded.last_seen)"
_OLD_RANK: Final = f"(v.tool_id = ANY ('{_PROBES}'), v.last_seen)"
_IS_PREFERRED: Final = f"{_NEW_RANK} >= {_OLD_RANK}"
_HAS_PROFILE: Final = f"(excluded.profile_key NOTNULL OR excluded.tool_id = ANY ('{_PROBES}'))"

# Equal ranks mean another chunk of the same scan.
_LATEST_MATCHES: Final = f"""CASE WHEN {_NEW_RANK} > {_OLD_RANK} THEN excluded.matches
  WHEN {_NEW_RANK} = {_OLD_RANK} THEN v.matches || excluded.matches ELSE v.matches END"""

_UPSERT: Final = f"""
INSERT INTO vulnerabilities AS v ({_COLUMNS}, {_MATCH_COLUMNS})
SELECT {_COLUMNS}, matched.*
FROM json_populate_recordset(NULL::vulnerabilities, $1::text::json) AS r,
  LATERAL ({_matches_sql("r.matches")}) AS matched
ORDER BY r.workspace_id, r.fingerprint
ON CONFLICT (workspace_id, fingerprint) DO UPDATE SET
  service_id = coalesce(excluded.service_id, v.service_id),
  {assign_sql("v", ("tool_id", "reference_urls", *_RECORD_COLUMNS), _IS_PREFERRED)},
  {assign_sql("v", ("profile_key",), f"{_IS_PREFERRED} AND {_HAS_PROFILE}")},
  ({_MATCH_COLUMNS}) = ({_matches_sql(_LATEST_MATCHES)}),
  status = CASE WHEN excluded.last_seen >= v.resolved_at THEN 'open' ELSE v.status END,
  triage = CASE WHEN excluded.last_seen >= v.resolved_at THEN NULL ELSE v.triage END,
  {entry_presence_sql("v", "resolved_at")}
RETURNING v.workspace_id, v.id, v.asset_id, v.check_id, v.effective_severity AS severity, v.fingerprint,
          v.last_seen AS at, v.url, old.effective_severity AS previous_severity,
          v.{IS_OPEN} AND v.severity_rank > old.severity_rank AS is_raised,
          old.id IS NULL AS is_new, old.status = 'resolved' AND v.status = 'open' AS is_back
"""

# A job without a port covers the UDP ports of its checks.
# OFFSET 0 forces one lookup per job. A join could read the findings of all assets.
_MISSED: Final = f"""
  FROM json_to_recordset($1::text::json) AS job (
    workspace_id uuid, asset_id uuid, run_id uuid, tool_id text, observed_at timestamptz, port int, path text,
    checks text[], profile_key bytea, inconclusive text[], inconclusive_checks text[], tags text[])
  CROSS JOIN LATERAL (
    SELECT * FROM vulnerabilities v
    WHERE v.workspace_id = job.workspace_id AND {of_asset_sql("v", "job.asset_id")}
    OFFSET 0) v
  WHERE v.last_seen < job.observed_at AND NOT coalesce(v.url, '') ^@ ANY (job.inconclusive)
    AND v.check_id <> ALL (job.inconclusive_checks)
    AND (v.profile_key = job.profile_key AND (cardinality(job.tags) = 0 OR v.tags && job.tags)
         OR v.tool_id = job.tool_id AND v.check_id = ANY (job.checks)
            AND (v.port IS NOT DISTINCT FROM job.port OR job.port IS NULL AND v.protocol = 'udp')
            AND coalesce(substring(v.url FROM '://[^/]*(.*)'), '/') ^@ job.path)
"""

# This is the evidence for a retest's result, also of a finding that is accepted or was resolved by hand.
_RECORD_PASSED: Final = f"""
INSERT INTO run_observations (workspace_id, run_id, entry_id, asset_id, kind, is_present, attributes,
                              observed_at)
SELECT DISTINCT ON (job.run_id)
  v.workspace_id, job.run_id, v.id, v.asset_id, 'finding', false, jsonb_build_object('is_rechecked', true),
  job.observed_at
{_MISSED} AND v.id = (SELECT rescan_of FROM job_histories WHERE id = job.run_id)
ON CONFLICT (run_id, entry_id) DO UPDATE SET attributes = run_observations.attributes || excluded.attributes
"""

# Only open findings resolve automatically. Accepted and false positive ones keep their status.
_CLOSE: Final = f"""
WITH missing AS (
  SELECT v.id, count(*)::int AS misses, max(job.observed_at) AS observed_at,
    (array_agg(job.run_id ORDER BY job.observed_at DESC))[1] AS run_id
  {_MISSED} AND v.{IS_OPEN}
  GROUP BY v.id
), counted AS (
  UPDATE vulnerabilities v
  SET missed = v.missed + m.misses,
      status = CASE WHEN v.missed + m.misses >= $2 THEN 'resolved' ELSE v.status END,
      triage = CASE WHEN v.missed + m.misses >= $2 THEN NULL ELSE v.triage END,
      resolved_at = CASE WHEN v.missed + m.misses >= $2 THEN m.observed_at END
  FROM missing m
  WHERE v.id = m.id AND v.{IS_OPEN}
  RETURNING v.workspace_id, v.id, v.asset_id, v.check_id, v.effective_severity AS severity,
            v.resolved_at AS at, m.run_id
)
SELECT * FROM counted WHERE at IS NOT NULL
"""

_Seen: TypeAlias = tuple[bytes, MergeJob, FindingRecord]


async def merge_findings(conn: Connection, jobs: Sequence[MergeJob], tracker: MergeTracker) -> None:
    """Add the vulnerabilities that these jobs found to the inventory.

    A known finding is marked as resolved once `MISSES_TO_CLOSE` scans in a row no longer find it. A job's
    findings about hosts that it was not asked to scan are skipped. Credentials in the evidence are redacted.
    """
    assets = await pin_assets(conn, jobs)
    services = await find_services(conn, jobs)
    coverages = {
        job.job_id: coverage
        for job in jobs
        if job.asset_id in assets and (coverage := check_coverage(job.coverage))
        if coverage.host in assets[job.asset_id].hosts
    }
    for tool_id in sorted({job.tool_id for job in jobs}):  # Separately, so that `_UPSERT` ranks the tools.
        async for chunk in read_ahead(chunks([job for job in jobs if job.tool_id == tool_id], FindingRecord)):
            seen: list[_Seen] = [
                (digest(str(asset_id), record.key.hex()), job, record)
                for asset_id, job, record in filter_own_records(chunk, assets, tracker)
            ]
            if seen:
                ids = await _upsert(conn, seen, services, coverages, tracker)
                await history.record_findings(conn, ((ids[key], job, record) for key, job, record in seen))
                await tracker.flush()
    await _close(conn, jobs, coverages, tracker)


async def _upsert(
    conn: Connection,
    seen: Sequence[_Seen],
    services: ServiceIds,
    coverages: Mapping[UUID, CheckCoverage],
    tracker: MergeTracker,
) -> dict[bytes, UUID]:
    unique = deduplicate(seen, _rank)
    matches: dict[bytes, list[dict[str, str | None]]] = defaultdict(list)
    for key, job, record in seen:
        match = {
            "matched_at": record.matched_at,
            "evidence": record.evidence,
            "reproduction": record.reproduction,
        }
        tracker.count_accepted(job, (key, *match.values()))
        if job.observed_at == unique[key].newest.observed_at:
            matches[key].append(match)

    def redact_rows() -> list[dict[str, object]]:
        return [
            {
                "fingerprint": _bytea(key),
                "matches": [
                    {name: text and scrub_text(text) for name, text in each.items()} for each in matches[key]
                ],
                **_row(observed, services, coverages),
            }
            for key, observed in unique.items()
        ]

    values = await run_in_thread(seen[0][1].workspace_id, redact_rows)
    rows = await conn.fetch(_UPSERT, to_json(values))

    def build_events() -> None:
        for row in rows:
            observed = unique[row["fingerprint"]]
            if row["is_new"]:
                tracker.count_new(observed.oldest)
                tracker.events.append(
                    events.vulnerability_detected(
                        observed.oldest, row["id"], row["asset_id"], observed.record
                    )
                )
            elif row["is_back"]:
                tracker.events.append(
                    events.vulnerability_reopened(to_row(row, events.FindingChange), observed.newest.run_id)
                )
            elif row["is_raised"]:
                tracker.events.append(events.vulnerability_raised(row, observed.newest.run_id))

    tracker.defer(build_events)
    return {row["fingerprint"]: row["id"] for row in rows}


async def _close(
    conn: Connection, jobs: Sequence[MergeJob], coverages: Mapping[UUID, CheckCoverage], tracker: MergeTracker
) -> None:
    scans = [
        {
            **_job_columns(job, coverage),
            "run_id": job.run_id,
            "observed_at": job.observed_at,
            "port": coverage.port,
            "path": coverage.path,
            "checks": coverage.checks,
            "tags": coverage.tags,
            "inconclusive_checks": coverage.inconclusive_checks,
            "inconclusive": inconclusive_urls(job.coverage),
        }
        for job in jobs
        if can_prove_absence(job) and (coverage := coverages.get(job.job_id))
    ]
    rescans = await find_rescans(conn, jobs)
    if repeated := [scan for scan in scans if scan["run_id"] in rescans]:
        await conn.execute(_RECORD_PASSED, to_json(repeated))
        scans += repeated * (MISSES_TO_CLOSE - 1)
    for row in await conn.fetch(_CLOSE, to_json(scans), MISSES_TO_CLOSE) if scans else ():
        tracker.events.append(events.vulnerability_resolved(to_row(row, events.FindingChange), row["run_id"]))


def _rank(record: FindingRecord) -> tuple[object, ...]:
    return (list(RecordSeverity).index(record.severity), record.url or "", record.name, record.evidence or "")


def _row(
    observed: Observation[FindingRecord], services: ServiceIds, coverages: Mapping[UUID, CheckCoverage]
) -> dict[str, object]:
    record, job = observed.record, observed.newest
    tcp_port = record.port if record.protocol == "tcp" else None
    return {
        **_job_columns(job, coverages.get(job.job_id)),
        **{name: getattr(record, name) for name in _RECORD_COLUMNS},
        "service_id": services.get((job.asset_id, tcp_port)) if job.asset_id and tcp_port else None,
        "run_id": observed.oldest.run_id,
        "check_id": record.check,
        "discriminator": record.discriminator and scrub_text(record.discriminator),
        "reference_urls": record.references,
        "first_seen": observed.oldest.observed_at,
        "last_seen": job.observed_at,
    }


def _job_columns(job: MergeJob, coverage: CheckCoverage | None) -> dict[str, object]:
    key = coverage.profile_key(job.tool_id) if coverage else None
    return {
        "workspace_id": job.workspace_id,
        "asset_id": job.asset_id,
        "tool_id": job.tool_id,
        "profile_key": key and _bytea(key),
    }


def _bytea(value: bytes) -> str:
    return f"\\x{value.hex()}"
