"""Step readiness, step and run outcomes, and batch sizes."""

from dataclasses import replace
from datetime import timedelta
from uuid import UUID

import pytest

from runlane.registry.lifecycle.batch_sizes import BatchLimits, batch_size, min_batch_size, start_to_close
from runlane.registry.lifecycle.states import RunVerb, StepStatus
from runlane_sdk import ApiError
from runlane_sdk._engine.cancellation import plan_cancellation
from runlane_sdk._engine.rerun_plans import plan_job_rerun, plan_rerun, update_undos
from runlane_sdk._engine.run_state import RunState, decide_run_end
from runlane_sdk._engine.start_conditions import ready_steps, unreachable_steps
from runlane_sdk._engine.step_graph import (
    Condition,
    Step,
    StepCounts,
    decide_step_end,
    exceeds_tolerance,
    order_by_needs,
    refuses_skip,
    tolerated_failures,
)
from tests.support.registry.step_graphs import stop_state

W, R, C, F, S = (
    StepStatus.WAITING,
    StepStatus.RUNNING,
    StepStatus.COMPLETED,
    StepStatus.FAILED,
    StepStatus.SKIPPED,
)


def chain(*statuses: StepStatus) -> list[Step]:
    """Build steps a, b, c and so on, each depending on the previous one."""
    ids = "abcdefgh"
    return [
        Step(ids[i], "noop", status, (ids[i - 1],) if i else (), is_admitted=True)
        for i, status in enumerate(statuses)
    ]


def test_step_is_ready_when_all_dependencies_completed() -> None:
    steps = [*chain(C, W, W), Step("x", "noop", W, ("a", "b"))]

    assert [step.step_id for step in ready_steps(RunState(steps))] == ["b"]


def test_failed_step_makes_only_its_dependents_unreachable() -> None:
    steps = [*chain(F, W, W), Step("beside", "noop", W)]

    assert [step.step_id for step in unreachable_steps(RunState(steps))] == ["b", "c"]
    assert [step.step_id for step in ready_steps(RunState(steps))] == ["beside"]


@pytest.mark.parametrize(
    ("statuses", "ready", "skipped"),
    [
        ((C, C), ["always"], ["failure"]),
        ((F, W), ["failure", "always"], ["b", "next"]),
        ((C, StepStatus.CANCELLED), ["always"], ["failure", "next"]),
        ((R, StepStatus.CANCELLED), [], ["next"]),
        ((C, R), [], []),
    ],
)
def test_clean_up_steps_wait_for_all_steps_above_them(
    statuses: tuple[StepStatus, ...], ready: list[str], skipped: list[str]
) -> None:
    clean_up = [Step(each, "task", W, ("b",), condition=Condition(each)) for each in ("failure", "always")]
    steps = [*chain(*statuses), *clean_up, Step("next", "noop", W, ("always",))]

    assert [step.step_id for step in ready_steps(RunState(steps))] == ready
    assert [step.step_id for step in unreachable_steps(RunState(steps))] == skipped


def undo(step_id: str, status: StepStatus) -> Step:
    return Step(f"undo_{step_id}", "task", status, (step_id,), condition=Condition.UNDO)


def test_rerun_keeps_a_skipped_rollback_skipped() -> None:
    migrate, rollback, unlock, announce = chain(C, S, C, F)
    rollback, unlock = (
        replace(rollback, condition=Condition.FAILURE),
        replace(unlock, condition=Condition.ALWAYS),
    )

    assert plan_rerun([migrate, rollback, unlock, announce], failed=True).repeated == {announce.step_id}


def test_refusing_a_repeated_approval_does_not_repeat_the_payment_below_it() -> None:
    gate, pay, ship = chain(F, C, S)
    gate, pay = replace(gate, tool_id="approval"), replace(pay, copied_from=UUID(int=1))

    assert plan_rerun([gate, pay, ship], failed=True).repeated == {"a", "c"}
    assert plan_rerun([gate, pay, ship], "a").repeated == {"a", "b", "c"}


def test_skipped_approval_stops_the_steps_behind_a_clean_up_step() -> None:
    gate, join, pay = chain(S, C, W)
    join = replace(join, condition=Condition.ALWAYS)

    assert unreachable_steps(RunState([replace(gate, tool_id="approval"), join, pay])) == [pay]
    assert ready_steps(RunState([gate, join, pay])) == [pay]


