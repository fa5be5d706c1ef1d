# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The outbox: the log of all events, of which the stream is a window.

One row per event, written in the transaction of its cause, scrubbed. `bus_seq` is its place on the bus, given
later by the one leading relay. Functions never commit; the caller's transaction decides.

The two postures of publishing.

`outbox.insert` in the transaction of the cause is the throwing one: the event belongs to the operation, and
without it the operation does not happen. Here is the other: the operation goes on without its event.
Source: Event bridge, Publishing.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final
from uuid import UUID

from runlane.bus.counters import OVERSIZED_EVENTS, SWALLOWED_EVENTS, UNKNOWN_EVENTS
from runlane.core import names
from runlane.core.errors import TooLarge, UnknownEvent
from runlane.db.connection import Connection, Record, encode_json
from runlane.db.errors import DRIVER_ERRORS
from runlane.db.locks import RELAY_TURN, try_lock
from runlane.events import BusEvent, Envelope, require_publishable
from runlane.events.sizes import MAX_DATA, is_too_large

PARTITION_DAYS_AHEAD: Final = 7
"""Daily partitions that exist in advance."""

INSERT_CHUNK: Final = 1_000
"""Events of one insert."""

LANE_DEAD_AFTER: Final = timedelta(minutes=10)
"""A lane without a sign of life for this long is not waited for; it heals from the outbox later."""

MOVES_WITHIN: Final = timedelta(seconds=5)
"""A lane whose checkpoint was written within this time is at work; any other is idle, or held up."""

WORKSPACES: Final = 500
"""Workspaces that one turn of the relay looks at, beside those of the oldest events; the next turn goes on
behind them."""

FIRST: Final = UUID(int=0)
"""Before every workspace."""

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
    """Writes events, in this order, and wakes the relay at commit. Call it after the row locks of the cause.

    A statement for each chunk: a merge of many records or the cancel of a large run neither holds up its
    process nor meets the limit of a statement's time. A repeated transaction writes the same event ids again;
    what keeps events single is the conditional update of their cause in the same transaction.

    Raises:
        UnknownEvent: a type is not in the catalog, or reserved; it is counted and logged as a producer's bug.
        TooLarge: `event.too_large`, of the data of one of them; none is written.
    """
    for name in {e.type for e in envelopes}:
        _require_publishable(name)
    texts = [_encode(e) for e in envelopes]
    for start in range(0, len(envelopes), INSERT_CHUNK):
        chunk = slice(start, start + INSERT_CHUNK)
        await _insert(conn, envelopes[chunk], texts[chunk])


def _require_publishable(name: str) -> None:
    try:
        require_publishable(name)
    except UnknownEvent as error:
        UNKNOWN_EVENTS.record(name, why=error.detail)
        raise


def _encode(sent: Envelope) -> str:
    text = encode_json(sent.data)
    if is_too_large(text):
        OVERSIZED_EVENTS.record(sent.type)
        raise TooLarge(f"the data of {sent.type} has more than {MAX_DATA} bytes", code="event.too_large")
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
    """The bus as the database knows it.

    `last_seq`: newest number given out. `slowest`: checkpoint of the slowest lane that is waited for at all,
    None without one. `slowest_at_work`: how far the slowest of those has read that move and are near.
    `oldest_unpublished`: lowest number not yet marked as published. `has_more`: events wait for a number.
    `oldest_running`: lowest id of a transaction that may still write; `next_transaction`: of none so far.
    """

    last_seq: int
    slowest: int | None
    slowest_at_work: int | None
    oldest_unpublished: int | None
    has_more: bool
    oldest_running: int
    next_transaction: int


@dataclass(frozen=True, slots=True)
class Reach:
    """How many events a lane may be behind to be waited for, as it `live`s or is `at_work`.

    One that is farther behind reads from the outbox, or works off what is its own: to wait would not help it.
    """

    live: int
    at_work: int


EVERY_LANE: Final = Reach(2**62, 2**62)


@dataclass(frozen=True, slots=True)
class Sequenced:
    """Events that were just given the numbers after `before`, in order.

    `none_left_to`: id of the row up to which every event that was to be seen has its number now.
    `served_to`: the workspace behind which the next turn begins.
    """

    before: int
    events: list[BusEvent]
    none_left_to: int
    served_to: UUID = FIRST


@dataclass(slots=True)
class Bound:
    """Up to which id every event has its number, so that no look for more begins before it.

    Rows that had no number when some open transaction began to read are kept for it, and each look from the
    beginning would pass all of them. The bound rises to an id that was numbered once whoever may still commit
    a lower one has ended, and a look that began after that has left none. An id is drawn by a transaction
    that is known to run, since it has locked or written the cause; an event without a cause may be drawn an
    instant before, which is why all is forgotten from time to time.
    """

    last_id: int = 0
    _seen: int = 0
    _next: int = 0
    _ended_from: int | None = None
    _is_over: bool = False

    def note_look(self, bus: Bus) -> None:
        """Compares who ran when ids were seen with who runs now."""
        if self._ended_from is None and self._seen > self.last_id:
            self._next, self._ended_from = self._seen, bus.next_transaction
        self._is_over = self._ended_from is not None and bus.oldest_running >= self._ended_from
        if not bus.has_more:
            self._rise()

    def note_numbers(self, sequenced: Sequenced, limit: int) -> None:
        """Follows the numbers that were given after that look."""
        self._seen = max(self._seen, sequenced.none_left_to)
        if len(sequenced.events) < limit or sequenced.none_left_to > self._next:
            self._rise()

    def forget(self) -> None:
        """Makes the next looks begin at the beginning."""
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

