"""Cancelling, retrying, archiving and reading work items."""

from collections.abc import AsyncIterator
from dataclasses import asdict
from datetime import timedelta
from typing import Any
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import Actor
from runlane.core.errors import Conflict, Invalid, NotFound
from runlane.db.connection import Pool, open_pool, workspace_transaction
from runlane.db.pagination import PageRequest
from runlane.settings import Settings
from runlane.telemetry.metrics import render_metrics
from runlane.work import queries as work_queries
from runlane.work.admin import cancel_items, retry_item, retry_items
from runlane.work.enqueue import enqueue
from runlane.work.metrics import work_metrics
from runlane.work.model import ItemSelector, RejectionReason, ReportOutcome
from runlane.work.queries import ItemFilter
from runlane.work.states import WorkStatus
from tests.support.work.work_queue_harness import (
    OTHER_KIND,
    QueueHarness,
    another_workspace,
    claimed_ids,
    item,
)

pytestmark = pytest.mark.integration

OPERATOR = AuditContext(Actor("key/1", "api_key"), "Ann", "not wanted: password=hunter2hunter2")


@pytest.fixture
def queue(pool: Pool, workspace_id: UUID) -> QueueHarness:
    return QueueHarness(pool, workspace_id)


@pytest_asyncio.fixture
async def api_pool(settings: Settings) -> AsyncIterator[Pool]:
    """Yield a pool with the API's role, which is subject to row-level security."""
    opened = await open_pool(settings.database_api_url, size=2, min_size=0)
    yield opened
    await opened.close()


async def failed_item(queue: QueueHarness, **changes: object) -> UUID:
    (added,) = await queue.add(item(**changes))
    await queue.fail(await queue.claim_one(), usage={"tokens": 3})
    return added


async def test_cancel_affects_only_unfinished_items(queue: QueueHarness) -> None:
    running, done, pending, runnable = await queue.add(
        item(priority=9), item(priority=8), item(after=(0,)), item()
    )
    ref, finished = (claim.ref for claim in await queue.claim(2))
    await queue.complete(finished)

    assert await queue.cancel(running, done, pending, runnable) == sorted([running, pending, runnable])

    assert await queue.status(running, done, pending, runnable) == [
        "cancelled",
        "done",
        "cancelled",
        "cancelled",
    ]
    assert await queue.outcomes(running) == ["cancelled"]
    assert [await queue.events(item_id) for item_id in (running, pending)] == [["cancelled"], ["cancelled"]]
    assert (await queue.complete(ref))[0].rejection is RejectionReason.CANCELLED
    assert await queue.cancel(running, done, pending, runnable) == []


