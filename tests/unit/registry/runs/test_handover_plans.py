"""Which steps a rerun with another release's graph keeps, and when it is refused."""

from dataclasses import replace
from typing import Any

import pytest

from runlane_sdk import ApiError
from runlane_sdk._engine.definitions.environment import Environment
from runlane_sdk._engine.definitions.model import Definition
from runlane_sdk._engine.definitions.parser import parse_definition
from runlane_sdk._engine.handovers import PastWork, plan_handover
from runlane_sdk._engine.rerun_plans import RerunPlan
from runlane_sdk._engine.step_graph import Step, StepStatus

Graph = dict[str, dict[str, Any]]


def task(*needs: str, **options: object) -> dict[str, Any]:
    return {"run": "task:shop.work", **({"needs": list(needs)} if needs else {}), **options}


def approval(*needs: str) -> dict[str, Any]:
    return {"run": "approval", "needs": list(needs)}


ORDER: Graph = {
    "charge": task(),
    "refund": task(undoes="charge"),
    "mail": task("charge"),
    "review": approval("mail"),
    "ship": task("review"),
}
APPROVED = {"charge": "completed", "mail": "completed", "review": "completed"}


def parse(graph: Graph) -> Definition:
    return parse_definition({"name": "order", "jobs": graph}, Environment())


def without(graph: Graph, step_id: str) -> Graph:
    return {key: each for key, each in graph.items() if key != step_id}


def plan(
    new: Graph,
    statuses: dict[str, str],
    old: Graph = ORDER,
    unknown: str = "",
    refused: str = "",
    **request: Any,
) -> RerunPlan:
    """A step without a status was cancelled."""
    definition = parse(old)
    steps = []
    for each in definition.steps:
        status = StepStatus(statuses.get(each.step_id, "cancelled"))
        step = Step(each.step_id, each.tool_id, status, each.needs, condition=each.condition, task=each.task)
        has_results = status is StepStatus.COMPLETED
        steps.append(
            replace(
                step,
                is_pivot=each.pivot,
                has_results=has_results,
                has_unknown_outcome=each.step_id == unknown,
            )
        )
    completed = [step.step_id for step in steps if step.has_results and step.task]
    return plan_handover(steps, parse(new), PastWork(definition, completed, refused.split()), **request)[0]


def test_new_steps_run_and_approvals_are_asked_again_but_completed_work_stands() -> None:
    new = ORDER | {"screen": approval(), "charge": task("screen")}

    found = plan(new, APPROVED)

    assert found.repeated == {"screen", "review", "ship", "refund"}
    assert (found.resumed, found.renewed) == ({"ship"}, set())


def test_approval_that_guards_nothing_remaining_is_not_asked_again() -> None:
    assert plan(without(ORDER, "ship") | {"file": task("mail")}, APPROVED).repeated == {"file", "refund"}


@pytest.mark.parametrize("new", [ORDER, without(ORDER, "refund")])
def test_compensated_step_runs_again_with_new_keys_and_the_steps_below_it_stand(new: Graph) -> None:
    found = plan(new, APPROVED | {"refund": "completed", "ship": "failed"})

    assert "charge" in found.repeated & found.renewed
    assert "mail" not in found.repeated


def test_named_step_is_repeated_with_the_steps_below_it() -> None:
    found = plan(ORDER, APPROVED, from_step="mail")

    assert (found.repeated, found.resumed) == ({"mail", "review", "ship", "refund"}, set())


def test_skipped_branch_is_decided_anew_only_if_something_above_it_changes() -> None:
    old = {"small": task(), "pack": task("small"), "bill": task()}
    statuses = {"small": "skipped", "pack": "skipped", "bill": "failed"}

    assert plan(old, statuses, old).repeated == {"bill"}
    assert plan(old | {"pack": task()}, statuses, old).repeated == {"bill", "pack"}
    assert plan(old | {"small": task("bill")}, statuses, old).repeated == {"bill", "small", "pack"}


@pytest.mark.parametrize(
    ("new", "options", "problem"),
    [
        (without(ORDER, "mail") | {"review": approval("charge")}, {}, "'mail' has had an effect"),
        (ORDER | {"mail": {"run": "wait", "config": {"duration": "1s"}}}, {}, "'mail' has had an effect"),
        (without(ORDER, "refund"), {}, "no compensation"),
        (ORDER, {"from_step": "charge"}, "has not been compensated"),
        (ORDER, {"from_step": "nothing"}, "has no step 'nothing'"),
        (without(ORDER, "ship"), {}, "Every step"),
    ],
)
def test_handover_that_would_lose_or_double_an_effect_is_refused(
    new: Graph, options: Any, problem: str
) -> None:
    with pytest.raises(ApiError, match=problem):
        plan(new, APPROVED, **options)


def test_unknown_outcome_of_a_step_with_a_compensation_must_be_compensated_first() -> None:
    with pytest.raises(ApiError, match="has not been compensated"):
        plan(ORDER, {}, unknown="charge")
    assert "ship" in plan(ORDER, APPROVED | {"ship": "failed"}, unknown="ship").resumed


def test_failed_step_can_be_replaced_unless_it_is_a_pivot_that_may_have_taken_effect() -> None:
    new = without(ORDER, "ship") | {"deliver": task("review")}
    statuses = APPROVED | {"ship": "failed"}

    assert "deliver" in plan(new, statuses, unknown="ship").repeated
    with pytest.raises(ApiError, match="'ship' has had an effect"):
        plan(new, statuses, ORDER | {"ship": task("review", pivot=True)}, unknown="ship")


def test_completed_pivot_is_repeated_only_if_it_is_named() -> None:
    old = {"pack": task(), "ship": task("pack", pivot=True), "mail": task("ship")}
    statuses = {"pack": "completed", "ship": "completed"}
    new = old | {"ship": task("pack")}

    with pytest.raises(ApiError, match="--pivot ship"):
        plan(new, statuses, old, from_step="pack")
    assert plan(new, statuses, old, from_step="pack", pivots=["ship"]).repeated == old.keys()


@pytest.mark.parametrize(
    "new", [without(ORDER, "review") | {"ship": task("mail")}, ORDER | {"ship": task("mail")}]
)
def test_refused_approval_must_still_guard_its_steps(new: Graph) -> None:
    statuses = APPROVED | {"review": "failed", "ship": "skipped"}

    with pytest.raises(ApiError, match="'review' was refused"):
        plan(new, statuses, refused="review")
    assert "ship" in plan(new, statuses).repeated  # It had only expired.
