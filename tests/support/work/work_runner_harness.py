"""A harness for executors that run scripted handlers in real processes."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from types import ModuleType
from typing import Any
from uuid import UUID, uuid4

from runlane.core.backoff import pause
from runlane.core.tasks import StoppedDuringStartup
from runlane.db.connection import Pool, encode_json, open_transaction
from runlane.processes.queue_worker import load_configured_application, run_queue_worker
from runlane.settings import Settings
from runlane.work.applications import mark_stopped, register_kinds
from runlane.work.functions import WorkerFunctions
from runlane.work.model import NewItem
from runlane.work.runner.executor import ExecutorConfig, WorkerSlots
from runlane.work.runner.process import Program
from runlane.work.runner.programs import built_in_program
from runlane_sdk._discovery import find_handlers
from runlane_sdk.kinds import KindSpec
from tests.support.paths import ROOT
from tests.support.tuned_cli import ENTRY_POINT
from tests.support.waiting import until
from tests.support.work.single_claims import SteppedExecutor
from tests.support.work.work_queue_harness import QueueHarness
from tests.support.work.worker_credentials import admitting, grant_credential

APP = {
    "work_apps": "tests.support.work.sample_handlers,tests.support.work.ordinary_tasks",
    "work_app_dir": ROOT,
}


@asynccontextmanager
async def queue_worker(
    settings: Settings,
    *,
    queues: Sequence[str] = (),
    reload: bool = False,
    release: str = "",
    **changes: object,
) -> AsyncIterator[None]:
    """Run a queue worker in this process. That of an application has a credential, by default for all."""
    stop = asyncio.Event()
    values = {"work_slots": 2, "drain_timeout_s": 0.0} | APP | changes
    settings = settings.model_copy(update=values)
    options: dict[str, Any] = {"queues": queues, "release": release, "reload": reload}
    running = asyncio.create_task(run_worker(settings, stop, python=sys.executable, **options))
    try:
        yield
    finally:
        stop.set()
        await running


async def run_worker(settings: Settings, stop: asyncio.Event, **options: Any) -> None:
    """Like `run_queue_worker`, but an application's worker gets a credential, and an API that admits it."""
    if not settings.work_apps:
        with suppress(StoppedDuringStartup):  # A test may end before its worker has started.
            await run_queue_worker(settings, stop, **options)
        return
    url = settings.database_worker_url or await grant_credential(settings.database_url)
    own = settings.model_copy(update={"database_worker_url": url}).for_application_worker()
    async with admitting(settings):
        with suppress(StoppedDuringStartup):  # A test may end before its worker has read the answer.
            await run_queue_worker(own, stop, **options)


async def register_stopped_worker(settings: Settings) -> Program:
    """Register an application's tasks, as a worker does that stops before it claims anything."""
    program = await load_configured_application(settings)
    worker = uuid4().hex
    async with open_transaction(settings.database_system_url, "test") as conn:
        await register_kinds(conn, program.kinds, worker, program.modules, directory=program.directory)
        await mark_stopped(conn, worker)
    return program


