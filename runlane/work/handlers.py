"""The `@handler` decorator and the context that a handler receives.

A handler's usage and follow-ups are buffered while it runs. Follow-ups are written in the transaction that
completes the item, so a failed attempt creates none and a retried item creates them once.
"""

import inspect
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Generic, Protocol, TypeVar
from uuid import UUID

from runlane.core.errors import Invalid
from runlane.work.effects import FollowUp, FollowUpOptions
from runlane.work.kinds import WorkKind
from runlane.work.payloads import Payload

PayloadT = TypeVar("PayloadT", bound=Payload)
PayloadT_co = TypeVar("PayloadT_co", bound=Payload, covariant=True)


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
    """A handler's interface to the queue. It does not commit the handler's own writes."""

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

    async def progress(self, note: str, done: int | None = None, total: int | None = None) -> None:
        """Report progress, on a best-effort basis. Only the latest report is stored."""

    def use(self, **amounts: float) -> None:
        """Add to the item's usage counters, as in `use(tokens=812)`. Failed attempts count too."""

    def follow_up(
        self,
        kind: WorkKind[Payload],
        payload: Payload,
        *,
        after: Sequence[FollowUp | UUID] = (),
        options: FollowUpOptions = FollowUpOptions(),  # noqa: B008  # frozen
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
