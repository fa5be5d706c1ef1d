# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Merging of port scan results into the inventory's ports and services."""

from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import batched
from typing import Final
from uuid import UUID

from runlane.core.hosts import normalize_host
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.inventory import events, history
from runlane.inventory.findings.rechecks import PortScan, apply_port_scans
from runlane.inventory.merging.former_web import clear_web_details
from runlane.inventory.merging.observations import (
    CHUNK_SIZE,
    MISSES_TO_CLOSE,
    MergeJob,
    MergeTracker,
    Observation,
    PortCoverage,
    can_prove_absence,
    chunks,
    deduplicate,
    port_coverage,
    read_ahead,
)
from runlane.inventory.merging.planner_statistics import of_asset_sql
from runlane.inventory.merging.subjects import (
    fetch_sharing_assets,
    fetch_specs,
    find_rescans,
    pin_assets,
)
from runlane.inventory.merging.unintended_ports import report_unintended_ports
from runlane.inventory.merging.upserts import (
    array_literal,
    assign_sql,
    certificate_columns_sql,
    certificate_json,
    entry_presence_sql,
    presence_sql,
    to_json,
)
from runlane.scanning.tools.outcomes import INTERRUPTED, JobReason
from runlane.scanning.tools.portlists import MAX_PORT, PROTOCOLS, Ranges
from runlane.scanning.tools.products import NON_WEB_SERVICES, VAGUE_VERSION
from runlane.scanning.tools.records import PortRecord

MAX_COPIED_RECORDS: Final = 250_000
"""The most records that one port scan may give to the other assets on its address, in total."""

_NAMES_PROTOCOL: Final = "excluded.last_seen >= p.last_seen AND excluded.service IS NOT NULL"

_PORT_COLUMNS: Final = """workspace_id uuid, asset_id uuid, run_id uuid, address text, port int,
  protocol text, first_seen timestamptz, last_seen timestamptz, service text, is_tls boolean"""
_SERVICE_COLUMNS: Final = f"""{_PORT_COLUMNS},
  banner text, product text, version text, cpe text, tls text, tool_id text"""

# A port that moves with its name to another address, as on a CDN, is no news.
_UPSERT_PORTS: Final = f"""
WITH merged AS (
  INSERT INTO ports AS p (workspace_id, asset_id, run_id, address, port, protocol, first_seen, last_seen,
                          service, is_tls)
  SELECT r.workspace_id, r.asset_id, r.run_id, r.address::inet, r.port, r.protocol, r.first_seen, r.last_seen,
         r.service, r.is_tls
  FROM {query.unnest_sql("r", _PORT_COLUMNS)}
  ORDER BY r.workspace_id, r.asset_id, r.address::inet, r.port, r.protocol
  ON CONFLICT (workspace_id, asset_id, address, port, protocol) DO UPDATE SET
    run_id = CASE WHEN excluded.first_seen < p.first_seen THEN excluded.run_id ELSE p.run_id END,
    {assign_sql("p", ("service", "is_tls"), _NAMES_PROTOCOL)},
    {presence_sql("p", "closed_at")}
  RETURNING p.workspace_id, p.asset_id, p.address, p.port, p.protocol, p.last_seen AS at,
            old.id IS NULL AS is_new, old.closed_at IS NOT NULL AND p.closed_at IS NULL AS is_back
)
SELECT m.*, EXISTS (
  SELECT FROM ports o, assets a
  WHERE (o.workspace_id, o.asset_id, o.port, o.protocol) = (m.workspace_id, m.asset_id, m.port, m.protocol)
    AND a.id = o.asset_id AND o.closed_at IS NULL AND o.first_seen < m.at AND o.address <> m.address
    AND (a.addresses = '{{}}' OR o.address <> ALL (a.addresses)) {AS_LOOKUP}) AS has_moved
FROM merged m WHERE is_new OR is_back
"""

# Only the tool that reported a version can withdraw it. Valkey also presents itself as Redis.
_IS_LESS_PRECISE: Final = f"""(excluded.identified_by <> s.identified_by AND s.version IS NOT NULL
  AND s.closed_at IS NULL
  AND (excluded.product = s.product AND coalesce(excluded.version ~ '{VAGUE_VERSION}', true)
       OR (excluded.product, s.product) = ('Redis', 'Valkey')))"""

_HAS_BANNER_RESULT: Final = """excluded.last_seen >= s.last_seen
  AND (excluded.banner IS NULL AND excluded.service = s.service) IS NOT TRUE"""

