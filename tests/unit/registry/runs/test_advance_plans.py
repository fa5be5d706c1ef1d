"""The tables of `docs/concepts/workflows.md`, "Advancing a run" and "Chains"."""

from dataclasses import replace
from typing import Any

import pytest

from runlane_sdk._engine.advancement import NextRun, RunEnd, list_waits, plan_advance, reads_exposures
from runlane_sdk._engine.cancellation import CancelAction, StepStop
from runlane_sdk._engine.run_state import ChainState, LiveJobs, RunState, StopRequest
from runlane_sdk._engine.step_graph import LooseEnds, RunVerb, Step, StepCounts, StepStatus
from tests.support.registry.step_graphs import child_step, done, stop_state, task, undo

WAITING = StepStatus.WAITING
RUNNING = StepStatus.RUNNING
COMPLETED = StepStatus.COMPLETED
SUCCEEDED = StepCounts(total=1)
FAILED = StepCounts(total=1, failed=1)
NO_LOOSE_ENDS = LooseEnds([], [], [])
SCANNED = Step("scan", "ports", COMPLETED, is_admitted=True)


def wait(step_id: str, **changes: Any) -> Step:
    return task(step_id, tool_id="wait", task=None, **changes)


def test_one_plan_ends_a_task_and_starts_the_next() -> None:
    second = task("second", "first", status=WAITING)

    plan = plan_advance(RunState([task("first"), second], {"first": SUCCEEDED}))

    assert plan.ended == [task("first", status=COMPLETED)]
    assert plan.started == [replace(second, status=RUNNING)]
    assert plan.after == RunState([*plan.ended, *plan.started])
    assert (plan.is_last, plan.end, plan.unadmitted) == (True, None, [])


def test_one_plan_fails_a_step_skips_the_rest_and_ends_the_run() -> None:
    steps = [task("a"), task("b", "a", status=WAITING), task("c", "b", status=WAITING)]

    plan = plan_advance(RunState(steps, {"a": FAILED}))

    assert [step.step_id for step in plan.skipped] == ["b", "c"]
    assert plan.after.steps == [*plan.ended, *plan.skipped]
    assert (plan.is_last, plan.end) == (True, RunEnd(RunVerb.FAIL, NO_LOOSE_ENDS))


def test_step_is_skipped_when_a_later_step_that_calls_it_off_is() -> None:
    steps = [wait("remind", status=WAITING, unless="reply"), task("ask", status=StepStatus.FAILED)]

    plan = plan_advance(RunState([*steps, task("reply", "ask", status=WAITING)]))

    assert ([step.step_id for step in plan.skipped], plan.started) == (["reply", "remind"], [])


def test_run_is_loaded_again_after_a_wait_has_started() -> None:
    assert plan_advance(RunState([wait("pause", status=WAITING)])).is_last is False


def test_running_steps_that_lack_jobs_are_named() -> None:
    lacking = task("lacking", is_admitted=False)
    flowing = Step("web", "web", RUNNING, is_flowing=True)

    assert plan_advance(RunState([lacking, task("whole"), flowing])).unadmitted == [lacking]


@pytest.mark.parametrize(
    "run",
    [
        RunState([task("a"), wait("remind", unless="a"), task("b", "a", status=WAITING)], {"a": SUCCEEDED}),
        RunState([task("a")], {"a": SUCCEEDED}, chain=ChainState("a")),
        RunState([task("a"), task("b"), undo("b")], {"a": FAILED}),
        RunState([task("a")], {"a": SUCCEEDED}, pending_stop=StopRequest.CANCEL),
        RunState([SCANNED, task("a")], {"a": SUCCEEDED}),
    ],
    ids=["unless", "chain", "withdrawal", "pending", "exposures"],
)
def test_plan_stops_where_the_end_of_a_step_calls_for_new_facts(run: RunState) -> None:
    plan = plan_advance(run)

    assert [step.step_id for step in plan.ended] == ["a"]
    assert not any((plan.is_last, plan.started, plan.withdrawn, plan.cancellation, plan.end))


def test_chain_is_not_loaded_again_between_its_steps() -> None:
    run = RunState([task("a"), task("b", "a", status=WAITING)], {"a": SUCCEEDED}, chain=ChainState("b"))

    assert plan_advance(run).is_last


