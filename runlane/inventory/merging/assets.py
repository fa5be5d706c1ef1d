# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Creation and updating of assets from targets, subdomain records and names in certificates and links."""

from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime
from typing import Final
from uuid import UUID

import orjson

from runlane.bridge.events import Envelope
from runlane.core.addresses import parse_address
from runlane.core.hosts import is_under
from runlane.core.offload import run_in_thread
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.containment import contained_sql, containing_sql, domain_sql
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.inventory import history
from runlane.inventory.events import asset_disappeared, asset_discovered, asset_reappeared
from runlane.inventory.findings.rechecks import apply_deleted_names
from runlane.inventory.merging.cascade import cascade_closures
from runlane.inventory.merging.mentions import OriginKind
from runlane.inventory.merging.observations import (
    MISSES_TO_CLOSE,
    MergeJob,
    MergeTracker,
    Observation,
    can_prove_absence,
    chunks,
    columns,
    deduplicate,
    read_ahead,
    zone_coverage,
)
from runlane.inventory.merging.origins import ADD_HOSTS, Sighting, record_origins
from runlane.inventory.merging.subjects import pin_targets
from runlane.inventory.merging.upserts import (
    array_literal,
    assign_sql,
    entry_presence_sql,
    to_json,
)
from runlane.inventory.targets.selection import targets_by_id_sql
from runlane.scanning.tools.records import MAX_KNOWN_NAMES, SubdomainRecord
from runlane.scanning.tools.targets import TargetKind

_ENSURE: Final = f"""
WITH target AS (
  SELECT id, kind, value, network_id FROM ({targets_by_id_sql("$target_ids")}) chosen
), own AS (
  SELECT id AS target_id, value, network_id,
         CASE kind WHEN 'ip' THEN ARRAY[value::inet] ELSE '{{}}'::inet[] END AS addresses
  FROM target
  WHERE kind <> 'cidr'
  UNION ALL
  SELECT id, host(address), network_id, ARRAY[address]
  FROM (SELECT id, network_id, host(network(value::cidr))::inet + step AS address
        FROM target, generate_series(0, (1 << (CASE family(value::cidr) WHEN 4 THEN 32 ELSE 128 END
                                               - masklen(value::cidr))) - 1) AS step
        WHERE kind = 'cidr') AS inside
)
INSERT INTO assets (workspace_id, target_id, run_id, value, network_id, addresses, first_seen, last_seen,
                    created_at)
SELECT $workspace_id, target_id, $run_id, value, network_id, addresses, statement_timestamp(),
  statement_timestamp(),
       coalesce((SELECT h.created_at FROM job_histories h WHERE h.id = $run_id), clock_timestamp())
FROM own, runlane_path(network_id, value) AS own_path
WHERE NOT EXISTS (SELECT FROM assets a WHERE a.workspace_id = $workspace_id AND a.path = own_path {AS_LOOKUP})
ORDER BY value, network_id
ON CONFLICT (workspace_id, path) DO NOTHING
RETURNING id, target_id, value
"""

# A name without records comes from a passive source, which says nothing about its addresses.
_IS_RESOLVED: Final = "excluded.last_seen >= a.last_seen AND excluded.records <> '{}'"

_UPSERT: Final = f"""
INSERT INTO assets AS a (workspace_id, target_id, run_id, value, network_id, records, addresses,
                         first_seen, last_seen)
SELECT r.workspace_id, r.target_id, r.run_id, r.value, r.network_id, r.records::jsonb,
       r.addresses::inet[], r.first_seen, r.last_seen
FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::text[], $5::uuid[], $6::text[], $7::text[],
            $8::timestamptz[], $9::timestamptz[])
  AS r (workspace_id, target_id, run_id, value, network_id, records, addresses, first_seen, last_seen)
ORDER BY r.workspace_id, r.value, r.network_id
ON CONFLICT (workspace_id, path) DO UPDATE SET
  {assign_sql("a", ("records", "addresses"), _IS_RESOLVED)},
  {entry_presence_sql("a", "gone_at")}
RETURNING a.workspace_id, a.id, a.target_id, a.network_id, a.value, a.last_seen AS at,
          old.id IS NULL AS is_new, old.gone_at IS NOT NULL AND a.gone_at IS NULL AS is_back
"""

_IS_PRIMARY: Final = f"""EXISTS (
  SELECT FROM targets WHERE workspace_id = a.workspace_id AND path = a.path {AS_LOOKUP})"""

