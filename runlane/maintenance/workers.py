# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Periodic detection of scan workers that have stopped polling for jobs or sending heartbeats.

If a worker sends heartbeats but does not pick up waiting jobs, it is told to restart its polling. If that
does not help, it is marked as offline until it polls again.

A worker that sends no heartbeats is marked as offline too. The API processes usually detect missing
heartbeats first, so this check is a fallback.

Workers are not marked as offline during a server outage. Polling is checked only while a gateway is healthy.
Heartbeats are checked only while an API process is healthy.

Source: job registry specification, "When something goes wrong".
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final
from uuid import UUID

import orjson
from sqlalchemy.dialects.postgresql import insert

from runlane.core import names
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.listener import notify_servers
from runlane.db.tables import api_replicas
from runlane.registry.fleet.presence import handle_lost_workers
from runlane.registry.fleet.routing import worker_queue_sql
from runlane.registry.lifecycle.guards import IN_PROGRESS, LIVE_JOB, PENDING

GATEWAY_ALIVE_S: Final = 15  # A gateway is alive if it recorded polls this recently.
REPLICA_ALIVE_S: Final = 10  # An API replica is alive if it confirmed its streams this recently.
SILENT_S: Final = 60  # From the specification.

_CUTOFF: Final = "clock_timestamp() - make_interval(secs => $poll_s)"

# The toolsets for which a worker has not polled recently, although a batch is waiting and a slot is free.
_IN_DISPATCH: Final = f"j.dispatch_id = d.id AND j.{LIVE_JOB} AND j.dispatch_id IS NOT NULL"
_IDLE_TOOLSETS: Final = f"""
ARRAY(
  SELECT t.toolset FROM unnest(w.toolsets) AS t (toolset)
  WHERE greatest(w.joined_at, (SELECT p.polled_at FROM worker_polls p
                               WHERE p.worker_id = w.id AND p.toolset = t.toolset)) < {_CUTOFF}
    AND EXISTS (
      SELECT FROM dispatches d
      WHERE d.task_queue = {worker_queue_sql("w", "t.toolset")} AND d.closed_at IS NULL
        AND d.created_at < {_CUTOFF}
        AND EXISTS (SELECT FROM jobs j WHERE {_IN_DISPATCH} AND j.status = {PENDING}))
    AND coalesce((w.slots ->> t.toolset)::int, 1) > (
      SELECT count(DISTINCT d.id)
      FROM dispatches d
      JOIN jobs j ON {_IN_DISPATCH} AND j.status = {IN_PROGRESS} AND j.worker_id = w.id
      WHERE d.task_queue = {worker_queue_sql("w", "t.toolset")} AND d.closed_at IS NULL)
  ORDER BY 1)
"""

_IS_OBSERVED: Final = f"""w.status = 'online' AND w.stream_seen_at IS NOT NULL AND w.deleted_at IS NULL
  AND EXISTS (SELECT FROM gateway_replicas g
              WHERE g.seen_at > clock_timestamp() - interval '{GATEWAY_ALIVE_S} s'
                AND g.healthy_since < {_CUTOFF})"""

_FIND_NOT_POLLING: Final = f"""
SELECT w.id FROM workers w
WHERE w.id > $after AND w.status IN ('online', 'offline') AND w.stream_seen_at IS NOT NULL
  AND (w.not_polling <> '{{}}' OR ({_IS_OBSERVED} AND {_IDLE_TOOLSETS} <> '{{}}'))
ORDER BY w.id LIMIT $limit
"""

_FLAG_NOT_POLLING: Final = f"""
UPDATE workers w SET not_polling = i.toolsets, not_polling_since = clock_timestamp()
FROM (SELECT w.id, {_IDLE_TOOLSETS} AS toolsets FROM workers w
      WHERE w.id = ANY($ids::uuid[]) AND {_IS_OBSERVED}) i
WHERE w.id = i.id AND w.not_polling = '{{}}' AND i.toolsets <> '{{}}'
RETURNING w.id
"""

_MARK_NOT_POLLING_OFFLINE: Final = f"""
UPDATE workers w SET status = 'offline'
WHERE w.id = ANY($ids::uuid[]) AND w.not_polling_since < {_CUTOFF} AND {_IS_OBSERVED}
  AND {_IDLE_TOOLSETS} && w.not_polling
RETURNING w.*, clock_timestamp() AS gone_at
"""

