"""Save triggered definitions and drive the runs that they start."""

from datetime import UTC, datetime

from temporalio.client import Client

from lanes.tasks.triggers import start_triggered
from runlane.core.config import DispatchLimits
from runlane.processes.command_relay import relay_once
from runlane.registry.lifecycle.states import RunVerb
from runlane.registry.runs.service import RunOwner
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.run_changes import adopt_run, close_run

STEP = {"look": {"run": "dnsprobe"}}


async def save(caller: Caller, name: str, **keys: object) -> str:
    """Save a definition and return its id."""
    body = {"definition": {"name": name, "jobs": STEP, **keys}}
    response = await caller.http.put("/v1/definitions", json=body)
    assert response.status_code == 200, response.text
    return str(response.json()["id"])


async def relay(harness: ApiHarness, settings: Settings) -> None:
    """Make all pending triggers due, then run the trigger and command relays once."""
    await harness.pool.execute("UPDATE pending_triggers SET queued_at = queued_at - interval '1 hour'")
    await harness.pool.execute("UPDATE commands SET due_at = clock_timestamp() WHERE kind = 'trigger'")
    await start_triggered(harness.pool)
    client = await Client.connect(settings.temporal_address, namespace=settings.temporal_namespace)
    await relay_once(harness.pool, client, DispatchLimits())


async def list_run_hops(harness: ApiHarness) -> list[int]:
    """Return each run's depth in its chain of triggers."""
    return [row["hops"] for row in await harness.pool.fetch("SELECT hops FROM job_histories")]


async def end_runs(harness: ApiHarness) -> int:
    """Complete all open runs without executing their jobs, and return their count."""
    rows = await harness.pool.fetch("SELECT id FROM job_histories WHERE closed_at IS NULL")
    for row in rows:
        async with harness.pool.acquire() as conn, conn.transaction():
            await adopt_run(conn, row["id"], RunOwner("workflow", datetime.now(UTC)))
            await conn.execute("DELETE FROM jobs WHERE run_id = $1", row["id"])
            await conn.execute("UPDATE run_steps SET status = 'completed', closed_at = clock_timestamp()")
            await close_run(conn, row["id"], RunVerb.COMPLETE)
    return len(rows)