# The first miss already drops the addresses, because they may have a new owner.
_CLOSE: Final = f"""
WITH job AS (
  SELECT job.*, t.network_id, t.path, t.path_end
  FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::timestamptz[], $5::text[], $6::text[])
    WITH ORDINALITY AS job (workspace_id, target_id, run_id, observed_at, zone, absent, number)
  CROSS JOIN {lookup_sql("targets", "id = job.target_id")} t
), covered AS (
  SELECT a.workspace_id, a.id, job.number, job.run_id, job.observed_at, true AS is_confirmed
  FROM job
  CROSS JOIN {contained_sql("job")} a
  WHERE job.zone IS NOT NULL AND NOT {_IS_PRIMARY} AND a.last_seen < job.observed_at
    AND (a.value = job.zone OR right(a.value, length(job.zone) + 1) = '.' || job.zone)
  UNION
  SELECT a.workspace_id, a.id, job.number, job.run_id, job.observed_at, n.is_confirmed::boolean
  FROM job
  CROSS JOIN jsonb_each_text(job.absent::jsonb) AS n (name, is_confirmed)
  JOIN assets a ON a.workspace_id = job.workspace_id AND a.path = runlane_path(job.network_id, n.name)
  WHERE a.last_seen < job.observed_at
), missing AS (
  SELECT workspace_id, id, count(DISTINCT number)::int AS misses, max(observed_at) AS observed_at,
         (array_agg(run_id ORDER BY observed_at DESC))[1] AS run_id, bool_or(is_confirmed) AS is_confirmed
  FROM covered GROUP BY workspace_id, id
), counted AS (
  UPDATE assets a
  SET missed = a.missed + m.misses, addresses = '{{}}',
      gone_at = CASE WHEN a.missed + m.misses >= $7 THEN m.observed_at END
  FROM missing m
  WHERE a.id = m.id AND a.gone_at IS NULL
  RETURNING a.id, a.target_id, a.value, a.gone_at AS at
)
SELECT m.workspace_id, id, m.run_id, m.observed_at, m.is_confirmed, c.target_id, c.value, c.at
FROM missing m LEFT JOIN counted c USING (id)
"""

_ADD_MENTIONED: Final = f"""
INSERT INTO assets (workspace_id, target_id, run_id, value, network_id, first_seen, last_seen)
SELECT r.workspace_id, outermost.id, r.run_id, r.value, t.network_id, r.at, r.at
FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::text[], $5::timestamptz[])
  AS r (workspace_id, target_id, run_id, value, at)
JOIN targets t ON t.workspace_id = r.workspace_id AND t.id = r.target_id
CROSS JOIN LATERAL (SELECT o.id FROM {containing_sql("t")} o ORDER BY o.path LIMIT 1) outermost
ORDER BY r.value, t.network_id, r.at
ON CONFLICT (workspace_id, path) DO NOTHING
RETURNING workspace_id, run_id, id, target_id, value
"""

# A name is seen when it resolves, and an address when it answers.
_IS_ADDRESS: Final = "pg_input_is_valid(a.value, 'inet')"
_CONFIRM: Final = f"""
UPDATE assets a SET stale_at = NULL, gone_at = NULL, missed = 0,
  last_seen = greatest(a.last_seen, CASE WHEN {_IS_ADDRESS} THEN job.at END)
FROM (SELECT DISTINCT ON (asset_id) * FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::timestamptz[])
        AS job (workspace_id, asset_id, run_id, at) ORDER BY asset_id, at DESC) job
WHERE a.workspace_id = job.workspace_id AND a.id = job.asset_id
  AND coalesce(a.gone_at, a.stale_at, CASE WHEN {_IS_ADDRESS} THEN a.last_seen END) < job.at
  AND (a.gone_at IS NULL OR {_IS_PRIMARY})
  AND EXISTS (SELECT FROM asset_services s
              WHERE s.workspace_id = a.workspace_id AND s.asset_id = a.id AND s.last_seen >= job.at)
RETURNING a.workspace_id, a.id, a.target_id, a.value, job.at, job.run_id, old.gone_at IS NOT NULL AS is_back
"""


def _is_selected_sql(host: str, run: str) -> str:
    return f"""EXISTS (SELECT FROM {containing_sql(host)} c, LATERAL (
  SELECT FROM run_targets WHERE run_id = {run} AND target_id = c.id
    AND NOT is_partial {AS_LOOKUP}) selected)"""


_AT_TARGET: Final = (
    "workspace_id = o.workspace_id AND address = CASE WHEN o.kind = 'ip' THEN o.value::inet END"
)

