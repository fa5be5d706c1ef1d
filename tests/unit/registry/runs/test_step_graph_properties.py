"""Properties of the step graph over any graph and any states."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.registry.lifecycle.states import STEPS, RunVerb, StepStatus, StepVerb
from runlane_sdk._engine.run_state import RunState, decide_run_end
from runlane_sdk._engine.start_conditions import ready_steps, unreachable_steps
from runlane_sdk._engine.step_graph import Step
from tests.support.registry.inline_engines import InlineEngine, InlineLinkedEngine
from tests.support.registry.linked_cases import LinkedCase
from tests.support.registry.seeds import list_seeds, name_batch, split_seeds
from tests.support.registry.step_cases import Case


def list_batches(variable: str, default: int, *, fast: int) -> list[object]:
    """Return batches of seeds, of which all except the `fast` first seeds are slow tests."""
    seeds = list_seeds(variable, default)
    return [
        *split_seeds(seeds[:fast], 50),
        *(pytest.param(batch, marks=pytest.mark.slow) for batch in split_seeds(seeds[fast:], 500)),
    ]


@pytest.mark.parametrize("seeds", list_batches("LEDGER_CASES", 10_000, fast=200), ids=name_batch)
async def test_ledger_balances_when_a_run_fails_is_cancelled_or_is_rerun(seeds: range) -> None:
    """`Case` asserts the properties after each event."""
    for seed in seeds:
        try:
            await Case(Random(seed)).play(InlineEngine())
        except AssertionError as error:
            error.add_note(f"Seed: {seed}")
            raise


@pytest.mark.parametrize("seeds", list_batches("LINKED_LEDGER_CASES", 2_000, fast=50), ids=name_batch)
async def test_ledger_balances_with_children_and_chains(seeds: range) -> None:
    for seed in seeds:
        try:
            await LinkedCase(Random(seed), InlineLinkedEngine()).play()
        except AssertionError as error:
            error.add_note(f"Seed: {seed}")
            raise


@st.composite
def graphs(draw: st.DrawFn) -> list[Step]:
    """Generate an acyclic graph of waiting steps, in random order."""
    size = draw(st.integers(1, 8))
    steps: list[Step] = []
    for n in range(size):
        needs = draw(st.sets(st.integers(0, n - 1))) if n else set()
        steps.append(Step(f"s{n}", "noop", StepStatus.WAITING, tuple(f"s{i}" for i in sorted(needs))))
    return draw(st.permutations(steps))


def _with(steps: list[Step], changes: dict[str, StepStatus]) -> list[Step]:
    return [
        Step(s.step_id, s.tool_id, changes.get(s.step_id, s.status), s.needs, is_admitted=True) for s in steps
    ]


@given(graphs(), st.data())
def test_any_order_of_outcomes_closes_the_run(steps: list[Step], data: st.DataObject) -> None:
    outcomes: list[StepStatus] = []
    for _ in range(4 * len(steps)):
        unreachable = unreachable_steps(RunState(steps))
        steps = _with(steps, {s.step_id: STEPS.advance(s.status, StepVerb.SKIP) for s in unreachable})
        ready = ready_steps(RunState(steps))
        steps = _with(steps, {s.step_id: STEPS.advance(s.status, StepVerb.OPEN) for s in ready})
        running = [s for s in steps if s.status is StepStatus.RUNNING]
        if not running:
            break
        step = data.draw(st.sampled_from(running))
        verb = data.draw(st.sampled_from([StepVerb.COMPLETE, StepVerb.FAIL]))
        outcomes.append(STEPS.advance(step.status, verb))
        steps = _with(steps, {step.step_id: outcomes[-1]})

    expected = RunVerb.FAIL if StepStatus.FAILED in outcomes else RunVerb.COMPLETE
    assert decide_run_end(RunState(steps)) is expected


@given(graphs(), st.data())
def test_no_step_is_both_ready_and_unreachable(steps: list[Step], data: st.DataObject) -> None:
    changes = {s.step_id: data.draw(st.sampled_from(StepStatus)) for s in steps}
    steps = _with(steps, changes)

    ready = {s.step_id for s in ready_steps(RunState(steps))}
    unreachable = {s.step_id for s in unreachable_steps(RunState(steps))}

    assert not ready & unreachable
    assert all(changes[need] is StepStatus.COMPLETED for s in steps if s.step_id in ready for need in s.needs)
