"""Handlers: the functions that do the work of a kind, and what each is given. Pure."""

import inspect
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Generic, Protocol, TypeVar
from uuid import UUID

from runlane.core.errors import Invalid
from runlane.work.effects import FollowUp, Options
from runlane.work.kinds import Kind
from runlane.work.payloads import Payload

PayloadT = TypeVar("PayloadT", bound=Payload)
PayloadT_co = TypeVar("PayloadT_co", bound=Payload, covariant=True)


@dataclass(frozen=True, slots=True)
class Item(Generic[PayloadT_co]):
    """The work item that a handler is called for."""

    id: UUID
    workspace_id: UUID
    kind: str
    payload: PayloadT_co
    attempt: int
    """Grows with each claim and never repeats: what a handler writes elsewhere may carry it as a fence."""


class Context(Protocol[PayloadT_co]):
    """What a handler may ask and say while it works. Nothing here commits what the handler itself wrote."""

    @property
    def item(self) -> Item[PayloadT_co]:
        """What is to be done."""

    @property
    def is_cancelled(self) -> bool:
        """Whether to stop: cancelled, or no longer ours. The result is refused in either case."""

    async def extend_lease(self, duration: timedelta) -> bool:
        """Holds the item for at least this long from now; returns whether it is still ours.

        Leases are renewed while the handler lives. This is for one that is about to be silent for longer.
        """

    async def progress(self, note: str, done: int | None = None, total: int | None = None) -> None:
        """Tells people how far the work is; what was told last is shown. May get lost."""

    def use(self, **amounts: float) -> None:
        """Adds to what the item has used, by name: `use(tokens=812)`. Kept for failed attempts too."""

    def follow_up(
        self,
        kind: Kind[Payload],
        payload: Payload,
        *,
        after: Sequence[FollowUp | UUID] = (),
        options: Options = Options(),  # noqa: B008  # frozen
    ) -> FollowUp:
        """Has another item done after this one and all of `after`: written if and when this one ends well."""


Run = Callable[[Context[PayloadT]], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Handler(Generic[PayloadT]):
    """What does the work of a kind."""

    kind: Kind[PayloadT]
    run: Run[PayloadT]


def handler(kind: Kind[PayloadT]) -> Callable[[Run[PayloadT]], Handler[PayloadT]]:
    """Makes an async function the handler of a kind; a package then adds it to the registry.

    A handler runs at least once: it may be called again after it has done everything, and must then do no
    harm. It fails by raising (`Transient`, `Permanent`, see `runlane.work.failures`), succeeds by returning.

    Raises:
        Invalid: it is no async function of one argument (`kind.handler`).
    """

    def bind(run: Run[PayloadT]) -> Handler[PayloadT]:
        if not inspect.iscoroutinefunction(run) or len(inspect.signature(run).parameters) != 1:
            raise Invalid(
                f"the handler of {kind.name} must be an async function of one argument, its context",
                code="kind.handler",
            )
        return Handler(kind, run)

    return bind
