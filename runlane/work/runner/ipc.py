"""The protocol between a queue worker and its handler processes: JSON frames with a four-byte length prefix.

The worker sends `{"run": request}`, `{"stop": true}` and `{"held": bool}`. The child sends `ReadyMessage`
once. For each request it then sends any number of `ProgressMessage` and `ExtendMessage`, followed by
`SuccessMessage` or `FailureMessage`. A handler can write anything to the pipe, so the child's messages are
strictly validated.
"""

import json
import struct
import traceback
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from pathlib import PurePath
from types import FrameType
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from pydantic import BaseModel, ConfigDict, Field, TypeAdapter

from runlane.core.validation import StrictModel
from runlane.work.effects import MAX_AFTER, MAX_AMOUNT, MAX_FOLLOW_UPS, MAX_KEY, MAX_WAIT, FollowUp
from runlane.work.failures import Permanent, Verdict, classify
from runlane.work.retry_backoff import MAX_ASKED_DELAY
from runlane.work.kinds import PRIORITIES, Lane

HEAD: Final = struct.Struct(">I")
MAX_FRAME: Final = 64 * 1024 * 1024  # Eight times the follow-up payload limit, to allow for escaping.
MAX_NOTE: Final = 500
MAX_COUNT: Final = 2**53  # The largest integer that every JSON parser reads exactly.
MAX_EXTENSION_S: Final = 3600.0  # The same as the longest lease of a kind.
MAX_MESSAGE: Final = 20_000  # Truncated further after credentials are masked.
MAX_PLACES: Final = 20  # The innermost frames are kept.
MAX_PLACE: Final = 300
MAX_CODE: Final = 100
_MAX_MEMBERS: Final = 10


class Order(BaseModel):
    """A request to run one attempt. `payload` is JSON text."""

    id: UUID
    workspace_id: UUID
    kind: str
    payload: str
    attempt: int


def encode(message: Mapping[str, object]) -> bytes:
    """Serialize and frame a message for a child."""
    return frame(json.dumps(message, separators=(",", ":")).encode())


def frame(body: bytes) -> bytes:
    """Prefix a message with its length."""
    return HEAD.pack(len(body)) + body


class Frames:
    """A decoder that reassembles frames from a byte stream."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[bytes]:
        """Buffer `data` and return the frames that are now complete.

        Raises:
            ValueError: A frame exceeds `MAX_FRAME_BYTES`.
        """
        self._buffer += data
        whole = []
        while len(self._buffer) >= HEAD.size:
            (size,) = HEAD.unpack_from(self._buffer)
            if size > MAX_FRAME:
                raise ValueError(f"A frame of {size} bytes exceeds the limit of {MAX_FRAME}.")
            end = HEAD.size + size
            if len(self._buffer) < end:
                break
            whole.append(bytes(self._buffer[HEAD.size : end]))
            del self._buffer[:end]
        return whole


Text = Annotated[str, Field(max_length=MAX_KEY)]
Place = Annotated[str, Field(max_length=MAX_PLACE)]
Ordinal = Annotated[int, Field(ge=0, lt=MAX_FOLLOW_UPS)]
Count = Annotated[int, Field(ge=0, le=MAX_COUNT)]
Usage = dict[str, Annotated[int | float, Field(ge=0, le=MAX_AMOUNT)]]


class Ready(StrictModel):
    """The child has imported all handler packages."""

    type: Literal["ready"] = "ready"


class Told(StrictModel):
    """A handler's progress report."""

    type: Literal["progress"] = "progress"
    note: Annotated[str, Field(max_length=MAX_NOTE)]
    done: Count | None = None
    total: Count | None = None


class Extend(StrictModel):
    """A request to extend the lease."""

    type: Literal["extend"] = "extend"
    duration_s: Annotated[float, Field(ge=0, le=MAX_EXTENSION_S)]


class Following(StrictModel):
    """A follow-up item. `after` contains item ids and indexes of its sibling follow-ups."""

    kind: str
    lane: Lane
    priority: Annotated[int, Field(ge=PRIORITIES[0], le=PRIORITIES[-1])]
    payload: str
    key: Text | None
    source: Text | None
    delay_s: Annotated[float, Field(ge=0, le=MAX_WAIT.total_seconds())]
    after: Annotated[tuple[UUID | Ordinal, ...], Field(max_length=MAX_AFTER)]


