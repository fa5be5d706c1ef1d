"""What a worker says of an item that it has, had, or never had: complete, fail, renew, release."""

import asyncio
from datetime import timedelta
from typing import Any
from uuid import UUID, uuid4

import pytest

from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.work.model import ClaimRef, RejectionReason, ReportOutcome
from tests.support.work.work_queue_harness import Queue, ids_of, item

pytestmark = pytest.mark.integration


@pytest.fixture
def queue(pool: Pool, workspace_id: UUID) -> Queue:
    return Queue(pool, workspace_id)


async def details(pool: Pool, item_id: UUID) -> dict[str, Any]:
    row = await pool.fetchrow("SELECT * FROM work_item_details WHERE item_id = $1", item_id)
    assert row is not None
    return dict(row)


async def test_completed_item_lets_those_go_on_that_wait_for_nothing_else(queue: Queue) -> None:
    a, b, both, after_a = await queue.add(item("a"), item("b"), item(after=(0, 1)), item(after=(0,)))
    held = {each.ref.id: each.ref for each in await queue.claim(2)}

    (verdict,) = await queue.complete(held[a])

    assert (verdict.id, verdict.outcome, verdict.rejection) == (a, ReportOutcome.DONE, None)
    assert await queue.status(a, b, both, after_a) == ["done", "running", "pending", "runnable"]
    await queue.complete(held[b])
    assert await queue.status(both) == ["runnable"]
    assert await queue.events(a) == ["done"]
    assert await queue.outcomes(a) == ["done"]


async def test_two_dependencies_that_end_at_once_do_not_leave_their_dependent_waiting(queue: Queue) -> None:
    ids = await queue.add(*(item(n) for n in range(20)))
    waiting = await queue.add(*(item(f"w{n}", after=tuple(ids)) for n in range(10)))
    held = [each.ref for each in await queue.claim(20)]

    await asyncio.gather(*(queue.complete(each) for each in held))

    assert await queue.status(*waiting) == ["runnable"] * 10


async def test_second_word_that_it_is_done_is_answered_alike_and_changes_nothing(
    queue: Queue, pool: Pool
) -> None:
    (added,) = await queue.add(item())
    held = await queue.claim_one()
    await queue.complete(held, usage={"tokens": 5}, follow_ups=(item("next"),))

    (again,) = await queue.complete(held, usage={"tokens": 5}, follow_ups=(item("next"),))

    assert (again.outcome, again.enqueued) == (ReportOutcome.DONE, ())
    assert await pool.fetchval("SELECT count(*) FROM work_items") == 2
    assert (await details(pool, added))["usage"] == {"tokens": 5}
    assert await queue.events(added) == ["done"]


async def test_late_finish_of_a_lease_that_was_taken_back_counts_while_nobody_has_the_item(
    queue: Queue, pool: Pool
) -> None:
    (added,) = await queue.add(item())
    held = await queue.claim_one("slow")
    await queue.let_leases_run_out()
    assert await queue.claim(0) == []  # takes it back, and claims nothing
    assert await queue.status(added) == ["runnable"]

    (verdict,) = await queue.complete(held)

    assert verdict.outcome is ReportOutcome.LATE_DONE
    assert await queue.status(added) == ["done"]
    assert await queue.outcomes(added) == ["late_done"]
    assert await queue.events(added) == ["released", "done"]


async def test_late_finish_is_refused_once_somebody_else_has_the_item_or_had_it(queue: Queue) -> None:
    (added,) = await queue.add(item())
    slow = await queue.claim_one("slow")
    await queue.let_leases_run_out()
    second = await queue.claim_one("second")
    assert (await queue.complete(slow))[0].rejection is RejectionReason.NEWER
    await queue.let_leases_run_out()
    await queue.claim(0)
    assert await queue.status(added) == ["runnable"]
    assert (await queue.complete(slow))[0].rejection is RejectionReason.NEWER

    assert (await queue.complete(second))[0].outcome is ReportOutcome.LATE_DONE
    assert (await queue.complete(slow))[0].rejection is RejectionReason.DONE
    assert await queue.outcomes(added) == ["expired", "late_done"]


