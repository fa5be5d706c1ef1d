# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Storage of the weaknesses that scans report, as findings and their locations."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from typing import Final
from uuid import UUID

from runlane.core.names import MANUAL_TOOL
from runlane.core.offload import run_in_thread
from runlane.core.redaction.scrub import scrub_text
from runlane.core.severities import RecordSeverity
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.tables import vulnerabilities
from runlane.inventory import history, intents
from runlane.inventory.events import finding_columns_sql, finding_detected
from runlane.inventory.findings import rechecks
from runlane.inventory.findings.conditions import IS_DISMISSED, IS_OPEN
from runlane.inventory.findings.lifecycle import CauseKind, Seen
from runlane.inventory.findings.locations import ANY_NAME, choose_hosts, has_left_sql
from runlane.inventory.findings.transitions import apply_causes
from runlane.inventory.merging.file_contents import find_unjudged
from runlane.inventory.merging.folding import Folding
from runlane.inventory.merging.former_keys import adopt_former_keys, join_wider_findings
from runlane.inventory.merging.observations import (
    MergeJob,
    MergeTracker,
    Observation,
    chunks,
    deduplicate,
    read_ahead,
)
from runlane.inventory.merging.reentries import keep_earlier_entries
from runlane.inventory.merging.sightings import CheckJob, Sighting, assign_findings, describe_jobs
from runlane.inventory.merging.subjects import PinnedAsset, filter_own_records, pin_assets
from runlane.inventory.merging.upserts import (
    array_literal,
    assign_sql,
    entry_presence_sql,
    presence_sql,
    to_json,
)
from runlane.inventory.merging.urls import merge_urls
from runlane.inventory.merging.web import merge_libraries
from runlane.scanning.catalog import LIBRARY_TOOL, PROBE_NAMES
from runlane.scanning.tools.intent import INTENT_CHECKS
from runlane.scanning.tools.records import FindingRecord
from runlane.scanning.tools.redaction import mask_command

MAX_MATCHES: Final = 100
"""Distinct matches kept per finding."""

_RECORD_COLUMNS: Final = tuple(
    field.name
    for field in fields(FindingRecord)
    if field.name in vulnerabilities.c
    and field.name not in ("discriminator", "evidence", "matched_at", "reproduction")  # redacted first
    and field.name not in ("url", "port")
)
"""The columns that are copied from record fields of the same name."""

_COLUMNS: Final = f"""workspace_id, asset_id, service_id, run_id, tool_id, check_id, fingerprint, url, port,
  discriminator, reference_urls, first_seen, last_seen, {", ".join(_RECORD_COLUMNS)}"""

_MATCH_COLUMNS: Final = "matches, evidence, matched_at, reproduction"
_IS_TEXT: Final = r"m ->> 'transcript' !~ '\\(0|x[01])'"
"""Transcripts show control bytes as escapes."""


def _matches_sql(matches: str) -> str:
    """Build a query that combines several detections of one vulnerability, for example at different URLs.

    `matches` is a SQL expression for a JSON array of detections. The query returns four columns:

    1. Up to `MAX_MATCHES` distinct detections.
    2. Their combined evidence, and after an empty line the first one's transcript unless that is binary.
    3. The location of the first detection.
    4. The instructions for reproducing the first detection.
    """
    return f"""
SELECT coalesce(jsonb_agg(m), '[]'),
       nullif(concat_ws(E'\\n\\n', string_agg(DISTINCT m ->> 'evidence', E'\\n'),
                        jsonb_agg(CASE WHEN {_IS_TEXT} THEN m END) -> 0 ->> 'transcript'), ''),
       jsonb_agg(m) -> 0 ->> 'matched_at', jsonb_agg(m) -> 0 ->> 'reproduction'
FROM (SELECT DISTINCT m FROM jsonb_array_elements({matches}) AS m ORDER BY m LIMIT {MAX_MATCHES}) AS kept"""


_PROBES: Final = array_literal(PROBE_NAMES)

