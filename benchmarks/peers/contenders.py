"""Drivers that put the same questions to Runlane and to its peers."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from itertools import batched
from typing import Final, Protocol
from urllib.parse import urlsplit, urlunsplit
from uuid import UUID

import asyncpg
import httpx2
import orjson
from temporalio.client import Client
from temporalio.service import RPCError, RPCStatusCode

from benchmarks import cpu, latency, registry
from benchmarks.cost import Cost, measure_cost, vacuum, wait_for_summaries, wait_until_drained
from benchmarks.peers.model import HELD_JOBS, System, Workload
from benchmarks.peers.queues import application
from benchmarks.peers.work_kinds import HOLD
from benchmarks.waiting import repeat, wait_until
from benchmarks.work_kinds import NOOP
from runlane.cli.platform import Platform
from runlane.core import names
from runlane.db.connection import Pool
from runlane.work.enqueue import MAX_ITEMS_PER_REQUEST
from runlane.work.states import runnable_sql, running_sql
from tests.support.paths import ROOT

PEER_ENVIRONMENT: Final = ROOT / ".tools" / "peers"
PEER_PYTHON: Final = PEER_ENVIRONMENT / "bin" / "python"
BATCH: Final = 100
SPACING_S: Final = 0.053
"""The pause between the single jobs of the latency test. It is no multiple of a peer's polling interval."""
_PEER_REDIS_DB: Final = 13

_WORK_IS_BUSY: Final = f"""
SELECT EXISTS (SELECT FROM work_items w WHERE {runnable_sql("w")})
  OR EXISTS (SELECT FROM work_items w WHERE {running_sql("w")})
"""  # noqa: S608  # Interpolates only constants.

_CLEAR: Final = "TRUNCATE results, assets, attempts, outbox, inbox; UPDATE consumed SET events = 0"
_WRITTEN: Final = """
SELECT (SELECT count(*) FROM results), (SELECT count(*) FROM assets), (SELECT count(*) FROM attempts),
  (SELECT count(*) FROM outbox), (SELECT count(*) FROM inbox)
"""


class Contender(Protocol):
    def running(self, workers: int) -> AbstractAsyncContextManager[None]:
        """Keep the system running. Runlane always runs, with its default processes."""

    async def run(self, workload: Workload, jobs: int) -> Cost:
        """Measure from the first enqueue until all jobs and their events are processed, then vacuum."""

    async def latencies_ms(self, jobs: int) -> list[float]:
        """Enqueue single jobs on the idle system, and return how long each took to start."""

    async def hold_jobs(self) -> None:
        """Enqueue `HELD_JOBS` jobs that keep running."""

    async def start_times(self) -> list[float]:
        """Return the Unix time of every start of a held job."""

    async def replace_worker(self) -> None:
        """Kill the worker with SIGKILL, and start another at once."""


@dataclass(frozen=True, slots=True)
class _Runlane:
    platform: Platform
    pool: Pool
    http: httpx2.AsyncClient

    def running(self, workers: int) -> AbstractAsyncContextManager[None]:
        return nullcontext()

    async def enqueue(self, items: list[dict[str, object]]) -> list[UUID]:
        response = await self.http.post("/v1/work-items", json={"items": items}, timeout=60)
        return [UUID(item["id"]) for item in response.raise_for_status().json()["items"]]

    async def _vacuum(self) -> None:
        await vacuum(self.platform.settings.database_url)

    async def _replace(self, process: str) -> None:
        await self.platform.stack.wait_for_restart(process, self.platform.stack.kill(process))