_FIND_FLAGGED: Final = (
    "SELECT id, not_polling FROM workers WHERE id = ANY($1::uuid[]) AND not_polling <> '{}'"
)


async def find_not_polling(conn: Connection, after: UUID, limit: int, poll_s: float) -> list[UUID]:
    """Find scan workers that appear to have stopped polling Temporal for jobs.

    Such a worker has free capacity and jobs waiting for it, but has not polled for `poll_s` seconds. Workers
    that an earlier check marked as `not_polling` are returned too.
    """
    # Uses the index dispatches_queued.
    return await query.fetch_values(conn, _FIND_NOT_POLLING, after=after, limit=limit, poll_s=poll_s)


async def handle_not_polling(conn: Connection, worker_ids: Sequence[UUID], poll_s: float) -> list[UUID]:
    """Tell scan workers that have stopped polling Temporal for jobs to start polling again.

    Every call repeats this instruction, because it can be lost. A worker that is still not polling `poll_s`
    seconds after the first instruction is marked as offline.

    Returns the ids of the workers that got their first instruction or were marked as offline.
    """
    flagged = await query.fetch_values(conn, _FLAG_NOT_POLLING, ids=list(worker_ids), poll_s=poll_s)
    offline = await handle_lost_workers(
        conn,
        await query.fetch_records(conn, _MARK_NOT_POLLING_OFFLINE, ids=list(worker_ids), poll_s=poll_s),
        "not_polling",
    )
    await notify_servers(
        conn,
        names.CONTROL_CHANNEL,
        [
            _renew_polls_message(row["id"], row["not_polling"])
            for row in await conn.fetch(_FIND_FLAGGED, worker_ids)
        ],
    )
    return [*flagged, *offline]


def _renew_polls_message(worker_id: UUID, toolsets: Sequence[str]) -> str:
    return orjson.dumps(
        {"kind": "renew_polls", "worker": str(worker_id), "toolsets": list(toolsets)}
    ).decode()


_IS_SILENT: Final = f"""
status IN ('online', 'draining') AND deleted_at IS NULL
AND coalesce(stream_seen_at, greatest(heartbeat_at, joined_at)) < clock_timestamp() - interval '{SILENT_S} s'
AND EXISTS (SELECT FROM api_replicas
            WHERE seen_at > clock_timestamp() - interval '{REPLICA_ALIVE_S} s'
              AND healthy_since < clock_timestamp() - interval '{SILENT_S} s')
"""

_FIND_SILENT: Final = f"SELECT id FROM workers WHERE id > $1 AND {_IS_SILENT} ORDER BY id LIMIT $2"

_MARK_SILENT_OFFLINE: Final = f"""
UPDATE workers SET status = 'offline', stream_seen_at = NULL
WHERE id = ANY($1::uuid[]) AND {_IS_SILENT}
RETURNING *, clock_timestamp() AS gone_at
"""


async def record_replica_health(conn: Connection, replica: str, healthy_s: float) -> None:
    """Record that an API process has been able to receive worker heartbeats for the last `healthy_s` seconds.

    Maintenance uses this record to avoid marking scan workers as offline when the API itself was down.
    """
    now = query.clock_timestamp()
    new = insert(api_replicas).values(replica=replica, healthy_since=now - timedelta(seconds=healthy_s))
    changes = {"healthy_since": new.excluded.healthy_since, "seen_at": now}
    await query.execute(conn, new.on_conflict_do_update(index_elements=["replica"], set_=changes))


async def find_silent(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Find scan workers that are marked as connected but have sent no recent heartbeat."""
    # Uses the index workers_live.
    return await query.fetch_values(conn, _FIND_SILENT, after, limit)


async def mark_offline(conn: Connection, worker_ids: Sequence[UUID]) -> list[UUID]:
    """Mark unresponsive scan workers as offline, and return their ids.

    This also emits their events and nudges the workflows that are waiting for their jobs.
    """
    return await handle_lost_workers(conn, await conn.fetch(_MARK_SILENT_OFFLINE, worker_ids), "silent")