# Of several tools that report a finding, a built-in check supplies the details and decides when it resolves.
# It is part of every default scan, whereas a program may be missing from the next one. A person's report
# ranks last, because it cannot be checked again.
_NEW_RANK, _OLD_RANK = (
    f"({row}.tool_id = ANY ('{_PROBES}'), {row}.tool_id <> '{MANUAL_TOOL}', {row}.last_seen)"
    for row in ("excluded", "v")
)
_IS_PREFERRED: Final = f"{_NEW_RANK} >= {_OLD_RANK}"
_HAS_PROFILE: Final = f"(excluded.profile_key NOTNULL OR excluded.tool_id = ANY ('{_PROBES}'))"

# Equal ranks mean another chunk of the same scan.
_LATEST_MATCHES: Final = f"""CASE WHEN {_NEW_RANK} > {_OLD_RANK} THEN excluded.matches
  WHEN {_NEW_RANK} = {_OLD_RANK} THEN v.matches || excluded.matches ELSE v.matches END"""

_IS_SAME_PLACE: Final = "excluded.asset_id = v.asset_id AND excluded.port IS NOT DISTINCT FROM v.port"

# A finding that is open and has no evidence against it needs no decision.
_UPSERT: Final = f"""
INSERT INTO vulnerabilities AS v ({_COLUMNS}, {_MATCH_COLUMNS})
SELECT {_COLUMNS}, matched.*
FROM json_populate_recordset(NULL::vulnerabilities, $1::text::json) AS r,
  LATERAL ({_matches_sql("r.matches")}) AS matched
ORDER BY r.workspace_id, r.fingerprint
ON CONFLICT (workspace_id, fingerprint) DO UPDATE SET
  {assign_sql("v", ("service_id",), f"{_IS_SAME_PLACE} AND excluded.service_id IS NOT NULL")},
  {assign_sql("v", ("url",), f"{_IS_SAME_PLACE} AND {_IS_PREFERRED}")},
  {assign_sql("v", ("tool_id", "discriminator", "reference_urls", *_RECORD_COLUMNS), _IS_PREFERRED)},
  ({_MATCH_COLUMNS}) = ({_matches_sql(_LATEST_MATCHES)}),
  {entry_presence_sql("v")}
RETURNING {finding_columns_sql("v")}, v.fingerprint, v.{IS_DISMISSED} AS is_dismissed,
          v.last_seen AS at, old.effective_severity AS previous_severity,
          v.{IS_OPEN} AND (v.severity_rank > old.severity_rank
            OR old.verdict IS NOT NULL AND v.verdict IS NULL) AS is_raised,
          old.id IS NULL AS is_new, NOT v.{IS_OPEN} OR v.status_reason IS NOT NULL AS needs_decision
"""

_SIGHTINGS: Final = """json_to_recordset($rows::text::json) AS r (
  workspace_id uuid, finding_id uuid, asset_ids uuid[], address inet, port int, protocol text, key bytea,
  site bytea, url text, tool_id text, profile_key bytea, witness jsonb, first_seen timestamptz,
  last_seen timestamptz, run_started_at timestamptz, contents text[], claimable text[], places text[])"""

