"""The workflows in `examples/patterns`, and how each of them must end."""

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from uuid import UUID

from runlane.registry.definitions.model import Definition, parse_definition
from runlane.registry.runs import task_functions
from runlane.registry.runs.start import StartRun, start_run
from runlane.work.applications import register_kinds
from runlane.work.functions import WorkerFunctions
from runlane.work.kinds import ProcessLimits
from runlane.work.runner import client_functions
from runlane.work.runner.executor import ExecutorConfig, WorkerSlots, WorkExecutor
from runlane.work.runner.programs import load_application
from tests.support.paths import ROOT
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.task_steps import lanes

FOLDER = ROOT / "examples" / "patterns"


async def start_with_input(harness: RunHarness, example: "Example") -> UUID:
    request = StartRun(
        harness.workspace_id, example.definition, [], example.name, input=example.input, may_be_empty=True
    )
    async with harness.pool.acquire() as conn, conn.transaction():
        run_id = (await start_run(conn, request)).run_id
        await conn.execute("UPDATE commands SET due_at = clock_timestamp()")
    return run_id


@dataclass(frozen=True)
class Example:
    name: str
    """The stem of its two files."""
    status: str
    results: Mapping[str, object]
    """For each step, its result if it ran once and completed, and otherwise its status."""
    input: Mapping[str, object] = field(default_factory=dict)
    start: Callable[[RunHarness, "Example"], Awaitable[UUID]] = start_with_input

    @property
    def definition(self) -> Definition:
        return parse_definition((FOLDER / f"{self.name}.yaml").read_text())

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
        {"small": None, "refund": "Refunded 40"}
        | dict.fromkeys(("large", "review", "refund_reviewed"), "skipped"),
        input={"amount": 40},
    ),
    Example(
        "saga",
        "failed",
        {
            "flight": "flight to Venice",
            "hotel": "hotel in Venice",
            "car": "failed",
            "cancel_hotel": "Cancelled the hotel in Venice",
            "cancel_flight": "Cancelled the flight to Venice",
        },
        input={"city": "Venice"},
    ),
)


@asynccontextmanager
async def running_examples(harness: RunHarness) -> AsyncIterator[None]:
    """Run the workflows' workers, the lanes, and a queue worker that has the tasks of all examples."""
    modules = [each.name for each in EXAMPLES]
    program = await load_application(modules, FOLDER, sys.executable, ProcessLimits())
    async with harness.pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, program.kinds, "examples")
    functions = WorkerFunctions()
    client_functions.register(functions)
    task_functions.register(functions)
    config = ExecutorConfig("examples", [program], WorkerSlots(1, 0), functions=functions)
    async with WorkExecutor.open(harness.pool, config) as executor, harness.workers(), lanes(harness):
        claims = asyncio.create_task(executor.claim_forever("general"))
        try:
            yield
        finally:
            claims.cancel()
