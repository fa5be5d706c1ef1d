# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Scan workers that beat but take no work, though they could and some waits in a class of theirs.

Such a worker is told to renew its polls, again by every sweep; if that does not help it is lost, and comes
back on line when it polls. While no gateway notes polls, a missing one says nothing about a worker.

Scan workers that nobody has heard of for a minute.

The replicas of the API notice a broken stream themselves, and sooner; this is for what they missed. While no
replica confirms streams, silence says nothing about a worker.
Source: Job registry, When something goes wrong (a worker that goes silent).
"""

from collections.abc import Sequence
from typing import Final
from uuid import UUID

import orjson

from runlane.core import names
from runlane.db.connection import Connection
from runlane.registry.fleet.presence import handle_lost_workers
from runlane.registry.fleet.routing import WORKER_QUEUE_SQL
from runlane.registry.lifecycle.guards import IN_PROGRESS, LIVE_JOB, PENDING

GATEWAY_ALIVE_S: Final = 15
"""A gateway that noted polls within this is there."""

_LONG_AGO: Final = "clock_timestamp() - make_interval(secs => {s})"

# A batch that waits: none of its jobs was claimed. A batch in hand: one of them is the worker's.
_MEMBER: Final = f"j.dispatch_id = d.id AND j.{LIVE_JOB} AND j.dispatch_id IS NOT NULL"
_IDLE: Final = f"""
ARRAY(
  SELECT t.toolset FROM unnest(w.toolsets) AS t (toolset)
  WHERE greatest(w.joined_at, (SELECT p.polled_at FROM worker_polls p
                               WHERE p.worker_id = w.id AND p.toolset = t.toolset)) < {_LONG_AGO}
    AND EXISTS (
      SELECT FROM dispatches d
      WHERE d.task_queue = {WORKER_QUEUE_SQL} AND d.closed_at IS NULL AND d.created_at < {_LONG_AGO}
        AND EXISTS (SELECT FROM jobs j WHERE {_MEMBER} AND j.status = {PENDING}))
    AND coalesce((w.slots ->> t.toolset)::int, 1) > (
      SELECT count(DISTINCT d.id)
      FROM dispatches d
      JOIN jobs j ON {_MEMBER} AND j.status = {IN_PROGRESS} AND j.worker_id = w.id
      WHERE d.task_queue = {WORKER_QUEUE_SQL} AND d.closed_at IS NULL)
  ORDER BY 1)
"""

_IS_HEARD: Final = f"""w.status = 'online' AND w.stream_seen_at IS NOT NULL AND w.deleted_at IS NULL
  AND EXISTS (SELECT FROM gateway_replicas g
              WHERE g.seen_at > clock_timestamp() - interval '{GATEWAY_ALIVE_S} s'
                AND g.healthy_since < {_LONG_AGO})"""

_FIND: Final = f"""
SELECT w.id FROM workers w
WHERE w.id > $1 AND w.status IN ('online', 'offline') AND w.stream_seen_at IS NOT NULL
  AND (w.not_polling <> '{{}}' OR ({_IS_HEARD} AND {_IDLE} <> '{{}}'))
ORDER BY w.id LIMIT $2
""".replace("{s}", "$3")

_SUSPECT: Final = f"""
UPDATE workers w SET not_polling = i.toolsets, not_polling_since = clock_timestamp()
FROM (SELECT w.id, {_IDLE} AS toolsets FROM workers w WHERE w.id = ANY($1::uuid[]) AND {_IS_HEARD}) i
WHERE w.id = i.id AND w.not_polling = '{{}}' AND i.toolsets <> '{{}}'
RETURNING w.id
""".replace("{s}", "$2")

_TAKE_OFF: Final = f"""
UPDATE workers w SET status = 'offline'
WHERE w.id = ANY($1::uuid[]) AND w.not_polling_since < {_LONG_AGO} AND {_IS_HEARD}
  AND {_IDLE} && w.not_polling
