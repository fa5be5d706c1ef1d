"""The options of tasks, from the SDK or SQL to a real worker."""

import json
from asyncio import to_thread
from collections import Counter
from datetime import timedelta
from functools import partial
from typing import Any

import asyncpg
import pytest

from runlane.db.connection import Pool
from runlane.settings import Settings
from runlane.work.applications import mark_stopped, register_kinds
from runlane_sdk import (
    Client,
    WorkFailed,
)
from tests.support.api_harness import Caller
from tests.support.databases import Database
from tests.support.waiting import until
from tests.support.work import everyday_tasks as tasks
from tests.support.work.work_runner_harness import program_of, queue_worker

pytestmark = pytest.mark.integration

worker = partial(queue_worker, work_apps=tasks.__name__, work_app_name="tests")


@pytest.fixture(autouse=True)
async def registered(pool: Pool, settings: Settings) -> None:
    kinds: Any = program_of(tasks).kinds
    async with pool.acquire() as conn:
        await register_kinds(conn, [each.spec.model_copy(update={"application": "tests"}) for each in kinds])
        await mark_stopped(conn, "")


@pytest.mark.slow
async def test_retry_options(settings: Settings, pool: Pool, client: Client) -> None:
    await to_thread(tasks.picky.using(client).map, range(4))
    stubborn = await tasks.stubborn.using(client).aenqueue()
    async with worker(settings, work_slots=1):
        with pytest.raises(WorkFailed):
            await stubborn.aresult(60)

    pids = [
        row[0] for row in await pool.fetch("SELECT error FROM work_attempts WHERE item_id = $1", stubborn.id)
    ]
    assert pids == pids[:1] * 5
    rows = await pool.fetch(
        """SELECT status, round(extract(epoch FROM run_after - a.ended_at) / 60) AS minutes
           FROM work_items JOIN work_attempts a ON item_id = id WHERE kind LIKE '%.picky' ORDER BY id"""
    )
    assert [row["status"] for row in rows] == ["runnable", "runnable", "failed", "failed"]
    assert (rows[0]["minutes"] in (8, 9, 10), rows[1]["minutes"]) == (True, 360)


@pytest.mark.slow
async def test_worker_serves_only_its_queues(settings: Settings, client: Client) -> None:
    other = await tasks.square.using(client).aenqueue(1)
    sent = await tasks.send.using(client).aenqueue("bob", retries=3)
    async with worker(settings, queues=["emails"]):
        assert await sent.aresult(60) == {"retries": 3}
        with pytest.raises(TimeoutError, match="serves its queue"):
            await other.aresult(0)
    assert (await sent.acancel(), await sent.astatus()) == (False, "done")


@pytest.mark.slow
async def test_workers_share_limits(settings: Settings, pool: Pool, client: Client) -> None:
    await to_thread(tasks.send.using(client).map, ["ada", "bob"] * 15)
    await to_thread(client.enqueue_many, tasks.call_api, [{}] * 5)
    await to_thread(tasks.book.using(client).map, "aaabbbccc", [0, 1, 2] * 3)
    async with worker(settings, work_slots=3), worker(settings):
        await until(lambda: pool.fetchval("SELECT every(status = 'done') FROM work_items"))

    rows = await pool.fetch(
        """SELECT kind, claimed_at >= lag(a.ended_at) OVER w AS is_serial
           FROM work_items JOIN work_attempts a ON item_id = id
           WINDOW w AS (PARTITION BY kind, limit_key ORDER BY claimed_at)"""
    )
    assert Counter(row["is_serial"] for row in rows if row["kind"] == "shop.send") == {None: 2, True: 28}
    entries = await pool.fetch(
        """SELECT array_agg((payload -> 'entry')::int ORDER BY claimed_at)
           FROM work_item_details JOIN work_attempts USING (item_id)
           WHERE payload ? 'account' GROUP BY payload -> 'account'"""
    )
    assert [row[0] for row in entries] == [[0, 0, 1, 2]] * 3
    starts = await pool.fetchval(
        """SELECT array_agg(claimed_at ORDER BY claimed_at) FROM work_items JOIN work_attempts ON item_id = id
           WHERE kind = $1""",
        tasks.call_api.kind.name,
    )
    assert starts[4] - starts[0] >= timedelta(seconds=1), "five claims must not fit in one window"
    assert await pool.fetchval("SELECT count(*) FROM work_starts") <= 2  # Later claims remove expired rows.


