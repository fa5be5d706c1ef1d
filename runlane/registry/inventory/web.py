"""Merging of HTTP probe results into services, technologies and stored responses."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields
from typing import Final, TypeAlias
from uuid import UUID

import orjson

from runlane.db.connection import Connection
from runlane.db.query import to_row
from runlane.registry.inventory import events
from runlane.registry.inventory.observations import (
    MergeJob,
    MergeTracker,
    Observation,
    chunks,
    columns,
    deduplicate,
)
from runlane.registry.inventory.subjects import PinnedAsset, filter_own_records, pin_assets
from runlane.tools.records import HttpRecord, Technology

CHUNK_SIZE: Final = 500
"""Records per statement. Small, because one response can hold hundreds of kilobytes of headers."""

_UPSERT: Final = """
INSERT INTO asset_services AS s (workspace_id, asset_id, run_id, port, protocol, scheme, url, status, title,
                                 server, tls, web_seen_at, first_seen, last_seen)
SELECT r.workspace_id, r.asset_id, r.run_id, r.port, 'tcp', r.scheme, r.url, r.status, r.title, r.server,
       r.tls::jsonb, r.last_seen, r.first_seen, r.last_seen
FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::int[], $5::text[], $6::text[], $7::int[], $8::text[],
            $9::text[], $10::text[], $11::timestamptz[], $12::timestamptz[])
  AS r (workspace_id, asset_id, run_id, port, scheme, url, status, title, server, tls, first_seen, last_seen)
ORDER BY r.workspace_id, r.asset_id, r.port
ON CONFLICT (workspace_id, asset_id, port, protocol) DO UPDATE SET
  run_id = CASE WHEN excluded.first_seen < s.first_seen THEN excluded.run_id ELSE s.run_id END,
  first_seen = LEAST(s.first_seen, excluded.first_seen),
  last_seen = GREATEST(s.last_seen, excluded.last_seen),
  scheme = CASE WHEN s.web_seen_at > excluded.web_seen_at THEN s.scheme ELSE excluded.scheme END,
  url = CASE WHEN s.web_seen_at > excluded.web_seen_at THEN s.url ELSE excluded.url END,
  status = CASE WHEN s.web_seen_at > excluded.web_seen_at THEN s.status ELSE excluded.status END,
  title = CASE WHEN s.web_seen_at > excluded.web_seen_at THEN s.title ELSE excluded.title END,
  server = CASE WHEN s.web_seen_at > excluded.web_seen_at THEN s.server ELSE excluded.server END,
  tls = CASE WHEN s.web_seen_at > excluded.web_seen_at THEN s.tls ELSE excluded.tls END,
  web_seen_at = GREATEST(s.web_seen_at, excluded.web_seen_at),
  missed = CASE WHEN excluded.last_seen >= s.last_seen AND s.closed_at IS NULL
                     OR excluded.last_seen >= s.closed_at THEN 0 ELSE s.missed END,
  closed_at = CASE WHEN s.closed_at > excluded.last_seen THEN s.closed_at END
RETURNING s.workspace_id, s.id, s.asset_id, s.port, s.protocol, s.last_seen AS at, old.id IS NULL AS is_new,
          old.web_seen_at IS NULL AS is_first_answer,
          old.closed_at IS NOT NULL AND s.closed_at IS NULL AS is_back,
          s.tls ->> 'subject_cn' AS certificate, s.tls ->> 'not_after' AS not_after,
          (s.tls ->> 'not_after')::timestamptz < s.web_seen_at
            AND (old.tls ->> 'not_after' IS DISTINCT FROM s.tls ->> 'not_after'
                 OR (old.tls ->> 'not_after')::timestamptz >= old.web_seen_at) AS is_expired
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

_UPSERT_TECHNOLOGIES: Final = """
WITH merged AS (
  INSERT INTO technologies AS t (workspace_id, service_id, name, version, first_seen, last_seen)
  SELECT r.workspace_id, r.service_id, r.name, r.version, r.first_seen, r.last_seen
  FROM unnest($1::uuid[], $2::uuid[], $3::text[], $4::text[], $5::timestamptz[], $6::timestamptz[])
    AS r (workspace_id, service_id, name, version, first_seen, last_seen)
  ORDER BY r.workspace_id, r.service_id, r.name
  ON CONFLICT (workspace_id, service_id, name) DO UPDATE SET
    first_seen = LEAST(t.first_seen, excluded.first_seen),
    last_seen = GREATEST(t.last_seen, excluded.last_seen),
    version = CASE WHEN excluded.last_seen >= t.last_seen THEN excluded.version ELSE t.version END
  RETURNING t.service_id, t.name, old.id IS NULL AS is_new
)
SELECT service_id, name FROM merged WHERE is_new
"""