RETURNING w.*, clock_timestamp() AS gone_at
""".replace("{s}", "$2")

_SUSPECTED: Final = "SELECT id, not_polling FROM workers WHERE id = ANY($1::uuid[]) AND not_polling <> '{}'"

_TELL: Final = f"SELECT pg_notify('{names.CONTROL_CHANNEL}', n) FROM unnest($1::text[]) AS u (n)"


async def find_idle(conn: Connection, after: UUID, limit: int, poll_s: float) -> list[UUID]:
    """Workers that let work wait for `poll_s`, and those that were told so. Index: `dispatches_queued`."""
    return [row["id"] for row in await conn.fetch(_FIND, after, limit, poll_s)]


async def tell_or_take_off(conn: Connection, worker_ids: Sequence[UUID], poll_s: float) -> list[UUID]:
    """Tells them to renew their polls; takes those off line that were told `poll_s` ago. Returns who changed.

    Whoever was told before is told again: the word is a hint that may be lost.
    """
    suspected = [row["id"] for row in await conn.fetch(_SUSPECT, list(worker_ids), poll_s)]
    gone = await handle_lost_workers(
        conn, await conn.fetch(_TAKE_OFF, list(worker_ids), poll_s), "not_polling"
    )
    await conn.execute(
        _TELL, [_notice(row["id"], row["not_polling"]) for row in await conn.fetch(_SUSPECTED, worker_ids)]
    )
    return [*suspected, *gone]


def _notice(worker_id: UUID, toolsets: Sequence[str]) -> str:
    return orjson.dumps(
        {"kind": "renew_polls", "worker": str(worker_id), "toolsets": list(toolsets)}
    ).decode()


SILENT_S: Final = 60
"""Source: Job registry, When something goes wrong (a 60-second heartbeat sweep)."""

REPLICA_ALIVE_S: Final = 10
"""A replica of the API that confirmed its streams within this is there."""

_SILENT: Final = f"""
status IN ('online', 'draining') AND deleted_at IS NULL
AND coalesce(stream_seen_at, greatest(heartbeat_at, joined_at)) < clock_timestamp() - interval '{SILENT_S} s'
AND EXISTS (SELECT FROM api_replicas
            WHERE seen_at > clock_timestamp() - interval '{REPLICA_ALIVE_S} s'
              AND healthy_since < clock_timestamp() - interval '{SILENT_S} s')
"""

_FIND_SILENT_WORKERS: Final = f"SELECT id FROM workers WHERE id > $1 AND {_SILENT} ORDER BY id LIMIT $2"

_TAKE_OFF_SILENT_WORKERS: Final = f"""
UPDATE workers SET status = 'offline', stream_seen_at = NULL
WHERE id = ANY($1::uuid[]) AND {_SILENT}
RETURNING *, clock_timestamp() AS gone_at
"""

_NOTE: Final = """
INSERT INTO api_replicas (replica, healthy_since)
VALUES ($1, clock_timestamp() - make_interval(secs => $2))
ON CONFLICT (replica) DO UPDATE SET healthy_since = excluded.healthy_since, seen_at = clock_timestamp()
"""


async def note_replica(conn: Connection, replica: str, steady_s: float) -> None:
    """Notes that a replica of the API has confirmed its streams for so long without a failure."""
    await conn.execute(_NOTE, replica, steady_s)


async def find_silent(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Workers that are on line in their rows, and silent. Index: `workers_live`."""
    return [row["id"] for row in await conn.fetch(_FIND_SILENT_WORKERS, after, limit)]


async def take_off_line(conn: Connection, worker_ids: Sequence[UUID]) -> list[UUID]:
    """Takes them off line, says so, and has their jobs looked after by the workflows that wait for them."""
    return await handle_lost_workers(conn, await conn.fetch(_TAKE_OFF_SILENT_WORKERS, worker_ids), "silent")
