"""Enqueue: items with what they wait for, all or none, and each key once."""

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
    with pytest.raises(Invalid) as refused:
        await queue.enqueue(*items)
    return refused.value


async def count(pool: Pool) -> int:
    found: int = await pool.fetchval("SELECT count(*) FROM work_items")
    return found


async def test_items_of_one_call_wait_for_each_other_in_any_order(queue: Queue) -> None:
    last, middle, first = await queue.add(
        item("last", after=(1, 2)), item("middle", after=(2,)), item("first")
    )

    assert await queue.status(last, middle, first) == ["pending", "pending", "runnable"]
    assert first < middle < last
    assert (await queue.row(last))["open_deps"] == 2


async def test_dependency_that_is_done_is_waited_for_by_nobody_and_one_that_failed_is_a_barrier(
    queue: Queue,
) -> None:
    good, bad = await queue.add(item("good"), item("bad"))
    for held in (each.ref for each in await queue.claim(2)):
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
    ids=["cycle", "itself", "twice", "no such place", "below the first", "no such item"],
)
async def test_dependency_that_cannot_be_is_refused_and_nothing_is_written(
    queue: Queue, pool: Pool, after: Sequence[tuple[int | UUID, ...]], code: str
) -> None:
    refused = await refusal(queue, *(item(n, after=each) for n, each in enumerate(after)))

    assert refused.code == code
    assert refused.fields
    assert await count(pool) == 0


async def test_item_of_another_workspace_is_no_dependency(queue: Queue, pool: Pool) -> None:
    other = await another_workspace(pool)
    (theirs,) = await other.add(item())

    refused = await refusal(queue, item(after=(theirs,)))

    assert refused.code == "work.dependency_unknown"
    assert refused.fields == {"after": str(theirs)}


async def test_same_key_in_the_same_words_is_the_same_item_for_ever(queue: Queue, pool: Pool) -> None:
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
async def test_same_key_in_other_words_is_refused(queue: Queue, change: dict[str, object]) -> None:
    await queue.add(item(1, key="k"))

    refused = await refusal(queue, item("another"), item(1, key="k", **change))

    assert (refused.code, refused.status) == ("idempotency.body_mismatch", 422)
    assert (await refusal(queue, item(1, key="x"), item(2, key="x"))).code == "idempotency.body_mismatch"


async def test_key_names_an_item_within_its_workspace_only(queue: Queue, pool: Pool) -> None:
    other = await another_workspace(pool)
    (ours,) = await queue.enqueue(item(1, key="k"))
    (theirs,) = await other.enqueue(item(2, key="k"))

    assert ours.id != theirs.id
    assert theirs.is_new


async def test_key_twice_in_one_call_is_one_item_for_whoever_waits_for_it(queue: Queue, pool: Pool) -> None:
    first, second, waiting = await queue.enqueue(item(1, key="k"), item(1, key="k"), item("w", after=(0, 1)))

    assert first.id == second.id
    assert (first.is_new, second.is_new) == (True, False)
    assert (await queue.row(waiting.id))["open_deps"] == 1
    assert await count(pool) == 2


async def test_known_item_of_a_call_is_a_dependency_as_it_is(queue: Queue) -> None:
    await queue.add(item(1, key="k"))
    await queue.complete(await queue.claim_one())

    _, waiting = await queue.enqueue(item(1, key="k"), item("w", after=(0,)))

    assert waiting.status is WorkStatus.RUNNABLE


async def test_two_calls_with_the_same_keys_at_once_make_each_item_once(queue: Queue) -> None:
    """The first has written its keys and not committed when the second comes to them."""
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


async def test_dependency_that_ends_while_an_item_is_being_added_is_not_waited_for(queue: Queue) -> None:
    """The completion holds the dependency and has not committed when the item comes to it."""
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


async def test_item_that_is_being_added_is_not_lost_by_its_dependency_that_ends(queue: Queue) -> None:
    """The item has locked its dependency and has not committed when the completion comes to it."""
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


async def test_completion_and_enqueue_that_meet_on_several_items_do_not_end_each_other(queue: Queue) -> None:
    """Enqueue has locked a dependent of what is completed, and comes to another item that is completed."""
    _, dependent = await queue.add(item("first"), item("dependent", after=(0,)))
    (last,) = await queue.add(item("last"))
    held = [each.ref for each in await queue.claim(2)]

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


async def test_items_of_one_call_are_claimed_in_the_order_in_which_they_were_named(queue: Queue) -> None:
    ids = await queue.add(*(item(n, key=f"k{(n * 7) % 20}" if n % 3 else None) for n in range(20)))

    assert ids_of(await queue.claim(20)) == ids


async def test_item_waits_until_its_time_and_then_it_is_claimed(queue: Queue) -> None:
    later, now = await queue.add(item("later", delay=timedelta(hours=1)), item("now"))

    assert ids_of(await queue.claim(5)) == [now]
    await queue.make_due()
    assert ids_of(await queue.claim(5)) == [later]


@pytest.mark.parametrize(
    "change",
    [{"key": "x" * (MAX_KEY_LENGTH + 1)}, {"key": ""}, {"key": "a\0b"}, {"source": "\ud800"}, {"source": ""}],
    ids=["long", "empty", "NUL", "half a pair", "no source"],
)
async def test_text_that_cannot_be_stored_is_refused(queue: Queue, change: dict[str, object]) -> None:
    assert (await refusal(queue, item(**change))).code == "work.item"


async def test_call_without_end_is_refused(queue: Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runlane.work.enqueue.MAX_ITEMS", 3)

    assert (await refusal(queue, *(item(n) for n in range(4)))).code == "work.too_many"
    assert await queue.enqueue() == []


async def test_many_items_take_a_handful_of_statements(queue: Queue) -> None:
    items = [item(n, key=f"k{n}", after=(n - 1,) if n % 10 else ()) for n in range(3_000)]
    statements: list[object] = []

    async with queue.pool.acquire() as conn, conn.transaction():
        conn.add_query_logger(statements.append)
        enqueued = await enqueue(conn, queue.workspace_id, items)
        conn.remove_query_logger(statements.append)

    assert len(enqueued) == 3_000
    assert len(statements) < 15
    assert sum(each.status is WorkStatus.RUNNABLE for each in enqueued) == 300


async def test_who_waits_for_work_is_woken_when_some_can_be_claimed(queue: Queue) -> None:
    woken: list[str] = []

    async with queue.pool.acquire() as listener:
        await listener.add_listener(names.WORK_CHANNEL, lambda *heard: woken.append(heard[2]))
        (first, _) = await queue.add(item(), item(after=(0,)))
        await until(lambda: len(woken) == 1)
        await queue.complete(await queue.claim_one())
        await until(lambda: len(woken) == 2)
        await listener.reset(timeout=10)

    assert await queue.status(first) == ["done"]
