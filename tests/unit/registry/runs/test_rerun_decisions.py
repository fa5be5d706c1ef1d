"""The tables of `docs/concepts/workflows.md`, "Rerunning", and what a person can settle."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any
from uuid import UUID

import pytest

from runlane_sdk import ApiError
from runlane_sdk._engine.rerun_plans import RerunPlan, plan_job_rerun, plan_rerun, update_undos
from runlane_sdk._engine.reruns import (
    EndedRun,
    Execution,
    InheritedStep,
    NewerRun,
    Rerun,
    RerunRequest,
    check_settlement,
    decide_rerun,
    require_rerunnable,
    require_settleable,
    select_element,
)
from runlane_sdk._engine.step_graph import Condition, LooseEnds, Step, StepStatus, list_reactions
from tests.support.registry.step_graphs import done, task, undo

WAITING = StepStatus.WAITING
COMPLETED = StepStatus.COMPLETED
FAILED = StepStatus.FAILED
SKIPPED = StepStatus.SKIPPED
CANCELLED = StepStatus.CANCELLED
FIRST, SECOND, RUN_ID, OTHER = (UUID(int=number) for number in range(1, 5))
FROM_FAILURE = RerunRequest(failed=True)

HALF_DONE = [done("a"), task("b", "a", status=FAILED)]
OWING = [*HALF_DONE, undo("a", FAILED)]
UNKNOWN = [task("a", status=FAILED, has_unknown_outcome=True), undo("a", FAILED)]
SHIPPED = [done("a"), done("ship", "a", is_pivot=True), task("b", "ship", status=FAILED)]
HELD = [*SHIPPED, undo("a", CANCELLED)]


def end(steps: list[Step], **links: Any) -> EndedRun:
    return EndedRun(RUN_ID, steps, {step.step_id: Execution(SECOND, FIRST) for step in steps}, **links)


def assert_refused(call: Callable[[], object], code: str, text: str, field: str | None = None) -> None:
    with pytest.raises(ApiError) as raised:
        call()
    assert (raised.value.code, raised.value.status) == (code, 422 if field else 409)
    assert text in raised.value.detail
    assert raised.value.fields == ({field: raised.value.detail} if field else {})


def test_rerun_from_the_failure_copies_what_has_completed() -> None:
    assert decide_rerun(end(HALF_DONE), FROM_FAILURE) == Rerun(
        RerunPlan({"b"}, resumed={"b"}),
        [
            InheritedStep("a", COMPLETED, SECOND, key_seed=FIRST, keeps_settlement=True, keeps_value=True),
            InheritedStep("b", WAITING, resumes=[SECOND], key_seed=FIRST, keeps_value=True),
        ],
        keeps_validation=True,
        owed_undos=[],
        leaves_chain=False,
    )


def test_whole_rerun_of_a_completed_run_keeps_nothing() -> None:
    rerun = decide_rerun(end([done("a", is_pivot=True)]), RerunRequest(pivots=["a"]))

    assert (rerun.steps, rerun.keeps_validation) == ([InheritedStep("a", WAITING, is_pivot=True)], False)


def test_input_stays_validated_if_any_step_is_kept() -> None:
    assert decide_rerun(end(HALF_DONE), RerunRequest("b")).keeps_validation
    assert decide_rerun(end([task("a", status=FAILED)]), FROM_FAILURE).keeps_validation


def test_step_keeps_the_jobs_of_earlier_runs_unless_they_were_undone() -> None:
    steps = [
        done("a"),
        task("b", status=FAILED),
        task("c", status=FAILED, is_resumed=True),
        undo("c", COMPLETED),
    ]
    run = EndedRun(RUN_ID, steps, dict.fromkeys("abc", Execution(SECOND, FIRST, [FIRST])))

    *inherited, left_out = decide_rerun(run, FROM_FAILURE).steps

    assert [step.resumes for step in inherited] == [[FIRST], [FIRST, SECOND], [FIRST]]
    assert left_out == InheritedStep("undo_c", WAITING)


def test_owed_undo_runs_whatever_its_run_is_linked_to() -> None:
    rerun = decide_rerun(end(OWING, parent_id=OTHER, latest_id=OTHER), FROM_FAILURE)

    assert rerun.plan == RerunPlan({"undo_a"}, resumed={"undo_a"}, only_undoes=True)
    assert (rerun.owed_undos, rerun.leaves_chain) == (["undo_a"], True)


def test_undo_of_an_unknown_outcome_is_forced_only_by_name() -> None:
    partial_undo = [UNKNOWN[0], undo("a", FAILED, is_partial=True)]

    forced = decide_rerun(end(partial_undo), RerunRequest("undo_a")).steps[1]

    assert (forced.is_forced, forced.is_partial) == (True, True)
    assert plan_rerun(OWING, "undo_a").forced is None
    assert_refused(partial(plan_rerun, UNKNOWN, failed=True), "run.not_undone", "compensation 'undo_a' is")
    assert plan_rerun([UNKNOWN[0], undo("a", FAILED, handles_unknown=True)], failed=True).only_undoes
    assert plan_rerun([replace(UNKNOWN[0], has_results=True), UNKNOWN[1]], failed=True).only_undoes


@pytest.mark.parametrize(
    ("links", "code"),
    [
        ({"latest_id": OTHER}, "run.has_next"),
        ({"parent_id": OTHER}, "run.is_child"),
        ({"unsettled_child_id": OTHER}, "run.not_undone"),
    ],
)
def test_linked_run_repeats_no_work_by_itself(links: dict[str, Any], code: str) -> None:
    assert_refused(partial(decide_rerun, end(HALF_DONE, **links), FROM_FAILURE), code, str(OTHER))


def test_parent_can_rerun_its_child() -> None:
    assert decide_rerun(end(HALF_DONE, parent_id=OTHER), RerunRequest(failed=True, is_by_parent=True))


@pytest.mark.parametrize(
    ("steps", "options", "code", "text"),
    [
        (OWING, {}, "run.not_undone", "Check what step 'a' has done"),
        (OWING, {"from_step": "b", "failed": True}, "run.not_undone", "--from undo_a"),
        (HELD, {"from_step": "a"}, "run.not_undone", "repeat step 'a', which has not been compensated"),
        (
            SHIPPED,
            {"from_step": "a"},
            "run.past_pivot",
            "has taken effect, and this rerun would repeat a, ship.",
        ),
        (
            [
                done("a"),
                undo("a", COMPLETED),
                task("ship", status=FAILED, is_pivot=True, has_unknown_outcome=True),
            ],
            {"failed": True},
            "run.past_pivot",
            "'ship' may have taken effect, and this rerun would repeat a.",
        ),
        ([done("a"), undo("a", SKIPPED)], {"from_step": "undo_a"}, "step.undo", "nothing left to undo"),
        ([done("a")], {"failed": True}, "run.not_failed", "No step of the run failed"),
    ],
)
def test_refusal_says_what_to_do(steps: list[Step], options: dict[str, Any], code: str, text: str) -> None:
    assert_refused(partial(plan_rerun, steps, **options), code, text)


def test_only_a_pivot_can_be_named() -> None:
    two = [done("a", is_pivot=True), done("b", is_pivot=True)]

    assert_refused(partial(plan_rerun, two, pivots=["c"]), "step.not_pivot", "pivots are: a, b.", "pivots")
    assert_refused(partial(plan_rerun, HALF_DONE, pivots=["a"]), "step.not_pivot", "are: none.", "pivots")


def test_held_undo_runs_only_on_request() -> None:
    assert plan_rerun(HELD, "undo_a") == RerunPlan({"undo_a"}, resumed={"undo_a"}, only_undoes=True)
    assert not plan_rerun(HELD, failed=True).only_undoes


def test_open_or_continued_run_is_neither_rerun_nor_settled() -> None:
    for require in (partial(require_rerunnable, RUN_ID), partial(require_settleable, RUN_ID, "a")):
        require(None, has_ended=True)
        assert_refused(partial(require, None, has_ended=False), "run.open", str(RUN_ID))
        assert_refused(partial(require, OTHER, has_ended=True), "run.has_successor", str(OTHER))


def test_older_run_of_a_key_needs_a_confirmation_and_no_reuse() -> None:
    newer = NewerRun("order-1", OTHER, "failed", is_reused=False)
    reused = replace(newer, is_reused=True)

    newer.check_rerun(RUN_ID, is_confirmed=True)
    assert_refused(partial(newer.check_rerun, RUN_ID, is_confirmed=False), "run.has_newer", str(OTHER))
    assert_refused(partial(reused.check_rerun, RUN_ID, is_confirmed=True), "run.superseded", str(OTHER))


def test_undo_is_settled_without_an_outcome_and_a_pivot_with_one() -> None:
    loose = LooseEnds(["refund", "release"], [], ["ship", "mail"])
    none = LooseEnds([], [], [])

    def check(step_id: str, ends: LooseEnds, *, has_outcome: bool) -> None:
        check_settlement(task(step_id), ends, has_outcome=has_outcome, child_id=None)

    record = partial(check, has_outcome=True)
    settle = partial(check, has_outcome=False)
    settle("refund", loose)
    record("ship", loose)
    assert_refused(partial(record, "refund", loose), "step.outcome_known", "has: ship, mail.")
    assert_refused(partial(record, "refund", none), "step.outcome_known", "has: none.")
    assert_refused(partial(settle, "ship", loose), "step.outcome", "--no-effect", "took_effect")
    assert_refused(partial(settle, "other", loose), "step.not_owed", "run: refund, release.")
    assert_refused(partial(settle, "other", none), "step.not_owed", "run: nothing.")


def test_one_of_several_unknown_elements_must_be_named() -> None:
    unknown = [[SECOND, FIRST], [OTHER]]

    assert select_element("ship", unknown[:1], None) == select_element("ship", unknown, FIRST) == unknown[0]
    for job_id in (None, RUN_ID):
        call = partial(select_element, "ship", unknown, job_id)
        assert_refused(call, "step.outcome", f"such as: {SECOND}, {OTHER}.", "job")


def test_rerun_of_a_scan_job_follows_only_the_scans_that_need_nothing_else() -> None:
    steps = [
        Step("names", "dns", COMPLETED),
        Step("hosts", "dns", StepStatus.RUNNING),
        Step("broken", "dns", FAILED),
        Step("ports", "ports", FAILED, ("names", "hosts", "broken")),
        Step("web", "web", SKIPPED, ("ports",)),
        Step("beside", "web", COMPLETED),
        task("report", "web", status=SKIPPED),
        Step("after", "web", SKIPPED, ("report",)),
    ]
    left = dict.fromkeys(("names", "hosts"), COMPLETED)
    left |= dict.fromkeys(("broken", "beside", "report", "after"), SKIPPED)

    assert plan_job_rerun(steps, "ports", follow=True) == left
    assert plan_job_rerun(steps, "ports", follow=False) == left | {"web": SKIPPED}


def define_undos(**changes: object) -> dict[str, Any]:
    """Build a definition with an undo in YAML, one that will be removed, and one in Python."""
    refund = {"name": "refund", "run": "task:refund", "signature": "1", "undoes": "charge"}
    return {
        "jobs": {
            "book": {},
            "charge": {},
            "release": {"name": "release", "run": f"task:release{len(changes)}", "undoes": "book"},
            "refund": refund | changes,
        }
    }


@pytest.mark.parametrize("change", [{"run": "task:other"}, {"signature": "2"}])
def test_only_an_undo_in_python_takes_its_current_function(change: dict[str, str]) -> None:
    run = define_undos()

    updated = update_undos(run, define_undos(**change), ["release", "refund"], {})

    assert updated == {"jobs": run["jobs"] | {"refund": run["jobs"]["refund"] | change | {"config": {}}}}
    assert update_undos(run, run, ["refund"], {}) is None
    assert update_undos(run, {"jobs": {}}, ["refund"], {}) is None


def test_corrected_undo_keeps_the_options_that_its_run_was_started_with() -> None:
    run = define_undos(config={"account": "chosen"})
    overrides = {"refund": {"account": "chosen"}}

    assert update_undos(run, define_undos(config={"account": "new"}), ["refund"], overrides) is None


def test_unused_clean_up_is_armed_again_below_a_repeated_step() -> None:
    alert = task("alert", "a", status=SKIPPED, condition=Condition.FAILURE)

    assert plan_rerun([done("a"), alert, done("b")], "a").repeated == {"a", "alert"}


def approval(step_id: str, *needs: str, status: StepStatus) -> Step:
    return Step(step_id, "approval", status, needs)


PRICED = done("price", tolerance="1", has_failed_jobs=True)
TOTAL = done("total", "price")
RETRIED_BELOW = [
    task("a", status=FAILED),
    undo("a", SKIPPED),
    task("b", "a", status=SKIPPED, is_resumed=True),
]
UNLOCK = task("unlock", "a", status=FAILED, condition=Condition.ALWAYS)


@pytest.mark.parametrize(
    ("steps", "options", "repeated", "resumed"),
    [
        pytest.param(
            [
                approval("gate", status=COMPLETED),
                task("b", "gate", status=FAILED, is_pivot=True, has_results=True),
            ],
            {"failed": True},
            {"gate", "b"},
            {"b"},
            id="a pivot goes on after its approval",
        ),
        pytest.param(
            [done("a"), task("b", "a", status=FAILED, is_pivot=True, has_unknown_outcome=True)],
            {"from_step": "a"},
            {"a", "b"},
            set(),
            id="an unknown pivot is tried again",
        ),
        pytest.param(RETRIED_BELOW, {"failed": True}, {"a", "undo_a", "b"}, {"b"}, id="kept jobs stay kept"),
        pytest.param(
            [*RETRIED_BELOW[:2], replace(RETRIED_BELOW[2], is_pivot=True, has_results=True)],
            {"failed": True, "pivots": ["b"]},
            {"a", "undo_a", "b"},
            set(),
            id="a named pivot is repeated whole",
        ),
        pytest.param(
            [
                done("a"),
                task("b", status=FAILED),
                task("c", "a", "b", status=SKIPPED),
                task("d", "b", status=SKIPPED),
            ],
            {"from_step": "a"},
            {"a", "b", "c", "d"},
            {"b"},
            id="a failed step that is needed",
        ),
        pytest.param(
            [task("a", status=FAILED), UNLOCK],
            {"from_step": "unlock"},
            {"unlock"},
            set(),
            id="clean-up alone",
        ),
        pytest.param([done("a"), UNLOCK], {"failed": True}, {"unlock"}, {"unlock"}, id="failed clean-up"),
        pytest.param(
            [done("a"), UNLOCK, undo("unlock", SKIPPED)],
            {"failed": True},
            {"unlock", "undo_unlock"},
            set(),
            id="failed clean-up with an undo",
        ),
        pytest.param(
            [task("a", status=FAILED), task("b", status=FAILED)],
            {"from_step": "a", "failed": True},
            {"a", "b"},
            {"b"},
            id="only the named step starts anew",
        ),
        pytest.param(
            [PRICED, TOTAL, approval("gate", "total", status=SKIPPED), task("pay", "gate", status=SKIPPED)],
            {"failed": True},
            {"price"},
            {"price"},
            id="a skipped approval above no repeated work",
        ),
        pytest.param(
            [
                PRICED,
                TOTAL,
                approval("gate", "total", status=COMPLETED),
                done("pay", "price", "gate", for_each="price"),
            ],
            {"failed": True},
            {"price", "gate", "pay"},
            {"price", "pay"},
            id="a given approval",
        ),
        pytest.param(
            [
                *(PRICED, done("rules"), approval("gate", "rules", status=SKIPPED)),
                done("pay", "price", "gate", for_each="price", condition=Condition.ANY),
            ],
            {"failed": True},
            {"price", "pay"},
            {"price", "pay"},
            id="an approval that was skipped for another reason",
        ),
    ],
)
def test_rerun_repeats_and_resumes_exactly_these_steps(
    steps: list[Step], options: dict[str, Any], repeated: set[str], resumed: set[str]
) -> None:
    plan = plan_rerun(steps, **options)

    assert (plan.repeated, plan.resumed) == (repeated, resumed)


def test_rerun_that_goes_forward_takes_over_no_held_undo() -> None:
    assert decide_rerun(end(HELD), FROM_FAILURE).owed_undos == []


def receive(step_id: str, *needs: str) -> Step:
    return Step(step_id, "receive", COMPLETED, needs, has_results=True)


REFUNDED = [done("bill"), undo("bill", COMPLETED, has_results=True)]


@pytest.mark.parametrize(
    ("steps", "options", "is_renewed"),
    [
        ([done("bill"), receive("paid", "bill")], {"from_step": "paid"}, True),
        ([done("bill"), receive("paid", "bill")], {"from_step": "bill"}, True),
        (
            [done("bill"), receive("paid", "bill"), task("b", "paid", status=FAILED)],
            {"from_step": "paid"},
            True,
        ),
        (
            [done("bill"), receive("paid", "bill"), task("b", "paid", status=FAILED)],
            {"from_step": "bill"},
            False,
        ),
        ([*REFUNDED, receive("paid", "bill"), task("b", "paid", status=FAILED)], {"failed": True}, True),
    ],
)
def test_value_is_asked_for_again_only_if_its_step_is_named_or_its_question_is_new(
    steps: list[Step], options: dict[str, Any], is_renewed: bool
) -> None:
    assert ("paid" in plan_rerun(steps, **options).renewed) == is_renewed


@pytest.mark.parametrize(
    ("steps", "from_step"),
    [(HELD, None), ([receive("a"), *HELD[1:]], "a")],
    ids=["a task below the start", "a named value"],
)
def test_step_with_a_held_undo_is_not_repeated(steps: list[Step], from_step: str | None) -> None:
    assert_refused(lambda: plan_rerun(steps, from_step), "run.not_undone", "has not been compensated")


def test_tolerated_failures_are_retried_only_from_a_failure_without_held_undos() -> None:
    assert plan_rerun([PRICED, *HALF_DONE], failed=True).repeated == {"price", "b"}
    assert plan_rerun([PRICED, *HALF_DONE], "b").repeated == {"b"}
    assert "price" not in plan_rerun([PRICED, *HELD], failed=True).repeated


def test_failed_jobs_cannot_pass_an_approval_that_was_skipped_without_them() -> None:
    pay = done("pay", "price", "gate", for_each="price", condition=Condition.ANY)
    steps = [PRICED, TOTAL, approval("gate", "total", status=SKIPPED), pay]

    assert_refused(lambda: plan_rerun(steps, failed=True), "run.unapproved", "'total' completed without")


def test_step_whose_leftovers_were_undone_gets_a_new_key() -> None:
    assert "price" in plan_rerun([PRICED, undo("price", COMPLETED, is_partial=True)], failed=True).renewed


def test_only_approvals_above_repeated_steps_are_asked_for_again() -> None:
    steps = [approval("gate", status=COMPLETED), done("pay", "gate"), *HALF_DONE]

    assert plan_rerun(steps, failed=True).repeated == {"b"}


def test_reactions_are_the_clean_up_tasks_that_followed_a_failure() -> None:
    def clean_up(step_id: str, **changes: Any) -> Step:
        return done(step_id, "a", condition=Condition.ALWAYS, **changes)

    steps = [task("a", status=FAILED), clean_up("alert"), clean_up("earlier", copied_from=FIRST)]
    steps += [
        clean_up("pause", tool_id="wait", task=None),
        task("b", "a", status=SKIPPED),
        undo("a", COMPLETED),
    ]

    assert list_reactions(steps) == {"alert"}
