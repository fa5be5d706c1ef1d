"""Items in hand: what is known of each while its handler runs, and how its end is to be written. Pure."""

from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final

from runlane.core import names
from runlane.core.errors import RunlaneError
from runlane.events import scrub_text
from runlane.work.failures import LifecycleTimeout, Transient, backoff
from runlane.work.kinds import Lane, Limits
from runlane.work.model import Claimed, Failed, Finished, NewItem, Renewal
from runlane.work.runner.ipc import Broke, Done, Following
from runlane.work.runner.pool import Child

TIMED_OUT: Final = "timeout"
"""Reason of an item whose attempt took too long."""

UNWRITABLE: Final = "work.unwritable"
"""Code of an item whose end the database refuses."""

_MAX_MESSAGE: Final = 2_000
"""Characters of an error's message that are kept, so that there is room for its places."""


@dataclass(slots=True, eq=False)
class Hand:
    """An item that a worker has claimed. `limits`: how often and how long it is tried."""

    claimed: Claimed
    lease: timedelta
    limits: Limits
    child: Child | None = None
    is_stopped: bool = False
    """Whether its handler was asked to stop: the item was cancelled, or is no longer ours."""
    progress: dict[str, object] | None = None
    """The last word about how far it is, until that is written."""
    end: Finished | Failed | None = None
    """How its attempt ended, until that is written."""
    seconds: float = 0.0
    """How long its handler took."""

    @property
    def facts(self) -> dict[str, object]:
        """What log lines say of it: the ids that its rows have as well."""
        held = self.claimed.held
        return {
            "item": f"{names.WORK_ID_PREFIX}{held.id}",
            "workspace": str(held.workspace_id),
            "kind": self.claimed.kind,
            "attempt": self.claimed.attempt,
        }

    @property
    def is_extraction(self) -> bool:
        """Whether room is reserved for it."""
        return self.claimed.lane == Lane.EXTRACTION

    def ending(self, outcome: str) -> dict[str, object]:
        """What the log line about the end of its attempt says."""
        return self.facts | {"outcome": outcome, "seconds": round(self.seconds, 3)}

    def hold_anew(self, claimed: Claimed) -> bool:
        """Goes on under a later claim of its item; False if somebody else had that in between, or it stops.

        Its lease had been taken back, and nobody but its own worker has claimed it since.
        """
        if self.is_stopped or claimed.attempt != self.claimed.attempt + 1:
            return False
        if (claimed.failures, claimed.epoch) != (self.claimed.failures, self.claimed.epoch):
            return False  # its failure is written, though we have not heard so: this is the next try
        self.claimed = claimed
        if self.end is not None:
            self.end = replace(self.end, held=claimed.held)
        return True

    def renewal(self, at_least: timedelta = timedelta(0)) -> Renewal:
        """Its next renewal, with what was told of its progress since the last one."""
        progress, self.progress = self.progress, None
        return Renewal(self.claimed.held, max(self.lease, at_least), progress)


def ended(hand: Hand, end: Done | Broke) -> Finished | Failed | None:
    """What is to be written of an attempt's end. None: it was asked to stop, and has.

    One that was asked and has done all the same may count: nobody need have claimed the item since.
    """
    if isinstance(end, Done):
        return Finished(hand.claimed.held, end.usage, tuple(map(_new_item, end.follow_ups)))
    if hand.is_stopped:
        return None
    return _failed(hand, end)


def crashed(hand: Hand, how: str) -> Failed | None:
    """Likewise of one whose process ended: tried again, and charged, for it may be the item that ends it."""
    if hand.is_stopped:
        return None
    error = f"{Transient.default_code}: the process of the handler ended ({how})"
    return _failed(hand, Broke(usage={}, message=error, code=Transient.default_code, is_transient=True))


def timed_out(hand: Hand) -> Failed:
    """Likewise of one that took too long."""
    error = f"{LifecycleTimeout.default_code}: longer than {hand.limits.timeout.total_seconds():g} s"
    return replace(_final(hand, error), reason=TIMED_OUT)


def unwritable(hand: Hand, fault: Exception) -> Failed:
    """Likewise of one whose end is refused, or what follows from it: the handler would say the same again."""
    if isinstance(fault, RunlaneError):
        fields = "".join(f"; {name}: {rule}" for name, rule in fault.fields.items())
        usage = hand.end.usage if hand.end is not None else {}
        return replace(_final(hand, f"{fault.code}: {fault.detail}{fields}"), usage=usage)
    return _final(hand, f"{UNWRITABLE}: PostgreSQL refuses what was said of its end ({type(fault).__name__})")


def _failed(hand: Hand, broke: Broke) -> Failed:
    claimed = hand.claimed
    asked = timedelta(seconds=broke.delay_s)
    message = scrub_text(broke.message)[:_MAX_MESSAGE]  # in this order: half a credential is not recognised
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
    return NewItem(
        kind=each.kind,
        lane=each.lane,
        priority=each.priority,
        payload=each.payload,
        key=each.key,
        source=each.source,
        delay=timedelta(seconds=each.delay_s),
        after=each.after,
    )
