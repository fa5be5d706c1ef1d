"""A load of runs with fan-outs, a wait, an approval, a saga and clean-up steps, which end in every way."""

import asyncio
import random
from dataclasses import dataclass
from datetime import timedelta
from itertools import count
from typing import Any, Final
from uuid import UUID

import asyncpg

from runlane.core.backoff import pause
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions
from tests.chaos import step_tasks
from tests.chaos.audit_checks import ChangeSignal, Operator, Request
from tests.e2e.installation import until

STEPS: Final[dict[str, dict[str, Any]]] = {
    "first": {"run": "task:chaos.once"},
    "each": {"run": "task:chaos.per_host", "for_each": "host", "needs": ["first"]},
    "list": {"run": "task:chaos.list_names", "needs": ["first"]},
    "items": {"run": "task:chaos.per_element", "for_each": "list"},
    "pause": {"run": "wait", "needs": ["first"], "config": {"duration": "2s"}},
    "flight": {"run": "task:chaos.once"},
    "hotel": {"run": "task:chaos.once", "needs": ["flight"]},
    "undo_flight": {"run": "task:chaos.undo", "undoes": "flight", "handles_unknown": True},
    "undo_hotel": {"run": "task:chaos.undo", "undoes": "hotel", "handles_unknown": True},
    "gate": {"run": "approval", "needs": ["each", "items", "pause", "hotel"]},
    "last": {"run": "task:chaos.once", "needs": ["gate"]},
    "alert": {"run": "task:chaos.once", "needs": ["last"], "if": "failure"},
    "unlock": {"run": "task:chaos.once", "needs": ["last"], "if": "always"},
}

MAX_REST_S: Final = 20.0
"""The longest time between two runs of a scenario."""
_POLL_S: Final = 0.3

_HAS_STARTED: Final = "SELECT status <> 'waiting' FROM run_steps WHERE run_id = $1 AND step_id = $2"
_IS_CLOSED: Final = "SELECT closed_at IS NOT NULL FROM job_histories WHERE id = $1"


@dataclass(frozen=True, slots=True)
class Scenario:
    """What is done to a run, and how it must end."""

    name: str
    action: str | None
    """`approve`, `refuse` or `cancel`."""
    status: str
    failed_step: str | None = None
    is_rerun: bool = True
    """Whether the run is then rerun from its failed or cancelled steps."""


APPROVED: Final = Scenario("approved", "approve", "completed", is_rerun=False)
TIMED_OUT: Final = Scenario("timed out", None, "failed", "gate", is_rerun=False)
RERUN: Final = Scenario("rerun", "approve", "completed", is_rerun=False)
SCENARIOS: Final = (
    APPROVED,
    TIMED_OUT,
    Scenario("refused", "refuse", "failed", "gate"),
    Scenario("one host fails", None, "failed", "each"),
    Scenario("one element fails", None, "failed", "items"),
    Scenario("task fails", "approve", "failed", "last"),
    Scenario("cancelled", "cancel", "cancelled"),
)


class StepLoad:
    """A load that repeats all scenarios side by side. `runs` has the scenario of each run."""

    def __init__(self, operator: Operator, seed: int) -> None:
        self._operator = operator
        self._platform, self._pool = operator.installation.platform, operator.installation.pool
        self._rng = random.Random(seed)
        self._targets: list[UUID] = []
        self.runs: dict[UUID, Scenario] = {}

    async def prepare(self) -> None:
        owner = await asyncpg.connect(self._platform.settings.database_url)
        try:
            await owner.execute(step_tasks.SCHEMA)
        finally:
            await owner.close()
        for host in step_tasks.HOSTS:
            self._targets.append(
                UUID(str((await self._operator.create("/v1/targets", {"value": host}))["id"]))
            )

    async def run(self, stop: asyncio.Event) -> None:
        """Run until `stop` is set, each scenario has been played in full, and all runs have closed."""
        async with asyncio.TaskGroup() as group:
            for scenario in SCENARIOS:
                group.create_task(self._repeat(scenario, stop))

    async def _repeat(self, scenario: Scenario, stop: asyncio.Event) -> None:
        for number in count():
            run_id = await self._start(scenario, f"{scenario.name} {number}")
            await self._play(run_id, scenario)
            if scenario.is_rerun and not (number and stop.is_set()):
                path = f"/v1/runs/{run_id}/rerun"
                request = Request(path, {"failed": True}, change_signal=ChangeSignal.CHANGED, is_keyed=True)
                reply = await self._operator.act(request)
                assert reply.is_accepted, reply
                await self._play(UUID(str(reply.result["run_id"])), RERUN)
            await pause(timedelta(seconds=self._rng.uniform(0, MAX_REST_S)), stop)
            if stop.is_set():
                return

    async def _start(self, scenario: Scenario, name: str) -> UUID:
        """Start a run exactly once, even if the reply to its commit is lost."""
        gate = STEPS["gate"] | {"config": {"timeout": "2s" if scenario is TIMED_OUT else "1d"}}
        definition = parse_definition({"name": "steps", "jobs": STEPS | {"gate": gate}})
        request = StartRun(
            self._platform.workspace_id,
            definition,
            ScanOptions(self._targets),
            name,
            input={"fails": scenario.failed_step},
        )
        found: list[UUID] = []

        async def exists() -> bool:
            async with self._pool.acquire() as conn, conn.transaction():
                found.extend(
                    row[0] for row in await conn.fetch("SELECT id FROM job_histories WHERE name = $1", name)
                )
                if not found:
                    await start_run(conn, request)
            return bool(found)

        await until(exists, None)
        return found[0]

    async def _play(self, run_id: UUID, scenario: Scenario) -> None:
        self.runs[run_id] = scenario
        if scenario.action == "cancel":
            await self._until_started(run_id, self._rng.choice(["first", "each", "items", "hotel", "gate"]))
            await asyncio.sleep(self._rng.uniform(0, 2 * step_tasks.WORK_S))
            await self._operator.retry(Request(f"/v1/runs/{run_id}/cancel", change_signal=ChangeSignal.NONE))
        elif scenario.action:
            await self._until_started(run_id, "gate")
            await self._operator.retry(Request(f"/v1/runs/{run_id}/steps/gate/{scenario.action}"))
        await until(lambda: self._pool.fetchval(_IS_CLOSED, run_id), None, _POLL_S)

    async def _until_started(self, run_id: UUID, step_id: str) -> None:
        await until(lambda: self._pool.fetchval(_HAS_STARTED, run_id, step_id), None, _POLL_S)