@dataclass(frozen=True, slots=True)
class Registry(_Runlane):
    client: Client
    targets: list[UUID]

    async def run(self, workload: Workload, jobs: int) -> Cost:
        load = registry.Load(BATCH, jobs)
        cost = await registry.measure(self.platform, self.pool, self.client, load, self.targets)
        await wait_for_summaries(self.pool)
        await self._vacuum()
        return cost

    async def run_chains(self, count: int) -> Cost:
        cost = await self._run_workflows(count, application.CHAIN_STEPS, at_once=1)
        return replace(cost, jobs=count * application.CHAIN_STEPS)

    async def run_many(self, count: int) -> Cost:
        return await self._run_workflows(count, application.RUN_STEPS, application.RUNS_AT_ONCE)

    async def _run_workflows(self, count: int, length: int, at_once: int) -> Cost:
        step = {"run": "task:bench.step"}
        steps = {f"s{n}": {**step, "needs": [f"s{n - 1}"] if n else []} for n in range(length)}

        async def execute() -> None:
            body = {"definition": {"name": "chain", "jobs": steps}}
            response = await self.http.post("/v1/runs", json=body, timeout=60)
            await self.wait_for_run(UUID(response.raise_for_status().json()["run_id"]))

        async def load() -> None:
            await repeat(execute, count, at_once)
            await wait_until_drained(self.pool)

        await wait_until(lambda: self.pool.fetchval("SELECT true FROM work_kinds WHERE name = 'bench.step'"))
        await wait_until_drained(self.pool)
        return await measure_cost(self.pool, lambda: cpu.spent(self.platform.stack), count, load)

    async def wait_for_run(self, run_id: UUID) -> None:
        await wait_until(partial(self._wait_for_workflow, run_id))

    async def _wait_for_workflow(self, run_id: UUID) -> bool:
        """Wait for a run's workflow, which must complete. Return False at once if it has not started."""
        try:
            await self.client.get_workflow_handle(names.run_workflow_id(run_id)).result()
        except RPCError as error:
            if error.status is not RPCStatusCode.NOT_FOUND:
                raise
            return False
        return True

    async def latencies_ms(self, jobs: int) -> list[float]:
        return [(await latency.time_run(self.http, self.pool, self.targets[0]))[0] for _ in range(jobs)]

    async def hold_jobs(self) -> None:
        targets = [str(target) for target in self.targets[:HELD_JOBS]]
        body = {
            "definition": {"name": "held", "jobs": {"held": {"run": "noop"}}},
            "scope": {"targets": targets},
        }
        (await self.http.post("/v1/runs", json={**body, "config": latency.ENDLESS})).raise_for_status()

    async def start_times(self) -> list[float]:
        rows = await self.pool.fetch(
            """SELECT a.claimed_at FROM job_histories h JOIN jobs j ON j.run_id = h.id
               JOIN job_attempts a ON a.job_id = j.id WHERE h.name = 'held'"""
        )
        return [row[0].timestamp() for row in rows]

    async def replace_worker(self) -> None:
        await self._replace("scan")


@dataclass(frozen=True, slots=True)
class WorkQueue(_Runlane):
    application_pool: Pool

    async def run(self, workload: Workload, jobs: int) -> Cost:
        ids: list[UUID] = []
        action = "empty" if workload is Workload.EMPTY else "write"
        worker = cpu.Family(self.platform.stack.pid("work"))

        def read_cpu() -> dict[str, float]:
            return cpu.spent(self.platform.stack) | {"work": worker.read()}

        async def is_idle() -> bool:
            worker.sample()
            return await self._is_idle()

        async def load() -> None:
            began = time.perf_counter()
            for numbers in batched(range(jobs), MAX_ITEMS_PER_REQUEST, strict=False):
                payloads = ({"action": action, "number": number} for number in numbers)
                ids.extend(await self.enqueue([{"kind": "bench.job", "payload": each} for each in payloads]))
                worker.sample()
            await wait_until(is_idle, began)
            await wait_until_drained(self.pool, began)

        await self.application_pool.execute(_CLEAR)
        await wait_until(lambda: self.pool.fetchval("SELECT true FROM work_kinds WHERE name = 'bench.job'"))
        await wait_until_drained(self.pool)
        cost = await measure_cost(self.pool, read_cpu, jobs, load)
        await _check_writes(System.WORK, self.application_pool, workload, jobs)
        done = await self.pool.fetchval(
            "SELECT count(*) FROM work_items WHERE id = ANY($1) AND status = 'done'", ids
        )
        if done != jobs:
            raise RuntimeError(f"Only {done} of {jobs} work items are done.")
        await self._vacuum()
        return cost

    async def latencies_ms(self, jobs: int) -> list[float]:
        ids: list[UUID] = []
        for _ in range(jobs):
            await asyncio.sleep(SPACING_S)
            ids += await self.enqueue([{"kind": NOOP.name, "payload": {"requested_at": time.time()}}])
        await wait_until(self._is_idle)
        rows = await self.pool.fetch("SELECT usage FROM work_item_details WHERE item_id = ANY($1)", ids)
        return [row[0]["waited_ms"] for row in rows]

    async def hold_jobs(self) -> None:
        await self.enqueue([{"kind": HOLD.name}] * HELD_JOBS)

    async def start_times(self) -> list[float]:
        rows = await self.pool.fetch(
            """SELECT a.claimed_at FROM work_items w
               JOIN work_attempts a ON (a.workspace_id, a.item_id) = (w.workspace_id, w.id)
               WHERE w.kind = $1""",
            HOLD.name,
        )
        return [row[0].timestamp() for row in rows]

    async def replace_worker(self) -> None:
        await self._replace("work")

    async def _is_idle(self) -> bool:
        return not await self.pool.fetchval(_WORK_IS_BUSY)


