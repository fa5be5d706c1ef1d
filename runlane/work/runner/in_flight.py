"""The in-memory state of a claimed work item, and builders of its success and failure reports."""

import json
import math
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import cache, partial
from typing import Any, Final

from runlane.core import names
from runlane.core.errors import Invalid, RunlaneError
from runlane.core.offload import run_in_thread
from runlane.core.redaction.scrub import scrub_text
from runlane.work.chains import Chain
from runlane.work.kinds import AnyKind, AttemptLimits
from runlane.work.logs import AttemptLog
from runlane.work.model import (
    AttemptFailure,
    AttemptReport,
    AttemptSuccess,
    AttemptUsage,
    ClaimedItem,
    LeaseRenewal,
    NewItem,
    build_item,
)
from runlane.work.registry import BUILT_IN, build_payload_validator, require_kind
from runlane.work.retry_backoff import retry_delay
from runlane.work.runner.process import ChildProcess
from runlane.work.states import INTERRUPTED, INTERRUPTED_ERROR, SKIPPED, SNOOZE_LIMIT
from runlane_sdk._transport.protocol import (
    AttemptRequest,
    FailureMessage,
    FollowUpSpec,
    ReadyMessage,
    SuccessMessage,
)
from runlane_sdk._transport.tracebacks import omit_middle
from runlane_sdk._values.json_limits import MAX_DEPTH, find_unstorable
from runlane_sdk._values.large_values import LARGE_KEY, MAX_INLINE_BYTES, Splitter
from runlane_sdk._values.snapshots import attach_snapshot, detach_snapshot
from runlane_sdk.errors import TransientError
from runlane_sdk.snoozes import SnoozeLimitReached

_MAX_MESSAGE: Final = 2_000
"""Leaves space for the traceback within the stored error's size limit."""


@dataclass(slots=True, eq=False)
class InFlightItem:
    """A claimed item whose result has not been written yet."""

    claimed: ClaimedItem
    lease: timedelta
    limits: AttemptLimits
    is_prefetched: bool = False
    is_unrepeatable: bool = False  # The item may run at most once.
    payload: Mapping[str, object] | None = None  # As the worker's version of the task reads it.
    leased_until: float = math.inf
    """By `time.monotonic`, the earliest time at which its lease can have expired."""
    claimed_at: float = field(default_factory=time.monotonic)
    child: ChildProcess | None = None  # The process that is running the item or will run it next.
    is_submitted: bool = False  # A process has received the item, so its handler may have been called.
    is_stopped: bool = False  # The item was cancelled, lost or timed out, and its handler was asked to stop.
    is_timed_out: bool = False
    is_interrupted: bool = False  # The handler was asked to stop, because the worker is stopping or cut off.
    progress: dict[str, object] | None = None  # The latest report, until it is written.
    result: AttemptReport | None = None  # Cleared once it is written.
    has_succeeded: bool = False  # Its last result was a success.
    seconds: float = 0.0  # The handler's run time.
    reported_usage: Mapping[str, float] = field(default_factory=dict)  # The handler's totals.
    saved_usage: Mapping[str, float] = field(default_factory=dict)  # Its totals when they were last stored.
    log: AttemptLog = field(default_factory=AttemptLog)
    saved_log_count: int = 0  # Its entries when a lease renewal last stored it.
    _earlier_usage: Mapping[str, float] = field(
        default_factory=dict
    )  # Stored under this run's earlier claims.

    @property
    def usage(self) -> dict[str, float]:
        """The usage counters, such as tokens, that have accrued since the item was last claimed."""
        return {name: total - self._earlier_usage.get(name, 0) for name, total in self.reported_usage.items()}

    @property
    def needs_start_record(self) -> bool:
        """Whether the worker must record in the database that it is starting this work item.

        This is true for an item that was claimed in advance and is not on its first attempt. If the worker
        crashes, the record shows that the item was running and may have caused the crash. It is also true
        for an item that may run at most once, which must then fail.
        """
        return self.is_unrepeatable or (self.is_prefetched and self.claimed.attempt > 1)

    def usage_report(self) -> AttemptUsage:
        return AttemptUsage(self.claimed.ref, self.usage)

    @property
    def log_fields(self) -> dict[str, object]:
        """The fields that identify this work item in log entries."""
        return {
            "item": f"{names.WORK_ID_PREFIX}{self.claimed.id}",
            "workspace": str(self.claimed.workspace_id),
            "kind": self.claimed.kind,
            "attempt": self.claimed.attempt,
        }

    def outcome_log_fields(self, outcome: str) -> dict[str, object]:
        """Return the fields of the `work_ended` log event."""
        return self.log_fields | {"outcome": outcome, "seconds": round(self.seconds, 3)}

    def adopt_claim(self, claimed: ClaimedItem) -> bool:
        """Switch a running work item to a new lease, and return whether its handler can continue.

        This is needed when the item's lease expires and the same worker claims the item again. The switch is
        refused if the handler is being stopped, the attempt was recorded as failed, or another worker claimed
        the item in between.
        """
        if self.is_stopped or claimed.attempt != self.claimed.attempt + 1:
            return False
        held = self.claimed
        if (claimed.failures, claimed.snoozes, claimed.epoch) != (held.failures, held.snoozes, held.epoch):
            return False  # The failure was committed, though not confirmed to us. This claim is its retry.
        self.claimed, self._earlier_usage = claimed, self.saved_usage
        if self.result is not None:
            self.result = replace(self.result, ref=claimed.ref, usage=self.usage)
        return True

    def next_renewal(self, min_lease: timedelta = timedelta(0)) -> LeaseRenewal:
        """Build the request that renews this item's lease, including any progress that is not yet stored."""
        progress, self.progress = self.progress, None
        return LeaseRenewal(self.claimed.ref, max(self.lease, min_lease), progress)


