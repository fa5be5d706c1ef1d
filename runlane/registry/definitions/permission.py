"""The permissions that intrusive scans and task steps need.

Both are checked whenever a run is stored or repeated, and when a definition or schedule is saved, because
these later start runs without a caller.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from runlane.core.errors import Forbidden, Invalid
from runlane.registry.definitions.model import Definition, StepDefinition
from runlane.scanning.tools.intrusive import find_intrusive_options, find_unknown_requests
from runlane.workspaces.api_keys import Permission
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLS, WorkflowTool

_OPT_INS: Final = ("intrusive", "default_logins")


def check_permission(steps: Iterable[StepDefinition], *, may_intrude: bool) -> bool:
    """Return whether any of the steps is intrusive.

    Raises:
        Forbidden: `run.intrusive` if one is, unless `may_intrude`.
    """
    for step in (step for step in steps if step.is_scan):
        causes = [
            *_find_causes(step),
            *(() if step.connector else find_unknown_requests(step.config)),
            *(f"the option {name!r}" for name in _OPT_INS if step.config.get(name)),
        ]
        if causes and not may_intrude:
            detail = (
                f"Step '{step.step_id}' may change its targets through {causes[0]}, so it needs the "
                f"permission '{Permission.RUNS_INTRUSIVE}'. "
                "Ask an administrator to grant it or to start the run."
            )
            raise Forbidden(detail, code="run.intrusive")
        if causes:
            return True
    return False


def check_task_permission(step_ids: Iterable[str], *, may_enqueue: bool) -> None:
    """Raise `run.tasks` if a caller who may not enqueue work items writes, removes or executes these steps.

    Running a saved definition as it is needs no such permission, so its approvals cannot be left out.
    """
    for step_id in () if may_enqueue else step_ids:
        detail = (
            f"Changing the step '{step_id}', or running it in any other form than the saved one, needs the "
            f"permission '{Permission.WORK_ITEMS_WRITE}'. Ask an administrator to grant it or to save the "
            "definition, and run that by its name."
        )
        raise Forbidden(detail, code="run.tasks")


def check_schema_permission(definition: Definition, *, may_enqueue: bool) -> None:
    """Raise `run.tasks` if a caller who may not write tasks writes a JSON Schema, which can be very slow."""
    receives = (step for step in definition.steps if step.tool_id == WorkflowTool.RECEIVE)
    has_schema = definition.input_schema is not None or any("schema" in step.config for step in receives)
    if has_schema and not may_enqueue:
        detail = (
            f"The JSON Schema in '{definition.name}' needs the permission '{Permission.WORK_ITEMS_WRITE}'. "
            "Ask an administrator to grant it, or remove the schema."
        )
        raise Forbidden(detail, code="run.tasks")


def check_cancel_permission(step_id: str, tool_id: str, *, may_enqueue: bool) -> None:
    """Raise `run.tasks` if a caller who may not enqueue work items stops one task, wait or approval.

    That would change the workflow, for example by removing its undo.
    """
    if tool_id in WORKFLOW_TOOLS and not may_enqueue:
        detail = (
            f"Cancelling the step '{step_id}' or one of its jobs needs the permission "
            f"'{Permission.WORK_ITEMS_WRITE}'. Cancel the whole run instead, which undoes and cleans up, "
            "or select only the jobs of a scan tool."
        )
        raise Forbidden(detail, code="run.tasks")


def check_second_person_kept(
    steps: Iterable[StepDefinition], overrides: Mapping[str, Mapping[str, object]]
) -> None:
    """Raise `definition.invalid` if an override would let its own author approve."""
    option = "prevent_self_approval"
    for step in steps:
        needs_second_person = step.tool_id == WorkflowTool.APPROVAL and step.config.get(option)
        if needs_second_person and overrides.get(step.step_id, {}).get(option, True) is not True:
            detail = f"A run cannot turn off `{option}` of step '{step.step_id}'. Change the definition."
            raise Invalid(
                detail, code="definition.invalid", fields={f"config.{step.step_id}.{option}": detail}
            )


def check_arguments_kept(
    steps: Iterable[StepDefinition], overrides: Mapping[str, Mapping[str, object]]
) -> None:
    """Raise `definition.invalid` if an override would replace a value that a Python workflow passes on.

    It could forge an earlier step's result, such as who approved, or avoid the validation of the input.
    """
    for step in steps:
        for name in overrides.get(step.step_id, {}):
            if step.child_workflow and name not in ("concurrency", "timeout"):
                detail = (
                    f"A run cannot override `{name}` of the child step '{step.step_id}'. Change the workflow."
                )
                fields = {f"config.{step.step_id}.{name[:64]}": detail}
                raise Invalid(detail, code="definition.invalid", fields=fields)
            if step.signature and (source := step.arguments.get(name)):
                detail = (
                    f"A run cannot override `{name}` of step '{step.step_id}', which comes from '{source}'. "
                    "Change the run's input, or the workflow's code."
                )
                fields = {f"config.{step.step_id}.{name}": detail}
                raise Invalid(detail, code="definition.invalid", fields=fields)


def check_opt_in(steps: Iterable[StepDefinition]) -> None:
    """Raise `run.not_intrusive` if a step may change its targets but lacks the option `intrusive`."""
    for step in steps:
        if step.is_scan and not step.config.get("intrusive") and (causes := _find_causes(step)):
            detail = (
                f"Step '{step.step_id}' may change its targets through {causes[0]}. "
                "To allow that, add --intrusive, or set the step's option 'intrusive'."
            )
            raise Invalid(detail, code="run.not_intrusive", fields={f"config.{step.step_id}": detail})


def _find_causes(step: StepDefinition) -> list[str]:
    if step.connector is None:
        return list(find_intrusive_options(step.tool_id, step.config))
    manifest = step.connector.manifest
    return (
        []
        if manifest.is_harmless
        else [f"the connector {manifest.slug!r}, which is not declared `read_only`"]
    )
