"""Side effects that a handler asks the queue worker to perform, and a buffer that collects them."""

import hashlib
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, is_dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from types import MappingProxyType
from typing import Any, ClassVar, Final, Generic, Literal, TypeAlias, TypeVar
from uuid import UUID

from pydantic import BaseModel

from runlane_sdk._tracing import current_traceparent
from runlane_sdk._values.codec import MAX_TRANSFER_BYTES, Codec, to_json
from runlane_sdk._values.json_limits import MAX_RUN_REQUEST_BYTES
from runlane_sdk._values.round_trip import require_unchanged, require_unmasked
from runlane_sdk._values.untyped import check_task_size
from runlane_sdk._values.values import Fields, dump_fields, dump_undeclared, read_iterators
from runlane_sdk.errors import InvalidInput
from runlane_sdk.event_filter import EVENT_NAME
from runlane_sdk.kinds import PRIORITIES, QUEUE_NAME, Payload, WorkKind

ArgsT = TypeVar("ArgsT")
ResultT = TypeVar("ResultT")
ReleaseKey: TypeAlias = bool | Literal["end"]

MAX_DEPENDENCIES: Final = 10_000
MAX_FOLLOW_UPS: Final = MAX_DEPENDENCIES + 1_000  # Leaves space for the items that collect the results.
MAX_FOLLOW_UP_BYTES: Final = 8 * 1024 * 1024  # Total of all payloads, which share one transaction.
MAX_KEY_LENGTH: Final = 255  # Applies to idempotency keys and labels.
MAX_START_DELAY: Final = timedelta(days=366)
MAX_AMOUNT: Final = 1e15  # A float represents every integer up to this exactly.
MAX_USAGE_COUNTERS: Final = 50
_COUNTER_NAME: Final = re.compile(r"[a-z][a-z0-9_]{0,63}")
MAX_WRITES: Final = 10_000
MAX_EVENTS: Final = 100
MAX_EVENT_BYTES: Final = 16 * 1024
MAX_RUN_STARTS: Final = 1_000


REPEATED_DEPENDENCY: Final = (
    "A dependency is listed twice, but would give only one result. Items with the same key are one item. "
    "List each once."
)


class Function(Generic[ArgsT, ResultT]):
    """The declaration of a function that runs in the queue worker: its name, argument type and result type.

    A handler runs in a separate process and invokes the function with `HandlerContext.call`.

    Args:
        name: The name under which the worker has registered it.
        args: The type of its one argument.
        result: The type of its return value.
    """

    def __init__(self, name: str, args: type[ArgsT], result: type[ResultT]) -> None:
        self.name = name
        self.args = Codec[ArgsT](args)
        self.result = Codec[ResultT](result)


class Writer(Generic[ArgsT]):
    """The name and argument type of a database write that a handler can ask its queue worker to make.

    The worker must have registered the `name`. `args` is the type. See `HandlerContext.commit`.
    """

    def __init__(self, name: str, args: type[ArgsT]) -> None:
        self.name = name
        self.args = Codec[ArgsT](args)


class Statement(Writer[Sequence[Any]]):
    """A SQL statement with parameters ($1, $2, …) that a handler can pass to `HandlerContext.commit`.

    `sql` is its text. Create each statement at module level. The worker refuses statements that are created
    after import, so
    that a work item's payload cannot inject SQL.
    """

    declared: ClassVar[set[str]] = set()

    def __init__(self, sql: str) -> None:
        self.name = sql
        self.args = Codec(Any)
        self.declared.add(sql)


@dataclass(frozen=True, slots=True, kw_only=True)
class FollowUpOptions:
    """Optional settings of a follow-up."""

    label: str | None = None
    """A label for the item's subject, by which items can be listed."""
    key: str | None = None
    """Idempotency key. Enqueuing the same key and body again in the workspace returns the existing item."""
    release_key: ReleaseKey = False
    """When an earlier item gives up `key`: once it has been claimed (True), once it has ended, or never.

    With True, every call is followed by a run, and a new item waits until the earlier one has ended.
    """
    debounce: timedelta | None = None
    """Like `release_key=True`, but each call replaces the waiting item's payload and restarts this delay."""
    queue: str | None = None
    """Defaults to the kind's queue."""
    priority: int | None = None
    """Defaults to the kind's priority."""
    delay: timedelta = timedelta(0)
    """Minimum time between enqueuing the item and running it."""


@dataclass(frozen=True, slots=True)
class FollowUp:
    """A new work item that a handler has requested. It is enqueued when the handler's own item completes.

    Pass it in another follow-up's `after`. It has the item's `kind`, its `payload` as JSON text, its
    `options`, and the `traceparent` of the attempt that requested it.
    """

    index: int
    """Position among the parent's follow-ups. Dependencies have lower indexes, which rules out cycles."""
    kind: WorkKind[Payload]
    payload: str  # JSON
    after: tuple["FollowUp | UUID", ...]
    options: FollowUpOptions
    traceparent: str | None = field(default_factory=current_traceparent)


