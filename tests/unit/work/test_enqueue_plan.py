"""Property tests for the ordering and deduplication of an enqueued batch."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.core.errors import Invalid
from runlane.work.enqueue import make_plan
from runlane.work.model import NewItem

EDGES = st.integers(1, 8).flatmap(
    lambda size: st.lists(
        st.lists(st.integers(0, size - 1), max_size=3, unique=True), min_size=size, max_size=size
    )
)


def build_items(edges: list[list[int]]) -> list[NewItem]:
    return [NewItem("k", "general", 5, "{}", after=tuple(after)) for after in edges]


def is_acyclic(edges: list[list[int]]) -> bool:
    """Return whether the items can be ordered with each after its dependencies."""
    done: set[int] = set()
    while ready := [index for index, after in enumerate(edges) if index not in done and done >= set(after)]:
        done.update(ready)
    return len(done) == len(edges)


@given(edges=EDGES)
def test_plan_orders_dependencies_first_or_rejects_the_cycle(edges: list[list[int]]) -> None:
    if not is_acyclic(edges):
        with pytest.raises(Invalid, match=r"wait"):
            make_plan(build_items(edges))
        return
    plan = make_plan(build_items(edges))

    assert sorted(plan.order) == list(range(len(edges)))
    positions = {index: n for n, index in enumerate(plan.order)}
    assert all(positions[dep] < positions[index] for index, after in enumerate(edges) for dep in after)


@given(keys=st.lists(st.sampled_from(["a", "b", None]), min_size=1, max_size=8))
def test_items_with_the_same_key_are_deduplicated(keys: list[str | None]) -> None:
    items = [NewItem("k", "general", 5, "{}", key=key) for key in keys]

    plan = make_plan(items)

    assert [items[first].key for first in plan.first_index] == keys
    named = [key for key in keys if key is not None]
    assert len(plan.order) == len(keys) - len(named) + len(set(named))
