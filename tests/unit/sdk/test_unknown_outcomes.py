"""Which exceptions say that an attempt had no effect."""

from concurrent.futures import Future

import pytest

from runlane_sdk import PermanentError, Skip, TransientError, task
from runlane_sdk._transport.protocol import build_failure


@pytest.mark.parametrize(
    ("error", "had_no_effect"),
    [
        (Skip(), True),
        (PermanentError("Declined."), True),
        (TransientError("Busy."), False),
        (KeyError(), False),
    ],
)
def test_only_skip_and_permanent_error_deny_an_effect(error: Exception, had_no_effect: bool) -> None:
    with pytest.raises(type(error)):
        raise error

    assert build_failure(error).had_no_effect is had_no_effect


def test_errors_that_runlane_raises_in_a_task_deny_nothing() -> None:
    reply = Future[None]()
    reply.set_exception(PermanentError("The step is not upstream."))

    for call in (lambda: task(lambda: None), reply.result):
        with pytest.raises(PermanentError) as raised:
            call()
        assert not build_failure(raised.value).had_no_effect