# A dismissal still covers the contents that one scan has missed. Equal times mean chunks of one scan.
# Claimable names add up, because one of several may be taken while the others keep the check matching.
_UPSERT_LOCATIONS: Final = f"""
INSERT INTO finding_locations AS v (workspace_id, finding_id, observed_id, asset_id, service_id, address,
  port, key, site, url, tool_id, profile_key, witness, siblings, first_seen, last_seen, contents, claimable,
  places)
SELECT DISTINCT ON (a.id, r.key, r.address) r.workspace_id, r.finding_id, r.finding_id, a.id,
  (SELECT id FROM asset_services
   WHERE (workspace_id, asset_id, port, protocol) = (r.workspace_id, a.id, r.port, r.protocol)
     AND protocol = 'tcp'),
  r.address, r.port, r.key, r.site, r.url, r.tool_id, r.profile_key, r.witness,
  CASE WHEN r.address IS NULL THEN '{{}}' WHEN a.addresses <> '{{}}' THEN a.addresses ELSE ARRAY(
    SELECT DISTINCT address FROM ports
    WHERE workspace_id = r.workspace_id AND asset_id = a.id AND missed = 0 AND closed_at IS NULL) END,
  r.first_seen, r.last_seen, r.contents, r.claimable, r.places
FROM {_SIGHTINGS}, unnest(r.asset_ids) wanted, {lookup_sql("assets", "id = wanted")} a
ORDER BY a.id, r.key, r.address, r.last_seen DESC
ON CONFLICT (workspace_id, asset_id, key, address) DO UPDATE SET
  service_id = coalesce(excluded.service_id, v.service_id),
  {assign_sql("v", ("tool_id", "url", "site", "places"), _IS_PREFERRED)},
  {assign_sql("v", ("profile_key",), f"{_IS_PREFERRED} AND {_HAS_PROFILE}")},
  {assign_sql("v", ("siblings",))},
  contents = CASE WHEN excluded.contents IS NULL THEN v.contents
                  WHEN excluded.last_seen <= v.last_seen
                    OR (SELECT f.{IS_DISMISSED} FROM vulnerabilities f WHERE f.id = v.finding_id)
                  THEN ARRAY(SELECT DISTINCT unnest(v.contents || excluded.contents))
                  ELSE excluded.contents END,
  claimable = CASE WHEN v.ended_at IS NOT NULL THEN excluded.claimable
                   ELSE ARRAY(SELECT DISTINCT unnest(v.claimable || excluded.claimable) ORDER BY 1) END,
  claimed_at = CASE WHEN v.claimed_at > excluded.last_seen THEN v.claimed_at END,
  witness = CASE WHEN NOT {_IS_PREFERRED} THEN v.witness
                 WHEN excluded.tool_id = v.tool_id THEN coalesce(excluded.witness, v.witness)
                 ELSE excluded.witness END,
  status = CASE WHEN v.ended_at > excluded.last_seen THEN v.status ELSE 'open' END,
  status_reason = CASE WHEN excluded.last_seen < v.rechecked_at THEN v.status_reason END,
  {presence_sql("v", "ended_at")}
"""

# The finding has moved on from the addresses that its hosts have left. A weakness of a service is also
# confirmed for the other hosts that still have its address.
_UPDATE_OTHER_LOCATIONS: Final = f"""
WITH other AS MATERIALIZED (
  SELECT l.id, max(r.last_seen) AS at, bool_or(l.address = r.address) AS is_confirmed,
    bool_and(l.last_seen < r.run_started_at AND {has_left_sql("l.address", "h")}) AS has_left
  FROM {_SIGHTINGS}, LATERAL (
    SELECT own.* FROM unnest(r.asset_ids) wanted,
      {lookup_sql("finding_locations", "(workspace_id, asset_id, key) = (r.workspace_id, wanted, r.key)")} own
    UNION ALL
    SELECT * FROM finding_locations
    WHERE r.site = {ANY_NAME}
      AND (workspace_id, address, site, key) = (r.workspace_id, r.address, r.site, r.key) {AS_LOOKUP}) l,
    {lookup_sql("assets", "id = l.asset_id")} h
  WHERE l.finding_id = r.finding_id AND l.last_seen < r.last_seen
  GROUP BY l.id
), dropped AS (
  DELETE FROM finding_locations WHERE id = ANY (ARRAY(SELECT id FROM other WHERE has_left))
)
UPDATE finding_locations l
SET last_seen = o.at, missed = 0, status = 'open', status_reason = NULL, ended_at = NULL
FROM other o
WHERE l.id = o.id AND l.id = ANY (ARRAY(SELECT id FROM other WHERE is_confirmed AND NOT has_left))
  AND o.at >= coalesce(l.ended_at, o.at)
"""


