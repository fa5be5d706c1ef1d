"""The relay's watermark never passes an unsequenced event, for any interleaving of transactions."""

from dataclasses import dataclass, field
from datetime import UTC, datetime
from uuid import UUID

from hypothesis import example, given
from hypothesis import strategies as st

from runlane.bridge.bus.outbox import BusSnapshot, SequencedBatch, Watermark
from runlane.bridge.events import BusEvent, Envelope

EVENT = BusEvent(Envelope(UUID(int=1), "job.created", UUID(int=2), "job/1", {}), 1, datetime.now(UTC))

WORKSPACES = 3

ACTIONS = st.lists(
    st.tuples(
        st.sampled_from(
            [
                "begin",
                "draw",
                "draw",
                "commit",
                "abort",
                "relay",
                "relay with a concurrent commit",
                "snapshot",
            ]
        ),
        st.integers(0, 3),
    ),
    min_size=20,
    max_size=40,
)
"""Pairs of an action and the index of the open transaction that it applies to."""


@dataclass
class OutboxModel:
    """A model of producer transactions and of the relay that sequences their committed events."""

    watermark: Watermark = field(default_factory=Watermark)
    next_id: int = 1
    next_transaction: int = 1
    drawn: dict[int, list[int]] = field(default_factory=dict)
    """The outbox ids drawn by each open transaction."""
    waiting: set[int] = field(default_factory=set)
    """Ids that are committed but not yet sequenced."""

    def run(self, action: str, index: int, limit: int) -> None:
        running = sorted(self.drawn)
        if action == "begin":
            self.drawn[self.next_transaction] = []
            self.next_transaction += 1
        elif action == "relay":
            self.snapshot()
            self.sequence(limit)
        elif action == "relay with a concurrent commit":
            self.snapshot()
            self.end(index, is_committed=True)
            self.sequence(limit)
        elif action == "snapshot":
            self.snapshot()
        elif running and action == "draw":
            self.drawn[running[index % len(running)]].append(self.next_id)
            self.next_id += 1
        elif running:
            self.end(index, is_committed=action == "commit")

    def end(self, index: int, *, is_committed: bool) -> None:
        running = sorted(self.drawn)
        if running:
            ids = self.drawn.pop(running[index % len(running)])
            self.waiting |= set(ids) if is_committed else set()

    def snapshot(self) -> None:
        oldest = min(self.drawn, default=self.next_transaction)
        has_more = any(i > self.watermark.last_id for i in self.waiting)
        self.watermark.observe_snapshot(BusSnapshot(0, None, has_more, oldest, self.next_transaction))

    def sequence(self, limit: int) -> None:
        window, selected = select_round_robin(
            sorted(i for i in self.waiting if i > self.watermark.last_id), limit
        )
        self.waiting -= selected
        left_over = sorted(set(window) - selected)
        complete_to_id = left_over[0] - 1 if left_over else max(window, default=0)
        events, highest_id = [EVENT] * len(selected), max(selected, default=0)
        self.watermark.observe_batch(
            SequencedBatch(0, events, complete_to_id, len(selected) < limit, highest_id=highest_id)
        )


def select_round_robin(waiting: list[int], limit: int) -> tuple[list[int], set[int]]:
    """Return the oldest ids, and the ids that round-robin selection would sequence."""
    window = waiting[:limit]
    ranks: dict[int, int] = {}
    seen: list[tuple[int, int]] = []
    for i in window + (first_per_workspace(waiting[limit:]) if len(window) == limit else []):
        ranks[i % WORKSPACES] = ranks.get(i % WORKSPACES, 0) + 1
        seen.append((ranks[i % WORKSPACES], i))
    return window, {i for _, i in sorted(seen)[:limit]}


def first_per_workspace(ids: list[int]) -> list[int]:
    return [min(same) for n in range(WORKSPACES) if (same := [i for i in ids if i % WORKSPACES == n])]


@given(actions=ACTIONS, limit=st.integers(1, 4))
def test_unsequenced_events_stay_above_the_watermark(actions: list[tuple[str, int]], limit: int) -> None:
    model = OutboxModel()
    for action, index in actions:
        model.run(action, index, limit)

        unnumbered = model.waiting.union(*model.drawn.values())
        assert all(i > model.watermark.last_id for i in unnumbered)


NEWEST_ID_SEQUENCED_FIRST = [("begin", 0)] * 2 + [("draw", i) for i in (0, 1, 0, 0, 0)] + [("abort", 1)]


@given(actions=ACTIONS, limit=st.integers(1, 4))
@example(actions=NEWEST_ID_SEQUENCED_FIRST, limit=3)
def test_watermark_catches_up_once_all_transactions_end(actions: list[tuple[str, int]], limit: int) -> None:
    model = OutboxModel()
    for action, index in actions:
        model.run(action, index, limit)
    while model.drawn:
        model.end(0, is_committed=True)
    newest = max(model.waiting, default=0)

    for _ in range(len(model.waiting) + 3):
        model.run("relay", 0, limit)

    assert not model.waiting
    assert model.watermark.last_id >= newest
