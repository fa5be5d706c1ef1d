"""How a step's task gets its arguments. The server and the test runner both use these rules.

The results of other steps are not copied into a work item, whose payload could not hold them all. The item
names them, and the handler's process reads them before it calls the task.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from pydantic import BaseModel

from runlane_sdk._engine.step_graph import INVENTORY_SUBJECTS, TASK_PREFIX, WorkflowTool
from runlane_sdk._values.untyped import as_plain_json
from runlane_sdk.kinds import KindSpec

INPUT: Final = "$input"
"""In a step's `arguments`, the run's input. `$input.NAME` is one of its fields."""
ELEMENT: Final = "$element"
"""The element, host, service or finding of a job, or of the job that it undoes."""
RESULT: Final = "$result"
"""The return value of the job that an undo takes back, or None if its outcome is unknown."""
RESULT_PARAMETER: Final = "result"


def get_input_key(source: object) -> str | None:
    """Return the `NAME` of a source `$input.NAME`, or None for any other source."""
    head, _, key = str(source).partition(".")
    return key if head == INPUT and key else None


def takes_element_first(step: Mapping[str, Any]) -> bool:
    """Return whether a step is a fan-out whose `arguments` do not say which parameter gets the element."""
    is_explicit = "signature" in step or {ELEMENT, RESULT} & set(step.get("arguments", {}).values())
    return bool(step.get("for_each")) and not is_explicit


class ResultRef(BaseModel, frozen=True):
    """Stands for a step's result: a list if it `is_fan_out`, or else None unless its job has completed."""

    step_id: str
    is_fan_out: bool = False
    subject_id: UUID | None = None
    """Selects one job of a fan-out."""


@dataclass(frozen=True, slots=True)
class RunArguments:
    """All that the arguments of a run's tasks have in common."""

    definition: Mapping[str, Any]
    input: Mapping[str, object]
    get_kind: Callable[[str], KindSpec]
    """Returns a task by its name. It is not called for a step with a `signature`."""

    def bind(self, step_id: str, element: object = None, subject_id: UUID | None = None) -> dict[str, object]:
        """Return the arguments of one job, as JSON values or `ResultRef`, without validating them.

        A step with a `signature` gets only its `arguments` and its `config`. For an undo, `element` and
        `subject_id` are those of the job that it undoes.
        """
        step = self.definition["jobs"][step_id]
        values = {} if "signature" in step else self._bind_by_name(step, element, subject_id)
        for name, source in step.get("arguments", {}).items():
            if source == ELEMENT:
                values[name] = element
            elif source == RESULT:
                values[name] = self._refer_to(step["undoes"], subject_id)
            elif source == INPUT:
                values[name] = dict(self.input)
            elif not source.startswith(INPUT):
                values[name] = self._refer_to(source)
            elif (field := source.partition(".")[2]) in self.input:
                values[name] = self.input[field]
        return values | dict(step.get("config", {}))

    def find_element_parameter(self, step_id: str) -> str | None:
        """Return the parameter that `for_each` fills unasked, which is empty if the task has none."""
        step = self.definition["jobs"][step_id]
        if not takes_element_first(step):
            return None
        if step["for_each"] in INVENTORY_SUBJECTS:
            return str(step["for_each"])
        return self._get_kind(step).first_parameter

    def _get_kind(self, step: Mapping[str, Any]) -> KindSpec:
        return self.get_kind(step["run"].removeprefix(TASK_PREFIX))

    def _bind_by_name(
        self, step: Mapping[str, Any], element: object, subject_id: UUID | None
    ) -> dict[str, object]:
        """An input replaces a parameter's default only if the definition declares that input.

        Otherwise, starting a saved definition would give control that its author has withheld.
        """
        schema = self._get_kind(step).payload_schema
        parameters = schema.get("properties", {})
        declared = self.definition.get("inputs") or self.definition.get("input_schema", {}).get(
            "properties", {}
        )
        names = {*schema.get("required", ()), *(parameters.keys() & declared)}
        values = {name: value for name, value in self.input.items() if name in names}
        offered: dict[str, object] = {}
        if "undoes" in step and self.definition["jobs"][step["undoes"]]["run"] == WorkflowTool.RECEIVE:
            offered = {RESULT_PARAMETER: self._refer_to(step["undoes"])}
        elif step.get("handles_unknown"):
            offered = self._bind_undone(step["undoes"], element, subject_id)
        return values | {name: offered[name] for name in parameters if name in offered}

    def _bind_undone(self, step_id: str, element: object, subject_id: UUID | None) -> dict[str, object]:
        if self.definition["jobs"][step_id]["run"] == WorkflowTool.CHILD:
            return {RESULT_PARAMETER: self._refer_to(step_id, subject_id)}
        parameters = self._get_kind(self.definition["jobs"][step_id]).payload_schema.get("properties", {})
        values = {name: each["default"] for name, each in parameters.items() if "default" in each}
        values |= self.bind(step_id, element)
        if parameter := self.find_element_parameter(step_id):
            values[parameter] = element
        values[RESULT_PARAMETER] = self._refer_to(step_id, subject_id)
        return values

    def _refer_to(self, step_id: str, subject_id: UUID | None = None) -> ResultRef:
        if not self.definition["jobs"][step_id].get("for_each"):
            return ResultRef(step_id=step_id)
        return ResultRef(step_id=step_id, is_fan_out=subject_id is None, subject_id=subject_id)

    def bind_job(self, step_id: str, spec: Mapping[str, Any], subject_id: UUID) -> dict[str, object]:
        """Like `bind`, for a job's `spec`, and with the parameter that `for_each` fills.

        Raises:
            ValueError: The element cannot be restored.
        """
        values = self.bind(step_id, _read_element(spec.get("undone", spec)), subject_id)
        if (parameter := self.find_element_parameter(step_id)) is not None:
            values[parameter] = _read_element(spec)
        return values


def _read_element(spec: Mapping[str, Any]) -> object:
    return as_plain_json(spec["element"]) if "element" in spec else spec.get("subject")


def split_results(values: Mapping[str, object]) -> tuple[dict[str, object], dict[str, ResultRef]]:
    """Split a job's arguments into its payload and the results that it refers to."""
    results = {name: value for name, value in values.items() if isinstance(value, ResultRef)}
    return {name: value for name, value in values.items() if name not in results}, results
