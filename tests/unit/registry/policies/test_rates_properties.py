"""Properties of rate share allocation and request spacing."""

from collections.abc import Hashable
from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from runlane.core.rate import (
    DEFAULT_SHARE_PER_S,
    MAX_RATE,
    MAX_SHARES,
    RateAllocator,
    RateBudget,
    RequestSpacer,
)

RATES = st.integers(1, 2_000) | st.integers(1, MAX_RATE)
KEYS = st.lists(st.sampled_from("abc"), min_size=1, max_size=3, unique=True)


@given(st.dictionaries(st.sampled_from("abc"), RATES), st.lists(KEYS, max_size=60))
def test_shares_never_add_up_to_more_than_any_rate_that_covers_them(
    rates: dict[str, int], jobs: list[list[str]]
) -> None:
    allocator = RateAllocator(
        dict[Hashable, RateBudget]({key: RateBudget(rate) for key, rate in rates.items()})
    )

    allocated = [(keys, allocator.allocate(keys)) for keys in jobs]

    for key, rate in rates.items():
        assert sum(share or 0 for keys, share in allocated if key in keys) <= rate
    for keys, share in allocated:
        assert (share is None) == (not rates.keys() & set(keys))
        assert share is None or share == 0 or share >= 1


@given(st.dictionaries(st.sampled_from("abc"), RATES, min_size=1), st.lists(KEYS, max_size=60))
def test_job_waits_only_when_an_applicable_limit_is_exhausted(
    rates: dict[str, int], jobs: list[list[str]]
) -> None:
    held: dict[Hashable, RateBudget] = {key: RateBudget(rate) for key, rate in rates.items()}
    allocator = RateAllocator(held)

    for keys in jobs:
        share = allocator.allocate(keys)
        is_full = any(held[key].remaining == 0 for key in keys if key in held)
        assert share != 0 or is_full
        assert set(allocator.exhausted_keys()) == {
            key for key, rate in held.items() if rate.used >= rate.per_second
        }


@given(RATES, st.integers(1, 2_000))
def test_share_is_at_least_the_required_or_the_whole_rate(rate: int, need: int) -> None:
    allocator = RateAllocator({"a": RateBudget(rate)}, need)

    shares = []
    while share := allocator.allocate(["a"]):
        shares.append(share)

    assert shares
    assert all(share >= min(need, rate) for share in shares)
    assert rate - sum(shares) < min(need, rate)
    assert allocator.exhausted_keys() == ["a"]


@given(RATES)
def test_rate_is_fully_allocated_to_a_bounded_number_of_jobs(rate: int) -> None:
    allocator = RateAllocator({"a": RateBudget(rate)})

    shares = []
    while share := allocator.allocate(["a"]):
        shares.append(share)

    assert sum(shares) == rate
    assert len(shares) <= max(MAX_SHARES, -(-rate // DEFAULT_SHARE_PER_S))
    assert len(shares) <= MAX_SHARES or rate < MAX_SHARES * DEFAULT_SHARE_PER_S


@given(st.floats(0.5, 10_000), st.lists(st.floats(0, 0.5), min_size=2, max_size=80))
def test_requests_are_spaced_according_to_rate(rate: float, pauses: list[float]) -> None:
    spacing, now = RequestSpacer(rate), 0.0
    send_times = []

    for pause in pauses:
        now += pause
        send_times.append(now + spacing.wait_s(now))

    apart = [later - earlier for earlier, later in pairwise(send_times)]
    assert all(gap >= 1 / rate - 1e-6 for gap in apart)
    assert send_times[0] == pauses[0]
