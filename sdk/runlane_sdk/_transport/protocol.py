"""The protocol between a queue worker and its handler processes: JSON frames with a four-byte length prefix.

The handler process first sends `ReadyMessage`, or `FailureMessage` if it cannot import its handlers. The
worker then sends `{"run": [request, …]}`, `{"stop": item id}` and `{"reply": id, "value" or "error": …}`.
`{"run": []}` asks the process to run its stop hooks and exit.

The handler process runs a batch of requests one after another. For each request it sends any number of
`AttemptMessage`, followed by `SuccessMessage` or `FailureMessage`. A handler can write anything to the pipe,
so the worker validates these messages strictly.

The worker can take back (recall) requests that have not started, even while a handler is blocking. For this,
it writes one byte, called a ticket, to a separate pipe for each request of a batch except the first. Before
the handler process reports a result, it reads the ticket for the next request. If no ticket is left, it drops
the rest of the batch. To recall requests, the worker reads their tickets itself. Only one process can read
each byte, so a request is never both started and recalled.

A *shared process* runs many attempts at once. The worker sends it one request at a time, with a `seat`: a
number that no other running attempt of that process has. Every frame after `ReadyMessage` begins with
`SEAT_PREFIX`. A shared process has no tickets, and shows what it is doing in an `ActivityBoard` instead.
"""

import os
import struct
import traceback
from datetime import datetime, timedelta
from functools import cache
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from pydantic import BaseModel, Field, TypeAdapter

from runlane_sdk._engine.arguments import ResultRef
from runlane_sdk._tracing import TRACEPARENT
from runlane_sdk._transport.failures import MAX_REQUESTED_DELAY, FailureClassification, classify
from runlane_sdk._transport.tracebacks import MAX_TRACEBACK_LENGTH, format_traceback, omit_middle, truncate
from runlane_sdk._values.codec import MAX_VALUE_BYTES
from runlane_sdk._values.json_limits import MAX_RUN_REQUEST_BYTES
from runlane_sdk._values.snapshots import MAX_SNAPSHOT_BYTES
from runlane_sdk._values.untyped import MAX_WRAPPED_BYTES
from runlane_sdk.effects import (
    MAX_AMOUNT,
    MAX_DEPENDENCIES,
    MAX_EVENT_BYTES,
    MAX_EVENTS,
    MAX_FOLLOW_UPS,
    MAX_KEY_LENGTH,
    MAX_RUN_STARTS,
    MAX_START_DELAY,
    MAX_USAGE_COUNTERS,
    MAX_WRITES,
    AttemptEffects,
    FollowUp,
    ReleaseKey,
)
from runlane_sdk.errors import PermanentError, TransientError, is_skip
from runlane_sdk.event_filter import EVENT_NAME
from runlane_sdk.kinds import MAX_FUNCTION_LENGTH, PRIORITIES, QUEUE_NAME, KindSpec, Payload
from runlane_sdk.snoozes import SnoozeLimitReached, find_snooze

PROTOCOL_VERSION: Final = 11
UNREADABLE: Final = "work.unreadable"  # The failure code for an item that other code may be able to run.
WRONG_ARGUMENTS: Final = "step.arguments"  # The failure code for arguments that the right code cannot read.
LOG_PREFIX: Final = "\x1e"  # Marks a `LogRecord` among the lines of the child's output.
LENGTH_PREFIX: Final = struct.Struct(">I")
SEAT_PREFIX: Final = struct.Struct(">H?")  # The seat, and whether the rest is its output or a message.
MAX_SEATS: Final = 10_000
MAX_FRAME_BYTES: Final = (
    256 * 1024 * 1024
)  # JSON text within a message is escaped again, which can double it.
MAX_NOTE_LENGTH: Final = 500
MAX_COUNT: Final = 2**53  # The largest integer that every JSON parser reads exactly.
MAX_EXTENSION_S: Final = 3600.0  # The same as the longest lease of a kind.
MAX_MESSAGE_LENGTH: Final = 20_000  # Truncated further after credentials are masked.
MAX_CODE_LENGTH: Final = 100
_MAX_GROUP_MEMBERS: Final = 10


class AttemptRequest(BaseModel):
    """A request to run one attempt. `payload` is JSON text."""

    id: UUID
    workspace_id: UUID
    kind: str
    payload: str
    attempt: int
    timeout_s: float = 0
    scheduled_at: datetime | None = None
    traceparent: str | None = None
    is_step: bool = False
    """Whether it belongs to a run, so that its arguments and its result can be large values."""
    has_typed_element: bool = False
    """Whether the payload has a fan-out's element, with types that its JSON lacks."""
    signature: str | None = None
    """The `Task.signature` that a workflow's step had when its run began."""
    needs_adaptation: bool = False
    """Whether the step belongs to another release than the worker, or its run holds values of one."""
    results: dict[str, ResultRef] = {}
    """By parameter, the results of other steps to add to the payload."""


