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
from runlane.work.effects import MAX_KEY_LENGTH
from runlane.work.enqueue import enqueue
from runlane.work.model import AttemptSuccess, NewItem
from runlane.work.states import WorkStatus
from tests.support.waiting import until
from tests.support.work.work_queue_harness import Queue, another_workspace, ids_of, item

pytestmark = pytest.mark.integration


@pytest.fixture
def queue(pool: Pool, workspace_id: UUID) -> Queue:
    return Queue(pool, workspace_id)


async def refusal(queue: Queue, *items: NewItem) -> Invalid:
    with pytest.raises(Invalid) as raised:
        await queue.enqueue(*items)
    return raised.value


async def count(pool: Pool) -> int:
    found: int = await pool.fetchval("SELECT count(*) FROM work_items")
    return found


async def test_item_can_depend_on_a_later_item_in_the_batch(queue: Queue) -> None:
    last, middle, first = await queue.add(
        item("last", after=(1, 2)), item("middle", after=(2,)), item("first")
    )

    assert await queue.status(last, middle, first) == ["pending", "pending", "runnable"]
    assert first < middle < last
    assert (await queue.row(last))["open_deps"] == 2


async def test_only_done_dependencies_count_as_satisfied(
    queue: Queue,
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
    queue: Queue, pool: Pool, after: Sequence[tuple[int | UUID, ...]], code: str
) -> None:
    refused = await refusal(queue, *(item(n, after=each) for n, each in enumerate(after)))

    assert refused.code == code
    assert refused.fields
    assert await count(pool) == 0


async def test_dependency_in_another_workspace_is_rejected(queue: Queue, pool: Pool) -> None:
    other = await another_workspace(pool)
    (theirs,) = await other.add(item())

    refused = await refusal(queue, item(after=(theirs,)))

    assert refused.code == "work.dependency_unknown"
    assert refused.fields == {"after": str(theirs)}


async def test_same_key_and_body_returns_the_item_even_after_archiving(queue: Queue, pool: Pool) -> None:
    (first,) = await queue.enqueue(item(1, key="k"))
    await queue.complete(await queue.claim_one())
    await queue.archive()

    (again,) = await queue.enqueue(item(1, key="k"))

    assert (first.is_new, again.is_new) == (True, False)
    assert (again.id, again.status) == (first.id, WorkStatus.DONE)
    assert await count(pool) == 1


@pytest.mark.parametrize(
    "change", [{"payload": '{"n": 2}'}, {"priority": 6}, {"source": "s"}, {"delay": timedelta(seconds=1)}]
)
async def test_same_key_with_a_different_body_is_rejected(queue: Queue, change: dict[str, object]) -> None:
    await queue.add(item(1, key="k"))

    refused = await refusal(queue, item("another"), item(1, key="k", **change))

    assert (refused.code, refused.status) == ("idempotency.body_mismatch", 422)
    assert (await refusal(queue, item(1, key="x"), item(2, key="x"))).code == "idempotency.body_mismatch"


async def test_keys_are_scoped_to_their_workspace(queue: Queue, pool: Pool) -> None:
    other = await another_workspace(pool)
    (ours,) = await queue.enqueue(item(1, key="k"))
    (theirs,) = await other.enqueue(item(2, key="k"))

    assert ours.id != theirs.id
    assert theirs.is_new


async def test_duplicate_key_in_a_batch_counts_as_one_dependency(queue: Queue, pool: Pool) -> None:
    first, second, waiting = await queue.enqueue(item(1, key="k"), item(1, key="k"), item("w", after=(0, 1)))

    assert first.id == second.id
    assert (first.is_new, second.is_new) == (True, False)
    assert (await queue.row(waiting.id))["open_deps"] == 1
    assert await count(pool) == 2


async def test_dependency_on_an_existing_key_uses_its_current_status(queue: Queue) -> None:
    await queue.add(item(1, key="k"))
    await queue.complete(await queue.claim_one())

    _, waiting = await queue.enqueue(item(1, key="k"), item("w", after=(0,)))

    assert waiting.status is WorkStatus.RUNNABLE


async def test_concurrent_batches_with_the_same_keys_create_each_item_once(queue: Queue) -> None:
    """The second batch reaches keys that the first has inserted but not committed."""
    keys = [item(n, key=f"k{n}") for n in range(20)]

    async with queue.pool.acquire() as conn:
        transaction = conn.transaction()
        await transaction.start()
        first = await enqueue(conn, queue.workspace_id, keys)
        waiting = asyncio.create_task(queue.enqueue(item("other"), *reversed(keys)))
        await until(lambda: _is_waited_for(queue.pool))
        await transaction.commit()

    other, *second = await waiting
    assert other.is_new
    assert [each.id for each in reversed(second)] == [each.id for each in first]
    assert await count(queue.pool) == 21


async def _is_waited_for(pool: Pool) -> bool:
    found: bool = await pool.fetchval(
        "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query ~ 'work_item'"
        " AND datname = current_database())"
    )
    return found