@asynccontextmanager
async def worker_process(settings: Settings) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a queue worker as a subprocess, through the CLI."""
    environment = {
        "RUNLANE_DATABASE_WORKER_URL": await grant_credential(settings.database_url),
        "RUNLANE_STATE_DIR": str(settings.state_dir),
        "RUNLANE_WORK_SLOTS": "2",
        "RUNLANE_DRAIN_TIMEOUT_S": "0",
    } | {f"RUNLANE_{name.upper()}": str(value) for name, value in APP.items()}
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", ENTRY_POINT, "worker", "queue", "--python", sys.executable),
        env=os.environ | environment,
    )
    try:
        async with admitting(settings):
            yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def program_of(module: ModuleType) -> Program:
    """Describe a module of test handlers as an application, without starting a process."""
    kinds = tuple(each.kind for each in find_handlers([module.__name__]).values())
    return Program(sys.executable, (module.__name__,), ROOT, kinds)


@dataclass(frozen=True, slots=True)
class RunnerHarness:
    """A workspace's queue, a factory for executors, and the handlers' log."""

    pool: Pool
    workspace_id: UUID
    program: Program
    folder: Path
    lease: timedelta = timedelta(seconds=30)

    @property
    def queue(self) -> QueueHarness:
        return QueueHarness(self.pool, self.workspace_id)

    @property
    def log(self) -> Path:
        return self.folder / "log"

    @property
    def gate(self) -> Path:
        """The file that blocking handlers wait for. Create it to release them."""
        return self.folder / "gate"

    def qualify(self, kind: str) -> str:
        """Return the name of the program's task with this function name, or else `kind` itself."""
        return next((each.name for each in self.program.kinds if each.name.endswith(f".{kind}")), kind)

    async def enqueue(self, do: str, kind: str = "script", **changes: Any) -> UUID:
        kind = self.qualify(kind)
        known = next((each for each in self.program.kinds if each.name == kind), self.program.kinds[0])
        payload = {"do": do, "log": str(self.log), "gate": str(self.gate)}
        values: dict[str, Any] = {
            "kind": kind,
            "queue": known.queue,
            "priority": known.priority,
            "payload": encode_json(payload),
        }
        (item_id,) = await self.queue.add(NewItem(**(values | changes)))
        return item_id

    @asynccontextmanager
    async def executor(
        self,
        total: int = 1,
        extraction: int = 0,
        worker: str = "w1",
        asynchronous: int | None = None,
        **changes: Any,
    ) -> AsyncIterator[SteppedExecutor]:
        specs = [kind if isinstance(kind, KindSpec) else kind.spec for kind in self.program.kinds]
        program = replace(
            self.program, kinds=tuple(spec.model_copy(update={"lease": self.lease}) for spec in specs)
        )
        changes.setdefault("waits_before_recovery", False)
        config = ExecutorConfig(worker, [program], WorkerSlots(total, extraction, asynchronous), **changes)
        async with SteppedExecutor.open(self.pool, config) as executor:
            yield executor

    @asynccontextmanager
    async def claiming(
        self, total: int, extraction: int = 0, **changes: Any
    ) -> AsyncIterator[SteppedExecutor]:
        """Run an executor with all its claim lanes, as a worker does."""
        async with self.executor(total, extraction, **changes) as executor:
            loops = [asyncio.create_task(executor.claim_forever(lane)) for lane in executor.claim_lanes]
            try:
                yield executor
            finally:
                for loop in loops:
                    loop.cancel()

    def log_entries(self, label: str) -> list[str]:
        """Return the handlers' log entries with a label, in order, each as "<value> <pid>"."""
        lines = self.log.read_text().splitlines() if self.log.exists() else []
        return [line.removeprefix(f"{label} ") for line in lines if line.startswith(f"{label} ")]

    async def wait_for_log(self, label: str, count: int = 1) -> list[str]:
        await until(lambda: len(self.log_entries(label)) >= count)
        return self.log_entries(label)

    async def wait_for_status(self, item_id: UUID, status: str) -> dict[str, Any]:
        async def has_status() -> bool:
            return bool((await self.queue.row(item_id))["status"] == status)

        await until(has_status)
        return await self.queue.row(item_id)

    async def details(self, item_id: UUID) -> dict[str, Any]:
        row = await self.pool.fetchrow("SELECT * FROM work_item_details WHERE item_id = $1", item_id)
        return dict(row or {})


async def drain_queue(pool: Pool, functions: WorkerFunctions, slots: int = 1) -> None:
    """Run the built-in handlers until no item is due or running."""
    config = ExecutorConfig("drain", [built_in_program()], WorkerSlots(slots, 0), functions=functions)
    config = replace(config, waits_before_recovery=False)
    unfinished = """SELECT count(*) FROM work_items WHERE status = 'running' AND worker = 'drain'
                    OR status = 'runnable' AND run_after <= now() AND kind = ANY($1)"""
    async with SteppedExecutor.open(pool, config) as executor:
        kinds = executor.kinds
        with executor.notifier.subscribe() as changed:
            while await executor.claim("general") or await pool.fetchval(unfinished, kinds):
                assert executor.kinds, "The handler process does not start. See the log."
                await pause(timedelta(seconds=1), changed)
                changed.clear()
