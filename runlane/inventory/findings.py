# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Storage of findings in the `vulnerabilities` table."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import fields
from typing import Final, TypeAlias
from uuid import UUID

from runlane.core.offload import run_in_thread
from runlane.core.redaction.scrub import scrub_text
from runlane.db.connection import Connection
from runlane.db.query import to_row
from runlane.db.tables import vulnerabilities
from runlane.inventory import events, history, rechecks
from runlane.inventory.observations import (
    CheckCoverage,
    MergeJob,
    MergeTracker,
    Observation,
    chunks,
    deduplicate,
    read_ahead,
)
from runlane.inventory.subjects import (
    ServiceIds,
    filter_own_records,
    find_services,
    pin_assets,
)
from runlane.inventory.triage import IS_OPEN
from runlane.inventory.upserts import (
    array_literal,
    assign_sql,
    entry_presence_sql,
    to_json,
)
from runlane.scanning.catalog import PROBE_NAMES
from runlane.scanning.tools.records import FindingRecord, RecordSeverity, digest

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
  discriminator, reference_urls, profile_key, witness, first_seen, last_seen, {", ".join(_RECORD_COLUMNS)}"""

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


_PROBES: Final = array_literal(PROBE_NAMES)

# Of several tools that report a finding, a built-in check supplies the details and decides when it resolves.
# It is part of every default scan, whereas a program may be missing from the next one.
_NEW_RANK: Final = f"(excluded.tool_id = ANY ('{_PROBES}'), excluded.last_seen)"
_OLD_RANK: Final = f"(v.tool_id = ANY ('{_PROBES}'), v.last_seen)"
_IS_PREFERRED: Final = f"{_NEW_RANK} >= {_OLD_RANK}"
_HAS_PROFILE: Final = f"(excluded.profile_key NOTNULL OR excluded.tool_id = ANY ('{_PROBES}'))"

# Equal ranks mean another chunk of the same scan.
_LATEST_MATCHES: Final = f"""CASE WHEN {_NEW_RANK} > {_OLD_RANK} THEN excluded.matches
  WHEN {_NEW_RANK} = {_OLD_RANK} THEN v.matches || excluded.matches ELSE v.matches END"""

_ENDED_AT: Final = "coalesce(v.unreachable_at, v.resolved_at, v.closed_at)"
_IS_BACK: Final = f"excluded.last_seen >= {_ENDED_AT}"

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
  witness = CASE WHEN NOT {_IS_PREFERRED} THEN v.witness
                 WHEN excluded.tool_id = v.tool_id THEN coalesce(excluded.witness, v.witness)
                 ELSE excluded.witness END,
  status = CASE WHEN {_IS_BACK} THEN 'open' ELSE v.status END,
  triage = CASE WHEN {_IS_BACK} THEN NULL ELSE v.triage END,
  status_reason = CASE WHEN excluded.last_seen < GREATEST(v.rechecked_at, {_ENDED_AT})
                       THEN v.status_reason END,
  unreachable_at = CASE WHEN v.unreachable_at > excluded.last_seen THEN v.unreachable_at END,
  closed_at = CASE WHEN v.closed_at > excluded.last_seen THEN v.closed_at END,
  {entry_presence_sql("v", "resolved_at")}
RETURNING v.workspace_id, v.id, v.asset_id, v.check_id, v.effective_severity AS severity, v.fingerprint,
          v.last_seen AS at, v.url, old.effective_severity AS previous_severity,
          v.{IS_OPEN} AND v.severity_rank > old.severity_rank AS is_raised,
          old.id IS NULL AS is_new, old.status <> v.status AS is_back, old.status AS status_before
"""

_Seen: TypeAlias = tuple[bytes, MergeJob, FindingRecord]


async def merge_findings(conn: Connection, jobs: Sequence[MergeJob], tracker: MergeTracker) -> None:
    """Add the vulnerabilities that these jobs found to the inventory.

    `rechecks` decides about the known findings that they did not report. A job's findings about hosts that it
    was not asked to scan are skipped. Credentials in the evidence are redacted.
    """
    assets = await pin_assets(conn, jobs)
    services = await find_services(conn, jobs)
    coverages = rechecks.read_coverages(jobs, assets)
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
    await rechecks.apply_rechecks(conn, [job for job in jobs if job.asset_id in assets], coverages, tracker)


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
                change, run_id = to_row(row, events.FindingChange), observed.newest.run_id
                tracker.events.append(
                    events.vulnerability_changed(change, run_id, row["status_before"], "open")
                )
            if row["is_raised"] and row["status_before"] not in ("resolved", "closed"):
                tracker.events.append(events.vulnerability_raised(row, observed.newest.run_id))

    tracker.defer(build_events)
    return {row["fingerprint"]: row["id"] for row in rows}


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
        "witness": (coverage and coverage.witness) or None,
    }


def _bytea(value: bytes) -> str:
    return f"\\x{value.hex()}"
