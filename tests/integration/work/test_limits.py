"""Concurrency and rate limits in the claim statement."""

import json
from collections import Counter
from datetime import timedelta
from typing import Any
from uuid import UUID, uuid4

import pytest

from runlane.db.connection import Pool, open_pool
from runlane.work.applications import register_kinds
from runlane.work.limits import build_rules
from runlane.work.model import ClaimedItem, WorkClaimRequest, build_item
from runlane.work.registry import load_kinds
from runlane_sdk import (
    Limit,
    Payload,
    WorkKind,
)
from tests.support.databases import Database
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import (
    KIND,
    LEASES,
    OTHER_KIND,
    QueueHarness,
    another_workspace,
    claimed_ids,
    item,
    time_until_due,
)

pytestmark = pytest.mark.integration


class Entry(Payload):
    n: Any


ORDERED: dict[str, Any] = {"ordered": True, "per": "n"}


def request(name: str = KIND, **limit: Any) -> WorkClaimRequest:
    """Build a request for both kinds, or only for one that has shared limits."""
    leases = {name: LEASES[name]} if "limits" in limit else LEASES
    rules = build_rules([WorkKind(name=name, payload=Entry, **limit)])
    return WorkClaimRequest("w1", {"general": 5}, leases, limits=rules)


async def claim_all(pool: Pool, **limit: Any) -> list[ClaimedItem]:
    async with pool.acquire() as conn, conn.transaction():
        claimed = await claim_items(conn, request(**limit))
    return claimed and claimed + await claim_all(pool, **limit)


@pytest.mark.parametrize(
    "limit", [{"concurrency": 2}, {"rate": "2/hour"}, {"concurrency": 3, "rate": "2/minute"}]
)
async def test_full_key_holds_up_no_other_key_kind_or_workspace(
    pool: Pool, workspace_id: UUID, limit: dict[str, Any]
) -> None:
    await QueueHarness(pool, workspace_id).add(
        *[item("busy", limit_key="1")] * 100, item("key", limit_key="2"), *[item("kind", kind=OTHER_KIND)] * 3
    )
    await (await another_workspace(pool)).add(*[item("workspace", limit_key="1")] * 3)

    limit = limit | {"per": "n"}
    claimed = await claim_all(pool, **limit)

    assert Counter(each.payload["n"] for each in claimed) == {"busy": 2, "key": 1, "kind": 3, "workspace": 2}
    async with pool.acquire() as conn:
        due = await time_until_due(
            conn, "w1", "general", [KIND], horizon=timedelta(1), rules=request(**limit).limits
        )
    if "rate" in limit:  # Only time makes room.
        assert timedelta(seconds=30) < due <= timedelta(hours=1)
    else:
        assert due == timedelta(seconds=1)


async def test_capacity_returns_when_an_item_ends_or_its_worker_is_lost(
    pool: Pool, workspace_id: UUID
) -> None:
    queue = QueueHarness(pool, workspace_id)
    await queue.add(*[item()] * 6)
    first, _ = await claim_all(pool, concurrency=2)

    await queue.complete(first.ref)
    assert len(await claim_all(pool, concurrency=2)) == 1
    await queue.expire_leases()
    assert len(await claim_all(pool, concurrency=2)) == 2


async def test_rate_counts_ended_items_until_the_period_is_over(pool: Pool, workspace_id: UUID) -> None:
    queue = QueueHarness(pool, workspace_id)
    await queue.add(*[item()] * 6)
    await queue.complete(*(each.ref for each in await claim_all(pool, rate="2/hour")))

    for minutes, count in ((50, 0), (10, 2)):
        await pool.execute(
            "UPDATE work_starts SET expires_at = expires_at - $1::interval", timedelta(minutes=minutes)
        )
        assert len(await claim_all(pool, rate="2/hour")) == count
    assert await pool.fetchval("SELECT count(*) FROM work_starts") == 2


@pytest.mark.core
async def test_concurrent_claim_skips_only_the_limited_kind(pool: Pool, workspace_id: UUID) -> None:
    queue = QueueHarness(pool, workspace_id)
    await queue.add(item())
    async with pool.acquire() as conn, conn.transaction():
        assert await claim_items(conn, request(concurrency=1))
        await queue.add(item(priority=9), item(kind=OTHER_KIND))
        assert [each.kind for each in await claim_all(pool, concurrency=1)] == [OTHER_KIND]


