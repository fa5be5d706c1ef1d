# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Merging of a web crawler's results into the inventory's URLs."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Final
from uuid import UUID

from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP
from runlane.inventory.events import url_discovered
from runlane.inventory.merging.mentions import OriginKind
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
    inconclusive_urls,
    read_ahead,
    read_prefix,
)
from runlane.inventory.merging.planner_statistics import of_asset_sql
from runlane.inventory.merging.subjects import filter_own_records, find_services, pin_assets
from runlane.inventory.merging.upserts import (
    assign_sql,
    entry_presence_sql,
    to_json,
)
from runlane.scanning.tools.records import UrlRecord
from runlane.scanning.tools.urls import DEFAULT_PORTS, parse_url

_IS_PREFERRED: Final = (
    "(excluded.last_seen, excluded.status IS NOT NULL) >= (u.last_seen, u.status IS NOT NULL)"
)

_COLUMNS: Final = """workspace_id uuid, asset_id uuid, service_id uuid, run_id uuid, url text,
  url_sha256 bytea, status int, content_type text, found_in text, first_seen timestamptz,
  last_seen timestamptz"""
_UPSERT: Final = f"""
INSERT INTO urls AS u (workspace_id, asset_id, service_id, run_id, url, url_sha256, status, content_type,
                       found_in, first_seen, last_seen)
SELECT r.workspace_id, r.asset_id, r.service_id, r.run_id, r.url, r.url_sha256, r.status, r.content_type,
       r.found_in, r.first_seen, r.last_seen
FROM {query.unnest_sql("r", _COLUMNS)}
ORDER BY r.workspace_id, r.asset_id, r.url_sha256
ON CONFLICT (workspace_id, asset_id, url_sha256) DO UPDATE SET
  service_id = coalesce(excluded.service_id, u.service_id),
  {assign_sql("u", ("status", "content_type", "found_in"), _IS_PREFERRED)},
  {entry_presence_sql("u", "gone_at")}
RETURNING u.workspace_id, u.id, u.asset_id, u.run_id, u.url, u.url_sha256, old.id IS NULL AS is_new
"""

_OBSERVE: Final = """
INSERT INTO url_observations AS o (workspace_id, run_id, url_id, job_id, status, depth, found_in, observed_at)
SELECT r.workspace_id, r.run_id, r.url_id, r.job_id, r.status, r.depth, r.found_in, r.observed_at
FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::uuid[], $5::int[], $6::int[], $7::text[],
            $8::timestamptz[])
  AS r (workspace_id, run_id, url_id, job_id, status, depth, found_in, observed_at)
ORDER BY r.run_id, r.url_id
ON CONFLICT (run_id, url_id) DO UPDATE SET
  job_id = excluded.job_id, status = excluded.status, depth = excluded.depth, found_in = excluded.found_in,
  observed_at = excluded.observed_at
WHERE (excluded.observed_at, excluded.status IS NOT NULL) >= (o.observed_at, o.status IS NOT NULL)
"""

_CLOSE: Final = f"""
WITH missing AS (
  SELECT u.id, count(*)::int AS misses, max(job.observed_at) AS observed_at
  FROM unnest($1::uuid[], $2::uuid[], $3::text[], $4::timestamptz[], $5::text[])
    AS job (workspace_id, asset_id, prefix, observed_at, inconclusive)
  CROSS JOIN LATERAL (
    SELECT u.id, u.url, u.last_seen FROM urls u
    WHERE u.workspace_id = job.workspace_id AND {of_asset_sql("u", "job.asset_id")} AND u.gone_at IS NULL
    {AS_LOOKUP}) u
  WHERE u.last_seen < job.observed_at AND starts_with(u.url, job.prefix)
    AND NOT u.url ^@ ANY (SELECT jsonb_array_elements_text(job.inconclusive::jsonb))
  GROUP BY u.id
)
UPDATE urls u
SET missed = u.missed + m.misses,
    gone_at = CASE WHEN u.missed + m.misses >= $6 THEN m.observed_at END
FROM missing m
WHERE u.id = m.id
"""

type _Url = tuple[UUID, bytes]
type _Seen = tuple[_Url, MergeJob, UrlRecord]


