"""What a handler leaves beside its own writes: amounts it used, items that follow. Pure, and bounded.

Kept while the handler runs and written in the transaction that completes its item: a failed attempt has no
follow-ups, and one that is repeated has them once.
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
"""Items that one may leave; what leaves more leaves items that leave items."""

MAX_FOLLOW_UP_BYTES: Final = 8 * 1024 * 1024
"""Payloads of all of them together: they are written in one transaction."""

MAX_AFTER: Final = 1_000
"""Items that one waits for."""

MAX_KEY: Final = 255
"""Characters of an idempotency key, and of a source."""

MAX_WAIT: Final = timedelta(days=366)
"""How long an item may be put off."""

MAX_AMOUNT: Final = 1e15
"""Most that one attempt may have used of anything: below it no unit is lost in a float."""

_MAX_AMOUNTS: Final = 50
_AMOUNT: Final = re.compile(r"[a-z][a-z0-9_]{0,63}")


@dataclass(frozen=True, slots=True)
class Checked:
    """A kind that is known and has a handler, and a payload that fits it."""

    kind: Kind[Payload]
    payload: str
    """As JSON, keys sorted: equal payloads are equal texts."""


class Checks(Protocol):
    """Who says whether work can be done here: the registry."""

    def check(self, name: str, payload: Payload | Mapping[str, object]) -> Checked:
        """The work, if its kind is known, has a handler, and the payload fits."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """What may be said of an item besides what it is about."""

    source: str | None = None
    """What the item is about, as its producer names it: items can be listed by it."""
    key: str | None = None
    """Idempotency key: another item of the same key and body in the workspace is the same item."""
    priority: int | None = None
    """None: that of its kind."""
    delay: timedelta = timedelta(0)
    """How long it waits at least from when it is written."""


@dataclass(frozen=True, slots=True)
class FollowUp:
    """An item that is written when its parent completes."""

    place: int
    """Place among the follow-ups of its parent, from 0. Those in `after` have lower ones: no cycle."""
    work: Checked
    after: tuple["FollowUp | UUID", ...]
    options: Options


@dataclass(slots=True)
class Effects:
    """Collects what one attempt leaves."""

    checks: Checks
    _usage: dict[str, float] = field(default_factory=dict)
    _follow_ups: list[FollowUp] = field(default_factory=list)
    _bytes: int = 0

    @property
    def usage(self) -> Mapping[str, float]:
        """What was used, by name."""
        return MappingProxyType(self._usage)

    @property
    def follow_ups(self) -> Sequence[FollowUp]:
        """The items to write, in order of their places."""
        return tuple(self._follow_ups)

    def use(self, **amounts: float) -> None:
        """Adds to what was used; all of it or nothing.

        Raises:
            Invalid: an amount has no proper name, is negative or not finite (`work.usage`).
        """
        faults = {
            name[:80]: fault
            for name, amount in amounts.items()
            if (fault := self._amount_fault(name, amount))
        }
        if len(self._usage.keys() | amounts.keys()) > _MAX_AMOUNTS:
            faults[""] = f"at most {_MAX_AMOUNTS} different amounts"
        if faults:
            raise Invalid("what was used cannot be counted", code="work.usage", fields=faults)
        for name, amount in amounts.items():
            self._usage[name] = self._usage.get(name, 0) + amount

    def follow_up(
        self, kind: Kind[Payload], payload: Payload, after: Sequence[FollowUp | UUID], options: Options
    ) -> FollowUp:
        """Notes an item to be written.

        Raises:
            Invalid: the registry refuses its kind or payload, or the rest of it cannot be (`work.follow_up`).
        """
        work = self.checks.check(kind.name, payload)
        size = len(work.payload.encode())
        if faults := self._faults(size, after, options):
            raise Invalid(f"{kind.name} cannot follow", code="work.follow_up", fields=faults)
        follow_up = FollowUp(len(self._follow_ups), work, tuple(dict.fromkeys(after)), options)
        self._follow_ups.append(follow_up)
        self._bytes += size
        return follow_up

    def _faults(self, size: int, after: Sequence[FollowUp | UUID], options: Options) -> dict[str, str]:
        faults = _option_faults(options)
        if len(self._follow_ups) >= MAX_FOLLOW_UPS:
            faults[""] = f"at most {MAX_FOLLOW_UPS} items follow one"
        if self._bytes + size > MAX_FOLLOW_UP_BYTES:
            faults["payload"] = f"at most {MAX_FOLLOW_UP_BYTES} bytes for all that follow one"
        if len(after) > MAX_AFTER:
            faults["after"] = f"at most {MAX_AFTER} items"
        elif not all(isinstance(each, UUID) or self._is_ours(each) for each in after):
            faults["after"] = "ids of items, or earlier follow-ups of the same one"
        return faults

    def _amount_fault(self, name: str, amount: float) -> str:
        if not _AMOUNT.fullmatch(name):
            return "a-z, 0-9 and _, at most 64, a letter first"
        is_number = isinstance(amount, int | float) and not isinstance(amount, bool)
        if not is_number or not 0 <= amount <= MAX_AMOUNT or self._usage.get(name, 0) + amount > MAX_AMOUNT:
            return f"a number from 0 to {MAX_AMOUNT:g} in all"
        return ""

    def _is_ours(self, other: FollowUp) -> bool:
        return other.place < len(self._follow_ups) and self._follow_ups[other.place] is other


def _option_faults(options: Options) -> dict[str, str]:
    rules = {
        "key": (_is_line(options.key), f"1 to {MAX_KEY} characters that can be printed"),
        "source": (_is_line(options.source), f"1 to {MAX_KEY} characters that can be printed"),
        "priority": (
            options.priority is None or options.priority in PRIORITIES,
            f"from {PRIORITIES[0]} to {PRIORITIES[-1]}",
        ),
        "delay": (timedelta(0) <= options.delay <= MAX_WAIT, f"at most {MAX_WAIT.days} days"),
    }
    return {field: rule for field, (holds, rule) in rules.items() if not holds}


def _is_line(text: str | None) -> bool:
    return text is None or (1 <= len(text) <= MAX_KEY and text.isprintable())
