"""Concurrent producers, workers and operators never lose, duplicate or strand an item.

The work queue invariants (I10) are also checked after each test.
"""

import asyncio
import random
from collections import Counter
from datetime import timedelta
from uuid import UUID

import pytest

from runlane.bridge.events.catalog import EVENT_CATALOG
from runlane.db.connection import Pool
from runlane.work.model import ClaimRef, ReportOutcome, WorkClaimRequest
from runlane_sdk.kinds import DEFAULT_LEASE
from tests.support.work.single_claims import claim_items
from tests.support.work.work_model import ModelItem
from tests.support.work.work_overlaps import item_operations, overlap
from tests.support.work.work_queue_harness import KIND, QueueHarness, item

pytestmark = pytest.mark.integration

PRODUCERS, WORKERS, ROUNDS = 3, 4, 100


class ChaosRun:
    """Seeded random producers, workers and an operator acting on one queue."""

    def __init__(self, queue: QueueHarness) -> None:
        self.queue = queue
        self.ids: list[UUID] = []
        self.done: Counter[UUID] = Counter()
        self.active_producers = PRODUCERS

    async def produce(self, seed: int) -> None:
        """Enqueue items that depend on each other and on random existing items."""
        rng = random.Random(seed)
        for n in range(ROUNDS):
            after = tuple(rng.sample(self.ids, min(len(self.ids), rng.randrange(4))))
            key = f"{rng.randrange(40)}"  # shared with the other producers
            added = await self.queue.add(item(n, after=after), item(key, key=key), item(after=(0, 1)))
            self.ids += [item_id for item_id in added if item_id not in self.ids]
        self.active_producers -= 1

    async def work(self, seed: int) -> None:
        """Process items until none is left, sometimes failing, releasing or abandoning them."""
        rng = random.Random(seed)
        while True:
            lease = timedelta(0) if rng.random() < 0.2 else DEFAULT_LEASE
            refs = await self.claim(f"{seed}/{rng.random()}", lease)
            if not refs and not self.active_producers and not await self.is_work_left():
                return
            if lease:
                await self.report(refs, rng)

    async def claim(self, worker: str, lease: timedelta) -> list[ClaimRef]:
        async with self.queue.pool.acquire() as conn, conn.transaction():
            return [
                claimed.ref
                for claimed in await claim_items(
                    conn, WorkClaimRequest(worker, {"general": 5}, {KIND: lease})
                )
            ]

    async def report(self, refs: list[ClaimRef], rng: random.Random) -> None:
        roll = rng.random()
        if roll < 0.1:
            await self.queue.release(*refs)
        elif roll < 0.2:
            await self.queue.fail(*refs, transient=rng.random() < 0.9)
        else:
            await asyncio.gather(self.finish(refs[::2]), self.finish(refs[1::2]))

    async def finish(self, refs: list[ClaimRef]) -> None:
        """Report success twice, as a worker does after a lost response."""
        for _ in range(2):
            results = await self.queue.complete(*refs)
        self.done.update(result.id for result in results if result.outcome is not ReportOutcome.REJECTED)

    async def is_work_left(self) -> bool:
        found: bool = await self.queue.pool.fetchval(
            "SELECT EXISTS (SELECT FROM work_items WHERE status IN ('runnable', 'running'))"
        )
        return found

    async def administer(self) -> None:
        """Cancel, retry and archive items while the producers are running."""
        rng = random.Random(99)
        while self.active_producers:
            if self.ids and rng.random() < 0.3:
                await self.queue.cancel(rng.choice(self.ids))
            failed = await self.queue.pool.fetchval(
                "SELECT id FROM work_items WHERE status = 'failed' LIMIT 1"
            )
            if failed is not None:
                await self.queue.retry(failed)
            await self.queue.archive(limit=5)


@pytest.mark.slow
async def test_concurrent_operations_complete_each_item_exactly_once(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.work.expired_leases.GRACE", timedelta(0))
    chaos = ChaosRun(QueueHarness(pool, workspace_id))

    await asyncio.gather(
        *(chaos.produce(seed) for seed in range(PRODUCERS)),
        *(chaos.work(seed) for seed in range(10, 10 + WORKERS)),
        chaos.administer(),
    )

    rows = await pool.fetch("SELECT id, status FROM work_items")
    done = {row["id"] for row in rows if row["status"] == "done"}
    assert {row["status"] for row in rows} <= {"done", "failed", "cancelled", "pending"}
    events = await pool.fetch(
        "SELECT (data->>'item_id')::uuid FROM outbox WHERE type = $1", EVENT_CATALOG.work_item.done.name
    )
    assert done
    assert chaos.done == Counter(done)
    assert Counter(row[0] for row in events) == Counter(done)
    assert await _stuck(pool) == 0


async def test_cancel_that_waited_for_a_claim_leaves_no_attempt_open(pool: Pool, workspace_id: UUID) -> None:
    queue = QueueHarness(pool, workspace_id)
    (added,) = await queue.add(item())
    operations = item_operations(ModelItem(added, workspace_id, item(), set()), "w1")

    await overlap(pool, operations["claim"], operations["cancel"])

    assert await queue.outcomes(added) == ["cancelled"]


async def _stuck(pool: Pool) -> int:
    """Count pending items that have no failed, cancelled or pending dependency."""
    found: int = await pool.fetchval(
        """SELECT count(*) FROM work_items w WHERE w.status = 'pending' AND NOT EXISTS (
             SELECT FROM work_item_edges e JOIN work_items d ON d.id = e.dep_id
             WHERE e.item_id = w.id AND d.status IN ('failed', 'cancelled', 'pending'))"""
    )
    return found