# For each address or range of the run in the network of target `t`, the names that point to it.
_NAMES_BY_ADDRESS: Final = f"""
  SELECT ARRAY(
    SELECT a.id FROM {lookup_sql("asset_addresses", _AT_TARGET)} d,
      {lookup_sql("assets", "id = d.asset_id")} a
    WHERE a.path <> o.path AND a.gone_at IS NULL AND a.network_id IS NOT DISTINCT FROM o.network_id) AS ids
  FROM run_targets r, {lookup_sql("targets", "id = r.target_id")} o
  WHERE r.run_id = $run_id AND NOT r.is_partial AND o.kind <> 'domain' AND o.deleted_at IS NULL
    AND o.network_id IS NOT DISTINCT FROM t.network_id"""

_KNOWN_NAMES: Final = f"""
SELECT t.id, ARRAY(
  SELECT a.value FROM {contained_sql("z")} a WHERE a.enabled
  ORDER BY a.gone_at DESC NULLS FIRST, a.last_seen, a.value LIMIT $limit) AS names
FROM targets t, {domain_sql("t.workspace_id", "t.network_id", "coalesce($zone::text, t.value)")} z
WHERE t.workspace_id = $workspace_id AND t.id = ANY($target_ids::uuid[]) AND t.kind = 'domain'
UNION ALL
SELECT t.id, ARRAY(
  WITH named AS ({_NAMES_BY_ADDRESS}),
  run AS (SELECT EXISTS (SELECT FROM named WHERE ids = '{{}}') AS has_unnamed)
  SELECT a.value FROM (
    SELECT DISTINCT unnest(ids) AS asset_id, 0 AS risk FROM named WHERE NOT (SELECT has_unnamed FROM run)
    UNION ALL
    SELECT l.asset_id, max(v.risk) AS risk FROM (
      SELECT id, risk FROM vulnerabilities
      WHERE (SELECT has_unnamed FROM run) AND workspace_id = $workspace_id AND ended_at IS NULL
        AND port IS NOT NULL ORDER BY risk DESC LIMIT 10 * $limit) v,
      {lookup_sql("finding_locations", "finding_id = v.id", "asset_id")} l
    GROUP BY 1) l, {lookup_sql("assets", "id = l.asset_id")} a
  WHERE a.enabled AND a.path IS NOT NULL AND a.network_id IS NOT DISTINCT FROM t.network_id
    AND NOT pg_input_is_valid(a.value, 'inet') AND NOT {_is_selected_sql("a", "$run_id")}
  ORDER BY l.risk DESC, a.value LIMIT $limit)
FROM unnest($target_ids::uuid[]) wanted, {lookup_sql("targets", "id = wanted")} t
WHERE t.workspace_id = $workspace_id AND t.kind <> 'domain' AND NOT EXISTS (
  SELECT FROM run_targets r, {lookup_sql("targets", "id = r.target_id")} o
  WHERE r.run_id = $run_id AND r.target_id < t.id AND NOT r.is_partial AND o.kind <> 'domain'
    AND o.deleted_at IS NULL AND o.network_id IS NOT DISTINCT FROM t.network_id {AS_LOOKUP})
"""

# These names belong to targets that the merge has not locked. One that is locked is being scanned anyway.
_MOVE: Final = f"""
WITH moved AS MATERIALIZED (
  SELECT a.id, n.addresses::inet[], n.records::jsonb
  FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::text[], $5::text[], $6::text[], $7::timestamptz[])
      AS n (workspace_id, run_id, network_id, value, addresses, records, at),
    LATERAL (SELECT * FROM assets WHERE workspace_id = n.workspace_id
               AND path = runlane_path(n.network_id, n.value) AND last_seen < n.at
             FOR NO KEY UPDATE SKIP LOCKED) a
  WHERE NOT pg_input_is_valid(a.value, 'inet') AND EXISTS (
    SELECT FROM unnest(n.addresses::inet[]) found, runlane_path(n.network_id, host(found)) AS p (path),
      LATERAL (SELECT n.workspace_id, p.path) h
    WHERE {_is_selected_sql("h", "n.run_id")}
      AND NOT EXISTS (SELECT FROM asset_addresses WHERE asset_id = a.id AND address = found))
)
UPDATE assets a SET addresses = m.addresses,
  records = CASE WHEN a.records ? 'CNAME' THEN a.records ELSE a.records - 'A' - 'AAAA' || m.records END
FROM moved m WHERE a.id = m.id
"""

type _Key = tuple[UUID, UUID | None, str]
"""An asset's workspace, network and value."""


