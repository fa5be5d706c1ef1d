# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Losses: which workers went away, when, and what a job has to do with it.

A job that was in hand each time a worker died may be what kills them. It is told from bad luck by rows: a
loss near an outage of a server, or one of several that befell the fleet at once, says nothing about the job.

Presence of scan workers, as the replicas of the API see it on the control streams they hold.

`stream_seen_at` is the last sign on the stream, NULL while it is broken. A worker goes off line when a
replica saw its stream break and nothing came back, or when nobody has seen a sign for long: then its replica
is gone too. The end of a replica alone is never a worker's disconnect. One that was taken off line because it
does not poll comes back on line when it does; see `runlane.registry.fleet.polls`.
"""

from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Final, Literal, TypeAlias
from uuid import UUID

import orjson

from runlane.bus import outbox
from runlane.core import names
from runlane.db.connection import Connection, Record
from runlane.events import EVENT_CATALOG, Envelope
from runlane.events.payloads.scanning import WorkerTimedOut
from runlane.registry.fleet import routing
from runlane.registry.fleet.routing import call_blocked
from runlane.registry.fleet.service import event_of, read_row
from runlane.registry.lifecycle.states import Outcome

Loss: TypeAlias = Literal["disconnected", "silent", "not_polling"]
"""Why a worker was taken off line."""

NEAR_S: Final = 60
"""Losses within this of each other, or of an outage, belong together."""

FLEET_SHARE: Final = 0.3
"""More than this of a class of workers, two at least, lost together: the fleet's fault and no job's."""

_KEPT_DAYS: Final = 7
_SAME_LOSS_S: Final = 10

_SAME_CLASS: Final = """o.scope = w.scope AND o.workspace_id IS NOT DISTINCT FROM w.workspace_id
      AND o.network_id IS NOT DISTINCT FROM w.network_id"""

_NOTE = f"""
WITH expired AS (
  DELETE FROM worker_losses WHERE lost_at < clock_timestamp() - interval '{_KEPT_DAYS} days'
)
INSERT INTO worker_losses (worker_id, live_workers)
SELECT w.id, 1 + (
  SELECT count(*) FROM workers o
  WHERE o.id <> w.id AND o.status IN ('online', 'draining') AND o.deleted_at IS NULL
    AND {_SAME_CLASS} AND o.toolsets && w.toolsets)
FROM workers w
WHERE w.id = ANY($1::uuid[]) AND NOT EXISTS (
  SELECT FROM worker_losses l
  WHERE l.worker_id = w.id AND l.lost_at > clock_timestamp() - interval '{_SAME_LOSS_S} seconds')
"""

# The workers that went down with the job itself are no sign of an outage: a job that kills one after the
# other would otherwise hide behind its victims.
_LIVES = f"""
WITH loss AS (
  SELECT a.job_id, a.incarnation, a.worker_id, j.toolset, coalesce(a.ended_at, clock_timestamp()) AS lost_at
  FROM job_attempts a
  JOIN jobs j ON j.id = a.job_id
  WHERE a.job_id = ANY($1::uuid[]) AND (a.outcome = '{Outcome.LOST}' OR a.ended_at IS NULL)
)
SELECT loss.job_id, count(DISTINCT loss.incarnation)::int AS lives
FROM loss
JOIN workers w ON w.id = loss.worker_id
WHERE NOT EXISTS (
    SELECT FROM outages u
    WHERE u.started_at <= loss.lost_at + interval '{NEAR_S} seconds'
      AND coalesce(u.ended_at, 'infinity') >= loss.lost_at - interval '{NEAR_S} seconds')
  AND NOT EXISTS (
    SELECT FROM worker_losses l
    JOIN workers o ON o.id = l.worker_id AND {_SAME_CLASS} AND loss.toolset = ANY(o.toolsets)
    WHERE l.lost_at BETWEEN loss.lost_at - interval '{NEAR_S} seconds'
                        AND loss.lost_at + interval '{NEAR_S} seconds'
      AND l.worker_id NOT IN (SELECT mine.worker_id FROM loss mine WHERE mine.job_id = loss.job_id)
    HAVING count(*) > 0 AND 1 + count(DISTINCT l.worker_id) > {FLEET_SHARE} * max(l.live_workers))
