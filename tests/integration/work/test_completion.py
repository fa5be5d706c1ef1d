"""Completing, failing, renewing and releasing items with valid and stale claims."""

import asyncio
from datetime import timedelta
from typing import Any
from uuid import UUID, uuid4

import pytest

from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.work.model import ClaimRef, RejectionReason, ReportOutcome
from tests.support.work.work_queue_harness import QueueHarness, claimed_ids, item

pytestmark = pytest.mark.integration


@pytest.fixture
def queue(pool: Pool, workspace_id: UUID) -> QueueHarness:
    return QueueHarness(pool, workspace_id)


async def details(pool: Pool, item_id: UUID) -> dict[str, Any]:
    row = await pool.fetchrow("SELECT * FROM work_item_details WHERE item_id = $1", item_id)
    assert row is not None
    return dict(row)


async def test_completion_unblocks_dependents_with_no_other_dependency(queue: QueueHarness) -> None:
    a, b, both, after_a = await queue.add(item("a"), item("b"), item(after=(0, 1)), item(after=(0,)))
    held = {claim.id: claim.ref for claim in await queue.claim(2)}

    (result,) = await queue.complete(held[a])

    assert (result.id, result.outcome, result.rejection) == (a, ReportOutcome.DONE, None)
    assert await queue.status(a, b, both, after_a) == ["done", "running", "pending", "runnable"]
    await queue.complete(held[b])
    assert await queue.status(both) == ["runnable"]
    assert await queue.events(a) == ["done"]
    assert await queue.outcomes(a) == ["done"]


async def test_concurrent_completions_unblock_shared_dependents(queue: QueueHarness) -> None:
    ids = await queue.add(*(item(n) for n in range(20)))
    waiting = await queue.add(*(item(f"w{n}", after=tuple(ids)) for n in range(10)))
    held = [claim.ref for claim in await queue.claim(20)]

    await asyncio.gather(*(queue.complete(entry) for entry in held))

    assert await queue.status(*waiting) == ["runnable"] * 10


async def test_completion_is_idempotent(queue: QueueHarness, pool: Pool) -> None:
    (added,) = await queue.add(item())
    held = await queue.claim_one()
    await queue.complete(held, usage={"tokens": 5}, follow_ups=(item("next"),))

    (again,) = await queue.complete(held, usage={"tokens": 5}, follow_ups=(item("next"),))

    assert (again.outcome, again.enqueued) == (ReportOutcome.DONE, ())
    assert await pool.fetchval("SELECT count(*) FROM work_items") == 2
    assert (await details(pool, added))["usage"] == {"tokens": 5}
    assert await queue.events(added) == ["done"]


async def test_late_completion_is_accepted_before_another_claim(queue: QueueHarness, pool: Pool) -> None:
    (added,) = await queue.add(item())
    held = await queue.claim_one("slow")
    await queue.expire_leases()
    assert await queue.claim(0) == []  # Recovers the lease without claiming.
    assert await queue.status(added) == ["runnable"]

    (result,) = await queue.complete(held)

    assert result.outcome is ReportOutcome.LATE_DONE
    assert await queue.status(added) == ["done"]
    assert await queue.outcomes(added) == ["late_done"]
    assert await queue.events(added) == ["released", "done"]


async def test_late_completion_is_rejected_after_another_claim(queue: QueueHarness) -> None:
    (added,) = await queue.add(item())
    slow = await queue.claim_one("slow")
    await queue.expire_leases()
    second = await queue.claim_one("second")
    assert (await queue.complete(slow))[0].rejection is RejectionReason.NEWER
    await queue.expire_leases()
    await queue.claim(0)
    assert await queue.status(added) == ["runnable"]
    assert (await queue.complete(slow))[0].rejection is RejectionReason.NEWER

    assert (await queue.complete(second))[0].outcome is ReportOutcome.LATE_DONE
    assert (await queue.complete(slow))[0].rejection is RejectionReason.DONE
    assert await queue.outcomes(added) == ["expired", "late_done"]