@pytest.mark.slow
async def test_task_collects_mapped_items_and_cancels_others(settings: Settings, client: Client) -> None:
    squares = await to_thread(tasks.square.using(client).map, range(1_001))
    changed = await tasks.change_mind.using(client).aenqueue()
    collected = await tasks.collect.using(client, after=[changed, *squares]).aenqueue()
    async with worker(settings):
        assert await collected.aresult(120) == [n * n for n in range(1_001)]
    assert await changed.aresult() == (True, False, "cancelled")


@pytest.mark.slow
async def test_fan_in_of_ten_thousand_follow_ups(settings: Settings, pool: Pool, client: Client) -> None:
    async with worker(settings):
        await (await tasks.fan_out.using(client).aenqueue(10_000)).aresult(120)
        collector = await pool.fetchval("SELECT id FROM work_items WHERE kind LIKE '%.collect'")
        is_ready = partial(pool.fetchval, "SELECT open_deps = 0 FROM work_items WHERE id = $1", collector)
        await until(is_ready, 400, 0.5)
        assert await client.aresult(collector, 120) == [n * n for n in range(10_000)][::-1]
    await pool.execute("ANALYZE")  # For the checks of the invariants.


async def test_key_is_released_when_its_item_ends(client: Client) -> None:
    unique = tasks.square.using(client, key="k", release_key=True)
    first = await unique.aenqueue(1)
    again = await unique.aenqueue(1)
    assert (again, first.is_new, again.is_new) == (first, True, False)

    assert await first.acancel()

    assert await tasks.square.using(client, key="k").aenqueue(1) == first
    assert await unique.aenqueue(2) != first


@pytest.mark.slow
async def test_debounced_calls_run_once_with_the_latest_arguments(settings: Settings, client: Client) -> None:
    first = await tasks.square.using(client, key="k", debounce=timedelta(days=1)).aenqueue(2)
    latest = await tasks.square.using(client, key="k", debounce=timedelta(0)).aenqueue(3)
    nested = await tasks.debounce_twice.using(client).aenqueue()
    async with worker(settings):
        assert (latest, await first.aresult(60), await nested.aresult(60)) == (first, 9, [True, False])


async def test_sql_enqueue_is_part_of_the_transaction(
    database: Database, pool: Pool, client: Client, caller: Caller
) -> None:
    sql, workspace = "SELECT runlane_enqueue($1, $2, $3)", str(caller.workspace_id)
    with pytest.raises(asyncpg.InsufficientPrivilegeError):
        await pool.execute(sql, workspace, "shop.send", {})
    conn = await asyncpg.connect(database.owner)
    try:
        # A caller's overload of a built-in function must not run with the owner's privileges.
        await conn.execute("BEGIN; CREATE FUNCTION public.cardinality(uuid[]) RETURNS int RETURN 0")
        assert await conn.fetchval(sql, workspace, "shop.send", "{}")
        await conn.execute("ROLLBACK")
        for end in ("ROLLBACK", "COMMIT"):
            await conn.execute("BEGIN")
            await conn.execute(sql, workspace, "shop.send", "{}")
            assert await pool.fetchval("SELECT count(*) FROM work_items") == 0
            await conn.execute(end)
        await conn.execute(sql, workspace, "shop.send", '{"to": "ada", "n": 1}')
        too_much = [
            "[]",
            '{"a": "b", "n": [1e400]}',
            '{"a":' * 20 + "1" + "}" * 20,
            json.dumps({"a": "a" * 2**18}),
        ]
        for *arguments, message in [
            ("nowhere", "shop.send", "{}", "0 workspaces match 'nowhere'"),
            (workspace, "typo", "{}", "Unknown work kind 'typo'"),
            *((workspace, "shop.send", payload, "payload must be") for payload in too_much),
        ]:
            with pytest.raises(asyncpg.InvalidParameterValueError, match=message):
                await conn.execute(sql, *arguments)
    finally:
        await conn.close()

    await tasks.send.using(client).aenqueue()
    rows = await pool.fetch("SELECT workspace_id, kind, lane, status, priority, limit_key FROM work_items")
    assert rows == rows[:1] * 3
