"""Background work for runs with task steps."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Any
from unittest import mock
from uuid import UUID

from lanes.tasks.backlogs import run_task_steps
from runlane.bridge.bus import outbox
from runlane.core import names
from runlane.core.backoff import pause
from runlane.db import commands
from runlane.db.connection import Connection
from runlane.registry.definitions.model import Definition, parse_definition
from runlane.registry.jobs import slow_steps, step_warnings, task_jobs
from runlane.registry.jobs.task_jobs import StepKey
from runlane.registry.runs import task_functions
from runlane.registry.runs.late_successes import review_late_successes
from runlane.registry.runs.task_steps import follow_steps, review_changed, update_steps
from runlane.work.applications import register_kinds
from runlane.work.functions import CallContext
from runlane.work.model import ClaimedItem, WorkClaimRequest
from runlane_sdk._discovery import find_handlers
from tests.support.api_harness import ApiHarness, Caller
from tests.support.factories import LOCATE_FINDINGS
from tests.support.registry.run_harness import RunHarness
from tests.support.work import step_tasks
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import QueueHarness

KINDS = [each.kind for each in find_handlers([step_tasks.__name__]).values()]
CLAIM = WorkClaimRequest("fake", {"general": 100}, {each.name: timedelta(minutes=5) for each in KINDS})
PLAN_ONCE = "SET LOCAL plan_cache_mode = force_generic_plan"
"""As the workers do. Planning a claim or an advance for each call costs ten times as much as running it."""
_POLL = timedelta(milliseconds=20)
_HAS_COMMAND = "SELECT EXISTS (SELECT FROM commands WHERE done_at IS NULL AND due_at <= now())"
_HAS_ITEM = "SELECT EXISTS (SELECT FROM work_items WHERE status = 'runnable')"

_INSERT_HOSTS = """
WITH host AS (
  INSERT INTO assets (workspace_id, target_id, value, addresses, first_seen, last_seen)
  SELECT $1, $2, unnest($3::text[]), '{127.0.0.9}', now(), now() RETURNING id, value
), service AS (
  INSERT INTO asset_services (workspace_id, asset_id, address, port, protocol, first_seen, last_seen)
  SELECT $1, id, '127.0.0.9', 22, 'tcp', now(), now() FROM host
)
INSERT INTO vulnerabilities (workspace_id, asset_id, check_id, name, severity, fingerprint, first_seen,
                             last_seen)
