"""Claim: what a worker does next.

The highest priority first, whatever workspace it is of. Within a priority the workspace with the fewest
running items, then what has waited longest. So a workspace waits for its turn behind others, and never behind
their backlog; and it delays nothing of a higher priority.

One statement walks the queues, each a lane, priority and workspace with something runnable, from the highest
priority on, and stops below the priority that has enough: it reads an entry or two of each queue, and of none
its backlog. What others are claiming at this moment is passed over.
Source: Work queue, Lease-Based Claiming.
"""

from typing import Final

from runlane.db.guards import RUNNABLE_WORK, RUNNING_WORK, found_work_may
from runlane.db.pool import Connection, Record
from runlane.db.work.recovering import IS_SUSPECT, RECOVERY, tell_recovered
from runlane.db.work.rows import Claimed, Held, Offer
from runlane.work.kinds import Lane, lanes_into
from runlane.work.states import GRACE, WorkStatus, WorkVerb

MOST: Final = 1_000
"""Items of one claim, whatever room a worker has."""

MOST_RECOVERED: Final = 1_000
"""Items that one claim takes back; the next one goes on."""

PLANNER: Final = {
    "plan_cache_mode": "force_generic_plan",
    "enable_seqscan": "off",
    "enable_bitmapscan": "off",
    "enable_hashjoin": "off",
    "enable_mergejoin": "off",
}
"""Settings of a worker's sessions. To plan a claim costs twice as much as to run it, so plans are kept; and
one that was made while the queue was empty has to serve the burst that follows, so they go by indexes."""

_SPARE: Final = 8
"""How many more than needed are looked at, in case that others are taking them."""

_FITS: Final = "w.run_after <= statement_timestamp() AND w.kind = ANY($3::text[])"
_IS_DUE: Final = f"{RUNNABLE_WORK} AND {_FITS} AND (NOT {IS_SUSPECT} OR w.id = (SELECT id FROM suspect))"

# Items of a queue are counted until its priority has enough; from then on only the age of its first counts.
# Index: work_items_runnable.
_OF_QUEUE: Final = f"""
CROSS JOIN LATERAL (
  SELECT min(first.run_after) AS first_at, count(*) AS items FROM (
    SELECT w.run_after FROM work_items w
    WHERE w.lane = n.lane AND w.priority = n.priority AND w.workspace_id = n.workspace_id AND {_IS_DUE}
    ORDER BY w.run_after, w.id LIMIT {{enough}}
  ) AS first
) AS q
"""

# A worker has one item at most that the next loss would quarantine. What is lost together returns together:
# else all that ran beside an item that ends its workers would be quarantined with it.
# Index: work_items_lost.
_SUSPECT: Final = f"""
suspects AS MATERIALIZED (
  SELECT * FROM work_items w WHERE {IS_SUSPECT} AND w.ended_at IS NULL
), suspect AS (
  SELECT w.id FROM suspects w WHERE {RUNNABLE_WORK} AND {_FITS} AND w.lane = ANY($8::text[])
    AND NOT EXISTS (SELECT FROM suspects WHERE status = '{WorkStatus.RUNNING}' AND worker = $1)
  ORDER BY w.priority DESC, w.run_after, w.id LIMIT 1
)
"""

