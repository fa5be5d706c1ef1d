"""Which approvals are asked again when a conversion changes a value."""

import pytest

from runlane.registry.compatibility.conversions import _list_witnesses
from runlane_sdk._engine.arguments import INPUT
from runlane_sdk._engine.step_graph import Condition

RUN = {
    "quote": {"has_result_since": 1, "closed_at": 1},
    "review": {"needs": ["quote"], "approved_at": 2, "closed_at": 2},
    "charge": {"needs": ["review"]},
}
BESIDE = {"review": {"needs": []}}
LATE = {"quote": {"has_result_since": 3}}
CASES = {
    "result above it": ("quote", {}, True),
    "result that it was shown beside it": (
        "quote",
        BESIDE | {"charge": {"needs": ["review", "quote"]}},
        True,
    ),
    "result that no step below it takes": ("quote", BESIDE, False),
    "result that came after it": ("quote", BESIDE | LATE | {"charge": {"needs": ["review", "quote"]}}, False),
    "input": (INPUT, BESIDE | LATE, True),
    "not yet given": (INPUT, {"review": {"approved_at": None}}, False),
    "all below it has ended": (INPUT, {"charge": {"closed_at": 3}}, False),
    "a later step is open": (INPUT, {"charge": {"closed_at": 3}, "mail": {"needs": ["charge"]}}, True),
    "a step after any of several is open": (INPUT, {"charge": {"condition": Condition.ANY}}, True),
    "only a clean-up is open": (INPUT, {"charge": {"condition": Condition.ALWAYS}}, False),
}


@pytest.mark.parametrize("case", CASES)
def test_approval_is_outdated_if_it_was_given_for_the_value_and_still_guards_a_step(case):
    source, changes, is_outdated = CASES[case]
    default = dict.fromkeys(("approved_at", "closed_at", "has_result_since"))
    default |= {"needs": [], "condition": Condition.SUCCESS}
    steps = {
        key: default | {"step_id": key} | RUN.get(key, {}) | changes.get(key, {}) for key in RUN | changes
    }

    assert list(_list_witnesses(steps, source)) == ["review"] * is_outdated
