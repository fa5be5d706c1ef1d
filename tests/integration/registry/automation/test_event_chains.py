"""Chains and loops of events, through real tasks and runs."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest
import pytest_asyncio

from lanes.sinks.integrations import IntegrationsSink
from lanes.tasks.triggers import start_triggered
from runlane.bridge.bus import outbox
from runlane.settings import Settings
from runlane.work.chains import MAX_EVENT_HOPS
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.task_steps import Runs, lanes
from tests.support.registry.triggers import save
from tests.support.waiting import until
from tests.support.work import chain_tasks
from tests.support.work.work_runner_harness import queue_worker

pytestmark = [pytest.mark.integration, pytest.mark.slow]

IS_IDLE = """
SELECT NOT EXISTS (
  SELECT FROM pending_triggers UNION ALL SELECT FROM job_histories WHERE closed_at IS NULL
  UNION ALL SELECT FROM work_items WHERE ended_at IS NULL UNION ALL SELECT FROM outbox WHERE bus_seq IS NULL)
"""


@pytest_asyncio.fixture
async def runs(
    api: ApiHarness, caller: Caller, run_harness: RunHarness, settings: Settings
) -> AsyncIterator[Runs]:
    harness = replace(run_harness, workspace_id=caller.workspace_id)
    async with lanes(harness), queue_worker(settings, work_apps=chain_tasks.__name__):
        await harness.until("SELECT count(*) > 0 FROM work_kinds WHERE live_until > now()")
        yield Runs(api, caller, harness)


async def settle(runs: Runs) -> None:
    """Start triggered runs and pass the bus's events to tasks until nothing is left to do."""
    pool, sink = runs.api.pool, IntegrationsSink()

    async def is_idle() -> bool:
        await start_triggered(pool)
        async with pool.acquire() as conn, conn.transaction():
            if batch := await outbox.assign_sequences(conn, 1_000):
                await sink.handle(conn, [each for each in batch.events if sink.accepts(each.envelope.type)])
        return bool(await pool.fetchval(IS_IDLE))

    await until(is_idle)


async def test_every_loop_ends_and_a_chain_of_the_same_length_does_not_notice(runs: Runs) -> None:
    def emitting(name: str) -> dict[str, object]:
        return {"step": {"run": "task:chain.emit", "config": {"name": name}}}

    # `follow` and `enqueue` start each other. `after_step` emits the id of each step that completes.
    links = {"ping": "pong", "pong": "ping"} | {f"link{n}": f"link{n + 1}" for n in range(MAX_EVENT_HOPS)}
    for name, following in links.items():
        await save(runs.caller, name, on=f"emitted:{name}", jobs=emitting(following))
    await save(runs.caller, "bus", on="emitted:bus", jobs={"bus": emitting("unheard")["step"]})
    await asyncio.gather(*(runs.post("events", name=name) for name in ("ping", "link0", "bus", "follow")))

    await settle(runs)

    pool, half = runs.api.pool, MAX_EVENT_HOPS // 2
    started = await pool.fetch(
        "SELECT name, count(*) FROM job_histories WHERE status = 'completed' GROUP BY 1"
    )
    assert dict(map(tuple, started)) == dict.fromkeys(links, 1) | {
        "ping": half,
        "pong": half,
        "bus": 2 * half,
    }
    items = dict(map(tuple, await pool.fetch("SELECT kind, count(*) FROM work_items GROUP BY 1")))
    assert [items[f"chain.{name}"] for name in ("follow", "enqueue", "after_stop")] == [half, half, 3]
    stopped = await pool.fetch("SELECT data ->> 'name' FROM outbox WHERE type = 'workflow.trigger.stopped'")
    assert sorted(name for (name,) in stopped) == ["bus", "chain.follow", "ping"]
    suppliers = await pool.fetch("""
        SELECT to_jsonb(supplied_by) FROM job_histories WHERE name <> 'bus'
        UNION SELECT provenance -> 'supplied_by' FROM work_item_details JOIN work_items ON id = item_id
        WHERE kind IN ('chain.follow', 'chain.enqueue')""")
    assert [names for (names,) in suppliers] == [["test"]]


async def test_event_that_a_task_sends_through_the_api_continues_its_chain(runs: Runs) -> None:
    await runs.post("events", name="follow")
    await settle(runs)
    item_id = await runs.harness.value(
        "SELECT item_id FROM work_item_details WHERE provenance -> 'hops' = '3'"
    )

    sent = await runs.post("events", name="unheard", caused_by=str(item_id))

    assert (
        await runs.harness.value("SELECT attributes ->> 'hops' FROM outbox WHERE event_id = $1", sent["id"])
        == "4"
    )