def build_attempt_mark(process_id: str) -> bytes:
    """Return the bytes that a handler process prints between the attempts of a batch.

    The id is random, so that a printed payload cannot move output into another workspace's item.
    """
    return f"\x1e\x1d{process_id}\n".encode()


def frame(body: bytes) -> bytes:
    """Build a frame: the length of the message `body`, followed by the message."""
    return LENGTH_PREFIX.pack(len(body)) + body


class FrameDecoder:
    """A decoder that reassembles frames from a byte stream."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[bytes]:
        """Buffer `data` and return the frames that are now complete.

        Raises:
            ValueError: A frame exceeds `MAX_FRAME_BYTES`.
        """
        self._buffer += data
        frames = []
        while len(self._buffer) >= LENGTH_PREFIX.size:
            (size,) = LENGTH_PREFIX.unpack_from(self._buffer)
            if size > MAX_FRAME_BYTES:
                raise ValueError(
                    f"A message of {size} bytes between the queue worker and a handler process exceeds the "
                    f"limit of {MAX_FRAME_BYTES}."
                )
            end = LENGTH_PREFIX.size + size
            if len(self._buffer) < end:
                break
            frames.append(bytes(self._buffer[LENGTH_PREFIX.size : end]))
            del self._buffer[:end]
        return frames


Text = Annotated[str, Field(max_length=MAX_KEY_LENGTH)]
JsonText = Annotated[str, Field(max_length=MAX_WRAPPED_BYTES)]
Ordinal = Annotated[int, Field(ge=0, lt=MAX_FOLLOW_UPS)]
Count = Annotated[int, Field(ge=0, le=MAX_COUNT)]
Delay = Annotated[float, Field(ge=0, le=MAX_START_DELAY.total_seconds())]
Usage = dict[str, Annotated[int | float, Field(ge=0, le=MAX_AMOUNT)]]


class WorkflowSpec(Payload):
    """A `Workflow` as its queue worker registers it."""

    definition: dict[str, Any]
    cron: str | None = None
    time_zone: str = "UTC"
    scope: dict[str, Any] = {}  # noqa: RUF012
    workspace: str | None = None
    refusals: list[str] = Field(default=[], exclude_if=lambda refusals: not refusals)
    """Why its steps would get wrong values or none. It then loads only if it is already deployed."""
    conversions: list[str] = Field(default=[], exclude_if=lambda sources: not sources)
    """The steps whose stored results it can convert, and `$input` if it can convert that."""
    digests: dict[str, str] = Field(default={}, exclude_if=lambda digests: not digests)
    """By step, what is equal only if pydantic validates all that the step reads alike."""


class TaskTypes(Payload):
    """The declared types of a task or a step's function, as JSON Schemas. Each is empty if not known."""

    signature: str = ""
    parameters: dict[str, Any] = {}  # noqa: RUF012
    first_parameter: str = ""
    result: dict[str, Any] = {}  # noqa: RUF012
    input: dict[str, Any] = {}  # noqa: RUF012
    """The input of a step's workflow. Unlike the definition's schema, it has the defaults of factories."""


class ProcessTraits(Payload):
    """What a worker must know to choose the processes for an application's functions."""

    async_kinds: frozenset[str] = frozenset()
    isolated_kinds: frozenset[str] = frozenset()
    process_wide_calls: dict[str, str] = Field(default_factory=dict)
    """By async kind, a call in its source that would affect the other attempts of a shared process."""
    fork_obstacle: str = ""
    """Why processes cannot be forked after the application's import. Empty if they can."""
    random_states: tuple[str, ...] = ()
    """Digests of the states in which the import left the random number generators."""


class ReadyMessage(Payload):
    """A handler process's message that it has imported its handlers and can accept work.

    `kinds` lists the kinds of work item that it handles. It is empty for Runlane's built-in handlers.
    """

    type: Literal["ready"] = "ready"
    kinds: tuple[KindSpec, ...] = ()
    workflows: tuple[WorkflowSpec, ...] = ()
    types: dict[str, TaskTypes] = Field(default_factory=dict)
    """By kind. Sent only when the worker loads the application."""
    traits: ProcessTraits | None = None
    """Likewise."""
    statements: frozenset[str] = frozenset()
    has_stop_hooks: bool = False
    retried_timeouts: frozenset[str] = frozenset()
    """The kinds whose `retry_on` names `TimeoutError`."""
    retried_failures: frozenset[str] = frozenset()
    """The kinds that have `max_attempts` without `retry_on`."""
    sources: tuple[str, ...] = ()
    """The folder of installed packages, and the paths of the packages and modules imported from elsewhere."""
    stranded: tuple[dict[str, Any], ...] = ()
    """If it was given runs to check, the steps that cannot read their values."""


