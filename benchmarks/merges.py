# ruff: noqa: S608  # SQL interpolates only table and column names.
"""Time and memory of merging large staged results, relative to a bare COPY and upsert of the same rows.

A child process runs the result worker's activity: it downloads, parses and merges the result and commits.
Every merge gets a new database, so its tables have no planner statistics and no lane competes for CPU.

The baseline loads the rows and events that the merge wrote into a copy of the database from before the merge,
with the same indexes and foreign keys. Its input is already in COPY's binary format, so it runs no Python.
"""

import asyncio
import gc
import hashlib
import multiprocessing
import os
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from io import BytesIO
from typing import Final
from uuid import UUID, uuid4

import orjson
import uvloop
from sqlalchemy import Table
from temporalio.testing import ActivityEnvironment

from activities.results import EndedBatch, FinalizeInput, ResultActivities
from benchmarks import cpu, memory
from benchmarks.growth import database_url, temporary_database
from benchmarks.report import Bound
from runlane.cli import GC_THRESHOLD
from runlane.clients.storage import Storage, object_key
from runlane.core import names
from runlane.core.config import StorageConfig
from runlane.core.outcomes import Outcome
from runlane.db import tables
from runlane.db.connection import Connection, open_connection, open_pool
from runlane.inventory.merging.assets import ensure_primary_assets
from runlane.local.embedded.supervisor import Stack
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.service import RunOwner
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.claims import ClaimedJobRow, ClaimRequest, claim_jobs
from runlane.registry.scan_jobs.dispatch import DispatchRequest, next_batches
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.registry.scan_jobs.staging import JobOutcome, ObjectRef, ResultSubmission, stage_results
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools import Category
from tests.support.registry.run_changes import adopt_run

RECORDS: Final = 50_000
"""The default keeps the run short. The targets are meant for up to 300,000 records."""
SMALL_RECORDS: Final = 10_000
WARM_UP_RECORDS: Final = 500

MAX_BASELINE_RATIO: Final = 4.0
MAX_GROWTH: Final = 1.3
"""The limit for the CPU time per record of a large merge, relative to one of `SMALL_RECORDS`."""
MAX_PEAK_MIB: Final = 300.0
"""The limit for the whole merging process, including its imports."""

TIMEOUT_S: Final = 3_600

_OWNER: Final = RunOwner("bench", datetime(2026, 1, 1, tzinfo=UTC))
_ADDRESS: Final = "192.0.2.7"

_INVENTORY: Final = (
    tables.assets,
    tables.ports,
    tables.asset_services,
    tables.technologies,
    tables.urls,
    tables.vulnerabilities,
    tables.run_observations,
    tables.http_responses,
    tables.url_observations,
)
"""The tables that merges write, parents first."""

_WORKER: Final = """
INSERT INTO workers (tenancy, workspace_id, name, token_digest, incarnation, status, toolsets, heartbeat_at,
                     stream_seen_at)
VALUES ('workspace', $1, 'merges', $2, $3, 'online', '{probe}', clock_timestamp(), clock_timestamp())
RETURNING id
"""

_TARGET: Final = "INSERT INTO targets (workspace_id, kind, value) VALUES ($1, 'domain', $2) RETURNING id"

_SERVICES: Final = """
INSERT INTO asset_services (workspace_id, asset_id, port, protocol, scheme, url, web_seen_at, first_seen,
                            last_seen)
SELECT workspace_id, id, 80, 'tcp', 'http', 'http://' || value || '/', now(), now(), now() FROM assets
"""

_MERGED: Final = "SELECT sum((summary ->> 'merged')::int) FROM job_attempts"

_Json = dict[str, object]


def _name(host: str, number: int) -> _Json:
    return {"name": f"host-{number}.{host}", "records": {"A": [f"192.0.2.{number % 250}"]}}


def _port(_host: str, number: int) -> _Json:
    return {"port": 1 + number, "protocol": "tcp", "address": _ADDRESS, "banner": f"banner {number}"}