SELECT $1, id, 'weak', 'Weak', 'low', sha256(value::bytea), now(), now() FROM host
"""


@dataclass(frozen=True)
class Runs:
    api: ApiHarness
    caller: Caller
    harness: RunHarness

    async def post(self, path: str, **body: object) -> Any:
        response = await self.caller.http.post(f"/v1/{path}", json=body)
        assert response.is_success, response.text
        return response.json()

    async def start(self, steps: dict[str, Any], **fields: object) -> str:
        return str((await self.post("runs", definition={"name": "t", "jobs": steps}, **fields))["run_id"])

    async def get(self, run_id: str) -> Any:
        return (await self.caller.http.get(f"/v1/runs/{run_id}")).json()

    async def finish(self, run_id: str) -> tuple[str, dict[str, str]]:
        """Wait for a run, and return its status and those of its steps."""
        await self.harness.until("SELECT closed_at IS NOT NULL FROM job_histories WHERE id = $1", run_id)
        run = await self.get(run_id)
        assert await self.harness.wait_for_result(UUID(run_id)) == run["status"]
        return run["status"], {step["step_id"]: step["status"] for step in run["steps"]}

    async def results(self, run_id: str) -> dict[str, Any]:
        return {step["step_id"]: step["result"] for step in (await self.get(run_id))["steps"]}

    async def until_started(self, run_id: str, step_id: str) -> None:
        statement = "SELECT true FROM jobs WHERE run_id = $1 AND step_id = $2 AND status = 'in_progress'"
        await self.harness.until(statement, run_id, step_id)

    async def claim(self, slots: int = 100) -> list[ClaimedItem]:
        """Bring the running task steps up to date, and claim work items."""
        leases = {each.name: timedelta(minutes=5) for each in KINDS}
        async with self.api.pool.acquire() as conn, conn.transaction():
            await conn.execute(PLAN_ONCE)
            for step in await conn.fetch("SELECT run_id, step_id FROM run_steps ORDER BY run_id, position"):
                await advance_step(conn, *step)
            return await claim_items(conn, WorkClaimRequest("fake", {"general": slots}, leases))

    @property
    def queue(self) -> QueueHarness:
        return QueueHarness(self.api.pool, self.caller.workspace_id)

    async def add_hosts(self, domain: str, *labels: str) -> None:
        target_id, hosts = await self.api.add_target(self.caller, domain), [f"{x}.{domain}" for x in labels]
        await self.api.pool.execute(_INSERT_HOSTS, self.caller.workspace_id, target_id, hosts)
        await self.api.pool.execute(LOCATE_FINDINGS)


async def advance_step(conn: Connection, run_id: UUID, step_id: str) -> None:
    """Do for one step what advancing its run begins with, and leave the rest to its workflow."""
    key, events = StepKey(run_id, step_id), outbox.Buffer()
    async with conn.transaction():
        keys = list(await task_jobs.lock_steps(conn, [key]))
        await update_steps(conn, keys, events, isolate=True)
        if await task_jobs.find_finished(conn, keys):
            await commands.nudge_nowait(conn, [names.run_workflow_id(run_id)])


async def advance_changed_steps(conn: Connection, *, may_be_locked: bool = False) -> bool:
    """Do one pass of the loop for task steps, and return whether a step had changed.

    Pass `may_be_locked` if a real worker may be running. It locks a run while it stores the validated input.
    """
    with mock.patch.object(slow_steps, "GROUP_DELAY", timedelta(0)):
        steps = await slow_steps.find_changed(conn)
    assert await follow_steps(conn, steps) or may_be_locked
    await review_changed(conn)
    await step_warnings.review_all(conn)
    await review_late_successes(conn)
    return bool(steps)


async def read_key(runs: Runs, item_id: UUID, workspace_id: UUID | None = None) -> str:
    """Return the idempotency key that the task of a step's item gets."""
    context = CallContext(runs.api.pool, workspace_id or runs.caller.workspace_id, item_id)
    return (await task_functions._get_step(context, item_id)).idempotency_key


def echo(*needs: str, when: str = "success", **arguments: object) -> dict[str, Any]:
    return {"run": "task:steps.echo", "needs": list(needs), "if": when, "config": arguments}


def define(**steps: object) -> Definition:
    return parse_definition({"name": "test", "jobs": steps})


@asynccontextmanager
async def lanes(harness: RunHarness) -> AsyncIterator[None]:
    """Relay commands and advance task steps, as the lanes process does."""
    stop = asyncio.Event()

    async def relay() -> None:
        while not stop.is_set():
            if await harness.pool.fetchval(_HAS_COMMAND):
                await harness.relay()
            await pause(_POLL, stop)

    async with asyncio.TaskGroup() as group:
        group.create_task(relay())
        group.create_task(run_task_steps(harness.pool, stop))
        yield
        stop.set()


@asynccontextmanager
async def fake_queue_worker(harness: RunHarness) -> AsyncIterator[None]:
    """Claim items, and complete each with its `value` or its payload, unless it `fails` or `holds`."""
    stop, queue = asyncio.Event(), QueueHarness(harness.pool, harness.workspace_id)

    async def claim() -> list[ClaimedItem]:
        if not await harness.pool.fetchval(_HAS_ITEM):
            return []
        async with harness.pool.acquire() as conn, conn.transaction():
            await conn.execute(PLAN_ONCE)
            return await claim_items(conn, CLAIM)

    async def work() -> None:
        while not stop.is_set():
            for item in await claim():
                if item.payload.get("fails"):
                    await queue.fail(item.ref, had_no_effect=True)
                elif not item.payload.get("holds"):
                    await queue.complete(item.ref, result=item.payload.get("value", item.payload))
            await pause(_POLL, stop)

    async with harness.pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, KINDS, "fake")
    async with asyncio.TaskGroup() as group:
        group.create_task(work())
        yield
        stop.set()
