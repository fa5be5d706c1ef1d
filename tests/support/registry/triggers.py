"""Save triggered definitions and drive the runs that they start."""

from datetime import UTC, datetime

from temporalio.client import Client

from lanes.relays.commands import relay_once
from lanes.tasks.triggers import start_triggered
from runlane.registry.lifecycle.states import RunVerb
from runlane.registry.runs.service import RunOwner, adopt_run, close_run
from runlane.settings import Settings
from tests.support.api_harness import ApiWorld, Caller
from workflows.dispatcher import DispatchLimits

STEP = {"look": {"run": "dnsprobe"}}


async def save(caller: Caller, name: str, **keys: object) -> str:
    """Saves a definition; returns its id."""
    body = {"definition": {"name": name, "jobs": STEP, **keys}}
    answer = await caller.http.put("/v1/definitions", json=body)
    assert answer.status_code == 200, answer.text
    return str(answer.json()["id"])


async def relay(world: ApiWorld, settings: Settings) -> None:
    """One round of both relays once everything gathered is due."""
    await world.pool.execute("UPDATE pending_triggers SET queued_at = queued_at - interval '1 hour'")
    await world.pool.execute("UPDATE commands SET due_at = clock_timestamp() WHERE kind = 'trigger'")
    await start_triggered(world.pool)
    client = await Client.connect(settings.temporal_address)
    await relay_once(world.pool, client, DispatchLimits())


async def hops_of(world: ApiWorld) -> list[int]:
    """Distances of all runs from a person."""
    return [row["hops"] for row in await world.pool.fetch("SELECT hops FROM job_histories")]


async def end_runs(world: ApiWorld) -> int:
    """Ends all open runs as if they had nothing to do; answers how many."""
    rows = await world.pool.fetch("SELECT id FROM job_histories WHERE closed_at IS NULL")
    for row in rows:
        async with world.pool.acquire() as conn, conn.transaction():
            await adopt_run(conn, row["id"], RunOwner("workflow", datetime.now(UTC)))
            await conn.execute("DELETE FROM jobs WHERE run_id = $1", row["id"])
            await conn.execute("UPDATE run_steps SET status = 'completed', closed_at = clock_timestamp()")
            await close_run(conn, row["id"], RunVerb.COMPLETE)
    return len(rows)
