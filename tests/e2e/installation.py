"""A complete installation for failure tests, with consistency checks."""

import asyncio
import os
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, cast
from uuid import UUID

import asyncpg
import structlog
from redis.asyncio import Redis
from temporalio.client import Client
from temporalio.service import RPCError, RPCStatusCode

from runlane.bridge.bus.checkpoints import get_bus_status
from runlane.cli.client import ApiClient
from runlane.cli.lab_scan import read_inventory, start_scan
from runlane.cli.local_credential import ensure_local_credential
from runlane.cli.platform import Platform, PlatformOptions, open_platform
from runlane.clients.storage import Storage
from runlane.core import names
from runlane.db.connection import Pool, open_pool
from runlane.local.embedded.fork_server import ForkServer
from runlane.local.embedded.state import StackState, prepare_folder
from runlane.local.lab.manifest import compare
from runlane.local.lab.network import parse_base
from runlane.local.lab.server import Lab
from runlane.maintenance.invariants import Violation, check
from runlane.processes.temporal_workers import connect_temporal
from runlane.registry.lifecycle.states import JOBS, RUNS
from runlane.scanning.worker.config import engine_url
from runlane.scanning.worker.confinement import marked_processes
from runlane.work.credentials import WorkspaceChoice
from runlane.workspaces.service import allow_networks
from tests.e2e import leftovers
from tests.replay.description import describe
from tests.support.registry.run_harness import wait_for_workflow
from tests.support.reruns import checking_invariants
from tests.support.tuned_cli import ENTRY_POINT
from tests.support.work.work_runner_harness import queue_worker

log = structlog.get_logger(__name__)

RUN_LIMIT_S = 300.0
"""On a busy machine, one check of the slowed lab alone can take 100 s."""
IDLE_TIMEOUT_S = 120.0
EXIT_TIMEOUT_S = 60.0
SLOW_MS = 150
"""The lab's response delay, which makes a run long enough to interrupt."""

LARGER_BATCHES = {"RUNLANE_DISPATCH_MIN_BATCH_SIZE": "5"}
"""Settings that make a scan of many hosts cheaper. By default, each of its jobs would be a batch."""

_POLL_S = 0.05
_SLOW_POLL_S = 0.3
"""For checks that read whole tables, streams or process lists."""
DATABASE_ERRORS = (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError)

_TERMINAL_EVENTS = frozenset(f"job.{status}" for status in JOBS.terminal)

Condition = Callable[[], Awaitable[bool]]


async def until(condition: Condition, limit_s: float | None, poll_s: float = _POLL_S) -> None:
    """Poll a condition, treating database errors as false. Raise `TimeoutError` after `limit_s`."""
    async with asyncio.timeout(limit_s):
        while True:
            try:
                if await condition():
                    return
            except DATABASE_ERRORS as error:
                log.debug("condition_unknown", error=type(error).__name__)
            await asyncio.sleep(poll_s)


async def remaining_problems[ProblemT](
    find_problems: Callable[[], Awaitable[list[ProblemT]]], limit_s: float
) -> list[ProblemT]:
    """Repeat a check until it finds no problems, or return those that remain after `limit_s`.

    A check can fail briefly at any time, because sweeps and joining workers publish events.
    """
    problems: list[ProblemT] = []

    async def passes() -> bool:
        nonlocal problems
        problems = await find_problems()
        return not problems

    try:
        await until(passes, limit_s, _SLOW_POLL_S)
    except TimeoutError:
        return problems or await find_problems()
    return []


