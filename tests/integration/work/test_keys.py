"""Keys that are released or debounced: every call is followed by a run, and runs never overlap."""

from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest

from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.work.enqueue import enqueue
from runlane.work.model import NewItem, build_item
from runlane_sdk import Payload, WorkKind
from tests.support.work.work_queue_harness import OTHER_KIND, QueueHarness, claimed_ids, item

pytestmark = pytest.mark.integration

CALL = item(key="doc", release_key=True)


@pytest.fixture
def queue(pool: Pool, workspace_id: UUID) -> QueueHarness:
    return QueueHarness(pool, workspace_id)


def debounced(n: int, hours: int = 0) -> NewItem:
    return item(n, key="doc", debounce=timedelta(hours=hours))


@pytest.mark.parametrize("interruption", ["none", "retry", "release", "expiry"])
@pytest.mark.parametrize("end", ["complete", "fail", "cancel"])
async def test_call_during_a_run_gets_one_more_run_after_it(
    queue: QueueHarness, interruption: str, end: str
) -> None:
    first, duplicate = await queue.enqueue(CALL) + await queue.enqueue(CALL)
    ref = await queue.claim_one()
    second, third = await queue.enqueue(CALL) + await queue.enqueue(CALL)
    assert [each.is_new for each in (first, duplicate, second, third)] == [True, False, True, False]
    assert await queue.claim(5, "w2") == []

    if interruption == "retry":
        await queue.fail(ref, transient=True)
    elif interruption == "release":
        await queue.release(ref)
    elif interruption == "expiry":
        await queue.expire_leases()
    if interruption != "none":
        (again,) = await queue.claim(5)
        ref = again.ref
        assert ref.id == first.id

    await (queue.cancel(ref.id) if end == "cancel" else getattr(queue, end)(ref))
    assert claimed_ids(await queue.claim(5)) == [second.id]


async def test_cancelled_successor_passes_on_its_predecessor(queue: QueueHarness) -> None:
    await queue.add(CALL)
    ref = await queue.claim_one()
    await queue.cancel(*await queue.add(CALL))
    third = await queue.add(CALL)

    assert await queue.claim(5) == []
    await queue.complete(ref)
    assert claimed_ids(await queue.claim(5)) == third


async def test_key_that_is_held_to_the_end_deduplicates_a_running_item(queue: QueueHarness) -> None:
    call = item(key="doc", release_key="end")
    first = await queue.add(call)
    ref = await queue.claim_one()

    assert await queue.add(call) == first
    await queue.complete(ref)
    assert await queue.add(call) != first


async def test_duplicate_does_not_start_before_the_caller_commits(queue: QueueHarness) -> None:
    first = await queue.add(CALL)
    async with queue.pool.acquire() as conn, conn.transaction():
        await enqueue(conn, queue.workspace_id, [CALL])
        assert await queue.claim(5) == []
    assert claimed_ids(await queue.claim(5)) == first


async def test_debounce_forgets_the_migrated_digest_of_the_arguments_that_it_replaces(
    queue: QueueHarness,
) -> None:
    await queue.enqueue(debounced(1, 1))
    await queue.pool.execute("UPDATE work_items SET arguments_hash = body_hash")

    await queue.enqueue(debounced(2, 1))

    assert await queue.pool.fetchval("SELECT arguments_hash FROM work_items") is None


async def test_debounce_keeps_the_latest_payload_and_delay(queue: QueueHarness) -> None:
    first = await queue.add(debounced(1))
    assert await queue.add(debounced(2, hours=1)) == first
    assert await queue.claim(5) == []

    assert await queue.add(debounced(3), debounced(4)) == first * 2
    (claimed,) = await queue.claim(5)
    assert claimed.payload == {"n": 4}

    await queue.add(debounced(5))
    assert await queue.claim(5) == []
    await queue.complete(claimed.ref)
    assert [each.payload for each in await queue.claim(5)] == [{"n": 5}]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"key": None}, "needs a `key`"),
        ({"after": (UUID(int=1),)}, "does not work with"),
        ({"release_key": "end"}, "does not work with"),
        ({"kind": OTHER_KIND}, "different work item"),
    ],
)
async def test_impossible_debounce_is_refused(
    queue: QueueHarness, changes: dict[str, Any], message: str
) -> None:
    await queue.add(debounced(1))
    with pytest.raises(Invalid, match=message):
        await queue.add(item(**{"key": "doc", "debounce": timedelta(0)} | changes))


async def test_repeated_call_is_a_duplicate_after_a_deploy_changed_the_defaults(queue: QueueHarness) -> None:
    old = WorkKind(name="bill", payload=Payload)
    new = WorkKind(name="bill", payload=Payload, queue="money", priority=9)

    assert await queue.add(build_item(old, "{}", key="k")) == await queue.add(build_item(new, "{}", key="k"))
    with pytest.raises(Invalid, match="different work item"):
        await queue.add(build_item(new, "{}", key="k", priority=1))
