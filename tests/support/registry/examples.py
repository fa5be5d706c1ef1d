"""The workflows in `examples/patterns`, and how each of them must end."""

import asyncio
import json
import runpy
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any
from uuid import UUID, uuid4

from lanes.tasks.triggers import start_triggered
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events.payloads.work import ApplicationEmitted
from runlane.core import names
from runlane.inventory.scopes import Scope
from runlane.registry.automation.firings import DueFiring, process_firing
from runlane.registry.automation.schedules import NewSchedule, create_schedule
from runlane.registry.definitions.model import Definition, parse_definition
from runlane.registry.lifecycle.states import Priority
from runlane.registry.runs import task_functions
from runlane.registry.runs.start import RunRequest, resolve_request, start_run
from runlane.work.application_events import publish
from runlane.work.applications import register_kinds
from runlane.work.functions import WorkerFunctions
from runlane.work.kinds import ProcessLimits
from runlane.work.runner import client_functions
from runlane.work.runner.executor import ExecutorConfig, WorkerSlots, WorkExecutor
from runlane.work.runner.process import Program
from runlane.work.runner.programs import load_application
from runlane_sdk import Workflow
from tests.support.paths import ROOT
from tests.support.registry.fake_workers import FakeWorker
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.task_steps import lanes
from tests.support.waiting import until
from tests.support.work.worker_credentials import open_worker_pool

FOLDER = ROOT / "examples" / "patterns"


def load_pattern(name: str) -> Workflow[Any]:
    workflow: Workflow[Any] = runpy.run_path(str(FOLDER / f"{name}.py"), run_name=name)["workflow"]
    return workflow


async def start_with_input(harness: RunHarness, example: Example) -> UUID:
    request = RunRequest(
        harness.workspace_id,
        example.definition.name,
        None,
        Priority.NORMAL,
        {},
        "test",
        scope=Scope(),
        input=example.input,
    )
    async with harness.pool.acquire() as conn, conn.transaction():
        return (await start_run(conn, await resolve_request(conn, request))).run_id


async def start_by_schedule(harness: RunHarness, example: Example) -> UUID:
    audit = AuditContext(may_enqueue=True)
    run = {"definition": example.definition.name, "config": {}, "scope": {}, "priority": "normal"}
    spec = {"cron": "0 6 1 1 *", "time_zone": "UTC", "jitter_s": 0, "overlap": "skip", "catch_up_s": 60}
    request = NewSchedule(
        harness.workspace_id, f"{example.name} by hand", run | {"input": example.input}, spec
    )
    async with harness.pool.acquire() as conn, conn.transaction():
        schedule = await create_schedule(conn, request, audit)
        fired = await process_firing(
            conn, DueFiring(schedule.id, datetime(2030, 1, 1, 6, tzinfo=UTC), "test")
        )
    assert fired.run_id, fired
    return fired.run_id


async def start_by_events(harness: RunHarness, example: Example) -> UUID:
    """Emit the definition's event twice, and return the second run. With a key, it follows the first."""
    workspace_id, definition = harness.workspace_id, example.definition
    event = ApplicationEmitted(name=definition.on[0].types[0].partition(":")[2], data=dict(example.input))
    async with harness.pool.acquire() as conn, conn.transaction():
        await publish(conn, workspace_id, names.application_subject(uuid4()), [event, event])

    async def have_started() -> bool:
        await start_triggered(harness.pool)
        return not await harness.value("SELECT count(*) FROM pending_triggers")

    await until(have_started)
    first, second = await harness.pool.fetch(
        "SELECT * FROM job_histories WHERE (workspace_id, name) = ($1, $2) ORDER BY id",
        workspace_id,
        definition.name,
    )
    assert bool(definition.key) == bool(first["closed_at"] and first["closed_at"] < second["created_at"])
    await harness.until("SELECT closed_at IS NOT NULL FROM job_histories WHERE id = $1", first["id"])
    return UUID(str(second["id"]))


