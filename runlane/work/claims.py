# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Claim: what a worker does next.

The highest priority first, whatever workspace it is of. Within a priority the workspace with the fewest
running items, then what has waited longest. So a workspace waits for its turn behind others, and never behind
their backlog; and it delays nothing of a higher priority.

One statement walks the queues, each a lane, priority and workspace with something runnable, from the highest
priority on, and stops below the priority that has enough: it reads an entry or two of each queue, and of none
its backlog. What others are claiming at this moment is passed over.
Source: Work queue, Lease-Based Claiming.

Taking back what its worker keeps too long: the lease has run out, and the time of grace as well.

The token stays that of the last claim, so that a worker that was only slow may still finish. An item that
ends one life of a worker after the other is taken out of their way.

When a worker has something to claim next: now, at the time of some item, or not that anybody knows.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final

from runlane.bus import outbox
from runlane.db.connection import Connection, Record
from runlane.events import Envelope
from runlane.work import events
from runlane.work.enqueue import NOTIFY
from runlane.work.guards import RUNNABLE_WORK, RUNNING_WORK, found_work_may
from runlane.work.kinds import Lane, lanes_into
from runlane.work.model import AttemptOutcome, Claimed, Held, Offer
from runlane.work.states import GRACE, MAX_LOSSES, QUARANTINED, WorkStatus, WorkVerb

IS_SUSPECT: Final = f"w.losses >= {MAX_LOSSES - 1}"
"""Whether the next loss may quarantine the item `w`."""

_ERROR: Final = f"{MAX_LOSSES} lives of workers in a row ended while they had this item"

# Attempts are numbered without a hole, so the lost ones in a row are the last ones.
# That a lease is there is said apart: else an idle queue is planned as if a third of all items had run out.
# Index: work_items_leases.
RECOVERY: Final = f"""
lost AS MATERIALIZED (
  SELECT workspace_id, id, attempt, losses, lease_expires_at FROM work_items w
  WHERE {RUNNING_WORK} AND lease_expires_at < statement_timestamp() - $6::interval
  ORDER BY lease_expires_at LIMIT $7::bigint FOR NO KEY UPDATE SKIP LOCKED
), judged AS MATERIALIZED (
  SELECT l.*, l.losses + 1 >= {MAX_LOSSES} AND (
    SELECT count(DISTINCT a.worker) FROM work_attempts a
    WHERE a.workspace_id = l.workspace_id AND a.item_id = l.id AND a.attempt >= l.attempt - l.losses
  ) >= {MAX_LOSSES} AS is_poison
  FROM lost l
), recovered AS (
  UPDATE work_items w
  SET status = CASE WHEN j.is_poison THEN '{WorkStatus.FAILED}' ELSE '{WorkStatus.RUNNABLE}' END,
      reason = CASE WHEN j.is_poison THEN '{QUARANTINED}' END,
      ended_at = CASE WHEN j.is_poison THEN clock_timestamp() END,
      losses = w.losses + 1, lease_expires_at = NULL
  FROM judged j WHERE w.workspace_id = j.workspace_id AND w.id = j.id AND {found_work_may(WorkVerb.RELEASE)}
  RETURNING w.*
), expired AS (
  UPDATE work_attempts a
  SET ended_at = clock_timestamp(), outcome = '{AttemptOutcome.EXPIRED}', lease_until = l.lease_expires_at
  FROM lost l WHERE a.workspace_id = l.workspace_id AND a.item_id = l.id AND a.attempt = l.attempt
    AND a.ended_at IS NULL
), said AS (
  UPDATE work_item_details d SET last_error = '{_ERROR}'
  FROM judged j WHERE d.workspace_id = j.workspace_id AND d.item_id = j.id AND j.is_poison
), letters AS (
  INSERT INTO work_dead_letters (workspace_id, item_id, epoch, attempt, kind, reason, error)
  SELECT workspace_id, id, epoch, attempt, kind, reason, '{_ERROR}' FROM recovered
  WHERE status = '{WorkStatus.FAILED}'
)
"""
"""The part of a claim that takes back up to $7 items whose leases ran out $6 ago: these are `recovered`."""


async def tell_recovered(conn: Connection, rows: Sequence[Record]) -> None:
    """Writes the events of items that were taken back or quarantined, and wakes other workers."""
    await outbox.insert(conn, [_event(row) for row in rows])
    await conn.execute(NOTIFY)


def _event(row: Record) -> Envelope:
    if row["status"] == WorkStatus.FAILED:
        return events.failed(row, QUARANTINED, _ERROR)
    return events.released(row, AttemptOutcome.EXPIRED)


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


_FITS_WAITING: Final = f"""
{RUNNABLE_WORK} AND w.lane = ANY($1::text[]) AND w.kind = ANY($2::text[]) AND NOT (
  {IS_SUSPECT} AND EXISTS (SELECT FROM work_items w WHERE {RUNNING_WORK} AND {IS_SUSPECT} AND w.worker = $4))
"""

# Whoever claims takes back leases that ran out, of whatever lane.
_NEXT: Final = f"""
SELECT CASE
  WHEN EXISTS (SELECT 1 FROM work_items w WHERE {_FITS_WAITING} AND w.run_after <= statement_timestamp())
  THEN interval '0'
  ELSE least(
    (SELECT min(w.run_after) FROM work_items w WHERE {_FITS_WAITING}),
    (SELECT min(w.lease_expires_at) FROM work_items w WHERE {RUNNING_WORK}) + $3::interval
  ) - statement_timestamp()
END
"""


async def next_due(conn: Connection, worker: str, lane: str, kinds: Sequence[str]) -> timedelta | None:
    """How long until a worker can claim something into the room of a lane; None: nothing that is known of.

    Not positive when there is something. Items that others take meanwhile are counted too.
    """
    due: timedelta | None = await conn.fetchval(_NEXT, lanes_into(lane), list(kinds), GRACE, worker)
    return due
