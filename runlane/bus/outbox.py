# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The transactional outbox: the complete event log, of which the Redis stream holds the newest part.

Producers insert events in the transaction that causes them, so both commit or neither does. The leading
relay later gives each event a gapless sequence number (`bus_seq`). Source: Event bridge, Publishing.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final, cast
from uuid import UUID

from sqlalchemy import select, update

from runlane.bus.counters import OVERSIZED_EVENTS, SWALLOWED_EVENTS, UNKNOWN_EVENTS
from runlane.core import names, tracing
from runlane.core.errors import TooLarge, UnknownEvent
from runlane.db import query
from runlane.db.connection import Connection, Record, encode_json
from runlane.db.errors import DRIVER_ERRORS
from runlane.db.locks import RELAY_ITERATION, try_lock
from runlane.db.tables import bus_state, outbox
from runlane.events import BusEvent, Envelope, require_publishable
from runlane.events.sizes import MAX_DATA_BYTES, is_too_large

PARTITION_DAYS_AHEAD: Final = 7
INSERT_CHUNK: Final = 1_000
BEST_EFFORT_TIMEOUT_S: Final = 2.0

LANE_DEAD_AFTER: Final = timedelta(minutes=10)
"""Heartbeat age at which the relay stops waiting for a lane. The lane later catches up from the outbox."""

LANE_ACTIVE_WITHIN: Final = timedelta(seconds=5)
"""A lane counts as active if it wrote its checkpoint within this time."""

WORKSPACE_PAGE_SIZE: Final = 500
"""Workspaces that the relay checks per iteration, in addition to those that own the oldest events."""

MIN_WORKSPACE_ID: Final = UUID(int=0)

_INSERT: Final = """
WITH written AS (
  INSERT INTO outbox (workspace_id, event_id, type, subject, attributes, data)
  SELECT e.workspace_id, e.event_id, e.type, e.subject, e.attributes::jsonb, e.data::jsonb
  FROM unnest($1::uuid[], $2::uuid[], $3::text[], $4::text[], $5::text[], $6::text[])
    WITH ORDINALITY AS e (workspace_id, event_id, type, subject, attributes, data, ordinal)
  ORDER BY e.ordinal
)
SELECT pg_notify($7, '')
"""


async def insert(conn: Connection, envelopes: Sequence[Envelope]) -> None:
    """Insert events in order and wake the relay on commit. Call this after taking the operation's row locks.

    Large batches are split to avoid blocking the event loop or hitting the statement timeout. The outbox does
    not deduplicate event ids: guard the insert with a conditional update in the same transaction.

    Raises:
        UnknownEvent: An event type is not in the catalog.
        TooLarge: `event.too_large`. None of the events is written.
    """
    for name in {e.type for e in envelopes}:
        _require_publishable(name)
    texts = [_encode(e) for e in envelopes]
    for start in range(0, len(envelopes), INSERT_CHUNK):
        chunk = slice(start, start + INSERT_CHUNK)
        await _insert(conn, envelopes[chunk], texts[chunk])


async def publish_best_effort(conn: Connection, envelopes: Sequence[Envelope]) -> bool:
    """Insert events in their own short transaction. On failure, log the error and return False.

    Call this outside a transaction, because an outer rollback would discard the events.
    """
    try:
        async with asyncio.timeout(BEST_EFFORT_TIMEOUT_S), conn.transaction():
            await insert(conn, envelopes)
    except (*DRIVER_ERRORS, UnknownEvent, TooLarge) as error:
        for event in envelopes:
            SWALLOWED_EVENTS.record(event.type, error=str(error), error_type=type(error).__name__)
        return False
    return True


async def get_traceparents(conn: Connection, workspace_id: UUID, sequences: Sequence[int]) -> dict[int, str]:
    """Return the W3C trace contexts of those events that have one, by sequence number."""
    traceparent = outbox.c.attributes["traceparent"].astext
    statement = select(outbox.c.bus_seq, traceparent).where(
        outbox.c.workspace_id == workspace_id, query.any_of(outbox.c.bus_seq, sequences)
    )
    return {sequence: text for sequence, text in await query.fetch_records(conn, statement) if text}


