"""The state of a claimed item inside a worker, and the result to write for each way an attempt can end."""

from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final

from runlane.core import names
from runlane.core.errors import RunlaneError
from runlane.events import scrub_text
from runlane.work.failures import LifecycleTimeout, Transient, format_error
from runlane.work.retry_backoff import backoff
from runlane.work.kinds import Lane, Limits
from runlane.work.model import Claimed, Failed, Finished, NewItem, Renewal
from runlane.work.runner.ipc import Broke, Done, Following
from runlane.work.runner.pool import Child

_MAX_MESSAGE: Final = 2_000
"""Leaves space for the traceback within the stored error's size limit."""


@dataclass(slots=True, eq=False)
class Hand:
    """A claimed item whose result has not been written yet."""

    claimed: Claimed
    lease: timedelta
    limits: Limits
    child: Child | None = None
    is_stopped: bool = False  # The item was cancelled or lost, and its handler was asked to stop.
    progress: dict[str, object] | None = None  # The latest report, until it is written.
    end: Finished | Failed | None = None  # Cleared once it is written.
    seconds: float = 0.0  # The handler's run time.

    @property
    def facts(self) -> dict[str, object]:
        """Log fields that identify the item's rows."""
        return {
            "item": f"{names.WORK_ID_PREFIX}{self.claimed.id}",
            "workspace": str(self.claimed.workspace_id),
            "kind": self.claimed.kind,
            "attempt": self.claimed.attempt,
        }

    @property
    def is_extraction(self) -> bool:
        return self.claimed.lane == Lane.EXTRACTION

    def ending(self, outcome: str) -> dict[str, object]:
        """Return the fields of the `work_ended` log event."""
        return self.facts | {"outcome": outcome, "seconds": round(self.seconds, 3)}

    def hold_anew(self, claimed: Claimed) -> bool:
        """Continue this attempt under a new claim that the same worker made after its lease expired.

        Return False if the attempt is stopping or another claim came in between.
        """
        if self.is_stopped or claimed.attempt != self.claimed.attempt + 1:
            return False
        if (claimed.failures, claimed.epoch) != (self.claimed.failures, self.claimed.epoch):
            return False  # The failure was committed, though not confirmed to us. This claim is its retry.
        self.claimed = claimed
        if self.end is not None:
            self.end = replace(self.end, held=claimed.held)
        return True

    def renewal(self, at_least: timedelta = timedelta(0)) -> Renewal:
        """Build the next lease renewal, moving any unwritten progress into it."""
        progress, self.progress = self.progress, None
        return Renewal(self.claimed.held, max(self.lease, at_least), progress)


def ended(hand: Hand, end: Done | Broke) -> Finished | Failed | None:
    """Convert a handler's last message to a result. Return None if it raised after being asked to stop.

    A success is reported even after a stop request, because it counts unless the item was claimed again.
    """
    if isinstance(end, Done):
        return Finished(hand.claimed.held, end.usage, tuple(map(_new_item, end.follow_ups)))
    if hand.is_stopped:
        return None
    return _failed(hand, end)


def crashed(hand: Hand, how: str) -> Failed | None:
    """Treat the death of a handler process as a transient failure, since the item may have caused it."""
    if hand.is_stopped:
        return None
    error = f"{Transient.default_code}: The handler process exited unexpectedly ({how})."
    return _failed(hand, Broke(usage={}, message=error, code=Transient.default_code, is_transient=True))


def timed_out(hand: Hand) -> Failed:
    """Treat a timeout as a permanent failure."""
    detail = f"The handler exceeded its timeout of {hand.limits.timeout.total_seconds():g} s."
    return replace(_final(hand, f"{LifecycleTimeout.default_code}: {detail}"), reason="timeout")


def unwritable(hand: Hand, fault: Exception) -> Failed:
    """Treat a rejected result or follow-up as a permanent failure, since a retry would produce it again."""
    if isinstance(fault, RunlaneError):
        usage = hand.end.usage if hand.end is not None else {}
        return replace(_final(hand, format_error(fault)), usage=usage)
    return _final(hand, f"work.unwritable: PostgreSQL rejected the result ({type(fault).__name__}).")


def _failed(hand: Hand, broke: Broke) -> Failed:
    claimed = hand.claimed
    asked = timedelta(seconds=broke.delay_s)
    message = scrub_text(broke.message)[:_MAX_MESSAGE]  # Mask first: truncating can split a credential.
    return Failed(
        claimed.held,
        "\n".join([message, *(f"  {place}" for place in broke.places)]),
        broke.is_transient,
        hand.limits.max_attempts,
        delay=backoff(claimed.failures + 1, f"{claimed.held.id}/{claimed.attempt}", asked),
        usage=broke.usage,
    )


def _final(hand: Hand, error: str) -> Failed:
    return Failed(hand.claimed.held, error, is_transient=False, max_attempts=hand.limits.max_attempts)


def _new_item(each: Following) -> NewItem:
    return NewItem(**each.model_dump(exclude={"delay_s"}), delay=timedelta(seconds=each.delay_s))