# As a row, so that only the index of workspaces serves, whatever statistics say: in that of ids, each look
# for one that has few events would pass the whole backlog.
_BEHIND: Final = """
SELECT created_at, id, workspace_id FROM outbox
WHERE (workspace_id, id) > (w.id, (SELECT id FROM window_end)) AND workspace_id <= w.id AND bus_seq IS NULL
ORDER BY workspace_id, id
"""

# The oldest events, and when there are more than that, the first of each workspace behind them: nobody waits
# for the backlog of another. Within a workspace the order is that of the ids. Workspaces go in a ring, which
# goes on where the last turn has ended: else those with the oldest events would be the first each time.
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
    """Reads the counter, the slowest lanes within reach and what is left to publish, behind an id."""
    (row,) = await conn.fetch(_BUS, after_id, LANE_DEAD_AFTER, reach.live, MOVES_WITHIN, reach.at_work)
    return Bus(*row.values())


async def sequence(
    conn: Connection, limit: int, after_id: int = 0, after_workspace: UUID = FIRST
) -> Sequenced | None:
    """Gives the next places on the bus to up to `limit` events behind an id.

    Workspaces take turns, each in the order of its ids, beginning behind the one that was served last.

    Needs a transaction of its own: places are taken for good at commit, and a rollback leaves no hole.
    None: another relay is doing just that.
    """
    if not await try_lock(conn, RELAY_TURN):
        return None
    before: int = await conn.fetchval("SELECT last_seq FROM bus_state FOR UPDATE")
    # a statement of its own: its snapshot must be younger than the lock
    rows = await conn.fetch(_SEQUENCE, limit, before, after_id, after_workspace, WORKSPACES)
    if not rows:
        return Sequenced(before, [], 0)
    await conn.execute(
        "UPDATE bus_state SET last_seq = $1, updated_at = clock_timestamp()", before + len(rows)
    )
    events = sorted((_event(row) for row in rows), key=lambda event: event.sequence)
    return Sequenced(before, events, rows[0]["none_left_to"], rows[0]["served_to"])


async def read(conn: Connection, first: int, last: int, limit: int) -> list[BusEvent]:
    """Up to `limit` events from `first` to `last` (both included) in order. Index: outbox_bus_seq."""
    return [_event(row) for row in await conn.fetch(_BETWEEN, first, last, limit)]


async def event_id_at(conn: Connection, number: int) -> UUID | None:
    """Id of the event at a place on the bus, None when its row is gone."""
    found: UUID | None = await conn.fetchval("SELECT event_id FROM outbox WHERE bus_seq = $1", number)
    return found


async def mark_published(conn: Connection, last: int) -> None:
    """Notes that every event up to `last` is on the stream: one number, no row is touched. Repeatable."""
    await conn.execute(
        "UPDATE bus_state SET published_seq = $1, updated_at = clock_timestamp() WHERE published_seq < $1",
        last,
    )


async def begin_epoch(conn: Connection, base: int) -> int:
    """Notes that the stream was begun anew with number `base`; returns the epoch, 1 for the very first."""
    epoch: int = await conn.fetchval(
        "UPDATE bus_state SET epoch = epoch + 1, base_seq = $1, updated_at = clock_timestamp()"
        " RETURNING epoch",
        base,
    )
    return epoch


async def ensure_partitions(conn: Connection) -> int:
    """Makes the daily partitions that are missing from today on; returns how many it made."""
    made: int = await conn.fetchval("SELECT runlane_ensure_outbox_partitions($1)", PARTITION_DAYS_AHEAD)
    return made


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


QUIET_S: Final = 2.0
"""How long a caller is held up at most by an event that it does not wait for."""


async def publish_quietly(conn: Connection, envelopes: Sequence[Envelope]) -> bool:
    """Writes events in a short transaction of their own; what goes wrong is counted, logged and not raised.

    Call it outside of a transaction: inside of one, whatever rolls that back takes the events along. False:
    they are lost. The stream has no part in it: while that is away, events wait in the outbox.
    """
    try:
        async with asyncio.timeout(QUIET_S), conn.transaction():
            await insert(conn, envelopes)
    except (*DRIVER_ERRORS, UnknownEvent, TooLarge) as error:
        for each in envelopes:
            SWALLOWED_EVENTS.record(each.type, error=str(error), error_type=type(error).__name__)
        return False
    return True