class ProgressMessage(Payload):
    """A handler's progress report."""

    type: Literal["progress"] = "progress"
    note: Annotated[str, Field(max_length=MAX_NOTE_LENGTH)]
    done: Count | None = None
    total: Count | None = None


class UsageMessage(Payload):
    """A handler process's report of the running attempt's usage counters so far, such as tokens."""

    type: Literal["usage"] = "usage"
    usage: Annotated[Usage, Field(max_length=MAX_USAGE_COUNTERS)]


class ExtendMessage(Payload):
    """A handler's request to extend the lease on its work item."""

    type: Literal["extend"] = "extend"
    id: Count
    duration_s: Annotated[float, Field(ge=0, le=MAX_EXTENSION_S)]


class CallMessage(Payload):
    """A handler's request to run a function in the queue worker. The reply carries the same `id`."""

    type: Literal["call"] = "call"
    id: Count
    name: Text
    args: str


class WriteSpec(Payload):
    """A database write that a handler asks the queue worker to make.

    `name` is either a SQL statement or the name of a registered write function. `args` is JSON text.
    """

    name: str
    args: str


class RunStartSpec(Payload):
    """A run that a handler has asked for. `start` is the JSON of a `RunStart`."""

    workflow: Annotated[str, Field(min_length=1, max_length=100)]
    start: Annotated[str, Field(max_length=MAX_RUN_REQUEST_BYTES)]


class EventSpec(Payload):
    """A custom event that a handler emits: its name, and its data as JSON text."""

    name: Annotated[str, Field(pattern=EVENT_NAME)]
    data: Annotated[str, Field(max_length=MAX_EVENT_BYTES)]


class FollowUpSpec(Payload):
    """A follow-up: a work item that a handler asks the queue worker to enqueue.

    `after` lists its dependencies. Each is the id of an existing item, or the index of another follow-up from
    the same handler.
    """

    kind: str
    function: Annotated[str, Field(max_length=MAX_FUNCTION_LENGTH)] = ""
    priority: Annotated[int, Field(ge=PRIORITIES[0], le=PRIORITIES[-1])] | None  # None for the kind's.
    queue: Annotated[str, Field(pattern=QUEUE_NAME)] | None = None
    payload: JsonText
    key: Text | None
    release_key: ReleaseKey = False
    debounce_s: Delay | None = None
    label: Text | None
    delay_s: Delay
    after: Annotated[tuple[UUID | Ordinal, ...], Field(max_length=MAX_DEPENDENCIES)]
    traceparent: Annotated[str, Field(pattern=TRACEPARENT)] | None = None


MEMORY_GROWTH: Final = "memory growth"
"""The only reason to replace a process that does not say that an attempt has left something behind."""
CANCELLED_LEFTOVERS: Final = "cancelled leftovers"
"""A failed attempt's tasks or timers were cancelled and have ended. Other attempts may have needed them."""


class _ResultMessage(Payload):
    retire: Text = ""  # The reason why the process must be replaced, if any.
    seconds: Annotated[float, Field(ge=0, le=MAX_COUNT)] = 0.0  # The attempt's run time.

    @property
    def ends_batch(self) -> bool:
        """Whether the handler process skips the remaining work items of its batch after this result."""
        return bool(self.retire)


class SuccessMessage(_ResultMessage):
    """A message that reports that a handler returned without an error."""

    type: Literal["success"] = "success"
    follow_ups: Annotated[tuple[FollowUpSpec, ...], Field(max_length=MAX_FOLLOW_UPS)] = ()
    writes: Annotated[tuple[WriteSpec, ...], Field(max_length=MAX_WRITES)] = ()
    events: Annotated[tuple[EventSpec, ...], Field(max_length=MAX_EVENTS)] = ()
    run_starts: Annotated[tuple[RunStartSpec, ...], Field(max_length=MAX_RUN_STARTS)] = ()
    result: Annotated[str, Field(max_length=MAX_VALUE_BYTES + 2 * MAX_SNAPSHOT_BYTES)] = "null"
    """JSON text. That of a step can have a snapshot attached, whose quotes are escaped."""

    @property
    def ends_batch(self) -> bool:
        """Whether the handler process skips the remaining work items of its batch after this result.

        This is true if the process must be replaced. It is also true if the handler requested new items,
        database writes or events, because the worker may have to commit those first.
        """
        return bool(self.retire or self.follow_ups or self.writes or self.events or self.run_starts)