GROUP BY loss.job_id
"""

_BEGIN_OUTAGE = """
INSERT INTO outages (server, started_at)
SELECT $1, clock_timestamp() - make_interval(secs => $2)
WHERE NOT EXISTS (SELECT FROM outages WHERE server = $1 AND ended_at IS NULL)
"""

_END_OUTAGES = "UPDATE outages SET ended_at = clock_timestamp() WHERE server = $1 AND ended_at IS NULL"

_FORGET_OUTAGES = f"DELETE FROM outages WHERE ended_at < clock_timestamp() - interval '{_KEPT_DAYS} days'"


async def note_losses(conn: Connection, worker_ids: Sequence[UUID]) -> None:
    """Writes down that these workers were lost just now; one loss that is noticed twice counts once."""
    if worker_ids:
        await conn.execute(_NOTE, sorted(set(worker_ids)))


async def time_out(conn: Connection, rows: Sequence[Record], reason: Loss) -> list[UUID]:
    """Has the jobs of workers looked after that were taken off line just now; returns these.

    Each of `rows` is the row of a worker and `gone_at`. What they had in hand counts as lost with them.
    """
    gone = [row["id"] for row in rows]
    await note_losses(conn, gone)
    await routing.look_after(conn, gone)
    events = [event for row in rows for event in _timed_out(row, reason)]
    await outbox.insert(conn, events)
    return gone


def _timed_out(row: Record, reason: Loss) -> list[Envelope]:
    worker = read_row(row)
    payload = WorkerTimedOut(worker_id=worker.worker_id, name=worker.name, reason=reason)
    ordinal = f"{worker.incarnation}/{row['gone_at'].isoformat()}"
    return event_of(worker, EVENT_CATALOG.worker.timed_out, payload, ordinal)


async def lives_lost(conn: Connection, job_ids: Sequence[UUID]) -> Mapping[UUID, int]:
    """In how many lives of workers each job was lost, its open attempt included, outside of any outage."""
    if not job_ids:
        return {}
    rows = await conn.fetch(_LIVES, list(job_ids))
    return {row["job_id"]: row["lives"] for row in rows}


async def begin_outage(conn: Connection, server: str, since_s: float) -> None:
    """Writes down that a server does not answer since so long ago. Several observers may say so."""
    await conn.execute(_FORGET_OUTAGES)
    await conn.execute(_BEGIN_OUTAGE, server, since_s)


async def end_outages(conn: Connection, server: str) -> None:
    """Writes down that a server answers: whatever an observer, perhaps dead by now, began is over."""
    await conn.execute(_END_OUTAGES, server)


_TELL_GATEWAYS = f"SELECT id, pg_notify('{names.WORKERS_CHANNEL}', id::text) FROM changed"

_BACK = "CASE WHEN drained_at IS NULL THEN 'online' ELSE 'draining' END"

_OPEN_STREAM = f"""
WITH changed AS (
  UPDATE workers
  SET stream_seen_at = clock_timestamp(), heartbeat_at = clock_timestamp(), stream_replica = $3,
      status = CASE WHEN status = 'offline' AND not_polling = '{{}}' THEN {_BACK} ELSE status END
  WHERE id = $1 AND incarnation = $2 AND status <> 'revoked' AND deleted_at IS NULL
  RETURNING id
)
{_TELL_GATEWAYS}
"""

_TOUCH_STREAMS = f"""
UPDATE workers w
SET stream_seen_at = clock_timestamp(), stream_replica = $1,
    status = CASE WHEN w.status = 'offline' AND w.not_polling = '{{}}' THEN {_BACK} ELSE w.status END