# A scan without version detection keeps the known product, unless the port was closed or changed protocol.
_IS_IDENTIFIED: Final = f"""(excluded.last_seen >= s.last_seen AND {_IS_LESS_PRECISE} IS NOT TRUE
       AND (excluded.product IS NOT NULL OR excluded.service <> s.service
            OR excluded.is_tls AND NOT s.is_tls OR s.closed_at <= excluded.last_seen)
     OR s.product IS NULL AND excluded.service = coalesce(s.service, excluded.service))"""

_HAS_TLS_RESULT: Final = (
    "excluded.last_seen >= s.last_seen AND (excluded.tls IS NOT NULL OR NOT excluded.is_tls)"
)

_UPSERT_SERVICES: Final = f"""
INSERT INTO asset_services AS s (workspace_id, asset_id, run_id, port, protocol, address, banner, is_tls,
                                 first_seen, last_seen, service, product, version, cpe, tls, identified_by)
SELECT r.workspace_id, r.asset_id, r.run_id, r.port, r.protocol, r.address::inet, r.banner, r.is_tls,
       r.first_seen, r.last_seen, r.service, r.product, r.version,
       ARRAY(SELECT jsonb_array_elements_text(r.cpe::jsonb)), r.tls::jsonb, r.tool_id
FROM {query.unnest_sql("r", _SERVICE_COLUMNS)}
ORDER BY r.workspace_id, r.asset_id, r.port, r.protocol
ON CONFLICT (workspace_id, asset_id, port, protocol) DO UPDATE SET
  {assign_sql("s", ("address",))},
  {assign_sql("s", ("banner",), _HAS_BANNER_RESULT)},
  {assign_sql("s", ("service", "product", "version", "cpe", "identified_by"), _IS_IDENTIFIED)},
  {assign_sql("s", ("is_tls",), "excluded.last_seen >= s.last_seen AND excluded.is_tls IS NOT NULL")},
  {assign_sql("s", ("tls",), _HAS_TLS_RESULT)},
  {entry_presence_sql("s", "closed_at")}
RETURNING s.workspace_id, s.id, s.asset_id, s.port, s.protocol, s.last_seen AS at,
          old.id IS NULL AS is_new, old.closed_at IS NOT NULL AND s.closed_at IS NULL AS is_back,
          {certificate_columns_sql("s")}
"""


def _close_sql(table: str, *, is_covered: str = "true", max_misses: str = "NULL") -> str:
    """Build SQL that closes the ports in `table` that repeated scans no longer find open.

    Each scan that checked a port without finding it open increments the port's `missed` column. The port is
    closed when `missed` reaches `MISSES_TO_CLOSE`. The statement returns the closed rows. Its parameters are
    arrays with one element per scan.

    `is_covered` is an extra SQL condition that the port's row (alias `o`) must meet. `max_misses` is a SQL
    expression that caps `missed`.
    """
    # A scan that could not resolve the host name counts only if the asset's stored DNS records confirm that
    # it has no address.
    return f"""
WITH scanned AS MATERIALIZED (
  SELECT workspace_id, asset_id, addresses::inet[] AS addresses, protocol, observed_at,
         ports::int4multirange - inconclusive::int4multirange AS ports, unscanned::inet[] AS unscanned
  FROM unnest($workspace_ids::uuid[], $asset_ids::uuid[], $addresses::text[], $unscanned::text[],
              $protocols::text[], $ports::text[], $inconclusive::text[], $times::timestamptz[])
    AS job (workspace_id, asset_id, addresses, unscanned, protocol, ports, inconclusive, observed_at)
), missing AS (
  SELECT o.id, LEAST(o.missed + count(*)::int, {max_misses}) AS missed, max(scanned.observed_at) AS at
  FROM scanned
  JOIN assets a ON a.workspace_id = scanned.workspace_id AND a.id = scanned.asset_id
  JOIN {table} o ON o.workspace_id = a.workspace_id AND {of_asset_sql("o", "a.id")}
  WHERE o.closed_at IS NULL AND o.protocol = scanned.protocol AND scanned.ports @> o.port
    AND o.last_seen < scanned.observed_at AND ({is_covered})
    AND (scanned.addresses <> '{{}}' OR a.addresses = '{{}}' AND a.records <> '{{}}')
  GROUP BY o.id
), counted AS (
  UPDATE {table} o SET missed = m.missed, closed_at = CASE WHEN m.missed >= {MISSES_TO_CLOSE} THEN m.at END
  FROM missing m
  WHERE o.id = m.id AND o.missed < m.missed
  RETURNING o.workspace_id, o.id, o.asset_id, host(o.address) AS address, o.port, o.protocol,
    o.closed_at AS at
)
SELECT c.*, a.value FROM counted c JOIN assets a ON a.workspace_id = c.workspace_id AND a.id = c.asset_id
WHERE c.at IS NOT NULL
"""