def test_rerun_repeats_an_undone_branch_only_if_it_can_complete() -> None:
    """So it repeats every failure of a saga, which would stop at a copied one."""
    steps = [Step("hotel", "task", C), undo("hotel", C), Step("car", "task", F)]

    assert plan_rerun(steps, "car").repeated == {"hotel", "undo_hotel", "car"}
    assert plan_rerun([*steps, Step("boat", "task", F)], "car").repeated == {
        "hotel",
        "undo_hotel",
        "car",
        "boat",
    }


def test_run_with_an_undone_step_finishes_undoing_and_does_not_complete() -> None:
    steps = [*chain(C, C), undo("b", C)]

    assert ready_steps(RunState([*steps, undo("a", W)])) == [undo("a", W)]
    assert decide_run_end(RunState([*steps, undo("a", C)])) is RunVerb.CANCEL


def test_step_whose_only_job_failed_within_its_tolerance_is_not_undone() -> None:
    book, car = chain(C, F)

    assert unreachable_steps(RunState([replace(book, tolerance="100%"), car, undo("a", W)])) == [undo("a", W)]


@pytest.mark.parametrize(("status", "is_too_late"), [(C, True), (F, False)])
def test_run_with_only_clean_up_left_cannot_be_kept_from_completing(
    status: StepStatus, is_too_late: bool
) -> None:
    deploy, unlock = chain(status, R)

    plan = plan_cancellation(stop_state([deploy, replace(unlock, condition=Condition.ALWAYS)]))

    assert (list(plan.stops), plan.clean_up, not plan.outcome) == ([], ["b"], is_too_late)


@pytest.mark.parametrize(
    ("tolerance", "total", "tolerated"),
    [
        (None, 100, 0),
        ("0", 100, 0),
        ("3", 100, 3),
        ("10%", 19, 1),
        ("10%", 9, 0),
        ("100%", 7, 7),
        ("2.5%", 100, 2),
    ],
)
def test_tolerance_is_a_count_or_a_percentage_rounded_down(
    tolerance: str | None, total: int, tolerated: int
) -> None:
    assert tolerated_failures(tolerance, total) == tolerated


def test_step_stays_open_while_jobs_are_live_or_being_admitted() -> None:
    step = Step("a", "noop", R, is_admitted=True)

    assert decide_step_end(step, StepCounts(total=2, live=1)) is None
    assert decide_step_end(Step("a", "noop", R, is_admitted=False), StepCounts()) is None


def test_a_step_without_jobs_completes() -> None:
    assert decide_step_end(Step("a", "noop", R, is_admitted=True), StepCounts()) is C


def test_failures_inside_the_tolerance_complete_the_step() -> None:
    step = Step("a", "noop", R, tolerance="50%", is_admitted=True)

    assert decide_step_end(step, StepCounts(total=4, failed=2)) is C
    assert decide_step_end(step, StepCounts(total=4, failed=3)) is F


def test_step_is_cancelled_only_if_all_its_jobs_are() -> None:
    step = Step("a", "noop", R, is_admitted=True)

    assert decide_step_end(step, StepCounts(total=2, cancelled=1)) is C
    assert decide_step_end(step, StepCounts(total=2, cancelled=1, live=1)) is None
    assert decide_step_end(step, StepCounts(total=2, cancelled=2)) is StepStatus.CANCELLED
    assert decide_step_end(step, StepCounts()) is C


def test_a_run_ends_when_all_its_steps_have() -> None:
    assert decide_run_end(RunState(chain(C, R))) is None
    assert decide_run_end(RunState(chain(C, C))) is RunVerb.COMPLETE
    assert decide_run_end(RunState(chain(C, F, S))) is RunVerb.FAIL
    assert decide_run_end(RunState(chain(C, StepStatus.CANCELLED, S))) is RunVerb.CANCEL
    assert decide_run_end(RunState(chain(F, StepStatus.CANCELLED))) is RunVerb.FAIL


@pytest.mark.parametrize(
    ("due", "slots", "size"),
    [(1, 50, 1), (200, 50, 1), (2_000, 50, 10), (5_000, 50, 25), (100_000, 50, 25), (10, 0, 3), (0, 1, 1)],
)
def test_batch_size_grows_with_due_jobs_up_to_the_maximum(due: int, slots: int, size: int) -> None:
    assert batch_size(due, slots, max_size=25) == size


def test_batch_size_is_at_least_the_minimum() -> None:
    assert batch_size(10, 50, max_size=25, min_size=20) == 20


