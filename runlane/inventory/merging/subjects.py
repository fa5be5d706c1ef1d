# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Locking and lookup of a job's subject, which is the target or asset that it scanned.

A transaction takes advisory locks on its jobs' targets before it merges their results. The locks are taken in
a fixed order to prevent deadlocks. They cover whole targets, because the result for one host can affect the
target's other hosts. The subject's own row is locked only against deletion, with `FOR KEY SHARE`.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol
from uuid import UUID

from runlane.core.hosts import normalize_host
from runlane.db import locks
from runlane.db.connection import Connection, Record
from runlane.db.containment import containing_sql
from runlane.db.lookups import lookup_sql
from runlane.inventory.merging.observations import MergeJob, MergeTracker
from runlane.scanning.tools import Category
from runlane.scanning.tools.records import FindingRecord, HttpRecord

_PIN_TARGETS: Final = """
SELECT t.workspace_id, t.id, t.kind, t.value, t.network_id
FROM targets t
JOIN unnest($1::uuid[], $2::uuid[]) AS s (workspace_id, id) ON t.workspace_id = s.workspace_id AND t.id = s.id
ORDER BY t.id
FOR KEY SHARE OF t
"""

_PIN_ASSETS: Final = f"""
SELECT a.workspace_id, a.id, a.value, a.network_id, a.addresses, a.records ? 'CNAME' AS is_alias,
  (SELECT t.value FROM {containing_sql("a")} t WHERE t.kind = 'domain' ORDER BY t.path LIMIT 1) AS domain
FROM assets a
JOIN unnest($1::uuid[], $2::uuid[]) AS s (workspace_id, id) ON a.workspace_id = s.workspace_id AND a.id = s.id
ORDER BY a.id
FOR KEY SHARE OF a
"""

_SPECS: Final = """
SELECT j.id, j.spec - 'shared_with' AS spec
FROM jobs j JOIN unnest($1::uuid[], $2::uuid[]) AS s (workspace_id, id) USING (workspace_id, id)
"""

_SHARING_ASSETS: Final = f"""
SELECT j.id AS job_id, a.id, a.target_id, a.value
FROM unnest($1::uuid[], $2::uuid[]) AS s (workspace_id, id)
JOIN jobs j ON j.workspace_id = s.workspace_id AND j.id = s.id
CROSS JOIN LATERAL jsonb_array_elements_text(j.spec -> 'shared_with') AS shared (id)
CROSS JOIN {lookup_sql("assets", "workspace_id = j.workspace_id AND id = shared.id::uuid")} a
"""

_SERVICES: Final = """
SELECT asset_id, port, s.id, service, is_tls, status, title FROM asset_services s
JOIN unnest($1::uuid[], $2::uuid[]) AS a (workspace_id, asset_id) USING (workspace_id, asset_id)
WHERE s.protocol = 'tcp'
"""

_RUNS: Final = "SELECT id, created_at, rescan_of FROM job_histories WHERE id = ANY ($1::uuid[])"


@dataclass(frozen=True, slots=True)
class PinnedAsset:
    """An asset whose row is locked against deletion until the transaction ends."""

    value: str
    network_id: UUID | None
    addresses: frozenset[str]
    """The most recently resolved addresses, or the asset itself if it is one. Empty if unresolved."""
    hosts: frozenset[str]
    """The name and addresses that records about this asset may refer to."""
    domain: str | None
    """The outermost domain target that contains the asset."""
    is_alias: bool


class HasHost(Protocol):
    """A scan record that is about one host and has the host's normalized name or IP address."""

    @property
    def host(self) -> str: ...


class HasSubject(Protocol):
    """The interface of a job object that identifies the target or asset that the job scanned."""

    @property
    def job_id(self) -> UUID: ...

    @property
    def workspace_id(self) -> UUID: ...

    @property
    def target_id(self) -> UUID | None: ...

    @property
    def asset_id(self) -> UUID | None: ...


