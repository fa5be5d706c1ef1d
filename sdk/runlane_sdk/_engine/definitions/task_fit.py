"""Checks, before a run starts, that the arguments of a step fit the parameters of its task.

A step that `Workflow` has built needs no such check, because its annotations were compared at import.
"""

import json
from collections.abc import Sequence
from itertools import islice
from typing import Final
from uuid import UUID

from runlane_sdk._engine.arguments import RunArguments, split_results
from runlane_sdk._engine.definitions.model import StepDefinition
from runlane_sdk._engine.step_graph import INVENTORY_SUBJECTS
from runlane_sdk._values.json_schemas import compile_schema
from runlane_sdk._values.validation import MAX_ERRORS, MAX_PATH_LENGTH
from runlane_sdk.kinds import KindSpec, split_defaults

STEPS_DO_NOT_MATCH: Final = "The steps do not match their tasks. Correct the listed fields."


def list_argument_errors(
    step: StepDefinition, versions: Sequence[KindSpec], arguments: RunArguments
) -> dict[str, str]:
    """Return no errors if the step fits any version of its task, or else those of the first, by path."""
    parameter = arguments.find_element_parameter(step.step_id)
    at = f"jobs.{step.step_id}"
    if parameter == "":
        return {f"{at}.for_each": f"Give the task {step.task} a first parameter, which gets the element."}
    if parameter in step.config:
        return {f"{at}.config.{parameter}": "This parameter is set by `for_each`. Remove it from `config`."}
    errors = [_find_version_errors(step, version, arguments) for version in versions]
    return errors[0] if all(errors) else {}


def _find_version_errors(step: StepDefinition, kind: KindSpec, arguments: RunArguments) -> dict[str, str]:
    element: dict[str, object] = {}
    payload, results = split_results(arguments.bind_job(step.step_id, {"subject": element}, UUID(int=0)))
    find_problems = compile_schema(kind.payload_schema)
    given, _ = split_defaults(payload)
    problems = dict(islice(find_problems(json.dumps(given | dict.fromkeys(results))), MAX_ERRORS))
    at = f"jobs.{step.step_id}"
    errors = {}
    for full_path, message in problems.items():
        path = full_path[:MAX_PATH_LENGTH]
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
