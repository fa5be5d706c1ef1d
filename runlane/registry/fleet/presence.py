# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Tracking of which scan workers are online, which have died, and when PostgreSQL or Temporal was down.

Each worker keeps a streaming HTTP request, its "control stream", open to one API replica. `stream_seen_at` is
the time of the stream's last activity, or NULL while the stream is broken. A worker goes offline if its
stream breaks and is not reopened, or if no replica has reported the stream as open for a while. A replica's
shutdown alone does not take a worker offline. If a worker was taken offline for not polling its task queues,
it comes back online when it polls again.

Worker deaths are recorded in order to detect jobs that crash workers. A job is not blamed if its worker died
around the time of a PostgreSQL or Temporal outage, or together with many other workers.
"""

from collections.abc import Mapping, Sequence
from datetime import timedelta
from itertools import batched, groupby
from typing import Final, Literal
from uuid import UUID

import orjson
from sqlalchemy import case, delete, func, literal, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, Envelope
from runlane.bridge.events.payloads.scanning import WorkerTimedOut
from runlane.core import names
from runlane.core.outcomes import Outcome
from runlane.db import parking, query
from runlane.db.connection import Connection, Record
from runlane.db.listener import notify_servers
from runlane.db.status_guards import status_in
from runlane.db.tables import job_histories, outages, workers
from runlane.registry.fleet import routing
from runlane.registry.fleet.service import CONNECTED_STATUS, WorkerStatus, build_offline_events, to_worker

type LossReason = Literal["disconnected", "silent", "not_polling"]

CORRELATION_S: Final = 60
"""Losses within this interval of each other, or of an outage, are considered related."""

FLEET_SHARE: Final = 0.3
"""A failure is fleet-wide if more than this share of a worker class, and at least two workers, are lost."""

MAX_JOBS_PER_MESSAGE: Final = 100
"""Jobs per cancellation message, few enough to stay below PostgreSQL's NOTIFY limit of 8,000 bytes."""

_NOW: Final = query.clock_timestamp()
_RETENTION_DAYS: Final = 7
_SAME_LOSS_S: Final = 10

_SAME_CLASS: Final = """o.tenancy = w.tenancy AND o.workspace_id IS NOT DISTINCT FROM w.workspace_id
      AND o.network_id IS NOT DISTINCT FROM w.network_id"""

_RECORD_LOSSES = f"""
WITH expired AS (
  DELETE FROM worker_losses WHERE lost_at < clock_timestamp() - interval '{_RETENTION_DAYS} days'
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

# Workers lost while running the job itself are not evidence of a fleet-wide failure. Otherwise a job that
# crashes one worker after another would never be blamed.


def is_near_outage_sql(time: str) -> str:
    """Build a SQL condition for whether PostgreSQL or Temporal was down around `time`, a SQL expression."""
    return f"""EXISTS (
    SELECT FROM outages u
    WHERE u.started_at <= {time} + interval '{CORRELATION_S} seconds'
      AND coalesce(u.ended_at, 'infinity') >= {time} - interval '{CORRELATION_S} seconds')"""


_COUNT_LOST_INCARNATIONS = f"""
WITH loss AS (
  SELECT a.job_id, a.incarnation, a.worker_id, j.toolset, coalesce(a.ended_at, clock_timestamp()) AS lost_at
  FROM job_attempts a
  JOIN jobs j ON j.id = a.job_id
  WHERE a.job_id = ANY($1::uuid[]) AND (a.outcome = '{Outcome.LOST}' OR a.ended_at IS NULL)
    AND a.staged_at IS NULL  -- A worker that reports a loss has only lost a probe process.
)
SELECT loss.job_id, count(DISTINCT loss.incarnation)::int AS incarnations
FROM loss
JOIN workers w ON w.id = loss.worker_id
WHERE NOT {is_near_outage_sql("loss.lost_at")}
  AND NOT EXISTS (
    SELECT FROM worker_losses l
    JOIN workers o ON o.id = l.worker_id AND {_SAME_CLASS} AND loss.toolset = ANY(o.toolsets)
    WHERE l.lost_at BETWEEN loss.lost_at - interval '{CORRELATION_S} seconds'
                        AND loss.lost_at + interval '{CORRELATION_S} seconds'
      AND l.worker_id NOT IN (SELECT mine.worker_id FROM loss mine WHERE mine.job_id = loss.job_id)
    HAVING count(*) > 0 AND 1 + count(DISTINCT l.worker_id) > {FLEET_SHARE} * max(l.live_workers))