def test_plan_that_withdraws_steps_starts_none() -> None:
    steps = [task("a", status=StepStatus.FAILED), task("b"), undo("b")]

    plan = plan_advance(RunState(steps, live_jobs={"b": LiveJobs(unstarted=1)}))

    assert (plan.withdrawn, plan.is_last) == ([StepStop("b")], False)
    assert not plan.started


def test_pending_request_is_not_decided_without_the_live_jobs_and_children() -> None:
    with pytest.raises(TypeError, match="StopState"):
        plan_advance(RunState([task("ship", is_pivot=True)], pending_stop=StopRequest.CANCEL))


def test_pending_timeout_holds_other_steps_back_until_it_is_decided() -> None:
    steps = [task("ship", is_pivot=True), task("other", status=WAITING)]
    run = stop_state(steps, pending_stop=StopRequest.TIMEOUT, live_jobs={"ship": LiveJobs(started=1)})

    undecided = plan_advance(run)
    decided = plan_advance(replace(run, live_jobs={"ship": LiveJobs(unstarted=1)})).cancellation

    assert (undecided.cancellation, undecided.started, undecided.is_last) == (None, [], True)
    assert decided
    assert (decided.action, decided.times_out) == (CancelAction.STOP_STEPS, True)


def test_ended_run_lists_what_it_owes() -> None:
    steps = [done("a"), undo("a", StepStatus.FAILED), task("b", status=StepStatus.FAILED)]

    assert plan_advance(RunState(steps)).end == RunEnd(RunVerb.FAIL, LooseEnds(["undo_a"], [], []))


@pytest.mark.parametrize(
    ("others", "has_batches", "is_read"),
    [
        ([], False, True),
        ([], True, False),
        ([task("report", "scan", status=WAITING)], True, True),
        ([wait("pause", status=WAITING)], False, False),
    ],
)
def test_exposures_come_before_a_task_and_before_the_end(
    others: list[Step], has_batches: bool, is_read: bool
) -> None:
    assert reads_exposures(RunState([SCANNED, *others], has_batches=has_batches)) is is_read
    assert not reads_exposures(RunState([done("scan"), *others]))


def test_scan_waits_for_its_exposures_and_its_batches() -> None:
    report = task("report", "scan", status=WAITING)

    assert not plan_advance(RunState([SCANNED, report], lacks_exposures=True)).started
    assert not plan_advance(RunState([SCANNED], lacks_exposures=True)).end
    assert not plan_advance(RunState([SCANNED], has_batches=True)).end
    assert plan_advance(RunState([SCANNED])).end == RunEnd(RunVerb.COMPLETE, NO_LOOSE_ENDS)


def test_waits_with_unless_are_checked_last_and_only_when_no_step_is_about_to_end() -> None:
    remind = wait("remind", unless="reply")
    reply = wait("reply")
    others = [task("task"), replace(SCANNED, status=RUNNING), wait("new", is_admitted=False)]
    run = RunState([remind, reply, child_step("call"), *others])

    assert list_waits(run) == [reply, child_step("call"), remind]
    assert list_waits(replace(run, counts={"reply": SUCCEEDED})) == [child_step("call")]


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({"has_next_input": False, "is_cancelled": True}, None),
        ({"is_cancelled": True, "is_expired": True, "is_paused": True}, NextRun.CANCEL),
        ({"is_expired": True, "is_paused": True}, NextRun.TIME_OUT),
        ({"is_paused": True, "burst_length": 3}, NextRun.HOLD),
        ({"burst_length": 3}, NextRun.PAUSE),
        ({"burst_length": 3, "has_waited": True}, NextRun.START),
        ({"burst_length": 2}, NextRun.START),
    ],
)
def test_state_of_a_chain_decides_about_its_next_run(facts: dict[str, Any], expected: NextRun | None) -> None:
    chain = replace(ChainState("a", has_next_input=True, max_burst=3), **facts)

    end = plan_advance(RunState([done("a")], chain=chain)).end

    assert end == RunEnd(RunVerb.COMPLETE, NO_LOOSE_ENDS, expected)


def test_failed_run_ends_its_chain() -> None:
    steps = [done("a"), task("b", status=StepStatus.FAILED)]

    end = plan_advance(RunState(steps, chain=ChainState("a", has_next_input=True))).end

    assert end == RunEnd(RunVerb.FAIL, NO_LOOSE_ENDS)
