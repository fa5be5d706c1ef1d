"""Decides which of a worker's async functions may share a process."""

import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final

import structlog

log = structlog.get_logger(__name__)

MAX_BLOCKED_S: Final = 1.0
"""A function is isolated once it has blocked the event loop for this long."""
_FORGIVEN_PER_SECOND: Final = 0.05
"""Blocked time is forgotten at this rate, so that a rare slow call does not add up over days."""
_HINT: Final = (
    "Until this worker restarts, each attempt of the function gets its own process, and counts toward "
    "RUNLANE_WORK_SLOTS. Correct the function, or declare it with isolated=True."
)


class Isolation:
    """The kinds that must not share a process, mostly because they have disturbed other attempts.

    `on_change` is called when a kind stops sharing or begins again.
    """

    def __init__(self, on_change: Callable[[], None], clock: Callable[[], float] = time.monotonic) -> None:
        self._isolated: set[str] = set()
        self._on_change = on_change
        self._clock = clock
        self._suspected: Counter[str] = Counter()  # How many more attempts must run alone.
        self._blocked: dict[str, tuple[float, float]] = {}  # Seconds, and when they were counted.

    def may_share(self, kind: str) -> bool:
        return not (kind in self._isolated or self._suspected[kind])

    def exclude(self, kind: str) -> None:
        """Stop sharing a kind that has done nothing wrong."""
        if kind not in self._isolated:
            self._isolated.add(kind)
            self._on_change()

    def isolate(self, kind: str, reason: str) -> None:
        """Stop sharing a kind, and name it in the log. `reason` completes the sentence "The function …"."""
        if kind not in self._isolated:
            log.warning("work_function_isolated", kind=kind, reason=f"The function {reason}.", hint=_HINT)
            self.exclude(kind)

    def suspect(self, kinds: Iterable[str]) -> None:
        """Run one more attempt alone for each of `kinds`, to find out which of them causes a failure.

        Interrupted items keep their place in the queue, so those attempts are usually theirs.
        """
        self._suspected.update(kinds)
        self._on_change()

    def observe_alone(self, kind: str, *, has_crashed: bool) -> None:
        """Learn from an attempt that had a process to itself."""
        if not self._suspected[kind]:
            return
        self._suspected[kind] -= 1
        if has_crashed:
            self.isolate(kind, "crashed its process")
        self._on_change()

    def add_blocked_time(self, kind: str, seconds: float) -> bool:
        """Count time for which a kind has blocked the event loop, and return whether that is now too much."""
        now = self._clock()
        earlier_s, counted_at = self._blocked.get(kind, (0.0, now))
        total_s = max(0.0, earlier_s - (now - counted_at) * _FORGIVEN_PER_SECOND) + seconds
        self._blocked[kind] = (total_s, now)
        return total_s >= MAX_BLOCKED_S
