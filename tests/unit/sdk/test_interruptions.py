"""A test can stop a run while a step is executing, and can rerun it."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from runlane_sdk import (
    ApiError,
    CancelOutcome,
    Client,
    InvalidInput,
    NotConfigured,
    PermanentError,
    RunHandle,
    Snooze,
    Workflow,
    current_step,
)
from runlane_sdk.testing import InlineQueue, runlane_event_loop, runlane_queue  # noqa: F401

CALLS: list[str] = []
KEYS: dict[str, list[str]] = {}
FAKES: dict[str, Callable[[], object]] = {}


def record(name: str) -> None:
    CALLS.append(name)
    KEYS.setdefault(name, []).append(current_step().idempotency_key)
    FAKES.get(name, lambda: None)()


order = Workflow("interrupted-order", timeout="1h")


@order.step
def charge() -> None:
    record("charge")


@order.undo(charge)
def refund() -> None:
    record("refund")


@order.step(needs=[charge], pivot=True)
def ship() -> str:
    record("ship")
    return "Parcel 8"


booking = Workflow("interrupted-booking")


@booking.step
def nights() -> list[int]:
    return [1, 2, 3]


@booking.for_each(nights)
def book(night: int) -> None:
    record(f"book {night}")


@booking.undo(book)
def release(night: int) -> None:
    record(f"release {night}")


@pytest.fixture
def queue(request: pytest.FixtureRequest) -> Any:
    for each in (CALLS, KEYS, FAKES):
        each.clear()
    return request.getfixturevalue("runlane_queue")


def cancel(queue: InlineQueue) -> CancelOutcome:
    with queue.outside_task() as run:
        return run.cancel()


def test_timeout_during_a_pivot_does_not_refund_the_shipped_order(queue: InlineQueue) -> None:
    FAKES["ship"] = lambda: queue.advance_time("2h")

    run = order.start().wait()

    assert (CALLS, run.status, run.cancellation) == (["charge", "ship"], "completed", "too_late")


def test_pending_cancellation_takes_effect_if_the_pivot_fails(queue: InlineQueue) -> None:
    outcomes = []

    def refuse() -> None:
        outcomes.append(cancel(queue))
        raise PermanentError("No such address.")

    FAKES["ship"] = refuse

    run = order.start().wait()

    assert (outcomes, CALLS, run.status) == ([CancelOutcome.PENDING], ["charge", "ship", "refund"], "failed")


def test_timeout_lets_the_executing_step_finish_and_undoes_it(queue: InlineQueue) -> None:
    def time_out() -> None:
        with queue.outside_task() as run:
            queue.time_out(run)
        CALLS.append("charged")

    FAKES["charge"] = time_out

    run = order.start().wait()

    assert (CALLS, run.status) == (["charge", "charged", "refund"], "failed")


def test_cancellation_drops_the_elements_that_have_not_started(queue: InlineQueue) -> None:
    FAKES["book 2"] = lambda: cancel(queue)

    assert booking.start().wait().status == "cancelled"
    assert CALLS == ["book 1", "book 2", "release 1", "release 2"]


@pytest.mark.parametrize("step", ["charge", "ship"])
def test_task_that_snoozes_after_a_cancellation_stops_polling(queue: InlineQueue, step: str) -> None:
    def poll() -> None:
        cancel(queue)
        raise Snooze(timedelta(minutes=1))

    FAKES[step] = poll

    assert order.start().wait().status == "cancelled"
    assert (["charge"] if step == "charge" else ["charge", "ship", "refund"]) == CALLS


def test_step_controls_runs_only_outside_its_task(queue: InlineQueue) -> None:
    def read() -> None:
        with queue.outside_task() as run:
            assert run.status() == "running"
        with pytest.raises(NotConfigured):
            run.status()

    FAKES["charge"] = read

    assert order.start().result(ship) == "Parcel 8"
    with pytest.raises(InvalidInput, match="No step is executing"):
        cancel(queue)


def test_rerun_renews_only_the_keys_of_undone_steps(queue: InlineQueue) -> None:
    def refuse() -> None:
        del FAKES["ship"]
        raise PermanentError("No such address.")

    FAKES["ship"] = refuse
    run = order.start()

    assert run.rerun(failed=True).result(ship) == "Parcel 8"

    assert CALLS == ["charge", "ship", "refund", "charge", "ship"]
    assert KEYS["refund"][0] == KEYS["charge"][0] != KEYS["charge"][1]
    assert KEYS["ship"][0] == KEYS["ship"][1]
    with pytest.raises(ApiError, match="already been rerun"):
        run.rerun(failed=True)


@pytest.mark.usefixtures("queue")
async def test_pivot_is_repeated_only_by_name() -> None:
    run = order.start()

    with pytest.raises(ApiError, match="has taken effect"):
        run.rerun(charge)
    rerun = await run.arerun(charge, pivots=[ship])

    assert (rerun.status(), CALLS) == ("completed", ["charge", "ship"] * 2)


@pytest.mark.parametrize("is_settled", [False, True])
def test_owed_undo_is_run_or_settled_before_the_order_is_retried(
    queue: InlineQueue, is_settled: bool
) -> None:
    queue.fail(ship, PermanentError("No such address."), times=1)
    queue.fail(refund, PermanentError("The bank is closed."), times=1)
    run = order.start()
    with pytest.raises(ApiError, match="must be resolved first"):
        run.rerun()

    if is_settled:
        run.settle(refund, "Refunded by hand")
    else:
        run = run.rerun(refund)

    assert (run.wait().owed_undos, CALLS.count("refund")) == ([], int(not is_settled))
    assert run.rerun(failed=True).status() == "completed"


async def test_recorded_outcome_of_a_pivot_is_its_result_in_a_rerun(queue: InlineQueue) -> None:
    queue.fail(ship, TimeoutError())
    run = order.start()
    assert run.wait().unknown_pivots == ["ship"]
    with pytest.raises(ApiError, match="Set `took_effect`"):
        run.settle(ship, "I have asked", result="Parcel 9")

    await run.asettle(ship, "I have asked", took_effect=True, result="Parcel 9")

    assert (run.rerun(failed=True).result(ship), CALLS) == ("Parcel 9", ["charge"])


@pytest.mark.usefixtures("queue")
async def test_cancelled_step_leaves_other_branches_running() -> None:
    approval = {"run": "approval"}
    run = RunHandle(Client().start_run({"name": "two", "jobs": {"a": approval, "b": approval}}).id)

    await run.acancel_step("a")
    run.approve("b")

    assert run.wait().statuses == {"a": "cancelled", "b": "completed"}


def test_elements_that_were_ready_beside_a_failed_one_still_execute(queue: InlineQueue) -> None:
    queue.fail(book, PermanentError("Sold out."), times=1)

    assert booking.start().wait().status == "failed"
    assert CALLS == ["book 2", "book 3", "release 2", "release 3"]


def test_parent_resumes_its_failed_child_and_keeps_the_completed_step(queue: InlineQueue) -> None:
    parent = Workflow("interrupted-trip")
    call = parent.child("stay", booking)
    queue.fail(book, PermanentError("Sold out."), times=3)
    run = parent.start()
    (child,) = run.children(call)
    with pytest.raises(ApiError, match="is a child"):
        child.rerun(failed=True)

    assert run.rerun(failed=True).status() == "completed"

    assert [attempt.result for attempt in queue.attempts] == [[1, 2, 3], None, None, None]