async def test_ordered_key_waits_through_retries_and_holds_up_no_other(
    pool: Pool, workspace_id: UUID
) -> None:
    queue = QueueHarness(pool, workspace_id)
    first, second, third = await queue.add(*(item(limit_key="1", priority=n) for n in range(3)))
    (claimed,) = await claim_all(pool, **ORDERED)
    await queue.fail(claimed.ref, transient=True, delay=timedelta(hours=1))
    (other,) = await queue.add(item(limit_key="2"))

    assert (claimed.id, claimed_ids(await claim_all(pool, **ORDERED))) == (first, [other])
    async with pool.acquire() as conn:
        rules = request(**ORDERED).limits
        due = await time_until_due(conn, "w1", "general", [KIND], horizon=timedelta(1), rules=rules)
    assert due == timedelta(seconds=1)  # The other key is full. Nothing is due now.
    await queue.make_due()
    for expected, end in ((first, queue.fail), (second, queue.complete), (first, queue.complete)):
        (claimed,) = await claim_all(pool, **ORDERED)
        if expected == second:
            await queue.retry(first)
            assert await claim_all(pool, **ORDERED) == []
        assert claimed.id == expected
        await end(claimed.ref)
    assert claimed_ids(await claim_all(pool, **ORDERED)) == [third]


async def test_dependency_does_not_reorder_a_key_within_a_batch(pool: Pool, workspace_id: UUID) -> None:
    await QueueHarness(pool, workspace_id).add(
        item("dependency", kind=OTHER_KIND), item(limit_key="1", after=(0,)), item(limit_key="1")
    )

    assert [each.kind for each in await claim_all(pool, **ORDERED)] == [OTHER_KIND]


@pytest.mark.parametrize("bound", [{"concurrency": 3}, {"rate": "3/day"}])
async def test_workers_with_different_tasks_share_a_limit(
    pool: Pool, workspace_id: UUID, bound: dict[str, Any]
) -> None:
    limits = (Limit(name="vendor", **bound), Limit(name="burst", rate="9/minute"))
    queue = QueueHarness(pool, workspace_id)
    await queue.add(*[item()] * 2, *(item(kind=OTHER_KIND, limit_key=str(n)) for n in range(5)))

    async with pool.acquire() as conn, conn.transaction():
        assert len(await claim_items(conn, request(limits=limits))) == 2
        assert await claim_all(pool, name=OTHER_KIND, limits=limits) == []

    assert len(await claim_all(pool, name=OTHER_KIND, limits=limits)) == 1


@pytest.mark.parametrize("payload", [{"n": {"id": 7}}, {"n": {}}, {"n": 7}])
async def test_sql_and_python_find_the_same_nested_key(
    database: Database, pool: Pool, workspace_id: UUID, payload: dict[str, object]
) -> None:
    kind = WorkKind(
        name="sync", payload=Entry, per="n.id", limits=(Limit(name="a", rate="1/day", per_key=True),)
    )
    async with pool.acquire() as conn:
        await register_kinds(conn, [kind])
        stored = (await load_kinds(conn, uuid4()))["sync"]
    others = [json.dumps(payload), '{"n": {"id": 8}}']
    await QueueHarness(pool, workspace_id).add(*(build_item(stored, each) for each in others))
    async with await open_pool(database.owner, size=1) as owner:
        await owner.execute("SELECT runlane_enqueue($1, 'sync', $2)", str(workspace_id), payload)

    python, other, sql = await pool.fetchval("SELECT array_agg(limit_key ORDER BY id) FROM work_items")
    assert other != python == sql


async def test_number_and_its_text_are_the_same_key(pool: Pool, workspace_id: UUID) -> None:
    await QueueHarness(pool, workspace_id).add(*(item(limit_key=key) for key in ("7", '"7"', '"07"')))

    number, text, other = await pool.fetchval("SELECT array_agg(limit_key ORDER BY id) FROM work_items")
    assert number == text != other