class RunStart(BaseModel, frozen=True):
    """What a follow-up gives the run of a workflow. The fields are those of `POST /v1/runs`."""

    input: dict[str, Any]
    input_snapshot: str | None = None
    is_input_validated: bool = False
    scope: dict[str, Any] = {}
    origin: str = ""
    """What has asked for the run. Its idempotency keys derive from this, so that they survive a restore."""


def describe_other_call(key: str) -> str:
    return f"The idempotency key {key!r} already belongs to a different work item. Use a new key."


def encode_event(name: str, data: Fields) -> str:
    """Return an event's data as JSON. Raise `InvalidInput` (`work.event`) if the event is not valid."""
    if not re.fullmatch(EVENT_NAME, name):
        raise InvalidInput(
            f"The event name {name!r:.80} must start with a lower-case letter and have at most 64 "
            "characters. Use only lower-case letters, digits, underscores and dots.",
            code="work.event",
        )
    data = read_iterators(data, "event")
    values = dump_fields(data, "event")
    if isinstance(data, Mapping):
        require_unchanged(_write_standard_forms(data), values, "event")
    return to_json(values, "event", MAX_EVENT_BYTES)


def _write_standard_forms(value: object) -> object:
    """Convert those parts of an event's `dict` that a subscriber's model reads back from JSON unchanged."""
    if isinstance(value, Mapping):
        return {key: _write_standard_forms(each) for key, each in value.items()}
    if isinstance(value, list):
        return [_write_standard_forms(each) for each in value]
    if isinstance(value, Decimal | date | time | timedelta | UUID | Enum | BaseModel) or is_dataclass(value):
        return dump_undeclared(value, "event")
    return value