# A statement does not see what it has taken back itself, which may be first in line: then it takes nothing.
_TAKE: Final = f"""
WITH RECURSIVE {RECOVERY}, {_SUSPECT}, queues AS (
  SELECT n.lane, n.priority, n.workspace_id, q.first_at, q.items AS here, 0::bigint AS above
  FROM unnest($8::text[]) AS l (lane) CROSS JOIN LATERAL (
    SELECT w.lane, w.priority, w.workspace_id FROM work_items w WHERE w.lane = l.lane AND {RUNNABLE_WORK}
    ORDER BY w.priority DESC, w.workspace_id DESC LIMIT 1
  ) AS n {_OF_QUEUE.format(enough="$5::bigint")}
  UNION ALL
  SELECT n.lane, n.priority, n.workspace_id, q.first_at,
    q.items + CASE WHEN n.is_lower THEN 0 ELSE b.here END,
    b.above + CASE WHEN n.is_lower THEN b.here ELSE 0 END
  FROM queues b CROSS JOIN LATERAL (
    SELECT w.lane, w.priority, w.workspace_id, w.priority < b.priority AS is_lower FROM work_items w
    WHERE w.lane = b.lane AND (w.priority, w.workspace_id) < (b.priority, b.workspace_id) AND {RUNNABLE_WORK}
    ORDER BY w.priority DESC, w.workspace_id DESC LIMIT 1
  ) AS n {_OF_QUEUE.format(enough="CASE WHEN n.is_lower OR b.here < $5::bigint THEN $5::bigint ELSE 1 END")}
  WHERE NOT n.is_lower OR b.above + b.here < $5::bigint
), busy AS (
  SELECT workspace_id, count(*) AS items FROM work_items w WHERE {RUNNING_WORK} GROUP BY workspace_id
), chosen AS (
  SELECT q.lane, q.priority, q.workspace_id, coalesce(b.items, 0) AS running
  FROM queues q LEFT JOIN busy b USING (workspace_id)
  WHERE q.first_at IS NOT NULL
  ORDER BY q.priority DESC, running, q.first_at LIMIT $5::bigint
), ranked AS MATERIALIZED (
  SELECT c.workspace_id, i.id, c.priority, i.run_after, c.running + row_number() OVER (
      PARTITION BY c.priority, c.workspace_id ORDER BY i.run_after, i.id) AS place
  FROM chosen c CROSS JOIN LATERAL (
    SELECT w.id, w.run_after FROM work_items w
    WHERE w.lane = c.lane AND w.priority = c.priority AND w.workspace_id = c.workspace_id AND {_IS_DUE}
    ORDER BY w.run_after, w.id LIMIT $5::bigint
  ) AS i
  ORDER BY c.priority DESC, place, i.run_after, i.id LIMIT $5::bigint
), taken AS MATERIALIZED (
  SELECT w.workspace_id, w.id, r.place FROM ranked r
  JOIN work_items w ON w.workspace_id = r.workspace_id AND w.id = r.id
  WHERE {found_work_may(WorkVerb.CLAIM)} AND w.run_after <= statement_timestamp()
    AND NOT EXISTS (SELECT FROM lost)
  ORDER BY r.priority DESC, r.place, r.run_after, r.id
  LIMIT $2::bigint FOR NO KEY UPDATE OF w SKIP LOCKED
), claimed AS (
  UPDATE work_items w
  SET status = '{WorkStatus.RUNNING}', attempt = w.attempt + 1, lease_token = gen_random_uuid(), worker = $1,
      lease_expires_at = clock_timestamp() + l.lease
  FROM taken t, unnest($3::text[], $4::interval[]) AS l (kind, lease)
  WHERE w.workspace_id = t.workspace_id AND w.id = t.id AND l.kind = w.kind
  RETURNING w.*, t.place
), noted AS (
  INSERT INTO work_attempts (workspace_id, item_id, attempt, epoch, token, worker, lease_until)
  SELECT workspace_id, id, attempt, epoch, lease_token, worker, lease_expires_at FROM claimed
)
SELECT c.*, d.payload, d.provenance, d.progress
FROM (SELECT * FROM claimed UNION ALL SELECT *, NULL FROM recovered) AS c
JOIN work_item_details d ON d.workspace_id = c.workspace_id AND d.item_id = c.id
ORDER BY c.priority DESC, c.place, c.run_after, c.id
"""


async def claim(conn: Connection, offer: Offer) -> list[Claimed]:
    """Gives a worker up to as many items as it has room for, in the order in which they are to be begun.

    The same statement takes back leases that ran out. Room of a lane is for that lane alone; what finds no
    room there is taken into the room of `general`, with all others. A repeated call gives further items; the
    first ones come back when their leases run out.
    """
    taken: list[Claimed] = []
    for lane in sorted(offer.room, key=lambda each: each == Lane.GENERAL):
        rows = await _take(conn, offer, lane, MOST_RECOVERED)
        if rows and rows[0]["status"] != WorkStatus.RUNNING:
            await tell_recovered(conn, rows)
            rows = await _take(conn, offer, lane, 0)
        taken += map(_claimed, rows)
    return taken


async def _take(conn: Connection, offer: Offer, lane: str, most_recovered: int) -> list[Record]:
    """The items that were taken back if there are any, else those that were claimed."""
    limit = max(0, min(offer.room[lane], MOST))
    kinds, leases = list(offer.leases), list(offer.leases.values())
    values = (offer.worker, limit, kinds, leases, 2 * limit + _SPARE, GRACE, most_recovered)
    return await conn.fetch(_TAKE, *values, lanes_into(lane))


def _claimed(row: Record) -> Claimed:
    return Claimed(
        held=Held(row["workspace_id"], row["id"], row["lease_token"]),
        kind=row["kind"],
        lane=row["lane"],
        priority=row["priority"],
        payload=row["payload"],
        provenance=row["provenance"],
        progress=row["progress"],
        key=row["key"],
        source=row["source"],
        attempt=row["attempt"],
        failures=row["failures"],
        epoch=row["epoch"],
        lease_expires_at=row["lease_expires_at"],
    )