# An asset's former addresses are never scanned again, so a scan of a current address also covers them.
_CLOSE_PORTS: Final = _close_sql(
    "ports",
    is_covered="o.address = ANY (scanned.addresses) OR o.address <> ALL (a.addresses || scanned.unscanned)",
)

# A service stays open while its port is open on any address.
_CLOSE_SERVICES: Final = _close_sql(
    "asset_services",
    max_misses="""(
    SELECT min(p.missed) FROM ports p
    WHERE p.workspace_id = o.workspace_id AND p.asset_id = o.asset_id AND p.port = o.port
      AND p.protocol = o.protocol AND p.closed_at IS NULL)""",
)

type _ScanKey = tuple[UUID, UUID | None]
type _Port = tuple[UUID, str, int, str]
type _Service = tuple[UUID, int, str]


@dataclass(slots=True)
class _ScannedHost:
    """The asset that a job scanned, and its known addresses."""

    asset_id: UUID
    value: str
    addresses: frozenset[str]
    domain: str | None
    is_imported: bool
    is_alias: bool

    def accepts(self, address: str) -> bool:
        """Return whether a port record for this address can belong to the scanned asset."""
        return self.is_imported or not self.addresses or address in self.addresses


type _Seen = tuple[_ScannedHost, MergeJob, PortRecord]


async def merge_ports(conn: Connection, jobs: Sequence[MergeJob], tracker: MergeTracker) -> None:
    """Add the open ports that these jobs found to the inventory, and close ports that scans no longer find.

    If a host has the same port open on several IP addresses, it gets only one service for that port.

    Workers are untrusted. A port is skipped unless its reported IP address belongs to the host or is the
    address that the job was told to scan. This check is not made for results imported from a file, or for a
    host with no known address. In those cases the reported address is not stored on the service, except for
    an alias, which has no addresses of its own. Jobs get a service's address only if it is one of the host's,
    because a false address could direct them at a third party.
    """
    hosts = await _load_hosts(conn, jobs)
    async for chunk in read_ahead(chunks(jobs, PortRecord)):
        seen: list[_Seen] = []
        for job, record in chunk:
            host = hosts.get(_scan_key(job))
            if host is not None and host.accepts(record.address):
                seen.append((host, job, record))
                tracker.count_accepted(job, (record.address, record.port, record.protocol))
                tracker.mention(job, host.domain, record.certificate.names if record.certificate else ())
            else:
                tracker.count_outside(job, host=record.address)
        if seen:
            await _upsert_ports(conn, seen, tracker)
            if preferred := await _prefer_sites(conn, seen):
                await _upsert_services(conn, preferred, hosts, tracker)
            await report_unintended_ports(conn, [each[1:] for each in seen], tracker)
            await tracker.flush()
    await _close(conn, jobs, hosts, tracker)
    tried = [scan for job in jobs if (host := hosts.get(_scan_key(job))) for scan in _list_tries(job, host)]
    await apply_port_scans(conn, tried, tracker)


async def copy_shared_scans(conn: Connection, jobs: Sequence[MergeJob]) -> AsyncIterator[list[MergeJob]]:
    """Yield, in chunks, a copy of each port scan for every other asset that shares it.

    Raises:
        ValueError: A job's copies exceed `MAX_COPIED_RECORDS`.
    """
    rows = await fetch_sharing_assets(conn, jobs)
    by_id = {job.job_id: job for job in jobs}
    for job_id, assets in Counter(row["job_id"] for row in rows).items():
        if assets * len(by_id[job_id].records) > MAX_COPIED_RECORDS:
            raise ValueError(f"Job {job_id} found too many ports to store them for {assets} more hosts.")
    for chunk in batched(rows, CHUNK_SIZE, strict=False):
        copies = []
        for job_id, asset_id, target_id, host in chunk:
            job = by_id[job_id]
            records = [_copy_record(each, host) for each in job.records if isinstance(each, PortRecord)]
            copies.append(replace(job, asset_id=asset_id, target_id=target_id, records=records))
        yield copies


def _copy_record(record: PortRecord, host: str) -> PortRecord:
    """Remove what may depend on the name in the TLS handshake. The web probe reads its own certificate."""
    if not (record.tls or record.service or record.banner):  # The server may have dropped only that name.
        return replace(record, tls=None)
    names = record.certificate.names if record.certificate and record.service != "http" else ()
    is_valid = host in names or f"*.{host.partition('.')[2]}" in names
    return record if is_valid else replace(record, certificate=None)


