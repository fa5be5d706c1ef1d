# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The state that each lane keeps in PostgreSQL.

It consists of the lane's checkpoint, the ids of the events that it has handled, its health, and whether it is
paused.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

import asyncpg
from sqlalchemy import delete, func, select, tuple_, update

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.bridge.bus.dead_letters import DeadLetterStatus
from runlane.bridge.bus.outbox import OLDEST_UNPUBLISHED_AT, UNSEQUENCED_EVENTS
from runlane.core import names
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import not_found
from runlane.db.locks import lane_consumer, try_lock_sql
from runlane.db.tables import bus_state, lane_checkpoints, lane_inbox

DOWN_AFTER_S: Final = 30
"""Heartbeat age at which a lane is reported as down. An idle lane writes one every two seconds."""

LANE_DEAD_AFTER: Final = timedelta(minutes=10)
"""Heartbeat age after which retention no longer keeps expired events for a lane."""

LAGGING_AFTER_S: Final = 60
"""Age of the oldest unhandled event at which a lane is reported as lagging."""

FAILING_FOR_S: Final = 60
"""How long after an error a lane is reported as failing."""

MIN_OPTIMISTIC_INSERT: Final = 100
"""The batch size from which the inbox first tries a plain INSERT, which is faster than ON CONFLICT."""

INBOX_RETENTION: Final = timedelta(days=8)
"""One day longer than the outbox retention, after which an event can no longer be redelivered."""

OUTCOMES: Final = ("acked", "skipped", "failed", "dead", "unknown")
_COUNTS: Final = (*OUTCOMES, "lock_conflicts", "locks_lost")
_IS_PAUSED: Final = lane_checkpoints.c.paused_at.is_not(None)
_LAST_SEQUENCE: Final = select(bus_state.c.last_seq)


async def set_paused(conn: Connection, lane: str, audit: AuditContext, *, paused: bool) -> bool:
    """Pause a lane after its current batch, or resume it.

    Returns False if the lane was already in that state. A change is written to the audit log of every
    workspace.

    A resumed lane catches up on the events published during the pause, except those that have since expired
    from the outbox.

    Raises:
        NotFound: `lane.not_found`.
    """
    values = {
        "paused_at": query.clock_timestamp(),
        "paused_by": audit.name,
        "pause_reason": audit.clean_reason,
    }
    statement = update(lane_checkpoints).values(values if paused else dict.fromkeys(values))
    is_lane = lane_checkpoints.c.lane == lane
    if not await query.execute(conn, statement.where(is_lane, ~_IS_PAUSED if paused else _IS_PAUSED)):
        if not await query.exists(conn, lane_checkpoints, is_lane):
            raise not_found("lane", lane, "List the lanes with `runlane event lanes`.")
        return False
    action = AuditAction.LANE_PAUSE if paused else AuditAction.LANE_RESUME
    entry = AuditEntry(action, None, names.lane_subject(lane), ordinal=None, value=lane)
    await record_audit(conn, audit, entry)
    return True


_UPSERT_REPORT: Final = f"""
INSERT INTO lane_reports AS r
  (lane, pending, oldest_pending_s, last_error, last_error_at, {", ".join(_COUNTS)})
VALUES ($lane, $pending, $oldest_pending_s, $last_error,
        CASE WHEN $last_error::text IS NOT NULL THEN clock_timestamp() END,
        {", ".join(f"${name}" for name in _COUNTS)})
ON CONFLICT (lane) DO UPDATE SET
  pending = excluded.pending, oldest_pending_s = excluded.oldest_pending_s,
  {", ".join(f"{name} = r.{name} + excluded.{name}" for name in _COUNTS)},
  last_error = coalesce(excluded.last_error, r.last_error),
  last_error_at = coalesce(excluded.last_error_at, r.last_error_at),
  reported_at = clock_timestamp()
"""

_BUS_STATUS: Final = f"""
SELECT b.last_seq, b.published_seq, b.epoch,
  {UNSEQUENCED_EVENTS} + b.last_seq - b.published_seq AS unpublished,
  coalesce(extract(epoch FROM clock_timestamp() - {OLDEST_UNPUBLISHED_AT}), 0)::float8
    AS oldest_unpublished_s,
  (SELECT count(*) FROM commands WHERE done_at IS NULL AND parked_at IS NOT NULL) AS commands_parked
FROM bus_state b
"""