async def merge_findings(conn: Connection, jobs: Sequence[MergeJob], tracker: MergeTracker) -> None:
    """Add the vulnerabilities that these jobs found to the inventory.

    `rechecks` decides about the known findings that they did not report. A job's findings about hosts that it
    was not asked to scan are skipped. Credentials in the evidence are redacted. The URLs that the jobs
    crawled are merged too.
    """
    assets = await pin_assets(conn, jobs)
    checks = await describe_jobs(conn, jobs, assets)
    crawls: dict[UUID, MergeJob] = {}
    folding = Folding()
    allowed: dict[tuple[UUID, bytes], str | None] = {}

    for tool_id in sorted({job.tool_id for job in jobs}):  # Separately, so that `_UPSERT` ranks the tools.
        of_tool = [job for job in jobs if job.tool_id == tool_id]
        async for chunk in read_ahead(chunks(of_tool, FindingRecord, others=crawls)):
            own = filter_own_records(chunk, assets, tracker)
            reported = [Sighting(checks[job.job_id], record) for _, job, record in own]
            if seen := await folding.apply(conn, await _drop_allowed(conn, reported, allowed)):
                await store_sightings(conn, seen, tracker)
    await rechecks.apply_rechecks(
        conn, checks, folding.reasons | {key: why for key, why in allowed.items() if why}, tracker
    )
    readers = (each for each in checks.values() if each.job.tool_id == LIBRARY_TOOL)
    await merge_libraries(conn, (each for each in readers if _is_first_address(each, assets)), tracker)
    if crawled := [_as_crawl(job, checks.get(job.job_id), assets) for job in crawls.values()]:
        await merge_urls(conn, crawled, tracker)


async def store_sightings(conn: Connection, sightings: Sequence[Sighting], tracker: MergeTracker) -> None:
    """Store one tool's sightings as findings, and publish their events. The caller holds `lock_findings`."""
    seen = await join_wider_findings(conn, sightings)
    await adopt_former_keys(conn, seen, tracker)
    await assign_findings(conn, seen, tracker)
    await keep_earlier_entries(conn, seen)
    rows = await _upsert(conn, seen, tracker)
    await apply_causes(conn, await find_unjudged(conn, seen, rows), tracker.add_events)
    await _upsert_locations(conn, seen, rows, tracker)
    observed = ((rows[each.fingerprint]["id"], each.check.job, each.record) for each in seen)
    await history.record_findings(conn, observed)
    await tracker.flush()


async def _drop_allowed(
    conn: Connection, sightings: Sequence[Sighting], reasons: dict[tuple[UUID, bytes], str | None]
) -> list[Sighting]:
    """Leave out the open pages that their owners intend, whatever the job was told when it began.

    `reasons` gets, by job ID and key, why a finding ends, or None if another of its pages keeps it open.
    """
    judged = [each for each in sightings if each.record.check in INTENT_CHECKS]
    hosts = ((each.check.job.workspace_id, each.check.asset_id) for each in judged)
    rules, dropped = await intents.load_rules(conn, hosts), set()
    for each in judged:
        record, key = each.record, (each.check.job.job_id, each.record.key)
        if rules[each.check.asset_id].get_intent(record.port or 0).is_violated(record.check, record.url):
            reasons[key] = None
        else:
            reasons.setdefault(key, intents.explain_allowed(record.check))
            dropped.add(id(each))
    return [each for each in sightings if id(each) not in dropped]


def _is_first_address(check: CheckJob, assets: Mapping[UUID, PinnedAsset]) -> bool:
    """Return whether a job speaks for a site that is checked on several addresses, so a run counts once."""
    first = min(assets[check.asset_id].addresses, key=lambda address: (":" in address, address), default=None)
    return first in (None, check.address)


def _as_crawl(job: MergeJob, check: CheckJob | None, assets: Mapping[UUID, PinnedAsset]) -> MergeJob:
    """Return a check job with the coverage of its crawl."""
    is_first = check is not None and _is_first_address(check, assets)
    coverage = job.coverage.get("crawl")
    return replace(job, coverage=coverage if is_first and isinstance(coverage, dict) else {})


async def _upsert(conn: Connection, seen: Sequence[Sighting], tracker: MergeTracker) -> dict[bytes, Record]:
    """Store the findings, and return their rows by fingerprint."""
    unique = deduplicate(((each.fingerprint, each.check.job, each) for each in seen), _rank)
    matches: dict[bytes, list[dict[str, str | None]]] = defaultdict(list)
    for each in seen:
        job, record = each.check.job, each.record
        match = {
            "matched_at": record.matched_at,
            "evidence": record.evidence,
            "transcript": record.transcript,
            "reproduction": record.reproduction,
        }
        tracker.count_accepted(job, (record.key, *match.values()))
        if job.observed_at == unique[each.fingerprint].newest.observed_at:
            # For `member_views.sql`, which withholds what was recorded on another team's host.
            matches[each.fingerprint].append(match | {"host_id": str(each.check.asset_id)})

    def redact_rows() -> list[dict[str, object]]:
        return [
            {
                "fingerprint": _bytea(key),
                "matches": [_scrub_match(each) for each in matches[key]],
                **_finding_row(observed),
            }
            for key, observed in unique.items()
        ]

    values = await run_in_thread(seen[0].check.job.workspace_id, redact_rows)
    rows = await conn.fetch(_UPSERT, to_json(values))

    def build_events() -> None:
        for row in rows:
            observed = unique[row["fingerprint"]]
            job = observed.oldest if row["is_new"] else observed.newest
            if row["is_new"]:
                tracker.count_new(job)
            if row["is_new"] or row["is_raised"]:
                tracker.events.append(finding_detected(row, job.run_id))

    tracker.defer(build_events)
    return {row["fingerprint"]: row for row in rows}