async def test_enqueue_sees_a_concurrently_completed_dependency(queue: Queue) -> None:
    """The completion locks the dependency first, and the enqueue waits for its commit."""
    (dependency,) = await queue.add(item())
    held = await queue.claim_one()

    async with queue.pool.acquire() as conn:
        transaction = conn.transaction()
        await transaction.start()
        await conn.execute("UPDATE work_items SET priority = priority WHERE id = $1", dependency)
        adding = asyncio.create_task(queue.add(item(after=(dependency,))))
        await until(lambda: _is_waited_for(queue.pool))
        await complete_items(conn, [AttemptSuccess(held)])
        await transaction.commit()

    (added,) = await adding
    assert await queue.status(added) == ["runnable"]


async def test_completion_unblocks_a_concurrently_enqueued_dependent(queue: Queue) -> None:
    """The enqueue locks the dependency first, and the completion waits for its commit."""
    (dependency,) = await queue.add(item())
    held = await queue.claim_one()

    async with queue.pool.acquire() as conn:
        transaction = conn.transaction()
        await transaction.start()
        (added,) = await enqueue(conn, queue.workspace_id, [item(after=(dependency,))])
        completing = asyncio.create_task(queue.complete(held))
        await until(lambda: _is_waited_for(queue.pool))
        await transaction.commit()

    await completing
    assert added.status is WorkStatus.PENDING
    assert await queue.status(added.id) == ["runnable"]


async def test_enqueue_does_not_deadlock_with_completion(queue: Queue) -> None:
    """The enqueue holds a dependent of one completing item, then locks another completing item."""
    _, dependent = await queue.add(item("first"), item("dependent", after=(0,)))
    (last,) = await queue.add(item("last"))
    held = [claim.ref for claim in await queue.claim(2)]

    async with queue.pool.acquire() as conn:
        transaction = conn.transaction()
        await transaction.start()
        await conn.execute("SELECT FROM work_items WHERE id = $1 FOR SHARE", dependent)
        completing = asyncio.create_task(queue.complete(*held))
        await until(lambda: _is_waited_for(queue.pool))
        (added,) = await enqueue(conn, queue.workspace_id, [item(after=(dependent, last))])
        await transaction.commit()

    await completing
    assert await queue.status(dependent, added.id) == ["runnable", "pending"]
    assert (await queue.row(added.id))["open_deps"] == 1


async def test_items_of_a_batch_are_claimed_in_batch_order(queue: Queue) -> None:
    ids = await queue.add(*(item(n, key=f"k{(n * 7) % 20}" if n % 3 else None) for n in range(20)))

    assert ids_of(await queue.claim(20)) == ids


async def test_delayed_item_is_claimed_only_when_due(queue: Queue) -> None:
    later, now = await queue.add(item("later", delay=timedelta(hours=1)), item("now"))

    assert ids_of(await queue.claim(5)) == [now]
    await queue.make_due()
    assert ids_of(await queue.claim(5)) == [later]


@pytest.mark.parametrize(
    "change",
    [{"key": "x" * (MAX_KEY_LENGTH + 1)}, {"key": ""}, {"key": "a\0b"}, {"source": "\ud800"}, {"source": ""}],
    ids=["long", "empty", "NUL", "half a pair", "no source"],
)
async def test_invalid_key_or_source_is_rejected(queue: Queue, change: dict[str, object]) -> None:
    assert (await refusal(queue, item(**change))).code == "work.item"


async def test_oversized_batch_is_rejected(queue: Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runlane.work.enqueue.MAX_ITEMS", 3)

    assert (await refusal(queue, *(item(n) for n in range(4)))).code == "work.too_many"
    assert await queue.enqueue() == []


async def test_large_batch_uses_few_statements(queue: Queue) -> None:
    items = [item(n, key=f"k{n}", after=(n - 1,) if n % 10 else ()) for n in range(3_000)]
    statements: list[object] = []

    async with queue.pool.acquire() as conn, conn.transaction():
        conn.add_query_logger(statements.append)
        enqueued = await enqueue(conn, queue.workspace_id, items)
        conn.remove_query_logger(statements.append)

    assert len(enqueued) == 3_000
    assert len(statements) < 15
    assert sum(each.status is WorkStatus.RUNNABLE for each in enqueued) == 300


async def test_workers_are_notified_when_an_item_becomes_runnable(queue: Queue) -> None:
    woken: list[str] = []

    async with queue.pool.acquire() as listener:
        await listener.add_listener(names.WORK_CHANNEL, lambda *heard: woken.append(heard[2]))
        (first, _) = await queue.add(item(), item(after=(0,)))
        await until(lambda: len(woken) == 1)
        await queue.complete(await queue.claim_one())
        await until(lambda: len(woken) == 2)
        await listener.reset(timeout=10)

    assert await queue.status(first) == ["done"]
