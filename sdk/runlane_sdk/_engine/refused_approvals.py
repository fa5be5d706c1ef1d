"""What follows when a person refuses an approval, or lets it expire.

Source: `docs/guides/workflows/clean-up.md`, "After a refusal".
"""

from collections.abc import Iterator
from dataclasses import replace

from runlane_sdk._engine.definitions.model import Definition
from runlane_sdk._engine.run_state import RunState
from runlane_sdk._engine.start_conditions import ready_steps, unreachable_steps
from runlane_sdk._engine.step_graph import Condition, Step, StepStatus, WorkflowTool, map_upstream


def list_refusal_steps(run: RunState, approval_id: str) -> list[str]:
    """Return the clean-up steps below an undecided approval, and the undos, that refusing it would start.

    This plays the run to its end, in which every other step that starts is assumed to complete.
    """
    approval = run.get_step(approval_id)
    if not approval.is_open:
        return []
    above = map_upstream(run.steps, run.steps)
    run = RunState(run.steps, chain=run.chain)
    started: list[Step] = []
    while changed := _decide_next(run):
        started += [step for step in changed if step.status is StepStatus.RUNNING]
        run = run.with_steps(_as_refused(step) if step.step_id == approval_id else step for step in changed)
    return [s.step_id for s in started if s.undoes or (s.is_clean_up and approval_id in above[s.step_id])]


def _decide_next(run: RunState) -> list[Step]:
    if run.running:
        return [replace(step, status=StepStatus.COMPLETED, has_results=True) for step in run.running]
    withdrawn = [step for step in run.steps if step.is_open and not step.is_clean_up]
    return (
        [replace(step, status=StepStatus.SKIPPED) for step in unreachable_steps(run)]
        or [replace(step, status=StepStatus.RUNNING) for step in ready_steps(run)]
        or [replace(step, status=StepStatus.CANCELLED) for step in withdrawn]
    )


def _as_refused(approval: Step) -> Step:
    return (
        replace(approval, status=StepStatus.FAILED) if approval.status is StepStatus.COMPLETED else approval
    )


def describe_spared_handlers(definition: Definition) -> Iterator[str]:
    """Name each failure handler that does not run after a refusal, because all that it needs lies below."""
    approvals = {step.step_id for step in definition.steps if step.tool_id == WorkflowTool.APPROVAL}
    for step in definition.steps:
        if step.condition is Condition.FAILURE and step.needs:
            for approval in sorted(approvals.intersection(*map(definition.upstream, step.needs)))[:1]:
                yield (
                    f"The failure handler '{step.step_id}' of '{definition.name}' does not run if the "
                    f"approval '{approval}' is refused or expires. If it should, add the approval to its "
                    "`needs`."
                )
