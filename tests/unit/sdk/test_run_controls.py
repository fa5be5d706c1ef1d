"""What a test can do with a step and a run: call it, stub it, move its clock and read its errors."""

import asyncio
import inspect
import pickle
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, get_type_hints
from unittest.mock import Mock, patch

import pytest
from pydantic import BaseModel

from runlane_sdk import ApiError, InvalidInput, RunFailed, Workflow
from runlane_sdk.testing import InlineQueue, runlane_event_loop, runlane_queue  # noqa: F401

trial = Workflow("trial", timeout="20d")


@trial.step
def link(account: int = 7) -> str:
    """Open an account."""
    return f"pay/{account}"


@trial.undo(link)
def close(result: str | None) -> None: ...


pause = trial.wait("pause", "14d", needs=[link])
paid = trial.receive("paid", bool, timeout="1d", optional=True, needs=[pause])
review = trial.approval("review", needs=[paid])


@pytest.fixture
def queue(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue("runlane_queue")


def test_step_is_still_a_function() -> None:
    assert (link(8), link.__doc__) == ("pay/8", "Open an account.")
    assert pickle.loads(pickle.dumps(link)) is link  # noqa: S301
    assert Workflow("second").step(link, max_attempts=2)(account=9) == "pay/9"
    with pytest.raises(TypeError, match="no function"):
        pause()


def test_step_and_its_task_can_be_inspected_like_their_function() -> None:
    async def fetch(page: int = 1) -> str:
        return ""

    step = Workflow("second").step(fetch)

    assert [inspect.iscoroutinefunction(each) for each in (step, step.task, link)] == [True, True, False]
    assert get_type_hints(step) == get_type_hints(fetch)


def test_partial_is_refused_with_the_option_that_replaces_it() -> None:
    with pytest.raises(InvalidInput, match="fixed arguments in config="):
        Workflow("second").step(partial(link, account=9))


@pytest.mark.usefixtures("queue")
@pytest.mark.parametrize("error", [SystemExit(3), asyncio.CancelledError()])
def test_exit_fails_the_step_but_an_interrupt_ends_the_test(error: BaseException) -> None:
    flow = Workflow("second")
    stop = Mock(side_effect=error)
    flow.step(lambda: stop(), step_id="act")  # noqa: PLW0108

    assert flow.start().wait().statuses == {"act": "failed"}
    stop.side_effect = KeyboardInterrupt
    with pytest.raises(KeyboardInterrupt):
        flow.start()


async def test_stubbed_result_can_be_read_before_the_run_ends(queue: InlineQueue) -> None:
    queue.stub_result(link, "pay/stub")

    run = trial.start()

    assert run.step_result(link) == await run.astep_result(link) == "pay/stub"
    with pytest.raises(TimeoutError):
        run.step_result(paid)
    with pytest.raises(TimeoutError):
        run.result(link)


def test_stub_must_fit_its_step(queue: InlineQueue) -> None:
    queue.stub_result(link, 5)

    with pytest.raises(RunFailed, match="is no str"):
        trial.start().step_result(link)
    with pytest.raises(InvalidInput, match="no function"):
        queue.stub_result(paid, True)


def test_run_can_be_cancelled_during_a_wait(queue: InlineQueue) -> None:
    queue.freeze_time()
    run = trial.start()
    queue.advance_time("13d")

    assert run.cancel()

    assert [run.wait().statuses[each] for each in ("pause", "close")] == ["cancelled", "completed"]
    with pytest.raises(RunFailed):  # It has been undone.
        run.step_result(link)


def test_deadlines_pass_one_after_another(queue: InlineQueue) -> None:
    queue.freeze_time(datetime(2030, 1, 1, tzinfo=UTC))
    run = trial.start()

    queue.advance_time("15d")
    assert (run.step_result(paid), run.status()) == (None, "running")

    queue.advance_time("10d")
    assert run.wait().causes == ["The run timed out."]
    assert queue.now == datetime(2030, 1, 26, tzinfo=UTC)


def test_failed_run_has_the_exception_as_its_cause(queue: InlineQueue) -> None:
    queue.fail(link, error := KeyError("account"))
    queue.fail(close, OSError())

    with pytest.raises(RunFailed) as raised:
        trial.start().result(link)

    assert raised.value.__cause__ is error


def test_control_of_the_wrong_step_or_at_the_wrong_time_is_refused(queue: InlineQueue) -> None:
    def read_code(action: Any, *args: object) -> str | None:
        with pytest.raises(ApiError) as raised:
            action(*args)
        return raised.value.code

    queue.freeze_time()
    run = trial.start()

    assert read_code(run.approve, "review") == "step.waiting"
    assert read_code(run.approve, "pause") == "step.not_approval"
    assert read_code(queue.end_retest, run, "pause", "fixed") == "step.not_retest"
    queue.advance_time("15d")
    assert read_code(queue.time_out, run, pause) == "step.closed"
    assert read_code(run.send, paid, True) == "step.closed"
    assert run.status() == "running"


def test_clock_needs_a_zone_and_never_goes_back(queue: InlineQueue) -> None:
    start = datetime(2030, 1, 1, tzinfo=UTC)
    queue.freeze_time(start)

    with pytest.raises(InvalidInput, match="no time zone"):
        queue.freeze_time(start.replace(tzinfo=None))
    with pytest.raises(InvalidInput, match="cannot go back"):
        queue.advance_time(timedelta(seconds=-1))
    queue.advance_time(timedelta(0))

    assert queue.now == start


class Round(BaseModel):
    number: int = 1


@pytest.mark.usefixtures("queue")
def test_loop_keeps_a_limited_number_of_signals_for_each_step() -> None:
    loop = Workflow("loop", Round)
    gate = loop.approval("gate")
    tick, tock = (loop.receive(name, int, needs=[gate]) for name in ("tick", "tock"))

    @loop.repeat(needs=[tick, tock])
    def again() -> Round | None: ...

    run = loop.start(Round())

    with patch("runlane_sdk.testing._chains.MAX_UNREAD_VALUES", 2):
        for step, key in ((tick, "a"), (tick, "b"), (tick, "b"), (tock, "c")):
            run.send(step, 1, key=key)
        with pytest.raises(ApiError) as raised:
            run.send(tick, 1, key="c")

    assert raised.value.code == "step.queue_full"