async def success_result(
    item: InFlightItem, message: SuccessMessage, kinds: Mapping[str, AnyKind]
) -> AttemptSuccess:
    """Convert a handler's success message to the report that is stored in the database.

    Raises `Invalid` if the handler's return value, or a new work item that it requested, is not valid.
    """
    chain = Chain.of(item.claimed.provenance)
    size = sum(len(each.payload) for each in message.follow_ups)
    convert = partial(follow_up_items, message.follow_ups, kinds)
    checked = await run_in_thread(item.claimed.workspace_id, convert, size_chars=size)
    follow_ups = tuple(chain.pass_to(each) for each in checked)
    is_small = len(message.result) <= MAX_INLINE_BYTES // 4 and LARGE_KEY not in message.result
    if is_small or "job" not in item.claimed.provenance:
        return AttemptSuccess(
            item.claimed.ref, item.usage, follow_ups, parse_storable(message.result, "result")
        )
    splitter = Splitter()
    has_snapshot = "signature" in item.claimed.provenance
    result = await run_in_thread(
        item.claimed.workspace_id, lambda: _split_result(splitter, message.result, has_snapshot=has_snapshot)
    )
    return AttemptSuccess(item.claimed.ref, item.usage, follow_ups, result, splitter.texts)


def _split_result(splitter: Splitter, text: str, *, has_snapshot: bool) -> object:
    result = parse_storable(text, "result")
    if not has_snapshot:
        return splitter.split(result)
    value, snapshot = detach_snapshot(result)
    return attach_snapshot(splitter.split(value), splitter.split_snapshot(snapshot))


def build_request(claimed: ClaimedItem, payload: object) -> AttemptRequest:
    """Build the message that asks a handler process to run an item with a payload of JSON values."""
    provenance: Mapping[str, Any] = claimed.provenance
    return AttemptRequest(
        id=claimed.id,
        workspace_id=claimed.workspace_id,
        kind=claimed.kind,
        payload=json.dumps(payload),
        attempt=claimed.attempt,
        scheduled_at=provenance.get("scheduled_at"),
        traceparent=provenance.get("traceparent"),
        is_step="job" in provenance,
        has_typed_element=provenance.get("has_typed_element", False),
        signature=provenance.get("signature"),
        needs_adaptation="signature" in provenance
        and claimed.release not in (None, provenance.get("release")),
        results=provenance.get("results", {}),
    )


def parse_storable(text: str, subject: str, depth: int = MAX_DEPTH) -> Any:
    """Parse JSON from a handler, or raise `Invalid` if PostgreSQL could not store it unchanged."""
    value = json.loads(text)
    for path, message in find_unstorable(value, depth, subject):
        raise Invalid(
            f"Cannot store the value of {path:.200} in the database. {message}", code=f"work.{subject}"
        )
    return value


def crash_result(item: InFlightItem, exit_status: str) -> AttemptReport:
    """Build a retryable failure report for a work item whose handler process died.

    The crash counts toward the item's attempt limit, because the item may have caused it.
    """
    error = f"{TransientError.default_code}: The handler process exited unexpectedly ({exit_status})."
    return failure_result(
        item, FailureMessage(message=error, code=TransientError.default_code, is_transient=True)
    )


