# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Pauses of a lane by the platform's operator: it handles nothing until somebody resumes it; others go on.

The relay does not wait for a paused lane: what leaves the stream meanwhile, the lane reads from the outbox.
Longer than the outbox keeps events it must not last.

How the lanes fare: what each reports of itself, and how far it is behind the bus.

What a lane keeps: checkpoint and sign of life (one row per lane), inbox (one row per received event).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

from runlane.bus.audit import AuditAction, AuditContext, AuditEntry, list_affected_workspaces, record_audit
from runlane.bus.dead_letters import LetterStatus
from runlane.core import names
from runlane.core.errors import NotFound
from runlane.db.connection import Connection, Pool
from runlane.db.locks import lane_turn, try_lock_sql

_PAUSE: Final = """
UPDATE lane_checkpoints SET paused_at = clock_timestamp(), paused_by = $2, pause_reason = $3
WHERE lane = $1 AND paused_at IS NULL
RETURNING clock_timestamp() AS at
"""

_RESUME: Final = """
UPDATE lane_checkpoints SET paused_at = NULL, paused_by = NULL, pause_reason = NULL
WHERE lane = $1 AND paused_at IS NOT NULL
RETURNING clock_timestamp() AS at
"""

_ANY: Final = "SELECT EXISTS (SELECT FROM lane_checkpoints WHERE paused_at IS NOT NULL)"


async def pause_lane(conn: Connection, lane: str, audit: AuditContext) -> bool:
    """Stops a lane when its turn is over; False: it was paused before, and the reason stays.

    Raises:
        NotFound: `lane.not_found`.
    """
    return await _set(conn, lane, audit, AuditAction.LANE_PAUSE)


async def resume_lane(conn: Connection, lane: str, audit: AuditContext) -> bool:
    """Lets a lane go on where it stopped; False: it was not paused.

    Raises:
        NotFound: `lane.not_found`.
    """
    return await _set(conn, lane, audit, AuditAction.LANE_RESUME)


async def any_lane_paused(pool: Pool) -> bool:
    """Whether a lane is paused."""
    return bool(await pool.fetchval(_ANY))


async def _set(conn: Connection, lane: str, audit: AuditContext, action: AuditAction) -> bool:
    """Writes it and, in every workspace, whose events wait or go on, who did it and why."""
    if action is AuditAction.LANE_PAUSE:
        at = await conn.fetchval(_PAUSE, lane, audit.name, audit.clean_reason)
    else:
        at = await conn.fetchval(_RESUME, lane)
    if at is None:
        if await conn.fetchval("SELECT 1 FROM lane_checkpoints WHERE lane = $1", lane) is None:
            raise NotFound("no such lane", code="lane.not_found")
        return False
    subject, ordinal = names.lane_subject(lane), at.isoformat()
    deeds = [
        AuditEntry(action, each, subject, ordinal=f"{each}/{ordinal}", value=lane)
        for each in await list_affected_workspaces(conn, None)
    ]
    await record_audit(conn, audit, *deeds)
    return True


DOWN_AFTER_S: Final = 30
"""A lane without a sign of life for so long is down: a turn takes two seconds when nothing comes."""

LAGGING_AFTER_S: Final = 60
"""A lane whose oldest unhandled event is older lags."""

FAILING_FOR_S: Final = 60
"""A lane whose last failure is younger is failing."""

COUNTED: Final = ("acked", "skipped", "failed", "dead", "unknown")
"""What a lane counts of the events that it meets, as columns of its report."""

TURNS: Final = ("lock_conflicts", "locks_lost")
"""Turns that an instance did not get, as another drove the lane, or that were taken away in the middle."""

_COUNTS: Final = (*COUNTED, *TURNS)

_REPORT: Final = f"""
INSERT INTO lane_reports AS r
  (lane, pending, oldest_pending_s, last_error, last_error_at, {", ".join(_COUNTS)})
VALUES ($1, $2, $3, $4, CASE WHEN $4::text IS NOT NULL THEN clock_timestamp() END,
        {", ".join(f"${place}" for place in range(5, 5 + len(_COUNTS)))})
ON CONFLICT (lane) DO UPDATE SET
  pending = excluded.pending, oldest_pending_s = excluded.oldest_pending_s,
  {", ".join(f"{name} = r.{name} + excluded.{name}" for name in _COUNTS)},
  last_error = coalesce(excluded.last_error, r.last_error),
  last_error_at = coalesce(excluded.last_error_at, r.last_error_at),
  reported_at = clock_timestamp()
"""

