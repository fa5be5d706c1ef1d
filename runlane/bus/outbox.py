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
from runlane.core import names
from runlane.core.errors import TooLarge, UnknownEvent
from runlane.db import query
from runlane.db.connection import Connection, Record, encode_json
from runlane.db.errors import DRIVER_ERRORS
from runlane.db.locks import RELAY_TURN, try_lock
from runlane.db.tables import bus_state, outbox
from runlane.events import BusEvent, Envelope, require_publishable
from runlane.events.sizes import MAX_DATA, is_too_large

PARTITION_DAYS_AHEAD: Final = 7
INSERT_CHUNK: Final = 1_000
QUIET_S: Final = 2.0

LANE_DEAD_AFTER: Final = timedelta(minutes=10)
"""Heartbeat age at which the relay stops waiting for a lane. The lane later catches up from the outbox."""

MOVES_WITHIN: Final = timedelta(seconds=5)
"""A lane counts as active if it wrote its checkpoint within this time."""

WORKSPACES: Final = 500
"""Workspaces that the relay checks per iteration, in addition to those that own the oldest events."""

FIRST: Final = UUID(int=0)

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
        UnknownEvent: An event type is reserved or not in the catalog.
        TooLarge: `event.too_large`. None of the events is written.
    """
    for name in {e.type for e in envelopes}:
        _require_publishable(name)
    texts = [_encode(e) for e in envelopes]
    for start in range(0, len(envelopes), INSERT_CHUNK):
        chunk = slice(start, start + INSERT_CHUNK)
        await _insert(conn, envelopes[chunk], texts[chunk])


async def publish_quietly(conn: Connection, envelopes: Sequence[Envelope]) -> bool:
    """Insert events in their own short transaction. On failure, log the error and return False.

    Call this outside a transaction, because an outer rollback would discard the events.
    """
    try:
        async with asyncio.timeout(QUIET_S), conn.transaction():
            await insert(conn, envelopes)
    except (*DRIVER_ERRORS, UnknownEvent, TooLarge) as error:
        for event in envelopes:
            SWALLOWED_EVENTS.record(event.type, error=str(error), error_type=type(error).__name__)
        return False
    return True


def _require_publishable(name: str) -> None:
    try:
        require_publishable(name)
    except UnknownEvent as error:
        UNKNOWN_EVENTS.record(name, reason=error.detail)
        raise


def _encode(sent: Envelope) -> str:
    text = encode_json(sent.data)
    if is_too_large(text):
        OVERSIZED_EVENTS.record(sent.type)
        detail = f"The data of event '{sent.type}' exceeds {MAX_DATA} bytes. Use a smaller payload."
        raise TooLarge(detail, code="event.too_large")
    return text


async def _insert(conn: Connection, envelopes: Sequence[Envelope], texts: Sequence[str]) -> None:
    await conn.execute(
        _INSERT,
        [e.workspace_id for e in envelopes],
        [e.id for e in envelopes],
        [e.type for e in envelopes],
        [e.subject for e in envelopes],
        [encode_json(e.attributes) if e.attributes else "{}" for e in envelopes],
        texts,
        names.OUTBOX_CHANNEL,
    )


@dataclass(frozen=True, slots=True)
class Bus:
    """The database state from which the relay plans an iteration."""

    last_seq: int  # Highest sequence number assigned.
    slowest: int | None  # Lowest checkpoint of the live lanes within the lag limit.
    slowest_at_work: int | None  # Lowest read position of the active lanes within the lag limit.
    oldest_unpublished: int | None  # Lowest sequence number not marked as published.
    has_more: bool  # Whether events are waiting for a sequence number.
    oldest_running: int  # Transaction id: the snapshot's xmin.
    next_transaction: int  # Transaction id: the snapshot's xmax.


@dataclass(frozen=True, slots=True)
class Reach:
    """The largest lag, in events, at which the relay still waits for a live or an active lane."""

    live: int
    at_work: int


EVERY_LANE: Final = Reach(2**62, 2**62)


@dataclass(frozen=True, slots=True)
class Sequenced:
    """Events that were just assigned the sequence numbers following `before`."""

    before: int
    events: list[BusEvent]
    none_left_to: int  # Every visible row up to this id now has a sequence number.
    served_to: UUID = FIRST  # The next iteration starts after this workspace.


@dataclass(slots=True)
class Bound:
    """The outbox id up to which all events are sequenced, so that the relay's scans can start after it.

    A long transaction keeps old row versions alive, and a scan from the start would have to skip them all.
    The watermark rises to a sequenced id once every transaction that could commit a lower id has ended and a
    later scan has left no such row. This assumes that a producer has a transaction id before it draws an
    outbox id, which holds if it has locked or written a row. Otherwise there is a brief race, so the relay
    resets the watermark periodically.
    """

    last_id: int = 0
    _seen: int = 0
    _next: int = 0
    _ended_from: int | None = None
    _is_over: bool = False

    def note_look(self, bus: Bus) -> None:
        """Check whether the transactions that could commit an id below the candidate have ended."""
        if self._ended_from is None and self._seen > self.last_id:
            self._next, self._ended_from = self._seen, bus.next_transaction
        self._is_over = self._ended_from is not None and bus.oldest_running >= self._ended_from
        if not bus.has_more:
            self._rise()

    def note_numbers(self, sequenced: Sequenced, limit: int) -> None:
        """Account for a batch that was sequenced after the latest snapshot."""
        self._seen = max(self._seen, sequenced.none_left_to)
        if len(sequenced.events) < limit or sequenced.none_left_to > self._next:
            self._rise()

    def forget(self) -> None:
        self.last_id, self._ended_from, self._is_over = 0, None, False

    def _rise(self) -> None:
        if self._is_over:
            self.last_id, self._ended_from, self._is_over = self._next, None, False


_COLUMNS: Final = "bus_seq, event_id, type, workspace_id, subject, data, attributes, occurred_at"

_BUS: Final = """
SELECT b.last_seq,
  (SELECT min(c.last_seq) FROM lane_checkpoints c
   WHERE c.heartbeat_at > clock_timestamp() - $2::interval AND c.paused_at IS NULL
     AND c.last_seq >= b.last_seq - $3::bigint) AS slowest,
  (SELECT min(c.read_seq) FROM lane_checkpoints c
   WHERE c.updated_at > clock_timestamp() - $4::interval AND c.paused_at IS NULL
     AND c.read_seq >= b.last_seq - $5::bigint) AS slowest_at_work,
  CASE WHEN b.published_seq < b.last_seq THEN b.published_seq + 1 END AS oldest_unpublished,
  EXISTS (SELECT 1 FROM outbox o WHERE o.bus_seq IS NULL AND o.id > $1) AS has_more,
  pg_snapshot_xmin(pg_current_snapshot())::text::bigint AS oldest_running,
  pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS next_transaction
