"""The tables of `docs/concepts/workflows.md`, "Cancelling a run", row by row."""

from dataclasses import replace
from typing import Any

import pytest

from runlane_sdk import CancelOutcome
from runlane_sdk._engine.cancellation import (
    CancelAction,
    CancelPlan,
    StepStop,
    is_stopping,
    list_stoppable,
    plan_cancellation,
    plan_step_cancellation,
    plan_withdrawal,
)
from runlane_sdk._engine.run_state import (
    ChainState,
    LiveJobs,
    RunState,
    StopRequest,
    StopState,
    decide_run_end,
)
from runlane_sdk._engine.step_graph import Condition, LooseEnds, RunVerb, Step, StepStatus
from tests.support.registry.step_graphs import child_step, done, stop_state, task, undo

WAITING = StepStatus.WAITING
FAILED = StepStatus.FAILED
STARTED = LiveJobs(started=1)
RETRYING = LiveJobs(retrying=1)
UNSTARTED = LiveJobs(unstarted=1)

CHARGED = [done("charge"), undo("charge")]
SHIPPING = task("ship", "charge", is_pivot=True)
SHIPPED = done("ship", "charge", is_pivot=True)


def stop_steps(*stops: StepStop, **details: Any) -> CancelPlan:
    details = {"finishing": [], "clean_up": []} | details
    return CancelPlan(CancelAction.STOP_STEPS, CancelOutcome.CANCELLED, list(stops), **details)


def defer(*finishing: str) -> CancelPlan:
    return CancelPlan(CancelAction.DEFER, CancelOutcome.PENDING, finishing=list(finishing))


def refuse(**details: Any) -> CancelPlan:
    return CancelPlan(CancelAction.REFUSE, CancelOutcome.TOO_LATE, **details)


END_RUN = CancelPlan(CancelAction.END_RUN, CancelOutcome.CANCELLED)
PAST_PIVOT = stop_state([*CHARGED, SHIPPED, task("mail", "ship")], live_jobs={"mail": UNSTARTED})
IN_PIVOT = stop_state([*CHARGED, SHIPPING], live_jobs={"ship": STARTED})
IN_LAST_STEP = stop_state([*CHARGED, task("mail", "charge")], live_jobs={"mail": STARTED})
STOPPABLE = stop_state([task("work")])


def test_plain_run_ends_at_once() -> None:
    assert plan_cancellation(STOPPABLE) == END_RUN
    assert plan_cancellation(stop_state([done("work")])) == END_RUN


def test_force_ignores_a_pivot() -> None:
    plan = plan_cancellation(PAST_PIVOT, StopRequest.FORCE)

    assert plan == CancelPlan(CancelAction.ABORT, CancelOutcome.CANCELLED)


@pytest.mark.parametrize(
    ("request_", "status", "held"),
    [
        (StopRequest.HAND_OVER, StepStatus.RUNNING, ["undo_charge"]),
        (StopRequest.HAND_OVER, FAILED, []),
        (StopRequest.FORCE, StepStatus.RUNNING, []),
    ],
)
def test_only_a_handover_holds_undos_and_only_if_the_run_could_complete(
    request_: StopRequest, status: StepStatus, held: list[str]
) -> None:
    run = stop_state([*CHARGED, task("mail", "charge", status=status)])
    ended = run.with_steps(replace(step, status=StepStatus.CANCELLED) for step in run.steps if step.is_open)

    plan = plan_cancellation(run, request_)

    assert plan.action is CancelAction.ABORT
    assert plan.find_loose_ends(ended) == LooseEnds(["undo_charge"], held, [])


@pytest.mark.parametrize("request_", [StopRequest.CANCEL, StopRequest.TIMEOUT])
def test_completed_pivot_makes_it_too_late(request_: StopRequest) -> None:
    assert plan_cancellation(PAST_PIVOT, request_) == refuse(pivot="ship")


@pytest.mark.parametrize("live", [STARTED, RETRYING, LiveJobs(started=1, unstarted=1)])
def test_pivot_that_may_take_effect_defers_the_decision(live: LiveJobs) -> None:
    run = stop_state([*CHARGED, SHIPPING, task("mail", "ship", status=WAITING)], live_jobs={"ship": live})

    assert plan_cancellation(run) == defer("ship")


def test_pivot_that_has_not_started_is_cancelled() -> None:
    plan = plan_cancellation(replace(IN_PIVOT, live_jobs={"ship": UNSTARTED}))

    assert plan == stop_steps(StepStop("ship"), clean_up=["undo_charge"])