async def merge_urls(conn: Connection, jobs: Sequence[MergeJob], tracker: MergeTracker) -> None:
    """Add the URLs that these crawl jobs found to the inventory, and close URLs that crawls no longer find.

    A job's URLs on hosts that it was not asked to scan are skipped, and so are a check tool's findings.
    """
    assets = await pin_assets(conn, jobs)
    services = await find_services(conn, jobs)
    interrupted: set[UUID] = set()
    async for chunk in read_ahead(chunks(jobs, UrlRecord, others={})):
        seen: list[_Seen] = [
            ((asset_id, record.key), job, record)
            for asset_id, job, record in filter_own_records(chunk, assets, tracker)
        ]
        for key, job, record in seen:
            tracker.count_accepted(job, record.key)
            tracker.mention(job, assets[key[0]].domain, record.names, OriginKind.LINK)
            if record.status in INCONCLUSIVE_STATUSES:  # Any missing URL may be linked from this page.
                interrupted.add(job.job_id)
        if seen:
            ids = await _upsert(conn, deduplicate(seen, _rank), services, tracker)
            await _record_observations(conn, seen, ids)
            await tracker.flush()
    await _close(conn, [job for job in jobs if job.job_id not in interrupted])


async def _upsert(
    conn: Connection,
    unique: Mapping[_Url, Observation[UrlRecord]],
    services: Mapping[tuple[UUID, int], Record],
    tracker: MergeTracker,
) -> dict[_Url, UUID]:
    found = unique.values()
    owners = (services.get((asset_id, each.record.port)) for (asset_id, _), each in unique.items())
    rows = await query.fetch_records(
        conn,
        _UPSERT,
        workspace_id=[each.newest.workspace_id for each in found],
        asset_id=[asset_id for asset_id, _ in unique],
        service_id=[row and row["id"] for row in owners],
        run_id=[each.oldest.run_id for each in found],
        url=[each.record.url for each in found],
        url_sha256=[each.record.key for each in found],
        status=[each.record.status for each in found],
        content_type=[each.record.content_type for each in found],
        found_in=[each.record.found_in for each in found],
        first_seen=[each.oldest.observed_at for each in found],
        last_seen=[each.newest.observed_at for each in found],
    )

    def build_events() -> None:
        for row in rows:
            if row["is_new"]:
                tracker.count_new(unique[row["asset_id"], row["url_sha256"]].oldest)
                tracker.events.append(url_discovered(row))

    tracker.defer(build_events)
    return {(row["asset_id"], row["url_sha256"]): row["id"] for row in rows}


async def _record_observations(conn: Connection, seen: Iterable[_Seen], ids: Mapping[_Url, UUID]) -> None:
    keyed = (((job.run_id, ids[key]), job, record) for key, job, record in seen)
    rows: list[tuple[object, ...]] = []
    for (run_id, url_id), observed in deduplicate(keyed, _rank).items():
        job, record = observed.newest, observed.record
        details = (record.status, record.depth, record.found_in)
        rows.append((job.workspace_id, run_id, url_id, job.job_id, *details, job.observed_at))
    await conn.execute(_OBSERVE, *columns(rows))


async def _close(conn: Connection, jobs: Sequence[MergeJob]) -> None:
    rows: list[tuple[UUID, UUID, str, datetime, str]] = []
    for job in jobs:
        crawled = read_prefix(job.coverage.get("prefix")) if can_prove_absence(job) else None
        if crawled is not None and job.asset_id is not None:
            inconclusive = to_json(inconclusive_urls(job.coverage))
            # A port has one scheme, so the crawl also covers the URLs from before a switch to or from TLS.
            for scheme in DEFAULT_PORTS:
                prefix = str(replace(parse_url(crawled), scheme=scheme))
                rows.append((job.workspace_id, job.asset_id, prefix, job.observed_at, inconclusive))
    if rows:
        await conn.execute(_CLOSE, *columns(rows), MISSES_TO_CLOSE)


def _rank(record: UrlRecord) -> tuple[object, ...]:
    # Prefer a requested URL over a bare link, then the smallest depth.
    return (record.status is not None, -record.depth, record.found_in, record.status or 0)