FROM bus_state b
"""

# The row comparison forces the workspace index regardless of statistics. With the id index, each lookup for a
# workspace with few events would scan the whole backlog.
_BEHIND: Final = """
SELECT created_at, id, workspace_id FROM outbox
WHERE (workspace_id, id) > (w.id, (SELECT id FROM window_end)) AND workspace_id <= w.id AND bus_seq IS NULL
ORDER BY workspace_id, id
"""

# Selects the oldest events and, if they fill the batch, also the first events of other workspaces, so that no
# workspace waits for another's backlog. The round-robin order continues from the previous iteration;
# otherwise the workspaces with the oldest events would always come first.
_SEQUENCE: Final = f"""
WITH oldest AS MATERIALIZED (
  SELECT created_at, id, workspace_id FROM outbox WHERE bus_seq IS NULL AND id > $3 ORDER BY id LIMIT $1
), window_end AS MATERIALIZED (
  SELECT max(id) AS id, count(*) AS events FROM oldest
), page AS MATERIALIZED (
  SELECT id FROM workspaces WHERE id > $4 AND (SELECT events FROM window_end) = $1 ORDER BY id LIMIT $5
), waiting AS MATERIALIZED (
  SELECT w.id FROM page w CROSS JOIN LATERAL ({_BEHIND} LIMIT 1) o
), behind AS MATERIALIZED (
  SELECT o.* FROM waiting w CROSS JOIN LATERAL (
    {_BEHIND} LIMIT (SELECT $1 / greatest(count(*), 1) + 1 FROM waiting)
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
    ELSE '{FIRST}'
  END AS served_to
), given AS (
  UPDATE outbox SET bus_seq = $2::bigint + n.place FROM (SELECT created_at, id, place FROM numbered) n
  WHERE outbox.created_at = n.created_at AND outbox.id = n.id
  RETURNING {_COLUMNS}
)
SELECT given.*, coalesce(left_over.id - 1, window_end.id) AS none_left_to, served.served_to
FROM given, left_over, window_end, served
"""

_BETWEEN: Final = f"""
SELECT {_COLUMNS} FROM outbox WHERE bus_seq BETWEEN $1 AND $2 ORDER BY bus_seq LIMIT $3
"""


async def bus(conn: Connection, after_id: int = 0, reach: Reach = EVERY_LANE) -> Bus:
    """Read the relay's view of the bus. Only rows after `after_id` count as waiting."""
    (row,) = await conn.fetch(_BUS, after_id, LANE_DEAD_AFTER, reach.live, MOVES_WITHIN, reach.at_work)
    return Bus(*row.values())


async def sequence(
    conn: Connection, limit: int, after_id: int = 0, after_workspace: UUID = FIRST
) -> Sequenced | None:
    """Assign sequence numbers to up to `limit` events, round-robin by workspace and in id order within each.

    Run this in its own transaction: the numbers become final on commit, and a rollback leaves no gap. Returns
    None if another relay holds the lock.
    """
    if not await try_lock(conn, RELAY_TURN):
        return None
    before: int = await conn.fetchval("SELECT last_seq FROM bus_state FOR UPDATE")
    # This must be a separate statement so that its snapshot is taken after the lock.
    rows = await conn.fetch(_SEQUENCE, limit, before, after_id, after_workspace, WORKSPACES)
    if not rows:
        return Sequenced(before, [], 0)
    await conn.execute(
        "UPDATE bus_state SET last_seq = $1, updated_at = clock_timestamp()", before + len(rows)
    )
    events = sorted((_event(row) for row in rows), key=lambda event: event.sequence)
    return Sequenced(before, events, rows[0]["none_left_to"], rows[0]["served_to"])


async def read(conn: Connection, first: int, last: int, limit: int) -> list[BusEvent]:
    """Read up to `limit` events from sequence `first` to `last` inclusive. Index: outbox_bus_seq."""
    return [_event(row) for row in await conn.fetch(_BETWEEN, first, last, limit)]


async def event_id_at(conn: Connection, number: int) -> UUID | None:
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
    """Record that the stream was recreated at sequence `base`. Return the new epoch, starting from 1."""
    values = {"epoch": bus_state.c.epoch + 1, "base_seq": base, "updated_at": query.clock_timestamp()}
    return int(await query.fetch_value(conn, update(bus_state).values(values).returning(bus_state.c.epoch)))


async def ensure_partitions(conn: Connection) -> int:
    """Create the missing daily partitions from today onward and return their number."""
    return int(await conn.fetchval("SELECT runlane_ensure_outbox_partitions($1)", PARTITION_DAYS_AHEAD))


def _event(row: Record) -> BusEvent:
    sent = Envelope(
        id=row["event_id"],
        type=row["type"],
        workspace_id=row["workspace_id"],
        subject=row["subject"],
        data=row["data"],
        attributes=row["attributes"],
    )
    return BusEvent(sent, row["bus_seq"], row["occurred_at"])
