"""The work items of a step's jobs, and the check of their arguments before a run starts.

`runlane_sdk.arguments` decides what each parameter gets.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from uuid import UUID

from runlane.core.errors import Invalid
from runlane.db.connection import Connection, Record
from runlane.registry.definitions.model import Definition, StepDefinition
from runlane.work.kinds import AnyKind
from runlane.work.model import NewItem, build_item
from runlane.work.registry import RegisteredKind, encode_payload, load_kinds, require_kind, validate_payload
from runlane_sdk.arguments import RunArguments, split_results
from runlane_sdk.kinds import KindSpec, OpenPayload, WorkKind
from runlane_sdk.step_graph import INVENTORY_SUBJECTS, TASK_PREFIX

_RUN: Final = "SELECT definition, input FROM job_histories WHERE workspace_id = $1 AND id = $2"


@dataclass(frozen=True, slots=True)
class StepItems:
    """All that the work items of one step's jobs have in common."""

    step_id: str
    task: str
    source_task: str | None
    """The task of the step that it undoes or that `for_each` names."""
    arguments: RunArguments
    kinds: Mapping[str, AnyKind]

    def build(self, job: Record, label: str, provenance: Mapping[str, object]) -> NewItem:
        """Return the item of a row of `jobs`, or raise `Invalid`."""
        try:
            values = self.arguments.bind_job(self.step_id, job["spec"], job["subject_id"])
        except ValueError as error:
            raise Invalid(f"The element cannot be read: {error!s:.200}", code="work.payload") from None
        payload, results = split_results(values)
        provenance = dict(provenance)
        if results:
            provenance["results"] = {
                name: ref.model_dump(mode="json", exclude_defaults=True) for name, ref in results.items()
            }
        if signature := self.arguments.definition["jobs"][self.step_id].get("signature"):
            # Its version may no longer be registered. The item then waits for a worker that has it.
            provenance["signature"] = signature
            is_known = self.task in self.kinds
            kind = (
                _get_kind(self.kinds, self.task)
                if is_known
                else WorkKind(name=self.task, payload=OpenPayload).spec
            )
            text = encode_payload(self.task, payload)
        else:
            kind = _get_kind(self.kinds, self.task)
            text = validate_payload(_without_parameters(kind, results), payload)
        if self._has_typed_element(job["spec"], payload):
            provenance["has_typed_element"] = True
        return build_item(kind, text, label=label, provenance=provenance)

    def _has_typed_element(self, spec: Mapping[str, Any], payload: Mapping[str, object]) -> bool:
        if "element" not in spec or not (parameter := self.arguments.find_element_parameter(self.step_id)):
            return False
        source = self.kinds.get(self.source_task or "")
        return payload[parameter] != spec["element"] or bool(source and source.result_type)


def _get_kind(kinds: Mapping[str, AnyKind], task: str) -> KindSpec:
    if not isinstance(kind := require_kind(kinds, task), KindSpec):
        detail = f"{task} is Runlane's own kind of work. Use a task of your application."
        raise Invalid(detail, code="kind.unknown")
    return kind


def _without_parameters(kind: KindSpec, names: Collection[str]) -> KindSpec:
    """Return a kind whose versions do not require the parameters that the handler's process fills."""
    if not names:
        return kind
    required = [name for name in kind.payload_schema.get("required", ()) if name not in names]
    changes: dict[str, object] = {"payload_schema": kind.payload_schema | {"required": required}}
    if isinstance(kind, RegisteredKind):
        changes["versions"] = tuple(_without_parameters(each, names) for each in kind.versions)
    return kind.model_copy(update=changes)