def test_last_task_defers_the_decision_only_if_it_has_no_undo() -> None:
    with_undo = replace(IN_LAST_STEP, steps=[*IN_LAST_STEP.steps, undo("mail")])

    assert plan_cancellation(IN_LAST_STEP) == defer("mail")
    assert plan_cancellation(with_undo) == stop_steps(
        StepStop("mail", awaits_started=True), finishing=["mail"], clean_up=["undo_mail", "undo_charge"]
    )
    assert plan_cancellation(replace(with_undo, pending_stop=StopRequest.CANCEL)) == defer("mail")


def test_fan_out_that_still_lacks_jobs_is_not_finishing() -> None:
    run = IN_LAST_STEP.with_steps([task("mail", "charge", is_admitted=False)])

    assert plan_cancellation(run).stops == [StepStop("mail", awaits_started=True)]


def test_pending_request_is_too_late_once_the_last_step_has_completed() -> None:
    run = stop_state([done("work")], pending_stop=StopRequest.CANCEL)

    assert plan_cancellation(run) == refuse(clean_up=[])


def test_failing_saga_lets_its_started_steps_end_as_they_would_have() -> None:
    steps = [task("card", status=FAILED), task("seat"), undo("seat"), task("meal"), undo("meal")]
    run = stop_state(steps, live_jobs={"seat": STARTED, "meal": UNSTARTED})

    assert plan_cancellation(run) == stop_steps(StepStop("meal"), finishing=["seat"], clean_up=["undo_seat"])


@pytest.mark.parametrize(("is_cancelling", "clean_up"), [(False, []), (True, ["undo_seat"])])
def test_pivot_holds_the_undo_of_a_step_that_will_complete(is_cancelling: bool, clean_up: list[str]) -> None:
    steps = [done("ship", is_pivot=True), task("card", status=FAILED)]
    steps += [task("seat", is_cancelling=is_cancelling), undo("seat")]

    plan = plan_cancellation(stop_state(steps, live_jobs={"seat": STARTED}))

    assert plan == stop_steps(finishing=["seat"], clean_up=clean_up)


def test_timeout_keeps_a_run_open_so_that_it_fails() -> None:
    alert = task("alert", "work", status=WAITING, condition=Condition.FAILURE)
    run = stop_state([task("work"), alert])

    assert plan_cancellation(STOPPABLE, StopRequest.TIMEOUT) == stop_steps(StepStop("work"), times_out=True)
    assert plan_cancellation(run, StopRequest.TIMEOUT).clean_up == ["alert"]
    assert plan_cancellation(run).clean_up == []


def test_run_that_has_timed_out_is_not_stopped_again() -> None:
    alert = task("alert", "work", status=WAITING, condition=Condition.FAILURE)
    run = stop_state([task("work", status=StepStatus.CANCELLED)], has_timed_out=True)

    assert plan_cancellation(run) == stop_steps()
    assert plan_cancellation(replace(run, steps=[*run.steps, alert])).clean_up == ["alert"]
    assert plan_cancellation(run, StopRequest.TIMEOUT).action is CancelAction.IGNORE


@pytest.mark.parametrize(
    ("chain", "status", "outcome"),
    [
        (ChainState("mail"), StepStatus.RUNNING, CancelOutcome.PENDING),
        (ChainState("mail", has_next_input=True), StepStatus.COMPLETED, CancelOutcome.CANCELLED),
        (ChainState("mail"), StepStatus.COMPLETED, None),
        (ChainState(None), StepStatus.RUNNING, None),
    ],
)
def test_late_cancellation_stops_the_chain_if_a_run_may_follow(
    chain: ChainState, status: StepStatus, outcome: CancelOutcome | None
) -> None:
    run = replace(PAST_PIVOT, chain=chain).with_steps([task("mail", "ship", status=status)])
    expected = refuse(pivot="ship")
    if outcome is not None:
        expected = CancelPlan(CancelAction.REFUSE, outcome, stops_chain=True)

    assert plan_cancellation(run) == expected
    assert plan_cancellation(run, StopRequest.TIMEOUT) == refuse(pivot="ship")


def test_chain_that_can_be_stopped_in_time_needs_no_mark() -> None:
    assert plan_cancellation(replace(STOPPABLE, chain=ChainState("work"))) == END_RUN


def test_run_that_only_waits_for_its_next_run_is_not_cancelled() -> None:
    run = stop_state([done("work")], chain=ChainState("work", has_next_input=True))

    assert plan_cancellation(run) == CancelPlan(
        CancelAction.REFUSE, CancelOutcome.CANCELLED, stops_chain=True, clean_up=[]
    )


