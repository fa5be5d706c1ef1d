"""The table of `docs/concepts/workflows.md`, "Late successes", as pure decisions."""

from dataclasses import replace
from typing import Any
from uuid import uuid4

import pytest

from runlane_sdk._engine.late_successes import (
    KeyOutcomes,
    LateEffect,
    Reopening,
    describe_new_debts,
    list_affected,
    plan_reopening,
    reopen_loose_ends,
)
from runlane_sdk._engine.run_state import RunState
from runlane_sdk._engine.step_graph import LooseEnds, StepStatus
from tests.support.registry.step_graphs import done, task, undo

NO_EFFECT = KeyOutcomes(has_completed=False, is_unknown=False)
UNKNOWN = KeyOutcomes(has_completed=False, is_unknown=True)
COMPLETED = KeyOutcomes(has_completed=True, is_unknown=False)
NO_DEBTS = LooseEnds([], [], [])


def effect(step_id: str, **facts: Any) -> LateEffect:
    return LateEffect(uuid4(), uuid4(), step_id, uuid4(), "", **facts)


@pytest.mark.parametrize(
    ("own", "affected"),
    [
        ({}, [("parent", False)]),
        ({"has_undo": True}, [("own", False)]),
        ({"is_pivot": True}, [("own", True), ("parent", True), ("root", False)]),
        ({"has_undo": True, "is_live": True}, []),
        ({"is_undo": True}, []),
    ],
)
def test_task_concerns_its_nearest_undo_and_pivot_all_ancestors(
    own: dict[str, bool], affected: list[tuple[str, bool]]
) -> None:
    ancestors = [
        effect("parent", has_undo=True, is_pivot=True),
        effect("plain"),
        effect("root", has_undo=True),
    ]

    found = list_affected([effect("own", **own), *ancestors])

    assert [(each.step_id, each.is_pivot) for each in found] == affected


@pytest.mark.parametrize(
    ("facts", "outcomes", "is_partial", "reopened"),
    [
        ({}, UNKNOWN, False, ["undo_a"]),
        ({}, UNKNOWN, True, ["undo_a"]),
        ({}, COMPLETED, False, ["undo_a"]),
        ({}, COMPLETED, True, []),
        ({}, NO_EFFECT, False, []),
        ({"is_pivot": True}, NO_EFFECT, False, ["a", "undo_a"]),
        ({"is_pivot": True}, COMPLETED, True, []),
        ({"is_pivot": True, "is_live": True}, NO_EFFECT, False, []),
    ],
)
def test_only_the_steps_that_the_effect_contradicts_are_reopened(
    facts: dict[str, bool], outcomes: KeyOutcomes, is_partial: bool, reopened: list[str]
) -> None:
    steps = [done("b"), undo("b"), task("a"), replace(undo("a"), is_partial=is_partial)]

    assert plan_reopening(effect("a", **facts), outcomes, steps).step_ids == reopened


@pytest.mark.parametrize(
    ("retained", "is_open", "owed"),
    [
        (None, False, ["undo_a", "undo_b"]),
        (None, True, ["stored"]),
        ([], False, ["undo_a"]),
        ([], True, ["stored", "undo_a"]),
    ],
)
def test_run_with_a_rerun_takes_back_only_the_reopened_debt(
    retained: list[str] | None, is_open: bool, owed: list[str]
) -> None:
    undos = [replace(undo(step_id), status=StepStatus.FAILED) for step_id in "ab"]
    run = RunState([done("a"), done("b"), *undos], retained_steps=retained)

    loose = reopen_loose_ends(run, Reopening(None, undos[0]), LooseEnds(["stored"], [], []), is_open=is_open)

    assert loose == LooseEnds(owed, [], [])


def test_alert_names_only_new_debts() -> None:
    before = LooseEnds(["undo_b"], [], [])

    text = describe_new_debts(effect("a"), before, LooseEnds(["undo_a", "undo_b"], [], ["a"]))

    assert text == (
        "A task of step a succeeded after it was given up. Record the outcome of this pivot again: a. "
        "Its effect may stand, so run or settle this undo: undo_a."
    )
    assert describe_new_debts(effect("a"), before, before) is None
    assert describe_new_debts(effect("a"), before, NO_DEBTS) is None
