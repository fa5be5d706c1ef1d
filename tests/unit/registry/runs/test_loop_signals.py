"""What becomes of a loop's signals when an iteration ends without a successor."""

from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import pytest

from runlane_sdk._engine.failed_loops import has_broken_off, list_unused_values
from runlane_sdk._engine.run_state import ChainState, RunState
from runlane_sdk._engine.step_graph import Condition, Step, StepStatus
from runlane_sdk._engine.unread_values import list_value_undos, require_reader
from runlane_sdk.errors import ApiError
from tests.support.registry.step_graphs import child_step, done, task, undo

CHAIN = ChainState("renew")
SIGNAL = done("tick", tool_id="receive", task=None)
FAILED = task("renew", "tick", status=StepStatus.FAILED)
CANCELLED = task("renew", "tick", status=StepStatus.CANCELLED, jobs_total=1)
COMPLETED = done("renew", "tick")
EXPIRED = replace(SIGNAL, status=StepStatus.FAILED, has_results=False)
FAILED_CLEAN_UP = task("tidy", "tick", status=StepStatus.FAILED, condition=Condition.ALWAYS)


@pytest.mark.parametrize(
    ("steps", "facts", "expected"),
    [
        ([SIGNAL, FAILED], {}, True),
        ([SIGNAL, FAILED], {"chain": None}, False),
        ([SIGNAL, FAILED], {"chain": replace(CHAIN, is_cancelled=True)}, False),
        ([EXPIRED], {}, False),
        ([EXPIRED, FAILED], {}, True),
        ([EXPIRED, FAILED_CLEAN_UP], {}, False),
        ([SIGNAL, FAILED_CLEAN_UP], {}, True),
        ([SIGNAL, undo("tick", StepStatus.FAILED)], {}, False),
        ([SIGNAL, CANCELLED], {}, False),
        ([SIGNAL, CANCELLED], {"has_timed_out": True}, True),
        ([SIGNAL, replace(CANCELLED, jobs_total=0)], {"has_timed_out": True}, False),
        ([child_step("call", status=StepStatus.FAILED)], {}, True),
        ([child_step("call", status=StepStatus.FAILED, is_unanswered=True)], {}, False),
        ([replace(FAILED, tool_id="wait", task=None)], {}, True),
        ([replace(FAILED, tool_id="approval", task=None)], {}, False),
    ],
)
def test_signals_wait_only_behind_a_loop_whose_work_has_failed(
    steps: list[Step], facts: dict[str, Any], expected: bool
) -> None:
    assert has_broken_off(RunState(steps, **{"chain": CHAIN, **facts})) is expected


@pytest.mark.parametrize(
    ("steps", "unused"),
    [
        ([FAILED], ["tick", "tock"]),
        ([COMPLETED], ["tock"]),
        ([done("review", "tick", tool_id="approval", task=None)], ["tick", "tock"]),
        ([done("review", "tick", tool_id="approval", task=None), done("book", "review")], ["tock"]),
        ([FAILED, undo("tock")], ["tick"]),
        ([FAILED, undo("renew")], ["tick", "tock"]),
    ],
)
def test_value_is_used_by_completed_code_below_it_or_by_its_own_undo(
    steps: list[Step], unused: list[str]
) -> None:
    others = [replace(SIGNAL, step_id="tock"), replace(EXPIRED, step_id="late")]

    assert list_unused_values(RunState([SIGNAL, *others, *steps], chain=CHAIN)) == unused


@pytest.mark.parametrize(
    ("last", "facts", "is_undone"),
    [
        (COMPLETED, {}, True),
        (COMPLETED, {"has_next_input": True}, False),
        (COMPLETED, {"stranded_steps": []}, False),
        (COMPLETED, {"stranded_steps": [], "forced_undos": ["undo_tick"]}, True),
        (CANCELLED, {"stranded_steps": []}, True),
        (replace(CANCELLED, is_pivot=True, has_unknown_outcome=True), {}, False),
        (FAILED, {}, False),
        (FAILED, {"forced_undos": ["undo_tick"]}, True),
        (task("renew", "tick"), {}, False),
    ],
)
def test_unread_values_are_undone_if_nothing_will_read_them(
    last: Step, facts: dict[str, Any], is_undone: bool
) -> None:
    chain = replace(CHAIN, **{"unread_steps": ["tick"], "stranded_steps": ["tick"], **facts})
    run = RunState([SIGNAL, last, undo("tick")], chain=chain)

    assert list_value_undos(run) == (["undo_tick"] if is_undone else [])


@pytest.mark.parametrize(
    ("last", "status", "restarts", "is_refused"),
    [
        (COMPLETED, StepStatus.WAITING, False, False),
        (COMPLETED, StepStatus.SKIPPED, False, True),
        (COMPLETED, StepStatus.SKIPPED, True, False),
        (CANCELLED, StepStatus.RUNNING, True, True),
        (FAILED, StepStatus.RUNNING, False, False),
    ],
)
def test_value_is_refused_if_it_could_be_neither_read_nor_undone(
    last: Step, status: StepStatus, restarts: bool, is_refused: bool
) -> None:
    run = RunState([SIGNAL, last, undo("tick", status)], chain=CHAIN)

    with pytest.raises(ApiError, match="was not kept") if is_refused else nullcontext():
        require_reader(run, "tick", restarts=restarts)
    require_reader(run, "other", restarts=restarts)