_HEALTH: Final = f"""CASE
  WHEN c.paused_at IS NOT NULL THEN 'paused'
  WHEN c.heartbeat_at IS NULL OR c.heartbeat_at < clock_timestamp() - interval '{DOWN_AFTER_S} s'
  THEN 'down'
  WHEN r.last_error_at > clock_timestamp() - interval '{FAILING_FOR_S} s' THEN 'failing'
  WHEN oldest.age_s > {LAGGING_AFTER_S} THEN 'lagging'
  ELSE 'ok'
END"""

_LANE_STATUS: Final = f"""
SELECT c.lane, c.last_seq, c.read_seq, c.lost, c.heartbeat_at,
  greatest(b.last_seq - c.last_seq, 0) AS lag_events, coalesce(oldest.age_s, 0)::float8 AS lag_s,
  r.pending, r.oldest_pending_s, coalesce(r.acked, 0) AS acked, coalesce(r.skipped, 0) AS skipped,
  coalesce(r.failed, 0) AS failed, coalesce(r.dead, 0) AS dead, coalesce(r.unknown, 0) AS unknown,
  coalesce(r.lock_conflicts, 0) AS lock_conflicts, coalesce(r.locks_lost, 0) AS locks_lost,
  r.last_error, r.last_error_at,
  (SELECT count(*) FROM dead_letters d
   WHERE d.lane = c.lane AND d.status = '{DeadLetterStatus.OPEN}' AND d.workspace_id IS NOT NULL)
    AS dead_letters,
  c.paused_at, c.paused_by, c.pause_reason,
  {_HEALTH} AS health
FROM lane_checkpoints c
CROSS JOIN bus_state b
LEFT JOIN lane_reports r ON r.lane = c.lane
LEFT JOIN LATERAL (
  SELECT extract(epoch FROM clock_timestamp() - o.created_at) AS age_s FROM outbox_batches o
  WHERE o.last_seq > c.last_seq ORDER BY o.last_seq LIMIT 1
) AS oldest ON true
ORDER BY c.lane
"""


@dataclass(frozen=True, slots=True)
class LaneReport:
    """One lane's periodic statistics: the events processed since its last report, and its backlog.

    `pending` is the number of unacknowledged events, and `oldest_pending_s` is the age of the oldest. Both
    are None if Redis did not answer.
    """

    lane: str
    pending: int | None
    oldest_pending_s: float | None
    counts: Mapping[str, int]
    last_error: str | None


@read_model
class LaneStatus:
    """The health, lag and counters of a lane."""

    lane: str
    last_seq: int = described("All events up to this sequence number have been handled.")
    read_seq: int
    lost: int
    heartbeat_at: datetime | None = described("When the lane last reported that it is running.")
    lag_events: int
    lag_s: float = described("Age of the oldest unhandled event, in seconds.")
    pending: int | None = described("Entries delivered but not acknowledged; null if unknown.")
    oldest_pending_s: float | None
    acked: int
    skipped: int
    failed: int
    dead: int
    unknown: int
    lock_conflicts: int = described("Times an instance found the lane locked by another.")
    locks_lost: int = described("Times an instance lost the lane's lock during a batch.")
    last_error: str | None
    last_error_at: datetime | None
    dead_letters: int = described("Number of open dead letters.")
    paused_at: datetime | None = described("When the lane was paused; null if it is not paused.")
    paused_by: str | None
    pause_reason: str | None
    health: str = described("`ok`, `failing`, `lagging`, `down` or `paused`.")


@read_model
class BusStatus:
    """The status of the event outbox and of all lanes."""

    lanes: list[LaneStatus]
    last_seq: int
    published_seq: int
    epoch: int = described("Increases each time the stream is recreated.")
    unpublished: int
    oldest_unpublished_s: float
    commands_parked: int = described("Commands awaiting a retry after an unexpected error.")


async def write_report(conn: Connection, lane_report: LaneReport) -> None:
    """Add the event counts in a lane's report to that lane's totals in the database."""
    counts = {name: lane_report.counts.get(name, 0) for name in _COUNTS}
    await query.execute(conn, _UPSERT_REPORT, **asdict(lane_report), **counts)


async def get_bus_status(conn: Connection) -> BusStatus:
    """Return how many events are waiting to be published, and the health of each lane."""
    # Uses the indexes outbox_by_sequence, outbox_unsequenced and dead_letters_by_status.
    (bus,) = await conn.fetch(_BUS_STATUS)
    return BusStatus(await query.fetch_all(conn, _LANE_STATUS, LaneStatus), *bus.values())