async def test_word_about_what_was_cancelled_retried_or_never_claimed_is_refused_with_its_reason(
    queue: Queue,
) -> None:
    await queue.add(item("cancelled"), item("retried"), item("again"), item("failed"))
    cancelled, retried, again, failed = (each.ref for each in await queue.claim(4))
    await queue.cancel(cancelled.id)
    await queue.fail(retried)
    await queue.retry(retried.id)
    await queue.fail(again, transient=True)
    await queue.fail(failed)
    made_up = ClaimRef(queue.workspace_id, again.id, uuid4())
    nowhere = ClaimRef(queue.workspace_id, uuid4(), uuid4())
    elsewhere = ClaimRef(uuid4(), cancelled.id, cancelled.token)

    said = (cancelled, retried, again, failed, made_up, nowhere, elsewhere)
    expected = [
        RejectionReason.CANCELLED, RejectionReason.RESET, RejectionReason.ENDED, RejectionReason.FAILED, RejectionReason.UNKNOWN, RejectionReason.UNKNOWN,
        RejectionReason.UNKNOWN,
    ]  # fmt: skip
    assert [each.rejection for each in await queue.complete(*said)] == expected
    assert [each.rejection for each in await queue.fail(*said)] == expected
    assert await queue.renew(*said) == set()
    assert await queue.release(*said) == set()
    assert await queue.status(cancelled.id, retried.id, again.id, failed.id) == [
        "cancelled", "runnable", "runnable", "failed",
    ]  # fmt: skip


async def test_one_bad_word_among_many_leaves_the_others_alone(queue: Queue) -> None:
    await queue.add(item(1), item(2))
    good, lost = (each.ref for each in await queue.claim(2))
    await queue.cancel(lost.id)

    verdicts = await queue.complete(lost, good)

    assert [each.outcome for each in verdicts] == [ReportOutcome.REJECTED, ReportOutcome.DONE]


async def test_what_follows_is_enqueued_with_the_completion(queue: Queue, pool: Pool) -> None:
    await queue.add(item("one"), item("two"))
    held = [each.ref for each in await queue.claim(2)]
    follow_ups = (item("render"), item("read", after=(0,), key=None), item("own", after=(held[0].id,)))

    first, second = await queue.complete(*held, follow_ups=follow_ups)

    assert [len(first.enqueued), len(second.enqueued)] == [3, 3]
    for verdict in (first, second):
        render, read, own = (each.id for each in verdict.enqueued)
        assert await queue.status(render, read, own) == ["runnable", "pending", "runnable"]
        assert (await details(pool, render))["provenance"] == {"parent": str(verdict.id)}
        edges = await pool.fetch("SELECT dep_id FROM work_item_edges WHERE item_id = $1", read)
        assert [row["dep_id"] for row in edges] == [render]


