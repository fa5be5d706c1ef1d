"""A worker asks once for work that is announced, about its kind alone, and misses none that is not."""

import asyncio
from dataclasses import replace
from datetime import timedelta

import pytest

from runlane.core import names
from runlane.db import listener
from runlane.db.connection import open_pool
from runlane.work import lines
from runlane.work.announcements import hash_kind
from runlane.work.applications import register_kinds
from runlane.work.runner import executor as executor_module
from runlane_sdk.kinds import Limit
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture
def requests(monkeypatch):
    """The claims that have been answered. No review or poll comes to a test's aid."""
    seen, claim = [], executor_module.claim

    async def record(conn, request):
        found = await claim(conn, request)
        seen.append(request)
        outlooks = {
            kind: replace(each, due_in=None) if each.due_in == timedelta(seconds=1) else each
            for kind, each in found.outlooks.items()
        }
        return replace(found, outlooks=outlooks)

    async def never(_conn):
        return None

    monkeypatch.setattr(executor_module, "claim", record)
    monkeypatch.setattr(executor_module, "time_until_recovery", never)
    monkeypatch.setattr(executor_module, "CHECK_INTERVAL", timedelta(hours=1))
    return seen


def limit(runner, limited, **changes):
    kinds = tuple(
        kind.spec.model_copy(update=changes if kind.name in limited else {}) for kind in runner.program.kinds
    )
    return replace(runner, program=replace(runner.program, kinds=kinds))


async def run_one(runner, executor, kind="read"):
    """Run an item, and wait until the worker has nothing left to ask."""
    await runner.wait_for_status(await runner.enqueue("succeed", kind), "done")
    agenda = executor._agendas["general"]
    await until(lambda: agenda.find_delay() and not (executor._claiming.locked() or executor._in_flight))


@pytest.fixture
def listening(monkeypatch):
    """Set once the worker has begun to listen, which makes it ask about all kinds."""
    event, listen = asyncio.Event(), executor_module.listen_for_work

    def listen_and_tell(pool, on_work, *others):
        return listen(pool, lambda kind_hash: (on_work(kind_hash), event.set()), *others)

    monkeypatch.setattr(executor_module, "listen_for_work", listen_and_tell)
    return event


async def test_worker_asks_once_for_an_item_and_only_about_its_kind(work_runner, requests, listening):
    runner = limit(work_runner, ["script"], rate="1/day")
    for _ in range(3):
        await runner.enqueue("succeed")
    async with runner.claiming(4) as executor:
        await listening.wait()
        await until(lambda: runner.pool.fetchval("SELECT true FROM work_items WHERE status = 'done'"))
        await run_one(runner, executor)
        requests.clear()

        await runner.enqueue("succeed", "elsewhere")
        await run_one(runner, executor)

    assert [(each.due_kinds, each.limits, each.may_recover) for each in requests] == [(["read"], [], False)]


async def test_end_of_an_item_starts_one_of_another_kind_under_the_same_limit(
    work_runner, requests, listening
):
    runner = limit(work_runner, ["script", "read"], limits=(Limit(name="api", concurrency=1),))
    async with runner.claiming(4):
        await listening.wait()
        await runner.enqueue("block")
        await runner.wait_for_log("begin")
        requests.clear()
        waiting = await runner.enqueue("succeed", "read")
        await until(lambda: any("read" in each.due_kinds for each in requests))
        assert await runner.queue.status(waiting) == ["runnable"]

        runner.gate.touch()

        await runner.wait_for_status(waiting, "done")


async def test_end_of_an_item_starts_the_one_that_took_its_key(work_runner, requests, listening):
    async with work_runner.claiming(4):
        await listening.wait()
        await work_runner.enqueue("block", key="k", release_key="start")
        await work_runner.wait_for_log("begin")
        requests.clear()
        successor = await work_runner.enqueue("succeed", key="k", release_key="start")
        await until(lambda: requests)
        assert await work_runner.queue.status(successor) == ["runnable"]

        work_runner.gate.touch()

        await work_runner.wait_for_status(successor, "done")


async def test_retry_delayed_item_and_dependent_start_without_a_review(work_runner, requests, listening):
    async with work_runner.claiming(4) as executor:
        await listening.wait()
        await run_one(work_runner, executor)

        retried = await work_runner.enqueue("fail_transiently")
        assert (await work_runner.wait_for_status(retried, "failed"))["attempt"] == 2
        delayed = await work_runner.enqueue("succeed", delay=timedelta(seconds=0.3))
        dependent = await work_runner.enqueue("succeed", "read", after=(delayed,))
        await work_runner.wait_for_status(dependent, "done")


async def test_worker_sets_aside_the_backlog_of_a_key_and_then_runs_it(work_runner, requests):
    runner = limit(work_runner, ["script"], concurrency=1, per="do")
    await runner.enqueue("block", limit_key="1")
    backlog = [await runner.enqueue("succeed", limit_key="1") for _ in range(lines.MIN_SET_ASIDE)]
    set_aside = "SELECT count(*) = $1 FROM work_items WHERE blocker LIKE 'key/%'"
    async with runner.claiming(4):
        await until(lambda: runner.pool.fetchval(set_aside, len(backlog)))
        runner.gate.touch()
        await runner.wait_for_status(backlog[-1], "done")


async def test_sql_and_python_announce_the_same_hash(work_runner, database):
    payloads = []
    kind = work_runner.program.kinds[0].spec.model_copy(update={"name": "größe"})
    async with work_runner.pool.acquire() as conn, await open_pool(database.owner, size=1) as owner:
        await register_kinds(conn, [kind])
        async with listener.listening(conn, names.WORK_CHANNEL, payloads.append):
            await work_runner.enqueue("succeed", kind.name)
            await owner.execute("SELECT runlane_enqueue($1, $2)", str(work_runner.workspace_id), kind.name)
            await until(lambda: len(payloads) == 2)

    assert payloads == [hash_kind(kind.name)] * 2
