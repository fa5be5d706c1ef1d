"""What a start or a child does about other runs with its key, and when two keys or inputs are the same."""

from dataclasses import replace
from typing import Any
from uuid import UUID

import pytest

from runlane_sdk._engine.child_keys import (
    Compensation,
    KeyedRun,
    UndoAttempt,
    Wait,
    decide_key_use,
    is_endless,
    judge_compensation,
)
from runlane_sdk._engine.key_waits import KeyClaim, list_replaced
from runlane_sdk._engine.linked_runs import ChildOutcome
from runlane_sdk._engine.run_keys import format_run_key, spell_field
from runlane_sdk._engine.step_graph import StepStatus
from runlane_sdk.errors import ApiError

PARENT, A, B, C = (UUID(int=number) for number in range(4))
IDLE = UndoAttempt(StepStatus.SKIPPED, has_started=False, is_settled=False, is_partial=False, is_forced=False)
DONE, RUNNING, BROKEN = (
    replace(IDLE, status=status, has_started=True)
    for status in (StepStatus.COMPLETED, StepStatus.RUNNING, StepStatus.FAILED)
)
UNDONE = ChildOutcome(
    run_id=A,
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
STANDING = replace(UNDONE, is_saga=False)


@pytest.mark.parametrize(
    ("undos", "facts", "expected"),
    [
        ([IDLE], {}, "none"),
        ([IDLE, BROKEN], {}, "unknown"),
        ([BROKEN, RUNNING], {}, "running"),
        ([BROKEN, DONE], {}, "done"),
        ([DONE, RUNNING], {}, "done"),
        ([replace(BROKEN, is_settled=True)], {}, "done"),
        ([replace(DONE, is_partial=True)], {}, "none"),
        ([replace(DONE, is_partial=True)], {"is_completed": False}, "done"),
        ([DONE], {"is_reused": True}, "none"),
        ([IDLE, replace(DONE, is_forced=True)], {"is_reused": True}, "done"),
    ],
)
def test_child_counts_as_compensated_by_the_undos_that_apply_to_it(
    undos: list[UndoAttempt], facts: dict[str, bool], expected: str
) -> None:
    assert judge_compensation(undos, **{"is_completed": True, "is_reused": False, **facts}) == expected


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({}, "reuse"),
        ({"has_same_input": False}, "run.input_differs"),
        ({"lacks_result": True}, "run.pruned"),
        ({"compensation": Compensation.DONE, "has_same_input": False, "lacks_result": True}, "start"),
        ({"compensation": Compensation.RUNNING, "has_same_input": False}, "wait"),
        ({"compensation": Compensation.UNKNOWN}, "run.not_undone"),
        ({"failure": UNDONE, "has_same_input": False}, "start"),
        ({"failure": UNDONE, "compensation": Compensation.RUNNING}, "start"),
        ({"failure": STANDING}, "run.not_undone"),
        ({"failure": STANDING, "compensation": Compensation.RUNNING}, "wait"),
        ({"failure": STANDING, "compensation": Compensation.DONE}, "start"),
        ({"failure": replace(UNDONE, owed_undos=["refund"])}, "run.not_undone"),
        (
            {"failure": replace(UNDONE, is_past_pivot=True), "compensation": Compensation.DONE},
            "run.not_undone",
        ),
    ],
)
def test_key_is_used_again_only_if_nothing_of_its_run_stands(facts: dict[str, Any], expected: str) -> None:
    run = KeyedRun(A, "pay/1", has_same_input=True, failure=None, compensation=Compensation.NONE)

    try:
        found = str(decide_key_use(replace(run, **facts)))
    except ApiError as error:
        found = str(error.code)

    assert found == expected


@pytest.mark.parametrize(
    ("waits", "expected"),
    [
        ([], False),
        ([Wait(A, C), Wait(A, PARENT)], True),
        ([Wait(A, B), Wait(B, C), Wait(C, PARENT)], True),
        ([Wait(A, B), Wait(B, A), Wait(C, PARENT)], False),
        ([Wait(A, PARENT, 1)], True),
        ([Wait(A, PARENT, 2), Wait(A, B, 2)], False),
        ([Wait(A, PARENT, 2), Wait(A, B, 2), Wait(B, PARENT)], True),
        ([Wait(A, PARENT, 2), Wait(A, B, 2), Wait(A, PARENT)], True),
    ],
)
def test_wait_is_endless_if_it_leads_to_the_parent_or_no_place_can_become_free(
    waits: list[Wait], expected: bool
) -> None:
    assert is_endless(waits, A, PARENT) is expected


@pytest.mark.parametrize(
    ("facts", "kind"),
    [
        ({"is_child": True}, "a child workflow"),
        ({"workflow": "other"}, "a run of 'other'"),
        ({"runs_once": True}, "a run with `reuse`"),
    ],
)
def test_start_replaces_neither_a_protected_run_nor_one_that_waits(facts: dict[str, Any], kind: str) -> None:
    holder = KeyClaim(A, "sync", is_child=False, runs_once=False, key_wait=None)
    protected = replace(holder, id=B, **facts)
    others = [replace(protected, key_wait="wait"), replace(holder, id=C, key_wait="replace")]

    assert list_replaced("sync", "sync/1", [holder, *others]) == [A, C]
    with pytest.raises(ApiError, match=f"{kind} is never replaced"):
        list_replaced("sync", "sync/1", [holder, protected])


@pytest.mark.parametrize(
    ("declared", "given", "spelled"),
    [
        ("uuid", "A" * 32, str(UUID("a" * 32))),
        ("uuid4", "A" * 32, str(UUID("a" * 32))),
        ("uuid", "unknown", "unknown"),
        ("date", "2026-05-01T00:00:00", "2026-05-01"),
        ("date-time", "2026-05-01T12:00:00+02:00", "2026-05-01T10:00:00Z"),
        ("date-time", "2026-05-01 12:00", "2026-05-01T12:00:00"),
        ("email", "A" * 32, "A" * 32),
    ],
)
def test_all_spellings_of_a_declared_format_give_one_key(declared: str, given: str, spelled: str) -> None:
    schema = {"properties": {"id": {"type": "string", "format": declared}}}

    assert format_run_key("sync", schema, "id", given) == f"sync/{spelled}"
    assert spell_field(schema, {"id": given}, "id") == spelled


@pytest.mark.parametrize(
    ("customer", "field", "spelled"),
    [
        ({}, "region", "eu"),
        ({"region": ""}, "region", ""),
        (None, "region", "null"),
        ({"region": "10.0"}, "region", "10.0"),
        ({"credit": "10.0"}, "credit", "10"),
        ({"credit": 10}, "credit", "10"),
        ({"credit": "1e100"}, "credit", "1E+100"),
        ({"is_new": False}, "is_new", "false"),
        ({"tags": ["b", "a"]}, "tags", '["text a", "text b"]'),
    ],
)
def test_nested_field_is_spelled_by_its_meaning(customer: object, field: str, spelled: str) -> None:
    fields = {
        "region": {"type": "string", "default": "eu"},
        "credit": {"anyOf": [{"type": "number"}, {"type": "string"}]},
        "tags": {"type": "array", "uniqueItems": True},
    }
    schema = {
        "properties": {"customer": {"anyOf": [{"$ref": "#/$defs/Customer"}, {"type": "null"}]}},
        "$defs": {"Customer": {"properties": fields}},
    }

    assert spell_field(schema, {"customer": customer}, f"customer.{field}") == spelled
