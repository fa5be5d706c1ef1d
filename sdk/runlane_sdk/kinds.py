"""The definitions of kinds of work item: each kind's payload type, queue, priority and limits."""

import json
import re
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, fields, is_dataclass
from datetime import timedelta
from enum import StrEnum
from functools import cache
from typing import Annotated, Any, Final, Generic, Self, TypeVar

from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    ValidationError,
    create_model,
    model_validator,
)

from runlane_sdk._values.annotations import FlagSchema
from runlane_sdk._values.round_trip import as_stored, require_unchanged, sort_sets
from runlane_sdk.errors import InvalidInput
from runlane_sdk.event_filter import EventFilter

DEFAULT_PRIORITY: Final = 5  # The middle of the specification's priorities.
DEFAULT_LEASE: Final = timedelta(seconds=300)  # Source: work queue specification, "Lease-Based Claiming".
TASK_LEASE: Final = timedelta(seconds=30)  # Short, because a live worker renews it anyway.


DEFAULTS_KEY: Final = "__runlane_defaults__"
"""In a payload that is being enqueued, lists the fields that hold the caller's defaults. It is not stored."""

# Values that kinds and operators may choose
PRIORITIES: Final = range(-1_000, 1_001)
ATTEMPTS: Final = range(1, 21)
TIMEOUTS: Final = (timedelta(seconds=1), timedelta(days=7))
MAX_NAME_LENGTH: Final = 200
MAX_FUNCTION_LENGTH: Final = 1_000
KIND_NAME: Final = rf"^[A-Za-z_][A-Za-z0-9_.]{{0,{MAX_NAME_LENGTH - 1}}}$"
QUEUE_NAME: Final = r"^[a-z][a-z0-9_-]{0,63}$"


class Payload(BaseModel):
    """Base class of payloads: immutable JSON with exactly the declared fields and types."""

    model_config = ConfigDict(
        extra="forbid",
        frozen=True,
        strict=True,
        ser_json_bytes="base64",
        val_json_bytes="base64",
        hide_input_in_errors=True,
        defer_build=True,
    )


class OpenPayload(Payload):
    """Base class of the payloads of tasks that take `**kwargs`."""

    model_config = ConfigDict(extra="allow")


PayloadT = TypeVar("PayloadT", bound=Payload)
PayloadT_co = TypeVar("PayloadT_co", bound=Payload, covariant=True)


class ClaimLane(StrEnum):
    """A group of a worker's slots, named after a built-in queue. `general` slots serve every queue."""

    EXTRACTION = "extraction"  # High volume and medium priority: would starve without reserved slots.
    GENERAL = "general"


def _check_rate(rate: str) -> str:
    if not re.fullmatch(r"[1-9][0-9]{0,4}/(second|minute|hour|day)", rate):
        raise ValueError(f"{rate!r:.40} is not 1 to 99999 per second, minute, hour or day, like '10/minute'.")
    return rate


_Concurrency = Annotated[int, Field(ge=1, le=100_000)]
_Rate = Annotated[str, AfterValidator(_check_rate)]


class Limit(Payload):
    """A concurrency or rate limit that several tasks share. Pass it to `@task(limits=…)`.

    Attributes:
        name: All tasks in a workspace that use this name share the limit.
        concurrency (int | None): How many calls may run at once, across all workers.
        rate (str | None): How many attempts may start per second, minute, hour or day, such as `5000/day`.
        per_key: Whether the limit applies separately to each value of the tasks' `per` parameter.

    Raises:
        ValidationError: Neither `concurrency` nor `rate` is set, or a value is out of range.
    """

    name: str = Field(pattern=KIND_NAME)
    concurrency: _Concurrency | None = None
    rate: _Rate | None = None
    per_key: bool = False

    @model_validator(mode="after")
    def _require_bound(self) -> Self:
        if not (self.concurrency or self.rate):
            raise ValueError(f"Limit {self.name} limits nothing. Set concurrency= or rate=.")
        return self


