"""Claim order, lease recovery and quarantine."""

import asyncio
from collections import Counter
from datetime import timedelta
from uuid import UUID

import pytest

from runlane.db.connection import Pool, encode_json
from runlane.work.model import ReportOutcome, WorkClaimRequest, queue_key
from runlane.work.states import GRACE, QUARANTINED
from runlane_sdk.kinds import DEFAULT_LEASE
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import (
    KIND,
    LEASES,
    OTHER_KIND,
    QueueHarness,
    another_workspace,
    claimed_ids,
    item,
)

pytestmark = pytest.mark.integration


@pytest.fixture
def queue(pool: Pool, workspace_id: UUID) -> QueueHarness:
    return QueueHarness(pool, workspace_id)


async def test_claim_returns_the_items_fields_and_sets_its_lease(queue: QueueHarness) -> None:
    (added,) = await queue.enqueue(item(7, key="k", label="doc/1", provenance={"by": "test"}))

    (claimed,) = await queue.claim(5, worker="host/1")

    assert (claimed.ref.id, claimed.ref.workspace_id) == (added.id, queue.workspace_id)
    assert (claimed.kind, claimed.queue, claimed.priority) == (KIND, "general", 5)
    assert (claimed.payload, claimed.provenance) == ({"n": 7}, {"by": "test"})
    assert (claimed.key, claimed.label, claimed.progress) == ("k", "doc/1", None)
    assert (claimed.attempt, claimed.failures, claimed.epoch) == (1, 0, 0)
    row = await queue.row(added.id)
    assert (row["status"], row["worker"], row["lease_token"]) == ("running", "host/1", claimed.ref.token)
    assert await queue.claim(5) == []


async def test_items_are_claimed_by_priority_then_age(queue: QueueHarness) -> None:
    old, young, urgent, idle = await queue.add(item(1), item(2), item(3, priority=10), item(4, priority=-1))

    assert claimed_ids(await queue.claim(10)) == [urgent, old, young, idle]


async def test_backlog_of_one_workspace_does_not_starve_another(queue: QueueHarness, pool: Pool) -> None:
    other = await another_workspace(pool)
    own_items = await queue.add(*(item(n) for n in range(50)))
    other_items = await other.add(*(item(n) for n in range(3)))

    first = claimed_ids(await queue.claim(4))
    second = claimed_ids(await queue.claim(4))

    assert sorted(first) == sorted([*own_items[:2], *other_items[:2]])
    assert sorted(second) == sorted([*own_items[2:5], other_items[2]])


async def test_workspace_with_fewer_running_items_goes_first(queue: QueueHarness, pool: Pool) -> None:
    other = await another_workspace(pool)
    await queue.add(item(), item())
    await queue.claim(2)
    own_items = await queue.add(*(item(n) for n in range(3)))
    other_items = await other.add(*(item(n) for n in range(3)))

    assert claimed_ids(await queue.claim(3)) == [other_items[0], other_items[1], own_items[0]]


@pytest.mark.parametrize("name", ["general", "extraction"])
@pytest.mark.parametrize("other_name", ["general", "extraction"])
async def test_priority_orders_only_the_items_of_one_workspace(
    queue: QueueHarness, pool: Pool, name: str, other_name: str
) -> None:
    other = await another_workspace(pool)
    urgent = await queue.add(*(item(priority=1_000 - n, queue=name) for n in range(200)))
    await queue.claim(2)
    low, high = await other.add(
        item(priority=-1_000, queue=other_name), item(priority=10, kind=OTHER_KIND, queue=other_name)
    )

    assert claimed_ids(await queue.claim(3)) == [high, low, urgent[2]]


async def test_backlog_of_one_queue_does_not_starve_another(queue: QueueHarness) -> None:
    backlog = await queue.add(*(item(n, priority=1_000) for n in range(50)))
    await queue.claim(2)
    late = await queue.add(*(item(n, priority=-1_000, queue="extraction") for n in range(4)))

    assert claimed_ids(await queue.claim(1)) == [late[0]]
    assert claimed_ids(await queue.claim(4)) == [late[1], backlog[2], late[2], backlog[3]]