_Service: TypeAlias = tuple[UUID, int]
_Seen: TypeAlias = tuple[_Service, MergeJob, HttpRecord]


async def merge_web(conn: Connection, jobs: Sequence[MergeJob], tracker: MergeTracker) -> None:
    """Merge responses from the asset's own hosts. A service's first HTTP response counts as new."""
    assets = await pin_assets(conn, jobs)
    for chunk in chunks(jobs, HttpRecord, CHUNK_SIZE):
        seen: list[_Seen] = [
            ((asset_id, record.port), job, record)
            for asset_id, job, record in filter_own_records(chunk, assets, tracker)
        ]
        if seen:
            services = await _upsert(conn, deduplicate(seen, _rank), assets, tracker)
            await _record_responses(conn, seen, services)
            await _upsert_technologies(conn, seen, services, tracker)
            await tracker.flush()


async def _upsert(
    conn: Connection,
    unique: Mapping[_Service, Observation[HttpRecord]],
    assets: Mapping[UUID, PinnedAsset],
    tracker: MergeTracker,
) -> dict[_Service, UUID]:
    services: dict[_Service, UUID] = {}
    for row in await conn.fetch(
        _UPSERT, *columns([_row(key[0], observed) for key, observed in unique.items()])
    ):
        key = (row["asset_id"], row["port"])
        services[key] = row["id"]
        job = unique[key].oldest
        if row["is_first_answer"]:
            tracker.count_new(job)
        if row["is_new"] or row["is_back"]:
            host, run_id = assets[row["asset_id"]].value, job.run_id if row["is_new"] else None
            tracker.events.append(events.service_discovered(to_row(row, events.ServiceChange), host, run_id))
        if row["is_expired"]:
            service, run_id = to_row(row, events.ServiceChange), unique[key].newest.run_id
            event = events.certificate_expired(service, row["certificate"] or "", row["not_after"], run_id)
            tracker.events.append(event)
    return services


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
    conn: Connection, seen: Iterable[_Seen], services: Mapping[_Service, UUID], tracker: MergeTracker
) -> None:
    keyed = (
        ((services[key], technology.name), job, technology)
        for key, job, record in seen
        for technology in record.technologies
    )
    unique: dict[tuple[UUID, str], Observation[Technology]] = deduplicate(keyed, _rank_technology)
    rows: list[tuple[object, ...]] = [
        (
            observed.newest.workspace_id,
            service_id,
            name,
            observed.record.version,
            observed.oldest.observed_at,
            observed.newest.observed_at,
        )
        for (service_id, name), observed in unique.items()
    ]
    if not rows:
        return
    for row in await conn.fetch(_UPSERT_TECHNOLOGIES, *columns(rows)):
        observed = unique[row["service_id"], row["name"]]
        tracker.events.append(events.technology_detected(observed.oldest, row["service_id"], observed.record))


def _rank(record: HttpRecord) -> tuple[object, ...]:
    # Prefer https over http on the same port.
    return (record.scheme, record.url, record.status)


def _rank_technology(technology: Technology) -> tuple[object, ...]:
    return (technology.version is not None, technology.version or "")


def _row(asset_id: UUID, observed: Observation[HttpRecord]) -> tuple[object, ...]:
    record, job = observed.record, observed.newest
    tls = None if record.tls is None else _json(record.tls)
    return (
        job.workspace_id,
        asset_id,
        observed.oldest.run_id,
        record.port,
        record.scheme,
        record.url,
        record.status,
        record.title,
        record.server,
        tls,
        observed.oldest.observed_at,
        job.observed_at,
    )


def _response(record: HttpRecord) -> str:
    """Serialize the record without its key, which is only a hash of the URL."""
    return _json({field.name: getattr(record, field.name) for field in fields(record) if field.name != "key"})


def _json(value: object) -> str:
    """Serialize to JSON, with times in ISO 8601 and hashes in hex."""
    return orjson.dumps(value, default=bytes.hex).decode()