class _KindSettings(Payload):
    name: str = Field(pattern=KIND_NAME)
    queue: str = Field(pattern=QUEUE_NAME)
    priority: int = Field(ge=PRIORITIES[0], le=PRIORITIES[-1])
    lease: timedelta = Field(ge=timedelta(seconds=30), le=timedelta(hours=1))
    timeout: timedelta | None = Field(ge=TIMEOUTS[0], le=TIMEOUTS[1])
    max_attempts: int | None = Field(ge=ATTEMPTS[0], le=ATTEMPTS[-1])
    backoff: timedelta | None = Field(ge=timedelta(0), le=timedelta(days=7))
    concurrency: _Concurrency | None
    rate: _Rate | None
    per: str | None
    ordered: bool = False
    limits: tuple[Limit, ...] = Field((), max_length=10)
    cron: str | None
    time_zone: str
    on: tuple[str | EventFilter, ...]
    workspace: str | None
    function: str = Field(max_length=MAX_FUNCTION_LENGTH)
    result_type: str = Field("", max_length=MAX_NAME_LENGTH)


class KindSpec(_KindSettings):
    """The serializable definition of a kind of work item. A JSON Schema describes its payload."""

    payload_schema: dict[str, Any]
    first_parameter: str = ""  # PostgreSQL does not keep the order of the schema's properties.
    application: str = ""
    signature: str = ""  # The `Task.signature`, or empty if it has none.
    workflow: str = ""  # The workflow whose step this function is, or empty for a task.


def _require_extra_forbidden(payload: type[Payload]) -> type[Payload]:
    if payload.model_config.get("extra") != "forbid" and not issubclass(payload, OpenPayload):
        raise ValueError(
            'The payload class must reject unknown fields. Keep extra="forbid" in its model_config.'
        )
    return payload