async def test_priority_orders_each_queue_while_queues_take_turns(queue: QueueHarness) -> None:
    low, high = await queue.add(item(priority=8), item(priority=9))
    other_low, other_high = await queue.add(*(item(priority=n, queue="extraction") for n in (1, 2)))

    assert claimed_ids(await queue.claim(4)) == [high, other_high, low, other_low]


@pytest.mark.parametrize(
    ("served", "expected"),
    [
        ([], "general"),
        (["general"], "extraction"),
        (["general", "extraction"], "general"),
        (["extraction", "general"], "extraction"),
    ],
)
async def test_tie_goes_to_the_queue_that_was_served_least_recently(
    queue: QueueHarness, served: list[str], expected: str
) -> None:
    await queue.add(item(), item(priority=9, queue="extraction"))
    recent = [queue_key(queue.workspace_id, name) for name in served]

    (claimed,) = await queue.claim(1, recent_queues=recent)

    assert claimed.queue == expected


async def test_more_queues_give_a_workspace_no_more_slots(queue: QueueHarness, pool: Pool) -> None:
    other = await another_workspace(pool)
    own_items = await queue.add(item(), item(queue="extraction"), item(), item(queue="extraction"))
    other_items = await other.add(item(), item(), item())

    assert claimed_ids(await queue.claim(4)) == [own_items[0], other_items[0], own_items[1], other_items[1]]


@pytest.mark.parametrize("rival", ["queue", "workspace"])
async def test_running_items_of_other_kinds_cost_no_turn(queue: QueueHarness, pool: Pool, rival: str) -> None:
    await queue.add(*(item(n, kind=OTHER_KIND) for n in range(10)))
    await queue.claim(10)
    (own,) = await queue.add(item())
    other = queue if rival == "queue" else await another_workspace(pool)
    backlog = await other.add(*(item(n, queue="extraction") for n in range(5)))
    request = WorkClaimRequest("w", {"general": 2}, {KIND: DEFAULT_LEASE})

    async with pool.acquire() as conn, conn.transaction():
        assert claimed_ids(await claim_items(conn, request)) == [own, backlog[0]]


async def test_general_capacity_accepts_items_of_any_queue(queue: QueueHarness) -> None:
    general = await queue.add(*(item(n, priority=10) for n in range(3)))
    extraction = await queue.add(*(item(n, kind=OTHER_KIND, queue="extraction") for n in range(5)))

    claimed = claimed_ids(await queue.claim(2, extraction=2))
    rest = claimed_ids(await queue.claim(4))

    assert claimed == [*extraction[:2], *general[:2]]
    assert rest == [general[2], *extraction[2:]]


async def test_nothing_is_claimed_without_capacity_for_its_queue(queue: QueueHarness) -> None:
    await queue.add(item())

    assert await queue.claim(0, extraction=5) == []
    assert await queue.claim(-1) == []
    assert await queue.claim(0) == []


async def test_worker_claims_only_kinds_it_can_handle(queue: QueueHarness) -> None:
    _, other = await queue.add(item(priority=9), item(kind=OTHER_KIND))
    request = WorkClaimRequest("w", {"general": 5}, {OTHER_KIND: timedelta(seconds=900)})

    async with queue.pool.acquire() as conn, conn.transaction():
        (claimed,) = await claim_items(conn, request)
        now = await conn.fetchval("SELECT clock_timestamp()")

    assert claimed.ref.id == other
    assert timedelta(seconds=890) < claimed.lease_expires_at - now <= timedelta(seconds=900)


async def test_concurrent_workers_claim_each_item_exactly_once(queue: QueueHarness) -> None:
    ids = await queue.add(*(item(n, priority=n % 3) for n in range(200)))

    async def drain(worker: str) -> list[UUID]:
        found: list[UUID] = []
        while claimed := await queue.claim(7, worker):
            found += claimed_ids(claimed)
        return found

    found = await asyncio.gather(*(drain(f"w{n}") for n in range(6)))

    assert sorted(item_id for part in found for item_id in part) == sorted(ids)
    assert max(Counter(item_id for part in found for item_id in part).values()) == 1


