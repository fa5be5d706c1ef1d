"""A workspace in which events have started orders, and a webhook has been told of them."""

from dataclasses import dataclass
from typing import Any, Final

from lanes.sinks.integrations import IntegrationsSink
from lanes.tasks.triggers import start_triggered
from runlane.bridge.bus import checkpoints, outbox
from runlane.work.applications import register_kinds
from tests.support.api_harness import ApiHarness, Caller
from tests.support.bus.delivery_harness import open_delivery_harness, respond_with
from tests.support.bus.receivers import receiver
from tests.support.console.seed import run_lanes
from tests.support.registry.task_steps import KINDS, echo
from tests.support.registry.triggers import end_runs, save

WORKER: Final = "shop-1.0123456789ab"
PASSWORD: Final = "hunter2-of-the-buyer"


@dataclass(frozen=True)
class Orders:
    """`run_id` is that of order 1007, and `event_id` has started it."""

    caller: Caller
    definition_id: str
    event_id: str
    run_id: str

    async def get(self, path: str) -> Any:
        response = await self.caller.http.get(f"/v1/{path}")
        assert response.is_success, response.text
        return response.json()


async def place_order(caller: Caller, number: int) -> str:
    """Emit an order's event, and return the event's ID."""
    event = {"name": "order.placed", "data": {"order": str(number), "password": PASSWORD}}
    return str((await caller.http.post("/v1/events", json=event)).json()["id"])


async def seed_orders(api: ApiHarness, caller: Caller) -> Orders:
    """Complete the orders 1006 to 1008. The audit lane is up to date, and the projection lane is behind."""
    pool = api.pool
    async with pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, KINDS, WORKER, ["shop"])
        await register_kinds(conn, KINDS, "other-queue.0123456789ab", ["shop"], ["other"])
        await conn.execute("UPDATE work_kinds SET live_until = now() + interval '1 hour'")
        for lane in ("audit", "projection"):
            await checkpoints.ensure(conn, lane, from_oldest=True)
    steps = {"review": {"run": "approval"}, "ship": echo("review")}
    definition_id = await save(
        caller, "checkout", on="emitted:order.placed", key={"input": "order"}, jobs=steps
    )
    async with (
        receiver(respond_with(204)) as endpoint,
        open_delivery_harness(api.settings, pool, caller.workspace_id) as harness,
    ):
        webhook_id = await harness.add_webhook(endpoint.url, events=["workflow.run.completed"])
        await pool.execute("UPDATE integrations SET name = 'Warehouse' WHERE id = $1", webhook_id)
        events = {number: await place_order(caller, number) for number in (1006, 1007, 1008)}
        while await start_triggered(pool):
            pass
        assert await end_runs(api) == len(events)
        await run_lanes(api)
        async with pool.acquire() as conn, conn.transaction():
            last = await checkpoints.get_last_sequence(conn)
            await IntegrationsSink().handle(conn, await outbox.read(conn, 1, last, last))
        await harness.deliver(webhook_id)
    await run_lanes(api)
    last = await pool.fetchval("SELECT last_seq FROM bus_state")
    await pool.execute("UPDATE lane_checkpoints SET heartbeat_at = now() + interval '1 hour'")
    await pool.execute("UPDATE lane_checkpoints SET last_seq = $1, read_seq = $1 WHERE lane = 'audit'", last)
    run_id = await pool.fetchval("SELECT id FROM job_histories WHERE input ->> 'order' = '1007'")
    return Orders(caller, definition_id, events[1007], str(run_id))