@read_model
class WorkspaceLane:
    """A lane as one workspace sees it. Its numbers cover only that workspace's events."""

    lane: str
    health: str = described("`ok`, `failing`, `lagging`, `down` or `paused`.")
    lag_events: int = described("Events that the lane has yet to handle, including unpublished ones.")
    lag_s: float = described("Age of the oldest of them, in seconds.")
    dead_letters: int = described("Number of open dead letters.")
    heartbeat_at: datetime | None = described("When the lane last reported that it is running.")
    pause_reason: str | None


# Indexes: outbox_by_workspace, outbox_unsequenced_by_workspace.
_WORKSPACE_LANES: Final = f"""
SELECT c.lane, {_HEALTH} AS health, coalesce(oldest.events, 0)::bigint AS lag_events,
  coalesce(oldest.age_s, 0)::float8 AS lag_s,
  (SELECT count(*) FROM dead_letters d
   WHERE d.lane = c.lane AND d.status = '{DeadLetterStatus.OPEN}' AND d.workspace_id = $1) AS dead_letters,
  c.heartbeat_at, c.pause_reason
FROM lane_checkpoints c
LEFT JOIN lane_reports r ON r.lane = c.lane
CROSS JOIN LATERAL (
  SELECT sum(size) AS events, extract(epoch FROM clock_timestamp() - min(created_at)) AS age_s FROM (
    SELECT size, created_at FROM outbox_batches WHERE workspace_id = $1 AND last_seq IS NULL
    UNION ALL
    SELECT least(size, o.last_seq - c.last_seq), created_at FROM outbox_batches o
    WHERE workspace_id = $1 AND o.last_seq > c.last_seq) AS unhandled
) AS oldest
ORDER BY c.lane
"""


async def list_workspace_lanes(conn: Connection, workspace_id: UUID) -> list[WorkspaceLane]:
    """Return each lane's state, without anything about other workspaces. `conn` needs the system role."""
    return await query.fetch_all(conn, _WORKSPACE_LANES, WorkspaceLane, workspace_id)


_ENSURE: Final = """
INSERT INTO lane_checkpoints (lane, last_seq, read_seq, start_seq, heartbeat_at)
SELECT $1, start.seq, start.seq, start.seq, clock_timestamp()
FROM (SELECT coalesce((SELECT last_seq - size FROM outbox_batches
                       WHERE last_seq IS NOT NULL AND $2 ORDER BY last_seq LIMIT 1),
                      (SELECT last_seq FROM bus_state)) AS seq) AS start
ON CONFLICT (lane) DO NOTHING
"""

# Inbox rows outlive outbox rows, so none after pruned_seq is missing. FOR UPDATE returns the row as the
# previous lock holder left it, even though this statement's snapshot predates the advisory lock.
_LOCK_LANE: Final = f"""
SELECT lane.last_seq, lane.read_seq, least(lane.last_seq, greatest(lane.start_seq, bus.pruned_seq)),
  bus.published_seq, lane.paused_at IS NOT NULL AS is_paused,
  EXISTS (SELECT FROM dead_letters WHERE lane = $lane AND status IN ('redrive_requested', 'purging'))
FROM lane_checkpoints lane CROSS JOIN bus_state bus
WHERE lane.lane = $lane AND {try_lock_sql("$consumer")}
FOR UPDATE OF lane
"""

_ADVANCE: Final = """
UPDATE lane_checkpoints SET
  last_seq = greatest(last_seq, $2), read_seq = greatest(last_seq, $2, $5),
  last_entry_id = coalesce($3, last_entry_id), lost = lost + $4,
  heartbeat_at = clock_timestamp(), updated_at = clock_timestamp()
WHERE lane = $1
"""

_ADD_NEW_TO_INBOX: Final = "INSERT INTO lane_inbox (lane, event_id) SELECT $lane, unnest($event_ids::uuid[])"
_ADD_TO_INBOX: Final = f"{_ADD_NEW_TO_INBOX} ON CONFLICT DO NOTHING RETURNING event_id"


@dataclass(frozen=True, slots=True)
class CheckpointUpdate:
    """A lane's new position, to be saved: it is done with all events up to `last_seq`.

    `lost` is the number of events that it had to skip because they were deleted before it read them.
    """

    last_seq: int
    entry_id: str | None = None
    lost: int = 0