def _response(host: str, number: int) -> _Json:
    technologies = [{"name": "nginx", "version": "1.26"}, {"name": f"module-{number % 9}", "version": None}]
    page = {"url": f"http://{host}:{1 + number}/", "status": 200, "title": f"Page {number}"}
    return {**page, "server": "nginx", "technologies": technologies}


def _url(host: str, number: int) -> _Json:
    url = f"http://{host}/{'p' * 40}/{number}"
    return {"url": url, "status": 200, "content_type": "text/html", "depth": number % 5, "found_in": "link"}


def _finding(host: str, number: int) -> _Json:
    url = f"http://{host}/{number}"
    return {"check": "exposed-git", "name": "n" * 20, "severity": "low", "url": url, "evidence": "e" * 60}


@dataclass(frozen=True, slots=True)
class _Scan:
    """Complete scans of `hosts` hosts in one batch. Every record is a new inventory entry."""

    tool: str
    record: Callable[[str, int], _Json]
    coverage: Callable[[str], _Json]
    hosts: int = 1


# A host has only 65,535 ports, so ports and responses are spread over several.
_SCANS: Final = (
    _Scan("dnsprobe", _name, lambda host: {"zone": host, "method": ["axfr"]}),
    _Scan("portprobe", _port, lambda _: {"address": _ADDRESS, "ports": "1-65535"}, hosts=10),
    _Scan("webprobe", _response, lambda _: {}, hosts=10),
    _Scan("webcrawl", _url, lambda host: {"prefix": f"http://{host}/"}),
    _Scan("webcheck", _finding, lambda host: {"url": f"http://{host}/", "checks": ["exposed-git"]}),
)


@dataclass(frozen=True, slots=True)
class Cost:
    """Elapsed seconds, and the CPU seconds of the client and its PostgreSQL backend."""

    seconds: float
    cpu_s: float

    def __str__(self) -> str:
        return f"{self.seconds:.1f} s ({self.cpu_s:.1f} s of CPU)"


@dataclass(frozen=True, slots=True)
class MergeCost:
    """The merges of one category. `small` had `SMALL_RECORDS` records."""

    category: Category
    records: int
    small: Cost
    large: Cost
    baseline: Cost
    peak_mib: float

    def bounds(self) -> list[Bound]:
        name = f"{self.records:,} {self.category}"
        ratio = self.large.seconds / self.baseline.seconds
        growth = (self.large.cpu_s / self.records) / (self.small.cpu_s / SMALL_RECORDS)
        return [
            Bound(f"{name}: time ÷ COPY and upsert", ratio, MAX_BASELINE_RATIO, False, "×"),
            Bound(f"{name}: CPU per record ÷ {SMALL_RECORDS:,}", growth, MAX_GROWTH, False, "×"),
            Bound(f"{name}: peak memory", self.peak_mib, MAX_PEAK_MIB, False, "MiB"),
        ]

    def line(self) -> str:
        return (
            f"{self.records:,} {self.category}: {self.large}, {self.peak_mib:.0f} MiB; "
            f"COPY and upsert: {self.baseline}; {SMALL_RECORDS:,} records: {self.small}"
        )


async def measure(stack: Stack, storage: StorageConfig, records: int = RECORDS) -> list[Bound]:
    """Merge `records` records of each category, printing each result as it arrives."""
    bounds: list[Bound] = []
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as child:
        async with temporary_database(stack, "merges") as (_, pool):
            await pool.close()  # A template must have no sessions.
            benchmark = _Benchmark(stack, storage, child)
            for scan in _SCANS:
                cost = await benchmark.measure(scan, records)
                print(cost.line(), flush=True)
                bounds += cost.bounds()
    return bounds


