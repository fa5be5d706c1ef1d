"""What a plan shows, and which changes of it need another confirmation."""

from dataclasses import replace

import pytest

from runlane.core.errors import Conflict
from runlane.registry.runs.action_plans import build_plan, require_shown
from runlane.registry.runs.forecasts import PlannedStep, Proviso, StepEffect

PIVOT = PlannedStep("pay", StepEffect.RUN, is_pivot=True)
CALLING = {StepEffect.FINISH, StepEffect.RUN, StepEffect.REPEAT, StepEffect.COMPENSATE}


@pytest.mark.parametrize(
    ("is_pivot", "expected"), [(False, {StepEffect.REPEAT, StepEffect.COMPENSATE}), (True, CALLING)]
)
def test_new_compensation_repetition_or_call_of_a_pivot_needs_another_confirmation(
    is_pivot: bool, expected: set[StepEffect]
) -> None:
    shown = build_plan("", [replace(PIVOT, path="first")]).shown
    refused = set()
    for effect in StepEffect:
        step = PlannedStep("pay", effect, Proviso.FAILURE, is_pivot=is_pivot)
        try:
            require_shown(build_plan("", [replace(PIVOT, path="first"), step]), shown)
        except Conflict:
            refused.add(effect)

    assert refused == expected


def test_pivot_that_may_have_taken_effect_needs_a_confirmation_of_its_own() -> None:
    unknown = replace(PIVOT, is_outcome_unknown=True)
    plan = build_plan("", [unknown, replace(unknown, path="owed", effect=StepEffect.OWE)])

    assert list(plan.unknown_pivots.values()) == ["pay"]
    require_shown(build_plan("", [replace(PIVOT, children=3)]), plan.shown)
    with pytest.raises(Conflict, match=r"more than you confirmed: pay\."):
        require_shown(plan, build_plan("", [PIVOT]).shown)


def test_certain_steps_come_first_and_are_described_by_their_risk() -> None:
    steps = [
        PlannedStep("mail", StepEffect.CANCEL, Proviso.APPROVAL),
        PlannedStep("refund", StepEffect.COMPENSATE, children=1),
        replace(PIVOT, children=2),
        replace(PIVOT, path="wire", is_outcome_unknown=True),
        replace(PIVOT, path="book", effect=StepEffect.REUSE),
    ]

    assert [(line.label, line.steps) for line in build_plan("", steps).lines] == [
        ("Keeps its result", ["book"]),
        ("Compensation runs", ["refund"]),
        ("Runs", ["pay (irreversible; 2 children)", "wire (irreversible, and may have taken effect)"]),
        ("May be cancelled, if approved", ["mail"]),
    ]
