"""A task receives its caller's trace, its scheduled time and its numbers as they were sent."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta

import pytest
from opentelemetry.sdk.trace import TracerProvider

from runlane.db.connection import Pool
from runlane.settings import Settings
from runlane.work.triggers import enqueue_scheduled
from runlane_sdk import Client
from tests.support.waiting import until
from tests.support.work import traced_tasks as tasks
from tests.support.work.work_runner_harness import queue_worker

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture(autouse=True)
async def worker(settings: Settings, pool: Pool) -> AsyncIterator[None]:
    async with queue_worker(settings, work_apps=tasks.__name__, work_app_name="tests"):
        await until(lambda: pool.fetchval("SELECT count(*) FROM work_kinds"))
        yield


async def test_trace_continues_through_every_way_to_enqueue(pool: Pool, client: Client) -> None:
    with TracerProvider().get_tracer("shop").start_as_current_span("request") as span:
        item = await tasks.branch.using(client).aenqueue()
    trace_id, caller = span.get_span_context().trace_id, span.get_span_context().span_id

    *origin, branch = await item.aresult(60)
    others = await pool.fetch("SELECT id FROM work_items WHERE id <> $1 ORDER BY kind", item.id)
    origins = [(await client.aresult(row["id"], 60))[:2] for row in others]

    assert origin == [hex(trace_id), hex(caller)]
    assert origins == [[hex(trace_id), branch], [hex(trace_id), branch], origin]
    untraced = await tasks.get_span.using(client).aenqueue()
    assert (await untraced.aresult(60))[1] == hex(0)


async def test_cron_task_gets_its_scheduled_time(pool: Pool, client: Client) -> None:
    await pool.execute("UPDATE work_kinds SET triggered_since = '2020-01-01Z'")
    async with pool.acquire() as conn, conn.transaction():
        await enqueue_scheduled(conn, datetime(2020, 1, 5, tzinfo=UTC))
    manual = await tasks.get_scheduled_time.using(client).aenqueue()

    assert await manual.aresult(60) is None
    result = "SELECT min(result #>> '{}') FROM work_item_details"
    await until(lambda: pool.fetchval(result))
    assert await pool.fetchval(result) == "2020-01-05T00:00:00+09:00"


async def test_large_floats_stay_floats(client: Client) -> None:
    value = [1e17, -1e16, 2.0**60, 1e19, 1e300, 10**17, "1e+17"]
    debounced = tasks.describe.using(client, key="k", debounce=timedelta(days=1))
    await debounced.aenqueue(None)

    for each in (tasks.describe.using(client), debounced.using(debounce=timedelta(0))):
        received, returned = await (await each.aenqueue(value)).aresult(60)
        assert received == repr(returned) == repr(value)