_BUS: Final = """
SELECT b.last_seq, b.published_seq, b.epoch,
  (SELECT count(*) FROM outbox WHERE bus_seq IS NULL) + b.last_seq - b.published_seq AS unpublished,
  coalesce(extract(epoch FROM clock_timestamp() - least(
    (SELECT created_at FROM outbox WHERE bus_seq > b.published_seq ORDER BY bus_seq LIMIT 1),
    (SELECT created_at FROM outbox WHERE bus_seq IS NULL ORDER BY id LIMIT 1))), 0)::float8
    AS oldest_unpublished_s,
  (SELECT count(*) FROM commands WHERE done_at IS NULL AND parked_at IS NOT NULL) AS commands_aside
FROM bus_state b
"""

_LANES: Final = f"""
SELECT c.lane, c.last_seq, c.read_seq, c.lost, c.heartbeat_at,
  greatest(b.last_seq - c.last_seq, 0) AS lag_events, coalesce(oldest.age_s, 0)::float8 AS lag_s,
  r.pending, r.oldest_pending_s, coalesce(r.acked, 0) AS acked, coalesce(r.skipped, 0) AS skipped,
  coalesce(r.failed, 0) AS failed, coalesce(r.dead, 0) AS dead, coalesce(r.unknown, 0) AS unknown,
  coalesce(r.lock_conflicts, 0) AS lock_conflicts, coalesce(r.locks_lost, 0) AS locks_lost,
  r.last_error, r.last_error_at,
  (SELECT count(*) FROM dead_letters d
   WHERE d.lane = c.lane AND d.status = '{LetterStatus.OPEN}' AND d.workspace_id IS NOT NULL) AS dead_letters,
  c.paused_at, c.paused_by, c.pause_reason,
  CASE
    WHEN c.paused_at IS NOT NULL THEN 'paused'
    WHEN c.heartbeat_at IS NULL OR c.heartbeat_at < clock_timestamp() - interval '{DOWN_AFTER_S} s'
    THEN 'down'
    WHEN r.last_error_at > clock_timestamp() - interval '{FAILING_FOR_S} s' THEN 'failing'
    WHEN oldest.age_s > {LAGGING_AFTER_S} THEN 'lagging'
    ELSE 'ok'
  END AS health
FROM lane_checkpoints c
CROSS JOIN bus_state b
LEFT JOIN lane_reports r ON r.lane = c.lane
LEFT JOIN LATERAL (
  SELECT extract(epoch FROM clock_timestamp() - o.created_at) AS age_s FROM outbox o
  WHERE o.bus_seq > c.last_seq ORDER BY o.bus_seq LIMIT 1
) AS oldest ON true
ORDER BY c.lane
"""


@dataclass(frozen=True, slots=True)
class LaneReport:
    """What a process says of a lane since its last report. None: the server of the stream did not say."""

    lane: str
    pending: int | None
    oldest_pending_s: float | None
    counts: Mapping[str, int]
    last_error: str | None


@dataclass(frozen=True, slots=True)
class LaneStatus:
    """How a lane is."""

    lane: str
    last_seq: int
    read_seq: int
    lost: int
    heartbeat_at: datetime | None
    lag_events: int
    lag_s: float
    pending: int | None
    oldest_pending_s: float | None
    acked: int
    skipped: int
    failed: int
    dead: int
    unknown: int
    lock_conflicts: int
    locks_lost: int
    last_error: str | None
    last_error_at: datetime | None
    dead_letters: int
    paused_at: datetime | None
    paused_by: str | None
    pause_reason: str | None
    health: str


@dataclass(frozen=True, slots=True)
class BusStatus:
    """How the bus is."""

    lanes: list[LaneStatus]
    last_seq: int
    published_seq: int
    epoch: int
    unpublished: int
    oldest_unpublished_s: float
    commands_aside: int


async def report(conn: Connection, said: LaneReport) -> None:
    """Adds what a process has counted to the lane's report."""
    counts = (said.counts.get(name, 0) for name in _COUNTS)
    await conn.execute(_REPORT, said.lane, said.pending, said.oldest_pending_s, said.last_error, *counts)


async def read_bus(conn: Connection) -> BusStatus:
    """Reads how bus and lanes are. Indexes: outbox_bus_seq, outbox_unsequenced, dead_letters_by_status."""
    (bus,) = await conn.fetch(_BUS)
    return BusStatus([LaneStatus(*row.values()) for row in await conn.fetch(_LANES)], *bus.values())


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