async def test_more_follow_ups_than_one_call_takes_are_enqueued_in_several(
    queue: Queue, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.work.enqueue.MAX_ITEMS", 5)
    monkeypatch.setattr("runlane.work.completion.MAX_ITEMS", 5)
    await queue.add(*(item(n) for n in range(4)))
    held = [each.ref for each in await queue.claim(4)]

    verdicts = await queue.complete(*held, follow_ups=(item("a"), item("b", after=(0,))))

    assert [len(each.enqueued) for each in verdicts] == [2] * 4
    assert len({each.id for verdict in verdicts for each in verdict.enqueued}) == 8


async def test_follow_up_that_cannot_be_undoes_the_whole_completion(queue: Queue, pool: Pool) -> None:
    (added,) = await queue.add(item())
    held = await queue.claim_one()

    with pytest.raises(Invalid) as refused:
        await queue.complete(held, follow_ups=(item("fine"), item(after=(uuid4(),))))

    assert refused.value.code == "work.dependency_unknown"
    assert await queue.status(added) == ["running"]
    assert await pool.fetchval("SELECT count(*) FROM work_items") == 1


async def test_transient_failure_is_repeated_later_until_the_budget_is_spent(
    queue: Queue, pool: Pool
) -> None:
    (added,) = await queue.add(item())
    for failures in (1, 2):
        (verdict,) = await queue.fail(await queue.claim_one(), transient=True, delay=timedelta(hours=1))
        assert verdict.outcome is ReportOutcome.RETRIED
        row = await queue.row(added)
        assert (row["status"], row["failures"], row["reason"]) == ("runnable", failures, None)
        assert await queue.claim(1) == []
        await queue.make_due()

    (verdict,) = await queue.fail(await queue.claim_one(), transient=True)

    assert verdict.outcome is ReportOutcome.FAILED
    row = await queue.row(added)
    assert (row["status"], row["failures"], row["reason"], row["attempt"]) == ("failed", 3, "budget", 3)
    assert await queue.outcomes(added) == ["retried", "retried", "failed"]
    assert await queue.events(added) == ["retried", "retried", "failed"]
    letter = await pool.fetchrow("SELECT item_id, epoch, attempt, kind, reason, error FROM work_dead_letters")
    assert letter is not None
    assert tuple(letter) == (added, 0, 3, "render_doc", "budget", "it broke")


async def test_permanent_failure_is_final_and_a_barrier_for_what_waits(queue: Queue, pool: Pool) -> None:
    added, waiting = await queue.add(item(), item(after=(0,)))

    (verdict,) = await queue.fail(await queue.claim_one(), reason="timeout", error="after 30 minutes")

    assert verdict.outcome is ReportOutcome.FAILED
    row = await queue.row(added)
    assert (row["status"], row["failures"], row["reason"]) == ("failed", 0, "timeout")
    assert (await details(pool, added))["last_error"] == "after 30 minutes"
    assert await queue.status(waiting) == ["pending"]
    assert await queue.claim(1) == []


async def test_loss_of_a_lease_and_a_drain_cost_nothing_of_the_budget(queue: Queue) -> None:
    (added,) = await queue.add(item())
    await queue.claim_one()
    await queue.let_leases_run_out()
    await queue.release(await queue.claim_one("w2"))

    (verdict,) = await queue.fail(await queue.claim_one("w3"), transient=True)

    assert verdict.outcome is ReportOutcome.RETRIED
    assert (await queue.row(added))["failures"] == 1
    assert await queue.outcomes(added) == ["expired", "released", "retried"]


async def test_error_is_kept_without_its_secrets_and_without_what_cannot_be_stored(
    queue: Queue, pool: Pool
) -> None:
    await queue.add(item())
    held = await queue.claim_one()

    await queue.fail(held, error="\0\ud800 password=hunter2hunter2 " + "word " * 2_000)

    kept = (await details(pool, held.id))["last_error"]
    assert "hunter2" not in kept
    assert 1_000 < len(kept) <= 4_000


async def test_usage_of_all_attempts_adds_up_and_nonsense_does_not_count(queue: Queue, pool: Pool) -> None:
    (added,) = await queue.add(item())
    await queue.fail(await queue.claim_one(), transient=True, usage={"tokens": 10, "usd": 0.5})
    await queue.make_due()
    await queue.complete(await queue.claim_one(), usage={"tokens": 5, "calls": 1, "bad": float("nan")})

    assert (await details(pool, added))["usage"] == {"tokens": 15, "usd": 0.5, "calls": 1}
    used = await pool.fetch("SELECT usage FROM work_attempts WHERE item_id = $1 ORDER BY attempt", added)
    assert [row["usage"] for row in used] == [{"tokens": 10, "usd": 0.5}, {"tokens": 5, "calls": 1}]


async def test_renewed_lease_holds_and_is_never_shortened(queue: Queue, pool: Pool) -> None:
    (added,) = await queue.add(item())
    held = await queue.claim_one()
    before = (await queue.row(added))["lease_expires_at"]
    assert await queue.renew(held, lease=timedelta(seconds=1)) == {added}
    assert (await queue.row(added))["lease_expires_at"] == before

    await queue.let_leases_run_out(timedelta(seconds=30))
    assert await queue.renew(held, progress={"note": "half", "done": 1}) == {added}
    await queue.let_leases_run_out(timedelta(seconds=30))

    assert await queue.claim(1, "w2") == []
    assert (await details(pool, added))["progress"] == {"note": "half", "done": 1}


async def test_progress_is_there_for_the_next_attempt(queue: Queue) -> None:
    await queue.add(item())
    held = await queue.claim_one()
    await queue.renew(held, progress={"page": 3})
    await queue.renew(held)
    await queue.renew(held, progress={"page": "x" * 100_000})
    await queue.release(held)

    (claimed,) = await queue.claim(1)

    assert claimed.progress == {"page": 3}


async def test_item_that_a_worker_gives_back_is_another_ones_at_once(queue: Queue) -> None:
    (added,) = await queue.add(item())
    held = await queue.claim_one()

    assert await queue.release(held) == {added}

    assert ids_of(await queue.claim(1, "w2")) == [added]
    assert await queue.release(held) == set()
    assert await queue.events(added) == ["released"]


async def test_what_was_given_back_and_done_all_the_same_counts_while_nobody_has_it(queue: Queue) -> None:
    (added,) = await queue.add(item())
    held = await queue.claim_one()
    await queue.release(held)

    assert (await queue.complete(held))[0].outcome is ReportOutcome.LATE_DONE
    assert await queue.status(added) == ["done"]