async def test_claim_skips_locked_items(queue: QueueHarness) -> None:
    first, second = await queue.add(item(1), item(2))

    async with queue.pool.acquire() as conn, conn.transaction():
        await conn.execute("SELECT FROM work_items WHERE id = $1 FOR UPDATE", first)
        assert claimed_ids(await queue.claim(1)) == [second]

    assert claimed_ids(await queue.claim(1)) == [first]


async def test_expired_lease_is_recovered_only_after_the_grace_period(queue: QueueHarness) -> None:
    (added,) = await queue.add(item())
    await queue.claim_one("dead")
    await queue.expire_leases(GRACE - timedelta(seconds=5))
    assert await queue.claim(1, "w2") == []

    await queue.expire_leases(timedelta(seconds=10) - DEFAULT_LEASE)
    (claimed,) = await queue.claim(1, "w2")

    assert (claimed.ref.id, claimed.attempt, claimed.failures) == (added, 2, 0)
    assert await queue.outcomes(added) == ["expired", None]
    assert await queue.events(added) == ["released"]


async def test_item_lost_by_three_workers_in_a_row_is_quarantined(queue: QueueHarness, pool: Pool) -> None:
    poison, waiting = await queue.add(item(priority=9), item(after=(0,)))
    for incarnation in range(3):
        assert claimed_ids(await queue.claim(1, f"life {incarnation}")) == [poison]
        await queue.expire_leases()

    assert await queue.claim(1) == []

    row = await queue.row(poison)
    assert (row["status"], row["reason"], row["failures"]) == ("failed", QUARANTINED, 0)
    assert await queue.outcomes(poison) == ["expired"] * 3
    assert await queue.events(poison) == ["released", "released", "failed"]
    assert await queue.status(waiting) == ["pending"]
    letter = await pool.fetchrow("SELECT reason, attempt, error FROM work_dead_letters")
    assert letter is not None
    assert tuple(letter)[:2] == (QUARANTINED, 3)
    assert letter["error"] == await pool.fetchval(
        "SELECT last_error FROM work_item_details WHERE item_id = $1", poison
    )


async def test_items_running_beside_a_poison_item_are_not_quarantined(queue: QueueHarness) -> None:
    added = await queue.add(item(), item("poison"), item())

    for incarnation in range(6):
        claimed = await queue.claim(2, f"life {incarnation}") + await queue.claim(2, f"life {incarnation}")
        if added[1] in claimed_ids(claimed):
            await queue.expire_leases()
        else:
            await queue.complete(*(claim.ref for claim in claimed))

    assert await queue.status(*added) == ["done", "failed", "done"]


async def test_quarantine_counts_distinct_workers(queue: QueueHarness) -> None:
    (added,) = await queue.add(item())
    for worker in ("a", "a", "b", "b"):
        await queue.claim_one(worker)
        await queue.expire_leases()
    assert (await queue.claim(1, "b"))[0].attempt == 5

    await queue.expire_leases()
    assert (await queue.claim(1, "c"))[0].attempt == 6
    await queue.expire_leases()

    assert await queue.claim(1, "d") == []
    assert await queue.status(added) == ["failed"]


async def test_release_resets_the_loss_count(queue: QueueHarness) -> None:
    (added,) = await queue.add(item())
    for worker in ("a", "b"):
        await queue.claim_one(worker)
        await queue.expire_leases()
    await queue.release(await queue.claim_one("c"))
    for worker in ("d", "e"):
        await queue.claim_one(worker)
        await queue.expire_leases()

    ref = await queue.claim_one("f")

    assert ref.id == added
    assert (await queue.complete(ref))[0].outcome is ReportOutcome.DONE


async def test_expired_leases_are_recovered_in_chunks(
    queue: QueueHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.work.expired_leases.MAX_RECOVERED", 4)
    await queue.add(*(item(n) for n in range(10)))
    await queue.claim(10, "dead")
    await queue.expire_leases()

    assert [len(await queue.claim(10, "w2")) for _ in range(4)] == [4, 4, 2, 0]


async def test_claimed_payload_is_unchanged(queue: QueueHarness) -> None:
    payload = {"a": [1, None, "ä\u2028"], "b": {"c": 1.5, "": True}}
    await queue.add(item(payload=encode_json(payload)))

    (claimed,) = await queue.claim(1)

    assert claimed.payload == payload
    assert LEASES[claimed.kind] == DEFAULT_LEASE