class Done(StrictModel):
    """The handler returned."""

    type: Literal["success"] = "success"
    usage: Usage
    follow_ups: Annotated[tuple[Following, ...], Field(max_length=MAX_FOLLOW_UPS)] = ()


class Broke(StrictModel):
    """The handler raised an exception. `delay_s` is the minimum time until the next attempt."""

    type: Literal["failure"] = "failure"
    usage: Usage
    message: Annotated[str, Field(max_length=MAX_MESSAGE)]
    places: Annotated[tuple[Place, ...], Field(max_length=MAX_PLACES)] = ()
    code: Annotated[str, Field(max_length=MAX_CODE)]
    is_transient: bool
    delay_s: Annotated[float, Field(ge=0, le=MAX_ASKED_DELAY.total_seconds())] = 0.0


Word = Ready | Told | Extend | Done | Broke

_WORDS: Final[TypeAdapter[Word]] = TypeAdapter(Annotated[Word, Field(discriminator="type")])


def read_word(body: bytes) -> Word:
    """Parse a child's frame, or raise `ValueError` if it is not a valid message."""
    return _WORDS.validate_json(body)


def tell_progress(note: object, done: object, total: object) -> Told:
    """Build a progress report. Invalid counts are omitted so that reporting cannot fail the handler."""
    return Told(note=_storable(str(note)[:MAX_NOTE]), done=_count(done), total=_count(total))


def tell_follow_up(each: FollowUp) -> Following:
    """Convert a validated follow-up to its wire format."""
    kind, options = each.work.kind, each.options
    return Following(
        kind=kind.name,
        lane=kind.lane,
        priority=kind.priority if options.priority is None else options.priority,
        payload=each.work.payload,
        key=options.key,
        source=options.source,
        delay_s=options.delay.total_seconds(),
        after=tuple(dep.place if isinstance(dep, FollowUp) else dep for dep in each.after),
    )


def tell_of_error(error: BaseException, usage: Mapping[str, float]) -> Broke:
    """Describe an exception by its type, message and traceback, without the values of variables."""
    verdict = _judge(error)
    lines = tuple(_place(frame, line) for frame, line in traceback.walk_tb(error.__traceback__))
    return Broke(
        usage=dict(usage),
        message=_whole_words(_storable(_describe(error))),
        places=lines[-MAX_PLACES:],
        code=_storable(str(verdict.code))[:MAX_CODE],
        is_transient=bool(verdict.is_transient),
        delay_s=verdict.delay.total_seconds(),
    )


def _judge(error: BaseException) -> Verdict:
    try:
        return classify(error)
    except Exception:  # noqa: BLE001  # Inspecting a third-party exception can itself raise.
        return Verdict(is_transient=False, code=Permanent.default_code, delay=timedelta(0))


def _describe(error: BaseException) -> str:
    """Format an exception's type and message, including the members of a group."""
    lines = traceback.format_exception_only(error)
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions[:_MAX_MEMBERS]:
            lines += ["- ", *traceback.format_exception_only(member)]
    return "".join(lines).strip()


def _whole_words(text: str) -> str:
    """Truncate between words, because a partial credential would escape masking."""
    return text if len(text) <= MAX_MESSAGE else text[:MAX_MESSAGE].rpartition(" ")[0]


def _place(frame: FrameType, line: int) -> str:
    """Format a traceback entry with a path relative to its top-level package."""
    code = frame.f_code
    path = PurePath(code.co_filename)
    depth = str(frame.f_globals.get("__name__")).count(".") + 1 + (path.name == "__init__.py")
    return _storable(f"{'/'.join(path.parts[-depth:])}:{line} in {code.co_name}"[:MAX_PLACE])


def _count(value: object) -> int | None:
    return value if type(value) is int and 0 <= value <= MAX_COUNT else None


def _storable(text: str) -> str:
    """Replace lone surrogates, which cannot be encoded as UTF-8."""
    return text.encode(errors="replace").decode()