async def lock_subjects(conn: Connection, groups: Mapping[Category, Sequence[HasSubject]]) -> None:
    """Lock the targets of the given jobs until the transaction ends. The locks are reentrant.

    A transaction that merges several groups of results must first call this once with all of their jobs, so
    that the locks are taken in a fixed order and cannot deadlock.
    """
    ids = {job.target_id for jobs in groups.values() for job in jobs if job.target_id is not None}
    if port_scans := groups.get(Category.PORTS_SCANNER):
        ids.update(row["target_id"] for row in await fetch_sharing_assets(conn, port_scans))
    await locks.lock_inventory(conn, ids)
    await locks.lock_findings(conn, (job.workspace_id for job in groups.get(Category.VULNERABILITIES, ())))


async def fetch_sharing_assets(conn: Connection, jobs: Sequence[HasSubject]) -> list[Record]:
    """Return the `job_id`, `id`, `target_id` and `value` of the other assets that these jobs serve."""
    return await _fetch(conn, _SHARING_ASSETS, jobs, "job_id")


async def pin_targets(conn: Connection, jobs: Sequence[MergeJob]) -> dict[UUID | None, Record]:
    """Lock the jobs' targets against deletion and return them by ID, omitting any that no longer exist."""
    return {row["id"]: row for row in await _fetch(conn, _PIN_TARGETS, jobs, "target_id")}


async def pin_assets(conn: Connection, jobs: Sequence[MergeJob]) -> dict[UUID, PinnedAsset]:
    """Lock the jobs' assets against deletion and return them by ID, omitting any that no longer exist."""
    return {row["id"]: _asset(row) for row in await _fetch(conn, _PIN_ASSETS, jobs, "asset_id")}


def _asset(row: Record) -> PinnedAsset:
    addresses = frozenset(normalize_host(str(address)) for address in row["addresses"])
    hosts = addresses | {row["value"]}
    return PinnedAsset(row["value"], row["network_id"], addresses, hosts, row["domain"], row["is_alias"])


async def fetch_specs(conn: Connection, jobs: Sequence[MergeJob]) -> dict[UUID, dict[str, Any]]:
    """Return what each job was told to scan, by job ID."""
    return {row["id"]: row["spec"] for row in await _fetch(conn, _SPECS, jobs, "job_id")}


async def fetch_runs(conn: Connection, run_ids: Iterable[UUID]) -> dict[UUID, Record]:
    """Return the `created_at` and `rescan_of` of runs by their IDs."""
    return {row["id"]: row for row in await conn.fetch(_RUNS, set(run_ids))}


async def find_rescans(conn: Connection, jobs: Sequence[MergeJob]) -> set[UUID]:
    """Return the IDs of the jobs' runs that are rescans or retests.

    Somebody is waiting to learn whether a fix worked, so one miss in such a run counts as `MISSES_TO_CLOSE`.
    """
    runs = await fetch_runs(conn, (job.run_id for job in jobs))
    return {key for key, run in runs.items() if run["rescan_of"]}


def filter_own_records[RecordT: HasHost](
    chunk: Iterable[tuple[MergeJob, RecordT]], assets: Mapping[UUID, PinnedAsset], tracker: MergeTracker
) -> Iterator[tuple[UUID, MergeJob, RecordT]]:
    """Yield `(asset_id, job, record)` for each scan record whose host is the one that its job scanned.

    Records about other hosts are skipped and counted in `tracker`.
    """
    for job, record in chunk:
        asset = assets.get(job.asset_id) if job.asset_id is not None else None
        if job.asset_id is not None and asset is not None and record.host in asset.hosts:
            yield job.asset_id, job, record
        else:
            may_hide_finding = isinstance(record, FindingRecord | HttpRecord)
            tracker.count_outside(job, host=record.host if may_hide_finding else None)
            tracker.mention(job, asset.domain if asset else None, [record.host])


async def find_services(conn: Connection, jobs: Sequence[MergeJob]) -> dict[tuple[UUID, int], Record]:
    """Return the TCP services of the jobs' assets, including closed ones, by asset ID and port."""
    return {(row["asset_id"], row["port"]): row for row in await _fetch(conn, _SERVICES, jobs, "asset_id")}


async def _fetch(conn: Connection, sql: str, jobs: Iterable[HasSubject], id_name: str) -> list[Record]:
    keys = {(job.workspace_id, key) for job in jobs if (key := getattr(job, id_name))}
    return await conn.fetch(sql, [key[0] for key in keys], [key[1] for key in keys])
