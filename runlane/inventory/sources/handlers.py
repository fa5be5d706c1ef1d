"""The work queue handler that syncs a source. The queue worker does the work, since it needs a secret."""

from typing import Final

from runlane.work import kinds
from runlane.work.payloads import SourceSync
from runlane_sdk.effects import Function
from runlane_sdk.handlers import HandlerContext, handler

SYNC: Final = Function("source.sync", SourceSync, type(None))


@handler(kinds.SYNC_SOURCE)
async def sync_source(context: HandlerContext[SourceSync]) -> None:
    await context.call(SYNC, context.item.payload)
