"""Enqueuing: dependencies, idempotency keys and races with completion."""

import asyncio
from collections.abc import Sequence
from datetime import timedelta
from uuid import UUID, uuid4

import pytest

from runlane.core import names
from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.work.completion import complete_items
from runlane.work.enqueue import enqueue
from runlane.work.model import AttemptSuccess, NewItem
from runlane.work.states import WorkStatus
from runlane_sdk.effects import MAX_KEY_LENGTH
from tests.support.waiting import until
from tests.support.work.work_queue_harness import QueueHarness, another_workspace, claimed_ids, item

pytestmark = pytest.mark.integration


@pytest.fixture
def queue(pool: Pool, workspace_id: UUID) -> QueueHarness:
    return QueueHarness(pool, workspace_id)


async def enqueue_error(queue: QueueHarness, *items: NewItem) -> Invalid:
    with pytest.raises(Invalid) as raised:
        await queue.enqueue(*items)
    return raised.value


async def count(pool: Pool) -> int:
    found: int = await pool.fetchval("SELECT count(*) FROM work_items")
    return found


async def test_item_can_depend_on_a_later_item_in_the_batch(queue: QueueHarness) -> None:
    last, middle, first = await queue.add(
        item("last", after=(1, 2)), item("middle", after=(2,)), item("first")
    )

    assert await queue.status(last, middle, first) == ["pending", "pending", "runnable"]
    assert first < middle < last
    assert (await queue.row(last))["open_deps"] == 2


async def test_only_done_dependencies_count_as_satisfied(
    queue: QueueHarness,
) -> None:
    good, bad = await queue.add(item("good"), item("bad"))
    for held in (claim.ref for claim in await queue.claim(2)):
        await (queue.complete(held) if held.id == good else queue.fail(held))

    after_good, after_bad, after_both = await queue.add(
        item(1, after=(good,)), item(2, after=(bad,)), item(3, after=(good, bad))
    )

    assert await queue.status(after_good, after_bad, after_both) == ["runnable", "pending", "pending"]
    assert (await queue.row(after_both))["open_deps"] == 1


@pytest.mark.parametrize(
    ("after", "code"),
    [
        (((1,), (2,), (0,)), "work.cycle"),
        (((0,), (), ()), "work.dependency"),
        (((1, 1), (), ()), "work.dependency"),
        (((3,), (), ()), "work.dependency"),
        (((-1,), (), ()), "work.dependency"),
        (((uuid4(),), (), ()), "work.dependency_unknown"),
    ],
    ids=["cycle", "itself", "twice", "index too high", "negative index", "no such item"],
)
async def test_invalid_dependency_rejects_the_whole_batch(
    queue: QueueHarness, pool: Pool, after: Sequence[tuple[int | UUID, ...]], code: str
) -> None:
    error = await enqueue_error(queue, *(item(n, after=entry) for n, entry in enumerate(after)))

    assert error.code == code
    assert error.fields
    assert await count(pool) == 0


async def test_dependency_in_another_workspace_is_rejected(queue: QueueHarness, pool: Pool) -> None:
    other = await another_workspace(pool)
    (other_item,) = await other.add(item())

    error = await enqueue_error(queue, item(after=(other_item,)))

    assert error.code == "work.dependency_unknown"
    assert error.fields == {"after": str(other_item)}


async def test_same_key_and_body_returns_the_item_even_after_archiving(
    queue: QueueHarness, pool: Pool
) -> None:
    (first,) = await queue.enqueue(item(1, key="k"))
    await queue.complete(await queue.claim_one())
    await queue.archive()

    (again,) = await queue.enqueue(item(1, key="k"))

    assert (first.is_new, again.is_new) == (True, False)
    assert (again.id, again.status) == (first.id, WorkStatus.DONE)
    assert await count(pool) == 1


@pytest.mark.parametrize(
    "change", [{"payload": '{"n": 2}'}, {"priority": 6}, {"label": "s"}, {"delay": timedelta(seconds=1)}]
)
async def test_same_key_with_a_different_body_is_rejected(
    queue: QueueHarness, change: dict[str, object]
) -> None:
    await queue.add(item(1, key="k"))

    error = await enqueue_error(queue, item("another"), item(1, key="k", **change))

    assert (error.code, error.status) == ("idempotency.body_mismatch", 422)
    assert (
        await enqueue_error(queue, item(1, key="x"), item(2, key="x"))
    ).code == "idempotency.body_mismatch"