@dataclass(frozen=True, slots=True)
class Installation:
    """A running platform, a lab to scan, and clients for both."""

    platform: Platform
    lab: Lab
    api: ApiClient
    pool: Pool
    temporal: Client
    storage: Storage

    @asynccontextmanager
    async def with_lab(self, scenario: str) -> AsyncIterator[Installation]:
        """Start a second lab, and yield this installation with that lab as the one to scan."""
        base = _lab_base(128)
        async with self.pool.acquire() as conn, conn.transaction():
            await allow_networks(conn, self.platform.workspace_id, (base,))
        async with Lab.open(base, scenario, SLOW_MS) as lab:
            yield replace(self, lab=lab)

    async def begin_scan(self, name: str) -> UUID:
        """Start a discovery of the lab with a fresh target."""
        lab = self.lab
        await self.pool.execute(
            """WITH deleted AS (
                 UPDATE targets SET deleted_at = now() WHERE value = $1 AND deleted_at IS NULL RETURNING id)
               UPDATE assets SET deleted_at = now() WHERE target_id IN (TABLE deleted)""",
            lab.manifest.target,
        )
        return UUID(await asyncio.to_thread(start_scan, self.api, lab.manifest, lab.resolver, name=name))

    async def start_scan_until_busy(self, name: str) -> UUID:
        """Start a discovery and wait until some jobs are completed and others are in progress."""
        run_id = await self.begin_scan(name)
        await until(lambda: self.is_busy(run_id), RUN_LIMIT_S)
        return run_id

    async def is_busy(self, run_id: UUID) -> bool:
        """Whether at least five jobs are completed and at least one is in progress."""
        jobs = await self.jobs(run_id)
        return jobs["completed"] >= 5 and jobs["in_progress"] >= 1

    async def jobs(self, run_id: UUID) -> Counter[str]:
        """Count a run's jobs by status."""
        rows = await self.pool.fetch("SELECT status FROM jobs WHERE run_id = $1", run_id)
        return Counter(row["status"] for row in rows)

    async def has_requested_batches(self, run_id: UUID) -> bool:
        """Whether the run's workflow has asked for batches."""
        handle = self.temporal.get_workflow_handle(names.run_workflow_id(run_id))
        try:
            history = await handle.fetch_history()
        except RPCError as error:
            if error.status is not RPCStatusCode.NOT_FOUND:
                raise
            return False
        return "local activity next_batches" in describe(history)

    async def is_claimed(self, run_id: UUID) -> bool:
        """Whether a job of the run was ever claimed."""
        return bool(await self.pool.fetchval("SELECT max(attempt) > 0 FROM jobs WHERE run_id = $1", run_id))

    async def outcomes(self, run_id: UUID) -> Counter[str]:
        """Count a run's attempts by outcome."""
        rows = await self.pool.fetch(
            """SELECT coalesce(a.outcome, 'open') AS outcome FROM job_attempts a
               JOIN jobs j ON j.id = a.job_id WHERE j.run_id = $1""",
            run_id,
        )
        return Counter(row["outcome"] for row in rows)

    async def run_status(self, run_id: UUID) -> str:
        return str(await self.pool.fetchval("SELECT status FROM job_histories WHERE id = $1", run_id))

    async def wait_closed(self, run_id: UUID, limit_s: float | None = RUN_LIMIT_S) -> str:
        """Wait for a run to close and return its status."""

        async def is_closed() -> bool:
            return await self.run_status(run_id) in RUNS.terminal

        await until(is_closed, limit_s)
        return await self.run_status(run_id)

    async def kill(self, *killed: str) -> None:
        """Send SIGKILL to processes and wait for them to restart."""
        stack = self.platform.stack
        old = {name: stack.kill(name) for name in killed}
        async with asyncio.timeout(RUN_LIMIT_S):
            await asyncio.gather(*(stack.wait_for_restart(name, pid) for name, pid in old.items()))

    @asynccontextmanager
    async def block_on_lock(self, program: str, locked: str, *arguments: object) -> AsyncIterator[None]:
        """Lock rows with the statement `locked`, and enter the block once `program` is waiting for them."""
        async with self.pool.acquire() as conn, conn.transaction():

            async def has_locked_rows() -> bool:
                return bool(await conn.fetch(locked, *arguments))

            await until(has_locked_rows, RUN_LIMIT_S)
            await until(lambda: self._waits_for_lock(program), RUN_LIMIT_S)
            yield

    async def _waits_for_lock(self, program: str) -> bool:
        return bool(
            await self.pool.fetchval(
                "SELECT 1 FROM pg_stat_activity WHERE application_name ^@ $1 AND wait_event_type = 'Lock'",
                f"{program} ",
            )
        )

    async def tools(self) -> list[str]:
        """Return the markers of this installation's tool processes."""
        workers = [str(row["id"]) for row in await self.pool.fetch("SELECT id FROM workers")]
        marks = await asyncio.to_thread(lambda: [mark for _, mark in marked_processes()])
        return [mark for mark in marks if mark.split("/")[0] in workers]

    async def has_tools(self) -> bool:
        return bool(await self.tools())

    async def has_no_tools(self) -> bool:
        return not await self.tools()

    async def wait_workflow_ended(self, run_id: UUID) -> None:
        await asyncio.wait_for(wait_for_workflow(self.temporal, run_id), RUN_LIMIT_S)

    @asynccontextmanager
    async def deployed(self, name: str, folder: Path, apps: str) -> AsyncIterator[None]:
        """Run a queue worker for the modules `apps`, and wait until it has registered the application."""
        # The number of live workers may not rise, because a killed one can expire in the meantime.
        known = await self.pool.fetchval("SELECT array(SELECT worker FROM release_workers)")
        has_new = "SELECT EXISTS (SELECT FROM worker_releases WHERE worker <> ALL ($1))"
        settings: dict[str, Any] = {"work_apps": apps, "work_app_dir": folder, "work_app_name": name}
        own = self.platform.settings
        url = await ensure_local_credential(own, own.state_dir, WorkspaceChoice(is_all=True))
        async with queue_worker(own, database_worker_url=url, **settings):
            await until(lambda: self.pool.fetchval(has_new, known), RUN_LIMIT_S)
            yield

    async def command(self, *arguments: str) -> str:
        """Run a CLI command that must succeed, and return its output."""
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "runlane.cli",
            *arguments,
            env={"PATH": os.environ["PATH"], "RUNLANE_STATE_DIR": str(self.platform.settings.state_dir)},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output, _ = await process.communicate()
        assert process.returncode == 0, output.decode()
        return output.decode()

    async def assert_matches_lab(self, run_id: UUID) -> None:
        """Assert that the run and all its jobs completed and that the inventory matches the lab."""
        assert await self.wait_closed(run_id) == "completed"
        assert set(await self.jobs(run_id)) == {"completed"}
        inventory = await asyncio.to_thread(read_inventory, self.api, self.lab.manifest)
        difference = compare(self.lab.manifest, inventory)
        assert not difference.missing, difference.missing
        assert not difference.unexpected, difference.unexpected

    def _orphan_processes(self) -> list[str]:
        stack = self.platform.stack
        supervised = [status.pid for status in stack.status() if status.pid is not None]
        return leftovers.orphan_processes(stack.folder, supervised, stack.fork_server)

    async def assert_at_rest(self, *run_ids: UUID, after_sweep: bool = False) -> None:
        """Assert that the invariants hold and that the runs left nothing behind.

        Set `after_sweep` if uploads or deletions were interrupted, to run the orphan sweeps first.
        """
        settings = self.platform.settings
        tls: dict[str, Any] = {"ssl_ca_certs": settings.ca_file} if settings.ca_file else {}
        redis: Redis = Redis.from_url(settings.redis_url, protocol=2, **tls)
        try:
            violations = await remaining_problems(lambda: self._violations(redis), IDLE_TIMEOUT_S)
            with checking_invariants():
                assert not violations, violations
                if run_ids:
                    await self._assert_one_terminal_event(redis, run_ids)
        finally:
            await redis.aclose()
        assert not (remaining := await remaining_problems(self._processes, EXIT_TIMEOUT_S)), remaining
        assert not (remaining := await remaining_problems(self._unfinished, IDLE_TIMEOUT_S)), remaining
        if after_sweep:
            await until(self._has_delivered, IDLE_TIMEOUT_S)

        async def find_unreferenced() -> list[str]:
            # Any kill can interrupt a health check between storing its object and deleting it. A sweep must
            # then delete that object, but does not get the chance to hide a leftover of the run.
            found = await leftovers.unreferenced_objects(self.pool, self.storage)
            only_probes = found and all(names.is_storage_probe_key(each.split(": ")[1]) for each in found)
            if after_sweep or only_probes:  # Repeated, because an interrupted upload can still arrive.
                await leftovers.sweep_orphans(self.pool, self.temporal, self.storage)
            return await leftovers.unreferenced_objects(self.pool, self.storage)

        remaining = await remaining_problems(find_unreferenced, IDLE_TIMEOUT_S)
        assert not remaining, remaining
        assert not (missing := await leftovers.missing_objects(self.pool, self.storage)), missing

    async def _violations(self, redis: Redis) -> list[Violation]:
        async with self.pool.acquire() as conn:
            return await check(conn, redis, at_rest=True)

    async def _processes(self) -> list[str]:
        """List tool processes, orphan processes and containers."""
        folder = self.platform.stack.folder
        orphan_processes = await asyncio.to_thread(self._orphan_processes)
        return [*await self.tools(), *orphan_processes, *await leftovers.containers(folder, engine_url())]

    async def _unfinished(self) -> list[str]:
        """Describe pending commands, events and results."""
        async with self.pool.acquire() as conn:
            counts = {
                "commands": await conn.fetchval("SELECT count(*) FROM commands WHERE done_at IS NULL"),
                "unpublished events": (await get_bus_status(conn)).unpublished,
                "staged results": await conn.fetchval("SELECT count(*) FROM job_results"),
            }
        return [f"{count} {label}" for label, count in counts.items() if count]

    async def _has_delivered(self) -> bool:
        return not await asyncio.to_thread(leftovers.spooled, self.platform.stack.folder)

    async def _assert_one_terminal_event(self, redis: Redis, run_ids: Sequence[UUID]) -> None:
        """Assert that the stream has no gaps, and one terminal event for each job of these runs."""
        # The client's return type covers both RESP versions.
        reply = cast("list[tuple[bytes, dict[bytes, bytes]]]", await redis.xrange(names.EVENT_STREAM))
        entries = [fields for _, fields in reply]
        numbers = [int(fields[b"sequence"]) for fields in entries]
        assert numbers == list(range(numbers[0], numbers[0] + len(numbers)))
        terminal_events = Counter(
            fields[b"subject"].decode() for fields in entries if fields[b"type"].decode() in _TERMINAL_EVENTS
        )
        rows = await self.pool.fetch("SELECT id FROM jobs WHERE run_id = ANY ($1)", run_ids)
        subjects = [names.job_subject(row["id"]) for row in rows]
        assert {subject: terminal_events[subject] for subject in subjects} == dict.fromkeys(subjects, 1)