def timeout_result(item: InFlightItem, ready: ReadyMessage, *, is_pivot: bool) -> AttemptFailure:
    """Build the report for a work item that timed out. It is retried only if its task asks for that."""
    error = f"The attempt exceeded its timeout of {item.limits.timeout.total_seconds():g} s."
    failure = replace(_permanent_failure(item, "work.timed_out", error), reason="timeout")
    kind = item.claimed.kind
    if not (kind in ready.retried_timeouts or (kind in ready.retried_failures and not is_pivot)):
        reason = "a pivot may have taken effect" if is_pivot else "timeouts are not retried by default"
        _explain_no_retry(item, reason, "TimeoutError")
        return failure
    return replace(failure, is_transient=True, max_attempts=item.limits.max_attempts, delay=_next_delay(item))


def _explain_no_retry(item: InFlightItem, reason: str, error_type: str) -> None:
    if item.claimed.failures + 1 < item.limits.max_attempts and item.claimed.kind not in BUILT_IN:
        note = f"This attempt is not retried, because {reason}. To retry it, name {error_type} in retry_on."
        item.log.add("INFO", "runlane", note)


def _next_delay(item: InFlightItem, min_delay: timedelta = timedelta(0)) -> timedelta:
    claimed = item.claimed
    seed = f"{claimed.ref.id}/{claimed.attempt}"
    return retry_delay(claimed.failures + 1, seed, min_delay, item.limits.backoff)


def interrupted_result(item: InFlightItem) -> AttemptFailure:
    """Build the report for an item that may run at most once, and that its worker cannot finish."""
    failure = _permanent_failure(item, f"work.{INTERRUPTED}", "")
    return replace(failure, error=INTERRUPTED_ERROR, reason=INTERRUPTED)


def unwritable_result(item: InFlightItem, error: Exception) -> AttemptFailure:
    """Build a permanent failure report for a work item whose result could not be stored.

    The item is not retried, because a retry would produce the same result.
    """
    if isinstance(error, RunlaneError):
        return _permanent_failure(item, error.code, error.describe())
    return _permanent_failure(
        item, "work.unwritable", f"PostgreSQL rejected the result ({type(error).__name__})."
    )


def failure_result(item: InFlightItem, failure: FailureMessage) -> AttemptReport:
    """Build the report for an error that a work item's handler raised.

    If the worker had told the handler to stop, no failure is reported, only the attempt's usage counters.
    """
    if item.is_stopped:
        return item.usage_report()
    claimed = item.claimed
    min_delay = timedelta(seconds=failure.delay_s)
    if failure.is_skip:
        message = _shorten_message(failure)
        reason = message.partition(": ")[2] or message  # Without the class.
        return replace(_permanent_failure(item, SKIPPED, ""), error=reason, reason=SKIPPED)
    if failure.snooze_limit_s:
        limit = timedelta(seconds=failure.snooze_limit_s)
        report = _permanent_failure(item, SNOOZE_LIMIT, SnoozeLimitReached.after(limit).detail)
        return replace(report, reason=SNOOZE_LIMIT, delay=min_delay, snooze_limit=limit, had_no_effect=True)
    if failure.could_be_retried:
        _explain_no_retry(item, "its error does not count as transient", failure.error_type or "its class")
    return AttemptFailure(
        claimed.ref,
        describe_failure(failure),
        failure.is_transient,
        item.limits.max_attempts,
        delay=_next_delay(item, min_delay),
        usage=item.usage,
        error_code=failure.code,
        error_type=failure.error_type,
        had_no_effect=failure.had_no_effect,
    )


def describe_failure(failure: FailureMessage) -> str:
    """Return the error to store: the message, and below it the traceback, which is indented."""
    return "\n  ".join([_shorten_message(failure), *failure.traceback])


def _shorten_message(failure: FailureMessage) -> str:
    return omit_middle(scrub_text(failure.message), _MAX_MESSAGE)


def _permanent_failure(item: InFlightItem, code: str, error: str) -> AttemptFailure:
    return AttemptFailure(
        item.claimed.ref,
        f"{code}: {error}",
        is_transient=False,
        max_attempts=item.limits.max_attempts,
        usage=item.usage,
        error_code=code,
    )


def follow_up_items(specs: Iterable[FollowUpSpec], kinds: Mapping[str, AnyKind]) -> tuple[NewItem, ...]:
    """Validate the new work items that a handler requested, and convert them for enqueuing.

    Raises `Invalid` for an unknown kind or an invalid payload.
    """
    items = []
    get_validator = cache(lambda name: build_payload_validator(kinds[name]))
    for spec in specs:
        kind = require_kind(kinds, spec.kind, spec.function)
        payload = get_validator(spec.kind)(json.loads(spec.payload))
        items.append(build_item(kind, payload, **spec.model_dump(exclude={"kind", "function", "payload"})))
    return tuple(items)
