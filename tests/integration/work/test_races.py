"""Concurrent producers, workers and operators never lose, duplicate or strand an item.

The work queue invariants (I10) are also checked after each test.
"""

import asyncio
import random
from collections import Counter
from datetime import timedelta
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.events.catalog import EVENT_CATALOG
from runlane.work.claims import claim_items
from runlane.work.model import ClaimRef, ReportOutcome, WorkClaimRequest
from runlane.work.states import LEASE
from tests.support.work.work_model import ModelItem
from tests.support.work.work_overlaps import overlap, words_about
from tests.support.work.work_queue_harness import KIND, Queue, item

pytestmark = pytest.mark.integration

PRODUCERS, WORKERS, ROUNDS = 3, 4, 100


class Storm:
    """Seeded random producers, workers and an operator acting on one queue."""

    def __init__(self, queue: Queue) -> None:
        self.queue = queue
        self.ids: list[UUID] = []
        self.done: Counter[UUID] = Counter()
        self.are_producing = PRODUCERS

    async def produce(self, seed: int) -> None:
        """Enqueue items that depend on each other and on random existing items."""
        choose = random.Random(seed)
        for n in range(ROUNDS):
            after = tuple(choose.sample(self.ids, min(len(self.ids), choose.randrange(4))))
            key = f"{choose.randrange(40)}"  # shared with the other producers
            added = await self.queue.add(item(n, after=after), item(key, key=key), item(after=(0, 1)))
            self.ids += [each for each in added if each not in self.ids]
        self.are_producing -= 1

    async def work(self, seed: int) -> None:
        """Process items until none is left, sometimes failing, releasing or abandoning them."""
        choose = random.Random(seed)
        while True:
            lease = timedelta(0) if choose.random() < 0.2 else LEASE
            held = await self.take(f"{seed}/{choose.random()}", lease)
            if not held and not self.are_producing and not await self.is_work_left():
                return
            if lease:
                await self.settle(held, choose)

    async def take(self, worker: str, lease: timedelta) -> list[ClaimRef]:
        async with self.queue.pool.acquire() as conn, conn.transaction():
            return [
                each.ref
                for each in await claim_items(conn, WorkClaimRequest(worker, {"general": 5}, {KIND: lease}))
            ]

    async def settle(self, held: list[ClaimRef], choose: random.Random) -> None:
        fate = choose.random()
        if fate < 0.1:
            await self.queue.release(*held)
        elif fate < 0.2:
            await self.queue.fail(*held, transient=choose.random() < 0.9)
        else:
            await asyncio.gather(self.finish(held[::2]), self.finish(held[1::2]))

    async def finish(self, held: list[ClaimRef]) -> None:
        """Report success twice, as a worker does after a lost response."""
        for _ in range(2):
            verdicts = await self.queue.complete(*held)
        self.done.update(each.id for each in verdicts if each.outcome is not ReportOutcome.REJECTED)

    async def is_work_left(self) -> bool:
        found: bool = await self.queue.pool.fetchval(
            "SELECT EXISTS (SELECT FROM work_items WHERE status IN ('runnable', 'running'))"
        )
        return found

    async def meddle(self) -> None:
        """Cancel, retry and archive items while the producers are running."""
        choose = random.Random(99)
        while self.are_producing:
            if self.ids and choose.random() < 0.3:
                await self.queue.cancel(choose.choice(self.ids))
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
    monkeypatch.setattr("runlane.work.claims.GRACE", timedelta(0))
    storm = Storm(Queue(pool, workspace_id))

    await asyncio.gather(
        *(storm.produce(seed) for seed in range(PRODUCERS)),
        *(storm.work(seed) for seed in range(10, 10 + WORKERS)),
        storm.meddle(),
    )

    rows = await pool.fetch("SELECT id, status FROM work_items")
    done = {row["id"] for row in rows if row["status"] == "done"}
    assert {row["status"] for row in rows} <= {"done", "failed", "cancelled", "pending"}
    events = await pool.fetch(
        "SELECT (data->>'item_id')::uuid FROM outbox WHERE type = $1", EVENT_CATALOG.work_item.done.name
    )
    assert done
    assert storm.done == Counter(done)
    assert Counter(row[0] for row in events) == Counter(done)
    assert await _stuck(pool) == 0


async def test_cancel_that_waited_for_a_claim_leaves_no_attempt_open(pool: Pool, workspace_id: UUID) -> None:
    queue = Queue(pool, workspace_id)
    (added,) = await queue.add(item())
    words = words_about(ModelItem(added, workspace_id, item(), set()), "w1")

    await overlap(pool, words["claim"], words["cancel"])

    assert await queue.outcomes(added) == ["cancelled"]


async def _stuck(pool: Pool) -> int:
    """Count pending items that have no failed, cancelled or pending dependency."""
    found: int = await pool.fetchval(
        """SELECT count(*) FROM work_items w WHERE w.status = 'pending' AND NOT EXISTS (
             SELECT FROM work_item_edges e JOIN work_items d ON d.id = e.dep_id
             WHERE e.item_id = w.id AND d.status IN ('failed', 'cancelled', 'pending'))"""
    )
    return found
