"""Completion of an item together with its handler's writes, in a transaction of their own."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

import structlog

from runlane.core.tasks import new_backoff
from runlane.db.connection import Connection, Pool
from runlane.db.errors import DRIVER_ERRORS, is_timeout, is_unavailable
from runlane.work.completion import complete_items, enqueue_follow_ups
from runlane.work.functions import CommitContext, WorkerFunctions
from runlane.work.handlers import AttemptEffects
from runlane.work.model import AttemptSuccess, ReportResult
from runlane.work.registry import KindRegistry
from runlane.work.runner.in_flight import InFlightItem, follow_up_item
from runlane.work.runner.ipc import WriteSpec, build_follow_up

log = structlog.get_logger(__name__)

MAX_TRANSACTIONS: Final = 8
"""How often a transaction may lose a conflict or its connection before the attempt counts as failed."""


@dataclass(frozen=True, slots=True)
class Committer:
    pool: Pool
    functions: WorkerFunctions
    registry: KindRegistry

    async def commit(
        self, item: InFlightItem, success: AttemptSuccess, writes: Sequence[WriteSpec]
    ) -> ReportResult:
        """Complete an item and run its writers exactly once, waiting for the database if it is down.

        Raises:
            Exception: The error of a writer or follow-up. The transaction was rolled back.
        """
        backoff, transactions = new_backoff(), 0
        while True:
            ref, is_connected = item.claimed.ref, False
            try:
                async with self.pool.acquire() as conn, conn.transaction():
                    is_connected, transactions = True, transactions + 1
                    result = await self._write(conn, replace(success, ref=ref), writes)
                if ref == item.claimed.ref:  # Otherwise this worker has claimed the item again meanwhile.
                    return result
            except DRIVER_ERRORS as error:
                can_repeat = is_unavailable(error) and not is_timeout(error)
                if is_connected and not (can_repeat and transactions < MAX_TRANSACTIONS):
                    raise
                log.warning("work_commit_repeated", **item.log_fields, error=type(error).__name__)
                await asyncio.sleep(backoff.next().total_seconds())

    async def _write(
        self, conn: Connection, success: AttemptSuccess, writes: Sequence[WriteSpec]
    ) -> ReportResult:
        (result,) = await complete_items(conn, [success])
        if result.rejection or result.is_repeat:
            return result
        context = CommitContext(conn, success.ref.workspace_id, success.ref.id, AttemptEffects(self.registry))
        for write in writes:
            await self.functions.write(context, write.name, write.args)
        follow_ups = tuple(follow_up_item(build_follow_up(each)) for each in context.effects.follow_ups)
        await enqueue_follow_ups(conn, [replace(success, follow_ups=follow_ups)])
        # If a writer swallowed a database error, COMMIT would roll back silently. This raises instead.
        await conn.execute("SELECT")
        return result
