"""The rules between a workflow and the child workflows that it calls.

Source: `docs/guides/workflows/children.md`.
"""

from collections.abc import Callable, Mapping, Sequence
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
    return any(step.pivot for each in _list_reachable(name, known, lambda _: True) for step in each.steps)


def _list_reachable(
    name: str, known: Mapping[str, Definition], follows: Callable[[StepDefinition], bool]
) -> list[Definition]:
    """Return a workflow and those that it calls, directly or not, through steps that `follows` accepts."""
    found: dict[str, Definition] = {}
    wanted = {name}
    while wanted := (wanted & known.keys()) - found.keys():
        found |= {each: known[each] for each in wanted}
        steps = [step for each in wanted for step in known[each].steps]
        wanted = {step.child_workflow for step in steps if step.child_workflow and follows(step)}
    return list(found.values())


def _check_compensation(
    parent: Definition, step: StepDefinition, child: Definition, *, has_pivot: bool
) -> None:
    undone = _list_undone(parent)
    if _keeps_completed(step) and (step.pivot or step.step_id in undone):
        _refuse(parent, step, "has `keep_completed`, and also an undo or `pivot`. Choose one of them.")
    if step.step_id in undone and has_pivot:
        _refuse(parent, step, f"has an undo, but {child.name!r} has a pivot, which is final. Remove either.")
    # In the other cases that `list_unplanned` finds, a definition that is already deployed must still start.
    if undone and _list_undone(child) and not has_pivot and _lacks_plan(parent, step):
        _refuse(parent, step, _describe_missing_plan(child.name))


def list_unplanned(definition: Definition, known: Mapping[str, Definition]) -> list[str]:
    """Describe the steps that call a saga without saying what happens to it if the parent then fails.

    A run that has completed is never undone, so a child's own undos do not help its parent. Workflows that
    are not in `known` are assumed to be no sagas.
    """
    return [
        _describe_problem(definition, step, _describe_missing_plan(name))
        for step in definition.steps
        if (name := step.child_workflow)
        and _lacks_plan(definition, step)
        and _is_saga(name, known)
        and not _has_pivot(name, known)
    ]


def require_plans(problems: Sequence[str]) -> None:
    """Raise `InvalidInput` (`definition.invalid`) for the first of the problems from `list_unplanned`."""
    if problems:
        raise InvalidInput(problems[0], code="definition.invalid")


def _lacks_plan(parent: Definition, step: StepDefinition) -> bool:
    if step.step_id in _list_undone(parent) or step.pivot or step.is_clean_up or _keeps_completed(step):
        return False
    reactions = (Condition.UNDO, Condition.FAILURE)
    others = {each.step_id for each in parent.steps if each is not step and each.condition not in reactions}
    return bool(step.for_each or others - parent.upstream(step.step_id))


def _keeps_completed(step: StepDefinition) -> bool:
    return bool(step.config.get("keep_completed"))


def _is_saga(name: str, known: Mapping[str, Definition]) -> bool:
    """Return whether a workflow has an undo, or calls a saga whose effects it does not mean to keep."""
    found = _list_reachable(name, known, lambda step: not (_keeps_completed(step) or step.is_clean_up))
    return any(map(_list_undone, found))


def _describe_missing_plan(child: str) -> str:
    return (
        f"calls the saga {child!r}, whose undos no longer run once it has completed. If the parent then "
        "failed, the child's effects would stand. Give the step an undo, or make it a pivot. If a completed "
        "child should stay, set `keep_completed`."
    )


def _list_undone(definition: Definition) -> set[str]:
    return {step.needs[0] for step in definition.steps if step.condition is Condition.UNDO}


def _describe_problem(parent: Definition, step: StepDefinition, problem: str) -> str:
    return f"Step {step.step_id!r} of {parent.name!r} {problem}"


def _refuse(parent: Definition, step: StepDefinition, problem: str) -> NoReturn:
    detail = _describe_problem(parent, step, problem)
    raise InvalidInput(detail, code="definition.invalid", fields={f"jobs.{step.step_id}.config": detail})