async def ensure_primary_assets(
    conn: Connection, workspace_id: UUID, target_ids: Sequence[UUID], *, run_id: UUID | None = None
) -> list[Envelope]:
    """Add each target's own host name or IP addresses to the inventory, unless they are already there.

    A domain or IP address becomes one asset. A CIDR range becomes one asset per address.

    Returns:
        One discovery event per new asset, for the caller to publish. The events name the run `run_id`, so
        none are built if it is None.
    """
    # New assets get the run's creation time, because a step ignores assets created after its start.
    rows = await query.fetch_records(
        conn, _ENSURE, workspace_id=workspace_id, target_ids=list(target_ids), run_id=run_id
    )
    if run_id is None:
        return []
    return [asset_discovered(workspace_id, run_id, row["id"], row["target_id"], row["value"]) for row in rows]


async def list_known_names(
    conn: Connection, workspace_id: UUID, run_id: UUID, target_ids: Sequence[UUID], zone: str | None = None
) -> dict[UUID, list[str]]:
    """Return the host names that a run resolves again, by target ID. A list has at most `MAX_KNOWN_NAMES`.

    A domain gets its own names, or only those under `zone`. The least recently seen come first, so that
    successive scans eventually check them all. Names that are marked as gone come last.

    The run's first address or range in each network gets the names outside the run that have the riskiest
    findings, because their servers may have moved to the run's addresses. If it scans only single addresses
    to which names already point, it gets just those names.
    """
    params = {"workspace_id": workspace_id, "run_id": run_id, "target_ids": target_ids}
    rows = await query.fetch_records(conn, _KNOWN_NAMES, **params, zone=zone, limit=MAX_KNOWN_NAMES)
    return {row["id"]: row["names"] for row in rows}


async def add_mentioned_names(conn: Connection, tracker: MergeTracker) -> None:
    """Create assets for new host names found in certificates and links (`tracker.mentions`).

    An existing asset is not marked as seen again, because a mention does not prove that the name still
    exists.
    """
    found = [(job, *each) for job, mentions in tracker.mentions.values() for each in mentions.names.items()]
    rows = [(job.workspace_id, job.target_id, job.run_id, name, job.observed_at) for job, name, _ in found]
    if rows:
        tracker.events += [asset_discovered(*row) for row in await conn.fetch(_ADD_MENTIONED, *columns(rows))]
    await record_origins(
        conn, [Sighting.of_job(job, name, kind) for job, name, kinds in found for kind in kinds]
    )


async def confirm_assets(conn: Connection, jobs: Sequence[MergeJob], tracker: MergeTracker) -> None:
    """Clear the "stale" or "gone" mark of each host on which these jobs found a responding service.

    The "gone" mark is cleared only for a target's own host, such as `example.com`. A discovered subdomain,
    such as `www.example.com`, stays marked as gone. A host that is an address counts as seen.
    """
    rows = [(job.workspace_id, job.asset_id, job.run_id, job.observed_at) for job in jobs if job.records]
    for row in await conn.fetch(_CONFIRM, *columns(rows)) if rows else ():
        if row["is_back"]:
            tracker.events.append(asset_reappeared(row, row["run_id"]))


async def merge_subdomains(conn: Connection, jobs: Sequence[MergeJob], tracker: MergeTracker) -> None:
    """Create or update an asset for each host name that these subdomain discovery jobs found.

    The target's own name gets an asset even if no job reported it. Names outside the target's domain are
    skipped, so that an untrusted worker cannot widen the scan's scope. The job of an address or range can
    only report that a known name now points to one of the run's addresses.
    """
    targets = await pin_targets(conn, jobs)
    absent: dict[UUID, dict[str, bool]] = defaultdict(dict)
    async for chunk in read_ahead(chunks(jobs, SubdomainRecord)):
        seen: list[tuple[_Key, MergeJob, SubdomainRecord]] = []
        moves: list[tuple[object, ...]] = []
        for job, record in chunk:
            target = targets.get(job.target_id)
            is_domain = target is not None and target["kind"] == TargetKind.DOMAIN
            if target and not is_domain and record.method == "known":
                tracker.count_accepted(job, record.name)
                answer = (_addresses(record), orjson.dumps(record.records).decode(), job.observed_at)
                moves.append((job.workspace_id, job.run_id, target["network_id"], record.name, *answer))
                continue
            if not (target and is_domain and is_under(record.name, target["value"])):
                tracker.count_outside(job)
                continue
            tracker.count_accepted(job, record.name)
            if record.absent:
                absent[job.job_id][record.name] = record.authoritative
            else:
                seen.append(((job.workspace_id, target["network_id"], record.name), job, record))
        if moves:
            await conn.execute(_MOVE, *columns(moves))
        if seen:
            ids = await _upsert(conn, deduplicate(seen, _rank), tracker)
            await history.record_assets(conn, ((ids[key], job, record) for key, job, record in seen))
            sightings = [
                Sighting.of_job(job, record.name, OriginKind(record.method or OriginKind.TOOL), record.via)
                for _, job, record in seen
                if record.method != "known"
            ]
            await record_origins(conn, sightings)
            await tracker.flush()
    by_run: dict[tuple[UUID, UUID], set[UUID]] = defaultdict(set)
    for job in jobs:
        if target := targets.get(job.target_id):
            by_run[job.workspace_id, job.run_id].add(target["id"])
    for (workspace_id, run_id), target_ids in sorted(by_run.items()):
        tracker.events += await ensure_primary_assets(conn, workspace_id, sorted(target_ids), run_id=run_id)
    await _close(conn, jobs, absent, tracker)