async def test_stale_or_unknown_claim_is_rejected_with_a_reason(
    queue: QueueHarness,
) -> None:
    await queue.add(item("cancelled"), item("retried"), item("again"), item("failed"))
    cancelled, retried, again, failed = (claim.ref for claim in await queue.claim(4))
    await queue.cancel(cancelled.id)
    await queue.fail(retried)
    await queue.retry(retried.id)
    await queue.fail(again, transient=True)
    await queue.fail(failed)
    made_up = ClaimRef(queue.workspace_id, again.id, uuid4())
    nowhere = ClaimRef(queue.workspace_id, uuid4(), uuid4())
    elsewhere = ClaimRef(uuid4(), cancelled.id, cancelled.token)

    refs = (cancelled, retried, again, failed, made_up, nowhere, elsewhere)
    expected = [
        RejectionReason.CANCELLED,
        RejectionReason.RESET,
        RejectionReason.ENDED,
        RejectionReason.FAILED,
        RejectionReason.UNKNOWN,
        RejectionReason.UNKNOWN,
        RejectionReason.UNKNOWN,
    ]
    assert [entry.rejection for entry in await queue.complete(*refs)] == expected
    assert [entry.rejection for entry in await queue.fail(*refs)] == expected
    assert await queue.renew(*refs) == set()
    assert await queue.release(*refs) == set()
    assert await queue.status(cancelled.id, retried.id, again.id, failed.id) == [
        "cancelled",
        "runnable",
        "runnable",
        "failed",
    ]


async def test_rejected_report_does_not_affect_the_rest_of_its_batch(queue: QueueHarness) -> None:
    await queue.add(item(1), item(2))
    good, lost = (claim.ref for claim in await queue.claim(2))
    await queue.cancel(lost.id)

    results = await queue.complete(lost, good)

    assert [entry.outcome for entry in results] == [ReportOutcome.REJECTED, ReportOutcome.DONE]


async def test_follow_ups_are_enqueued_with_the_completion(queue: QueueHarness, pool: Pool) -> None:
    await queue.add(item("one"), item("two"))
    held = [claim.ref for claim in await queue.claim(2)]
    follow_ups = (item("render"), item("read", after=(0,), key=None), item("own", after=(held[0].id,)))

    first, second = await queue.complete(*held, follow_ups=follow_ups)

    assert [len(first.enqueued), len(second.enqueued)] == [3, 3]
    for result in (first, second):
        render, read, own = (entry.id for entry in result.enqueued)
        assert await queue.status(render, read, own) == ["runnable", "pending", "runnable"]
        assert (await details(pool, render))["provenance"] == {"parent": str(result.id)}
        edges = await pool.fetch("SELECT dep_id FROM work_item_edges WHERE item_id = $1", read)
        assert [row["dep_id"] for row in edges] == [render]


