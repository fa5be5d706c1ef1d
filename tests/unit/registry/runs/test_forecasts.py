"""What the preview of an action promises about each step, and on what condition."""

from uuid import UUID

import pytest

from runlane.registry.runs.forecasts import PlannedStep, Proviso, RunTree, StepEffect, forecast, merge_steps
from runlane_sdk._engine.run_state import LiveJobs
from runlane_sdk._engine.step_graph import Condition, StepStatus
from tests.support.registry.step_graphs import child_step, done, stop_state, task, undo

STARTED, RETRYING, UNSTARTED = LiveJobs(started=1), LiveJobs(retrying=1), LiveJobs(unstarted=1)


def waiting(step_id, *needs, **changes):
    return task(step_id, *needs, status=StepStatus.WAITING, **changes)


def gate(step_id, *needs, tool_id="approval"):
    return waiting(step_id, *needs, tool_id=tool_id, task=None)


def tree(*steps, live=None, **fields):
    return RunTree(stop_state(steps, live_jobs=live or {}), **fields)


def describe(planned):
    return sorted(f"{each.path} {each.effect} {each.only_if or ''}".strip() for each in planned)


UNKNOWN = task("charge", status=StepStatus.FAILED, has_unknown_outcome=True)
PLANS = {
    "after a started attempt": (
        tree(
            task("a"), waiting("b", "a"), waiting("c", "a", condition=Condition.ALWAYS), live={"a": STARTED}
        ),
        ["a finish", "b run success", "c run"],
    ),
    "after a retry": (
        tree(task("a"), waiting("b", "a"), live={"a": RETRYING}),
        ["a finish", "b run success"],
    ),
    "after an unstarted attempt": (
        tree(task("a"), waiting("b", "a"), live={"a": UNSTARTED}),
        ["a run", "b run"],
    ),
    "far below an approval": (
        tree(gate("ok"), waiting("a", "ok"), waiting("b", "a"), waiting("c")),
        ["a run approval", "b run approval", "c run", "ok run"],
    ),
    "below a given approval": (
        tree(done("ok", tool_id="approval", task=None), waiting("a", "ok")),
        ["a run"],
    ),
    "below a rival": (
        tree(gate("paid", tool_id="receive"), waiting("remind", unless="paid"), waiting("close", "remind")),
        ["close run unless", "paid run", "remind run unless"],
    ),
    "kept results": (
        tree(
            done("a", copied_from=UUID(int=1)),
            waiting("same", "a", for_each="a"),
            waiting("b"),
            waiting("new", "b", for_each="b"),
            kept=["same", "new"],
        ),
        ["a reuse", "b run", "new run input", "same reuse"],
    ),
    "completed before": (
        tree(
            waiting("a"),
            waiting("resumed", is_resumed=True),
            gate("scan", tool_id="portprobe"),
            gate("sleep", tool_id="wait"),
            completed_before=["a", "resumed", "scan", "sleep"],
        ),
        ["a repeat", "resumed run", "scan repeat", "sleep run"],
    ),
    "reactions to a failure": (
        tree(
            done("old"),
            undo("old"),
            waiting("page_old", "old", condition=Condition.FAILURE),
            waiting("new", "old"),
            undo("new"),
            waiting("page_new", "new", condition=Condition.FAILURE),
        ),
        ["new run", "page_new run failure", "undo_new compensate failure", "undo_old compensate failure"],
    ),
    "past a pivot": (
        tree(done("old"), undo("old"), done("ship", "old", is_pivot=True), waiting("mail", "ship")),
        ["mail run"],
    ),
    "unknown outcome": (tree(UNKNOWN, undo("charge")), ["undo_charge owe"]),
    "unknown outcome that its undo handles": (
        tree(UNKNOWN, undo("charge", handles_unknown=True)),
        ["undo_charge compensate"],
    ),
    "unknown outcome whose undo is named": (
        tree(UNKNOWN, undo("charge"), forced=["undo_charge"]),
        ["undo_charge compensate"],
    ),
    "child below an approval": (
        tree(
            gate("ok"),
            child_step("sale", "ok", status=StepStatus.WAITING),
            upcoming={"sale": [tree(waiting("a"))]},
        ),
        ["ok run", "sale run approval", "sale/a run approval"],
    ),
}


@pytest.mark.parametrize("case", PLANS)
def test_plan_of_a_run_that_goes_on(case):
    run, expected = PLANS[case]

    assert describe(forecast(run)) == expected


def test_cancelling_one_step_spares_the_others():
    run = tree(task("a"), task("b"), live={"a": UNSTARTED, "b": UNSTARTED})

    assert describe(forecast(run, step_id="a")) == ["a cancel", "b run"]
    assert describe(forecast(run, cancels=True)) == ["a cancel", "b cancel"]


def test_likeliest_of_several_children_prevails_and_no_unknown_outcome_is_lost():
    def ship(only_if, **fields):
        return PlannedStep("sale/ship", StepEffect.RUN, only_if, **{"children": 1} | fields)

    cancelled = PlannedStep("sale/ship", StepEffect.CANCEL)
    steps = [ship(Proviso.FAILURE, is_outcome_unknown=True), ship(None), ship(Proviso.SUCCESS), ship(None)]

    for order in (steps, steps[::-1]):
        assert merge_steps([*order, cancelled]) == [
            ship(None, is_outcome_unknown=True, children=2),
            cancelled,
        ]
