"""Validates a definition, which lists a workflow's steps and the events that start it.

A definition is a JSON or YAML document, where `?` marks an optional key: `{name, on?, inputs?, input_schema?,
key?, reuse?, timeout?, repeat?, concurrency?, per?, jobs: {id: {name?, run, needs?, if?, unless?, undoes?,
handles_unknown?, for_each?, arguments?, signature?, config?, tolerance?, fail_fast?, optional?, pivot?}}}`.
`steps` can stand for `jobs`.

`run` is a scan tool, a connector, `task:NAME`, `child`, `wait`, `receive`, `retest` or `approval`.

Validation reports all errors at once, each with its path in the document.
"""

import re
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Annotated, Any, Final, Literal, Self

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)

from runlane_sdk._engine.arguments import ELEMENT, INPUT, RESULT, get_input_key
from runlane_sdk._engine.definitions.control_options import CONTROL_OPTIONS, DEFAULT_FINDING, JsonSchema
from runlane_sdk._engine.definitions.credentials import (
    INLINE_CREDENTIAL_ERROR,
    TASK_CREDENTIAL_ERROR,
    find_credentials,
    refuse_credentials,
)
from runlane_sdk._engine.definitions.environment import Environment
from runlane_sdk._engine.definitions.inputs import (
    MAX_INPUTS,
    InputName,
    InputSpec,
    build_input_schema,
    get_defaults,
)
from runlane_sdk._engine.definitions.model import MAX_KEY_CHARS, Definition, InputKey, Repeat, StepDefinition
from runlane_sdk._engine.definitions.triggers import Triggers, list_input_events, mark_per_event
from runlane_sdk._engine.run_keys import resolve_schema
from runlane_sdk._engine.secret_refs import find_secret_names
from runlane_sdk._engine.step_graph import (
    INVENTORY_SUBJECTS,
    TASK_PREFIX,
    WORKFLOW_TOOLS,
    Condition,
    WorkflowTool,
)
from runlane_sdk._values.durations import parse_duration
from runlane_sdk._values.json_schemas import inline_root
from runlane_sdk._values.validation import StrictModel, as_list, field_errors, to_invalid_input
from runlane_sdk.errors import InvalidInput
from runlane_sdk.event_filter import is_emitted

MAX_STEP_NAME_CHARS: Final = 200
MAX_STEPS: Final = 100
MAX_ARGUMENTS: Final = 50
MAX_CONCURRENT_RUNS: Final = 10_000
STEP_ID: Final = r"^[a-z0-9_-]{1,64}$"

_TOLERANCE: Final = re.compile(r"(\d{1,9}|(100|\d{1,2})(\.\d{1,4})?%)\Z")
_TASK: Final = re.compile(rf"{TASK_PREFIX}[!-~]{{1,200}}\Z")
_Name = Annotated[str, Field(pattern=r"^[^\x00-\x1f]{1,100}$")]


def _names_step(for_each: object) -> bool:
    return for_each not in INVENTORY_SUBJECTS and not get_input_key(for_each)


def _runs_code(run: object) -> bool:
    return str(run).startswith(TASK_PREFIX) or run == WorkflowTool.CHILD