@dataclass(frozen=True)
class Example:
    name: str
    """The stem of its file."""
    status: str
    results: Mapping[str, object]
    """For each step, its result if it ran once and completed, and otherwise its status."""
    input: Mapping[str, object] = field(default_factory=dict)
    start: Callable[[RunHarness, Example], Awaitable[UUID]] = start_with_input

    @property
    def definition(self) -> Definition:
        return parse_definition(json.dumps(load_pattern(self.name).definition))

    async def play(self, harness: RunHarness) -> UUID:
        """Start a run, inside `running_examples`, and return its id once its workflow has ended."""
        run_id = await self.start(harness, self)
        await harness.until("SELECT closed_at IS NOT NULL FROM job_histories WHERE id = $1", run_id)
        await harness.wait_for_result(run_id)
        return run_id


EXAMPLES = (
    Example("retries", "completed", {"fetch": "Got the rate in attempt 3"}),
    Example(
        "fan_out",
        "completed",
        {
            "invoices": [
                {"customer": name, "amount": amount}
                for name, amount in {"ada": "25.00", "bob": "0.00", "cy": "12.50"}.items()
            ],
            "charge": "completed",
            "total": "37.50",
        },
        input={"price": "12.50"},
    ),
    Example(
        "branch",
        "completed",
        {"small": None, "refund": "Refunded 40"} | dict.fromkeys(("large", "review"), "skipped"),
        input={"amount": 40},
    ),
    Example(
        "saga",
        "failed",
        {
            "flight": "flight for Venice",
            "hotel": "hotel for Venice",
            "car": "failed",
            "cancel_car": "skipped",
            "cancel_hotel": "Cancelled the hotel for Venice",
            "cancel_flight": "Cancelled the flight for Venice",
        },
        input={"city": "Venice"},
    ),
    Example(
        "scheduled",
        "completed",
        {"report": "Sales in us for 2029-12-31"},
        {"region": "us"},
        start_by_schedule,
    ),
    Example("per_event", "completed", {"ship": "Shipped order 7"}, {"order_id": 7}, start_by_events),
    Example(
        "per_key",
        "completed",
        {"book": "Booked 500 for ada"},
        {"account": "ada", "cents": 500},
        start_by_events,
    ),
)

POLL = Example("poll", "completed", {"request": None, "ready": None, "download": "Downloaded 200 pages"})
"""It is not among the others, because it is only quick if a test ends its snoozes."""


@asynccontextmanager
async def running_examples(harness: RunHarness) -> AsyncIterator[None]:
    """Run the workflows' workers, the lanes, and a queue worker that has the tasks of all examples."""
    modules = [each.name for each in (*EXAMPLES, POLL)]
    program = await load_application(modules, FOLDER, sys.executable, ProcessLimits())
    async with harness.pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, program.kinds, "examples")
        workspace = await conn.fetchval("SELECT name FROM workspaces WHERE id = $1", harness.workspace_id)
        workflows = [each.model_copy(update={"workspace": workspace}) for each in program.workflows]
        await FakeWorker(workspace, program.application, workspace, program.modules, workflows).renew(conn)
        # Its cron schedule would stay in Temporal, and fire into later tests.
        await conn.execute("DELETE FROM commands WHERE kind = 'schedule'")
    async with serving(harness, program), harness.workers(), lanes(harness):
        yield


@asynccontextmanager
async def serving(harness: RunHarness, program: Program) -> AsyncIterator[None]:
    """Run a queue worker with one handler process for an application."""
    functions = WorkerFunctions()
    client_functions.register(functions)
    task_functions.register(functions)
    config = ExecutorConfig("examples", [program], WorkerSlots(1, 0), functions=functions)
    pool = await open_worker_pool(harness.owner_url)
    async with pool, WorkExecutor.open(pool, config) as executor:
        claims = asyncio.create_task(executor.claim_forever("general"))
        try:
            yield
        finally:
            claims.cancel()
