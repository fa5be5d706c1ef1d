"""The relay's watermark never passes an unsequenced event, for any interleaving of transactions."""

from dataclasses import dataclass, field
from datetime import UTC, datetime
from uuid import UUID

from hypothesis import given
from hypothesis import strategies as st

from runlane.bus.outbox import Bound, Bus, Sequenced
from runlane.events import BusEvent, Envelope

EVENT = BusEvent(Envelope(UUID(int=1), "job.created", UUID(int=2), "job/1", {}), 1, datetime.now(UTC))

WORKSPACES = 3

ACTS = st.lists(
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
class World:
    """A model of producer transactions and of the relay that sequences their committed events."""

    bound: Bound = field(default_factory=Bound)
    next_id: int = 1
    next_transaction: int = 1
    drawn: dict[int, list[int]] = field(default_factory=dict)
    """The outbox ids drawn by each open transaction."""
    waiting: set[int] = field(default_factory=set)
    """Ids that are committed but not yet sequenced."""

    def run(self, act: str, which: int, limit: int) -> None:
        running = sorted(self.drawn)
        if act == "begin":
            self.drawn[self.next_transaction] = []
            self.next_transaction += 1
        elif act == "relay":
            self.look()
            self.number(limit)
        elif act == "relay with a concurrent commit":
            self.look()
            self.end(which, is_committed=True)
            self.number(limit)
        elif act == "snapshot":
            self.look()
        elif running and act == "draw":
            self.drawn[running[which % len(running)]].append(self.next_id)
            self.next_id += 1
        elif running:
            self.end(which, is_committed=act == "commit")

    def end(self, which: int, *, is_committed: bool) -> None:
        running = sorted(self.drawn)
        if running:
            ids = self.drawn.pop(running[which % len(running)])
            self.waiting |= set(ids) if is_committed else set()

    def look(self) -> None:
        oldest = min(self.drawn, default=self.next_transaction)
        has_more = any(i > self.bound.last_id for i in self.waiting)
        self.bound.note_look(Bus(0, None, None, None, has_more, oldest, self.next_transaction))

    def number(self, limit: int) -> None:
        window, given_now = in_turn(sorted(i for i in self.waiting if i > self.bound.last_id), limit)
        self.waiting -= given_now
        left_over = sorted(set(window) - given_now)
        none_left_to = left_over[0] - 1 if left_over else max(window, default=0)
        self.bound.note_numbers(Sequenced(0, [EVENT] * len(given_now), none_left_to), limit)


def in_turn(waiting: list[int], limit: int) -> tuple[list[int], set[int]]:
    """Return the oldest ids, and the ids that round-robin selection would sequence."""
    window = waiting[:limit]
    turns: dict[int, int] = {}
    seen: list[tuple[int, int]] = []
    for i in window + (one_of_each(waiting[limit:]) if len(window) == limit else []):
        turns[i % WORKSPACES] = turns.get(i % WORKSPACES, 0) + 1
        seen.append((turns[i % WORKSPACES], i))
    return window, {i for _, i in sorted(seen)[:limit]}


def one_of_each(ids: list[int]) -> list[int]:
    return [min(same) for n in range(WORKSPACES) if (same := [i for i in ids if i % WORKSPACES == n])]


@given(acts=ACTS, limit=st.integers(1, 4))
def test_unsequenced_events_stay_above_the_watermark(acts: list[tuple[str, int]], limit: int) -> None:
    world = World()
    for act, which in acts:
        world.run(act, which, limit)

        unnumbered = world.waiting.union(*world.drawn.values())
        assert all(i > world.bound.last_id for i in unnumbered)


@given(acts=ACTS, limit=st.integers(1, 4))
def test_watermark_catches_up_once_all_transactions_end(acts: list[tuple[str, int]], limit: int) -> None:
    world = World()
    for act, which in acts:
        world.run(act, which, limit)
    while world.drawn:
        world.end(0, is_committed=True)
    newest = max(world.waiting, default=0)

    for _ in range(len(world.waiting) + 3):
        world.run("relay", 0, limit)

    assert not world.waiting
    assert world.bound.last_id >= newest