async def test_keys_are_scoped_to_their_workspace(queue: QueueHarness, pool: Pool) -> None:
    other = await another_workspace(pool)
    (own_item,) = await queue.enqueue(item(1, key="k"))
    (other_item,) = await other.enqueue(item(2, key="k"))

    assert own_item.id != other_item.id
    assert other_item.is_new


async def test_dependency_that_is_repeated_through_its_key_is_rejected(queue: QueueHarness) -> None:
    (stored,) = await queue.add(item(1, key="k"))

    for after in ((0, 1), (stored, 0)):
        error = await enqueue_error(queue, item(1, key="k"), item(1, key="k"), item("w", after=after))

        assert "listed twice" in error.detail


async def test_duplicate_key_in_a_batch_is_one_item(queue: QueueHarness, pool: Pool) -> None:
    first, second, waiting = await queue.enqueue(item(1, key="k"), item(1, key="k"), item("w", after=(1,)))

    assert first.id == second.id
    assert (first.is_new, second.is_new) == (True, False)
    assert (await queue.row(waiting.id))["open_deps"] == 1
    assert await count(pool) == 2


async def test_dependency_on_an_existing_key_uses_its_current_status(queue: QueueHarness) -> None:
    await queue.add(item(1, key="k"))
    await queue.complete(await queue.claim_one())

    _, waiting = await queue.enqueue(item(1, key="k"), item("w", after=(0,)))

    assert waiting.status is WorkStatus.RUNNABLE


async def test_concurrent_batches_with_the_same_keys_create_each_item_once(queue: QueueHarness) -> None:
    """The second batch reaches keys that the first has inserted but not committed."""
    keys = [item(n, key=f"k{n}") for n in range(20)]

    async with queue.pool.acquire() as conn:
        transaction = conn.transaction()
        await transaction.start()
        first = await enqueue(conn, queue.workspace_id, keys)
        waiting = asyncio.create_task(queue.enqueue(item("other"), *reversed(keys)))
        await until(lambda: _is_blocked(queue.pool))
        await transaction.commit()

    other, *second = await waiting
    assert other.is_new
    assert [entry.id for entry in reversed(second)] == [entry.id for entry in first]
    assert await count(queue.pool) == 21


async def _is_blocked(pool: Pool) -> bool:
    found: bool = await pool.fetchval(
        "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query ~ 'work_item'"
        " AND datname = current_database())"
    )
    return found


async def test_enqueue_sees_a_concurrently_completed_dependency(queue: QueueHarness) -> None:
    """The completion locks the dependency first, and the enqueue waits for its commit."""
    (dependency,) = await queue.add(item())
    held = await queue.claim_one()

    async with queue.pool.acquire() as conn:
        transaction = conn.transaction()
        await transaction.start()
        await conn.execute("UPDATE work_items SET priority = priority WHERE id = $1", dependency)
        adding = asyncio.create_task(queue.add(item(after=(dependency,))))
        await until(lambda: _is_blocked(queue.pool))
        await complete_items(conn, [AttemptSuccess(held)])
        await transaction.commit()

    (added,) = await adding
    assert await queue.status(added) == ["runnable"]


async def test_completion_unblocks_a_concurrently_enqueued_dependent(queue: QueueHarness) -> None:
    """The enqueue locks the dependency first, and the completion waits for its commit."""
    (dependency,) = await queue.add(item())
    held = await queue.claim_one()

    async with queue.pool.acquire() as conn:
        transaction = conn.transaction()
        await transaction.start()
        (added,) = await enqueue(conn, queue.workspace_id, [item(after=(dependency,))])
        completing = asyncio.create_task(queue.complete(held))
        await until(lambda: _is_blocked(queue.pool))
        await transaction.commit()

    await completing
    assert added.status is WorkStatus.PENDING
    assert await queue.status(added.id) == ["runnable"]


