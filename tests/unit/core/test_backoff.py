"""Exponential back-off, the interruptible sleep and the retry loop."""

import asyncio
from datetime import timedelta
from unittest.mock import AsyncMock

import pytest

from runlane.core.backoff import Backoff, Stopped, pause, retry

NO_JITTER = (1.0, 1.0)
INITIAL = timedelta(seconds=1)
MAXIMUM = timedelta(seconds=5)


def test_delay_doubles_up_to_the_maximum() -> None:
    backoff = Backoff(INITIAL, MAXIMUM, NO_JITTER)

    assert [backoff.next().total_seconds() for _ in range(5)] == [1, 2, 4, 5, 5]


def test_reset_restores_the_initial_delay() -> None:
    backoff = Backoff(INITIAL, MAXIMUM, NO_JITTER)
    backoff.next()
    backoff.next()

    backoff.reset()

    assert backoff.next() == INITIAL


def test_delay_stays_within_jitter_range_after_many_failures() -> None:
    backoff = Backoff(INITIAL, MAXIMUM, jitter=(0.5, 1.0))

    delays = [backoff.next() for _ in range(2_000)]

    assert INITIAL / 2 <= delays[0] <= INITIAL
    assert all(MAXIMUM / 2 <= delay <= MAXIMUM for delay in delays[3:])


async def test_pause_returns_true_when_any_event_is_set() -> None:
    early, late = asyncio.Event(), asyncio.Event()
    early.set()

    assert await pause(timedelta(hours=1), late, early)


async def test_pause_returns_false_on_timeout() -> None:
    assert not await pause(timedelta(milliseconds=1), asyncio.Event())


async def test_retry_reports_each_failure_and_returns_the_result():
    call = AsyncMock(side_effect=[OSError("first"), OSError("second"), "done"])
    reported = []

    result = await retry(
        call, OSError, [timedelta(0)] * 2, on_retry=lambda error, _: reported.append(str(error))
    )

    assert (result, reported) == ("done", ["first", "second"])


@pytest.mark.parametrize(
    ("delays", "options", "attempts"),
    [
        ([timedelta(0)] * 2, {}, 3),
        ([timedelta(0)], {"only_if": lambda _: False}, 1),
        ([timedelta(0), timedelta(hours=1)], {"timeout_s": 60}, 2),
    ],
    ids=["no delay left", "permanent error", "timeout"],
)
async def test_retry_gives_up_with_the_last_error(delays, options, attempts):
    call = AsyncMock(side_effect=OSError("away"))

    with pytest.raises(OSError, match="away"):
        await retry(call, OSError, delays, **options)

    assert call.await_count == attempts


async def test_stop_interrupts_the_pause_of_a_retry():
    stop = asyncio.Event()
    call = AsyncMock(side_effect=OSError)
    asyncio.get_running_loop().call_soon(stop.set)

    with pytest.raises(Stopped):
        await retry(call, OSError, [timedelta(hours=1)], stop=stop)

    assert call.await_count == 1