def _scrub_match(match: Mapping[str, str | None]) -> dict[str, str | None]:
    return {
        name: text and (mask_command(text, scrub_text) if name == "reproduction" else scrub_text(text))
        for name, text in match.items()
    }


async def _upsert_locations(
    conn: Connection, seen: Sequence[Sighting], findings: Mapping[bytes, Record], tracker: MergeTracker
) -> None:
    keyed = [((each.check.asset_id, each.record.key, each.address), each.check.job, each) for each in seen]
    contents: dict[object, set[str]] = defaultdict(set)
    for key, _, each in keyed:
        contents[key].update(each.record.contents)
    rows, known, causes = [], [], {}
    for key, observed in deduplicate(keyed, _rank).items():
        finding = findings[observed.record.fingerprint]
        rows.append(_location_row(observed, finding["id"]) | {"contents": sorted(contents[key]) or None})
        if not finding["is_new"]:
            known.append(rows[-1])
        if finding["needs_decision"]:
            job = observed.newest
            causes[finding["id"]] = Seen(finding["id"], CauseKind.SCAN, job.observed_at, run_id=job.run_id)
    await query.execute(conn, _UPSERT_LOCATIONS, rows=to_json(rows))
    if known:
        await query.execute(conn, _UPDATE_OTHER_LOCATIONS, rows=to_json(known))
        await choose_hosts(conn, [row["id"] for row in findings.values() if not row["is_new"]])
    await apply_causes(conn, list(causes.values()), tracker.add_events)


def _rank(sighting: Sighting) -> tuple[object, ...]:
    record = sighting.record
    return (list(RecordSeverity).index(record.severity), record.url or "", record.name, record.evidence or "")


def _finding_row(observed: Observation[Sighting]) -> dict[str, object]:
    record, check = observed.record.record, observed.record.check
    service = record.protocol == "tcp" and check.services.get((check.asset_id, record.port or 0))
    return {
        **_shared_columns(observed),
        **{name: getattr(record, name) for name in _RECORD_COLUMNS},
        "asset_id": check.asset_id,
        "service_id": service["id"] if service else None,
        "run_id": observed.oldest.run_id,
        "check_id": record.check,
        "discriminator": record.discriminator and scrub_text(record.discriminator),
        "reference_urls": record.references,
    }


def _location_row(observed: Observation[Sighting], finding_id: UUID) -> dict[str, object]:
    sighting = observed.record
    record, coverage = sighting.record, sighting.check.coverage
    profile_key = coverage and coverage.profile_key(observed.newest.tool_id)
    return {
        **_shared_columns(observed),
        "finding_id": finding_id,
        "asset_ids": sighting.asset_ids,
        "address": sighting.address,
        "protocol": record.protocol,
        "key": _bytea(record.key),
        "site": _bytea(sighting.site),
        "profile_key": profile_key and _bytea(profile_key),
        "witness": (coverage and coverage.witness) or None,
        "claimable": record.claimable,
        "places": sighting.places,
        "run_started_at": sighting.check.run_started_at,
    }


def _shared_columns(observed: Observation[Sighting]) -> dict[str, object]:
    return {
        "workspace_id": observed.newest.workspace_id,
        "tool_id": observed.newest.tool_id,
        "url": observed.record.record.url,
        "port": observed.record.record.port,
        "first_seen": observed.oldest.observed_at,
        "last_seen": observed.newest.observed_at,
    }


def _bytea(value: bytes) -> str:
    return f"\\x{value.hex()}"
