"""What a lane keeps: checkpoint and sign of life (one row per lane), inbox (one row per received event)."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final
from uuid import UUID

from runlane.db.locks import lane_turn, try_lock_sql
from runlane.db.pool import Connection

INBOX_RETENTION: Final = timedelta(days=8)
"""A day more than the outbox is kept: what cannot be read again cannot come twice."""

_ENSURE: Final = """
INSERT INTO lane_checkpoints (lane, last_seq, read_seq, start_seq, heartbeat_at)
SELECT $1, start.seq, start.seq, start.seq, clock_timestamp()
FROM (SELECT coalesce((SELECT min(bus_seq) - 1 FROM outbox WHERE bus_seq IS NOT NULL AND $2),
                      (SELECT last_seq FROM bus_state)) AS seq) AS start
ON CONFLICT (lane) DO NOTHING
"""

# What left the outbox is younger than what leaves the inbox, so the inbox is sure of what comes after it.
# The lock of the row reads it as the holder before has left it, though the snapshot is older than the turn.
_TAKE_TURN: Final = f"""
SELECT lane.last_seq, lane.read_seq, least(lane.last_seq, greatest(lane.start_seq, bus.pruned_seq)),
  bus.published_seq, lane.paused_at IS NOT NULL AS is_paused
FROM lane_checkpoints lane CROSS JOIN bus_state bus
WHERE lane.lane = $1 AND {try_lock_sql("$2")}
FOR UPDATE OF lane
"""

_ADVANCE: Final = """
UPDATE lane_checkpoints SET
  last_seq = greatest(last_seq, $2), read_seq = greatest(last_seq, $2, $5),
  last_entry_id = coalesce($3, last_entry_id), lost = lost + $4,
  heartbeat_at = clock_timestamp(), updated_at = clock_timestamp()
WHERE lane = $1
"""

_RECEIVE: Final = """
INSERT INTO lane_inbox (lane, event_id) SELECT $1, e FROM unnest($2::uuid[]) e
ON CONFLICT DO NOTHING
RETURNING event_id
"""

_PRUNE: Final = """
DELETE FROM lane_inbox WHERE (lane, event_id) IN (
  SELECT lane, event_id FROM lane_inbox WHERE received_at < clock_timestamp() - $1::interval
  ORDER BY received_at LIMIT $2
)
"""


@dataclass(frozen=True, slots=True)
class Advance:
    """How far a lane has handled. `lost`: events on the way that neither stream nor outbox has any more."""

    last_seq: int
    entry_id: str | None = None
    lost: int = 0


@dataclass(frozen=True, slots=True)
class Position:
    """How far a lane came. Everything up to `last_seq` was handled, everything up to `read_seq` was read.

    `old_seq`: what comes again from before is old, whatever the inbox says; behind it the inbox knows.
    """

    last_seq: int
    read_seq: int
    old_seq: int = 0
    published_seq: int = 0
    """The newest event that is on the stream, or was."""
    is_paused: bool = False
    """Somebody has stopped the lane: it handles nothing, and gives no sign of life."""


async def ensure(conn: Connection, lane: str, *, from_oldest: bool) -> None:
    """Makes the lane's row if it has none: it begins with the oldest event of the outbox, or the next."""
    await conn.execute(_ENSURE, lane, from_oldest)


async def bound_turns(conn: Connection, idle: timedelta) -> None:
    """Has the server end a turn of this session that nobody continues, so that another instance can go on."""
    await conn.execute(
        "SELECT set_config('idle_in_transaction_session_timeout', $1, false)",
        str(int(idle.total_seconds() * 1000)),
    )


async def take_turn(conn: Connection, lane: str) -> Position | None:
    """How far the lane came, if this transaction alone drives it until it ends; None: another one does."""
    rows = await conn.fetch(_TAKE_TURN, lane, lane_turn(lane))
    return Position(*rows[0].values()) if rows else None


async def given(conn: Connection) -> int:
    """The newest number that the bus has given to an event."""
    number: int = await conn.fetchval("SELECT last_seq FROM bus_state")
    return number


async def rewind(conn: Connection, lane: str) -> None:
    """Has the lane read again from its checkpoint on: the inbox knows what it has handled of it."""
    await conn.execute("UPDATE lane_checkpoints SET read_seq = last_seq WHERE lane = $1", lane)


async def receive(conn: Connection, lane: str, event_ids: Sequence[UUID]) -> set[UUID]:
    """Puts events into the lane's inbox; returns those that were new; the others were handled before."""
    rows = await conn.fetch(_RECEIVE, lane, event_ids)
    return {row["event_id"] for row in rows}


async def advance(conn: Connection, lane: str, to: Advance, *, read_seq: int) -> None:
    """Moves the checkpoint forward, never back, counts what was lost on the way, and says that it lives."""
    await conn.execute(_ADVANCE, lane, to.last_seq, to.entry_id, to.lost, read_seq)


async def prune_inbox(conn: Connection, limit: int) -> int:
    """Drops up to `limit` inbox rows that are past their retention; returns how many."""
    status = await conn.execute(_PRUNE, INBOX_RETENTION, limit)
    return int(status.rpartition(" ")[2])
