"""A test deployment for scan workers, with the API and gateway on real ports."""

import asyncio
import os
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from uuid import UUID

import asyncpg

from runlane.core.tasks import StoppedDuringStartup
from runlane.db.connection import Pool
from runlane.processes.gateway.server import run_gateway
from runlane.processes.temporal_workers import run_core, run_results
from runlane.registry.definitions.model import parse_definition
from runlane.registry.lifecycle.states import Priority
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.scanning.worker.config import ScanLimits, ScanSettings
from runlane.scanning.worker.worker import run_scan_worker
from runlane.settings import Settings
from runlane.workspaces.api_keys import NewKey, Permission, create_key
from tests.support.api_harness import open_app, served
from tests.support.factories import insert_workspace
from tests.support.ports import free_port
from tests.support.waiting import WAIT_S, until


async def is_true(value: Awaitable[object]) -> bool:
    return bool(await value)


async def is_false(value: Awaitable[object]) -> bool:
    return not await value


@asynccontextmanager
async def serve_api(settings: Settings) -> AsyncIterator[None]:
    async with open_app(settings) as app, served(app, settings.api_port):
        yield


@asynccontextmanager
async def serve_gateway(settings: Settings) -> AsyncIterator[None]:
    stop = asyncio.Event()
    serving = asyncio.create_task(run_gateway(settings, stop))
    try:
        await until(lambda: serving.done() or is_listening(settings.gateway_port))
        yield
    finally:
        stop.set()
        await serving


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@asynccontextmanager
async def run_core_services(settings: Settings) -> AsyncIterator[None]:
    """Run the core worker, result worker and command relay."""
    stop = asyncio.Event()

    async def serve(service: Awaitable[None]) -> None:
        with suppress(StoppedDuringStartup):  # A skipped test ends before its services have started.
            await service

    tasks = [asyncio.create_task(serve(run(settings, stop))) for run in (run_core, run_results)]
    try:
        yield
    finally:
        stop.set()
        await asyncio.gather(*tasks)


