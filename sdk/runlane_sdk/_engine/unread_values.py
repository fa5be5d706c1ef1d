"""Decides what becomes of the values that a chain has accepted, when it ends without reading them.

Source: `docs/concepts/workflows.md`, "Unread values".
"""

from collections.abc import Mapping

from runlane_sdk._engine.refusals import build_conflict
from runlane_sdk._engine.run_state import RunState, has_failed
from runlane_sdk._engine.step_graph import StepStatus, can_complete, list_undos_to_hold


def _gives_up_values(run: RunState) -> bool:
    """Return whether a chain is completing or being cancelled. A failed one keeps its values for a rerun."""
    steps = [step for step in run.steps if not step.undoes]
    if not run.chain or any(step.is_open for step in steps):
        return False
    if can_complete(run.steps):
        return not run.chain.has_next_input
    is_failed = any(has_failed(step, has_timed_out=run.has_timed_out) for step in steps)
    return not (is_failed or any(step.is_pivot and step.has_effect for step in steps))


def spares_restarts(run: RunState, undo_id: str) -> bool:
    """Return whether an undo leaves alone the values that are to start a new chain."""
    return can_complete(run.steps) and not (run.chain and undo_id in run.chain.forced_undos)


def list_value_undos(run: RunState) -> list[str]:
    """Return the waiting undos that take back the unread values of their `receive` steps when they start."""
    if not (run.chain and run.chain.unread_steps):
        return []
    chain = run.chain
    held = list_undos_to_hold(run.steps)
    return [
        undo.step_id
        for undo in run.steps
        if undo.undoes in (chain.stranded_steps if spares_restarts(run, undo.step_id) else chain.unread_steps)
        and undo.status is StepStatus.WAITING
        and undo not in held
        and (undo.step_id in chain.forced_undos or _gives_up_values(run))
    ]


def require_reader(run: RunState, step_id: str, *, restarts: bool) -> None:
    """Raise `step.closed` if a value for an open chain would come too late both to be read and to be undone.

    A value that `restarts` the chain is never too late for one that completes.
    """
    is_decided = any(step.undoes == step_id and step.status is not StepStatus.WAITING for step in run.steps)
    if is_decided and _gives_up_values(run) and not (restarts and can_complete(run.steps)):
        detail = "The workflow is ending, so the value was not kept. Send it to a new run once it has ended."
        raise build_conflict(detail, "step.closed")


def describe_unread(counts: Mapping[str, int]) -> str:
    """Say how many values of each step wait for a person, and what that person can do."""
    numbers = ", ".join(f"{count:,} for step {step_id}" for step_id, count in sorted(counts.items()))
    return (
        f"The workflow ended with unread signals: {numbers}. Rerun it to read them, or settle their step to "
        "discard them. If that step has a compensation, you can also rerun from there."
    )