class _KindFields(_KindSettings):
    payload: Annotated[type[Payload], AfterValidator(_require_extra_forbidden)]
    isolated: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkKind(Generic[PayloadT_co]):
    """The definition of one type of work item.

    Its `name` has letters, digits, `_` and `.`, and its `payload` is a subclass of `Payload`. `time_zone` is
    that of `cron`.

    Raises:
        InvalidInput: A field has the wrong type or is out of range (`kind.contract`).
    """

    name: str
    payload: type[PayloadT_co]
    queue: str = ClaimLane.GENERAL
    """The named queue in which items wait."""
    priority: int = DEFAULT_PRIORITY
    """Higher priorities are claimed first within a workspace's queue. Defaults to 5."""
    lease: timedelta = TASK_LEASE
    """How long an unresponsive worker keeps an item (default: 30 seconds). A live one renews the lease."""
    timeout: timedelta | None = None
    """Time limit of one attempt. None uses the operator's setting."""
    max_attempts: int | None = None
    """Number of transient failures after which the item fails. None uses the operator's setting.

    With 1, an item runs at most once: it also fails if its worker stops or dies during the attempt.
    """
    backoff: timedelta | None = None
    """Delay before the first retry. None means 10 s."""
    concurrency: int | None = None
    """Maximum number of running items in a workspace, over all workers."""
    rate: str | None = None
    """Maximum number of attempts in a workspace in any second, minute, hour or day, such as `10/minute`."""
    per: str | None = None
    """A payload field, or a path such as `event.asset_id`. Each value (key) has its own limits and order."""
    ordered: bool = False
    """Whether an item waits until all earlier items with its key have ended. Implies `concurrency=1`."""
    limits: tuple[Limit, ...] = ()
    """Further limits, which other kinds can share. An item starts when all of them allow it."""
    cron: str | None = None
    """A cron expression, in `time_zone`. An item is enqueued at each of its times."""
    time_zone: str = "UTC"
    on: tuple[str | EventFilter, ...] = ()
    """Event types, patterns or filters. Each event is enqueued in the payload's only required field."""
    workspace: str | None = None
    """The name or id of the workspace for `cron` (default: the oldest) or `on` (default: all, or `*`)."""
    isolated: bool = False
    """Whether each attempt has a process to itself, which has imported the application anew."""
    function: str = ""
    """The function behind a `@task`; see `runlane_sdk._transport.identity.identify`."""
    result_type: str = ""
    """A task's return annotation as text, if a reader needs it to restore the result from JSON."""

    def __post_init__(self) -> None:
        try:
            _KindFields.model_validate({field.name: getattr(self, field.name) for field in fields(self)})
        except ValidationError as error:
            raise InvalidInput.from_validation(
                error, f"The definition of work kind {self.name!r:.80} is invalid.", "kind.contract"
            ) from None
        if problem := self._find_limit_mismatch() or self._find_payload_mismatch():
            raise InvalidInput(f"Work kind {self.name} {problem}", code="kind.contract")
        if self.ordered:
            object.__setattr__(self, "concurrency", 1)

    def _find_limit_mismatch(self) -> str:
        if self.ordered and self.concurrency not in (None, 1):
            return f"has ordered=True, which runs one item per key. Remove concurrency={self.concurrency}."
        if len({each.name for each in self.limits}) < len(self.limits):
            return f"has the limits {[each.name for each in self.limits]}. Give each its own name."
        needs_key = self.ordered or any(each.per_key for each in self.limits)
        if self.per is None:
            return "has ordered=True or a per_key limit, but no key. Set per=." if needs_key else ""
        if not (self.concurrency or self.rate or needs_key):
            return f"has per={self.per!r}, but no limit. Set concurrency=, rate= or ordered=."
        model: Any = self.payload
        for part in self.per.split("."):
            if not hasattr(model, "model_fields"):  # The keys of a dict are not known.
                break
            declared = {each.alias or name: each for name, each in model.model_fields.items()}
            if part not in declared:
                return f"has per={self.per!r}. Use one of its parameters or their fields: {list(declared)}."
            model = declared[part].annotation
        return ""

    def _find_payload_mismatch(self) -> str:
        required = [
            each.alias or name for name, each in self.payload.model_fields.items() if each.is_required()
        ]
        if self.cron and required:
            return f"has cron=, so it is called without arguments. Give {required} a default."
        if self.on and len(required) != 1:
            return f"has on=, so it needs one required parameter for the event, not {required}."
        return ""

    @property
    def payload_schema(self) -> dict[str, Any]:
        """The JSON Schema of its payload."""
        return self.payload.model_json_schema(schema_generator=FlagSchema)

    @property
    def spec(self) -> KindSpec:
        """The form in which a queue worker registers it."""
        settings = {name: getattr(self, name) for name in _KindSettings.model_fields}
        first = next((each.alias or name for name, each in self.payload.model_fields.items()), "")
        return KindSpec(**settings, payload_schema=self.payload_schema, first_parameter=first)

    def parse(self, text: str, restored: Mapping[str, object] | None = None) -> PayloadT_co:
        """Parse a payload's JSON `text`, or raise `InvalidInput` with the code `work.payload`.

        Nested models also reject unknown fields, which an older version of a task would otherwise drop.
        The exceptions are models that set `extra` themselves, and events, to which the server may add fields.

        `restored` has, by their names in JSON, the fields that are already Python values. They are not
        validated again.
        """
        restored = restored or {}
        names = (
            {name: each.alias or name for name, each in self.payload.model_fields.items()} if restored else {}
        )
        fixed = {name: restored[key] for name, key in names.items() if key in restored}
        model = _without_validation(self.payload, frozenset(fixed)) if fixed else self.payload
        is_open = bool(self.on) or _accepts_extra(self.payload)
        try:
            if is_open:  # pydantic cannot override `extra` for only some models.
                self._reject_dropped_fields(model.model_validate_json(text, extra="allow"))
            payload = model.model_validate_json(text, extra=None if is_open else "forbid")
        except ValidationError as error:
            raise InvalidInput.from_validation(
                error, f"Invalid payload for {self.name}.", "work.payload"
            ) from None
        extra = {key: each for key, each in restored.items() if key not in names.values()}
        return payload.model_copy(update=fixed | extra) if restored else payload

    def _reject_dropped_fields(self, payload: Payload) -> None:
        events = [name for name, each in self.payload.model_fields.items() if self.on and each.is_required()]
        pending, seen = [value for name, value in payload if name not in events], set[int]()
        while pending:
            if id(value := pending.pop()) in seen:  # A validator can link a model to its parent.
                continue
            seen.add(id(value))
            if isinstance(value, BaseModel):
                extra = value.model_extra or {}
                if extra and not value.model_config.get("extra"):
                    problem = f"{type(value).__name__} has no field {min(extra)!r:.80}."
                    raise InvalidInput(f"Invalid payload for {self.name}. {problem}", code="work.payload")
                pending += [*vars(value).values(), *extra.values()]
            elif is_dataclass(value):
                pending += [getattr(value, each.name, None) for each in fields(value)]
            elif isinstance(value, Mapping):
                pending += value.values()
            elif isinstance(value, list | tuple | set | frozenset | deque):
                pending += value

    def dump(self, payload: Payload) -> dict[str, Any]:
        """Convert a work item's `payload` to the JSON values to enqueue.

        They include this version's defaults, named under `DEFAULTS_KEY`, because the worker's may differ. A
        default that JSON cannot carry, such as a sentinel, is left to the worker.

        Raises:
            InvalidInput: The handler would not receive an equal payload (`work.payload`).
        """
        if type(payload) is not self.payload:
            detail = (
                f"The payload for {self.name} must be a {self.payload.__name__}, "
                f"not a {type(payload).__name__}."
            )
            raise InvalidInput(detail, code="work.payload")
        given = payload.model_fields_set | _find_generated_fields(payload)
        values, unset = self._dump_fields(payload, given), self.payload.model_fields.keys() - given
        defaults = self._dump_defaults(payload, values, unset) if unset else {}
        if len(unset) > 1 and not defaults:
            for name in unset:
                defaults |= self._dump_defaults(payload, values, {name})
        return values | defaults | {DEFAULTS_KEY: sorted(defaults)} if defaults else values

    def _dump_defaults(self, payload: Payload, given: dict[str, Any], names: set[str]) -> dict[str, Any]:
        """Return these fields as JSON values, or none of them unless all would arrive exactly as they are."""
        with suppress(ValueError, InvalidInput):
            values = payload.model_dump(
                mode="json", by_alias=True, round_trip=True, include=names, warnings="error"
            )
            received = self.parse(as_stored(json.dumps(given | values, allow_nan=False)))
            if all(is_same_default(getattr(payload, name), getattr(received, name)) for name in names):
                return values
        return {}

    def _dump_fields(self, payload: Payload, included: set[str]) -> dict[str, Any]:
        try:
            values = payload.model_dump(mode="json", by_alias=True, round_trip=True, include=included)
            text = as_stored(json.dumps(values, allow_nan=False))
            if "[" in text:  # A repeated call with a key must have the same payload in every process.
                values = sort_sets(payload, values)
                text = as_stored(json.dumps(values))
        except ValueError as error:
            raise InvalidInput(
                f"The payload cannot be converted to JSON: {error}", code="work.payload"
            ) from None
        try:
            received = self.parse(text)
        except InvalidInput:
            with suppress(ValidationError):  # Explains a one-way alias better than an unknown field does.
                require_unchanged(payload, self.payload.model_validate_json(text), "payload")
            raise
        require_unchanged(payload, received, "payload")
        return values


