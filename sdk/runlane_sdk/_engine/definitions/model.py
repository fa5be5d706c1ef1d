"""A validated definition, and the input and key that it gives a run."""

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Final, cast

from pydantic import Field, model_validator
from pydantic_core import to_json

from runlane_sdk._engine.definitions.inputs import (
    INVALID_INPUT,
    InputName,
    InputSpec,
    build_input_schema,
    validate_against_schema,
    validate_input,
)
from runlane_sdk._engine.definitions.triggers import Trigger
from runlane_sdk._engine.run_keys import format_run_key, spell_field
from runlane_sdk._engine.step_graph import (
    INVENTORY_SUBJECTS,
    TASK_PREFIX,
    WORKFLOW_TOOLS,
    Condition,
    WorkflowTool,
    find_upstream,
)
from runlane_sdk._values.durations import parse_duration
from runlane_sdk._values.validation import StrictModel
from runlane_sdk.errors import InvalidInput

MAX_OPTIONS_BYTES: Final = 256 * 1024
"""The maximum JSON size of all options of a run, which are stored with it and sent with each claim."""

MAX_KEY_CHARS: Final = 200
DEFAULT_BURST: Final = 100


class _CheckedInput(dict[str, object]):
    """An input that fits the `rules` of a definition. Nothing changes it afterwards."""

    rules: object


def check_key(key: object) -> None:
    """Raise `ValueError` unless a request may give a run this key."""
    if not (isinstance(key, str) and key.isprintable() and 0 < len(key) <= MAX_KEY_CHARS):
        raise ValueError(f"The key {key!r:.64} is not valid. Use 1 to {MAX_KEY_CHARS} printable characters.")


class InputKey(StrictModel):
    """A run key that consists of the definition's name and the value of one input."""

    input: InputName


class Repeat(StrictModel):
    """Makes a workflow repeat: when a run completes, the result of `step` is the input of the next run."""

    step: str = Field(max_length=64)
    burst: int = Field(DEFAULT_BURST, ge=1, le=1_000_000_000)
    """How many runs may follow each other without waiting, before the chain is paused."""

    @model_validator(mode="before")
    @classmethod
    def _expand_step(cls, raw: object) -> object:
        return {"step": raw} if isinstance(raw, str) else raw


@dataclass(frozen=True)
class StepDefinition:
    """One step of a definition: a task, a child workflow, a wait, a receive step, an approval or a scan."""

    step_id: str
    name: str
    tool_id: str
    needs: tuple[str, ...] = ()
    config: Mapping[str, object] = field(default_factory=dict)
    tolerance: str | None = None
    is_optional: bool = False
    """Whether the run continues without the step if its tool is missing or fails."""
    condition: Condition = Condition.SUCCESS
    task: str | None = None
    for_each: str | None = None
    """`host`, `service` or `finding`, which also names the task's parameter, or a step in `needs` or
    `$input.NAME`, whose elements are the task's first argument. None runs the task once."""
    fail_fast: bool = False
    """Whether a fan-out starts no more jobs once its tolerance is exceeded."""
    handles_unknown: bool = False
    """Whether an undo also runs for a job that may or may not have had its effect."""
    pivot: bool = False
    """Whether it is a saga's point of no return."""
    arguments: Mapping[str, str] = field(default_factory=dict)
    """By parameter, the step whose result it gets, or another source in `runlane_sdk._engine.arguments`."""
    signature: str | None = None
    """The `Task.signature` of its function. In a definition without a release, it pins those types."""
    unless: str | None = None
    """The step whose end calls off this wait, receive step or child."""

    @property
    def child_workflow(self) -> str | None:
        """The name of the workflow that a child step calls."""
        return str(self.config["workflow"]) if self.tool_id == WorkflowTool.CHILD else None

    @property
    def runs_code(self) -> bool:
        """Whether it is a task or a child workflow."""
        return self.tool_id in (WorkflowTool.TASK, WorkflowTool.CHILD)

    @property
    def is_clean_up(self) -> bool:
        return self.condition not in (Condition.SUCCESS, Condition.ANY)

    @property
    def is_scan(self) -> bool:
        return self.tool_id not in WORKFLOW_TOOLS

    @property
    def tool_name(self) -> str:
        """What the step runs, as it is written: a tool's name, a connector's slug or `task:NAME`."""
        return f"{TASK_PREFIX}{self.task}" if self.task else self.tool_id

    def as_json(self) -> dict[str, Any]:
        """Return the step's entry in `jobs`, without the options that are not set."""
        document = {each.name: getattr(self, each.name) for each in fields(StepDefinition)}
        for derived in ("step_id", "tool_id", "task", "needs", "condition", "is_optional"):
            del document[derived]
        document |= {
            "config": dict(self.config),
            "arguments": dict(self.arguments),
            "optional": self.is_optional,
        }
        links: dict[str, object] = {"name": self.name, "run": self.tool_name}
        if self.condition is Condition.UNDO:
            links["undoes"] = self.needs[0]
        else:
            links["needs"] = list(self.needs)
        if self.condition not in (Condition.SUCCESS, Condition.UNDO):
            links["if"] = self.condition.value
        return {name: value for name, value in (links | document).items() if value}