class _StepDocument(StrictModel):
    name: str = Field("", max_length=MAX_STEP_NAME_CHARS)
    run: str
    needs: Annotated[list[str], BeforeValidator(as_list)] = Field([])
    config: dict[str, object] = Field({})
    tolerance: str | None = None
    optional: bool = False
    condition: Literal["success", "any", "failure", "always"] = Field("success", alias="if")
    undoes: str | None = None
    handles_unknown: bool = False
    for_each: str | None = None
    fail_fast: bool = False
    pivot: bool = False
    arguments: dict[_Name, _Name] = Field({}, max_length=MAX_ARGUMENTS)
    signature: _Name | None = None
    unless: str | None = Field(None, max_length=64)

    @model_validator(mode="after")
    def _check_combination(self) -> Self:
        if self.undoes is not None and (self.needs or self.optional or self.condition != "success"):
            raise ValueError("A step with `undoes` takes no `needs`, `if` or `optional`. Remove it")
        if self.handles_unknown and not self.undoes:
            raise ValueError("Only an undo takes `handles_unknown`. Move it to the step with `undoes`")
        if self.handles_unknown and self.for_each:
            raise ValueError(
                "An undo with `handles_unknown` runs for each job of its step, and gets that job's return "
                "value as `result`. Remove `for_each`"
            )
        if self.fail_fast and (self.undoes or not self.for_each):
            raise ValueError("Only a step with `for_each` that is no undo takes `fail_fast`. Remove it")
        if self.undoes and self.for_each not in (None, self.undoes):
            raise ValueError(
                f"An undo runs once or for each job that it undoes. Use {self.undoes[:64]!r} in `for_each`"
            )
        if self.for_each and _names_step(self.for_each) and self.for_each not in self.needs:
            self.needs.append(self.for_each)
        if self.condition != "success" and not self.needs:
            raise ValueError(f"`if: {self.condition}` needs `needs`. List the steps that this one follows")
        if self.for_each and not _runs_code(self.run):
            raise ValueError(
                f"Only a task or a child takes `for_each`, and {self.run[:64]!r} is none. Remove it"
            )
        if (self.arguments or self.signature) and not self.run.startswith(TASK_PREFIX):
            raise ValueError("Only a task takes `arguments` and `signature`. Put options in `config`")
        if self.run == WorkflowTool.RECEIVE and (self.optional or self.tolerance):
            raise ValueError("To go on without a value, set `optional: true` in the step's `config`")
        if self.run in CONTROL_OPTIONS and not _runs_code(self.run) and (self.optional or self.tolerance):
            raise ValueError(f"A step that runs {self.run!r} takes no `optional` or `tolerance`. Remove it")
        return self

    @model_validator(mode="after")
    def _check_pivot(self) -> Self:
        if self.pivot and not _runs_code(self.run):
            raise ValueError(
                f"Only a task or a child can be a pivot, and {self.run[:64]!r} is none. Remove `pivot`"
            )
        if self.pivot and (self.undoes or self.condition in ("failure", "always")):
            raise ValueError("An undo or a clean-up step cannot be a pivot. Remove `pivot`")
        return self

    @model_validator(mode="after")
    def _check_unless(self) -> Self:
        if self.unless and self.run == WorkflowTool.APPROVAL:
            raise ValueError(
                "An approval cannot be called off, or a later join could pass it. Remove `unless`"
            )
        if self.unless and self.run not in (WorkflowTool.WAIT, WorkflowTool.RECEIVE, WorkflowTool.CHILD):
            raise ValueError(f"Only wait, receive and child take `unless`, not {self.run[:64]!r}. Remove it")
        return self

    @model_validator(mode="after")
    def _check_child(self) -> Self:
        if self.run != WorkflowTool.CHILD:
            return self
        if self.for_each and "input" in self.config:
            raise ValueError("With `for_each`, each child gets its element. Remove `input` from `config`")
        if self.for_each in INVENTORY_SUBJECTS:
            raise ValueError(f"A child cannot run for each {self.for_each}. Return its inputs from a task")
        if self.optional:
            raise ValueError("A child takes no `optional`. To go on after its failure, set `tolerance: 100%`")
        return self

    @field_validator("tolerance", mode="before")
    @classmethod
    def _check_tolerance(cls, value: object) -> str:
        if not isinstance(value, int | str) or not _TOLERANCE.match(str(value)):
            raise ValueError("Specify how many jobs may fail. Use an integer, or a percentage such as '10%'")
        return str(value)


