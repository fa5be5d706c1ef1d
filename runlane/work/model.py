"""Values of outside origin on their way into rows: bounded, and storable.

What goes into the work queue and what comes out of it.

What the attempts of an item have used, added up.

The rows of the work queue: every change of an item, set-based. The caller's transaction decides.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Final
from uuid import UUID

from runlane.core.errors import Invalid
from runlane.core.json_values import sanitize_json
from runlane.db.connection import Connection, Record, encode_json
from runlane.events import scrub_text
from runlane.work.states import WorkStatus

MAX_PROVENANCE_BYTES: Final = 16 * 1024
MAX_PROGRESS_BYTES: Final = 64 * 1024
MAX_ERROR_CHARS: Final = 4_000

_MAX_AMOUNTS: Final = 50
_MAX_AMOUNT_NAME: Final = 100
_MOST: Final = 1e15


def encode_provenance(value: Mapping[str, object]) -> str:
    """JSON text of where an item comes from.

    Raises:
        Invalid: `work.provenance`, it is too large.
    """
    text = encode_json(sanitize_json(dict(value)))
    if len(text.encode()) > MAX_PROVENANCE_BYTES:
        fault = f"has more than {MAX_PROVENANCE_BYTES} bytes"
        raise Invalid(f"provenance {fault}", code="work.provenance", fields={"provenance": fault})
    return text


def encode_progress(value: Mapping[str, object] | None) -> str | None:
    """JSON text of what a handler says of its progress; what is too large says nothing."""
    if value is None:
        return None
    text = encode_json(sanitize_json(dict(value)))
    return text if len(text.encode()) <= MAX_PROGRESS_BYTES else None


def clean_error(error: str) -> str:
    """The error as it is kept: what looks like a credential masked, cut, storable. Never empty."""
    text = sanitize_json(scrub_text(error)[:MAX_ERROR_CHARS])
    return str(text) or "no word"


def clean_usage(usage: Mapping[str, float]) -> dict[str, float]:
    """The amounts that are numbers and can be added up for a long time."""
    return {
        str(sanitize_json(str(name)))[:_MAX_AMOUNT_NAME]: amount
        for name, amount in list(usage.items())[:_MAX_AMOUNTS]
        if isinstance(amount, int | float) and abs(amount) < _MOST  # NaN is below nothing
    }


MAX_ITEMS: Final = 10_000
"""Items of one call."""


class AttemptOutcome(StrEnum):
    """How one claim of an item ended, as in `work_attempts.outcome`."""

    DONE = "done"
    LATE_DONE = "late_done"  # after its lease had been taken back, and nobody had the item yet
    FAILED = "failed"
    RETRIED = "retried"  # a transient failure, with budget left
    EXPIRED = "expired"  # the lease ran out without a word
    RELEASED = "released"  # the worker gave the item back
    CANCELLED = "cancelled"


@dataclass(frozen=True, slots=True)
class NewItem:
    """An item to be enqueued. `payload`: JSON, as the registry checks it.

    `after`: its dependencies, by id or by place in the same call. `key` names it to who asks for it; `source`
    is what it is about, `provenance` where it comes from. It waits until `run_after`, else for `delay`.
    """

    kind: str
    lane: str
    priority: int
    payload: str
    key: str | None = None
    source: str | None = None
    run_after: datetime | None = None
    delay: timedelta = timedelta(0)
    after: tuple[UUID | int, ...] = ()
    provenance: Mapping[str, object] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Enqueued:
    """What became of an item that was asked for; not new: it was there under the same key."""

    id: UUID
    status: WorkStatus
    is_new: bool


@dataclass(frozen=True, slots=True)
class Offer:
    """What one life of a worker would take. `room`: items by lane; that of `general` is for any lane.

    `leases`: how long a claim holds, of each kind that the worker can do; it is given no other.
    """

    worker: str
    room: Mapping[str, int]
    leases: Mapping[str, timedelta]


@dataclass(frozen=True, slots=True)
class Held:
    """An item under one claim: whoever has the token has the item, until another claim."""

    workspace_id: UUID
    id: UUID
    token: UUID


@dataclass(frozen=True, slots=True)
class Claimed:
    """An item that is to be worked on now. `failures`: transient ones before this attempt."""

    held: Held
    kind: str
    lane: str
    priority: int
    payload: Mapping[str, object]
    provenance: Mapping[str, object]
    progress: Mapping[str, object] | None
    key: str | None
    source: str | None
    attempt: int
    failures: int
    epoch: int
    lease_expires_at: datetime


@dataclass(frozen=True, slots=True)
class Renewal:
    """A claim that is to hold for so long from now. `progress`: how far its work is, None: no news."""

    held: Held
    lease: timedelta
    progress: Mapping[str, object] | None = None


@dataclass(frozen=True, slots=True)
class Finished:
    """An item whose work is done, what that used, and what follows from it."""

    held: Held
    usage: Mapping[str, float] = field(default_factory=dict)
    follow_ups: tuple[NewItem, ...] = ()


@dataclass(frozen=True, slots=True)
class Failed:
    """An attempt that failed. A transient one is charged, and repeated after `delay` while budget is left.

    `reason`: why the item fails if it is not repeated, in a word; of a spent budget it is `budget`.
    """

    held: Held
    error: str
    is_transient: bool
    max_attempts: int
    delay: timedelta = timedelta(0)
    reason: str = "permanent"
    usage: Mapping[str, float] = field(default_factory=dict)


class Settled(StrEnum):
    """What a worker's word did to an item."""

    DONE = "done"
    LATE_DONE = "late_done"
    RETRIED = "retried"
    FAILED = "failed"
    REFUSED = "refused"


class Refusal(StrEnum):
    """Why a worker's word counts for nothing."""

    UNKNOWN = "unknown"  # no such item, or a token that was never its own
    NEWER = "newer"  # somebody else has claimed it since
    ENDED = "ended"  # this attempt has ended, by another word of its worker
    RESET = "reset"  # a person has had it tried again since
    DONE = "done"  # another attempt has done it
    FAILED = "failed"
    CANCELLED = "cancelled"


@dataclass(frozen=True, slots=True)
class Settlement:
    """What became of an item about which a worker said something. `enqueued`: its follow-ups, in order."""

    id: UUID
    settled: Settled
    refusal: Refusal | None = None
    enqueued: tuple[Enqueued, ...] = ()


@dataclass(frozen=True, slots=True)
class Which:
    """Which items of a workspace. None: whatever it is."""

    ids: tuple[UUID, ...] | None = None
    status: WorkStatus | None = None
    kind: str | None = None
    lane: str | None = None
    source: str | None = None

    @property
    def is_all(self) -> bool:
        """Whether nothing is said: then it is every item."""
        return self == Which()


_ADD: Final = """
UPDATE work_item_details d
SET usage = d.usage || (
  SELECT jsonb_object_agg(u.key, coalesce((d.usage ->> u.key)::numeric, 0) + u.value::numeric)
  FROM jsonb_each_text(a.usage) AS u)
FROM unnest($1::uuid[], $2::uuid[], $3::jsonb[]) AS a (workspace_id, id, usage)
WHERE d.workspace_id = a.workspace_id AND d.item_id = a.id
"""


async def add_usage(conn: Connection, ended: Sequence[Record]) -> None:
    """Adds what ended attempts used to what their items have used so far."""
    used = [row for row in ended if row["usage"]]
    if used:
        await conn.execute(
            _ADD,
            [row["workspace_id"] for row in used],
            [row["id"] for row in used],
            [row["usage"] for row in used],
        )