@pytest.mark.parametrize(("jobs", "slots", "size"), [(32, 8, 1), (33, 8, 25), (4, 0, 1), (5, 0, 25)])
def test_batches_are_filled_only_if_there_are_more_than_four_jobs_per_slot(
    jobs: int, slots: int, size: int
) -> None:
    assert min_batch_size(jobs, slots, parallelism=25) == size


def test_only_a_step_of_more_than_five_thousand_jobs_uses_large_batches() -> None:
    limits = BatchLimits(25, 100)

    assert (limits.max_size(5_000), limits.max_size(5_001)) == (25, 100)


def test_batch_timeout_covers_all_rounds_plus_a_margin() -> None:
    assert start_to_close(25, timeout_s=60, parallelism=10) == timedelta(minutes=3 + 10)


def test_step_is_skipped_only_if_all_its_jobs_declined() -> None:
    step = Step("a", "task", R, tolerance="1", is_admitted=True)

    assert decide_step_end(step, StepCounts(total=2, declined=2)) is S
    assert decide_step_end(step, StepCounts(total=2, declined=1)) is C
    assert decide_step_end(step, StepCounts(total=3, declined=1, failed=2)) is F


def test_rerun_keeps_finished_jobs_only_if_their_input_and_effect_stand() -> None:
    steps = [
        Step("list", "task", StepStatus.COMPLETED, task="t"),
        Step("gate", "approval", StepStatus.COMPLETED),
        Step("kept", "task", StepStatus.FAILED, ("list", "gate"), task="t"),
        Step("below", "task", StepStatus.SKIPPED, ("kept",), task="t"),
        Step("undone", "task", StepStatus.FAILED, ("list",), task="t"),
        Step("undo", "task", StepStatus.COMPLETED, ("undone",), condition=Condition.UNDO, task="t"),
    ]

    for from_step, resumed in {None: {"kept"}, "kept": set(), "gate": set(), "list": set()}.items():
        assert plan_rerun(steps, from_step, failed=True).resumed == resumed


def branches(small: StepStatus, large: StepStatus, review: StepStatus) -> list[Step]:
    return [
        Step("small", "task", small),
        Step("large", "task", large),
        Step("review", "approval", review, ("large",)),
    ]


PAY = Step("pay", "task", W, ("small", "review"), condition=Condition.ANY)


@pytest.mark.parametrize(
    ("statuses", "starts"),
    [
        ((C, S, S), True),
        ((S, C, C), True),
        ((C, C, R), None),
        ((S, S, S), False),
        ((C, C, F), False),
        ((C, C, StepStatus.CANCELLED), False),
        ((C, StepStatus.CANCELLED, S), False),
    ],
)
def test_join_needs_one_completed_branch_and_no_failure(
    statuses: tuple[StepStatus, ...], starts: bool | None
) -> None:
    steps = [*branches(*statuses), PAY]

    assert (PAY in ready_steps(RunState(steps)), PAY in unreachable_steps(RunState(steps))) == (
        starts is True,
        starts is False,
    )


def test_join_is_not_reached_through_clean_up_below_a_skipped_approval() -> None:
    log = Step("log", "task", C, ("review",), condition=Condition.ALWAYS)
    pay = replace(PAY, needs=("small", "log"))

    assert unreachable_steps(RunState([*branches(S, S, S), log, pay])) == [pay]
    assert ready_steps(RunState([*branches(C, S, S), log, pay])) == [pay]


def test_join_does_not_pass_an_approval_that_a_tolerated_failure_has_skipped() -> None:
    small, large, review = branches(C, S, S)
    price = Step("price", "task", C, tolerance="1", task="t")
    steps = [small, replace(large, needs=("price",), for_each="price"), review]
    partly_priced = replace(price, has_failed_jobs=True)

    assert ready_steps(RunState([price, *steps, PAY])) == [PAY]
    assert unreachable_steps(RunState([partly_priced, *steps, PAY])) == [PAY]
    plan = plan_rerun([partly_priced, *steps, replace(PAY, status=S)], failed=True)
    assert plan.repeated == {"price", "large", "review", "pay"}


def test_rerun_of_a_scan_job_ends_at_a_join() -> None:
    ports, web, join = chain(C, C, S)

    copied = plan_job_rerun([ports, web, replace(join, condition=Condition.ANY)], "a", follow=True)

    assert copied == {"c": S}


@pytest.mark.parametrize(
    ("failed", "cancelled", "status"),
    [(0, 1, C), (0, 2, StepStatus.CANCELLED), (1, 1, F)],
)
def test_cancelled_task_jobs_count_against_the_tolerance(
    failed: int, cancelled: int, status: StepStatus
) -> None:
    step = Step("a", "task", R, tolerance="1", is_admitted=True)

    assert decide_step_end(step, StepCounts(total=3, failed=failed, cancelled=cancelled)) is status