class _DefinitionDocument(StrictModel):
    name: str = Field(min_length=1, max_length=100)
    inputs: Annotated[dict[InputName, InputSpec], Field(max_length=MAX_INPUTS)] | None = None
    input_schema: Annotated[JsonSchema, AfterValidator(inline_root)] | None = None
    on: Triggers = Field([])
    key: Annotated[str, Field(min_length=1, max_length=MAX_KEY_CHARS)] | InputKey | None = None
    reuse: bool | None = None
    timeout: str | None = None
    repeat: Repeat | None = None
    concurrency: int | None = Field(None, ge=1, le=MAX_CONCURRENT_RUNS, strict=True)
    per: _Name | None = None
    jobs: dict[Annotated[str, Field(pattern=STEP_ID)], _StepDocument] = Field(
        min_length=1, max_length=MAX_STEPS
    )

    @field_validator("on", mode="before")
    @classmethod
    def _take_events_as_input(cls, entries: object, info: ValidationInfo) -> object:
        inputs = info.data.get("inputs")
        schema = build_input_schema(inputs) if inputs else info.data.get("input_schema") or {}
        return list(map(mark_per_event, as_list(entries))) if schema.get("required") else entries

    @field_validator("timeout", mode="before")
    @classmethod
    def _check_timeout(cls, value: object) -> object:
        parse_duration(value)
        return value

    @field_validator("key")
    @classmethod
    def _check_key(cls, key: object, info: ValidationInfo) -> object:
        if isinstance(key, InputKey) and (inputs := info.data.get("inputs")) is not None:
            spec = inputs.get(key.input)
            if not (
                spec and spec.type in ("string", "integer") and (spec.required or spec.default is not None)
            ):
                raise ValueError(f"Declare {key.input!r} under `inputs`, as a required string or integer")
        return key


def list_task_steps(document: Mapping[str, object]) -> list[str]:
    """Return the ids of the steps in a raw definition that run a task or a child workflow."""
    return [key for key, step in get_raw_steps(document).items() if _runs_code(step.get("run"))]