async def load(conn: Connection, step: Record) -> StepItems:
    """Read what is needed to build the items of a row of `run_steps`."""
    ((definition, given),) = await conn.fetch(_RUN, step["workspace_id"], step["run_id"])
    steps = definition["jobs"]
    source_id = steps[step["step_id"]].get("undoes", step["for_each"])
    source = None if source_id not in steps else steps[source_id]["run"].removeprefix(TASK_PREFIX)
    kinds = await load_kinds(conn, {step["task"], source or step["task"]})
    arguments = RunArguments(definition, given, partial(_get_kind, kinds))
    return StepItems(step["step_id"], step["task"], source, arguments, kinds)


async def check(conn: Connection, definition: Definition, given: Mapping[str, object]) -> None:
    """Raise `definition.invalid` if no worker has ever loaded a step's task, or its arguments do not fit.

    `given` is the run's input.
    """
    if not (steps := [(step, step.task) for step in definition.steps if step.task]):
        return
    kinds = await load_kinds(conn, {task for _, task in steps})
    arguments = RunArguments(definition.as_json(), given, partial(_get_kind, kinds))
    errors: dict[str, str] = {}
    for step, task in steps:
        try:
            kind = _get_kind(kinds, task)
            if not step.signature:  # That was checked when its workflow was imported.
                errors |= _find_errors(step, kind, arguments)
        except Invalid as error:
            errors[f"jobs.{step.step_id}.run"] = error.detail
    if errors:
        detail = "The steps do not match their tasks. Correct the listed fields."
        raise Invalid(detail, code="definition.invalid", fields=errors)


def _find_errors(step: StepDefinition, kind: KindSpec, arguments: RunArguments) -> dict[str, str]:
    """Return no errors if the step fits any version of its task, or else those of the newest."""
    parameter = arguments.find_element_parameter(step.step_id)
    at = f"jobs.{step.step_id}"
    if parameter == "":
        return {f"{at}.for_each": f"Give the task {kind.name} a first parameter, which gets the element."}
    if parameter in step.config:
        return {f"{at}.config.{parameter}": "This parameter is set by `for_each`. Remove it from `config`."}
    versions = kind.versions if isinstance(kind, RegisteredKind) else (kind,)
    errors = [_find_version_errors(step, version, arguments) for version in versions]
    return errors[0] if all(errors) else {}


def _find_version_errors(step: StepDefinition, kind: KindSpec, arguments: RunArguments) -> dict[str, str]:
    element: dict[str, object] = {}
    payload, results = split_results(arguments.bind_job(step.step_id, {"subject": element}, UUID(int=0)))
    try:
        validate_payload(kind, payload | dict.fromkeys(results))
    except Invalid as error:
        problems = error.fields
    else:
        return {}
    at = f"jobs.{step.step_id}"
    errors = {}
    for path, message in problems.items():
        name, _, inner = path.partition(".")
        if name in step.arguments and name not in kind.payload_schema.get("properties", ()):
            errors[f"{at}.arguments.{name}"] = (
                f"The task {kind.name} has no such parameter. Add or remove it."
            )
        elif name in results:  # Its value is not known yet.
            if step.handles_unknown and results[name].step_id in step.needs and not results[name].is_fan_out:
                errors[f"{at}.handles_unknown"] = (
                    f"The task {kind.name} gets None as `{name}` if the outcome is unknown. Add `| None` to "
                    "that parameter's annotation."
                )
        elif payload.get(name) is element:  # Nor are the subject's own fields, or an element's type.
            if not inner and step.for_each in INVENTORY_SUBJECTS:
                hint = (
                    f"Give the task {kind.name} the parameter `{name}: runlane_sdk.{step.for_each.title()}`."
                )
                errors[f"{at}.for_each"] = hint
        elif name in payload and name not in step.config:
            hint = f". `--input {name}:=VALUE` gives JSON" if isinstance(payload[name], str) else ""
            errors[f"input.{path}"] = f"{message}{hint} (task {kind.name})"
        else:
            hint = "" if name in payload or not name else ". Set it here, or in the run's input"
            errors[f"{at}.config.{path}".rstrip(".")] = f"{message}{hint} (task {kind.name})"
    return errors
