"""Short ways to write the steps of a `RunState`."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from runlane_sdk._engine.run_state import LiveJobs, StopState
from runlane_sdk._engine.step_graph import Condition, Step, StepStatus


def task(step_id: str, *needs: str, **changes: Any) -> Step:
    """Build a task step, which is running unless `changes` has another status."""
    is_admitted = changes.get("status") is not StepStatus.WAITING
    step = Step(step_id, "task", StepStatus.RUNNING, needs, is_admitted=is_admitted, task="t")
    return replace(step, **changes)


def done(step_id: str, *needs: str, **changes: Any) -> Step:
    return task(step_id, *needs, status=StepStatus.COMPLETED, has_results=True, **changes)


def child_step(step_id: str, *needs: str, **changes: Any) -> Step:
    return task(step_id, *needs, tool_id="child", task=None, **changes)


def undo(step_id: str, status: StepStatus = StepStatus.WAITING, **changes: Any) -> Step:
    """Build the step `undo_<step_id>`."""
    return task(f"undo_{step_id}", step_id, status=status, condition=Condition.UNDO, **changes)


def stop_state(steps: Sequence[Step], **fields: Any) -> StopState:
    """Build a run that has no live jobs and no children, unless `fields` has them."""
    """A running step has no live jobs, unless `live_jobs` says so."""
    live_jobs = {step.step_id: LiveJobs() for step in steps} | fields.pop("live_jobs", {})
    children = {step.step_id: [] for step in steps if step.is_child} | fields.pop("children", {})
    return StopState(steps, live_jobs=live_jobs, children=children, **fields)