async def _upsert(
    conn: Connection, unique: dict[_Key, Observation[SubdomainRecord]], tracker: MergeTracker
) -> dict[_Key, UUID]:
    values = [_row(key, observed) for key, observed in unique.items()]
    upserted = await conn.fetch(_UPSERT, *columns(values))
    rows = {(row["workspace_id"], row["network_id"], row["value"]): row for row in upserted}

    def build_events() -> None:
        for key, row in rows.items():
            if row["is_new"]:
                job = unique[key].oldest
                tracker.count_new(job)
                tracker.events.append(
                    asset_discovered(job.workspace_id, job.run_id, row["id"], row["target_id"], row["value"])
                )
            elif row["is_back"]:
                tracker.events.append(asset_reappeared(row, unique[key].newest.run_id))

    tracker.defer(build_events)
    return {key: row["id"] for key, row in rows.items()}


async def _close(
    conn: Connection, jobs: Sequence[MergeJob], absent: dict[UUID, dict[str, bool]], tracker: MergeTracker
) -> None:
    """Mark a host name as gone once repeated scans have found that it no longer exists.

    Each job that finds a name to be nonexistent increments the `missed` column of the name's asset. The asset
    is marked as gone when `missed` reaches `MISSES_TO_CLOSE`.

    `absent` has the nonexistent names by job ID, each with whether its zone's own server says so. If a job
    listed a whole DNS zone by a zone transfer, any known name that it lacks counts as nonexistent too.
    """
    rows: list[tuple[object, ...]] = []
    for job in jobs:
        zone = zone_coverage(job.coverage) if can_prove_absence(job) else None
        names = absent.get(job.job_id, {})
        if zone or names:
            rows.append((job.workspace_id, job.target_id, job.run_id, job.observed_at, zone, to_json(names)))
    if rows:
        missing = await conn.fetch(_CLOSE, *columns(rows), MISSES_TO_CLOSE)
        gone = [row for row in missing if row["at"]]
        tracker.events += [asset_disappeared(row) for row in gone]
        await cascade_closures(conn, [(row["workspace_id"], row["id"]) for row in gone], tracker)
        await apply_deleted_names(conn, missing, tracker)


def _rank(record: SubdomainRecord) -> tuple[object, ...]:
    return (sorted(record.records.items()),)


def _row(key: _Key, observed: Observation[SubdomainRecord]) -> tuple[object, ...]:
    record, job = observed.record, observed.newest
    return (
        job.workspace_id,
        observed.oldest.target_id,
        observed.oldest.run_id,
        record.name,
        key[1],
        orjson.dumps(record.records).decode(),
        _addresses(record),
        observed.oldest.observed_at,
        job.observed_at,
    )


def _addresses(record: SubdomainRecord) -> str:
    """Format a record's IP addresses as a PostgreSQL array literal, omitting values that are not valid."""
    parsed = (parse_address(value) for value in record.addresses)
    return array_literal(address for address in parsed if address is not None)


async def insert_imported(
    conn: Connection, workspace_id: UUID, run_id: UUID, hosts: Sequence[tuple[UUID, str, datetime | None]]
) -> list[Envelope]:
    """Create the missing assets of `(target id, host, time seen)` entries, and return their events."""
    rows = await conn.fetch(ADD_HOSTS, workspace_id, run_id, *columns(hosts))
    sightings = [Sighting(workspace_id, run_id, *host, OriginKind.IMPORT) for host in hosts]
    await record_origins(conn, sightings)
    return await run_in_thread(
        workspace_id, lambda: [asset_discovered(workspace_id, run_id, *row) for row in rows]
    )
