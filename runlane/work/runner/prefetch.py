"""Prefetching: claiming more work items than there are free slots, while handlers finish quickly.

A claim query and waking a handler process each cost more than a short handler, so prefetching spreads these
costs over many items. A prefetched item is leased like a running one, and no other worker can take it. A
worker therefore prefetches only what it expects to start within `WINDOW_S`, and releases an item that has
waited for `MAX_WAIT_S`.
"""

import asyncio
import time
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Iterable
from typing import Final
from uuid import UUID

from runlane.work.model import queue_key
from runlane.work.runner.in_flight import InFlightItem

WINDOW_S: Final = 0.1
"""An attempt is quick if it ends within this time."""
MAX_WAIT_S: Final = 1.0
MAX_RECENT: Final = 1_000
"""For how many workspaces, and how many queues, a worker remembers the order in which it served them."""

MIN_STREAK: Final = 50
"""The number of quick attempts in a row after which prefetching begins."""
_STREAK_PER_ITEM: Final = 4
"""Quick attempts in a row per prefetched item, so that a mix with slow ones causes few releases."""


class PrefetchLimit:
    """Estimates how many work items to claim in advance, from how quickly recent attempts finished."""

    def __init__(self, max_items: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._streak = 0
        self._ended_at: deque[float] = deque(maxlen=max_items)

    @property
    def items(self) -> int:
        if self._streak < MIN_STREAK:
            return 0
        recent = len(self._ended_at) - bisect_left(self._ended_at, self._clock() - WINDOW_S)
        return min(recent, self._streak // _STREAK_PER_ITEM)

    def observe(self, seconds: float) -> None:
        """Update the estimate of how many items to claim in advance, after an attempt took `seconds`."""
        self._streak = self._streak + 1 if seconds < WINDOW_S else 0
        self._ended_at.append(self._clock())

    def reset(self) -> None:
        self._streak = 0


class WaitingItems:
    """Work items that have been claimed but not started.

    Workspaces take turns, and so do the queues of each workspace. The items of a queue are ordered by
    priority and then by claim time.

    Items that have waited for `MAX_WAIT_S` since their claim are removed and passed to `on_overdue`.
    """

    def __init__(self, on_overdue: Callable[[list[InFlightItem]], None]) -> None:
        self._on_overdue = on_overdue
        self._items: list[InFlightItem] = []
        self._recent_workspaces: dict[UUID, None] = {}  # An ordered set.
        self._recent_queues: dict[str, None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._items)

    @property
    def recent_workspaces(self) -> tuple[UUID, ...]:
        """The workspaces whose items have been taken to start, the latest last."""
        return tuple(self._recent_workspaces)

    @property
    def recent_queues(self) -> tuple[str, ...]:
        """The `queue_key` of each queue whose items have been taken to start, the latest last."""
        return tuple(self._recent_queues)

    def add(self, items: Iterable[InFlightItem]) -> None:
        by_priority = sorted([*self._items, *items], key=_priority_order)
        by_queue = _take_turns(by_priority, _get_queue, self._recent_queues)
        self._items = _take_turns(by_queue, _get_workspace, self._recent_workspaces)

    def take_first(self, condition: Callable[[InFlightItem], bool]) -> InFlightItem | None:
        """Remove and return the first item that meets a condition, or None if there is none."""
        index = next((index for index, item in enumerate(self._items) if condition(item)), None)
        return None if index is None else self._take(index)

    def take_while(self, condition: Callable[[InFlightItem], bool], limit: int) -> list[InFlightItem]:
        """Remove and return up to `limit` items from the front, for as long as they meet `condition`."""
        taken: list[InFlightItem] = []
        while self._items and len(taken) < limit and condition(self._items[0]):
            taken.append(self._take(0))
        return taken

    def _take(self, index: int) -> InFlightItem:
        item = self._items.pop(index)
        _mark_served(self._recent_workspaces, _get_workspace(item))
        _mark_served(self._recent_queues, _get_queue(item))
        return item

    def take_all(self) -> list[InFlightItem]:
        taken, self._items = self._items, []
        self.schedule_expiry()
        return taken

    def schedule_expiry(self) -> None:
        """Set the timer that removes claimed work items once they have waited `MAX_WAIT_S` without starting.

        Call this after starting all the items that can start now.
        """
        if self._timer is not None:
            self._timer.cancel()
        if self._items:
            delay_s = min(item.claimed_at for item in self._items) + MAX_WAIT_S - time.monotonic()
            self._timer = asyncio.get_running_loop().call_later(max(delay_s, 0), self._expire)

    def _expire(self) -> None:
        cutoff = time.monotonic() - MAX_WAIT_S
        overdue = [item for item in self._items if item.claimed_at <= cutoff]
        self._items = [item for item in self._items if item.claimed_at > cutoff]
        self.schedule_expiry()
        if overdue:
            self._on_overdue(overdue)


def _priority_order(item: InFlightItem) -> tuple[int, float]:
    return -item.claimed.priority, item.claimed_at


def _get_workspace(item: InFlightItem) -> UUID:
    return item.claimed.workspace_id


def _get_queue(item: InFlightItem) -> str:
    return queue_key(item.claimed.workspace_id, item.claimed.queue)


def _take_turns[GroupT](
    items: Iterable[InFlightItem], get_group: Callable[[InFlightItem], GroupT], recent: Iterable[GroupT]
) -> list[InFlightItem]:
    """Interleave the groups, beginning with the least recently served. Each keeps the order of its items."""
    recency = {group: index for index, group in enumerate(recent)}
    turns: Counter[GroupT] = Counter()
    order = {}
    for item in items:
        group = get_group(item)
        turns[group] += 1
        order[item] = turns[group], recency.get(group, -1), item.claimed_at
    return sorted(order, key=order.__getitem__)


def _mark_served[GroupT](recent: dict[GroupT, None], group: GroupT) -> None:
    recent.pop(group, None)
    recent[group] = None
    if len(recent) > MAX_RECENT:
        del recent[next(iter(recent))]
