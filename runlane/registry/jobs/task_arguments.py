"""The arguments of a step's task: its job's subject or element, its `config`, and the run's input.

The input fills the required parameters that are left, by name. It replaces a parameter's default only if the
definition declares that input, so that starting a saved definition gives no control that its author withheld.

An undo with `handles_unknown` also gets the arguments of the job that it undoes, by name, and its `result`.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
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

_UNDONE_STEP: Final = """
SELECT s.* FROM run_needs n JOIN run_steps s ON (s.run_id, s.step_id) = (n.run_id, n.needs)
WHERE n.workspace_id = $1 AND n.run_id = $2 AND n.step_id = $3
"""

RESULT: Final = "result"
"""The parameter of an undo that gets its job's return value, or None if the outcome is unknown."""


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
    undone: "StepArguments | None" = None
    """For an undo with `handles_unknown`, the arguments of its step."""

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

    @property
    def _properties(self) -> dict[str, Any]:
        return dict(self.kind.payload_schema.get("properties", {}))

    def fill(self, subject: object, result: object = None) -> dict[str, object]:
        """Return the payload of a job with this subject or element, without validating it."""
        names = {
            *self.kind.payload_schema.get("required", ()),
            *(self._properties.keys() & self.declared_inputs),
        }
        payload = {name: value for name, value in self.input.items() if name in names}
        if self.undone:
            offered = self.undone.fill_with_defaults(subject) | {RESULT: result}
            payload |= {name: offered[name] for name in self._properties if name in offered}
        payload |= self.config
        if self.parameter is not None:
            payload[self.parameter] = subject
        return payload

    def fill_with_defaults(self, subject: object) -> dict[str, object]:
        defaults = {name: each["default"] for name, each in self._properties.items() if "default" in each}
        return defaults | self.fill(subject)

    def build(self, spec: Mapping[str, Any]) -> tuple[KindSpec, str, dict[str, object]]:
        """Return the kind, payload and further provenance of a job's item, or raise `Invalid`."""
        if self.undone:
            values = self.fill(_read_subject(spec["undone"]), _read_stored(spec["result"]))
            return self.kind, validate_payload(self.kind, values), {}
        element = _read_subject(spec)
        if "element" not in spec:
            return self.kind, validate_payload(self.kind, self.fill(element)), {}
        source = self.kinds.get(self.source_task or "")
        is_typed = element != spec["element"] or bool(source and source.result_type)
        payload = validate_payload(self.kind, self.fill(element))
        return self.kind, payload, {"has_typed_element": True} if is_typed else {}


def _read_subject(spec: Mapping[str, Any]) -> object:
    return _read_stored(spec["element"]) if "element" in spec else spec.get("subject")


def _read_stored(value: object) -> object:
    try:
        return as_plain_json(value)
    except ValueError as error:
        raise Invalid(f"The element cannot be read: {error!s:.200}", code="work.payload") from None


async def load(conn: Connection, step: Record) -> StepArguments:
    """Read what is needed to build the payloads of a row of `run_steps`."""
    ((given, declared, source),) = await conn.fetch(
        _RUN, step["workspace_id"], step["run_id"], step["for_each"]
    )
    kinds = await load_kinds(conn, {step["task"], source or step["task"]})
    undone = None
    if step["handles_unknown"]:
        (row,) = await conn.fetch(_UNDONE_STEP, step["workspace_id"], step["run_id"], step["step_id"])
        undone = await load(conn, row)
    return StepArguments(
        kinds, step["task"], step["for_each"], step["config"], given, declared or (), source, undone
    )


async def check(conn: Connection, definition: Definition, given: Mapping[str, object]) -> None:
    """Raise `definition.invalid` if no worker has ever loaded a step's task, or its arguments do not fit.

    `given` is the run's input.
    """
    steps = [(step, step.task) for step in definition.steps if step.task]
    kinds = await load_kinds(conn, {task for _, task in steps}) if steps else {}
    by_step = {
        step.step_id: StepArguments(kinds, task, step.for_each, step.config, given, definition.inputs or ())
        for step, task in steps
    }
    errors: dict[str, str] = {}
    for step, _ in steps:
        arguments = by_step[step.step_id]
        if step.handles_unknown:
            arguments = replace(arguments, undone=by_step[step.needs[0]])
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
            if arguments.undone and name == RESULT:
                errors[f"{at}.handles_unknown"] = (
                    f"The task {kind.name} gets None as `{RESULT}` if the outcome is unknown. Add `| None` "
                    "to that parameter's annotation."
                )
            elif name == (arguments.undone or arguments).parameter:
                # The subject's own fields are not known yet, nor is an element's type.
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
