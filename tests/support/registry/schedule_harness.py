"""A harness for testing schedules on real servers."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from uuid import UUID

from temporalio.client import Client, Schedule
from temporalio.service import RPCError
from temporalio.worker import Worker

from activities.schedules import ScheduleActivities
from runlane.core import names
from runlane.core.config import DispatchLimits
from runlane.db.connection import Pool
from runlane.processes.command_relay import relay_once
from runlane.processes.temporal_workers import RUNNER
from runlane.registry.automation import firings
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, Caller, open_api
from workflows.schedule_firing import ScheduleFiringWorkflow

YEARLY = {"cron": "0 0 1 1 *", "jitter_s": 0}
"""A schedule so infrequent that tests must trigger it explicitly."""


@dataclass(frozen=True, slots=True)
class ScheduleHarness:
    """An API caller with a target, and a Temporal client."""

    api: ApiHarness
    caller: Caller
    client: Client
    target: str

    async def create(self, name: str = "nightly", **changes: object) -> str:
        """Create a schedule and return its id."""
        body = (
            {"name": name, "definition": "domain_discovery", "scope": {"targets": [self.target]}}
            | YEARLY
            | changes
        )
        response = await self.caller.http.post("/v1/schedules", json=body)
        assert response.status_code == 201, response.text
        return str(response.json()["id"])

    async def apply_action(self, schedule: str, action: str) -> dict[str, object]:
        """Pause, resume or delete a schedule."""
        path, reason = f"/v1/schedules/{schedule}", {"reason": "test"}
        if action == "delete":
            response = await self.caller.http.delete(path, params=reason)
        else:
            response = await self.caller.http.post(f"{path}/{action}", json=reason)
        assert response.status_code == 200, response.text
        return dict(response.json())

    async def relay(self) -> None:
        """Send all due commands to Temporal."""
        while (await relay_once(self.api.pool, self.client, DispatchLimits())).done:
            pass

    async def describe(self, schedule: str) -> Schedule:
        """Return the schedule as stored in Temporal."""
        handle = self.client.get_schedule_handle(names.schedule_id(UUID(schedule)))
        return (await handle.describe()).schedule

    async def list_firings(self, schedule: str) -> list[dict[str, object]]:
        """Return the schedule's firings, oldest first."""
        response = await self.caller.http.get(f"/v1/schedules/{schedule}/firings", params={"sort": "due_at"})
        return list(response.json()["items"])

    async def fire(self, schedule: str, hours: int = 0) -> firings.FiringResult:
        """Process the firing due `hours` after a fixed start time, as its workflow would."""
        due_at = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(hours=hours)
        async with self.api.pool.acquire() as conn, conn.transaction():
            firing = firings.DueFiring(
                UUID(schedule), due_at, f"{names.firing_workflow_id(UUID(schedule))}-{hours}"
            )
            return await firings.process_firing(conn, firing)

    async def events(self, like: str) -> list[str]:
        """Return the event types that match a LIKE pattern, in order."""
        rows = await self.api.pool.fetch("SELECT type FROM outbox WHERE type LIKE $1 ORDER BY id", like)
        return [row["type"] for row in rows]


@asynccontextmanager
async def open_schedule_harness(settings: Settings, pool: Pool) -> AsyncIterator[ScheduleHarness]:
    """Open a harness whose API cannot reach Temporal directly. Delete its Temporal schedules on exit."""
    client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
    unreachable = settings.model_copy(update={"temporal_address": "127.0.0.1:1"})
    async with open_api(unreachable, pool) as api, api.caller("ours") as caller:
        yield ScheduleHarness(api, caller, client, await api.add_target(caller))
    for row in await pool.fetch("SELECT id FROM schedules"):
        try:
            await client.get_schedule_handle(names.schedule_id(row["id"])).delete()
        except RPCError:
            continue


@asynccontextmanager
async def run_firing_worker(harness: ScheduleHarness) -> AsyncIterator[None]:
    """Run a worker for the schedule firing workflow."""
    worker = Worker(
        harness.client,
        task_queue=names.CORE_QUEUE,
        workflows=[ScheduleFiringWorkflow],
        activities=[ScheduleActivities(harness.api.pool).decide_firing],
        workflow_runner=RUNNER,
    )
    async with worker:
        yield


async def has_items(read: Callable[[], Awaitable[Iterable[object]]], expected: Iterable[object]) -> bool:
    """Return whether `read` yields the expected items, in any order."""
    return sorted(map(str, await read())) == sorted(map(str, expected))
