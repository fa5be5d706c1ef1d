"""The inputs and results of work queue operations, with size limits for values from handlers."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from decimal import Decimal
from enum import StrEnum
from typing import Any, Final
from uuid import UUID

from runlane.core.errors import Invalid
from runlane.core.json_values import sanitize_json
from runlane.core.redaction.scrub import scrub_excerpt
from runlane.db.connection import encode_json
from runlane.work.kinds import AnyKind
from runlane.work.registry import encode_canonical, validate_payload
from runlane.work.states import WorkStatus
from runlane_sdk._values.untyped import identify_argument
from runlane_sdk.effects import MAX_AMOUNT, MAX_FOLLOW_UPS, MAX_USAGE_COUNTERS, ReleaseKey
from runlane_sdk.kinds import DEFAULTS_KEY, ClaimLane, Payload, WorkKind, split_defaults

MAX_ITEMS: Final = MAX_FOLLOW_UPS
"""Maximum number of items in one enqueue call."""

MAX_PROVENANCE_BYTES: Final = 16 * 1024
MAX_PROGRESS_BYTES: Final = 64 * 1024
MAX_ERROR_CHARS: Final = 20_000  # For a message and its traceback.
_MAX_USAGE_NAME_LENGTH: Final = 100
_LARGE_EXPONENT: Final = re.compile(r"e\+?1[6-9]\b(?!-)")
_STRING_OR_LARGE_FLOAT: Final = re.compile(r'"(?>[^"\\]|\\.)*+"|(\d(?:\.\d+)?e\+?1[6-9]\b)')


class AttemptOutcome(StrEnum):
    """How an attempt ended."""

    DONE = "done"
    LATE_DONE = "late_done"  # Completed after the lease ended, but before another claim.
    FAILED = "failed"
    RETRIED = "retried"  # A transient failure with attempts left.
    EXPIRED = "expired"  # The lease expired without a report.
    RELEASED = "released"  # The worker gave up the lease.
    SNOOZED = "snoozed"  # Stored as `released` with a `snoozed_until`.
    CANCELLED = "cancelled"


@dataclass(frozen=True, slots=True)
class NewItem:
    """An item to enqueue."""

    kind: str
    queue: str
    priority: int
    payload: str  # JSON that the registry has validated.
    key: str | None = None  # Idempotency key.
    label: str | None = None  # The producer's label for the item's subject.
    run_after: datetime | None = None  # Takes precedence over `delay`.
    delay: timedelta = timedelta(0)
    after: tuple[UUID | int, ...] = ()  # Dependencies: item ids, or indexes in the same batch.
    provenance: Mapping[str, object] = field(default_factory=dict)  # Such as the parent item and the trace.
    release_key: ReleaseKey = False  # Whether to take `key` from an item that was claimed, or that has ended.
    debounce: timedelta | None = None  # Added to `delay`. Replaces an unclaimed item that has `key`.
    has_default_priority: bool = False  # Another version of the kind may have another default.
    limit_key: str | None = None  # See `get_limit_key`.
    given_payload: str | None = None  # `payload` without the caller's defaults, if it has any.


@dataclass(frozen=True, slots=True)
class EnqueueResult:
    """The result of enqueuing a work item. `is_new` is False if its idempotency key was already in use."""

    id: UUID
    status: WorkStatus
    is_new: bool


@dataclass(frozen=True, slots=True)
class WorkClaimRequest:
    """A queue worker's request to claim work items."""

    worker: str
    capacity: Mapping[str, int]  # Free slots by claim lane. `general` slots accept any queue.
    leases: Mapping[str, timedelta]  # Lease duration by kind. Only these kinds are claimed.
    is_prefetch: bool = False  # Whether `capacity` exceeds the free slots, so that some items have to wait.
    recent_workspaces: tuple[UUID, ...] = ()  # Those whose items the worker has started, the latest last.
    queues: Sequence[str] = tuple(ClaimLane)  # The queues that the worker serves.
    limits: Sequence[Mapping[str, Any]] = ()  # From `runlane.work.limits.build_rules`.
    overridden: Sequence[
        str
    ] = ()  # Kinds that it leaves to applications; see `applications.list_overridden`.
    only: Sequence[UUID] | None = None  # If set, no other item is claimed or recovered.
    may_recover: bool = True  # Whether to requeue the items whose leases have expired.
    recent_queues: tuple[str, ...] = ()  # Like `recent_workspaces`. Each is a `queue_key`.
    due_kinds: Sequence[str] | None = None  # If set, the other kinds only count toward a workspace's share.
    horizon: timedelta = timedelta(seconds=30)  # Items that are delayed for longer have no due time.

    def list_due_kinds(self) -> Sequence[str]:
        return list(self.leases) if self.due_kinds is None else self.due_kinds