@dataclass(frozen=True, slots=True)
class LanePosition:
    """A lane's progress through the event stream, as sequence numbers.

    The lane has read all events up to `read_seq`, and has finished handling all events up to `last_seq`.

    The table `lane_inbox` records the ids of handled events, to detect duplicates. It is consulted only for
    events after `inbox_start_seq`. Earlier events are always treated as duplicates.
    """

    last_seq: int
    read_seq: int
    inbox_start_seq: int = 0
    published_seq: int = 0
    """The newest event that has been published to the stream."""
    is_paused: bool = False
    """A paused lane handles no events and writes no heartbeat."""
    has_requests: bool = False
    """Whether an operator has asked to redrive or purge one of its dead letters."""


async def ensure(conn: Connection, lane: str, *, from_oldest: bool) -> None:
    """Create the row that stores a lane's checkpoint, if it is missing.

    The lane starts at the oldest event in the outbox if `from_oldest` is set, and otherwise at the next new
    event.
    """
    await conn.execute(_ENSURE, lane, from_oldest)


async def set_stall_timeout(conn: Connection, limit: timedelta) -> None:
    """Make PostgreSQL end this session if it is idle in a transaction for longer than `limit`.

    If a lane hangs, this releases its lock, so that another instance can take over.
    """
    timeout_ms = str(int(limit.total_seconds() * 1000))
    await conn.execute("SELECT set_config('idle_in_transaction_session_timeout', $1, false)", timeout_ms)


async def lock_lane(conn: Connection, lane: str) -> LanePosition | None:
    """Lock a lane for this transaction, and return its position in the event stream.

    Returns None if another process holds the lock.
    """
    rows = await query.fetch_records(conn, _LOCK_LANE, lane=lane, consumer=lane_consumer(lane))
    return LanePosition(*rows[0].values()) if rows else None


async def get_last_sequence(conn: Connection) -> int:
    """Return the highest sequence number that has been assigned to an event."""
    return int(await query.fetch_value(conn, _LAST_SEQUENCE))


async def get_slowest(conn: Connection, *, max_lag: int) -> int | None:
    """Return the lowest checkpoint of the running lanes that lag by at most `max_lag` events, if any."""
    lane = lane_checkpoints.c
    statement = select(func.min(lane.last_seq)).where(
        ~_IS_PAUSED,
        lane.heartbeat_at > query.clock_timestamp() - LANE_DEAD_AFTER,
        lane.last_seq >= select(bus_state.c.published_seq).scalar_subquery() - max_lag,
    )
    slowest: int | None = await query.fetch_value(conn, statement)
    return slowest


async def rewind(conn: Connection, lane: str) -> None:
    """Move a lane back to its checkpoint, so that it reads all later events again."""
    statement = update(lane_checkpoints).values(read_seq=lane_checkpoints.c.last_seq)
    await query.execute(conn, statement.where(lane_checkpoints.c.lane == lane))


async def add_to_inbox(conn: Connection, lane: str, event_ids: Sequence[UUID]) -> set[UUID]:
    """Record that a lane has received these event ids, and return the ids that are new to it."""
    if len(event_ids) >= MIN_OPTIMISTIC_INSERT:
        with suppress(asyncpg.UniqueViolationError):
            async with conn.transaction():
                await query.execute(conn, _ADD_NEW_TO_INBOX, lane=lane, event_ids=event_ids)
            return set(event_ids)
    return set(await query.fetch_values(conn, _ADD_TO_INBOX, lane=lane, event_ids=event_ids))


async def advance(conn: Connection, lane: str, progress: CheckpointUpdate, *, read_seq: int) -> None:
    """Save a lane's position in the stream, and record that the lane is alive.

    The position never moves back: `progress.last_seq` is ignored if it is lower than the saved one.
    `progress.lost` is added to the lane's count of events that were deleted before it could read them.
    """
    await conn.execute(_ADVANCE, lane, progress.last_seq, progress.entry_id, progress.lost, read_seq)


async def prune_inbox(conn: Connection, limit: int) -> int:
    """Delete up to `limit` expired records of handled event ids, and return the number deleted."""
    key, received_at = (lane_inbox.c.lane, lane_inbox.c.event_id), lane_inbox.c.received_at
    expired = (
        select(*key).where(received_at < query.clock_timestamp() - INBOX_RETENTION).order_by(received_at)
    )
    return await query.execute(conn, delete(lane_inbox).where(tuple_(*key).in_(expired.limit(limit))))