def rename_steps(document: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a raw definition with its steps under `jobs`, for which `steps` can stand."""
    if "steps" in document and "jobs" not in document:
        return {"jobs" if name == "steps" else name: value for name, value in document.items()}
    return document


def parse_definition(source: Mapping[str, object], environment: Environment) -> Definition:
    """Validate a definition that is given as JSON values.

    Raises:
        InvalidInput: `definition.invalid`, with one entry in `fields` per error, or
            `definition.inline_secret` if all errors are credentials in options.
    """
    raw = rename_steps(source)
    # References are checked on the raw steps so that structural errors elsewhere do not hide them.
    errors = _tool_errors(get_raw_steps(raw), environment) | _dependency_errors(get_raw_steps(raw))
    errors |= _undo_errors(raw)
    try:
        document = _DefinitionDocument.model_validate(dict(raw), context=environment)
    except ValidationError as error:
        invalid = to_invalid_input(error, "definition", "definition.invalid", _DefinitionDocument)
        invalid.fields |= errors
        raise invalid from None
    if errors and set(errors.values()) <= {INLINE_CREDENTIAL_ERROR, TASK_CREDENTIAL_ERROR}:
        raise refuse_credentials(errors)
    if errors:
        detail = "The definition is not valid. Correct the listed fields."
        raise InvalidInput(detail, code="definition.invalid", fields=errors)
    options = dict(document)
    steps = tuple(_build_step(step_id, step) for step_id, step in options.pop("jobs").items())
    definition = Definition(steps=steps, on=tuple(options.pop("on")), **options)
    if (
        errors := dict(_schema_errors(definition))
        or dict(list_per_errors(definition.concurrency, definition.per, definition.declared_input))
        or dict(_source_errors(definition))
        or dict(_unless_errors(definition))
        or dict(_repeat_errors(definition))
        or dict(_trigger_errors(definition))
    ):
        raise InvalidInput(next(iter(errors.values())), code="definition.invalid", fields=errors)
    return definition


def _build_step(step_id: str, step: _StepDocument) -> StepDefinition:
    tool_id, _, task = step.run.partition(":")
    converted = ("name", "run", "condition", "needs", "undoes", "optional")
    return StepDefinition(
        step_id=step_id,
        name=step.name or step_id,
        tool_id=tool_id,
        task=task or None,
        condition=Condition.UNDO if step.undoes else Condition(step.condition),
        needs=(step.undoes,) if step.undoes else tuple(step.needs),
        is_optional=step.optional,
        **{name: value for name, value in step if name not in converted},
    )


def _schema_errors(definition: Definition) -> Iterator[tuple[str, str]]:
    if definition.inputs is not None and definition.input_schema is not None:
        yield "input_schema", "A definition has either `inputs` or `input_schema`. Remove one."


def list_per_errors(
    concurrency: int | None, per: str | None, schema: Mapping[str, Any] | None
) -> Iterator[tuple[str, str]]:
    """Yield the path and the problem of a `per` that limits nothing, or that the input does not declare."""
    if per is None:
        return
    if not concurrency:
        yield "per", f"`per` is {per!r}, but nothing is limited. Set `concurrency`."
    models = (schema or {}).get("$defs", {})
    rules: object = schema
    for part in per.split("."):
        resolved = resolve_schema(rules, models)
        declared = resolved.get("properties")
        if declared is None and resolved.get("type", "object") == "object":  # It takes any field.
            return
        if part not in (declared or {}):
            choices = ", ".join(declared or ()) or "there is none"
            yield (
                "per",
                f"`per` is {per!r}, but the input has no field {part!r} there. Use one of: {choices}.",
            )
            return
        rules = (declared or {})[part]


def _source_errors(definition: Definition) -> Iterator[tuple[str, str]]:
    """Yield the path and the problem of each argument, `until` and `for_each` that nothing can fill."""
    for step in definition.steps:
        sources = {f"arguments.{name}": source for name, source in step.arguments.items()}
        if step.tool_id in (WorkflowTool.WAIT, WorkflowTool.RECEIVE) and step.config.get("until"):
            sources["config.until"] = str(step.config["until"])
        if step.child_workflow and (given := step.config.get("input")):
            sources["config.input"] = str(given)
            if any(each.step_id == given and each.for_each for each in definition.steps):
                problem = (
                    f"Step {given!r} has several results. To run a child for each, put it in `for_each`."
                )
                yield f"jobs.{step.step_id}.config.input", problem
        if step.tool_id == WorkflowTool.RETEST:
            sources["config.finding"] = str(step.config.get("finding", DEFAULT_FINDING))
        if key := get_input_key(step.for_each):
            sources["for_each"] = str(step.for_each)
            rules = (definition.declared_input or {}).get("properties", {}).get(key)
            if isinstance(rules, dict) and "array" not in as_list(rules.get("type", "array")):
                yield (
                    f"jobs.{step.step_id}.for_each",
                    f"The input {key!r} is no list. Declare it as an array.",
                )
        known = _list_sources(definition, step) if sources else []
        takes_any_input = definition.declared_input is None
        for path, source in sources.items():
            if source not in known and not (takes_any_input and source.startswith(f"{INPUT}.")):
                problem = (
                    f"Cannot read {source!r}. Add that step to `needs`, or use one of: {', '.join(known)}."
                )
                yield f"jobs.{step.step_id}.{path}", problem


def _list_sources(definition: Definition, step: StepDefinition) -> list[str]:
    by_id = {each.step_id: each for each in definition.steps}
    fields = (definition.declared_input or {}).get("properties", {})
    sources = [key for key in sorted(definition.upstream(step.step_id)) if not by_id[key].is_scan]
    sources += [INPUT, *(f"{INPUT}.{name}" for name in fields)]
    has_element = bool(step.for_each)
    if step.condition is Condition.UNDO:
        is_fan_out = bool(by_id[step.needs[0]].for_each)
        if step.handles_unknown or is_fan_out == has_element:  # It undoes one job at a time.
            sources.append(RESULT)
            has_element = is_fan_out
    return [*sources, ELEMENT] if has_element else sources


def _unless_errors(definition: Definition) -> Iterator[tuple[str, str]]:
    ordinary = {step.step_id for step in definition.steps if step.condition is not Condition.UNDO}
    for step in definition.steps:
        if not (other := step.unless):
            continue
        path = f"jobs.{step.step_id}.unless"
        if other not in ordinary - {step.step_id}:
            yield path, f"Cannot be called off by {other!r}. Name another step that is no undo."
        elif other in definition.upstream(step.step_id):
            yield path, f"Step {other!r} ends before this one starts, so it would never run. Do not need it."
        elif step.step_id in definition.upstream(other):
            yield path, f"Step {other!r} waits for this one, so it could not call it off. Name another step."
        readers = [
            each for each in definition.steps if step.step_id in each.needs and each.step_id in ordinary
        ]
        if step.child_workflow and readers:
            problem = (
                f"Step {readers[0].step_id!r} needs a child that can be called off, and could thereby pass "
                "the child's approvals. Move that step into the child."
            )
            yield path, problem


def _repeat_errors(definition: Definition) -> Iterator[tuple[str, str]]:
    choices = [s.step_id for s in definition.steps if s.runs_code and not (s.for_each or s.is_clean_up)]
    if definition.repeat and definition.repeat.step not in choices:
        problem = f"Step {definition.repeat.step!r} gives no next input."
        remedy = "Name a task or child that runs once and is no clean-up step"
        yield "repeat", f"{problem} {remedy}: {', '.join(choices) or 'there is none'}."


def _trigger_errors(definition: Definition) -> Iterator[tuple[str, str]]:
    """Yield the path and the problem of each trigger that could never start a run."""
    for number, trigger in enumerate(definition.on):
        for entry in trigger.types:
            if trigger.per_event and not is_emitted(entry):
                if problem := _find_event_input_error(definition, entry):
                    yield f"on.{number}", problem
            elif not is_emitted(entry):
                if needed := ", ".join(_list_needed_inputs(definition)):
                    yield f"on.{number}", f"Event {entry!r} passes no input. Declare a default for {needed}."
            elif definition.needs_targets and not trigger.scope:
                yield (
                    f"on.{number}",
                    f"Event {entry!r} concerns no host. Add a `scope` that says what to scan.",
                )


def _find_event_input_error(definition: Definition, event: str) -> str | None:
    fields = list_input_events()[event]
    required = (definition.declared_input or {}).get("required", ())
    if missing := ", ".join(f"input.{name}" for name in required if name not in fields):
        return f"Event {event!r} passes only {', '.join(fields)}. Declare a default for {missing}."
    if definition.needs_targets and not {"asset_id", "target_id"}.intersection(fields):
        return f"Event {event!r} names no host or target to scan. Use another event, or take no input."
    return None


def _list_needed_inputs(definition: Definition) -> list[str]:
    try:
        definition.build_key(get_defaults(definition.declared_input or {}))
    except InvalidInput as error:
        return list(error.fields)
    return []


def get_raw_steps(document: Mapping[str, object]) -> dict[str, dict[str, object]]:
    """Return the steps of a definition that has not been validated, as far as they can be read."""
    jobs = document.get("jobs", document.get("steps"))
    if not isinstance(jobs, dict) or len(jobs) > MAX_STEPS:
        return {}
    return {str(step_id)[:64]: step if isinstance(step, dict) else {} for step_id, step in jobs.items()}


def _tool_errors(steps: Mapping[str, Mapping[str, object]], environment: Environment) -> dict[str, str]:
    errors: dict[str, str] = {}
    for step_id, step in steps.items():
        tool = step.get("run")
        config = step.get("config", {})
        if not isinstance(tool, str):
            tool = ""
        elif _TASK.match(tool):
            tool = WorkflowTool.TASK
        elif tool not in CONTROL_OPTIONS and not environment.has_scan_tool(tool):
            errors[f"jobs.{step_id}.run"] = (
                f"Unknown tool {tool[:64]!r}; use a built-in tool, a connector, task:NAME, child, wait, "
                "receive, retest or approval"
            )
        if isinstance(config, dict) and ("config" in step or tool in CONTROL_OPTIONS):
            path = f"jobs.{step_id}.config"
            for name, text in list_option_errors(tool, config, environment).items():
                # Other messages may quote the value, so an option with a credential gets only that error.
                if not list_credentials(tool, {name: config.get(name)}, path, environment):
                    errors[f"{path}.{str(name)[:64]}"] = text
            errors |= list_credentials(tool, config, path, environment)
    return errors


def list_option_errors(tool: str, config: Mapping[str, object], environment: Environment) -> dict[str, str]:
    """Return a message for each invalid option. `tool` is a `WorkflowTool` or the name of a scan tool."""
    if tool in CONTROL_OPTIONS:
        try:
            CONTROL_OPTIONS[tool].model_validate(dict(config), context=environment)
        except ValidationError as error:
            return field_errors(error, model=CONTROL_OPTIONS[tool])
    if tool == WorkflowTool.TASK:  # Its signature is checked when a run starts.
        remedy = "A task gets no secrets from Runlane. Put them in its worker's environment."
        return {name: remedy for name, value in config.items() if find_secret_names({name: value})}
    return environment.list_scan_option_errors(tool, config)


def list_credentials(tool: str, options: object, path: str, environment: Environment) -> dict[str, str]:
    """Return an error, by path, for each option that looks like a credential in plain text."""
    if tool == WorkflowTool.RECEIVE:  # Its schema can describe a credential, but holds none.
        return {}
    message = TASK_CREDENTIAL_ERROR if tool in WORKFLOW_TOOLS else INLINE_CREDENTIAL_ERROR
    return dict.fromkeys(find_credentials(options, path, partial(environment.is_credential, tool)), message)


def _dependency_errors(steps: Mapping[str, Mapping[str, object]]) -> dict[str, str]:
    errors: dict[str, str] = {}
    blocked: dict[str, set[str]] = {}
    for step_id, step in steps.items():
        needs = {need for need in as_list(step.get("needs")) if isinstance(need, str)}
        if unknown := needs - steps.keys():
            errors[f"jobs.{step_id}.needs"] = f"Unknown step {min(unknown)[:64]!r}; use a key of 'jobs'"
        if problem := _find_for_each_error(steps, step_id):
            errors[f"jobs.{step_id}.for_each"] = problem
        elif (source := step.get("for_each")) and _names_step(source):
            needs.add(str(source))
        blocked[step_id] = needs - unknown
    while ready := {step_id for step_id, needs in blocked.items() if not needs}:
        blocked = {step_id: needs - ready for step_id, needs in blocked.items() if needs}
    cycle = "The step depends on a cycle of steps that need each other; remove one of the dependencies"
    return {f"jobs.{step_id}.needs": cycle for step_id in blocked} | errors


def _find_for_each_error(steps: Mapping[str, Mapping[str, object]], step_id: str) -> str | None:
    if (source := steps[step_id].get("for_each")) is None or get_input_key(source):
        return None
    other = None if source == step_id else steps.get(str(source))
    if source in INVENTORY_SUBJECTS:
        return (
            None
            if other is None
            else f"{source!r} is both a step and a part of the inventory; rename the step"
        )
    if other is None:
        return f"Unknown step {source!r:.64}; use another step, $input.NAME, host, service or finding"
    if _runs_code(other.get("run")):
        return None
    return f"Step {source!r} runs no task, so it returns no list; use a task's step"


def _undo_errors(document: Mapping[str, object]) -> dict[str, str]:
    steps, tasks = get_raw_steps(document), set(list_task_steps(document))
    receiving = {key for key, step in steps.items() if step.get("run") == WorkflowTool.RECEIVE}
    undos = {key: str(step["undoes"]) for key, step in steps.items() if step.get("undoes") is not None}
    errors = {}
    for step_id, step in steps.items():
        for key in ("needs", "for_each"):
            for need in undos.keys() & map(str, as_list(step.get(key) or [])):
                errors[f"jobs.{step_id}.{key}"] = f"The undo step {need!r} runs last; remove it from `{key}`"
    for step_id, target in undos.items():
        if not _TASK.match(str(steps[step_id].get("run"))):
            errors[f"jobs.{step_id}.run"] = "Only a task can undo a step; use task:NAME"
        if target not in (tasks | receiving) - undos.keys():
            errors[f"jobs.{step_id}.undoes"] = (
                f"Cannot undo {target[:64]!r}; name a task without `undoes`, a child or a `receive`"
            )
        elif steps[target].get("pivot"):
            errors[f"jobs.{step_id}.undoes"] = (
                f"Step {target!r} is a pivot, which cannot be undone; remove its `pivot` or this undo"
            )
        elif target in receiving and steps[step_id].get("handles_unknown"):
            errors[f"jobs.{step_id}.handles_unknown"] = (
                "The outcome of a `receive` step is never unknown; remove it"
            )
        elif list(undos.values()).count(target) > 1:
            errors[f"jobs.{step_id}.undoes"] = f"Step {target!r} has several undo steps; keep one"
    return errors