def _require_publishable(name: str) -> None:
    try:
        require_publishable(name)
    except UnknownEvent as error:
        UNKNOWN_EVENTS.record(name, reason=error.detail)
        raise


def _encode(envelope: Envelope) -> str:
    text = encode_json(envelope.data)
    if is_too_large(text):
        OVERSIZED_EVENTS.record(envelope.type)
        detail = f"The data of event '{envelope.type}' exceeds {MAX_DATA_BYTES} bytes. Use a smaller payload."
        raise TooLarge(detail, code="event.too_large")
    return text


async def _insert(conn: Connection, envelopes: Sequence[Envelope], texts: Sequence[str]) -> None:
    traceparent = tracing.current_traceparent()
    trace = {"traceparent": traceparent} if traceparent else {}
    await conn.execute(
        _INSERT,
        [e.workspace_id for e in envelopes],
        [e.id for e in envelopes],
        [e.type for e in envelopes],
        [e.subject for e in envelopes],
        [encode_json(e.attributes | trace) if e.attributes or trace else "{}" for e in envelopes],
        texts,
        names.OUTBOX_CHANNEL,
    )


@dataclass(frozen=True, slots=True)
class BusSnapshot:
    """The database state from which the relay plans an iteration."""

    last_seq: int  # Highest sequence number assigned.
    slowest: int | None  # Lowest checkpoint of the live lanes within the lag limit.
    slowest_active: int | None  # Lowest read position of the active lanes within the lag limit.
    oldest_unpublished: int | None  # Lowest sequence number not marked as published.
    has_more: bool  # Whether events are waiting for a sequence number.
    oldest_running: int  # Transaction id: the snapshot's xmin.
    next_transaction: int  # Transaction id: the snapshot's xmax.


@dataclass(frozen=True, slots=True)
class LagLimits:
    """The largest lag, in events, at which the relay still waits for a lane.

    `live` applies to lanes with a recent heartbeat, and `active` to those that recently made progress.
    """

    live: int
    active: int


NO_LAG_LIMITS: Final = LagLimits(2**62, 2**62)


@dataclass(frozen=True, slots=True)
class SequencedBatch:
    """Events that were just assigned the sequence numbers following `before`."""

    before: int
    events: list[BusEvent]
    complete_to_id: int  # Every visible row up to this id now has a sequence number.
    workspace_cursor: UUID = MIN_WORKSPACE_ID  # The next iteration starts after this workspace.


@dataclass(slots=True)
class Watermark:
    """The outbox id up to which all events are sequenced, so that the relay's scans can start after it.

    A long transaction keeps old row versions alive, and a scan from the start would have to skip them all.
    The watermark rises to a sequenced id once every transaction that could commit a lower id has ended and a
    later scan has left no such row. This assumes that a producer has a transaction id before it draws an
    outbox id, which holds if it has locked or written a row. Otherwise there is a brief race, so the relay
    resets the watermark periodically.
    """

    last_id: int = 0
    _sequenced_id: int = 0
    _candidate_id: int = 0
    _required_xmin: int | None = None
    _writers_ended: bool = False

    def observe_snapshot(self, bus: BusSnapshot) -> None:
        """Pick the next candidate for the watermark, and check whether a lower id could still commit."""
        if self._required_xmin is None and self._sequenced_id > self.last_id:
            self._candidate_id, self._required_xmin = self._sequenced_id, bus.next_transaction
        self._writers_ended = self._required_xmin is not None and bus.oldest_running >= self._required_xmin
        if not bus.has_more:
            self._advance()

    def observe_batch(self, sequenced: SequencedBatch, limit: int) -> None:
        """Account for a batch that was sequenced after the latest snapshot."""
        self._sequenced_id = max(self._sequenced_id, sequenced.complete_to_id)
        if len(sequenced.events) < limit or sequenced.complete_to_id > self._candidate_id:
            self._advance()

    def reset(self) -> None:
        self.last_id, self._required_xmin, self._writers_ended = 0, None, False

    def _advance(self) -> None:
        if self._writers_ended:
            self.last_id, self._required_xmin, self._writers_ended = self._candidate_id, None, False


