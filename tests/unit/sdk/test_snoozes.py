"""`Snooze`, as a worker reads it and as the test runner plays it."""

import pickle
from datetime import timedelta

import pytest

from runlane_sdk import Client, InvalidInput, PermanentError, Snooze, Workflow, current_context, task
from runlane_sdk._transport.protocol import build_failure
from runlane_sdk.testing import InlineQueue, runlane_event_loop, runlane_queue  # noqa: F401

pytestmark = pytest.mark.usefixtures("runlane_queue")


@task(max_attempts=1)
def poll(until: int, delay: str = "1m") -> int:
    calls = current_context().item.attempt
    current_context().emit("polled", {"calls": calls})
    if calls < until:
        raise Snooze(delay, limit="5m")
    return calls


def test_snoozes_use_no_attempt_and_drop_their_effects(runlane_queue: InlineQueue) -> None:  # noqa: F811
    handle = poll.enqueue(4)

    assert handle.result() == 4
    assert [each.events for each in runlane_queue.attempts] == [[("polled", {"calls": 4})]]


@pytest.mark.parametrize(("delay", "calls"), [("1m", 6), ("2m", 4), ("1h", 2)])
def test_last_call_is_at_the_limit(delay: str, calls: int) -> None:
    assert poll.enqueue(calls, delay).result() == calls
    with pytest.raises(PermanentError, match="limit of 0:05:00") as caught:
        poll.enqueue(calls + 1, delay)
    assert caught.value.code == "work.snooze_limit"


@pytest.mark.parametrize(("crashes", "undo"), [(0, "skipped"), (1, "failed")])
def test_step_that_only_snoozed_had_no_effect(runlane_queue: InlineQueue, crashes: int, undo: str) -> None:  # noqa: F811
    flow = Workflow(f"snoozing_{crashes}")

    @flow.step
    def book() -> str:
        raise Snooze("1h")

    @flow.undo(book)
    def cancel(book: str) -> None: ...

    runlane_queue.fail(book, ConnectionError("No answer."), times=crashes)

    run = Client().get_run(flow.start().id)

    assert run.statuses == {"book": "failed", "cancel": undo}
    assert "still snoozing" in " ".join(run.causes)


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (Snooze("2m"), (120, 86_400)),
        (Snooze(timedelta(seconds=-5), timedelta(seconds=1.5)), (1, 2)),
        (pickle.loads(pickle.dumps(Snooze("2m", "1h"))), (120, 3600)),  # noqa: S301
        (ExceptionGroup("", [Snooze("2m"), ExceptionGroup("", [Snooze("1m", "1h")])]), (60, 3600)),
        (ExceptionGroup("", [Snooze("2m"), ConnectionError()]), (120, None)),
    ],
)
def test_only_a_pure_snooze_is_reported_as_one(error: Exception, expected: object) -> None:
    failure = build_failure(error)

    assert (failure.delay_s, failure.snooze_limit_s) == expected


@pytest.mark.parametrize("duration", ["soon", "0s", "400d", 60, timedelta(days=400)])
def test_bad_duration_is_refused_with_a_remedy(duration: str) -> None:
    for arguments in ((duration, "1d"), ("1m", duration)):
        with pytest.raises(InvalidInput, match="Write it like 30s"):
            Snooze(*arguments)