def queue_key(workspace_id: UUID, queue: str) -> str:
    """Identify one workspace's queue. The claim statement builds the same text."""
    return f"{workspace_id}/{queue}"


@dataclass(frozen=True, slots=True)
class ClaimRef:
    """A worker's lease on a work item. `token` stops being valid when the item is claimed again."""

    workspace_id: UUID
    id: UUID
    token: UUID


@dataclass(frozen=True, slots=True)
class ClaimedItem:
    """A work item that a worker has claimed. `failures` counts its earlier retryable failures."""

    workspace_id: UUID
    id: UUID
    lease_token: UUID
    kind: str
    queue: str
    priority: int
    payload: Mapping[str, object]
    provenance: Mapping[str, object]
    progress: Mapping[str, object] | None
    key: str | None
    label: str | None
    attempt: int
    failures: int
    epoch: int
    lease_expires_at: datetime
    created_at: datetime
    snoozes: int = 0
    losses: int = 0
    release: str | None = None
    """That of the worker."""

    @property
    def ref(self) -> ClaimRef:
        return ClaimRef(self.workspace_id, self.id, self.lease_token)


@dataclass(frozen=True, slots=True)
class LeaseRenewal:
    """A request to extend a work item's lease until `lease` from now, and to store its progress.

    If `progress` is None, the stored progress is kept.
    """

    ref: ClaimRef
    lease: timedelta
    progress: Mapping[str, object] | None = None


@dataclass(frozen=True, slots=True)
class AttemptSuccess:
    """A worker's report that an attempt succeeded."""

    ref: ClaimRef
    usage: Mapping[str, float] = field(default_factory=dict)
    follow_ups: tuple[NewItem, ...] = ()
    result: object = None  # The handler's return value, as storable JSON values.
    large_values: Mapping[str, str] = field(default_factory=dict)  # Of a step: what `result` refers to.


@dataclass(frozen=True, slots=True)
class AttemptFailure:
    """A worker's report that an attempt at a work item failed.

    A transient failure is retried after `delay`, until `max_attempts` is reached. For a permanent failure,
    `reason` is the short code that is stored with it.

    With `snooze_limit`, the item is snoozed for `delay`. The failure applies only once the limit has passed.
    """

    ref: ClaimRef
    error: str
    is_transient: bool
    max_attempts: int
    delay: timedelta = timedelta(0)
    reason: str = "permanent"
    usage: Mapping[str, float] = field(default_factory=dict)
    error_code: str = "work.permanent"
    error_type: str | None = None  # The class of the handler's exception.
    had_no_effect: bool = False  # The handler raised `Skip`, `Snooze` or `PermanentError`.
    snooze_limit: timedelta | None = None


@dataclass(frozen=True, slots=True)
class AttemptUsage:
    """The resources that an unfinished attempt has used so far, such as language model tokens.

    A worker saves this when it renews or releases the attempt's lease, so that the usage is counted even if
    the attempt never finishes. A finished attempt reports its usage in `AttemptSuccess` or `AttemptFailure`.
    """

    ref: ClaimRef
    usage: Mapping[str, float]


AttemptReport = AttemptSuccess | AttemptFailure | AttemptUsage


class ReportOutcome(StrEnum):
    """The effect that a worker's success or failure report had on its work item."""

    DONE = "done"
    LATE_DONE = "late_done"
    RETRIED = "retried"
    SNOOZED = "snoozed"
    FAILED = "failed"
    SKIPPED = "skipped"
    REJECTED = "rejected"


class RejectionReason(StrEnum):
    """The reason why a worker's report of a work item's success or failure was rejected."""

    UNKNOWN = "unknown"  # The item does not exist or never had this token.
    NEWER = "newer"  # The item has been claimed again.
    ENDED = "ended"  # The worker has already reported on this attempt.
    RESET = "reset"  # An operator has retried the item.
    DONE = "done"  # Another attempt completed the item.
    FAILED = "failed"
    CANCELLED = "cancelled"


@dataclass(frozen=True, slots=True)
class ReportResult:
    """The result of storing a worker's report that a work item succeeded or failed.

    `rejection` says why the report was refused, if it was. `enqueued` lists the new work items that the
    item's handler requested, in order.
    """

    id: UUID
    outcome: ReportOutcome
    rejection: RejectionReason | None = None
    enqueued: tuple[EnqueueResult, ...] = ()
    is_repeat: bool = field(default=False, compare=False)  # The same claim had already completed the item.