_COLUMNS: Final = "bus_seq, event_id, type, workspace_id, subject, data, attributes, occurred_at"

_SNAPSHOT: Final = """
SELECT b.last_seq,
  (SELECT min(c.last_seq) FROM lane_checkpoints c
   WHERE c.heartbeat_at > clock_timestamp() - $2::interval AND c.paused_at IS NULL
     AND c.last_seq >= b.last_seq - $3::bigint) AS slowest,
  (SELECT min(c.read_seq) FROM lane_checkpoints c
   WHERE c.updated_at > clock_timestamp() - $4::interval AND c.paused_at IS NULL
     AND c.read_seq >= b.last_seq - $5::bigint) AS slowest_active,
  CASE WHEN b.published_seq < b.last_seq THEN b.published_seq + 1 END AS oldest_unpublished,
  EXISTS (SELECT 1 FROM outbox o WHERE o.bus_seq IS NULL AND o.id > $1) AS has_more,
  pg_snapshot_xmin(pg_current_snapshot())::text::bigint AS oldest_running,
  pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS next_transaction
FROM bus_state b
"""

# The row comparison forces the workspace index regardless of statistics. With the id index, each lookup for a
# workspace with few events would scan the whole backlog.
_WORKSPACE_BACKLOG: Final = """
SELECT created_at, id, workspace_id FROM outbox
WHERE (workspace_id, id) > (w.id, (SELECT id FROM window_end)) AND workspace_id <= w.id AND bus_seq IS NULL
ORDER BY workspace_id, id
"""

# Selects the oldest events and, if they fill the batch, also the first events of other workspaces, so that no
# workspace waits for another's backlog. The round-robin order continues from the previous iteration;
# otherwise the workspaces with the oldest events would always come first.
_ASSIGN_SEQUENCES: Final = f"""
WITH oldest AS MATERIALIZED (
  SELECT created_at, id, workspace_id FROM outbox WHERE bus_seq IS NULL AND id > $3 ORDER BY id LIMIT $1
), window_end AS MATERIALIZED (
  SELECT max(id) AS id, count(*) AS events FROM oldest
), page AS MATERIALIZED (
  SELECT id FROM workspaces WHERE id > $4 AND (SELECT events FROM window_end) = $1 ORDER BY id LIMIT $5
), waiting AS MATERIALIZED (
  SELECT w.id FROM page w CROSS JOIN LATERAL ({_WORKSPACE_BACKLOG} LIMIT 1) o
), behind AS MATERIALIZED (
  SELECT o.* FROM waiting w CROSS JOIN LATERAL (
    {_WORKSPACE_BACKLOG} LIMIT (SELECT $1 / greatest(count(*), 1) + 1 FROM waiting)
  ) o
), seen AS MATERIALIZED (
  SELECT *, row_number() OVER (PARTITION BY workspace_id ORDER BY id) AS turn
  FROM (TABLE oldest UNION ALL TABLE behind) each
), numbered AS MATERIALIZED (
  SELECT created_at, id, workspace_id, turn,
    row_number() OVER (ORDER BY turn, workspace_id <= $4, workspace_id) AS place
  FROM seen ORDER BY place LIMIT $1
), left_over AS (
  SELECT min(id) AS id FROM oldest WHERE id NOT IN (SELECT id FROM numbered)
), served AS (
  SELECT CASE
    WHEN (SELECT count(*) FROM seen WHERE turn = 1) > (SELECT count(*) FROM numbered WHERE turn = 1)
      THEN (SELECT workspace_id FROM numbered ORDER BY place DESC LIMIT 1)
    WHEN (SELECT count(*) FROM page) = $5 THEN (SELECT id FROM page ORDER BY id DESC LIMIT 1)
    ELSE '{MIN_WORKSPACE_ID}'
  END AS served_to
), given AS (
  UPDATE outbox SET bus_seq = $2::bigint + n.place FROM (SELECT created_at, id, place FROM numbered) n
  WHERE outbox.created_at = n.created_at AND outbox.id = n.id
  RETURNING {_COLUMNS}
)
SELECT given.*, coalesce(left_over.id - 1, window_end.id) AS none_left_to, served.served_to
FROM given, left_over, window_end, served
"""