class FailureMessage(_ResultMessage):
    """A message that reports a handler's exception. `delay_s` is the minimum time until the next attempt."""

    type: Literal["failure"] = "failure"
    message: Annotated[str, Field(max_length=MAX_MESSAGE_LENGTH)]
    traceback: Annotated[tuple[str, ...], Field(max_length=MAX_TRACEBACK_LENGTH)] = ()
    """Its lines."""
    code: Annotated[str, Field(max_length=MAX_CODE_LENGTH)]
    error_type: Annotated[str, Field(max_length=MAX_CODE_LENGTH)] | None = None
    is_transient: bool
    could_be_retried: bool = False
    """Whether it is permanent only because `retry_on` does not name it."""
    is_skip: bool = False
    had_no_effect: bool = False
    delay_s: Annotated[float, Field(ge=0, le=MAX_REQUESTED_DELAY.total_seconds())] = 0.0
    snooze_limit_s: Annotated[float, Field(gt=0, le=MAX_REQUESTED_DELAY.total_seconds())] | None = None
    """Set if the exception is a `Snooze`."""


class BlockedMessage(Payload):
    """A shared process's report that an attempt has kept the event loop from running the others."""

    type: Literal["blocked"] = "blocked"
    seconds: Annotated[float, Field(ge=0, le=MAX_COUNT)]


class UnshareableMessage(Payload):
    """A shared process's report that it has refused a call which would have affected all its attempts."""

    type: Literal["unshareable"] = "unshareable"
    call: Text


class ActivityBoard:
    """A small file in which a shared process shows whose code it is running.

    The worker can read it even while the process is blocked, and after it has crashed. It is an array of
    floats: the fields below, two for each seat, the pulse's, and one for each thread ID, most of which are
    holes in the file. Both sides use it through the descriptor `fd`.
    """

    HOLDER, HELD_SINCE, BUSY_S, IS_CLOSED, _FIRST_SEAT = range(5)
    """`HOLDER` is the seat whose code is on the event loop, or `NO_SEAT`. `HELD_SINCE` is by
    `time.monotonic`, and 0 while the loop is idle. `BUSY_S` is the total time that the loop has been held."""
    NO_SEAT: Final = -1
    _FIELD: Final = struct.Struct("d")
    PULSE: Final = _FIRST_SEAT + 2 * MAX_SEATS
    """When a thread of the process, which wakes up every `PULSE_INTERVAL_S`, has last been able to run."""
    PID: Final = PULSE + 1
    PULSE_INTERVAL_S: Final = 0.1
    SIZE: Final = PULSE * _FIELD.size
    """Of the part that the process maps into its memory."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    @classmethod
    def has_started(cls, seat: int) -> int:
        """Return the field that says whether the hooks or the function of a seat may have been called.

        The process sets it and then reads `IS_CLOSED`, and the worker does the opposite. So at least one of
        them sees the other's write, and an attempt is never both started and recalled.
        """
        return cls._FIRST_SEAT + 2 * seat

    @classmethod
    def threads(cls, seat: int) -> int:
        """Return the field with the number of other threads that are running a seat's code."""
        return cls._FIRST_SEAT + 2 * seat + 1

    @classmethod
    def thread_owner(cls, thread_id: int) -> int:
        """Return the field that is one more than the seat for which a thread works, and otherwise 0."""
        return cls.PID + thread_id

    def read(self, field: int) -> float:
        data = os.pread(self._fd, self._FIELD.size, field * self._FIELD.size)
        return float(self._FIELD.unpack(data.ljust(self._FIELD.size, b"\0"))[0])

    def write(self, field: int, value: float) -> None:
        os.pwrite(self._fd, self._FIELD.pack(value), field * self._FIELD.size)


class LogRecord(Payload):
    """A message that a work item's handler logged with Python's `logging` module."""

    level: int
    logger: str
    message: str


AttemptMessage = ProgressMessage | UsageMessage | ExtendMessage | CallMessage
ChildMessage = (
    ReadyMessage | AttemptMessage | SuccessMessage | FailureMessage | BlockedMessage | UnshareableMessage
)


@cache
def _message_parser() -> TypeAdapter[ChildMessage]:
    return TypeAdapter(Annotated[ChildMessage, Field(discriminator="type")])


