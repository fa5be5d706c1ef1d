"""Concurrency and rate limits in the claim statement."""

from collections import Counter
from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.work.claims import claim_items, time_until_due
from runlane.work.limits import build_rules
from runlane.work.model import ClaimedItem, WorkClaimRequest
from runlane_sdk import (
    Payload,
    WorkKind,
)
from tests.support.work.work_queue_harness import (
    KIND,
    LEASES,
    OTHER_KIND,
    QueueHarness,
    another_workspace,
    item,
)

pytestmark = pytest.mark.integration


def request(**limit: Any) -> WorkClaimRequest:
    return WorkClaimRequest(
        "w1", {"general": 5}, LEASES, limits=build_rules([WorkKind(name=KIND, payload=Payload, **limit)])
    )


async def claim_all(pool: Pool, **limit: Any) -> list[ClaimedItem]:
    async with pool.acquire() as conn, conn.transaction():
        claimed = await claim_items(conn, request(**limit))
    return claimed and claimed + await claim_all(pool, **limit)


@pytest.mark.parametrize(
    "limit", [{"concurrency": 2}, {"rate": "2/hour"}, {"concurrency": 3, "rate": "2/minute"}]
)
async def test_full_key_holds_up_no_other_key_kind_or_workspace(
    pool: Pool, workspace_id: UUID, limit: dict[str, object]
) -> None:
    await QueueHarness(pool, workspace_id).add(
        *[item("busy", limit_key="1")] * 100, item("key", limit_key="2"), *[item("kind", kind=OTHER_KIND)] * 3
    )
    await (await another_workspace(pool)).add(*[item("workspace", limit_key="1")] * 3)

    claimed = await claim_all(pool, **limit)

    assert Counter(each.payload["n"] for each in claimed) == {"busy": 2, "key": 1, "kind": 3, "workspace": 2}
    async with pool.acquire() as conn:
        due = await time_until_due(
            conn, "w1", "general", [KIND], horizon=timedelta(1), rules=request(**limit).limits
        )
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


async def test_concurrent_claim_skips_only_the_limited_kind(pool: Pool, workspace_id: UUID) -> None:
    queue = QueueHarness(pool, workspace_id)
    await queue.add(item())
    async with pool.acquire() as conn, conn.transaction():
        assert await claim_items(conn, request(concurrency=1))
        await queue.add(item(priority=9), item(kind=OTHER_KIND))
        assert [each.kind for each in await claim_all(pool, concurrency=1)] == [OTHER_KIND]
