"""The kind of work of the bench, which does nothing. Imported by the processes that run handlers."""

import time
from typing import Final

from runlane.work import HandlerContext, KindRegistry, Payload, WorkKind, handler


class Nothing(Payload):
    """`requested_at`: seconds since 1970 before the request was sent, where the wait is measured."""

    requested_at: float | None = None


NOOP: Final = WorkKind(name="noop", payload=Nothing)


@handler(NOOP)
async def noop(context: HandlerContext[Nothing]) -> None:
    """Says how long after the request it began, if that is asked."""
    if requested_at := context.item.payload.requested_at:
        context.use(waited_ms=1000 * (time.time() - requested_at))


def register(registry: KindRegistry) -> None:
    """Tells Runlane of the kind and its handler."""
    registry.declare(NOOP)
    registry.add(noop)