def is_same_default(default: object, received: object) -> bool:
    """Return whether a default was restored from JSON with its value and its type."""
    is_widened = type(default) is int and type(received) is float  # As in `rate: float = 1`.
    return (type(default) is type(received) or is_widened) and bool(default == received)


def split_defaults(payload: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Split the output of `WorkKind.dump` into the fields that the caller gave, and its defaults."""
    given, names = dict(payload), payload.get(DEFAULTS_KEY)
    if not isinstance(names, list):
        return given, {}
    del given[DEFAULTS_KEY]
    return given, {name: given.pop(name) for name in map(str, names) if name in given}


@cache
def _without_validation(payload: type[Payload], names: frozenset[str]) -> Any:
    """Return a subclass of a payload class whose fields with these names take any value, or none."""
    fields: Any = {name: (Any, Field(None, alias=payload.model_fields[name].alias)) for name in names}
    return create_model(payload.__name__, __base__=payload, **fields)


@cache
def _accepts_extra(payload: type[Payload]) -> bool:
    """Return whether a payload class, or a type within it, is set to allow or ignore unknown fields."""
    pending: list[object] = [payload.__pydantic_core_schema__]
    while pending:
        if isinstance(node := pending.pop(), Mapping):
            if any(
                node.get(key) in ("allow", "ignore") for key in ("extra_fields_behavior", "extra_behavior")
            ):
                return True
            pending += node.values()
        elif isinstance(node, list | tuple):
            pending += node
    return False


def _find_generated_fields(payload: Payload) -> set[str]:
    """Return the unset fields whose default factory, such as `uuid4`, gives the handler another value."""
    return {
        name
        for name, field in type(payload).model_fields.items()
        if field.default_factory
        and name not in payload.model_fields_set
        and getattr(payload, name)
        != field.get_default(call_default_factory=True, validated_data=vars(payload))
    }
