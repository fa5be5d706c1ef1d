"""The `@handler` decorator and the context that a handler receives.

A handler's usage and follow-ups are buffered while it runs. Follow-ups are written in the transaction that
completes the item, so a failed attempt creates none and a retried item creates them once.
"""

import inspect
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from types import MappingProxyType
from typing import Final, Generic, Protocol, TypeVar
from uuid import UUID

from runlane.core.errors import Invalid
from runlane.work.effects import ArgsT, Function, ResultT, Writer
from runlane.work.kinds import PRIORITIES, WorkKind
from runlane.work.payloads import Payload

MAX_FOLLOW_UPS: Final = 1_000
MAX_FOLLOW_UP_BYTES: Final = 8 * 1024 * 1024  # Total of all payloads, which share one transaction.
MAX_DEPENDENCIES: Final = 1_000
MAX_KEY_LENGTH: Final = 255  # Applies to idempotency keys and sources.
MAX_START_DELAY: Final = timedelta(days=366)
MAX_AMOUNT: Final = 1e15  # A float represents every integer up to this exactly.
MAX_USAGE_COUNTERS: Final = 50
_COUNTER_NAME: Final = re.compile(r"[a-z][a-z0-9_]{0,63}")

PayloadT = TypeVar("PayloadT", bound=Payload)
PayloadT_co = TypeVar("PayloadT_co", bound=Payload, covariant=True)


@dataclass(frozen=True, slots=True)
class ValidatedWork:
    """A kind that has a handler, and a payload that is valid for it."""

    kind: WorkKind[Payload]
    payload: str
    """JSON with sorted keys, so that equal payloads have equal text."""


class WorkValidator(Protocol):
    """The part of `KindRegistry` that validates follow-ups."""

    def check(self, name: str, payload: Payload | Mapping[str, object]) -> ValidatedWork:
        """Validate a payload for the named kind."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FollowUpOptions:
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

    index: int
    """Position among the parent's follow-ups. Dependencies have lower indexes, which rules out cycles."""
    work: ValidatedWork
    after: tuple["FollowUp | UUID", ...]
    options: FollowUpOptions


@dataclass(slots=True)
class AttemptEffects:
    """The usage and follow-ups of one attempt."""

    validator: WorkValidator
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
        errors = {
            name[:80]: error
            for name, amount in amounts.items()
            if (error := self._amount_error(name, amount))
        }
        if len(self._usage.keys() | amounts.keys()) > MAX_USAGE_COUNTERS:
            errors[""] = f"An attempt can report at most {MAX_USAGE_COUNTERS} usage counters."
        if errors:
            raise Invalid("The reported usage is not valid.", code="work.usage", fields=errors)
        for name, amount in amounts.items():
            self._usage[name] = self._usage.get(name, 0) + amount

    def follow_up(
        self,
        kind: WorkKind[Payload],
        payload: Payload,
        after: Sequence[FollowUp | UUID],
        options: FollowUpOptions,
    ) -> FollowUp:
        """Validate and buffer a follow-up.

        Raises:
            Invalid: The registry rejects the kind or payload, or a limit is exceeded (`work.follow_up`).
        """
        work = self.validator.check(kind.name, payload)
        size = len(work.payload.encode())
        if errors := self._follow_up_errors(size, after, options):
            raise Invalid(f"The {kind.name} follow-up is not valid.", code="work.follow_up", fields=errors)
        follow_up = FollowUp(len(self._follow_ups), work, tuple(dict.fromkeys(after)), options)
        self._follow_ups.append(follow_up)
        self._bytes += size
        return follow_up

    def _follow_up_errors(
        self, size: int, after: Sequence[FollowUp | UUID], options: FollowUpOptions
    ) -> dict[str, str]:
        errors = _option_errors(options)
        if len(self._follow_ups) >= MAX_FOLLOW_UPS:
            errors[""] = f"An item can have at most {MAX_FOLLOW_UPS} follow-ups."
        if self._bytes + size > MAX_FOLLOW_UP_BYTES:
            errors["payload"] = f"All follow-up payloads must fit in {MAX_FOLLOW_UP_BYTES} bytes."
        if len(after) > MAX_DEPENDENCIES:
            errors["after"] = f"An item can have at most {MAX_DEPENDENCIES} dependencies, not {len(after)}."
        elif not all(isinstance(dep, UUID) or self._contains(dep) for dep in after):
            errors["after"] = "Dependencies must be item ids or earlier follow-ups of the same attempt."
        return errors

    def _amount_error(self, name: str, amount: float) -> str:
        if not _COUNTER_NAME.fullmatch(name):
            return "Use up to 64 characters from a-z, 0-9 and _, starting with a letter."
        is_number = isinstance(amount, int | float) and not isinstance(amount, bool)
        if not is_number or not 0 <= amount <= MAX_AMOUNT or self._usage.get(name, 0) + amount > MAX_AMOUNT:
            return f"The amount and its total must be numbers from 0 to {MAX_AMOUNT:g}."
        return ""

    def _contains(self, other: FollowUp) -> bool:
        return other.index < len(self._follow_ups) and self._follow_ups[other.index] is other