GROUP BY loss.job_id
"""

_TOUCH_STREAMS = """
UPDATE workers w
SET stream_seen_at = clock_timestamp(), stream_replica = $1,
    status = CASE WHEN w.status = 'offline' AND w.not_polling = '{}'
                  THEN CASE WHEN drained_at IS NULL AND refusal IS NULL THEN 'online' ELSE 'draining' END
                  ELSE w.status END
FROM unnest($2::uuid[], $3::uuid[]) AS s (worker_id, incarnation)
WHERE w.id = s.worker_id AND w.incarnation = s.incarnation AND w.status <> 'revoked' AND w.deleted_at IS NULL
RETURNING w.id, old.status = 'offline' AND new.status = 'online' AS is_back
"""

_IS_CONNECTED: Final = status_in(workers, WorkerStatus.ONLINE, WorkerStatus.DRAINING)
_DISCONNECT: Final = (
    update(workers)
    .where(_IS_CONNECTED)
    .values(status=WorkerStatus.OFFLINE, stream_seen_at=None)
    .returning(workers, _NOW.label("gone_at"))
)


async def record_losses(conn: Connection, worker_ids: Sequence[UUID]) -> None:
    """Record that these scan workers just disconnected or died, to help detect jobs that crash workers.

    A loss that is detected twice counts once.
    """
    if worker_ids:
        await conn.execute(_RECORD_LOSSES, sorted(set(worker_ids)))


async def handle_lost_workers(conn: Connection, rows: Sequence[Record], reason: LossReason) -> list[UUID]:
    """Record that these scan workers died or disconnected, and nudge workflows to requeue their jobs.

    The caller must already have marked the workers as offline. Each of `rows` has the columns of `workers`,
    plus `gone_at`. Returns the workers' ids.
    """
    worker_ids = [row["id"] for row in rows]
    await record_losses(conn, worker_ids)
    await routing.recover_jobs(conn, worker_ids)
    events = [event for row in rows for event in _build_timeout_events(row, reason)]
    await outbox.insert(conn, events)
    return worker_ids


def _build_timeout_events(row: Record, reason: LossReason) -> list[Envelope]:
    worker = to_worker(row)
    payload = WorkerTimedOut(worker_id=worker.worker_id, name=worker.name, reason=reason)
    ordinal = f"{worker.incarnation}/{row['gone_at'].isoformat()}"
    return build_offline_events(worker, EVENT_CATALOG.worker.timed_out, payload, ordinal)


async def count_lost_incarnations(conn: Connection, job_ids: Sequence[UUID]) -> Mapping[UUID, int]:
    """Count, per job, the worker processes that died while running it, including in the current attempt.

    Deaths during a PostgreSQL or Temporal outage are not counted, because the job probably did not cause
    them.
    """
    if not job_ids:
        return {}
    rows = await conn.fetch(_COUNT_LOST_INCARNATIONS, list(job_ids))
    return {row["job_id"]: row["incarnations"] for row in rows}


async def begin_outage(conn: Connection, server: str, since_s: float) -> None:
    """Record that PostgreSQL or Temporal (`server`) became unavailable `since_s` seconds ago.

    Nothing is added if an ongoing outage of that server is already recorded.
    """
    await query.execute(
        conn, delete(outages).where(outages.c.ended_at < _NOW - timedelta(days=_RETENTION_DAYS))
    )
    is_open = select(outages).where(outages.c.server == server, outages.c.ended_at.is_(None)).exists()
    values = select(literal(server), _NOW - timedelta(seconds=since_s)).where(~is_open)
    await query.execute(conn, insert(outages).from_select(["server", "started_at"], values))


async def end_outages(conn: Connection, server: str) -> None:
    """Record that PostgreSQL or Temporal (`server`) is available again.

    This ends every ongoing outage of that server, including those that other processes recorded.
    """
    statement = update(outages).where(outages.c.server == server, outages.c.ended_at.is_(None))
    await query.execute(conn, statement.values(ended_at=_NOW))


async def open_stream(conn: Connection, worker_id: UUID, incarnation: UUID, replica: str) -> bool:
    """Record that a scan worker has connected to the API process `replica` in order to receive commands.

    `incarnation` is the id of the worker's process. Returns False if a newer process has replaced it, or if
    the worker was revoked or deleted.
    """
    is_back = status_in(workers, WorkerStatus.OFFLINE) & (func.cardinality(workers.c.not_polling) == 0)
    statement = (
        update(workers)
        .where(workers.c.id == worker_id, workers.c.incarnation == incarnation)
        .where(workers.c.status != WorkerStatus.REVOKED, workers.c.deleted_at.is_(None))
        .values(stream_seen_at=_NOW, heartbeat_at=_NOW, stream_replica=replica)
        .values(status=case((is_back, CONNECTED_STATUS), else_=workers.c.status))
        .returning(func.pg_notify(names.WORKERS_CHANNEL, str(worker_id)))
    )
    if not await query.execute(conn, statement):
        return False
    await routing.nudge_blocked_workflows(conn, [worker_id])
    return True


async def touch_streams(conn: Connection, replica: str, streams: Sequence[tuple[UUID, UUID]]) -> set[UUID]:
    """Record that these scan workers' streaming connections to the API process `replica` are still open.

    `streams` holds `(worker id, incarnation)` pairs, where the incarnation identifies one start of the worker
    process. Returns the ids of the workers that may stay connected.
    """
    worker_ids, incarnations = [worker for worker, _ in streams], [incarnation for _, incarnation in streams]
    rows = await conn.fetch(_TOUCH_STREAMS, replica, worker_ids, incarnations)
    if returned := [row["id"] for row in rows if row["is_back"]]:
        await routing.nudge_blocked_workflows(conn, returned)
    return {row["id"] for row in rows}


async def close_stream(conn: Connection, worker_id: UUID, incarnation: UUID, replica: str) -> None:
    """Record that a scan worker's connection to the API process `replica` has broken.

    Does nothing if the worker has since connected to another API process.
    """
    statement = update(workers).filter_by(id=worker_id, incarnation=incarnation, stream_replica=replica)
    notification = func.pg_notify(names.WORKERS_CHANNEL, str(worker_id))
    await query.execute(conn, statement.values(stream_seen_at=None).returning(notification))


async def disconnect_if_gone(conn: Connection, worker_id: UUID, incarnation: UUID) -> bool:
    """Mark a scan worker as offline and requeue its jobs, if its connection to the API is still broken.

    `incarnation` is the id of the worker process that lost the connection. Returns False if the worker has
    since reconnected or restarted, or is already offline.

    Source: job registry specification, "When something goes wrong".
    """
    statement = _DISCONNECT.filter_by(id=worker_id, incarnation=incarnation, stream_seen_at=None)
    return bool(await handle_lost_workers(conn, await query.fetch_records(conn, statement), "disconnected"))


async def disconnect_silent(conn: Connection, silent_s: float) -> list[UUID]:
    """Mark workers as offline if their API connection has been silent for `silent_s` seconds.

    Returns the ids of those workers.
    """
    last_contact = func.greatest(workers.c.heartbeat_at, workers.c.joined_at)
    is_silent = func.coalesce(workers.c.stream_seen_at, last_contact) < _NOW - timedelta(seconds=silent_s)
    statement = _DISCONNECT.where(workers.c.deleted_at.is_(None), is_silent)

    async def disconnect(conn: Connection, worker_ids: Sequence[UUID]) -> list[UUID]:
        rows = await query.fetch_records(conn, statement.where(query.any_of(workers.c.id, worker_ids)))
        return await handle_lost_workers(conn, rows, "silent")

    candidates = select(workers.c.id).filter_by(deleted_at=None).where(is_silent, _IS_CONNECTED)
    silent = await query.fetch_values(conn, candidates)
    outcome = await parking.isolate_batch(conn, parking.Loop("worker presence"), silent, disconnect)
    return [worker_id for part in outcome.results for worker_id in part]


async def find_run_workspace(conn: Connection, run_id: UUID) -> UUID | None:
    statement = select(job_histories.c.workspace_id).where(job_histories.c.id == run_id)
    workspace_id: UUID | None = await query.fetch_value(conn, statement)
    return workspace_id


async def notify_workers(conn: Connection, rows: Sequence[Record]) -> None:
    """Tell workers to kill these jobs. Each row has a job's `id`, `attempt` and `worker_id`.

    A worker that misses the message gets the instruction in the response to its next heartbeat.
    """
    running = sorted((str(r["worker_id"]), str(r["id"]), r["attempt"]) for r in rows if r["worker_id"])
    for worker_id, jobs in groupby(running, key=lambda job: job[0]):
        pairs = [[job_id, attempt] for _, job_id, attempt in jobs]
        for chunk in batched(pairs, MAX_JOBS_PER_MESSAGE, strict=False):
            await send_control_message(conn, {"kind": "cancel_jobs", "worker": worker_id, "jobs": chunk})


async def send_control_message(conn: Connection, message: dict[str, object]) -> None:
    """Send a message to a scan worker when the transaction commits.

    The message goes to all API processes by NOTIFY. The process that the worker is connected to forwards it.
    """
    await notify_servers(conn, names.CONTROL_CHANNEL, [orjson.dumps(message).decode()])
