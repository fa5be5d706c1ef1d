"""What a worker knows about when to ask for which kinds, so that it leaves blocked and idle ones alone."""

import asyncio
import math
import time
from collections.abc import Collection, Iterable, Mapping
from datetime import timedelta

from runlane.work.claims import Outlook


class Agenda:
    """The kinds that may have an item for one claim lane, and from when.

    It only saves requests. A review asks about all kinds and about expired leases, whatever it holds.
    """

    def __init__(self) -> None:
        self.changed = asyncio.Event()
        self._due_at: dict[str, float] = {}
        self._with_backlog: set[str] = set()
        self._review_at = -math.inf

    def expect(self, kinds: Iterable[str]) -> None:
        for kind in kinds:
            self._due_at[kind] = -math.inf
            self.changed.set()

    def note_room(self, kinds: Iterable[str]) -> None:
        """Expect those of the kinds that have due items, because an item that they may wait for has ended."""
        self.expect(self._with_backlog.intersection(kinds))

    def review_in(self, delay: timedelta = timedelta(0)) -> None:
        self._review_at = min(self._review_at, time.monotonic() + delay.total_seconds())
        self.changed.set()

    def find_delay(self) -> timedelta:
        """Return the time until there is anything to ask."""
        due_at = min((self._review_at, *self._due_at.values()))
        return timedelta(seconds=max(0, due_at - time.monotonic()))

    def take_review(self, interval: timedelta) -> bool:
        """Return whether a review is due, and if so plan the next one."""
        if self._review_at > (now := time.monotonic()):
            return False
        self._review_at = now + interval.total_seconds()
        return True

    def take_due(self, served: Collection[str]) -> list[str]:
        """Return and forget the kinds that are due. What happens during their claim makes them due again."""
        now = time.monotonic()
        due = [kind for kind, due_at in self._due_at.items() if due_at <= now]
        for kind in due:
            del self._due_at[kind]
        self._with_backlog.update(due)
        return [kind for kind in due if kind in served]

    def learn(self, outlooks: Mapping[str, Outlook]) -> None:
        now = time.monotonic()
        for kind, outlook in outlooks.items():
            if not outlook.has_backlog:
                self._with_backlog.discard(kind)
            if outlook.due_in is not None:
                due_at = now + outlook.due_in.total_seconds()
                self._due_at[kind] = min(due_at, self._due_at.get(kind, math.inf))
