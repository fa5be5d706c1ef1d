"""What a child gets from its parent, and what the parent learns from a child that has not completed."""

from dataclasses import dataclass, replace
from decimal import Decimal
from uuid import UUID

import pytest

from runlane_sdk import InvalidInput, Workflow
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.linked_runs import ChildOutcome, PassedInput, count_burst, has_turn
from runlane_sdk._values.snapshots import take_snapshot
from runlane_sdk._values.untyped import dump_untyped
from tests.support.registry.step_graphs import child_step


@dataclass
class Line:
    count: int


@dataclass
class Order:
    first: Line
    lines: list[Line]


VALUES = {"first": {"count": 1}, "lines": [{"count": 2}, {"count": 3}]}
SNAPSHOT = take_snapshot(Order(Line(1), [Line(2), Line(3)]))
ORDER = PassedInput(VALUES, InputValidation(by="caller", snapshot=SNAPSHOT))
CHILD_ID = UUID(int=1)
CANCELLED = ChildOutcome(
    run_id=CHILD_ID,
    is_cancelled=True,
    timeout=None,
    failed_step=None,
    reason=None,
    error=None,
    owed_undos=[],
    is_past_pivot=False,
    iteration=1,
    has_effect=True,
    is_saga=True,
)
FAILED = replace(CANCELLED, is_cancelled=False, failed_step="pay", reason="refused", error="No.")
CALL = child_step("call")


def test_result_counts_as_validated_only_if_it_has_the_inputs_own_class() -> None:
    snapshot = take_snapshot(Line(1))
    unvalidated = PassedInput({"count": 1}, InputValidation())

    assert PassedInput.from_result({"count": 1}, snapshot, is_typed=True) == replace(
        unvalidated, validation=InputValidation(by="worker", snapshot=snapshot)
    )
    assert PassedInput.from_result({"count": 1}, snapshot, is_typed=False) == unvalidated
    assert PassedInput.from_result({"count": 1}, take_snapshot({"count": 1}), is_typed=True) == unvalidated


def test_result_is_passed_as_plain_json() -> None:
    unreadable = {"__runlane_type__": "unknown", "value": 1}

    assert PassedInput.from_result(dump_untyped({"a": Decimal(1)}), None, is_typed=False).values == {"a": "1"}
    assert PassedInput.from_result(unreadable, None, is_typed=False).values == unreadable


def test_result_that_is_no_object_is_refused() -> None:
    with pytest.raises(InvalidInput, match="must be an object with fields, but got list") as raised:
        PassedInput.from_result([1], None, is_typed=False)
    assert raised.value.code == "run.input"


def test_whole_input_keeps_its_validation_only_for_the_same_class() -> None:
    converted = PassedInput({"count": "1"}, InputValidation(by="worker", values={"count": 1}))

    assert ORDER.select("$input", None, is_typed=True) is ORDER
    assert converted.select("$input", None, is_typed=False) == PassedInput({"count": 1}, InputValidation())


@pytest.mark.parametrize(("source", "index", "count"), [("$input.first", None, 1), ("$input.lines", 1, 3)])
def test_part_of_an_input_keeps_its_snapshot_and_who_has_validated_it(
    source: str, index: int | None, count: int
) -> None:
    unvalidated = PassedInput({"count": count}, InputValidation())
    unmarked = replace(ORDER, validation=InputValidation(snapshot=SNAPSHOT))

    given = ORDER.select(source, index, is_typed=True)

    assert (given.values, given.validation.by) == (unvalidated.values, "caller")
    assert (given.validation.snapshot or "").replace(" ", "") == take_snapshot(Line(count))
    assert ORDER.select(source, index, is_typed=False) == unvalidated
    assert unmarked.select(source, index, is_typed=True) == unvalidated


@pytest.mark.parametrize(
    ("outcome", "is_called_off", "reason", "error"),
    [
        (FAILED, True, "refused", "Step pay failed: No."),
        (replace(FAILED, reason="no_list"), False, "child_failed", "Step pay failed: No."),
        (replace(CANCELLED, is_cancelled=False), False, "child_failed", "The child failed."),
        (CANCELLED, False, "child_cancelled", "The child workflow was cancelled."),
        (CANCELLED, True, "called_off", "The child workflow was no longer needed."),
        (replace(CANCELLED, timeout="Too slow."), True, "child_timed_out", "Too slow."),
    ],
)
def test_job_ends_with_its_childs_reason(
    outcome: ChildOutcome, is_called_off: bool, reason: str, error: str
) -> None:
    assert outcome.decide_job_end(CALL, is_called_off=is_called_off) == (reason, error)
    assert not outcome.may_have_effect


@pytest.mark.parametrize(
    ("outcome", "state", "may_have_effect"),
    [
        (replace(CANCELLED, is_past_pivot=True), "stopped after an irreversible step (pivot).", True),
        (replace(CANCELLED, owed_undos=["a", "b"]), "ended with a pending compensation: a, b.", False),
        (
            replace(FAILED, reason="child_unsettled", iteration=2),
            "ended with a child of its own that needed manual action. Step pay failed: No.",
            True,
        ),
    ],
)
def test_child_that_needs_a_person_fails_its_job(
    outcome: ChildOutcome, state: str, may_have_effect: bool
) -> None:
    assert outcome.decide_job_end(CALL, is_called_off=True) == (
        "child_unsettled",
        f"Child workflow {CHILD_ID} {state}",
    )
    assert outcome.may_have_effect is may_have_effect


def test_job_is_cancelled_together_with_its_step() -> None:
    assert CANCELLED.decide_job_end(replace(CALL, is_cancelling=True), is_called_off=False) is None


def test_effect_of_a_child_that_is_no_saga_stands() -> None:
    assert replace(FAILED, is_saga=False).may_have_effect
    assert not replace(FAILED, is_saga=False, has_effect=False).may_have_effect


def test_wait_begins_a_new_burst() -> None:
    assert (count_burst(5, has_waited=True), count_burst(5, has_waited=False)) == (1, 6)


def test_next_input_counts_as_validated_if_a_python_step_has_returned_it() -> None:
    loop = Workflow("counting", Line)

    @loop.repeat
    def again(count: int) -> Line | None:
        return Line(count + 1)

    given = PassedInput.for_next_run(loop.parse(), {"count": 1}, take_snapshot(Line(1)))

    assert given.validation.by == "worker"


@pytest.mark.parametrize(
    ("begun", "is_oldest", "expected"),
    [(1, True, True), (2, True, False), (3, True, False), (0, False, False)],
)
def test_only_the_oldest_queued_run_takes_a_free_place(begun: int, is_oldest: bool, expected: bool) -> None:
    assert has_turn(2, begun=begun, is_oldest=is_oldest) is expected
