# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Merging of HTTP probe results into services, technologies and stored responses."""

from array import array
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields
from typing import Final
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.inventory import events, history
from runlane.inventory.merging.former_web import merge_former_web_services
from runlane.inventory.merging.mentions import list_mentions
from runlane.inventory.merging.observations import (
    INCONCLUSIVE_STATUSES,
    MISSES_TO_CLOSE,
    MergeJob,
    MergeTracker,
    Observation,
    can_prove_absence,
    chunks,
    columns,
    deduplicate,
    read_ahead,
)
from runlane.inventory.merging.sightings import CheckJob
from runlane.inventory.merging.subjects import PinnedAsset, filter_own_records, pin_assets
from runlane.inventory.merging.upserts import (
    array_literal,
    assign_sql,
    certificate_columns_sql,
    certificate_json,
    entry_presence_sql,
    presence_sql,
    to_json,
)
from runlane.scanning.catalog import LIBRARY_TOOL
from runlane.scanning.tools.outcomes import LIBRARIES, JobReason
from runlane.scanning.tools.products import NON_WEB_SERVICES
from runlane.scanning.tools.records import HttpRecord, Technology, parse_libraries

CHUNK_SIZE: Final = 500
"""Records per statement. Small, because one response can hold hundreds of kilobytes of headers."""

_RESPONSE_FIELDS: Final = tuple(field.name for field in fields(HttpRecord) if field.name != "key")

_IS_LATEST: Final = "(s.web_seen_at IS NULL OR s.web_seen_at <= excluded.web_seen_at)"

# A port scan keeps the known product when it sees no greeting, so only an HTTP response shows the change.
_WAS_OTHER_PROTOCOL: Final = f"""(excluded.last_seen >= s.last_seen AND s.banner IS NULL
  AND s.service = ANY ('{array_literal(sorted(NON_WEB_SERVICES))}'))"""

_COLUMNS: Final = """workspace_id uuid, asset_id uuid, run_id uuid, port int, scheme text, url text,
  status int, title text, server text, tls text, first_seen timestamptz, last_seen timestamptz,
  keeps_title boolean, access text"""
_UPSERT: Final = f"""
INSERT INTO asset_services AS s (workspace_id, asset_id, run_id, port, protocol, scheme, url, status, title,
                                 server, tls, web_seen_at, first_seen, last_seen, service, access)
SELECT r.workspace_id, r.asset_id, r.run_id, r.port, 'tcp', r.scheme, r.url, r.status,
       coalesce((SELECT k.title FROM asset_services k
                 WHERE r.keeps_title AND (k.workspace_id, k.asset_id, k.port, k.protocol, k.status)
                                       = (r.workspace_id, r.asset_id, r.port, 'tcp', r.status)), r.title),
       r.server, r.tls::jsonb, r.last_seen, r.first_seen, r.last_seen, 'http', r.access
FROM {query.unnest_sql("r", _COLUMNS)}
ORDER BY r.workspace_id, r.asset_id, r.port
ON CONFLICT (workspace_id, asset_id, port, protocol) DO UPDATE SET
  {assign_sql("s", ("scheme", "url", "status", "title", "server"), _IS_LATEST)},
  {assign_sql("s", ("tls",), f"{_IS_LATEST} AND (excluded.tls IS NOT NULL OR s.is_tls IS NOT TRUE)")},
  {assign_sql("s", ("service",), f"s.service IS NULL OR {_WAS_OTHER_PROTOCOL}")},
  {assign_sql("s", ("product", "version", "cpe"), _WAS_OTHER_PROTOCOL)},
  {assign_sql("s", ("access",), f"excluded.access IS NOT NULL AND ({_IS_LATEST} OR s.access IS NULL)")},
  web_seen_at = GREATEST(s.web_seen_at, excluded.web_seen_at),
  {entry_presence_sql("s", "closed_at")}
RETURNING s.workspace_id, s.id, s.asset_id, s.port, s.protocol, s.last_seen AS at, old.id IS NULL AS is_new,
          old.web_seen_at IS NULL AS is_first_answer,
          old.closed_at IS NOT NULL AND s.closed_at IS NULL AS is_back,
          {certificate_columns_sql("s")}
"""

