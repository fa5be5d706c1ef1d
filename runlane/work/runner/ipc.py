"""What a worker and its children say to each other: JSON, each piece after its length in four bytes.

To a child: `{"run": order}`, `{"stop": true}`, `{"held": bool}`. From it: `runlane.work.runner.ipc`.

What a child tells of progress, errors and follow-ups, made of whatever a handler has said.

What a child says to its worker. A handler may write anything to the same pipe, so nothing else is taken.

`Ready` once, then for each order any number of `Told` and `Extend`, and at last `Done` or `Broke`.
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

from runlane.work.effects import MAX_AFTER, MAX_AMOUNT, MAX_FOLLOW_UPS, MAX_KEY, MAX_WAIT, FollowUp
from runlane.work.failures import MAX_ASKED_DELAY, Permanent, Verdict, classify
from runlane.work.kinds import PRIORITIES, Lane

HEAD: Final = struct.Struct(">I")

MAX_FRAME: Final = 64 * 1024 * 1024
"""Bytes of one piece: eight times the payloads of all follow-ups, which are escaped in it."""


@dataclass(frozen=True, slots=True)
class Order:
    """One attempt at an item. `payload`: JSON."""

    id: UUID
    workspace_id: UUID
    kind: str
    payload: str
    attempt: int

    def message(self) -> dict[str, object]:
        """As it is told to a child."""
        return {
            "id": str(self.id),
            "workspace_id": str(self.workspace_id),
            "kind": self.kind,
            "payload": self.payload,
            "attempt": self.attempt,
        }


def read_order(message: Mapping[str, Any]) -> Order:
    """The order that a message tells of."""
    ids = UUID(message["id"]), UUID(message["workspace_id"])
    return Order(*ids, message["kind"], message["payload"], message["attempt"])


def encode(message: Mapping[str, object]) -> bytes:
    """A message to a child as it is written."""
    return frame(json.dumps(message, separators=(",", ":")).encode())


def frame(body: bytes) -> bytes:
    """A piece after its length."""
    return HEAD.pack(len(body)) + body


class Frames:
    """Puts pieces together again, however they were cut on their way."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[bytes]:
        """What is complete with this, in order.

        Raises:
            ValueError: a piece is longer than any that a child has to say.
        """
        self._buffer += data
        whole = []
        while len(self._buffer) >= HEAD.size:
            (size,) = HEAD.unpack_from(self._buffer)
            if size > MAX_FRAME:
                raise ValueError("too long")
            end = HEAD.size + size
            if len(self._buffer) < end:
                break
            whole.append(bytes(self._buffer[HEAD.size : end]))
            del self._buffer[:end]
        return whole


MAX_NOTE: Final = 500
"""Characters of a note about progress."""

MAX_COUNT: Final = 2**53
"""Most of anything that progress is told of: what every reader of JSON can count."""

MAX_EXTENSION_S: Final = 3600.0
"""Longest time that an item may stay with a worker that is gone, as with the lease of a kind."""

MAX_MESSAGE: Final = 20_000
"""Characters of an error's message. Fewer are kept, but only once credentials are masked in it."""

MAX_PLACES: Final = 20
"""Lines of code of an error: the innermost ones."""

MAX_PLACE: Final = 300
MAX_CODE: Final = 100

Text = Annotated[str, Field(max_length=MAX_KEY)]
Place = Annotated[str, Field(max_length=MAX_PLACE)]
Ordinal = Annotated[int, Field(ge=0, lt=MAX_FOLLOW_UPS)]
Count = Annotated[int, Field(ge=0, le=MAX_COUNT)]
Usage = dict[str, Annotated[int | float, Field(ge=0, le=MAX_AMOUNT)]]


class _Word(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)


class Ready(_Word):
    """All packages are imported."""

    say: Literal["ready"] = "ready"


class Told(_Word):
    """How far the handler is."""

    say: Literal["told"] = "told"
    note: Annotated[str, Field(max_length=MAX_NOTE)]
    done: Count | None = None
    total: Count | None = None


