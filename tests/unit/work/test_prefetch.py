"""A worker prefetches only as many items as it has recently finished quickly."""

from runlane.work.runner.prefetch import MIN_STREAK, WINDOW_S, PrefetchLimit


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