async def test_follow_ups_beyond_the_batch_limit_are_enqueued_in_chunks(
    queue: QueueHarness, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.work.enqueue.MAX_ITEMS", 5)
    monkeypatch.setattr("runlane.work.completion.MAX_ITEMS", 5)
    await queue.add(*(item(n) for n in range(4)))
    held = [claim.ref for claim in await queue.claim(4)]

    results = await queue.complete(*held, follow_ups=(item("a"), item("b", after=(0,))))

    assert [len(entry.enqueued) for entry in results] == [2] * 4
    assert len({entry.id for result in results for entry in result.enqueued}) == 8


async def test_invalid_follow_up_rolls_back_the_completion(queue: QueueHarness, pool: Pool) -> None:
    (added,) = await queue.add(item())
    held = await queue.claim_one()

    with pytest.raises(Invalid) as raised:
        await queue.complete(held, follow_ups=(item("fine"), item(after=(uuid4(),))))

    assert raised.value.code == "work.dependency_unknown"
    assert await queue.status(added) == ["running"]
    assert await pool.fetchval("SELECT count(*) FROM work_items") == 1


async def test_transient_failure_is_dead_lettered_after_the_last_attempt(
    queue: QueueHarness, pool: Pool
) -> None:
    (added,) = await queue.add(item())
    for failures in (1, 2):
        (result,) = await queue.fail(await queue.claim_one(), transient=True, delay=timedelta(hours=1))
        assert result.outcome is ReportOutcome.RETRIED
        row = await queue.row(added)
        assert (row["status"], row["failures"], row["reason"]) == ("runnable", failures, None)
        assert await queue.claim(1) == []
        await queue.make_due()

    (result,) = await queue.fail(await queue.claim_one(), transient=True)

    assert result.outcome is ReportOutcome.FAILED
    row = await queue.row(added)
    assert (row["status"], row["failures"], row["reason"], row["attempt"]) == ("failed", 3, "budget", 3)
    assert await queue.outcomes(added) == ["retried", "retried", "failed"]
    assert await queue.events(added) == ["retried", "retried", "failed"]
    letter = await pool.fetchrow("SELECT item_id, epoch, attempt, kind, reason, error FROM work_dead_letters")
    assert letter is not None
    assert tuple(letter) == (added, 0, 3, "render_doc", "budget", "it broke")


async def test_permanent_failure_blocks_dependents(queue: QueueHarness, pool: Pool) -> None:
    added, waiting = await queue.add(item(), item(after=(0,)))

    (result,) = await queue.fail(await queue.claim_one(), reason="timeout", error="after 30 minutes")

    assert result.outcome is ReportOutcome.FAILED
    row = await queue.row(added)
    assert (row["status"], row["failures"], row["reason"]) == ("failed", 0, "timeout")
    assert (await details(pool, added))["last_error"] == "after 30 minutes"
    assert await queue.status(waiting) == ["pending"]
    assert await queue.claim(1) == []


async def test_expired_and_released_leases_do_not_count_as_failures(queue: QueueHarness) -> None:
    (added,) = await queue.add(item())
    await queue.claim_one()
    await queue.expire_leases()
    await queue.release(await queue.claim_one("w2"))

    (result,) = await queue.fail(await queue.claim_one("w3"), transient=True)

    assert result.outcome is ReportOutcome.RETRIED
    assert (await queue.row(added))["failures"] == 1
    assert await queue.outcomes(added) == ["expired", "released", "retried"]


async def test_stored_error_is_masked_sanitized_and_truncated(queue: QueueHarness, pool: Pool) -> None:
    await queue.add(item())
    held = await queue.claim_one()

    await queue.fail(held, error="\0\ud800 password=hunter2hunter2 " + "word " * 10_000)

    kept = (await details(pool, held.id))["last_error"]
    assert "hunter2" not in kept
    assert 1_000 < len(kept) <= 20_000


async def test_valid_usage_accumulates_across_attempts(queue: QueueHarness, pool: Pool) -> None:
    (added,) = await queue.add(item())
    await queue.fail(await queue.claim_one(), transient=True, usage={"tokens": 10, "usd": 0.5})
    await queue.make_due()
    await queue.complete(await queue.claim_one(), usage={"tokens": 5, "calls": 1, "bad": float("nan")})

    assert (await details(pool, added))["usage"] == {"tokens": 15, "usd": 0.5, "calls": 1}
    used = await pool.fetch("SELECT usage FROM work_attempts WHERE item_id = $1 ORDER BY attempt", added)
    assert [row["usage"] for row in used] == [{"tokens": 10, "usd": 0.5}, {"tokens": 5, "calls": 1}]


async def test_renewal_extends_but_never_shortens_a_lease(queue: QueueHarness, pool: Pool) -> None:
    (added,) = await queue.add(item())
    held = await queue.claim_one()
    before = (await queue.row(added))["lease_expires_at"]
    assert await queue.renew(held, lease=timedelta(seconds=1)) == {added}
    assert (await queue.row(added))["lease_expires_at"] == before

    await queue.expire_leases(timedelta(seconds=30))
    assert await queue.renew(held, progress={"note": "half", "done": 1}) == {added}
    await queue.expire_leases(timedelta(seconds=30))

    assert await queue.claim(1, "w2") == []
    assert (await details(pool, added))["progress"] == {"note": "half", "done": 1}


async def test_progress_is_passed_to_the_next_attempt(queue: QueueHarness) -> None:
    await queue.add(item())
    held = await queue.claim_one()
    await queue.renew(held, progress={"page": 3})
    await queue.renew(held)
    await queue.renew(held, progress={"page": "x" * 100_000})
    await queue.release(held)

    (claimed,) = await queue.claim(1)

    assert claimed.progress == {"page": 3}


async def test_released_item_can_be_claimed_immediately(queue: QueueHarness) -> None:
    (added,) = await queue.add(item())
    held = await queue.claim_one()

    assert await queue.release(held) == {added}

    assert claimed_ids(await queue.claim(1, "w2")) == [added]
    assert await queue.release(held) == set()
    assert await queue.events(added) == ["released"]


async def test_released_item_can_be_completed_before_another_claim(queue: QueueHarness) -> None:
    (added,) = await queue.add(item())
    held = await queue.claim_one()
    await queue.release(held)

    assert (await queue.complete(held))[0].outcome is ReportOutcome.LATE_DONE
    assert await queue.status(added) == ["done"]