def _scan_key(job: MergeJob) -> _ScanKey:
    return job.job_id, job.asset_id


async def _load_hosts(conn: Connection, jobs: Sequence[MergeJob]) -> dict[_ScanKey, _ScannedHost]:
    assets = await pin_assets(conn, jobs)
    specs = await fetch_specs(conn, jobs)
    hosts: dict[_ScanKey, _ScannedHost] = {}
    for job in jobs:
        if job.asset_id is not None and (asset := assets.get(job.asset_id)) is not None:
            spec = specs.get(job.job_id, {})
            own = {normalize_host(address)} if (address := spec.get("address")) else set()
            is_imported = "imported" in spec and not own
            hosts[_scan_key(job)] = _ScannedHost(
                job.asset_id, asset.value, asset.addresses | own, asset.domain, is_imported, asset.is_alias
            )
    return hosts


async def _upsert_ports(conn: Connection, seen: Sequence[_Seen], tracker: MergeTracker) -> None:
    keyed = (((host.asset_id, port.address, port.port, port.protocol), job, port) for host, job, port in seen)
    unique: dict[_Port, Observation[PortRecord]] = deduplicate(keyed, _rank)
    rows = await query.fetch_records(
        conn, _UPSERT_PORTS, **_port_arrays(unique), address=[each.record.address for each in unique.values()]
    )

    def build_events() -> None:
        for row in rows:
            job = unique[row["asset_id"], str(row["address"]), row["port"], row["protocol"]].oldest
            if row["is_new"]:
                tracker.count_new(job)
            if not row["has_moved"]:
                run_id = job.run_id if row["is_new"] else None
                tracker.events.append(events.port_opened(row, run_id))

    tracker.defer(build_events)


_WEB_PORTS: Final = f"""
SELECT p.asset_id, p.port FROM unnest($1::uuid[]) wanted,
  {lookup_sql("assets", "id = wanted")} a,
  {lookup_sql("ports", "workspace_id = a.workspace_id AND asset_id = a.id")} p
WHERE p.address = ANY (a.addresses) AND p.service = 'http' AND p.missed = 0 AND p.closed_at IS NULL
"""


async def _prefer_sites(conn: Connection, seen: Sequence[_Seen]) -> list[_Seen]:
    """Where a host's addresses speak different protocols on one port, let HTTP describe its service."""
    ids = {host.asset_id for host, _, _ in seen if len(host.addresses) > 1}
    web = set(map(tuple, await conn.fetch(_WEB_PORTS, ids))) if ids else set()
    return [
        (host, job, port)
        for host, job, port in seen
        if not (
            port.protocol == "tcp" and port.service in NON_WEB_SERVICES and (host.asset_id, port.port) in web
        )
    ]


async def _upsert_services(
    conn: Connection, seen: Sequence[_Seen], hosts: Mapping[_ScanKey, _ScannedHost], tracker: MergeTracker
) -> None:
    keyed = [((host.asset_id, port.port, port.protocol), job, port) for host, job, port in seen]
    unique: dict[_Service, Observation[PortRecord]] = deduplicate(keyed, _rank)
    found = unique.values()
    rows = await query.fetch_records(
        conn,
        _UPSERT_SERVICES,
        **_port_arrays(unique),
        address=[_own_address(hosts[_scan_key(each.newest)], each.record) for each in found],
        banner=[each.record.banner for each in found],
        product=[each.record.product for each in found],
        version=[each.record.version for each in found],
        cpe=[to_json(each.record.cpe) for each in found],
        tls=[certificate_json(each.record.certificate, each.newest.observed_at) for each in found],
        tool_id=[each.newest.tool_id for each in found],
    )

    def build_events() -> None:
        for row in rows:
            observed = unique[row["asset_id"], row["port"], row["protocol"]]
            tracker.events += events.service_seen(row, hosts[_scan_key(observed.oldest)].value, observed)

    tracker.defer(build_events)
    ids = {(row["asset_id"], row["port"], row["protocol"]): row["id"] for row in rows}
    await history.record_ports(conn, ((ids[key], job, port) for key, job, port in keyed))
    # These services get no web probe, which would otherwise notice that they have stopped speaking HTTP.
    known = (unique[row["asset_id"], row["port"], row["protocol"]] for row in rows if not row["is_new"])
    others = [
        (each.newest, each.record.port)
        for each in known
        if each.record.protocol == "tcp" and each.record.service in NON_WEB_SERVICES
    ]
    await clear_web_details(conn, others, tracker)


