"""The rules between a workflow and the child workflows that it calls.

Source: `docs/guides/workflows/children.md`.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NoReturn

from runlane_sdk._engine.definitions.model import Definition, StepDefinition
from runlane_sdk._engine.step_graph import Condition
from runlane_sdk.errors import InvalidInput

MAX_DEPTH: Final = 5
"""The number of levels of children below a run that is no child itself."""


def list_called(definition: Definition) -> set[str]:
    """Return the names of the workflows that a definition's own steps call."""
    return {step.child_workflow for step in definition.steps if step.child_workflow}


def check_children(definition: Definition, known: Mapping[str, Definition]) -> None:
    """Raise `InvalidInput` (`definition.invalid`) unless a definition can call its children, and they theirs.

    `known` has the called definitions by name.
    """
    _check_calls([definition], known, set())


def _check_calls(
    callers: Sequence[Definition], known: Mapping[str, Definition], checked: set[tuple[str, int]]
) -> None:
    parent = callers[-1]
    for step in parent.steps:
        if not (name := step.child_workflow):
            continue
        path = " → ".join([*(each.name for each in callers), name])
        if name not in known:
            _refuse(parent, step, f"calls the unknown workflow {name!r}. Save that definition first.")
        if any(each.name == name for each in callers):
            _refuse(parent, step, f"makes a workflow call itself: {path}. Use `repeat` for a loop.")
        if len(callers) > MAX_DEPTH:
            _refuse(parent, step, f"nests more than {MAX_DEPTH} levels of children: {path}. Remove a level.")
        if (name, len(callers)) not in checked:
            checked.add((name, len(callers)))
            _check_calls([*callers, known[name]], known, checked)
        _check_result(parent, step, known[name])
        _check_compensation(parent, step, known[name], has_pivot=_has_pivot(name, known))


def _check_result(parent: Definition, step: StepDefinition, child: Definition) -> None:
    choices = [each.step_id for each in child.steps if each.runs_code and not each.for_each]
    if (result := step.config.get("result")) is not None and result not in choices:
        problem = (
            f"takes the result of {result!r}, which is no task or child step of {child.name!r} that runs"
        )
        _refuse(parent, step, f"{problem} once. Use one of: {', '.join(choices) or 'there is none'}.")


def _has_pivot(name: str, known: Mapping[str, Definition]) -> bool:
    """Return whether a workflow or one of its descendants has a pivot, which is then that of its callers."""
    level = {name}
    while level:
        if any(step.pivot for each in level for step in known[each].steps):
            return True
        level = {called for each in level for called in list_called(known[each])}
    return False


def _check_compensation(
    parent: Definition, step: StepDefinition, child: Definition, *, has_pivot: bool
) -> None:
    """A run that has completed is never undone, so a child's own undos do not protect its parent's saga."""
    undone = _list_undone(parent)
    if step.step_id in undone and has_pivot:
        _refuse(parent, step, f"has an undo, but {child.name!r} has a pivot, which is final. Remove either.")
    is_covered = step.step_id in undone or step.pivot or step.is_clean_up or has_pivot
    if is_covered or not (undone and _list_undone(child)):
        return
    others = {
        each.step_id for each in parent.steps if each is not step and each.condition is not Condition.UNDO
    }
    if step.for_each or others - parent.upstream(step.step_id):
        _refuse(
            parent,
            step,
            f"calls the saga {child.name!r}, whose undos no longer run once it has completed. If the parent "
            "then failed, the child's effects would stand. Give the step an undo, or make it a pivot.",
        )


def _list_undone(definition: Definition) -> set[str]:
    return {step.needs[0] for step in definition.steps if step.condition is Condition.UNDO}


def _refuse(parent: Definition, step: StepDefinition, problem: str) -> NoReturn:
    detail = f"Step {step.step_id!r} of {parent.name!r} {problem}"
    raise InvalidInput(detail, code="definition.invalid", fields={f"jobs.{step.step_id}.config": detail})
