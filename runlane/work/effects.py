"""The usage and follow-up items that a handler reports.

They are buffered while the handler runs. Follow-ups are written in the transaction that completes the item,
so a failed attempt creates none and a retried item creates them once.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from types import MappingProxyType
from typing import Final, Protocol
from uuid import UUID

from runlane.core.errors import Invalid
from runlane.work.kinds import PRIORITIES, Kind
from runlane.work.payloads import Payload

MAX_FOLLOW_UPS: Final = 1_000
MAX_FOLLOW_UP_BYTES: Final = 8 * 1024 * 1024  # Total of all payloads, which share one transaction.
MAX_AFTER: Final = 1_000
MAX_KEY: Final = 255  # Applies to idempotency keys and sources.
MAX_WAIT: Final = timedelta(days=366)
MAX_AMOUNT: Final = 1e15  # A float represents every integer up to this exactly.
_MAX_AMOUNTS: Final = 50
_AMOUNT: Final = re.compile(r"[a-z][a-z0-9_]{0,63}")


@dataclass(frozen=True, slots=True)
class Checked:
    """A kind that has a handler, and a payload that is valid for it."""

    kind: Kind[Payload]
    payload: str
    """JSON with sorted keys, so that equal payloads have equal text."""


class Checks(Protocol):
    """The part of `KindRegistry` that validates follow-ups."""

    def check(self, name: str, payload: Payload | Mapping[str, object]) -> Checked:
        """Validate a payload for the named kind."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """Optional settings of a follow-up item."""

    source: str | None = None
    """A label for the item's subject, by which items can be listed."""
    key: str | None = None
    """Idempotency key. Enqueuing the same key and body again in the workspace returns the existing item."""
    priority: int | None = None
    """Defaults to the kind's priority."""
    delay: timedelta = timedelta(0)
    """Minimum time between enqueuing the item and running it."""


@dataclass(frozen=True, slots=True)
class FollowUp:
    """An item that is enqueued when its parent completes."""

    place: int
    """Position among the parent's follow-ups. Dependencies have lower indexes, which rules out cycles."""
    work: Checked
    after: tuple["FollowUp | UUID", ...]
    options: Options


@dataclass(slots=True)
class Effects:
    """The usage and follow-ups of one attempt."""

    checks: Checks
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
            Invalid: A name is malformed, or an amount is negative or too large (`work.usage`).
        """
        faults = {
            name[:80]: fault
            for name, amount in amounts.items()
            if (fault := self._amount_fault(name, amount))
        }
        if len(self._usage.keys() | amounts.keys()) > _MAX_AMOUNTS:
            faults[""] = f"An attempt can report at most {_MAX_AMOUNTS} usage counters."
        if faults:
            raise Invalid("The reported usage is not valid.", code="work.usage", fields=faults)
        for name, amount in amounts.items():
            self._usage[name] = self._usage.get(name, 0) + amount

    def follow_up(
        self, kind: Kind[Payload], payload: Payload, after: Sequence[FollowUp | UUID], options: Options
    ) -> FollowUp:
        """Validate and buffer a follow-up.

        Raises:
            Invalid: The registry rejects the kind or payload, or a limit is exceeded (`work.follow_up`).
        """
        work = self.checks.check(kind.name, payload)
        size = len(work.payload.encode())
        if faults := self._faults(size, after, options):
            raise Invalid(f"The {kind.name} follow-up is not valid.", code="work.follow_up", fields=faults)
        follow_up = FollowUp(len(self._follow_ups), work, tuple(dict.fromkeys(after)), options)
        self._follow_ups.append(follow_up)
        self._bytes += size
        return follow_up

    def _faults(self, size: int, after: Sequence[FollowUp | UUID], options: Options) -> dict[str, str]:
        faults = _option_faults(options)
        if len(self._follow_ups) >= MAX_FOLLOW_UPS:
            faults[""] = f"An item can have at most {MAX_FOLLOW_UPS} follow-ups."
        if self._bytes + size > MAX_FOLLOW_UP_BYTES:
            faults["payload"] = f"All follow-up payloads must fit in {MAX_FOLLOW_UP_BYTES} bytes."
        if len(after) > MAX_AFTER:
            faults["after"] = f"An item can have at most {MAX_AFTER} dependencies, not {len(after)}."
        elif not all(isinstance(each, UUID) or self._is_ours(each) for each in after):
            faults["after"] = "Dependencies must be item ids or earlier follow-ups of the same attempt."
        return faults

    def _amount_fault(self, name: str, amount: float) -> str:
        if not _AMOUNT.fullmatch(name):
            return "Use up to 64 characters from a-z, 0-9 and _, starting with a letter."
        is_number = isinstance(amount, int | float) and not isinstance(amount, bool)
        if not is_number or not 0 <= amount <= MAX_AMOUNT or self._usage.get(name, 0) + amount > MAX_AMOUNT:
            return f"The amount and its total must be numbers from 0 to {MAX_AMOUNT:g}."
        return ""

    def _is_ours(self, other: FollowUp) -> bool:
        return other.place < len(self._follow_ups) and self._follow_ups[other.place] is other


def _option_faults(options: Options) -> dict[str, str]:
    faults = {}
    for name, text in (("key", options.key), ("source", options.source)):
        if text is not None and not (1 <= len(text) <= MAX_KEY and text.isprintable()):
            faults[name] = f"The {name} must have 1 to {MAX_KEY} printable characters."
    if options.priority is not None and options.priority not in PRIORITIES:
        faults["priority"] = f"The priority must be from {PRIORITIES[0]} to {PRIORITIES[-1]}."
    if not timedelta(0) <= options.delay <= MAX_WAIT:
        faults["delay"] = f"The delay must be from 0 to {MAX_WAIT.days} days, not {options.delay}."
    return faults
