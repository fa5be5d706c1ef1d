"""The identities and keys of jobs, and which jobs an undo gets. Open runs depend on these exact values."""

from dataclasses import replace
from uuid import UUID

import pytest

from runlane_sdk._engine.job_specs import FIRST_SUBJECT, UndoRules, derive_key, identify_elements

RUN_ID = UUID(int=7)
ONCE = UndoRules("charge", is_step_fan_out=False, is_fan_out=False, handles_unknown=False, is_forced=False)
SPEC = {"position": 2, "element": "b"}
UNDO_SPEC = {"position": 2, "key": "k", "undone": SPEC}


def test_equal_elements_get_their_own_identities_and_keys() -> None:
    assert identify_elements(["1", "2", "1"]) == [
        "dbaf03d085e4d720aed6a178/1",
        "0949a4258fdbcc9edc9bdea0/1",
        "dbaf03d085e4d720aed6a178/2",
    ]
    assert derive_key(RUN_ID, "charge", "") == "1d34207b-c872-576f-8e66-8a2c5b0a23cd"


@pytest.mark.parametrize(
    ("rules", "is_per_job"),
    [
        (ONCE, True),
        (replace(ONCE, is_step_fan_out=True), False),
        (replace(ONCE, is_fan_out=True), False),
        (replace(ONCE, is_step_fan_out=True, is_fan_out=True), True),
        (replace(ONCE, is_step_fan_out=True, handles_unknown=True), True),
    ],
)
def test_undo_has_a_job_for_each_effect_unless_its_shape_differs(rules: UndoRules, is_per_job: bool) -> None:
    assert rules.is_per_job is is_per_job


def test_undo_of_a_completed_job_gets_its_key_and_its_result() -> None:
    fan_out = replace(ONCE, is_fan_out=True)

    assert ONCE.build_spec("k", SPEC, "ch_1", is_known=True) == UNDO_SPEC
    assert fan_out.build_spec("k", SPEC, "ch_1", is_known=True) == UNDO_SPEC | {"element": "ch_1"}


def test_undo_of_an_unknown_outcome_runs_only_if_it_handles_that_or_is_forced() -> None:
    refused = ONCE.build_spec("k", SPEC, None, is_known=False)

    assert "idempotency key k" in refused.pop("error")
    assert refused == UNDO_SPEC | {"reason": "outcome_unknown"}
    for rules in (replace(ONCE, handles_unknown=True), replace(ONCE, is_forced=True)):
        assert rules.build_spec("k", SPEC, None, is_known=False) == UNDO_SPEC


def test_undo_of_a_whole_fan_out_runs_for_the_known_effects_and_fails_for_the_others() -> None:
    mixed = ONCE.plan_whole(RUN_ID, known=1, unknown=2) or {}

    assert ONCE.plan_whole(RUN_ID, known=1, unknown=0) == {RUN_ID: {}}
    assert replace(ONCE, is_fan_out=True).plan_whole(RUN_ID, known=1, unknown=0) is None
    assert ONCE.plan_whole(RUN_ID, known=0, unknown=2) == {FIRST_SUBJECT: mixed[FIRST_SUBJECT]}
    assert (mixed[RUN_ID], mixed[FIRST_SUBJECT]["reason"]) == ({}, "outcome_unknown")
    assert "in 2 of its unfinished jobs" in mixed[FIRST_SUBJECT]["error"]
