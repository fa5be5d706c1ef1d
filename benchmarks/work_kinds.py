"""The no-op work kind of the benchmarks, imported by handler processes."""

import time
from typing import Final

from runlane_sdk import HandlerContext, Payload, WorkKind, handler


class NoopPayload(Payload):
    """A payload with the Unix time of the request, if start latency is being measured."""

    requested_at: float | None = None


NOOP: Final = WorkKind(name="noop", payload=NoopPayload)


@handler(NOOP)
async def noop(context: HandlerContext[NoopPayload]) -> None:
    """Record the start latency."""
    if requested_at := context.item.payload.requested_at:
        context.use(waited_ms=1000 * (time.time() - requested_at))