def reserve_port(folder: Path, name: str) -> int:
    """Allocate a port of an installation before it starts. Outgoing connections cannot take such a port."""
    return StackState.load(prepare_folder(folder)).port(name)


def _lab_base(offset: int) -> str:
    """Return a network that no other test process uses."""
    return f"127.{offset + os.getpid() % 60}.{os.getpid() // 60 % 256}.0/24"


@asynccontextmanager
async def open_installation(
    folder: Path,
    settings: Mapping[str, str],
    *,
    scenario: str = "full",
    slow_ms: int = SLOW_MS,
    fork_server: ForkServer | None = None,
) -> AsyncIterator[Installation]:
    """Start the servers, processes and lab, with `settings` in every process's environment.

    They may include the variables of `tests.support.tuned_cli`.
    """
    base = _lab_base(192)
    options = PlatformOptions(
        folder,
        parse_base(base).networks,
        guarded=True,
        fork_server=fork_server,
        enable_noop=True,
        entry_point=ENTRY_POINT,
    )
    env = {
        **os.environ,
        "RUNLANE_LOG_LEVEL": "info",
        "RUNLANE_WORKER_TOOLSETS": "probe=8,container=2",
        **settings,
    }
    async with Lab.open(base, scenario, slow_ms) as lab, open_platform(options, env) as platform:
        pool = await open_pool(platform.settings.database_system_url, size=2, name="test")
        try:
            with ApiClient(platform.profile) as api:
                temporal = await connect_temporal(platform.settings)
                storage = Storage(platform.settings.storage)
                yield Installation(platform, lab, api, pool, temporal, storage)
        finally:
            await pool.close()
