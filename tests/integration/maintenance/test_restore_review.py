"""The review after a restore lists all waiting work, and discards it without undo steps."""

from collections import Counter
from datetime import UTC, datetime
from uuid import UUID

import pytest

from lanes.tasks.triggers import start_triggered
from runlane.bridge.bus.audit import AuditContext
from runlane.db.connection import Pool
from runlane.maintenance.restore import hold_work, release_work
from runlane.maintenance.restore_review import discard_waiting, list_waiting
from runlane.registry.automation.firings import fire_now
from runlane.settings import Settings
from runlane.work.applications import register_kinds
from runlane.work.triggers import enqueue_scheduled
from runlane_sdk.kinds import Payload, WorkKind
from tests.support.api_harness import Caller
from tests.support.bus.delivery_harness import UNREACHABLE_URL, cancelled, open_delivery_harness
from tests.support.cli import Terminal
from tests.support.registry.task_steps import KINDS, advance_step, echo
from tests.support.registry.triggers import save
from tests.support.work.work_queue_harness import QueueHarness, another_workspace, item

pytestmark = pytest.mark.integration

TASK = "shop.deploy"
SAGA = {
    "pay": echo(),
    "refund": {"run": "task:steps.echo", "undoes": "pay"},
    "unlock": echo("pay", when="always"),
}


async def place_orders(caller: Caller, pool: Pool, *customers: str) -> None:
    for customer in customers:
        event = {"name": "placed", "data": {"customer": customer}}
        (await caller.http.post("/v1/events", json=event)).raise_for_status()
    while await start_triggered(pool):
        pass


async def count_listed(terminal: Terminal, *options: str) -> Counter[str]:
    result = await terminal.run("admin", "restored", *options)
    assert result.code == 0, result.err
    return Counter(line.split()[0] for line in result.out.splitlines()[1:])


async def test_discarded_orders_are_neither_paid_nor_undone_and_new_ones_stay(
    terminal: Terminal, caller: Caller, pool: Pool
) -> None:
    async with pool.acquire() as conn:
        await register_kinds(conn, KINDS, "worker")
    await save(caller, "orders", on="emitted:placed", jobs=SAGA, key={"input": "customer"})
    await place_orders(caller, pool, "ada", "ada", "ada", "ada")
    run_id = await pool.fetchval("SELECT id FROM job_histories")
    async with pool.acquire() as conn, conn.transaction():
        await advance_step(conn, run_id, "pay")
        await hold_work(conn)
    await place_orders(caller, pool, "bob")

    assert await count_listed(terminal, "--list") == {"run": 1, "event": 4}
    assert await count_listed(terminal, "--discard") == {"event": 1}

    assert await pool.fetchval("SELECT array_agg(status) FROM run_steps") == ["cancelled"] * 3
    assert await pool.fetchval("SELECT array_agg(status) FROM work_items") == ["cancelled"]
    await terminal.run("admin", "restored", "--release")
    await place_orders(caller, pool)
    started = await pool.fetch("SELECT input ->> 'customer' FROM job_histories WHERE closed_at IS NULL")
    assert [row[0] for row in started] == ["bob"]


async def test_only_the_chosen_work_of_paused_workspaces_is_discarded(
    terminal: Terminal, caller: Caller, pool: Pool, settings: Settings
) -> None:
    ours = QueueHarness(pool, caller.workspace_id)
    first, second, built_in = await ours.add(item(kind=TASK), item(kind=TASK), item())
    async with open_delivery_harness(settings, pool, caller.workspace_id) as harness:
        await harness.add_webhook(UNREACHABLE_URL)
        await harness.enqueue(cancelled(caller.workspace_id))
    assert "No workspace is paused" in (await terminal.run("admin", "restored", "--discard")).err
    assert str(first) in (await terminal.run("admin", "restored")).out
    (new,) = await ours.add(item(kind=TASK))
    (foreign,) = await (await another_workspace(pool)).add(item(kind=TASK))

    refused = await terminal.run("admin", "restored", "--discard", "--only=task", f"--only={foreign}")
    assert f"'{foreign}' is not the ID" in refused.err
    assert await count_listed(terminal, "--list") == {"task": 3, "delivery": 1}
    assert await count_listed(terminal, "--discard", "--only=delivery") == {"task": 3}
    assert await count_listed(terminal, "--discard", f"--only={first}", f"--only={new}") == {"task": 1}
    assert await ours.status(second, built_in) == ["runnable"] * 2


async def test_firing_behind_a_discarded_run_is_skipped(caller: Caller, pool: Pool) -> None:
    definition = {"name": "n", "jobs": {"gate": {"run": "approval"}}}
    body = {"name": "nightly", "cron": "0 6 * * *", "overlap": "buffer_one", "definition": definition}
    schedule_id = UUID((await caller.http.post("/v1/schedules", json=body)).json()["id"])
    async with pool.acquire() as conn, conn.transaction():
        for _ in range(2):
            await fire_now(conn, caller.workspace_id, schedule_id, AuditContext())
        await hold_work(conn)

        assert [each.kind for each in await discard_waiting(conn)] == ["run", "firing"]
        assert await list_waiting(conn) == []


@pytest.mark.usefixtures("workspace_id")
async def test_cron_task_that_catches_up_is_not_new_and_stays_discarded(pool: Pool) -> None:
    missed = datetime(2020, 1, 2, tzinfo=UTC)
    async with pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, [WorkKind(name="report", payload=Payload, cron="0 6 * * *")], "worker")
        await conn.execute("UPDATE work_kinds SET triggered_since = '2020-01-01Z'")
        await hold_work(conn)
        await enqueue_scheduled(conn, missed)

        assert [each.name for each in await discard_waiting(conn)] == ["report"]
        await release_work(conn)
        assert await enqueue_scheduled(conn, missed) == 0


@pytest.mark.core
async def test_every_chunk_of_tasks_is_discarded(
    terminal: Terminal, caller: Caller, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.work.admin.CHUNK_SIZE", 1)
    queue = QueueHarness(pool, caller.workspace_id)
    ids = await queue.add(*[item(kind=TASK)] * 3)
    await terminal.run("admin", "restored")

    await terminal.run("admin", "restored", "--discard")

    assert await queue.status(*ids) == ["cancelled"] * 3