@dataclass(frozen=True, slots=True)
class ItemSelector:
    """Conditions that select work items. A field that is None matches every item."""

    ids: tuple[UUID, ...] | None = None
    status: WorkStatus | None = None
    kind: str | None = None
    queue: str | None = None
    label: str | None = None


def new_item(
    kind: WorkKind[Payload], payload: Payload, *, label: str | None = None, key: str | None = None
) -> NewItem:
    """Build a work item to enqueue. Its priority and queue are taken from `kind`."""
    text = validate_payload(kind, kind.dump(payload))
    return build_item(kind, text, key=key, label=label)


def build_item(
    kind: AnyKind,
    payload: str,
    *,
    queue: str | None = None,
    priority: int | None = None,
    delay_s: float = 0,
    debounce_s: float | None = None,
    provenance: Mapping[str, object] | None = None,
    traceparent: str | None = None,
    **fields: Any,
) -> NewItem:
    """Build a work item from its validated JSON payload. `fields` are the other fields of `NewItem`."""
    if DEFAULTS_KEY in payload:
        given, defaults = split_defaults(json.loads(payload))
        payload, fields["given_payload"] = encode_canonical(given | defaults), encode_canonical(given)
        provenance = {**(provenance or {}), "defaults": list(defaults)}
    return NewItem(
        kind.name,
        queue or kind.queue,
        kind.priority if priority is None else priority,
        payload,
        has_default_priority=priority in (None, kind.priority),
        delay=timedelta(seconds=delay_s),
        debounce=None if debounce_s is None else timedelta(seconds=debounce_s),
        limit_key=get_limit_key(kind, payload),
        provenance={**(provenance or {}), **({"traceparent": traceparent} if traceparent else {})},
        **fields,
    )


def get_limit_key(kind: AnyKind, payload: str) -> str | None:
    """Return the JSON text of the payload field by which a kind's limits apply, if there is one."""
    if kind.per is None:
        return None
    field_name, *path = kind.per.split(".")
    default = kind.payload_schema.get("properties", {}).get(field_name, {}).get("default")
    return encode_json(identify_argument(json.loads(payload).get(field_name, default), path))


def keep_floats(text: str) -> str:
    """Rewrite JSON text so that its floats are still floats after `jsonb` has stored them.

    `jsonb` turns `1e+17` into digits, which are read as an integer if they fit in 64 bits. It keeps a `.0`.
    """
    if not _LARGE_EXPONENT.search(text):
        return text
    return _STRING_OR_LARGE_FLOAT.sub(
        lambda found: f"{Decimal(found[1]):.1f}" if found[1] else found[0], text
    )


def encode_provenance(value: Mapping[str, object]) -> str:
    """Sanitize and serialize an item's provenance (JSON that describes where the item came from).

    Raises:
        Invalid: It is too large (`work.provenance`).
    """
    text = encode_json(sanitize_json(dict(value)))
    if (size := len(text.encode())) > MAX_PROVENANCE_BYTES:
        detail = f"The work item's `provenance` field has {size} bytes; the limit is {MAX_PROVENANCE_BYTES}."
        raise Invalid(detail, code="work.provenance", fields={"provenance": detail})
    return text


def encode_progress(value: Mapping[str, object] | None) -> str | None:
    """Sanitize and serialize a progress report. Return None if it is missing or too large."""
    if value is None:
        return None
    text = encode_json(sanitize_json(dict(value)))
    return text if len(text.encode()) <= MAX_PROGRESS_BYTES else None


def clean_error(error: str) -> str:
    """Mask credentials in an error message, then truncate and sanitize it. The result is never empty."""
    return str(sanitize_json(scrub_excerpt(error, MAX_ERROR_CHARS))) or "The error has no message."


def clean_usage(usage: Mapping[str, float]) -> dict[str, float]:
    """Prepare a handler's usage counters, such as `{"tokens": 812}`, for storage.

    Long names are truncated. Counters beyond the first `MAX_USAGE_COUNTERS` are dropped, as are those whose
    value is NaN or too large.
    """
    return {
        str(sanitize_json(str(name)))[:_MAX_USAGE_NAME_LENGTH]: amount
        for name, amount in list(usage.items())[:MAX_USAGE_COUNTERS]
        if isinstance(amount, int | float) and abs(amount) < MAX_AMOUNT  # False for NaN.
    }