class Peer:
    """Another queue, with its own database on Runlane's servers. It runs only during its own turns."""

    def __init__(self, system: System, platform: Platform, pool: Pool, url: str) -> None:
        self._system = system
        self._stack = platform.stack
        self._pool = pool
        self._url = url
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._variables: Mapping[str, str] = {}

    @asynccontextmanager
    async def running(self, workers: int, variables: Mapping[str, str] | None = None) -> AsyncIterator[None]:
        """`variables` are added to the environment of the peer's processes."""
        self._variables = variables or {}
        try:
            await self._start("producer", f"with_{self._system}", "producer")
            await asyncio.gather(*map(self._start_worker, range(workers)))
            yield
        finally:
            await self._stop(*self._processes)

    async def run(self, workload: Workload, jobs: int) -> Cost:
        events = jobs * application.EVENTS_PER_JOB

        async def is_consumed() -> bool:
            return bool(await self._pool.fetchval("SELECT events FROM consumed") == events)

        async def load() -> None:
            began = time.perf_counter()
            await self._request("empty" if workload is Workload.EMPTY else "write", 0, jobs)
            if workload is Workload.EVENTS:
                await wait_until(is_consumed, began)

        await self._pool.execute(_CLEAR)
        helpers = ("relay", "consumer") if workload is Workload.EVENTS else ()
        await asyncio.gather(*(self._start(name, "events", name) for name in helpers))
        cost = await measure_cost(self._pool, self._cpu, jobs, load)
        await self._stop(*helpers)
        await _check_writes(self._system, self._pool, workload, jobs)
        await vacuum(self._url)
        return cost

    async def run_chains(self, count: int) -> Cost:
        async def load() -> None:
            for number in range(count):
                await self._request("chain", number, number + 1)

        return await measure_cost(self._pool, self._cpu, count * application.CHAIN_STEPS, load)

    async def run_many(self, count: int, action: str = "runs") -> Cost:
        load = partial(self._request, action, count, count + 1)
        return await measure_cost(self._pool, self._cpu, count, load)

    async def measure(self, jobs: int, load: Callable[[], Awaitable[object]]) -> Cost:
        return await measure_cost(self._pool, self._cpu, jobs, load)

    async def run_tasks(self, action: str, count: int) -> None:
        await self._request(action, 0, count)

    async def run_load(self, name: str, runs: int) -> None:
        """Run one of `steady_loads.LOADS`."""
        await self._request(name, runs, runs + 1)

    def get_pid(self, process: str) -> int:
        return self._processes[process].pid

    async def latencies_ms(self, jobs: int) -> list[float]:
        await self._pool.execute("TRUNCATE starts")
        for number in range(jobs):
            await asyncio.sleep(SPACING_S)
            await self._request("record", number, number + 1)
        await wait_until(lambda: self._pool.fetchval("SELECT count(*) >= $1 FROM starts", jobs))
        await self._request("empty", 0, 0)  # Waits until the queue is idle.
        return [row[0] for row in await self._pool.fetch("SELECT 1000 * (started_at - sent_at) FROM starts")]

    async def hold_jobs(self) -> None:
        await self._pool.execute("TRUNCATE starts")
        await self._request("hold", 0, HELD_JOBS)

    async def start_times(self) -> list[float]:
        return [row[0] for row in await self._pool.fetch("SELECT started_at FROM starts")]

    async def replace_worker(self) -> None:
        await self._stop("worker-0")
        await self._start_worker(0)

    def _cpu(self) -> dict[str, float]:
        pids = {name: process.pid for name, process in self._processes.items()}
        servers = ("postgres", "valkey", *(["temporal"] if self._system is System.TEMPORAL else []))
        pids |= {name: self._stack.pid(name) for name in servers}
        return {name: cpu.spent_by([pid]) for name, pid in pids.items()}

    async def _start_worker(self, number: int) -> None:
        await self._start(f"worker-{number}", f"with_{self._system}", "worker", f"worker-{number}")

    async def _start(self, name: str, module: str, *arguments: str) -> None:
        environment = {
            application.DATABASE_VARIABLE: self._url,
            application.REDIS_VARIABLE: _with_path(self._stack.urls.redis, _PEER_REDIS_DB),
            application.TEMPORAL_VARIABLE: self._stack.urls.temporal_address,
            **self._variables,
        }
        self._processes[name] = await asyncio.create_subprocess_exec(
            *(str(PEER_PYTHON), "-m", f"benchmarks.peers.queues.{module}", *arguments),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            cwd=ROOT,
            env=os.environ | environment,
        )
        await self._read_reply(name)

    async def _stop(self, *names: str) -> None:
        for process in [self._processes.pop(name) for name in names]:
            if process.returncode is None:
                process.kill()
            await process.wait()

    async def _request(self, action: str, first: int, end: int) -> None:
        stdin = self._processes["producer"].stdin
        assert stdin is not None
        stdin.write(orjson.dumps({"action": action, "range": [first, end]}) + b"\n")
        await self._read_reply("producer")

    async def _read_reply(self, name: str) -> None:
        stdout = self._processes[name].stdout
        assert stdout is not None
        if not await stdout.readline():
            raise RuntimeError(f"The {name} of {self._system} exited. Its output is above.")


