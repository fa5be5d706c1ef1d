"""A worker prefetches only as many items as it has recently finished quickly, and starts them fairly."""

from datetime import timedelta
from itertools import count
from types import SimpleNamespace
from typing import Any
from uuid import UUID

from runlane.work.kinds import AttemptLimits
from runlane.work.runner.in_flight import InFlightItem
from runlane.work.runner.prefetch import MIN_STREAK, WINDOW_S, PrefetchLimit, WaitingItems

_CLOCK = count()


class History:
    """A limit with a clock that advances as attempts end."""

    def __init__(self, max_items: int = 200) -> None:
        self.now = 0.0
        self.limit = PrefetchLimit(max_items, lambda: self.now)

    def finish(self, attempts: int, seconds: float = 0.0) -> int:
        for _ in range(attempts):
            self.now += seconds
            self.limit.observe(seconds)
        return self.limit.items


def test_limit_grows_with_a_streak_of_quick_attempts_up_to_its_maximum() -> None:
    history = History()

    assert history.finish(MIN_STREAK - 1) == 0
    assert history.finish(400 - (MIN_STREAK - 1)) == 100
    assert history.finish(5_000) == 200


def test_limit_is_the_number_of_attempts_within_the_window() -> None:
    history = History()

    assert history.finish(1_000, WINDOW_S / 9.5) == 10
    history.now += 2 * WINDOW_S
    assert history.limit.items == 0


def test_slow_attempt_stops_prefetching() -> None:
    history = History()
    history.finish(1_000)
    history.finish(1, WINDOW_S)

    assert history.finish(MIN_STREAK - 1) == 0


def test_maximum_of_zero_disables_prefetching() -> None:
    assert History(max_items=0).finish(1_000) == 0


def claim(queue: str, priority: int = 5, workspace: int = 0) -> InFlightItem:
    claimed: Any = SimpleNamespace(workspace_id=UUID(int=workspace), queue=queue, priority=priority)
    return InFlightItem(claimed, timedelta(minutes=1), AttemptLimits(), claimed_at=next(_CLOCK))


def take(waiting: WaitingItems, limit: int = 100) -> list[InFlightItem]:
    return waiting.take_while(lambda _: True, limit)


def test_queues_take_turns_and_priority_orders_each_of_them() -> None:
    waiting = WaitingItems(lambda _: None)
    items = [claim("bulk", 8), claim("bulk", 9), claim("bulk", 7), claim("mail", 1), claim("mail", 2)]

    waiting.add(items)

    assert take(waiting) == [items[1], items[4], items[0], items[3], items[2]]


def test_queue_that_was_served_least_recently_goes_first() -> None:
    waiting = WaitingItems(lambda _: None)
    waiting.add([claim("mail"), claim("bulk"), claim("bulk")])
    take(waiting, 2)

    waiting.add([late := claim("mail")])

    assert take(waiting, 1) == [late]


def test_more_queues_give_a_workspace_no_more_turns() -> None:
    waiting = WaitingItems(lambda _: None)
    waiting.add([claim("a"), claim("b"), claim("c"), claim("a", workspace=1), claim("a", workspace=1)])

    assert [item.claimed.workspace_id.int for item in take(waiting)] == [0, 1, 0, 1, 0]
