"""Decides whether signals wait behind a loop that has failed, and what giving the loop up leaves unread.

Source: `docs/guides/workflows/repeat.md`, "When a loop fails".
"""

from uuid import UUID

from runlane_sdk._engine.refusals import build_conflict
from runlane_sdk._engine.run_state import RunState, has_failed
from runlane_sdk._engine.step_graph import UNSUCCESSFUL, StepStatus, map_upstream
from runlane_sdk.errors import ApiError


def has_broken_off(run: RunState) -> bool:
    """Return whether the work of an ended run has failed, so that the state of its loop is still wanted.

    An expired wait, a refusal and a cancellation end a loop on purpose, whatever fails in their clean-up.
    """
    if not run.chain or run.chain.is_cancelled:
        return False
    stopped = [step for step in run.steps if step.status in UNSUCCESSFUL and not step.undoes]
    causes = [step for step in stopped if not step.is_clean_up] or stopped
    return any(
        has_failed(step, has_timed_out=run.has_timed_out) and step.is_stopped_at_work for step in causes
    )


def list_unused_values(run: RunState) -> list[str]:
    """Return the `receive` steps whose value no completed step has used, and no undo answers for."""
    above = map_upstream(run.steps, run.steps)
    users = [step for step in run.steps if step.undoes or (step.runs_code and step.is_done)]
    used = {step.undoes for step in users}.union(*(above[step.step_id] for step in users if not step.undoes))
    return [
        step.step_id
        for step in run.steps
        if step.is_receive and step.status is StepStatus.COMPLETED and step.step_id not in used
    ]


def describe_queueing(run_id: UUID) -> str:
    return (
        "The loop has failed, and new signals wait behind it. To read them, continue it with `runlane run "
        f"rerun {run_id} --failed`. To let the next signal start a new loop, use "
        f"`runlane run cancel {run_id} --give-up`."
    )


def refuse_give_up(run_id: UUID) -> ApiError:
    detail = (
        f"Run '{run_id}' is not a failed loop behind which signals wait, so there is nothing to give up. To "
        "stop an open run, cancel it."
    )
    return build_conflict(detail, "run.not_failed_loop")