_OBSERVE: Final = """
INSERT INTO http_responses AS o (workspace_id, run_id, service_id, job_id, url, status, response, observed_at)
SELECT r.workspace_id, r.run_id, r.service_id, r.job_id, r.url, r.status, r.response::jsonb, r.observed_at
FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::uuid[], $5::text[], $6::int[], $7::text[],
            $8::timestamptz[])
  AS r (workspace_id, run_id, service_id, job_id, url, status, response, observed_at)
ORDER BY r.run_id, r.service_id, r.job_id
ON CONFLICT (run_id, service_id, job_id) DO UPDATE SET
  url = excluded.url, status = excluded.status, response = excluded.response,
  observed_at = excluded.observed_at
WHERE excluded.observed_at >= o.observed_at
"""

# Only the tool that reported a version can withdraw it, or replace one that was read in a script.
_REPLACES_VERSION: Final = f"""excluded.last_seen >= t.last_seen
  AND ((excluded.version IS NULL OR t.tool_id = '{LIBRARY_TOOL}') AND t.version IS NOT NULL
       AND t.gone_at IS NULL AND excluded.tool_id <> t.tool_id) IS NOT TRUE"""

_UPSERT_TECHNOLOGIES: Final = f"""
WITH merged AS (
  INSERT INTO technologies AS t (workspace_id, service_id, name, version, tool_id, first_seen, last_seen)
  SELECT r.*
  FROM unnest($1::uuid[], $2::uuid[], $3::text[], $4::text[], $5::text[], $6::timestamptz[],
              $7::timestamptz[])
    AS r (workspace_id, service_id, name, version, tool_id, first_seen, last_seen)
  ORDER BY r.workspace_id, r.service_id, r.name
  ON CONFLICT (workspace_id, service_id, name) DO UPDATE SET
    {assign_sql("t", ("version", "tool_id"), _REPLACES_VERSION)},
    {presence_sql("t", "gone_at")}
  RETURNING t.service_id, t.name, old.id IS NULL AS is_new,
            old.gone_at IS NOT NULL AND t.gone_at IS NULL AS is_back
)
SELECT * FROM merged WHERE is_new OR is_back
"""

# Tools recognize different technologies, so only the tool that detected one can find it absent.
_REMOVE_TECHNOLOGIES: Final = f"""
WITH probe AS (
  SELECT DISTINCT workspace_id, asset_id, port, tool_id, observed_at
  FROM unnest($1::uuid[], $2::uuid[], $3::text[], $4::text[], $5::timestamptz[])
    AS job (workspace_id, asset_id, ports, tool_id, observed_at),
    unnest(ports::int[]) AS port
  ORDER BY workspace_id, asset_id, port
), missing AS (
  SELECT t.id, min(t.missed) + count(*)::int AS missed, max(probe.observed_at) AS at
  FROM probe CROSS JOIN LATERAL (
    SELECT t.id, t.missed FROM technologies t
    WHERE t.workspace_id = probe.workspace_id AND t.service_id = (
        SELECT s.id FROM asset_services s
        WHERE s.workspace_id = probe.workspace_id AND s.asset_id = probe.asset_id AND s.port = probe.port
          AND s.protocol = 'tcp')
      AND t.gone_at IS NULL AND t.last_seen < probe.observed_at AND coalesce(t.tool_id = probe.tool_id, true)
    {AS_LOOKUP}) t
  GROUP BY t.id
), counted AS (
  UPDATE technologies t SET missed = m.missed, gone_at = CASE WHEN m.missed >= $6 THEN m.at END
  FROM missing m
  WHERE t.id = m.id
  RETURNING t.workspace_id, t.service_id, t.name, t.version, t.gone_at AS at
)
SELECT * FROM counted WHERE at IS NOT NULL
"""

