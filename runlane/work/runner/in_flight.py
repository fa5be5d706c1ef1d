"""The state of a claimed item inside a worker, and the result to write for each way an attempt can end."""

from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final

from runlane.core import names
from runlane.core.errors import RunlaneError
from runlane.events import scrub_text
from runlane.work.failures import LifecycleTimeout, TransientError, format_error
from runlane.work.kinds import AttemptLimits
from runlane.work.model import AttemptFailure, AttemptSuccess, ClaimedItem, LeaseRenewal, NewItem
from runlane.work.retry_backoff import retry_delay
from runlane.work.runner.ipc import FailureMessage, FollowUpSpec, SuccessMessage
from runlane.work.runner.pool import HandlerProcess

_MAX_MESSAGE: Final = 2_000
"""Leaves space for the traceback within the stored error's size limit."""


@dataclass(slots=True, eq=False)
class InFlightItem:
    """A claimed item whose result has not been written yet."""

    claimed: ClaimedItem
    lease: timedelta
    limits: AttemptLimits
    child: HandlerProcess | None = None
    is_stopped: bool = False  # The item was cancelled or lost, and its handler was asked to stop.
    progress: dict[str, object] | None = None  # The latest report, until it is written.
    result: AttemptSuccess | AttemptFailure | None = None  # Cleared once it is written.
    seconds: float = 0.0  # The handler's run time.

    @property
    def log_fields(self) -> dict[str, object]:
        """Log fields that identify the item's rows."""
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
        """Continue this attempt under a new claim that the same worker made after its lease expired.

        Return False if the attempt is stopping or another claim came in between.
        """
        if self.is_stopped or claimed.attempt != self.claimed.attempt + 1:
            return False
        if (claimed.failures, claimed.epoch) != (self.claimed.failures, self.claimed.epoch):
            return False  # The failure was committed, though not confirmed to us. This claim is its retry.
        self.claimed = claimed
        if self.result is not None:
            self.result = replace(self.result, ref=claimed.ref)
        return True

    def next_renewal(self, min_lease: timedelta = timedelta(0)) -> LeaseRenewal:
        """Build the next lease renewal, moving any unwritten progress into it."""
        progress, self.progress = self.progress, None
        return LeaseRenewal(self.claimed.ref, max(self.lease, min_lease), progress)


def handler_result(
    item: InFlightItem, message: SuccessMessage | FailureMessage
) -> AttemptSuccess | AttemptFailure | None:
    """Convert a handler's last message to a result. Return None if it raised after being asked to stop.

    A success is reported even after a stop request, because it counts unless the item was claimed again.
    """
    if isinstance(message, SuccessMessage):
        return AttemptSuccess(item.claimed.ref, message.usage, tuple(map(follow_up_item, message.follow_ups)))
    if item.is_stopped:
        return None
    return _reported_failure(item, message)


def crash_result(item: InFlightItem, exit_status: str) -> AttemptFailure | None:
    """Treat the death of a handler process as a transient failure, since the item may have caused it."""
    if item.is_stopped:
        return None
    error = f"{TransientError.default_code}: The handler process exited unexpectedly ({exit_status})."
    return _reported_failure(
        item, FailureMessage(usage={}, message=error, code=TransientError.default_code, is_transient=True)
    )


def timeout_result(item: InFlightItem) -> AttemptFailure:
    """Treat a timeout as a permanent failure."""
    detail = f"The handler exceeded its timeout of {item.limits.timeout.total_seconds():g} s."
    return replace(_permanent_failure(item, f"{LifecycleTimeout.default_code}: {detail}"), reason="timeout")


def unwritable_result(item: InFlightItem, error: Exception) -> AttemptFailure:
    """Treat a rejected result or follow-up as a permanent failure, since a retry would produce it again."""
    if isinstance(error, RunlaneError):
        usage = item.result.usage if item.result is not None else {}
        return replace(_permanent_failure(item, format_error(error)), usage=usage)
    return _permanent_failure(
        item, f"work.unwritable: PostgreSQL rejected the result ({type(error).__name__})."
    )


def _reported_failure(item: InFlightItem, failure: FailureMessage) -> AttemptFailure:
    claimed = item.claimed
    min_delay = timedelta(seconds=failure.delay_s)
    message = scrub_text(failure.message)[:_MAX_MESSAGE]  # Mask first: truncating can split a credential.
    return AttemptFailure(
        claimed.ref,
        "\n".join([message, *(f"  {line}" for line in failure.traceback)]),
        failure.is_transient,
        item.limits.max_attempts,
        delay=retry_delay(claimed.failures + 1, f"{claimed.ref.id}/{claimed.attempt}", min_delay),
        usage=failure.usage,
    )


def _permanent_failure(item: InFlightItem, error: str) -> AttemptFailure:
    return AttemptFailure(item.claimed.ref, error, is_transient=False, max_attempts=item.limits.max_attempts)


def follow_up_item(follow_up: FollowUpSpec) -> NewItem:
    return NewItem(**follow_up.model_dump(exclude={"delay_s"}), delay=timedelta(seconds=follow_up.delay_s))
