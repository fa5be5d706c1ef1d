"""Snoozes in a test without a server. They take no time, but count toward their limit."""

from collections.abc import Callable
from datetime import timedelta
from typing import TypeVar

from runlane_sdk.snoozes import SnoozeLimitReached, find_snooze

ResultT = TypeVar("ResultT")


class InlineSnoozes:
    """The snoozes of one task, over all its attempts."""

    def __init__(self) -> None:
        self.count = 0
        self._elapsed = timedelta(0)

    def run(self, call: Callable[[], ResultT], goes_on: Callable[[], bool] = lambda: True) -> ResultT | None:
        """Repeat `call` while it raises `Snooze`. Raise `SnoozeLimitReached` where a server would.

        `goes_on` is asked after each snooze. If it says no, return None.
        """
        while True:
            try:
                return call()
            except Exception as error:
                if not (snooze := find_snooze(error)):
                    raise
                if self._elapsed >= snooze.limit:
                    raise SnoozeLimitReached.after(snooze.limit) from None
            self._elapsed = min(self._elapsed + snooze.delay, snooze.limit)
            self.count += 1
            if not goes_on():
                return None