@dataclass(slots=True)
class AttemptEffects:
    """A buffer for the usage counters, new work items, database writes and events of one handler run.

    The arguments of database writes and the data of events are held as JSON text.
    """

    writes: list[tuple[str, str]] = field(default_factory=list)
    events: list[tuple[str, str]] = field(default_factory=list)
    run_starts: list[tuple[str, str]] = field(default_factory=list)
    """The workflows to start, each with the JSON of its `RunStart`."""
    _equal_starts: Counter[str] = field(default_factory=Counter)
    _write_bytes: int = 0
    _usage: dict[str, float] = field(default_factory=dict)
    _follow_ups: list[FollowUp] = field(default_factory=list)
    _bytes: int = 0

    @property
    def usage(self) -> Mapping[str, float]:
        return MappingProxyType(self._usage)

    @property
    def follow_ups(self) -> Sequence[FollowUp]:
        return tuple(self._follow_ups)

    def use(self, **amounts: float) -> None:
        """Add to the usage counters. If any amount is invalid, none is added.

        Raises:
            InvalidInput: A name is malformed, or an amount is negative or too large (`work.usage`).
        """
        errors = {
            name[:80]: error
            for name, amount in amounts.items()
            if (error := self._amount_error(name, amount))
        }
        if len(self._usage.keys() | amounts.keys()) > MAX_USAGE_COUNTERS:
            errors[""] = f"An attempt can report at most {MAX_USAGE_COUNTERS} usage counters."
        if errors:
            raise InvalidInput(
                "The usage counters that the task reported are not valid. Correct the listed fields.",
                code="work.usage",
                fields=errors,
            )
        for name, amount in amounts.items():
            self._usage[name] = self._usage.get(name, 0) + amount

    def follow_up(
        self,
        kind: WorkKind[Payload],
        payload: Payload,
        after: Sequence[FollowUp | UUID],
        options: FollowUpOptions,
    ) -> FollowUp:
        """Validate a work item that the handler enqueues, and buffer it until the attempt succeeds.

        Raises:
            InvalidInput: The payload (`work.payload`) or an option (`work.follow_up`) is not valid.
        """
        text = to_json(kind.dump(payload), "payload")
        check_task_size(text, "payload")
        size = len(text.encode())
        if errors := self._follow_up_errors(size, after, options):
            raise InvalidInput(
                f"The follow-up work item of kind {kind.name} is not valid. Correct the listed fields.",
                code="work.follow_up",
                fields=errors,
            )
        follow_up = FollowUp(len(self._follow_ups), kind, text, tuple(after), options)
        self._follow_ups.append(follow_up)
        self._bytes += size
        return follow_up

    def commit(self, writer: Writer[ArgsT], args: ArgsT) -> None:
        """Buffer a database write, which is made only if the handler succeeds.

        Raises:
            InvalidInput: The arguments have the wrong form, or the writes exceed a limit (`work.write`).
        """
        if isinstance(writer, Statement) and not isinstance(args, list | tuple):
            detail = f"Pass a statement's arguments as a list or tuple, not a {type(args).__name__}."
            raise InvalidInput(detail, code="work.write")
        text = writer.args.encode(args)
        require_unmasked(args, text, "write")
        size = self._write_bytes + len(writer.name) + len(text.encode())
        if len(self.writes) >= MAX_WRITES or size > MAX_TRANSFER_BYTES:
            detail = f"An attempt can commit at most {MAX_WRITES} writes and {MAX_TRANSFER_BYTES} bytes."
            detail += " Spread the writes over several follow-ups."
            raise InvalidInput(detail, code="work.write")
        self._write_bytes = size
        self.writes.append((writer.name, text))

    def emit(self, name: str, data: Fields) -> None:
        """Buffer an event, which is published only if the handler succeeds.

        Raises `InvalidInput` (`work.event`) if the event is invalid, exceeds a limit or would arrive changed.
        """
        if len(self.events) >= MAX_EVENTS:
            detail = (
                f"A task can emit at most {MAX_EVENTS} events in one attempt. Emit one event with a list, or "
                "emit from a step with `for_each`, in which each element has its own limit."
            )
            raise InvalidInput(detail, code="work.event")
        self.events.append((name, encode_event(name, data)))

    def start_run(self, workflow: str, start: RunStart) -> None:
        """Buffer the start of a run. Raises `InvalidInput` (`work.follow_up`) if that exceeds a limit."""
        if start.origin:  # A repeated attempt may ask for its runs in another order.
            identity = f"{workflow}/{hashlib.blake2s(start.model_dump_json().encode()).hexdigest()}"
            self._equal_starts[identity] += 1
            start = start.model_copy(update={"origin": f"{identity}/{self._equal_starts[identity]}"})
        text = start.model_dump_json(exclude_defaults=True)
        size = sum(len(each) for _, each in self.run_starts) + len(text.encode())
        if len(self.run_starts) >= MAX_RUN_STARTS or size > MAX_RUN_REQUEST_BYTES:
            detail = (
                f"An attempt can start at most {MAX_RUN_STARTS} workflows, whose inputs must fit in "
                f"{MAX_RUN_REQUEST_BYTES:,} bytes together. To start more, use child workflows."
            )
            raise InvalidInput(detail, code="work.follow_up")
        self.run_starts.append((workflow, text))

    def _follow_up_errors(
        self, size: int, after: Sequence[FollowUp | UUID], options: FollowUpOptions
    ) -> dict[str, str]:
        errors = _option_errors(options)
        if len(self._follow_ups) >= MAX_FOLLOW_UPS:
            errors[""] = f"An item can have at most {MAX_FOLLOW_UPS} follow-ups. Let those enqueue the rest."
        if self._bytes + size > MAX_FOLLOW_UP_BYTES:
            errors["payload"] = f"All follow-up payloads must fit in {MAX_FOLLOW_UP_BYTES} bytes. Pass IDs."
        if len(after) > MAX_DEPENDENCIES:
            errors["after"] = f"An item can have at most {MAX_DEPENDENCIES} dependencies, not {len(after)}."
        elif not all(isinstance(dep, UUID) or self._contains(dep) for dep in after):
            errors["after"] = "Dependencies must be item ids or earlier follow-ups of the same attempt."
        elif len({dep if isinstance(dep, UUID) else dep.options.key or dep for dep in after}) < len(after):
            errors["after"] = REPEATED_DEPENDENCY
        return errors

    def _amount_error(self, name: str, amount: float) -> str:
        if not _COUNTER_NAME.fullmatch(name):
            return "Use up to 64 characters from a-z, 0-9 and _, starting with a letter."
        is_number = isinstance(amount, int | float) and not isinstance(amount, bool)
        if not is_number or not 0 <= amount <= MAX_AMOUNT or self._usage.get(name, 0) + amount > MAX_AMOUNT:
            return f"The amount and its total must be numbers from 0 to {MAX_AMOUNT:g}."
        return ""

    def _contains(self, other: object) -> bool:
        return (
            isinstance(other, FollowUp)
            and other.index < len(self._follow_ups)
            and self._follow_ups[other.index] is other
        )


def _option_errors(options: FollowUpOptions) -> dict[str, str]:
    errors = {}
    for name, text in (("key", options.key), ("label", options.label)):
        if text is not None and not (1 <= len(text) <= MAX_KEY_LENGTH and text.isprintable()):
            errors[name] = f"The {name} must have 1 to {MAX_KEY_LENGTH} printable characters."
    if options.queue is not None and not re.fullmatch(QUEUE_NAME, options.queue):
        errors["queue"] = f"The queue {options.queue!r:.80} must match {QUEUE_NAME}."
    if options.priority is not None and options.priority not in PRIORITIES:
        errors["priority"] = f"The priority must be from {PRIORITIES[0]} to {PRIORITIES[-1]}."
    for name, delay in (("delay", options.delay), ("debounce", options.debounce)):
        if delay is not None and not timedelta(0) <= delay <= MAX_START_DELAY:
            errors[name] = f"The {name} must be from 0 to {MAX_START_DELAY.days} days, not {delay}."
    release_key: object = options.release_key  # The caller's code may be untyped.
    if release_key not in (False, True, "end"):
        errors["release_key"] = f"Use True, False or 'end', not {release_key!r:.80}."
    return errors