@dataclass(frozen=True, slots=True)
class _Benchmark:
    stack: Stack
    storage: StorageConfig
    child: ProcessPoolExecutor

    async def measure(self, scan: _Scan, records: int) -> MergeCost:
        for count in (WARM_UP_RECORDS, SMALL_RECORDS):
            async with self._copy_database("merges", "merged") as url:
                small, _ = await self._merge(url, await self._stage(url, scan, count), count)
        async with self._copy_database("merges", "merged") as url:
            dispatch_id = await self._stage(url, scan, records)
            async with self._copy_database("merged", "bare") as bare_url:
                large, peak_mib = await self._merge(url, dispatch_id, records)
                baseline = await _load_bare(bare_url, await _dump(url))
        return MergeCost(TOOLS[scan.tool].category, records, small, large, baseline, peak_mib)

    @asynccontextmanager
    async def _copy_database(self, template: str, name: str) -> AsyncIterator[str]:
        async with open_connection(str(self.stack.database_admin), timeout_s=TIMEOUT_S) as admin:
            await admin.execute(f"CREATE DATABASE {name} TEMPLATE {template} OWNER runlane")
            try:
                yield database_url(self.stack.urls.database_system, name)
            finally:
                await admin.execute(f"DROP DATABASE {name} WITH (FORCE)")

    async def _stage(self, url: str, scan: _Scan, records: int) -> UUID:
        pool = await open_pool(url, size=1, name="bench")
        async with pool, pool.acquire() as conn, conn.transaction():
            return await _stage(conn, Storage(self.storage), scan, records)

    async def _merge(self, url: str, dispatch_id: UUID, records: int) -> tuple[Cost, float]:
        measured = await asyncio.wrap_future(self.child.submit(_run_merge, url, self.storage, dispatch_id))
        async with open_connection(url) as conn:
            if (merged := await conn.fetchval(_MERGED)) != records:
                raise RuntimeError(f"Only {merged} of {records} records were merged.")
        return measured


async def _stage(conn: Connection, storage: Storage, scan: _Scan, records: int) -> UUID:
    """Start a run, claim its only batch and stage the result as a scan worker would."""
    workspace_id = await conn.fetchval("INSERT INTO workspaces (name) VALUES ('merges') RETURNING id")
    hosts = [f"site-{number}.lab.test" for number in range(scan.hosts)]
    target_ids = [await conn.fetchval(_TARGET, workspace_id, host) for host in hosts]
    await ensure_primary_assets(conn, workspace_id, target_ids)
    await conn.execute(_SERVICES)
    worker_id = await conn.fetchval(_WORKER, workspace_id, uuid4().bytes * 2, incarnation := uuid4())
    definition = parse_definition({"name": "merges", "jobs": {"only": {"run": scan.tool}}})
    started = await start_run(conn, StartRun(workspace_id, definition, ScanOptions(target_ids), "merges"))
    await adopt_run(conn, started.run_id, _OWNER)
    call = DispatchRequest(
        run_id=started.run_id,
        workspace_id=workspace_id,
        workflow_id=names.run_workflow_id(started.run_id),
        workflow_run_id=_OWNER.workflow_run_id,
        owner=_OWNER.workflow_run_id,
        call_number=1,
        max_batches={"only": 1},
        min_batch_size=scan.hosts,
    )
    (dispatch,) = (await next_batches(conn, call)).dispatches
    claim = ClaimRequest(dispatch.dispatch_id, "bench", worker_id, incarnation, scan.hosts)
    jobs = (await claim_jobs(conn, claim)).jobs
    lines, outcomes = [], []
    for index, job in enumerate(jobs):
        host = str(job.spec["host"])
        lines.append(_encode(job, scan, host, len(range(index, records, len(jobs)))))
        outcomes.append(
            JobOutcome(
                job.job_id,
                job.attempt,
                Outcome.COMPLETED,
                None,
                complete=True,
                reachable=True,
                coverage=scan.coverage(host),
            )
        )
    key, body = object_key(workspace_id, dispatch.dispatch_id), b"".join(lines)
    await storage.put(key, body)
    ref = ObjectRef(key, len(body), hashlib.sha256(body).digest())
    await stage_results(
        conn, ResultSubmission(worker_id, incarnation, dispatch.dispatch_id, outcomes, object_ref=ref)
    )
    return dispatch.dispatch_id