async def test_cancel_by_filter_works_in_chunks_within_one_workspace(
    queue: QueueHarness, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.work.admin.CHUNK_SIZE", 3)
    other = await another_workspace(pool)
    (other_item,) = await other.add(item(label="doc/1"))
    await queue.add(*(item(n, label="doc/1") for n in range(5)), item(label="doc/2"))

    async def next_chunk() -> int:
        async with pool.acquire() as conn, conn.transaction():
            return len(await cancel_items(conn, queue.workspace_id, ItemSelector(label="doc/1"), OPERATOR))

    assert [await next_chunk() for _ in range(3)] == [3, 2, 0]
    assert await other.status(other_item) == ["runnable"]
    assert claimed_ids(await queue.claim(10)) != []


async def test_cancel_is_audited_with_secrets_masked(queue: QueueHarness, pool: Pool) -> None:
    one, first, second = await queue.add(item(), item(label="s"), item(label="s"))
    async with pool.acquire() as conn, conn.transaction():
        await cancel_items(conn, queue.workspace_id, ItemSelector(ids=(one,)), OPERATOR)
        await cancel_items(conn, queue.workspace_id, ItemSelector(label="s"), OPERATOR)

    entries = await pool.fetch(
        "SELECT subject, data, attributes FROM outbox WHERE type = 'operator.acted' ORDER BY id"
    )

    assert [entry["subject"] for entry in entries] == [f"work_item/{one}", f"workspace/{queue.workspace_id}"]
    assert [entry["data"]["value"] for entry in entries] == ["render_doc", "2 items"]
    assert {entry["attributes"]["actorid"] for entry in entries} == {"key/1"}
    events = await pool.fetch(
        "SELECT data::text, attributes FROM outbox WHERE type = 'work_item.cancelled' ORDER BY id"
    )
    assert [row["attributes"].get("cause") for row in events] == [None, "bulk", "bulk"]
    assert "hunter2" not in " ".join(row["data"] for row in events)
    assert await queue.status(first, second) == ["cancelled", "cancelled"]


async def test_bulk_action_rejects_an_empty_filter(queue: QueueHarness, pool: Pool) -> None:
    async with pool.acquire() as conn:
        for action in (cancel_items, retry_items):
            with pytest.raises(Invalid) as raised:
                await action(conn, queue.workspace_id, ItemSelector(), AuditContext())
            assert raised.value.code == "filter.empty"


async def test_manual_retry_resets_the_failure_count(queue: QueueHarness, pool: Pool) -> None:
    (added, waiting) = await queue.add(item(), item(after=(0,)))
    old = await queue.claim_one()
    await queue.fail(old, transient=True, max_attempts=1)

    await queue.retry(added)

    row = await queue.row(added)
    assert (row["status"], row["failures"], row["epoch"], row["attempt"]) == ("runnable", 0, 1, 1)
    assert (row["reason"], row["lease_token"], row["ended_at"]) == (None, None, None)
    assert await pool.fetchval("SELECT last_error FROM work_item_details WHERE item_id = $1", added) is None
    assert (await queue.complete(old))[0].rejection is RejectionReason.RESET
    ref = await queue.claim_one()
    assert (await queue.fail(ref, transient=True))[0].outcome is ReportOutcome.RETRIED
    await queue.make_due()
    await queue.complete(await queue.claim_one())
    assert await queue.status(added, waiting) == ["done", "runnable"]
    assert await queue.events(added) == ["failed", "retried", "retried", "done"]
    assert await pool.fetchval("SELECT count(*) FROM work_dead_letters WHERE item_id = $1", added) == 1


@pytest.mark.parametrize("status", ["pending", "runnable", "running", "done", "cancelled"])
async def test_only_a_failed_item_can_be_retried(queue: QueueHarness, status: str) -> None:
    first, second = await queue.add(item(), item(after=(0,)))
    if status in {"running", "done"}:
        ref = await queue.claim_one()
        await (queue.complete(ref) if status == "done" else queue.renew(ref))
    if status == "cancelled":
        await queue.cancel(first)

    with pytest.raises(Conflict) as raised:
        await queue.retry(second if status == "pending" else first)

    assert (raised.value.code, raised.value.status) == ("work.not_failed", 409)


async def test_item_of_another_workspace_is_inaccessible(
    queue: QueueHarness, pool: Pool, api_pool: Pool
) -> None:
    other = await another_workspace(pool)
    other_item = await failed_item(other)

    with pytest.raises(NotFound) as raised:
        await queue.retry(other_item)
    assert raised.value.code == "work_item.not_found"
    assert await queue.cancel(other_item) == []
    async with workspace_transaction(api_pool, queue.workspace_id) as conn:
        with pytest.raises(NotFound):
            await work_queries.get_item(conn, queue.workspace_id, other_item)
        with pytest.raises(NotFound):  # Row-level security hides it even with the right id.
            await work_queries.get_item(conn, other.workspace_id, other_item)


async def test_retry_by_filter_works_in_chunks(
    queue: QueueHarness, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.work.admin.CHUNK_SIZE", 2)
    await queue.add(*(item(n) for n in range(3)), item(kind=OTHER_KIND))
    await queue.fail(*(claim.ref for claim in await queue.claim(4)))

    async def next_chunk() -> int:
        async with pool.acquire() as conn, conn.transaction():
            return len(await retry_items(conn, queue.workspace_id, ItemSelector(kind="render_doc"), OPERATOR))

    assert [await next_chunk() for _ in range(3)] == [2, 1, 0]
    assert len(await queue.claim(10)) == 3


async def test_retry_restores_an_archived_item_completely(
    queue: QueueHarness, pool: Pool, api_pool: Pool
) -> None:
    failed = await failed_item(queue, payload='{"a": [1, null]}', key="k")
    (waiting,) = await queue.add(item(after=(failed,)))
    before = await fetch_item(api_pool, queue, failed)

    assert await queue.archive(days=1) == 0
    assert await queue.archive() == 1
    assert await queue.archive() == 0

    archived = await fetch_item(api_pool, queue, failed)
    assert {name for name in before if before[name] != archived[name]} == {"archived_at"}
    assert await queue.status(failed, waiting) == ["failed", "pending"]
    assert await pool.fetchval("SELECT count(*) FROM work_attempts") == 0
    assert not (await queue.enqueue(item(payload='{"a": [1, null]}', key="k")))[0].is_new

    await queue.retry(failed)
    assert await pool.fetchval("SELECT count(*) FROM work_item_archive") == 0
    (claimed,) = await queue.claim(1)
    assert (claimed.payload, claimed.attempt) == ({"a": [1, None]}, 2)
    await queue.complete(claimed.ref, usage={"tokens": 1})
    assert (await fetch_item(api_pool, queue, failed))["usage"] == {"tokens": 4}
    assert await queue.outcomes(failed) == ["failed", "done"]
    assert await queue.status(waiting) == ["runnable"]


async def fetch_item(api_pool: Pool, queue: QueueHarness, item_id: UUID) -> dict[str, Any]:
    async with workspace_transaction(api_pool, queue.workspace_id) as conn:
        return asdict(await work_queries.get_item(conn, queue.workspace_id, item_id))


async def test_archiving_works_in_chunks_and_skips_unfinished_items(queue: QueueHarness, pool: Pool) -> None:
    await queue.add(*(item(n) for n in range(5)), item("waits"))
    await queue.complete(*(claim.ref for claim in await queue.claim(3)))
    await queue.cancel(*claimed_ids(await queue.claim(1)))
    await queue.claim(1)

    assert [await queue.archive(limit=3) for _ in range(3)] == [3, 1, 0]
    assert await pool.fetchval("SELECT count(*) FROM work_item_details") == 2


async def test_item_details_include_history_but_no_lease_token(queue: QueueHarness, api_pool: Pool) -> None:
    failed = await failed_item(queue, payload='{"doc": 1}', label="doc/1")
    held_by = (await queue.row(failed))["lease_token"]
    (waiting,) = await queue.add(item(after=(failed,)))

    found = await fetch_item(api_pool, queue, failed)

    assert (found["status"], found["last_error"], found["payload"]) == ("failed", "it broke", {"doc": 1})
    assert [attempt["outcome"] for attempt in found["attempt_history"]] == ["failed"]
    assert [letter["reason"] for letter in found["dead_letters"]] == ["permanent"]
    (dependency,) = (await fetch_item(api_pool, queue, waiting))["dependencies"]
    assert (dependency["id"], dependency["status"]) == (failed, "failed")
    assert str(held_by) not in str(found)


async def test_paginated_list_includes_the_last_error(queue: QueueHarness, api_pool: Pool) -> None:
    await queue.add(*(item(n, label="doc/1") for n in range(5)))
    await queue.fail(*(claim.ref for claim in await queue.claim(3)))
    await queue.add(item(kind=OTHER_KIND, queue="extraction"))
    await queue.archive(limit=1)
    filters = ItemFilter(
        ItemSelector(status=WorkStatus.FAILED, kind="render_doc", queue="general", label="doc/1")
    )

    async with workspace_transaction(api_pool, queue.workspace_id) as conn:
        first = await work_queries.list_items(conn, queue.workspace_id, filters, PageRequest(limit=2))
        second = await work_queries.list_items(
            conn, queue.workspace_id, filters, PageRequest(limit=2, after=first.next)
        )
        everything = await work_queries.list_items(conn, queue.workspace_id, ItemFilter(), PageRequest())
        chosen = await work_queries.list_items(
            conn, queue.workspace_id, ItemFilter(ItemSelector(ids=(uuid4(),))), PageRequest()
        )

    found = first.items + second.items
    assert (len(first.items), len(second.items), second.next) == (2, 1, None)
    assert [row.last_error for row in found] == ["it broke"] * 3
    assert (len(everything.items), chosen.items) == (6, [])
    assert "lease_token" not in asdict(found[0])


async def test_counts_and_metrics_are_exact(queue: QueueHarness, pool: Pool) -> None:
    other = await another_workspace(pool)
    await other.add(item())
    await queue.add(*(item(n) for n in range(30)), item(delay=timedelta(hours=1)), item(after=(0,)))
    await queue.claim(10)
    await queue.add(item(kind=OTHER_KIND, queue="extraction"))

    async with pool.acquire() as conn:
        counts = await work_queries.count_items(conn, queue.workspace_id)
        metric_lines = render_metrics(await work_metrics(conn)).decode().splitlines()

    assert [(row.queue, row.items, row.due) for row in counts if row.status == "runnable"] == [
        ("extraction", 1, 1), ("general", 22, 21),
    ]  # fmt: skip
    assert set(metric_lines) >= {
        'runlane_work_due{queue="general"} 21.0',
        'runlane_work_due{queue="extraction"} 1.0',
        'runlane_work_delayed{queue="general"} 1.0',
        'runlane_work_running{queue="general"} 10.0',
        'runlane_work_aged{queue="general"} 0.0',
    }


async def test_api_role_can_write_only_in_its_own_workspace(
    queue: QueueHarness, pool: Pool, api_pool: Pool
) -> None:
    other = await another_workspace(pool)
    failed = await failed_item(queue)
    await queue.archive()

    async with workspace_transaction(api_pool, queue.workspace_id) as conn:
        (created,) = await enqueue(conn, queue.workspace_id, [item(key="k")])
        await retry_item(conn, queue.workspace_id, failed, OPERATOR)
        await cancel_items(conn, queue.workspace_id, ItemSelector(ids=(created.id,)), OPERATOR)
    with pytest.raises(Exception, match="row-level security"):
        async with workspace_transaction(api_pool, queue.workspace_id) as conn:
            await enqueue(conn, other.workspace_id, [item()])

    assert await queue.status(created.id, failed) == ["cancelled", "runnable"]
