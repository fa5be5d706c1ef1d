"""What a test can do with a step and a run: call it, stub it, move its clock and read its errors."""

import pickle
from datetime import UTC, datetime
from typing import Any

import pytest

from runlane_sdk import InvalidInput, RunFailed, Workflow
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
