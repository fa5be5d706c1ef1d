"""Exponential back-off and the interruptible sleep."""

import asyncio
from datetime import timedelta

from runlane.core.backoff import Backoff, pause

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