class Extend(_Word):
    """The item is to be held for at least so long."""

    say: Literal["extend"] = "extend"
    duration_s: Annotated[float, Field(ge=0, le=MAX_EXTENSION_S)]


class Following(_Word):
    """An item that is to follow. `after`: ids, and places among those that follow the same one."""

    kind: str
    lane: Lane
    priority: Annotated[int, Field(ge=PRIORITIES[0], le=PRIORITIES[-1])]
    payload: str
    key: Text | None
    source: Text | None
    delay_s: Annotated[float, Field(ge=0, le=MAX_WAIT.total_seconds())]
    after: Annotated[tuple[UUID | Ordinal, ...], Field(max_length=MAX_AFTER)]


class Done(_Word):
    """The handler returned."""

    say: Literal["done"] = "done"
    usage: Usage
    follow_ups: Annotated[tuple[Following, ...], Field(max_length=MAX_FOLLOW_UPS)] = ()


class Broke(_Word):
    """The handler raised. `places`: where; `delay_s`: least time until the next attempt."""

    say: Literal["broke"] = "broke"
    usage: Usage
    message: Annotated[str, Field(max_length=MAX_MESSAGE)]
    places: Annotated[tuple[Place, ...], Field(max_length=MAX_PLACES)] = ()
    code: Annotated[str, Field(max_length=MAX_CODE)]
    is_transient: bool
    delay_s: Annotated[float, Field(ge=0, le=MAX_ASKED_DELAY.total_seconds())] = 0.0


Word = Ready | Told | Extend | Done | Broke

_WORDS: Final[TypeAdapter[Word]] = TypeAdapter(Annotated[Word, Field(discriminator="say")])


def read_word(body: bytes) -> Word:
    """The word that a frame holds.

    Raises:
        ValueError: it is none.
    """
    return _WORDS.validate_json(body)


_MAX_MEMBERS: Final = 10


def tell_progress(note: object, done: object, total: object) -> Told:
    """How far a handler is. What is no count is left out: telling people is no reason to fail."""
    return Told(note=_storable(str(note)[:MAX_NOTE]), done=_count(done), total=_count(total))


def tell_follow_up(each: FollowUp) -> Following:
    """An item that is to follow, as `Effects` has let it pass."""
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
    """What is kept of an error: its type and message, and where it was raised; no values of variables."""
    verdict = _judge(error)
    return Broke(
        usage=dict(usage),
        message=_whole_words(_storable(_describe(error))),
        places=tuple(_place(frame, line) for frame, line in traceback.walk_tb(error.__traceback__))[
            -MAX_PLACES:
        ],
        code=_storable(str(verdict.code))[:MAX_CODE],
        is_transient=bool(verdict.is_transient),
        delay_s=verdict.delay.total_seconds(),
    )


def _judge(error: BaseException) -> Verdict:
    try:
        return classify(error)
    except Exception:  # noqa: BLE001  # code of others: of such an error nothing is known
        return Verdict(is_transient=False, code=Permanent.default_code, delay=timedelta(0))


def _describe(error: BaseException) -> str:
    """As a traceback ends; of a group, its members as well."""
    lines = traceback.format_exception_only(error)
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions[:_MAX_MEMBERS]:
            lines += ["- ", *traceback.format_exception_only(member)]
    return "".join(lines).strip()


def _whole_words(text: str) -> str:
    """The text, cut between words: half of a credential is not recognised as one."""
    return text if len(text) <= MAX_MESSAGE else text[:MAX_MESSAGE].rpartition(" ")[0]


def _place(frame: FrameType, line: int) -> str:
    """A line of code: its file within the package that it is of, wherever that is installed."""
    code = frame.f_code
    path = PurePath(code.co_filename)
    depth = str(frame.f_globals.get("__name__")).count(".") + 1 + (path.name == "__init__.py")
    return _storable(f"{'/'.join(path.parts[-depth:])}:{line} in {code.co_name}"[:MAX_PLACE])


def _count(value: object) -> int | None:
    return value if type(value) is int and 0 <= value <= MAX_COUNT else None


def _storable(text: str) -> str:
    """Half a surrogate is no character, and nothing that is written could hold it."""
    return text.encode(errors="replace").decode()