_READ_RANGE: Final = f"""
SELECT {_COLUMNS} FROM outbox WHERE bus_seq BETWEEN $1 AND $2 ORDER BY bus_seq LIMIT $3
"""


async def read_snapshot(
    conn: Connection, after_id: int = 0, lag_limits: LagLimits = NO_LAG_LIMITS
) -> BusSnapshot:
    """Read the relay's view of the bus. Only rows after `after_id` count as waiting."""
    (row,) = await conn.fetch(
        _SNAPSHOT, after_id, LANE_DEAD_AFTER, lag_limits.live, LANE_ACTIVE_WITHIN, lag_limits.active
    )
    return BusSnapshot(*row.values())


async def assign_sequences(
    conn: Connection, limit: int, after_id: int = 0, after_workspace: UUID = MIN_WORKSPACE_ID
) -> SequencedBatch | None:
    """Assign sequence numbers to up to `limit` events, round-robin by workspace and in id order within each.

    Run this in its own transaction: the numbers become final on commit, and a rollback leaves no gap. Returns
    None if another relay holds the lock.
    """
    if not await try_lock(conn, RELAY_ITERATION):
        return None
    before: int = await conn.fetchval("SELECT last_seq FROM bus_state FOR UPDATE")
    # This must be a separate statement so that its snapshot is taken after the lock.
    rows = await conn.fetch(_ASSIGN_SEQUENCES, limit, before, after_id, after_workspace, WORKSPACE_PAGE_SIZE)
    if not rows:
        return SequencedBatch(before, [], 0)
    await conn.execute(
        "UPDATE bus_state SET last_seq = $1, updated_at = clock_timestamp()", before + len(rows)
    )
    events = sorted((_to_event(row) for row in rows), key=lambda event: event.sequence)
    return SequencedBatch(before, events, rows[0]["none_left_to"], rows[0]["served_to"])


async def read(conn: Connection, first: int, last: int, limit: int) -> list[BusEvent]:
    """Read up to `limit` events from sequence `first` to `last` inclusive. Index: outbox_bus_seq."""
    return [_to_event(row) for row in await conn.fetch(_READ_RANGE, first, last, limit)]


async def get_event_id(conn: Connection, number: int) -> UUID | None:
    """Return the id of the event with this sequence number, or None if it has been pruned."""
    statement = select(outbox.c.event_id).where(outbox.c.bus_seq == number)
    return cast("UUID | None", await query.fetch_value(conn, statement))


async def mark_published(conn: Connection, last: int) -> None:
    """Record that every event up to `last` is on the stream, without updating any outbox row. Idempotent."""
    await conn.execute(
        "UPDATE bus_state SET published_seq = $1, updated_at = clock_timestamp() WHERE published_seq < $1",
        last,
    )


async def begin_epoch(conn: Connection, base: int) -> int:
    """Record that the stream was created at sequence `base`. Return how often it has been created."""
    values = {"epoch": bus_state.c.epoch + 1, "base_seq": base, "updated_at": query.clock_timestamp()}
    return int(await query.fetch_value(conn, update(bus_state).values(values).returning(bus_state.c.epoch)))


async def ensure_partitions(conn: Connection) -> int:
    """Create the missing daily partitions from today onward and return their number."""
    return int(await conn.fetchval("SELECT runlane_ensure_outbox_partitions($1)", PARTITION_DAYS_AHEAD))


def _to_event(row: Record) -> BusEvent:
    envelope = Envelope(
        id=row["event_id"],
        type=row["type"],
        workspace_id=row["workspace_id"],
        subject=row["subject"],
        data=row["data"],
        attributes=row["attributes"],
    )
    return BusEvent(envelope, row["bus_seq"], row["occurred_at"])