def parse_message(body: bytes) -> ChildMessage:
    """Parse a message from a handler process, or raise `ValueError` if it is not valid."""
    return _message_parser().validate_json(body)


def build_log_record(level: int, logger: str, message: str) -> LogRecord:
    return LogRecord(
        level=level, logger=_storable(logger), message=truncate(_storable(message), MAX_MESSAGE_LENGTH)
    )


def build_success(result: str, effects: AttemptEffects) -> SuccessMessage:
    """Build the message for a successful attempt. `result` is JSON text."""
    return SuccessMessage(
        result=result,
        follow_ups=tuple(map(build_follow_up, effects.follow_ups)),
        writes=tuple(WriteSpec(name=name, args=args) for name, args in effects.writes),
        events=tuple(EventSpec(name=name, data=data) for name, data in effects.events),
        run_starts=tuple(RunStartSpec(workflow=name, start=start) for name, start in effects.run_starts),
    )


def build_progress(note: object, done: object, total: object) -> ProgressMessage:
    """Build a handler's progress report. An invalid `done` or `total` is omitted and raises no error."""
    return ProgressMessage(
        note=_storable(str(note)[:MAX_NOTE_LENGTH]), done=_count(done), total=_count(total)
    )


def build_follow_up(follow_up: FollowUp) -> FollowUpSpec:
    """Convert a new work item that a handler requested to the form that is sent to the queue worker."""
    kind, options = follow_up.kind, follow_up.options
    return FollowUpSpec(
        kind=kind.name,
        function=kind.function,
        priority=kind.priority if options.priority is None else options.priority,
        queue=options.queue,
        payload=follow_up.payload,
        key=options.key,
        release_key=options.release_key,
        debounce_s=None if options.debounce is None else options.debounce.total_seconds(),
        label=options.label,
        delay_s=options.delay.total_seconds(),
        after=tuple(dep.index if isinstance(dep, FollowUp) else dep for dep in follow_up.after),
        traceparent=follow_up.traceparent,
    )


def build_failure(
    error: BaseException, retire: str = "", retry_on: tuple[type[Exception], ...] = ()
) -> FailureMessage:
    """Describe an exception by its type, message and traceback, without the values of variables."""
    classification = _classify_safely(error)
    if isinstance(error, retry_on) and not (classification.is_transient or isinstance(error, PermanentError)):
        classification = FailureClassification(is_transient=True, code=TransientError.default_code)
    snooze = find_snooze(error)
    return FailureMessage(
        retire=retire,
        message=omit_middle(_storable(_describe(error)), MAX_MESSAGE_LENGTH),
        traceback=tuple(_storable(format_traceback(error)).splitlines()),
        code=_storable(str(classification.code))[:MAX_CODE_LENGTH],
        error_type=type(error).__name__[:MAX_CODE_LENGTH],
        is_transient=bool(classification.is_transient),
        could_be_retried=isinstance(error, Exception)
        and not (classification.is_transient or isinstance(error, PermanentError)),
        is_skip=is_skip(error),
        had_no_effect=_denies_effect(error),
        delay_s=(snooze or classification).delay.total_seconds(),
        snooze_limit_s=snooze.limit.total_seconds() if snooze else None,
    )


def _denies_effect(error: BaseException) -> bool:
    """Return whether the task's own code raised `PermanentError`, or the task was not called.

    Runlane raises it too, as for a result that cannot be stored, without knowing what the task has done.
    """
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(error.__traceback__)]
    # A reply of the worker is raised by its future.
    is_own = bool(modules) and not modules[-1].startswith(("runlane_sdk.", "runlane.", "concurrent."))
    codes = (WRONG_ARGUMENTS, SnoozeLimitReached.default_code)
    return isinstance(error, PermanentError) and (is_own or error.code in codes)


def _classify_safely(error: BaseException) -> FailureClassification:
    try:
        return classify(error)
    except Exception:  # noqa: BLE001  # Inspecting a third-party exception can itself raise.
        return FailureClassification(is_transient=False, code=PermanentError.default_code, delay=timedelta(0))


def _describe(error: BaseException) -> str:
    """Format an exception's type and message, including the members of a group."""
    lines = traceback.format_exception_only(error)
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions[:_MAX_GROUP_MEMBERS]:
            lines += ["- ", *traceback.format_exception_only(member)]
    return "".join(lines).strip()


def _count(value: object) -> int | None:
    return value if type(value) is int and 0 <= value <= MAX_COUNT else None


def _storable(text: str) -> str:
    """Replace lone surrogates, which cannot be encoded as UTF-8."""
    return text.encode(errors="replace").decode()