type _Service = tuple[UUID, int]
type _Seen = tuple[_Service, MergeJob, HttpRecord]


async def merge_web(conn: Connection, jobs: Sequence[MergeJob], tracker: MergeTracker) -> None:
    """Update the inventory's services and their technologies, such as nginx, from these jobs' HTTP responses.

    A job's responses from hosts that it was not asked to scan are skipped. `tracker` counts a response as new
    if its service had no stored response before.
    """
    assets = await pin_assets(conn, jobs)
    conclusive_ports: dict[UUID, array[int]] = defaultdict(lambda: array("H"))
    async for chunk in read_ahead(chunks(jobs, HttpRecord, CHUNK_SIZE)):
        seen: list[_Seen] = [
            ((asset_id, record.port), job, record)
            for asset_id, job, record in filter_own_records(chunk, assets, tracker)
        ]
        if seen:
            services = await _upsert(conn, deduplicate(seen, _rank), assets, tracker)
            await _record_responses(conn, seen, services)
            found = ((services[key], job, record.technologies) for key, job, record in seen)
            await _upsert_technologies(conn, found, tracker)
            await history.record_responses(conn, ((services[key], job, record) for key, job, record in seen))
            await tracker.flush()
            for key, job, record in seen:
                tracker.count_accepted(job, key)
                for kind, names, doubt in list_mentions(record):
                    tracker.mention(job, assets[key[0]].domain, names, kind, doubt)
                if _is_conclusive(record):
                    conclusive_ports[job.job_id].append(record.port)
    thorough = [job for job in jobs if can_prove_absence(job) and job.reason is None]
    await _remove_technologies(conn, thorough, conclusive_ports, tracker)
    await merge_former_web_services(conn, jobs, assets, tracker)


async def merge_libraries(conn: Connection, checks: Iterable[CheckJob], tracker: MergeTracker) -> None:
    """Store the JavaScript libraries that these jobs' crawls saw, as technologies of their services."""
    found: list[tuple[UUID, MergeJob, Sequence[Technology]]] = []
    ports: dict[UUID, list[int]] = {}
    for check in checks:
        libraries = parse_libraries(check.job.coverage.get(LIBRARIES))
        port = check.coverage.port if check.coverage else None
        if libraries is not None and port and (service := check.services.get((check.asset_id, port))):
            found.append((service["id"], check.job, libraries))
            ports[check.job.job_id] = [port]
    await _upsert_technologies(conn, found, tracker)
    # The next crawl may be a week away, so one that met no obstacle suffices. A removal proves no fix.
    clear = [job for _, job, _ in found if job.reason in (None, JobReason.WITHHELD)]
    hindered = [job for _, job, _ in found if job.reason not in (None, JobReason.WITHHELD)]
    await _remove_technologies(conn, clear, ports, tracker, misses=1)
    await _remove_technologies(conn, hindered, ports, tracker)
    if found:
        await history.record_libraries(conn, found)
        await tracker.flush()


def _is_conclusive(record: HttpRecord) -> bool:
    """Return whether an HTTP response is a real page, not a server error or a refusal to serve the scanner.

    Only a real page can show that the service no longer uses a technology, such as WordPress.
    """
    return record.status < 500 and record.status not in INCONCLUSIVE_STATUSES


async def _remove_technologies(
    conn: Connection,
    jobs: Sequence[MergeJob],
    ports: Mapping[UUID, Iterable[int]],
    tracker: MergeTracker,
    misses: int = MISSES_TO_CLOSE,
) -> None:
    """Remove a technology, such as nginx, from a service once repeated scans no longer detect it.

    Each job that does not detect the technology increments its `missed` column. It is removed when `missed`
    reaches `misses`. `ports` lists, by job ID, the ports of the services to check.
    """
    rows = [
        (job.workspace_id, job.asset_id, array_literal(ports[job.job_id]), job.tool_id, job.observed_at)
        for job in jobs
        if job.job_id in ports
    ]
    if rows:
        removed = await conn.fetch(_REMOVE_TECHNOLOGIES, *columns(rows), misses)
        tracker.events += [events.technology_removed(row) for row in removed]


