"""Warnings about definitions that are valid, but probably do not do what their authors meant."""

from collections.abc import Iterator
from uuid import UUID

from runlane.db.connection import Connection
from runlane.registry.definitions.keys import find_key_uses
from runlane.registry.definitions.model import Definition, StepDefinition
from runlane.registry.definitions.service import list_unplanned_children
from runlane.work.registry import load_kinds
from runlane_sdk._engine.refused_approvals import describe_spared_handlers
from runlane_sdk._engine.step_graph import Condition, WorkflowTool


async def list_warnings(conn: Connection, workspace_id: UUID, definition: Definition) -> list[str]:
    """Return all warnings about a definition, each with its remedy."""
    warnings = [*describe_unguarded_joins(definition), *describe_spared_handlers(definition)]
    warnings += await list_unplanned_children(conn, workspace_id, definition)
    tasks = {step.step_id: step.task for step in definition.steps if step.task}
    if not tasks:
        return warnings
    kinds = await load_kinds(conn, workspace_id, set(tasks.values()))
    warnings += [
        f"No worker has loaded the task '{task}' of step '{step_id}', so no run can start. "
        "Correct the name, or start `runlane worker queue` with its module (--app)."
        for step_id, task in tasks.items()
        if task not in kinds
    ]
    warnings += [
        f"The {use.owner} has the same key, so its runs block this one's. If they should not, change one key."
        for use in await find_key_uses(conn, workspace_id, definition)
        if not use.has_tasks  # It may be from someone who cannot change this definition.
    ]
    return warnings


def describe_unguarded_joins(definition: Definition) -> Iterator[str]:
    """Yield a warning for each `if: always` that joins a branch with an approval to one without it."""
    approvals = {step.step_id for step in definition.steps if step.tool_id == WorkflowTool.APPROVAL}
    if not approvals:
        return
    upstream = {step.step_id: definition.upstream(step.step_id) for step in definition.steps}
    for step in definition.steps:
        if step.condition is not Condition.ALWAYS:
            continue
        by_branch = [approvals & {end, *upstream[end]} for end in _find_branches(step, upstream, approvals)]
        if passed := set[str]().union(*by_branch) - approvals.intersection(*by_branch):
            yield (
                f"Step '{step.step_id}' joins branches with `if: always`, so it runs even if the approval "
                f"'{min(passed)}' is refused or the run is cancelled. Unless it cleans up, use `if: any`."
            )


def _find_branches(step: StepDefinition, upstream: dict[str, set[str]], approvals: set[str]) -> set[str]:
    """Return the needs in which the branches above a step end.

    A need above another is on the same branch, as in a clean-up that needs `lock` and `deploy`. If the
    branch ends in an approval, however, the earlier need is a way around that approval.
    """
    needs = set(step.needs)
    ends = needs.difference(*(upstream[need] for need in needs))
    return needs if ends & approvals else ends