def build_parent(child: StopState, *others: Step) -> StopState:
    steps = [*CHARGED, child_step("call", "charge"), *others]
    return stop_state(steps, live_jobs={"call": STARTED}, children={"call": [child]})


CALL_STOP = StepStop("call", awaits_started=True)


@pytest.mark.parametrize(
    ("child", "expected"),
    [
        (STOPPABLE, stop_steps(CALL_STOP, clean_up=["undo_charge"])),
        (PAST_PIVOT, refuse(pivot="call")),
        (IN_PIVOT, defer("call")),
        (IN_LAST_STEP, stop_steps(CALL_STOP, finishing=["call"], clean_up=["undo_charge"])),
        (build_parent(PAST_PIVOT), refuse(pivot="call")),
        (build_parent(IN_PIVOT), defer("call")),
    ],
)
def test_child_decides_for_its_parent(child: StopState, expected: CancelPlan) -> None:
    assert plan_cancellation(build_parent(child, task("mail", "call", status=WAITING))) == replace(
        expected, stops=expected.stops and [CALL_STOP, StepStop("mail")]
    )


def test_last_child_defers_the_decision_only_if_it_cannot_be_stopped() -> None:
    assert plan_cancellation(build_parent(IN_LAST_STEP)) == defer("call")
    assert plan_cancellation(build_parent(STOPPABLE)).action is CancelAction.STOP_STEPS


def test_parent_of_a_repeating_child_is_cancelled_past_that_childs_pivot() -> None:
    child = replace(PAST_PIVOT, chain=ChainState("mail"))

    plan = plan_cancellation(build_parent(child))

    assert (plan.outcome, plan.stops) == (CancelOutcome.CANCELLED, [CALL_STOP])
    assert plan_cancellation(child).stops_chain


def test_parent_that_is_no_saga_still_waits_for_its_child() -> None:
    parent = stop_state([child_step("call")], live_jobs={"call": STARTED}, children={"call": [IN_LAST_STEP]})

    assert plan_cancellation(parent) == stop_steps(CALL_STOP, finishing=["call"])
    assert plan_cancellation(replace(parent, children={"call": [IN_PIVOT]})) == defer("call")


@pytest.mark.parametrize("child", [PAST_PIVOT, IN_PIVOT])
def test_failing_parent_promises_no_undo_that_its_childs_pivot_will_hold(child: StopState) -> None:
    plan = plan_cancellation(build_parent(child, task("card", status=FAILED)))

    assert plan == stop_steps(finishing=["call"])


@pytest.mark.parametrize(
    ("steps", "is_spared"),
    [
        ([task("a")], False),
        ([task("a"), undo("a")], True),
        ([task("a"), *CHARGED], True),
        ([task("a", condition=Condition.ALWAYS), *CHARGED], False),
        ([task("a", condition=Condition.ALWAYS), undo("a")], True),
        ([child_step("a")], True),
        ([Step("a", "approval", StepStatus.RUNNING), *CHARGED], False),
    ],
)
def test_started_jobs_finish_only_where_their_outcome_matters(steps: list[Step], is_spared: bool) -> None:
    run = stop_state(steps, live_jobs={"a": STARTED})

    assert plan_step_cancellation(run, ["a"]) == [StepStop("a", awaits_started=is_spared)]
    assert plan_step_cancellation(replace(run, live_jobs={"a": RETRYING}), ["a"]) == [StepStop("a")]


def test_steps_that_expect_more_hosts_are_cancelled_with_their_source() -> None:
    ports = Step("ports", "ports", StepStatus.RUNNING)
    web = Step("web", "web", StepStatus.RUNNING, ("ports",), is_flowing=True)
    checks = Step("checks", "checks", StepStatus.RUNNING, ("web",), is_flowing=True)
    ended = replace(web, step_id="ended", status=StepStatus.CANCELLED)
    run = stop_state([ports, web, checks, ended, Step("later", "web", WAITING, ("ports",))])
    stops = [StepStop("ports"), StepStop("web"), StepStop("checks")]

    assert plan_step_cancellation(run, ["ports"]) == stops
    assert plan_step_cancellation(run, ["ports", "checks", "web"]) == stops


