"""A failed run notifies once, and a failed task outside a run still does."""

import pytest

from runlane.bridge.bus import outbox
from runlane.db.connection import Pool
from tests.support.bus.inboxes import notify, sequence_events
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo
from tests.support.work.work_queue_harness import item

pytestmark = pytest.mark.integration


async def fail_two_elements(flow: Flow) -> None:
    flow.id = await flow.runs.start({"list": echo(), "charge": echo() | {"for_each": "list"}}, key="1007")
    await flow.complete(result=[1, 2])
    await flow.queue.fail(*(each.ref for each in await flow.claim()))
    await flow.advance()


async def read_titles(pool: Pool) -> list[str]:
    await sequence_events(pool)
    async with pool.acquire() as conn:
        events = await outbox.read(conn, 1, 1_000, 1_000)
    await notify(pool, [each.envelope for each in events if each.envelope.type.endswith(".failed")])
    return sorted(row["title"] for row in await pool.fetch("SELECT title FROM notifications"))


async def test_failed_run_notifies_once_with_its_key_and_step(flow: Flow) -> None:
    await fail_two_elements(flow)
    await flow.queue.add(loose := item(label="run/of-the-mill"))
    await flow.queue.fail(await flow.queue.claim_one())
    name = (await flow.runs.get(flow.id))["name"]

    assert await read_titles(flow.queue.pool) == [
        f"Run failed: {name} (1007), at charge",
        f"Work item {loose.kind} failed",
    ]


async def test_rule_can_still_ask_for_each_job(flow: Flow) -> None:
    await flow.runs.caller.http.put("/v1/notifications/rules", json={"name": "jobs", "types": ["job.failed"]})
    await fail_two_elements(flow)
    name = (await flow.runs.get(flow.id))["name"]

    assert (await read_titles(flow.queue.pool))[:2] == [f"Job failed: step charge of {name} (1007)"] * 2
