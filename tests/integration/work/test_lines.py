"""Blocked items cost a claim nothing, and start in their usual order once they may."""

from datetime import timedelta

import pytest
import pytest_asyncio

from runlane.db.connection import open_pool
from runlane.work import lines
from runlane.work.claims import PLANNER_SETTINGS
from runlane.work.leases import record_refusal, release_leases
from runlane_sdk.kinds import Limit
from tests.support.work.counting_worker import BACKLOG, CountingWorker
from tests.support.work.work_queue_harness import (
    OTHER_KIND,
    QueueHarness,
    another_workspace,
    item,
)

pytestmark = pytest.mark.integration


@pytest_asyncio.fixture
async def worker(database):
    async with await open_pool(database.system, size=1, planner=PLANNER_SETTINGS) as own:
        yield CountingWorker(own)


@pytest.fixture
def queue(pool, workspace_id):
    return QueueHarness(pool, workspace_id)


async def test_items_of_another_workers_kind_are_not_read(worker, queue):
    await queue.add(*[item(kind="elsewhere")] * BACKLOG)

    await worker.assert_passes_over_backlog(queue, item())


@pytest.mark.parametrize(
    "limit", [{"concurrency": 1}, {"rate": "1/hour"}, {"limits": (Limit(name="api", concurrency=1),)}]
)
async def test_full_kind_is_not_read_and_not_written(worker, queue, pool, limit):
    worker.obey(**limit)
    await queue.add(*[item()] * BACKLOG)
    assert len(await worker.claim()) == 1

    await worker.assert_passes_over_backlog(queue, item(kind=OTHER_KIND))
    await worker.assert_passes_over_backlog(await another_workspace(pool), item())
    assert await pool.fetchval("SELECT array_agg(DISTINCT blocker) FROM work_items") == [""]


@pytest.mark.parametrize("limit", [{"concurrency": 1}, {"rate": "1/hour"}, {"ordered": True}])
async def test_full_key_is_not_read_and_keeps_its_place(worker, queue, pool, limit):
    worker.obey(per="n", **limit)
    first, second, *_ = await queue.add(*[item(limit_key="1")] * BACKLOG)
    (running,) = await worker.claim()

    await worker.assert_passes_over_backlog(queue, item(limit_key="2"))
    await worker.assert_passes_over_backlog(await another_workspace(pool), item(limit_key="1"))

    later, urgent = await queue.add(item(limit_key="3"), item(limit_key="4", priority=9))
    await queue.complete(running.ref)
    await pool.execute("DELETE FROM work_starts")
    assert (running.id, [each.id for each in await worker.claim()]) == (first, [urgent, second, later])
    assert worker.read < BACKLOG / 10


async def test_key_that_waits_for_a_retry_is_not_read_and_stays_in_order(worker, queue):
    worker.obey(per="n", ordered=True)
    first, second, third, *_ = await queue.add(*(item(limit_key="1", priority=n % 2) for n in range(BACKLOG)))
    (running,) = await worker.claim()
    await queue.fail(running.ref, transient=True, delay=timedelta(hours=1))

    await worker.assert_passes_over_backlog(queue, item(limit_key="2"))

    await queue.make_due()
    for expected in (first, second, third):
        (running,) = await worker.claim()
        assert running.id == expected
        await queue.complete(running.ref)


async def test_items_that_were_set_aside_start_when_the_limit_is_removed(worker, queue):
    worker.obey(per="n", concurrency=1)
    ids = await queue.add(*[item(limit_key="1")] * BACKLOG)
    await worker.claim()
    await worker.assert_passes_over_backlog(queue, item(limit_key="2"))

    assert [each.id for each in await worker.claim(limits=())] == ids[1:4]


async def test_small_keys_are_not_set_aside(worker, queue, pool):
    worker.obey(per="n", concurrency=1)
    for key, count in enumerate((lines.MIN_SET_ASIDE - 1, lines.MIN_SET_ASIDE)):
        await queue.add(*[item(limit_key=str(key))] * count)
    while await worker.claim():
        pass

    assert (
        await pool.fetchval("SELECT count(*) FROM work_items WHERE blocker <> ''") == lines.MIN_SET_ASIDE - 1
    )


async def test_debounced_item_leaves_the_line_of_its_former_key(worker, queue):
    worker.obey(per="n", concurrency=1)
    debounced = {"key": "doc", "debounce": timedelta(0)}
    *_, moved = await queue.add(*[item(limit_key="1")] * 50, item(limit_key="1", **debounced))
    await worker.claim()
    assert await worker.claim() == []

    await queue.add(item("new", limit_key="2", **debounced))

    assert [each.id for each in await worker.claim()] == [moved]


async def test_refused_items_are_not_read_by_their_refuser_and_start_elsewhere(worker, queue, pool):
    ids = await queue.add(*[item()] * (BACKLOG // 3))
    refs = [each.ref for each in await queue.claim(BACKLOG)]
    async with pool.acquire() as conn, conn.transaction():
        await release_leases(conn, refs)
        for ref in refs:
            await record_refusal(conn, ref, "It does not fit.")

    await worker.assert_passes_over_backlog(queue, item())

    assert [each.id for each in await worker.claim(worker="w2")] == ids[:3]
