"""Records of when each scan worker last polled its Temporal task queues.

The gateway writes these records. `runlane.maintenance.workers` reads them to detect a worker that still sends
heartbeats but has stopped polling.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final
from uuid import UUID

from sqlalchemy import func, select
from sqlalchemy.dialects.postgresql import insert

from runlane.db import parking, query
from runlane.db.connection import Connection
from runlane.db.tables import gateway_replicas, workers

_RECORDING: Final = parking.Loop("gateway polls")
_CLEARING: Final = parking.Loop("gateway poll flags")

_RECORD_POLLS: Final = """
INSERT INTO worker_polls (worker_id, toolset, polled_at)
SELECT DISTINCT w.id, p.toolset, clock_timestamp()
FROM unnest($1::uuid[], $2::uuid[], $3::text[]) AS p (worker_id, incarnation, toolset)
JOIN workers w ON w.id = p.worker_id AND w.incarnation = p.incarnation
ORDER BY 1, 2
ON CONFLICT (worker_id, toolset) DO UPDATE SET polled_at = excluded.polled_at
"""


_CLEAR_NOT_POLLING: Final = """
UPDATE workers w SET not_polling = '{}', not_polling_since = NULL
WHERE w.id = $1 AND w.not_polling <> '{}' AND NOT EXISTS (
  SELECT FROM unnest(w.not_polling) AS t (toolset)
  WHERE NOT EXISTS (
    SELECT FROM worker_polls p
    WHERE p.worker_id = w.id AND p.toolset = t.toolset AND p.polled_at > w.not_polling_since))
"""


@dataclass(frozen=True, slots=True)
class WorkerPoll:
    """A task queue poll by one worker process for one toolset."""

    worker_id: UUID
    incarnation: UUID
    toolset: str


async def record_polls(conn: Connection, polls: Collection[WorkerPoll]) -> None:
    """Record that scan workers are polling these Temporal task queues.

    A worker that has stopped polling some queues is flagged as `not_polling`. The flag is cleared once the
    worker polls all of those queues again.

    Call this outside a transaction, so that only one worker's row is locked at a time and concurrent calls
    cannot deadlock.
    """
    if not polls:
        return
    worker_ids = [poll.worker_id for poll in polls]
    await parking.isolate_batch(conn, _RECORDING, list(polls), _insert_polls, lambda poll: poll.worker_id)
    flagged = select(workers.c.id).where(func.cardinality(workers.c.not_polling) > 0)
    for worker_id in await query.fetch_values(conn, flagged.where(query.any_of(workers.c.id, worker_ids))):
        async with parking.isolate(conn, _CLEARING, worker_id):
            await conn.execute(_CLEAR_NOT_POLLING, worker_id)


async def _insert_polls(conn: Connection, polls: Sequence[WorkerPoll]) -> None:
    await conn.execute(
        _RECORD_POLLS,
        [poll.worker_id for poll in polls],
        [poll.incarnation for poll in polls],
        [poll.toolset for poll in polls],
    )


async def record_gateway_health(conn: Connection, replica: str, healthy_s: float) -> None:
    """Record that a gateway was healthy for the last `healthy_s` seconds.

    Workers cannot poll while the gateways are down. This record keeps them from being flagged as not polling
    because of such an outage.
    """
    now = query.clock_timestamp()
    values = {"healthy_since": now - timedelta(seconds=healthy_s), "seen_at": now}
    statement = insert(gateway_replicas).values(replica=replica, **values)
    await query.execute(conn, statement.on_conflict_do_update(index_elements=["replica"], set_=values))