def test_undo_tolerates_no_failure() -> None:
    step = replace(undo("a", R), tolerance="1", is_admitted=True)

    assert decide_step_end(step, StepCounts(total=3, failed=1)) is F


def test_percentage_is_exceeded_only_once_the_total_is_known() -> None:
    step = Step("a", "task", R, tolerance="10%")
    counts = StepCounts(total=10, live=8, failed=2)

    assert not exceeds_tolerance(step, counts)
    assert exceeds_tolerance(replace(step, is_admitted=True), counts)


def test_repeated_element_passes_no_approval_that_was_skipped_without_it() -> None:
    price = Step("price", "task", C, tolerance="1", task="t", has_failed_jobs=True)
    total = Step("total", "task", C, ("price",))
    _, large, review = branches(C, S, S)
    pay = replace(PAY, status=C, needs=("price", "review"), for_each="price", task="t")

    plan = plan_rerun([price, total, replace(large, needs=("price",)), review, pay], failed=True)

    assert plan.repeated == {"price", "large", "review", "pay"}
    assert plan.resumed == {"price", "pay"}
    by_total = [price, total, replace(large, needs=("total",)), review]
    with pytest.raises(ApiError, match="step 'total' completed without them"):
        plan_rerun([*by_total, pay], failed=True)
    assert plan_rerun([*by_total, replace(pay, status=F)], failed=True).repeated == {"pay"}


@pytest.mark.parametrize("status", [C, S])
def test_clean_up_that_finished_in_a_rerun_runs_again_in_the_next(status: StepStatus) -> None:
    review = Step("review", "approval", F)
    unlock = Step(
        "unlock", "task", status, ("review",), condition=Condition.ALWAYS, task="t", is_resumed=True
    )

    plan = plan_rerun([review, unlock], failed=True)

    assert plan.repeated - plan.resumed == {"review", "unlock"}


def test_corrected_undo_takes_its_new_options_and_keeps_those_of_its_step() -> None:
    def define(currency: str, account: str) -> dict[str, dict[str, object]]:
        undo = {"name": "refund", "run": "task:refund", "signature": "1", "undoes": "charge"}
        return {
            "jobs": {
                "charge": {"config": {"currency": currency}},
                "refund": undo | {"config": {"currency": currency, "account": account}},
            }
        }

    run = define("EUR", "wrong")

    assert update_undos(run, define("USD", "right"), ["refund"], {}) == define("EUR", "right")
    assert update_undos(run, define("USD", "wrong"), ["refund"], {}) is None


def test_steps_are_ordered_after_those_that_they_need() -> None:
    assert order_by_needs({"c": ["b"], "other": [], "b": ["a"], "a": []}) == ["other", "a", "b", "c"]


def test_step_names_its_task_or_its_tool() -> None:
    assert (Step("a", "task", W, task="pay").run, Step("a", "ports", W).run) == ("task:pay", "ports")


def test_only_a_scan_with_a_tolerance_passes_hosts_on() -> None:
    steps = [Step("a", "ports", R, tolerance="1"), Step("a", "ports", R), Step("a", "task", R, tolerance="1")]

    assert [step.passes_hosts_on for step in steps] == [True, False, False]


@pytest.mark.parametrize(("for_each", "tool_id"), [("price", "task"), (None, "approval")])
def test_join_passes_other_branches_that_were_skipped_beside_a_tolerated_failure(
    for_each: str | None, tool_id: str
) -> None:
    small, large, review = branches(C, S, S)
    price = Step("price", "task", C, tolerance="1", task="t", has_failed_jobs=True)
    steps = [
        price,
        small,
        replace(large, needs=("price",), for_each=for_each),
        replace(review, tool_id=tool_id),
    ]

    assert ready_steps(RunState([*steps, PAY])) == [PAY]


@pytest.mark.parametrize(
    ("is_pivot", "has_undo", "is_refused"), [(True, False, True), (False, True, True), (False, False, False)]
)
def test_skip_is_refused_only_if_it_would_hide_an_effect_that_matters(
    is_pivot: bool, has_undo: bool, is_refused: bool
) -> None:
    assert refuses_skip(may_have_effect=True, is_pivot=is_pivot, has_undo=has_undo) is is_refused
    assert not refuses_skip(may_have_effect=False, is_pivot=is_pivot, has_undo=has_undo)