def _option_errors(options: FollowUpOptions) -> dict[str, str]:
    errors = {}
    for name, text in (("key", options.key), ("source", options.source)):
        if text is not None and not (1 <= len(text) <= MAX_KEY_LENGTH and text.isprintable()):
            errors[name] = f"The {name} must have 1 to {MAX_KEY_LENGTH} printable characters."
    if options.priority is not None and options.priority not in PRIORITIES:
        errors["priority"] = f"The priority must be from {PRIORITIES[0]} to {PRIORITIES[-1]}."
    if not timedelta(0) <= options.delay <= MAX_START_DELAY:
        errors["delay"] = f"The delay must be from 0 to {MAX_START_DELAY.days} days, not {options.delay}."
    return errors


@dataclass(frozen=True, slots=True)
class CurrentItem(Generic[PayloadT_co]):
    """The work item that a handler is processing."""

    id: UUID
    workspace_id: UUID
    kind: str
    payload: PayloadT_co
    attempt: int
    """Increases with every claim, so it can serve as a fencing token for external writes."""


class HandlerContext(Protocol[PayloadT_co]):
    """A handler's interface to the queue."""

    @property
    def item(self) -> CurrentItem[PayloadT_co]:
        """The item to process."""

    @property
    def is_cancelled(self) -> bool:
        """Whether the item was cancelled or its lease was lost. If so, the result will be rejected."""

    async def extend_lease(self, duration: timedelta) -> bool:
        """Keep the lease for at least `duration` from now. Return whether the worker still holds it.

        Leases are renewed automatically. Use this if the worker may be unresponsive for longer than one
        lease.
        """

    async def call(self, function: Function[ArgsT, ResultT], args: ArgsT) -> ResultT:
        """Run a function in the worker. Its errors are raised as `TransientError` or `PermanentError`."""

    def commit(self, writer: Writer[ArgsT], args: ArgsT) -> None:
        """Run a writer in the transaction that completes the item, if the handler succeeds."""

    def progress(self, note: str, done: int | None = None, total: int | None = None) -> None:
        """Report progress, on a best-effort basis. Only the latest report is stored."""

    def use(self, **amounts: float) -> None:
        """Add to the item's usage counters, as in `use(tokens=812)`. Failed attempts count too."""

    def follow_up(
        self,
        kind: WorkKind[Payload],
        payload: Payload,
        *,
        after: Sequence[FollowUp | UUID] = (),
        options: FollowUpOptions = FollowUpOptions(),
    ) -> FollowUp:
        """Enqueue another item if this one succeeds. It runs once all items in `after` are done."""


HandlerFunction = Callable[[HandlerContext[PayloadT]], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class WorkHandler(Generic[PayloadT]):
    """A kind and the function that processes its items."""

    kind: WorkKind[PayloadT]
    run: HandlerFunction[PayloadT]


def handler(kind: WorkKind[PayloadT]) -> Callable[[HandlerFunction[PayloadT]], WorkHandler[PayloadT]]:
    """Declare an async function as a kind's handler. Pass the result to `KindRegistry.add`.

    Handlers run at least once, so they must be idempotent. A handler succeeds by returning and fails by
    raising; `runlane.work.failures` decides whether the failure is retried.

    Raises:
        Invalid: The function is not async or does not take exactly one argument (`kind.handler`).
    """

    def bind(run: HandlerFunction[PayloadT]) -> WorkHandler[PayloadT]:
        if not inspect.iscoroutinefunction(run) or len(inspect.signature(run).parameters) != 1:
            detail = f"The handler of {kind.name} must be an async function with one argument, the context."
            raise Invalid(detail, code="kind.handler")
        return WorkHandler(kind, run)

    return bind