@dataclass(frozen=True)
class Definition:
    """A validated definition: its steps, in their written order and without dependency cycles."""

    name: str
    steps: tuple[StepDefinition, ...]
    on: tuple[Trigger, ...] = ()
    """Events that start a run once the definition is saved."""
    inputs: Mapping[str, InputSpec] | None = None
    """None accepts any input."""
    key: str | InputKey | None = None
    timeout: str | None = None
    """A duration such as `10m`."""
    input_schema: Mapping[str, Any] | None = None
    """A JSON Schema, for an input that `inputs` cannot describe."""
    reuse: bool | None = None
    """Whether a start gets the latest run with its key, even an ended one, instead of a new run."""
    repeat: Repeat | None = None
    concurrency: int | None = None
    """How many of its runs may be in progress at once. Further runs wait in order."""
    per: str | None = None
    """The input's field, such as `customer.id`, for each value of which `concurrency` applies separately."""

    @property
    def timeout_s(self) -> int | None:
        return int(parse_duration(self.timeout).total_seconds()) if self.timeout else None

    @property
    def declared_input(self) -> Mapping[str, Any] | None:
        """The JSON Schema of the input, whether `inputs` or `input_schema` declares it."""
        return self.input_schema if self.inputs is None else build_input_schema(self.inputs)

    @property
    def needs_targets(self) -> bool:
        return any(step.is_scan or step.for_each in INVENTORY_SUBJECTS for step in self.steps)

    def as_json(self) -> dict[str, Any]:
        """Return the definition as the JSON object that is stored in the database and copied to each run."""
        inputs = {name: spec.model_dump(exclude_defaults=True) for name, spec in (self.inputs or {}).items()}
        document = {
            "name": self.name,
            "on": [trigger.as_json() for trigger in self.on] or None,
            "inputs": None if self.inputs is None else inputs,
            "input_schema": self.input_schema,
            "key": self.key.model_dump() if isinstance(self.key, InputKey) else self.key,
            "reuse": self.reuse,
            "timeout": self.timeout,
            "repeat": self.repeat and self.repeat.model_dump(),
            "concurrency": self.concurrency,
            "per": self.per,
            "jobs": {step.step_id: step.as_json() for step in self.steps},
        }
        return {name: value for name, value in document.items() if value is not None}

    def prepare_start(
        self, values: Mapping[str, object], key: str | None = None
    ) -> tuple[dict[str, object], str | None]:
        """Return the input, with its defaults, and the key of a run that is requested with these.

        Raises:
            InvalidInput: `run.input` if the input does not fit `inputs` or lacks the value for the key;
                `run.key` if the definition has a key, since another one would let its runs overlap.
        """
        values = self.check_input(values)
        if key is not None and self.key is not None:
            detail = f"The workflow '{self.name}' has its own key. Leave out {key!r}."
            raise InvalidInput(detail, code="run.key", fields={"key": detail})
        return values, key or self.build_key(values)

    def check_input(self, values: Mapping[str, object]) -> dict[str, object]:
        """Return an input with its defaults, or raise `InvalidInput` (`run.input`).

        Checking a large input can take seconds, so passing the result again costs nothing.
        """
        if self.has_checked(values):
            return cast("_CheckedInput", values)
        values = values if self.inputs is None else validate_input(self.inputs, values)
        if self.input_schema is not None:
            values = validate_against_schema(self.input_schema, values)
        checked = _CheckedInput(values)
        checked.rules = (self.inputs, self.input_schema)
        return checked

    def has_checked(self, values: Mapping[str, object]) -> bool:
        """Return whether an input is a result of `check_input` with the same rules."""
        return isinstance(values, _CheckedInput) and values.rules == (self.inputs, self.input_schema)

    def select_event_fields(self, event: Mapping[str, object]) -> dict[str, object]:
        """Return the input for one of Runlane's events, without the fields that the input would refuse."""
        if self.inputs is not None:
            return {name: event[name] for name in self.inputs if event.get(name) is not None}
        schema = self.input_schema or {}
        if schema.get("additionalProperties") is False:
            return {name: event[name] for name in schema.get("properties", ()) if name in event}
        return dict(event)

    def build_key(self, values: Mapping[str, object]) -> str | None:
        """Return the key that the definition gives a run with this input, or raise `run.input`."""
        if not isinstance(self.key, InputKey):
            return self.key
        value = values.get(self.key.input)
        if type(value) not in (str, int) or not 0 < len(str(value)) <= MAX_KEY_CHARS:
            detail = (
                f"The run's key is made from the input {self.key.input!r}. Give it an integer, or a text of "
                f"1 to {MAX_KEY_CHARS} characters."
            )
            raise InvalidInput(detail, code=INVALID_INPUT, fields={f"input.{self.key.input}": detail})
        return format_run_key(self.name, self.input_schema, self.key.input, value)

    def build_concurrency_key(self, values: Mapping[str, object]) -> str | None:
        """Return the name of the queue that a run with this input joins, or None without `concurrency`."""
        if not (self.concurrency and self.per):
            return self.name if self.concurrency else None
        spelled = f"{self.name}/{spell_field(self.declared_input or {}, values, self.per)}"
        return f"{self.name}/{hashlib.blake2s(spelled.encode(), digest_size=16).hexdigest()}"

    def upstream(self, step_id: str) -> set[str]:
        """Return the steps that the given step needs, directly or transitively."""
        return find_upstream({step.step_id: step.needs for step in self.steps}, step_id)


def check_options_size(steps: Iterable[StepDefinition]) -> None:
    """Raise `InvalidInput` (`definition.too_large`) if no run could start with the options of these steps."""
    size = 0
    for step in steps:
        try:
            size += len(to_json(step.config))
        except ValueError as error:
            detail = "Options must be plain JSON, nested fewer than 255 levels deep."
            fields = {f"config.{step.step_id}": detail}
            raise InvalidInput(detail, code="definition.invalid", fields=fields) from error
        if size > MAX_OPTIONS_BYTES:
            detail = f"The options of all steps exceed {MAX_OPTIONS_BYTES} bytes in total. Shorten them."
            raise InvalidInput(detail, code="definition.too_large", fields={"config": detail})