FROM unnest($2::uuid[], $3::uuid[]) AS s (worker_id, incarnation)
WHERE w.id = s.worker_id AND w.incarnation = s.incarnation AND w.status <> 'revoked' AND w.deleted_at IS NULL
RETURNING w.id, old.status = 'offline' AND new.status = 'online' AS is_back
"""

_CLOSE_STREAM = f"""
WITH changed AS (
  UPDATE workers SET stream_seen_at = NULL
  WHERE id = $1 AND incarnation = $2 AND stream_replica = $3
  RETURNING id
)
{_TELL_GATEWAYS}
"""

_DISCONNECT = """
UPDATE workers SET status = 'offline'
WHERE id = $1 AND incarnation = $2 AND stream_seen_at IS NULL AND status IN ('online', 'draining')
RETURNING *, clock_timestamp() AS gone_at
"""

_SILENT = """
UPDATE workers SET status = 'offline', stream_seen_at = NULL
WHERE status IN ('online', 'draining') AND deleted_at IS NULL
  AND coalesce(stream_seen_at, greatest(heartbeat_at, joined_at)) < clock_timestamp() -
  make_interval(secs => $1)
RETURNING *, clock_timestamp() AS gone_at
"""


async def open_stream(conn: Connection, worker_id: UUID, incarnation: UUID, replica: str) -> bool:
    """Notes that this life's control stream is open at `replica`; False if the life is over."""
    if await conn.fetchval(_OPEN_STREAM, worker_id, incarnation, replica) is None:
        return False
    await call_blocked(conn, [worker_id])
    return True


async def touch_streams(conn: Connection, replica: str, streams: Sequence[tuple[UUID, UUID]]) -> set[UUID]:
    """Notes that these workers' streams (worker, incarnation) are open; returns the workers still valid."""
    workers, incarnations = [worker for worker, _ in streams], [incarnation for _, incarnation in streams]
    rows = await conn.fetch(_TOUCH_STREAMS, replica, workers, incarnations)
    await call_blocked(conn, [row["id"] for row in rows if row["is_back"]])
    return {row["id"] for row in rows}


async def close_stream(conn: Connection, worker_id: UUID, incarnation: UUID, replica: str) -> None:
    """Notes that a stream is broken, unless the worker has opened one at another replica since."""
    await conn.execute(_CLOSE_STREAM, worker_id, incarnation, replica)


async def disconnect_if_gone(conn: Connection, worker_id: UUID, incarnation: UUID) -> bool:
    """Takes a worker whose stream did not come back off line and has its jobs looked after.

    Source: Job registry, When something goes wrong (a disconnected worker's jobs are released immediately).
    """
    row = await conn.fetchrow(_DISCONNECT, worker_id, incarnation)
    if row is None:
        return False
    await time_out(conn, [row], "disconnected")
    return True


async def disconnect_silent(conn: Connection, silent_s: float) -> list[UUID]:
    """Takes workers off line whose stream nobody has seen for `silent_s`: their replica died with them."""
    return await time_out(conn, await conn.fetch(_SILENT, silent_s), "silent")


_RUN_WORKSPACE = "SELECT workspace_id FROM job_histories WHERE id = $1"


async def workspace_of_run(conn: Connection, run_id: UUID) -> UUID | None:
    """Workspace of a run; None if there is no such run."""
    workspace_id: UUID | None = await conn.fetchval(_RUN_WORKSPACE, run_id)
    return workspace_id


NOTICE_JOBS: Final = 100
"""Jobs of one control notice: PostgreSQL takes 8,000 bytes in each."""


async def notify_workers(conn: Connection, rows: Sequence[Record]) -> None:
    """Tells the workers that had these jobs in hand (`worker_id`, at `attempt`) to kill their processes.

    One that misses it learns from its next heartbeat.
    """
    held = sorted((str(r["worker_id"]), str(r["id"]), r["attempt"]) for r in rows if r["worker_id"])
    for worker_id, jobs in groupby(held, key=lambda each: each[0]):
        pairs = [[job_id, attempt] for _, job_id, attempt in jobs]
        for start in range(0, len(pairs), NOTICE_JOBS):
            chunk = pairs[start : start + NOTICE_JOBS]
            await _notify(conn, {"kind": "cancel_jobs", "worker": worker_id, "jobs": chunk})


async def _notify(conn: Connection, notice: dict[str, object]) -> None:
    text = orjson.dumps(notice).decode()
    await conn.execute("SELECT pg_notify($1, $2)", names.CONTROL_CHANNEL, text)