def _encode(job: ClaimedJobRow, scan: _Scan, host: str, count: int) -> bytes:
    records = [scan.record(host, number) for number in range(count)]
    return orjson.dumps({"job": str(job.job_id), "attempt": job.attempt, "records": records}) + b"\n"


class _Stopwatch:
    def __init__(self, backend_pid: int) -> None:
        self._backend_pid = backend_pid
        self._start = self._read()

    def _read(self) -> Cost:
        return Cost(time.perf_counter(), time.process_time() + cpu.spent_by([self._backend_pid]))

    def stop(self) -> Cost:
        end = self._read()
        return Cost(end.seconds - self._start.seconds, end.cpu_s - self._start.cpu_s)


def _run_merge(url: str, storage: StorageConfig, dispatch_id: UUID) -> tuple[Cost, float]:
    """Finalize a batch in the child process. Return the cost and the peak resident MiB."""

    async def finalize() -> Cost:
        async with await open_pool(url, size=1, name="bench") as pool:
            activity = ResultActivities(pool, Storage(storage)).finalize_batches
            stopwatch = _Stopwatch(await pool.fetchval("SELECT pg_backend_pid()"))
            await ActivityEnvironment().run(activity, FinalizeInput([EndedBatch(str(dispatch_id))]))
            return stopwatch.stop()

    gc.set_threshold(GC_THRESHOLD)  # As in every Runlane process.
    memory.reset_peak(os.getpid())
    return uvloop.run(finalize()), memory.peak(os.getpid())


def _columns(table: Table) -> Sequence[str]:
    return [column.name for column in table.columns if column.computed is None]


async def _dump(url: str) -> Mapping[Table, BytesIO]:
    dumps = {table: BytesIO() for table in (*_INVENTORY, tables.outbox_batches)}
    async with open_connection(url, timeout_s=TIMEOUT_S) as conn:
        for table, output in dumps.items():
            select = f"SELECT {', '.join(_columns(table))} FROM {table.name}"
            if table is tables.outbox_batches:
                select += " WHERE created_at > (SELECT max(staged_at) FROM job_attempts)"
            await conn.copy_from_query(select, output=output, format="binary")
            output.seek(0)
    return dumps


async def _load_bare(url: str, dumps: Mapping[Table, BytesIO]) -> Cost:
    """Upsert the inventory rows from temporary tables and copy the events directly, in one transaction."""
    async with open_connection(url, timeout_s=TIMEOUT_S) as conn:
        await conn.execute("SET jit = off")
        stopwatch = _Stopwatch(conn.get_server_pid())
        async with conn.transaction():
            for table in _INVENTORY:
                await _upsert_bare(conn, table, dumps[table])
            events = tables.outbox_batches
            await conn.copy_to_table(
                events.name, source=dumps[events], columns=_columns(events), format="binary"
            )
        return stopwatch.stop()


async def _upsert_bare(conn: Connection, table: Table, rows: BytesIO) -> None:
    columns, key = ", ".join(_columns(table)), [column.name for column in table.primary_key]
    updates = ", ".join(f"{name} = excluded.{name}" for name in _columns(table) if name not in key)
    await conn.execute(f"CREATE TEMPORARY TABLE staged AS SELECT {columns} FROM {table.name} WITH NO DATA")
    await conn.copy_to_table("staged", source=rows, format="binary")
    await conn.execute(
        f"""INSERT INTO {table.name} ({columns}) TABLE staged
            ON CONFLICT ({", ".join(key)}) DO UPDATE SET {updates};
            DROP TABLE staged"""
    )
