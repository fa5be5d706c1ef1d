"""The arguments of a step's task: its job's subject or element, its `config`, and the run's input.

The input fills the required parameters that are left, by name. It replaces a parameter's default only if the
definition declares that input, so that starting a saved definition gives no control that its author withheld.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from runlane.core.errors import Invalid
from runlane.db.connection import Connection, Record
from runlane.registry.definitions.model import Definition, StepDefinition
from runlane.registry.lifecycle.step_graph import INVENTORY_SUBJECTS
from runlane.work.kinds import AnyKind
from runlane.work.registry import load_kinds, require_kind, validate_payload
from runlane_sdk.kinds import KindSpec
from runlane_sdk.untyped import as_plain_json

_RUN: Final = """
SELECT h.input, h.definition -> 'inputs' AS declared,
  (SELECT task FROM run_steps WHERE run_id = h.id AND step_id = $3) AS source_task
FROM job_histories h WHERE h.workspace_id = $1 AND h.id = $2
"""


@dataclass(frozen=True, slots=True)
class StepArguments:
    """All that the payloads of one step's jobs have in common."""

    kinds: Mapping[str, AnyKind]
    task: str
    for_each: str | None
    config: Mapping[str, object]
    input: Mapping[str, object]
    declared_inputs: Collection[str] = ()
    source_task: str | None = None
    """The task of the step that `for_each` names."""

    @property
    def kind(self) -> KindSpec:
        if not isinstance(kind := require_kind(self.kinds, self.task), KindSpec):
            detail = f"{self.task} is Runlane's own kind of work. Use a task of your application."
            raise Invalid(detail, code="kind.unknown")
        return kind

    @property
    def parameter(self) -> str | None:
        """The name of the parameter that gets the subject or element, which is empty if the task has none."""
        return self.for_each if self.for_each in (None, *INVENTORY_SUBJECTS) else self.kind.first_parameter

    def fill(self, subject: object) -> dict[str, object]:
        """Return the payload of a job with this subject or element, without validating it."""
        schema = self.kind.payload_schema
        names = {*schema.get("required", ()), *(schema.get("properties", {}).keys() & self.declared_inputs)}
        from_input = {name: value for name, value in self.input.items() if name in names}
        return {**from_input, **self.config, **({} if self.parameter is None else {self.parameter: subject})}

    def build(self, spec: Mapping[str, Any]) -> tuple[KindSpec, str, dict[str, object]]:
        """Return the kind, payload and further provenance of a job's item, or raise `Invalid`."""
        if "element" not in spec:
            return self.kind, validate_payload(self.kind, self.fill(spec.get("subject"))), {}
        try:
            element = as_plain_json(spec["element"])
        except ValueError as error:
            raise Invalid(f"The element cannot be read: {error!s:.200}", code="work.payload") from None
        source = self.kinds.get(self.source_task or "")
        is_typed = element != spec["element"] or bool(source and source.result_type)
        payload = validate_payload(self.kind, self.fill(element))
        return self.kind, payload, {"has_typed_element": True} if is_typed else {}


async def load(conn: Connection, step: Record) -> StepArguments:
    """Read what is needed to build the payloads of a row of `run_steps`."""
    ((given, declared, source),) = await conn.fetch(
        _RUN, step["workspace_id"], step["run_id"], step["for_each"]
    )
    kinds = await load_kinds(conn, {step["task"], source or step["task"]})
    return StepArguments(kinds, step["task"], step["for_each"], step["config"], given, declared or (), source)


async def check(conn: Connection, definition: Definition, given: Mapping[str, object]) -> None:
    """Raise `definition.invalid` if no worker has ever loaded a step's task, or its arguments do not fit.

    `given` is the run's input.
    """
    steps = [(step, step.task) for step in definition.steps if step.task]
    kinds = await load_kinds(conn, {task for _, task in steps}) if steps else {}
    errors: dict[str, str] = {}
    for step, task in steps:
        arguments = StepArguments(kinds, task, step.for_each, step.config, given, definition.inputs or ())
        try:
            errors |= _find_errors(step, arguments)
        except Invalid as error:
            errors[f"jobs.{step.step_id}.run"] = error.detail
    if errors:
        detail = "The steps do not match their tasks. Correct the listed fields."
        raise Invalid(detail, code="definition.invalid", fields=errors)


def _find_errors(step: StepDefinition, arguments: StepArguments) -> dict[str, str]:
    kind, parameter, at = arguments.kind, arguments.parameter, f"jobs.{step.step_id}"
    if parameter == "":
        return {f"{at}.for_each": f"Give the task {kind.name} a first parameter, which gets the element."}
    if parameter in step.config:
        return {f"{at}.config.{parameter}": "This parameter is set by `for_each`. Remove it from `config`."}
    payload, errors = arguments.fill({}), {}
    try:
        validate_payload(kind, payload)
    except Invalid as error:
        for path, message in error.fields.items():
            name, _, inner = path.partition(".")
            if name == parameter:  # The subject's own fields are not known yet, nor is an element's type.
                if not inner and step.for_each in INVENTORY_SUBJECTS:
                    hint = f"Give the task {kind.name} the parameter `{name}: runlane_sdk.{name.title()}`."
                    errors[f"{at}.for_each"] = hint
            elif name in payload and name not in step.config:
                hint = f". `--input {name}:=VALUE` gives JSON" if isinstance(payload[name], str) else ""
                errors[f"input.{path}"] = f"{message}{hint} (task {kind.name})"
            else:
                hint = "" if name in payload or not name else ". Set it here, or in the run's input"
                errors[f"{at}.config.{path}".rstrip(".")] = f"{message}{hint} (task {kind.name})"
    return errors