async def _check_writes(system: System, pool: Pool, workload: Workload, jobs: int) -> None:
    (written,) = await pool.fetch(_WRITTEN)
    events = jobs * application.EVENTS_PER_JOB
    expected = {
        Workload.EMPTY: (0, 0, 0, 0, 0),
        Workload.WRITES: (jobs, jobs, jobs, events, 0),
        Workload.EVENTS: (jobs, jobs, jobs, 0, events),
    }[workload]
    if tuple(written) != expected:
        raise RuntimeError(f"{system} wrote {tuple(written)} rows instead of {expected}.")


async def create_database(system: System, platform: Platform, resources: AsyncExitStack) -> tuple[Pool, str]:
    """Create a system's database with the application's tables, and return a pool and its URL."""
    admin_url = platform.stack.database_admin
    if admin_url is None:
        raise RuntimeError("This benchmark requires the embedded PostgreSQL server.")
    await _execute(admin_url, f"CREATE DATABASE {system}")
    await _execute(admin_url, f"ALTER DATABASE {system} SET jit = off")  # As for Runlane.
    url = _with_path(admin_url, system)
    pool = await resources.enter_async_context(asyncpg.create_pool(url, min_size=1, max_size=1))
    await pool.execute(application.SCHEMA)
    return pool, url


async def _execute(url: str, *statements: str) -> None:
    conn = await asyncpg.connect(url)
    try:
        for statement in statements:
            await conn.execute(statement)
    finally:
        await conn.close()


def _with_path(url: str, path: object) -> str:
    return urlunsplit(urlsplit(url)._replace(path=f"/{path}"))