async def _upsert(
    conn: Connection,
    unique: Mapping[_Service, Observation[HttpRecord]],
    assets: Mapping[UUID, PinnedAsset],
    tracker: MergeTracker,
) -> dict[_Service, UUID]:
    found, records = unique.values(), [each.record for each in unique.values()]
    rows = await query.fetch_records(
        conn,
        _UPSERT,
        workspace_id=[each.newest.workspace_id for each in found],
        asset_id=[asset_id for asset_id, _ in unique],
        run_id=[each.oldest.run_id for each in found],
        port=[record.port for record in records],
        scheme=[record.scheme for record in records],
        url=[record.url for record in records],
        status=[record.status for record in records],
        title=[record.title for record in records],
        server=[record.server for record in records],
        access=[record.access for record in records],
        tls=[certificate_json(each.record.tls, each.newest.observed_at) for each in found],
        first_seen=[each.oldest.observed_at for each in found],
        last_seen=[each.newest.observed_at for each in found],
        # A page without a title may be a refresh to another one.
        keeps_title=[each.is_unfollowed_redirect or not (each.final_url or each.title) for each in records],
    )

    def build_events() -> None:
        for row in rows:
            key = (row["asset_id"], row["port"])
            job = unique[key].oldest
            if row["is_first_answer"]:
                tracker.count_new(job)
            tracker.events += events.service_seen(row, assets[row["asset_id"]].value, unique[key])

    tracker.defer(build_events)
    return {(row["asset_id"], row["port"]): row["id"] for row in rows}


async def _record_responses(
    conn: Connection, seen: Iterable[_Seen], services: Mapping[_Service, UUID]
) -> None:
    keyed = (((job.job_id, services[key]), job, record) for key, job, record in seen)
    rows: list[tuple[object, ...]] = []
    for (job_id, service_id), observed in deduplicate(keyed, _rank).items():
        job, record = observed.newest, observed.record
        ids = (job.workspace_id, job.run_id, service_id, job_id)
        rows.append((*ids, record.url, record.status, _response(record), job.observed_at))
    await conn.execute(_OBSERVE, *columns(rows))


async def _upsert_technologies(
    conn: Connection, found: Iterable[tuple[UUID, MergeJob, Sequence[Technology]]], tracker: MergeTracker
) -> None:
    keyed = (
        ((service_id, technology.name), job, technology)
        for service_id, job, technologies in found
        for technology in technologies
    )
    unique: dict[tuple[UUID, str], Observation[Technology]] = deduplicate(keyed, _rank_technology)
    values: list[tuple[object, ...]] = [
        (
            observed.newest.workspace_id,
            service_id,
            name,
            observed.record.version,
            observed.newest.tool_id,
            observed.oldest.observed_at,
            observed.newest.observed_at,
        )
        for (service_id, name), observed in unique.items()
    ]
    if not values:
        return
    rows = await conn.fetch(_UPSERT_TECHNOLOGIES, *columns(values))

    def build_events() -> None:
        for row in rows:
            observed = unique[row["service_id"], row["name"]]
            job = observed.oldest if row["is_new"] else observed.newest
            tracker.events.append(events.technology_detected(job, row["service_id"], observed.record))

    tracker.defer(build_events)


def _rank(record: HttpRecord) -> tuple[object, ...]:
    # Prefer https over http on the same port.
    return (record.scheme, record.url, record.status)


def _rank_technology(technology: Technology) -> tuple[object, ...]:
    return (technology.version is not None, technology.version or "")


def _response(record: HttpRecord) -> str:
    """Serialize an HTTP record to JSON, omitting its `key` field, which is only a hash of the URL."""
    return to_json({name: getattr(record, name) for name in _RESPONSE_FIELDS})