async def _close(
    conn: Connection, jobs: Sequence[MergeJob], hosts: Mapping[_ScanKey, _ScannedHost], tracker: MergeTracker
) -> None:
    rows: list[tuple[object, ...]] = []
    rescans = await find_rescans(conn, jobs)
    for job in jobs:
        host = hosts.get(_scan_key(job))
        misses = MISSES_TO_CLOSE if job.run_id in rescans and job.reason is None else 1
        for coverage in _get_coverage(job):
            if host is not None and all(map(host.accepts, coverage.addresses)):
                where = (
                    array_literal(coverage.addresses),
                    array_literal(coverage.unscanned),
                    coverage.protocol,
                )
                ranges = (_multirange(coverage.ports), _multirange(coverage.inconclusive))
                rows += [(job.workspace_id, host.asset_id, *where, *ranges, job.observed_at)] * misses
    if rows:
        names = "workspace_ids", "asset_ids", "addresses", "unscanned", "protocols", "ports", "inconclusive"
        scans = query.arrays(rows, *names, "times")
        for row in await query.fetch_records(conn, _CLOSE_PORTS, **scans):
            tracker.events.append(events.port_closed(row))
        for row in await query.fetch_records(conn, _CLOSE_SERVICES, **scans):
            tracker.events.append(events.service_closed(row))


def _get_coverage(job: MergeJob) -> list[PortCoverage]:
    if job.reason is JobReason.UNRESOLVED and job.is_exhaustive:  # A failed lookup is not exhaustive.
        return [PortCoverage((), protocol, ((1, MAX_PORT),)) for protocol in sorted(PROTOCOLS)]
    coverage = port_coverage(job.coverage) if can_prove_absence(job) else None
    return [coverage] if coverage else []


def _list_tries(job: MergeJob, host: _ScannedHost) -> list[PortScan]:
    """Describe what a job tried, for the findings. Unlike for the ports, a silent host counts."""
    source = (job.workspace_id, host.asset_id, job.run_id, job.observed_at)
    if job.reason is JobReason.UNRESOLVED:
        return [PortScan(*source, protocol) for protocol in sorted(PROTOCOLS)]
    is_silent = job.reason is JobReason.UNREACHABLE and not job.reachable
    if is_silent:
        silent = job.coverage.get("unscanned") or job.coverage.get("addresses") or sorted(host.addresses)
        coverage = port_coverage({"ports": f"1-{MAX_PORT}", **job.coverage, "addresses": silent})
    else:
        coverage = port_coverage(job.coverage) if can_prove_absence(job) else None
    if coverage is None or not all(map(host.accepts, (*coverage.addresses, *coverage.unscanned))):
        return []
    reached, silent = ((), coverage.addresses) if is_silent else (coverage.addresses, coverage.unscanned)
    is_filtered = job.reason in (None, JobReason.WITHHELD)
    unsure = () if is_filtered else coverage.inconclusive
    untried = coverage.inconclusive if job.coverage.get(INTERRUPTED) else ()
    ranges = map(_multirange, (coverage.ports, untried, unsure))
    return [PortScan(*source, coverage.protocol, array_literal(reached), array_literal(silent), *ranges)]


def _multirange(ranges: Ranges) -> str:
    return "{" + ",".join(f"[{low},{high}]" for low, high in ranges) + "}"


def _rank(record: PortRecord) -> tuple[object, ...]:
    details = (record.product is not None, record.certificate is not None, record.banner is not None)
    return (*details, record.address, record.banner or "", record.tls is True)


def _port_arrays(
    unique: Mapping[_Port, Observation[PortRecord]] | Mapping[_Service, Observation[PortRecord]],
) -> dict[str, Sequence[object]]:
    found = unique.values()
    return {
        "workspace_id": [each.newest.workspace_id for each in found],
        "asset_id": [key[0] for key in unique],
        "run_id": [each.oldest.run_id for each in found],
        "port": [each.record.port for each in found],
        "protocol": [each.record.protocol for each in found],
        "first_seen": [each.oldest.observed_at for each in found],
        "last_seen": [each.newest.observed_at for each in found],
        "service": [each.record.service for each in found],
        "is_tls": [each.record.tls for each in found],
    }


def _own_address(host: _ScannedHost, record: PortRecord) -> str | None:
    is_own = record.address in host.addresses or (host.is_alias and not host.is_imported)
    return record.address if is_own else None