@pytest.mark.parametrize(
    ("step", "live", "expected"),
    [
        (task("a"), STARTED, []),
        (task("a"), RETRYING, [StepStop("a")]),
        (task("a"), UNSTARTED, [StepStop("a")]),
        (task("a"), LiveJobs(started=1, unstarted=1), [StepStop("a", awaits_started=True)]),
        (task("a", is_admitted=False), STARTED, [StepStop("a", awaits_started=True)]),
        (task("a", is_cancelling=True), RETRYING, []),
        (child_step("a"), STARTED, [StepStop("a", awaits_started=True)]),
    ],
)
def test_failed_saga_withdraws_what_has_not_all_started(
    step: Step, live: LiveJobs, expected: list[StepStop]
) -> None:
    run = stop_state([*CHARGED, task("card", status=FAILED), step], live_jobs={"a": live})

    assert plan_withdrawal(run) == expected


def test_live_jobs_are_needed_only_by_a_run_that_may_stop() -> None:
    failed = task("card", status=FAILED)
    unlock = task("unlock", condition=Condition.ALWAYS)

    assert not is_stopping(IN_LAST_STEP)
    assert not is_stopping(stop_state([failed, task("work")]))
    assert is_stopping(replace(IN_LAST_STEP, pending_stop=StopRequest.TIMEOUT))
    assert is_stopping(stop_state([*IN_LAST_STEP.steps, failed]))
    assert list_stoppable(stop_state([task("work"), child_step("call")])) == [child_step("call")]
    assert list_stoppable(stop_state([*CHARGED, task("work"), unlock])) == [task("work")]


def test_clean_up_is_expected_to_need_its_own_undo() -> None:
    unlock = task("unlock", "work", status=WAITING, condition=Condition.ALWAYS, tolerance="1")

    plan = plan_cancellation(
        stop_state([task("work"), unlock, undo("unlock")], live_jobs={"work": UNSTARTED})
    )

    assert plan.clean_up == ["unlock", "undo_unlock"]


REFUSED_SHIPPING = replace(SHIPPING, status=FAILED)
REFUNDING = stop_state([done("charge"), undo("charge", StepStatus.RUNNING), REFUSED_SHIPPING])
ALERTING = stop_state([task("a", status=FAILED), task("alert", "a", condition=Condition.FAILURE)])


@pytest.mark.parametrize(
    ("child", "is_awaited"),
    [
        (REFUNDING, True),
        (replace(REFUNDING, steps=[*REFUNDING.steps, task("mail")], live_jobs={"mail": STARTED}), True),
        (ALERTING, True),
        (replace(IN_PIVOT, live_jobs={"ship": LiveJobs()}), True),
        (stop_state([child_step("call")], live_jobs={"call": LiveJobs()}), True),
        (stop_state([task("ship", is_pivot=True, is_admitted=False)], live_jobs={"ship": LiveJobs()}), False),
        (replace(IN_PIVOT, live_jobs={"ship": UNSTARTED}), False),
        (build_parent(REFUNDING), True),
        (replace(ALERTING, steps=[*ALERTING.steps, task("other_branch")]), False),
        (STOPPABLE, False),
    ],
)
def test_pending_request_waits_for_a_failed_child_that_only_cleans_up(
    child: StopState, is_awaited: bool
) -> None:
    parent = replace(build_parent(child), children={"call": [child, STOPPABLE]})

    assert plan_cancellation(parent).action is CancelAction.STOP_STEPS
    action = plan_cancellation(replace(parent, pending_stop=StopRequest.CANCEL)).action
    assert action is (CancelAction.DEFER if is_awaited else CancelAction.STOP_STEPS)


def test_pivot_that_has_no_jobs_yet_can_be_stopped() -> None:
    assert plan_cancellation(stop_state([*CHARGED, replace(SHIPPING, is_admitted=False)])).stops == [
        StepStop("ship")
    ]


def test_step_that_finishes_its_jobs_still_passes_on_their_hosts() -> None:
    run = stop_state([*CHARGED, task("a"), task("b", "a", is_flowing=True)], live_jobs={"a": STARTED})

    assert plan_step_cancellation(run, ["a"]) == [StepStop("a", awaits_started=True)]


def test_cancelled_run_fails_if_the_outcome_of_its_pivot_is_unknown() -> None:
    ship = task("ship", status=StepStatus.CANCELLED, is_pivot=True)

    assert decide_run_end(stop_state([ship])) is RunVerb.CANCEL
    assert decide_run_end(stop_state([replace(ship, has_unknown_outcome=True)])) is RunVerb.FAIL


def test_state_without_live_jobs_is_not_taken_for_an_idle_one() -> None:
    with pytest.raises(LookupError, match="'ship' were not loaded"):
        plan_step_cancellation(RunState(IN_PIVOT.steps), ["ship"])
    with pytest.raises(LookupError, match="'ship' were not loaded"):
        plan_withdrawal(RunState([*IN_PIVOT.steps, task("card", status=FAILED)]))
