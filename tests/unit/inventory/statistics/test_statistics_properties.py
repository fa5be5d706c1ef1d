"""Property tests for event counting."""

from collections import Counter
from datetime import UTC, datetime, timedelta
from random import Random
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.bridge.events import BusEvent, Envelope
from runlane.core.severities import RecordSeverity
from runlane.inventory.statistics.model import EVENT_COUNTERS, CounterKey, count_events, find_affected

pytestmark = pytest.mark.ci

EVENTS = st.builds(
    lambda number, name, workspace, hours, severity: BusEvent(
        Envelope(
            UUID(int=number),
            name,
            UUID(int=workspace),
            "x/1",
            {
                "severity": severity,
                **dict.fromkeys(("target_id", "asset_id", "run_id"), str(UUID(int=number))),
            },
        ),
        number + 1,
        datetime(2026, 12, 1, tzinfo=UTC) + timedelta(hours=hours),
    ),
    st.integers(0, 2**64),
    st.sampled_from(sorted(EVENT_COUNTERS)),
    st.integers(1, 3),
    st.integers(0, 100),
    st.sampled_from(list(RecordSeverity)),
)


@given(st.lists(EVENTS, max_size=50), st.randoms(use_true_random=False), st.integers(1, 10))
def test_counts_do_not_depend_on_order_or_batching(events: list[BusEvent], random: Random, size: int) -> None:
    shuffled = random.sample(events, len(events))
    batches = [shuffled[start : start + size] for start in range(0, len(shuffled), size)]

    added: Counter[CounterKey] = Counter()
    for batch in batches:
        added += count_events(batch)

    assert added == count_events(events)
    assert sum(added.values()) == len(events)
    for kind in range(3):
        assert find_affected(events)[kind] == set().union(*(find_affected(batch)[kind] for batch in batches))
