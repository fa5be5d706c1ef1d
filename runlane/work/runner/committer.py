"""Marking a work item as done in the same transaction as the database writes that its handler requested."""

import asyncio
import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import date, datetime, time, timedelta
from itertools import groupby
from typing import Any, Final
from uuid import UUID

import structlog

from runlane.bridge.events.payloads.work import ApplicationEmitted
from runlane.core import names
from runlane.core.backoff import Backoff
from runlane.db.connection import Connection, Pool
from runlane.db.errors import DRIVER_ERRORS, is_timeout, is_unavailable
from runlane.work import application_events
from runlane.work.chains import Chain
from runlane.work.completion import complete_items, enqueue_follow_ups
from runlane.work.functions import CommitContext, WorkerFunctions
from runlane.work.kinds import AnyKind
from runlane.work.leases import confirm_stops
from runlane.work.logs import record_logs
from runlane.work.model import ClaimedItem, ReportResult
from runlane.work.registry import load_kinds
from runlane.work.runner.in_flight import InFlightItem, follow_up_items, parse_storable, success_result
from runlane.work.usage import record_usage
from runlane_sdk._transport.protocol import EventSpec, FollowUpSpec, SuccessMessage, build_follow_up
from runlane_sdk._values.codec import Codec
from runlane_sdk._values.json_limits import MAX_DEPTH
from runlane_sdk.effects import AttemptEffects

log = structlog.get_logger(__name__)

TRANSACTION_TIMEOUT_S: Final = 300.0
MAX_TRANSACTIONS: Final = 8
"""How often a transaction may lose a conflict or its connection before the attempt counts as failed."""

_CODECS: Final[Mapping[str, Codec[Any]]] = {
    "bytea": Codec(bytes),
    "date": Codec(date),
    "interval": Codec(timedelta),
    **dict.fromkeys(("time", "timetz"), Codec(time)),
    **dict.fromkeys(("timestamp", "timestamptz"), Codec(datetime)),
}
"""SQL types whose arguments arrive as JSON strings, which asyncpg does not accept for them."""


@dataclass(frozen=True, slots=True)
class Committer:
    pool: Pool
    functions: WorkerFunctions
    kinds: Mapping[str, AnyKind]  # The kinds of work item that this worker runs.

    def is_needed(self, message: SuccessMessage) -> bool:
        """Return whether a successful work item needs its own transaction to store its result.

        Most results share a transaction with others. A result needs its own if the handler requested database
        writes, events, runs, or new work items of a kind that this worker does not run.
        """
        has_other_kinds = any(spec.kind not in self.kinds for spec in message.follow_ups)
        return bool(message.writes or message.events or message.run_starts or has_other_kinds)

    async def commit(
        self, item: InFlightItem, message: SuccessMessage, statements: Collection[str] = ()
    ) -> ReportResult:
        """Mark a work item as done and make its handler's database writes, in one transaction.

        The writes happen exactly once. If the database is down, this waits for it. `statements` lists the SQL
        statements that the handler is allowed to run.

        Raises:
            Exception: A requested write or new work item failed. The transaction was rolled back.
        """
        backoff, transactions = Backoff(), 0
        while True:
            ref, is_connected = item.claimed.ref, False
            try:
                async with self.pool.acquire() as conn, conn.transaction():
                    is_connected, transactions = True, transactions + 1
                    async with asyncio.timeout(TRANSACTION_TIMEOUT_S):
                        result = await self._write(conn, item, message, statements)
                if ref == item.claimed.ref:  # Otherwise this worker has claimed the item again meanwhile.
                    return result
            except DRIVER_ERRORS as error:
                can_repeat = is_unavailable(error) and not is_timeout(error)
                if is_connected and not (can_repeat and transactions < MAX_TRANSACTIONS):
                    raise
                log.warning("work_commit_repeated", **item.log_fields, error=type(error).__name__)
                await asyncio.sleep(backoff.next().total_seconds())

    async def _write(
        self, conn: Connection, item: InFlightItem, message: SuccessMessage, statements: Collection[str]
    ) -> ReportResult:
        workspace_id = item.claimed.workspace_id
        kinds = await self._kinds_of(conn, workspace_id, message.follow_ups)
        success = await success_result(item, message, kinds)
        (result,) = await complete_items(conn, [success])
        await record_logs(conn, [(success.ref, item.log)])
        if result.rejection or result.is_repeat:
            await record_usage(conn, [success])
            await confirm_stops(conn, [success.ref])
            return result
        context = CommitContext(conn, success.ref.workspace_id, success.ref.id, AttemptEffects())
        for name, writes in groupby(message.writes, key=lambda write: write.name):
            if name in statements:
                await _run_statement(conn, name, [json.loads(write.args) for write in writes])
                continue
            for write in writes:  # Only one of the branches runs.
                await self.functions.write(context, name, write.args)
        specs = [build_follow_up(each) for each in context.effects.follow_ups]
        follow_ups = follow_up_items(specs, await self._kinds_of(conn, workspace_id, specs))
        await enqueue_follow_ups(conn, [replace(success, follow_ups=follow_ups)])
        if message.events:
            await _publish(conn, item.claimed, message.events)
        if message.run_starts:
            depth = MAX_DEPTH + 1  # The input is one field of a start.
            starts = [
                (each.workflow, parse_storable(each.start, "input", depth)) for each in message.run_starts
            ]
            await application_events.queue_runs(conn, workspace_id, starts, Chain.of(item.claimed.provenance))
        # If a writer swallowed a database error, COMMIT would roll back silently. This raises instead.
        await conn.execute("SELECT")
        return result

    async def _kinds_of(
        self, conn: Connection, workspace_id: UUID, specs: Sequence[FollowUpSpec]
    ) -> Mapping[str, AnyKind]:
        others = {spec.kind for spec in specs} - self.kinds.keys()
        return {**await load_kinds(conn, workspace_id, others), **self.kinds} if others else self.kinds


async def _publish(conn: Connection, item: ClaimedItem, specs: Sequence[EventSpec]) -> None:
    payloads = [
        ApplicationEmitted(
            name=spec.name, data=parse_storable(spec.data, "event"), item_id=item.id, kind=item.kind
        )
        for spec in specs
    ]
    subject, traceparent = names.work_item_subject(item.id), item.provenance.get("traceparent")
    await application_events.publish(
        conn,
        item.workspace_id,
        subject,
        payloads,
        traceparent=str(traceparent or ""),
        emitter=Chain.of(item.provenance),
    )


async def _run_statement(conn: Connection, sql: str, rows: Sequence[Sequence[object]]) -> None:
    statement = await conn.prepare(sql)
    types = [parameter.name.removesuffix("[]") for parameter in statement.get_parameters()]
    for row in rows:
        if len(row) != len(types):
            raise ValueError(f"The statement {sql!r:.200} takes {len(types)} arguments, not {len(row)}.")
    await statement.executemany([list(map(_restore_type, row, types, strict=True)) for row in rows])


def _restore_type(value: object, sql_type: str) -> object:
    if value is None or sql_type not in _CODECS:
        return value
    if isinstance(value, list):
        return [_restore_type(element, sql_type) for element in value]
    return _CODECS[sql_type].decode(json.dumps(value))