@dataclass(slots=True)
class WorkerHarness:
    """A workspace with an enrollment key, a restartable API and gateway, and query helpers."""

    settings: Settings
    pool: Pool
    workspace_id: UUID
    enrollment_key: str
    folder: Path
    limits: ScanLimits = field(default_factory=lambda: ScanLimits(drain_s=0.5))
    api: AsyncExitStack = field(default_factory=AsyncExitStack)
    gateway: AsyncExitStack = field(default_factory=AsyncExitStack)

    async def start_api(self) -> None:
        await self.api.enter_async_context(serve_api(self.settings))

    async def stop_api(self) -> None:
        await self.api.aclose()

    async def start_gateway(self) -> None:
        await self.gateway.enter_async_context(serve_gateway(self.settings))

    async def stop_gateway(self) -> None:
        await self.gateway.aclose()

    def scan_settings(self, name: str = "one", *, slots: int = 4) -> ScanSettings:
        return ScanSettings(
            api_url=self.settings.api_url,
            state_dir=self.folder / name,
            name=name,
            toolsets={"probe": slots},
            enrollment_key=self.enrollment_key,
            limits=self.limits,
        )

    @asynccontextmanager
    async def scan_worker(self, name: str = "one", *, slots: int = 4) -> AsyncIterator[asyncio.Event]:
        """Run a scan worker in this process and yield its stop event once it is online."""
        stop = asyncio.Event()
        worker = asyncio.create_task(run_scan_worker(self.scan_settings(name, slots=slots), stop))
        try:
            await until(lambda: self.is_online(name))
            yield stop
        finally:
            stop.set()
            await worker

    async def spawn_scan_worker(self, name: str = "one", **extra_env: str) -> asyncio.subprocess.Process:
        """Start a scan worker process with extra environment variables and wait until it is online."""
        env = {
            "PATH": os.environ["PATH"],
            "RUNLANE_API_URL": self.settings.api_url,
            "RUNLANE_STATE_DIR": str(self.folder / name),
            "RUNLANE_WORKER_ENROLLMENT_KEY": self.enrollment_key,
            "RUNLANE_WORKER_NAME": name,
            "RUNLANE_WORKER_TOOLSETS": "probe=4",
            **extra_env,
        }
        argv = (sys.executable, "-m", "runlane.cli", "worker", "scan")
        log = (self.folder / f"{name}.log").open("ab")
        with log:
            process = await asyncio.create_subprocess_exec(
                *argv, env=env, stdout=log, stderr=log, start_new_session=True
            )
        await until(lambda: self.is_online(name))
        return process

    async def is_online(self, name: str) -> bool:
        """Return whether the worker is online with an open control stream."""
        return bool(
            await self.pool.fetchval(
                "SELECT status = 'online' AND stream_seen_at IS NOT NULL FROM workers WHERE name = $1", name
            )
        )

    async def start_run(
        self, count: int, config: Mapping[str, object] | None = None, priority: Priority = Priority.NORMAL
    ) -> UUID:
        """Start a run with one no-op step on `count` targets."""
        step: dict[str, object] = {"run": "noop", "config": dict(config or {})}
        definition = parse_definition({"name": "test", "jobs": {"only": step}})
        async with self.pool.acquire() as conn, conn.transaction():
            rows = await conn.fetch(
                """INSERT INTO targets (workspace_id, kind, value)
                   SELECT $1, 'domain', 'h' || n || '.lab.test' FROM generate_series(1, $2) n
                   ON CONFLICT DO NOTHING RETURNING id""",
                self.workspace_id,
                count,
            )
            started = await start_run(
                conn,
                StartRun(
                    self.workspace_id, definition, ScanOptions([row["id"] for row in rows]), "test", priority
                ),
            )
            await conn.execute("UPDATE commands SET due_at = clock_timestamp()")
        return started.run_id

    async def statuses(self, run_id: UUID) -> dict[str, int]:
        """Count a run's jobs by status."""
        rows = await self.pool.fetch("SELECT status, count(*) FROM jobs WHERE run_id = $1 GROUP BY 1", run_id)
        return {row["status"]: row["count"] for row in rows}

    async def attempts(self, run_id: UUID) -> dict[str, int]:
        """Count a run's attempts by outcome."""
        rows = await self.pool.fetch(
            """SELECT coalesce(a.outcome, 'open') AS outcome, count(*) FROM job_attempts a
               JOIN jobs j ON j.id = a.job_id WHERE j.run_id = $1 GROUP BY 1""",
            run_id,
        )
        return {row["outcome"]: row["count"] for row in rows}

    async def has_status(self, run_id: UUID, status: str, count: int) -> bool:
        """Return whether at least `count` jobs have the status."""
        return (await self.statuses(run_id)).get(status, 0) >= count

    async def has_staged(self, run_id: UUID, count: int) -> bool:
        """Return whether at least `count` attempts have been staged."""
        staged: int = await self.pool.fetchval(
            """SELECT count(*) FROM job_attempts a JOIN jobs j ON j.id = a.job_id
               WHERE j.run_id = $1 AND a.staged_at IS NOT NULL""",
            run_id,
        )
        return staged >= count

    async def run_status(self, run_id: UUID) -> str:
        return str(await self.pool.fetchval("SELECT status FROM job_histories WHERE id = $1", run_id))

    async def wait_for_run(self, run_id: UUID, wait_s: float = WAIT_S) -> str:
        """Wait for a run to finish and return its status."""

        async def is_closed() -> bool:
            try:
                return await self.run_status(run_id) in {"completed", "failed", "cancelled"}
            except asyncpg.PostgresError, asyncpg.InterfaceError, OSError:
                return False  # The test may have just killed PostgreSQL.

        await until(is_closed, wait_s)
        return await self.run_status(run_id)


@asynccontextmanager
async def open_worker_harness(settings: Settings, pool: Pool, folder: Path) -> AsyncIterator[WorkerHarness]:
    """Create a workspace and serve the API and gateway on free ports."""
    port = free_port()
    served = settings.model_copy(
        update={"api_port": port, "api_url": f"http://127.0.0.1:{port}", "gateway_port": free_port()}
    )
    workspace_id = await insert_workspace(pool, "test", ["127.0.0.0/8"])
    async with pool.acquire() as conn:
        pepper = settings.key_pepper.get_secret_value().encode()
        key = await create_key(conn, NewKey("enroll", workspace_id, [Permission.WORKER_JOIN]), pepper)
    harness = WorkerHarness(served, pool, workspace_id, key.plaintext, folder)
    await harness.start_api()
    await harness.start_gateway()
    try:
        yield harness
    finally:
        await harness.stop_gateway()
        await harness.stop_api()