async def test_enqueue_does_not_deadlock_with_completion(queue: QueueHarness) -> None:
    """The enqueue holds a dependent of one completing item, then locks another completing item."""
    _, dependent = await queue.add(item("first"), item("dependent", after=(0,)))
    (last,) = await queue.add(item("last"))
    held = [claim.ref for claim in await queue.claim(2)]

    async with queue.pool.acquire() as conn:
        transaction = conn.transaction()
        await transaction.start()
        await conn.execute("SELECT FROM work_items WHERE id = $1 FOR SHARE", dependent)
        completing = asyncio.create_task(queue.complete(*held))
        await until(lambda: _is_blocked(queue.pool))
        (added,) = await enqueue(conn, queue.workspace_id, [item(after=(dependent, last))])
        await transaction.commit()

    await completing
    assert await queue.status(dependent, added.id) == ["runnable", "pending"]
    assert (await queue.row(added.id))["open_deps"] == 1


async def test_ids_are_uuidv7s_that_ascend_within_and_between_batches(queue: QueueHarness) -> None:
    async with queue.pool.acquire() as conn, conn.transaction():
        ids = [r.id for _ in range(20) for r in await enqueue(conn, queue.workspace_id, [item()] * 50)]

    assert ids == sorted(set(ids))
    assert {UUID(str(item_id)).version for item_id in ids} == {7}  # None if the variant bits are wrong.


async def test_items_of_a_batch_are_claimed_in_batch_order(queue: QueueHarness) -> None:
    ids = await queue.add(*(item(n, key=f"k{(n * 7) % 20}" if n % 3 else None) for n in range(20)))

    assert claimed_ids(await queue.claim(20)) == ids


async def test_delayed_item_is_claimed_only_when_due(queue: QueueHarness) -> None:
    later, now = await queue.add(item("later", delay=timedelta(hours=1)), item("now"))

    assert claimed_ids(await queue.claim(5)) == [now]
    await queue.make_due()
    assert claimed_ids(await queue.claim(5)) == [later]


@pytest.mark.parametrize(
    "change",
    [{"key": "x" * (MAX_KEY_LENGTH + 1)}, {"key": ""}, {"key": "a\0b"}, {"label": "\ud800"}, {"label": ""}],
    ids=["long", "empty", "NUL", "half a pair", "no label"],
)
async def test_invalid_key_or_label_is_rejected(queue: QueueHarness, change: dict[str, object]) -> None:
    assert (await enqueue_error(queue, item(**change))).code == "work.item"


async def test_oversized_batch_is_rejected(queue: QueueHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runlane.work.enqueue.MAX_ITEMS", 3)

    assert (await enqueue_error(queue, *(item(n) for n in range(4)))).code == "work.too_many"
    assert await queue.enqueue() == []


async def test_large_batch_uses_few_statements(queue: QueueHarness) -> None:
    items = [item(n, key=f"k{n}", after=(n - 1,) if n % 10 else ()) for n in range(3_000)]
    statements: list[object] = []

    async with queue.pool.acquire() as conn, conn.transaction():
        conn.add_query_logger(statements.append)
        enqueued = await enqueue(conn, queue.workspace_id, items)
        conn.remove_query_logger(statements.append)

    assert len(enqueued) == 3_000
    assert len(statements) < 15
    assert sum(entry.status is WorkStatus.RUNNABLE for entry in enqueued) == 300


async def test_workers_are_not_notified_of_pending_items(queue: QueueHarness) -> None:
    (first,) = await queue.add(item())
    woken: list[str] = []

    async with queue.pool.acquire() as listener:
        await listener.add_listener(names.WORK_CHANNEL, lambda *args: woken.append(args[3]))
        await queue.add(item(after=(first,)))
        await listener.execute("SELECT pg_notify($1, 'last')", names.WORK_CHANNEL)
        await until(lambda: "last" in woken)
        await listener.reset(timeout=10)

    assert woken == ["last"]


async def test_workers_are_notified_when_an_item_becomes_runnable(queue: QueueHarness) -> None:
    woken: list[str] = []

    async with queue.pool.acquire() as listener:
        await listener.add_listener(names.WORK_CHANNEL, lambda *args: woken.append(args[2]))
        (first, _) = await queue.add(item(), item(after=(0,)))
        await until(lambda: len(woken) == 1)
        await queue.complete(await queue.claim_one())
        await until(lambda: len(woken) == 2)
        await listener.reset(timeout=10)

    assert await queue.status(first) == ["done"]
