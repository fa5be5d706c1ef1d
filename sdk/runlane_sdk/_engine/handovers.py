"""Pure rules for a rerun whose graph is that of another release. Steps are matched by name.

Source: `docs/concepts/workflows.md`, "Rerunning".
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NoReturn

from runlane_sdk._engine.definitions.model import Definition, StepDefinition
from runlane_sdk._engine.refusals import build_conflict, build_invalid
from runlane_sdk._engine.rerun_plans import RerunPlan, add_approvals, protect_pivots
from runlane_sdk._engine.step_graph import (
    Condition,
    Step,
    StepStatus,
    WorkflowTool,
    list_reactions,
    list_undone,
    map_upstream,
)

NO_FIT: Final = "run.no_fit"


@dataclass(frozen=True, slots=True)
class PastWork:
    """What a handover needs to know about a run besides its steps."""

    definition: Definition
    completed: Collection[str]
    """The steps that have a completed job or have started a child, even if they are unfinished."""
    refused: Collection[str]
    """The approvals whose latest decision was a refusal."""


def plan_handover(
    old: Sequence[Step],
    definition: Definition,
    past: PastWork,
    from_step: str | None = None,
    pivots: Collection[str] = (),
) -> tuple[RerunPlan, list[Step]]:
    """Decide what a rerun with another `definition` repeats. Also return its steps, as the old run left them.

    It runs the new, the unfinished and the undone steps, and the approvals above them. Completed work is
    repeated only from `from_step` on. The compensations of the kept steps wait, as in the old run.

    Raises:
        ApiError: `run.no_fit` if an effect, a compensation or a refusal would be lost; `run.not_undone`;
            `run.past_pivot`; `run.not_failed`; `step.unknown`.
    """
    successors = {step.step_id: step for step in definition.steps}
    before = {step.step_id: step for step in past.definition.steps}
    matched = {
        step.step_id: step
        for step in old
        if step.step_id in successors and _is_same_kind(before[step.step_id], successors[step.step_id])
    }
    if from_step and (from_step not in successors or successors[from_step].condition is Condition.UNDO):
        detail = f"The current release has no step '{from_step}' to rerun from. See `runlane workflow show`."
        raise build_invalid(detail, "step.unknown", "from_step")
    _check_effects(old, definition, past, matched)
    _check_refusals(definition, past, matched)
    steps = [_carry_over(step, matched.get(step.step_id)) for step in definition.steps]
    plan = _select_steps(old, steps, before, matched, from_step)
    compensated = {step.undoes for step in old} - list_undone(old)
    for step in old:
        is_standing = step.step_id in compensated and step.runs_code and _has_effect(step, past)
        if is_standing and step.step_id in plan.repeated:
            detail = (
                f"This rerun would repeat step '{step.step_id}', which has had an effect or may have, and "
                "has not been compensated. Cancel the run, or run its compensations, and then rerun it."
            )
            raise build_conflict(detail, "run.not_undone")
    return protect_pivots(steps, plan, {from_step, *pivots}), steps


def list_discarded(old: Sequence[Step], plan: RerunPlan) -> set[str]:
    """Return the steps whose results neither the rerun nor a compensation will read."""
    compensated = {step.undoes for step in old}
    return {
        step.step_id
        for step in old
        if step.step_id in plan.repeated - plan.resumed - compensated
        # A `receive` step keeps its value, and a child step the results of its completed children.
        and (step.task or step.step_id in plan.renewed)
    }


def _is_same_kind(old: StepDefinition, new: StepDefinition) -> bool:
    def describe(step: StepDefinition) -> object:
        undone = step.needs if step.condition is Condition.UNDO else ()
        return step.tool_id, step.for_each, step.child_workflow, undone

    return describe(old) == describe(new)


def _has_effect(step: Step, past: PastWork) -> bool:
    return step.step_id in past.completed or step.has_unknown_outcome or (step.is_pivot and step.has_effect)


def _refuse(problem: str) -> NoReturn:
    raise build_conflict(f"{problem} Keep that in the code, or go on with the run's own release.", NO_FIT)


def _check_effects(
    old: Sequence[Step], definition: Definition, past: PastWork, matched: Mapping[str, Step]
) -> None:
    """Refuse a graph that forgets an effect which still stands, or the way to take it back."""
    undone = list_undone(old)
    had_undo = {step.undoes for step in old}
    has_undo = {step.needs[0] for step in definition.steps if step.condition is Condition.UNDO}
    for step in old:
        key = step.step_id
        if (
            step.undoes
            or key in undone
            or not (step.runs_code or step.is_receive)
            or not _has_effect(step, past)
        ):
            continue
        has_only_failed = key not in past.completed and not (step.is_pivot or key in had_undo)
        if key not in matched and not has_only_failed:
            _refuse(f"Step '{key}' has had an effect, but the current release has no such step.")
        if key in had_undo - has_undo:
            _refuse(f"Step '{key}' has had an effect, but the current release has no compensation for it.")


def _check_refusals(definition: Definition, past: PastWork, matched: Mapping[str, Step]) -> None:
    known = {step.step_id for step in past.definition.steps}
    for approval in past.refused:
        if approval not in matched:
            _refuse(f"The approval '{approval}' was refused, but the current release no longer asks for it.")
        for key in (step.step_id for step in definition.steps if step.step_id in known):
            if approval in past.definition.upstream(key) - definition.upstream(key):
                _refuse(f"The approval '{approval}' was refused, but no longer guards step '{key}'.")


def _carry_over(new: StepDefinition, old: Step | None) -> Step:
    """Return a step of the new graph with its old outcome. One without any counts as cancelled."""
    step = old or Step(new.step_id, new.tool_id, StepStatus.CANCELLED, for_each=new.for_each)
    is_pivot = new.pivot or (step.is_pivot and step.has_effect)
    return replace(step, needs=new.needs, condition=new.condition, task=new.task, is_pivot=is_pivot)


def _select_steps(
    old: Sequence[Step],
    steps: Sequence[Step],
    before: Mapping[str, StepDefinition],
    matched: Mapping[str, Step],
    from_step: str | None,
) -> RerunPlan:
    above = map_upstream(steps, steps)
    forward = [step for step in steps if not step.undoes]
    named = {step.step_id for step in forward if from_step in {step.step_id, *above[step.step_id]}}
    renewed = list_undone(old) & above.keys()
    # A value answers the steps above it, as a payment does an invoice.
    renewed |= {
        s.step_id for s in forward if s.is_receive and (s.step_id == from_step or above[s.step_id] & renewed)
    }
    repeated = named | renewed | (list_reactions(old) & above.keys())
    for step in forward:
        is_same_branch = step.status is StepStatus.SKIPPED and {*before[step.step_id].needs} == {*step.needs}
        if not (step.status is StepStatus.COMPLETED or is_same_branch):
            repeated.add(step.step_id)
    repeated |= {s.step_id for s in forward if s.status is StepStatus.SKIPPED and above[s.step_id] & repeated}
    if not repeated:
        detail = "Every step of the current release has ended in this run. Rerun it from a step."
        raise build_conflict(detail, "run.not_failed")
    repeated = add_approvals(steps, repeated)
    # These belong to a run that has completed, whose effects stand.
    closed = {s.step_id for s in steps if s.undoes and s.copied_from and s.undoes not in repeated}
    undos = {step.step_id for step in steps if step.undoes} - closed
    unfinished = {step.step_id for step in forward if step.status is not StepStatus.COMPLETED}
    going_on = (unfinished & repeated & matched.keys()) - named - renewed
    going_on -= {step.undoes for step in old}  # A compensation does not see the jobs that a rerun keeps.
    resumed = {step.step_id for step in forward if step.step_id in going_on and _can_resume(step)}
    renewed |= {step.step_id for step in steps if step.undoes in renewed}
    return RerunPlan(repeated | undos, resumed, renewed)


def _can_resume(step: Step) -> bool:
    """Return whether a step has jobs that may have finished, or a timer that was running."""
    has_timer = (
        step.tool_id in (WorkflowTool.WAIT, WorkflowTool.RECEIVE) and step.status is StepStatus.CANCELLED
    )
    return step.runs_code or has_timer
