# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Claiming of work items, and recovery of expired leases.

Each slot goes to the workspace with the fewest running items. Ties go to the workspace that the worker has
served least recently, and then to the oldest item. The queues of that workspace take turns by the same rule,
so a priority only orders the items of one queue in one workspace.

Only running items of the kinds in the claim are counted. Other kinds use other slots, so a queue with many of
those running would otherwise never get one of these slots.

A single SQL statement reads the head of each workspace's queues, chooses the workspaces and reads their first
items. It skips rows that other workers have locked.

PostgreSQL shows a worker only the items of its credential's workspaces.

A worker of a replaced release takes only what the current release cannot run. See `release_tasks`.

The same statement makes an item runnable again once its lease has been expired for longer than `GRACE`. A
slow worker can still complete the item until it is claimed again.

If an item's lease expires on `MAX_LOSSES` worker processes in a row, the item is probably crashing them, so
it is marked as failed. For an item that was claimed in advance, an expiry counts only if the worker had
recorded starting it (see `runlane.work.leases.record_start`). An item that may run at most once fails at
the first expiry after its start.

Source: work queue specification, "Lease-Based Claiming".
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Final
from uuid import UUID

from runlane.bridge.bus import outbox
from runlane.bridge.events import Envelope
from runlane.db import parking, query
from runlane.db.connection import Connection, Record
from runlane.work import events, limits
from runlane.work.enqueue import NOTIFY_WORKERS
from runlane.work.kinds import BUILT_IN_KINDS, eligible_queues
from runlane.work.model import AttemptOutcome, ClaimedItem, WorkClaimRequest
from runlane.work.release_tasks import is_reserved_sql, successors_sql
from runlane.work.states import (
    GRACE,
    INTERRUPTED,
    INTERRUPTED_ERROR,
    MAX_LOSSES,
    QUARANTINED,
    WorkStatus,
    WorkVerb,
    has_no_predecessor_sql,
    has_paused_run_sql,
    is_held_sql,
    row_allows_sql,
    runnable_sql,
    running_sql,
)
from runlane_sdk.kinds import ClaimLane

MAX_CLAIM_SIZE: Final = 1_000
MAX_RECOVERED_PER_CLAIM: Final = 1_000

PLANNER_SETTINGS: Final = {
    "plan_cache_mode": "force_generic_plan",
    "enable_seqscan": "off",
    "enable_bitmapscan": "off",
    "enable_hashjoin": "off",
    "enable_mergejoin": "off",
    "cpu_tuple_cost": "1",
    "max_parallel_workers_per_gather": "0",  # At that price, small scans would seem worth several processes.
}
"""Session settings for queue workers. Planning a claim costs twice as much as running it, so plans are
cached. A plan made for an empty queue must also serve the next burst, so index scans are forced, and rows are
priced so high that looking each one up beats reading a whole index that is still small."""

_EXTRA_CANDIDATES: Final = 8
"""Extra candidates to read, in case other workers are claiming some of them."""
_SUSPECT_LOSSES: Final = MAX_LOSSES - 1
"""An item with this many losses may be quarantined if one more worker dies while running it."""

_LOOP: Final = parking.Loop("work claims")
_IS_NOT_PARKED: Final = parking.is_due_sql(_LOOP, "w.id")

# `running_sql` looks redundant, but without it the planner assumes on an idle queue that a third of all items
# have expired. Index: work_items_leases.
_IS_EXPIRED: Final = f"{running_sql('w')} AND lease_expires_at < statement_timestamp() - $grace::interval"

_QUARANTINE_ERROR: Final = f"Quarantined because {MAX_LOSSES} workers in a row died while running this item."


def _is_eligible_sql(has_limits: bool) -> str:
    built_in = ", ".join(f"'{kind.name}'" for kind in BUILT_IN_KINDS)
    return f"""w.kind = ANY($kinds::text[]) AND ($worker = ANY(w.refused_by)) IS NOT TRUE
  AND ($overridden::text[] = '{{}}'
    OR NOT ARRAY[w.kind || '/', w.kind || '/' || w.workspace_id] && $overridden)
  AND {is_reserved_sql("w", "successors")} IS NOT TRUE
  AND ({is_held_sql("w.workspace_id")} AND w.kind NOT IN ({built_in})) IS NOT TRUE
  AND {has_paused_run_sql("w")} IS NOT TRUE AND {_IS_NOT_PARKED}
  AND {limits.HAS_CAPACITY if has_limits else "true"} AND {has_no_predecessor_sql("w")}"""


def _rank_sql(is_eligible: str) -> str:
    """Build the subqueries that end with `ranked`, the candidates of a claim.

    An item's `queue_place` is the number of items that its queue will be running once the item has started.
    Its `place` is the same number for its workspace. The lowest goes first.

    A workspace's second item comes after the first item of every workspace that is no busier. `shares` uses
    this to avoid reading items that cannot be among the candidates.
    """
    is_ready = f"{runnable_sql('w')} AND w.run_after <= statement_timestamp() AND {is_eligible}"
    is_due = f"{is_ready} AND (NOT w.losses >= {_SUSPECT_LOSSES} OR w.id = (SELECT id FROM suspect))"
    # A worker runs at most one item that is suspected of crashing workers. Items that were lost together
    # would otherwise be claimed together again, and all be quarantined because of one.
    # Index: work_items_lost.
    # `queues` steps from one workspace's first due item to the next workspace's. A skip scan passes over
    # delayed items. Index: work_items_runnable.
    return f"""
suspects AS MATERIALIZED (
  SELECT * FROM work_items w WHERE w.losses >= {_SUSPECT_LOSSES} AND w.ended_at IS NULL
), suspect AS (
  SELECT w.id FROM suspects w WHERE {is_ready} AND w.lane = ANY($queues::text[])
    AND NOT EXISTS (SELECT FROM suspects WHERE status = '{WorkStatus.RUNNING}' AND worker = $worker)
  ORDER BY w.id LIMIT 1
), queues AS (
  SELECT n.* FROM unnest($queues::text[]) AS q (lane), LATERAL (
    SELECT w.lane, w.workspace_id, w.priority, w.run_after, w.id FROM work_items w
    WHERE w.lane = q.lane AND {is_due}
    ORDER BY w.workspace_id, w.priority DESC, w.run_after, w.id LIMIT 1
  ) AS n
  UNION ALL
  SELECT n.* FROM queues q, LATERAL (
    SELECT w.lane, w.workspace_id, w.priority, w.run_after, w.id FROM work_items w
    WHERE w.lane = q.lane AND w.workspace_id > q.workspace_id AND {is_due}
    ORDER BY w.workspace_id, w.priority DESC, w.run_after, w.id LIMIT 1
  ) AS n
), heads AS (
  SELECT DISTINCT ON (workspace_id) * FROM queues ORDER BY workspace_id, run_after, id
), busy AS MATERIALIZED (
  SELECT workspace_id, lane, count(*)::int AS items FROM work_items w
  WHERE {running_sql("w")} AND w.kind = ANY($kinds::text[]) GROUP BY workspace_id, lane
), chosen AS (
  SELECT h.workspace_id,
    coalesce((SELECT sum(items) FROM busy b WHERE b.workspace_id = h.workspace_id), 0) AS running,
    coalesce(array_position($recent_workspaces::uuid[], h.workspace_id), 0) AS recency
  FROM heads h ORDER BY running, recency, h.run_after, h.id LIMIT $candidates::bigint
), shares AS (
  SELECT *, $candidates::bigint + 1 - count(*) OVER (ORDER BY running) AS max_items FROM chosen
), ranked AS MATERIALIZED (
  SELECT c.workspace_id, c.recency, i.id, i.run_after, i.kind, i.limit_key, c.running + row_number() OVER (
      PARTITION BY c.workspace_id ORDER BY i.queue_place, i.queue_recency, i.run_after, i.id) AS place
  FROM shares c, unnest($queues::text[]) AS q (lane), LATERAL (
    SELECT w.id, w.run_after, w.kind, w.limit_key,
      (SELECT coalesce(array_position($recent_queues::text[], c.workspace_id || '/' || q.lane), 0))
        AS queue_recency,
      coalesce((SELECT items FROM busy b WHERE b.workspace_id = c.workspace_id AND b.lane = q.lane), 0)
        + row_number() OVER (ORDER BY w.priority DESC, w.run_after, w.id ROWS UNBOUNDED PRECEDING)
        AS queue_place
    FROM work_items w WHERE w.lane = q.lane AND w.workspace_id = c.workspace_id AND {is_due}
    ORDER BY w.priority DESC, w.run_after, w.id LIMIT c.max_items
  ) AS i
  ORDER BY place, c.recency, i.run_after, i.id LIMIT $candidates::bigint
)"""


def _claim_sql(*, has_limits: bool) -> str:
    """Build the statement that recovers expired items (`lost` to `errors`) or claims items (from `taken`).

    It cannot see the items it recovers, which may be first in line. So if it recovers any, it claims nothing
    and the caller runs it again.
    """
    # Locking returns an item's newest version, which may belong to a claim that committed after this
    # statement's snapshot. That claim's attempt is invisible and would stay open, so the subquery in `lost`
    # leaves the item for later.
    # In `classified`, the consecutive losses are the latest attempts that are known to have started.
    return f"""
WITH RECURSIVE {f"{limits.USAGE}, {limits.RECORD_STARTS}," if has_limits else ""}
lost AS MATERIALIZED (
  SELECT workspace_id, id, attempt, losses, lease_expires_at, is_unrepeatable FROM work_items w
  WHERE {_IS_EXPIRED} AND {_IS_NOT_PARKED} AND (id = ANY($only::uuid[])) IS NOT FALSE
    AND (SELECT true FROM work_attempts a
         WHERE a.workspace_id = w.workspace_id AND a.item_id = w.id AND a.attempt = w.attempt)
  ORDER BY lease_expires_at LIMIT $max_recovered::bigint FOR NO KEY UPDATE SKIP LOCKED
), expired AS (
  UPDATE work_attempts a
  SET ended_at = clock_timestamp(), outcome = '{AttemptOutcome.EXPIRED}',
      lease_until = greatest(l.lease_expires_at, a.claimed_at)
  FROM lost l WHERE a.workspace_id = l.workspace_id AND a.item_id = l.id AND a.attempt = l.attempt
    AND a.ended_at IS NULL
  RETURNING a.item_id, a.may_be_unstarted
), counted AS MATERIALIZED (
  SELECT l.*, l.id NOT IN (SELECT item_id FROM expired WHERE may_be_unstarted) AS has_started FROM lost l
), classified AS MATERIALIZED (
  SELECT l.*, CASE WHEN l.is_unrepeatable THEN '{INTERRUPTED}'
    WHEN l.has_started AND l.losses + 1 >= {MAX_LOSSES} AND (
      SELECT count(DISTINCT latest.worker) FROM (
        SELECT a.worker FROM work_attempts a
        WHERE a.workspace_id = l.workspace_id AND a.item_id = l.id AND a.may_be_unstarted IS NOT TRUE
        ORDER BY a.attempt DESC LIMIT l.losses + 1
      ) AS latest
    ) >= {MAX_LOSSES} THEN '{QUARANTINED}' END AS reason
  FROM counted l
), recovered AS (
  UPDATE work_items w
  SET status = CASE WHEN j.reason IS NULL THEN '{WorkStatus.RUNNABLE}' ELSE '{WorkStatus.FAILED}' END,
      reason = j.reason, ended_at = CASE WHEN j.reason IS NOT NULL THEN clock_timestamp() END,
      losses = w.losses + j.has_started::int, lease_expires_at = NULL
  FROM classified j
  WHERE w.workspace_id = j.workspace_id AND w.id = j.id AND {row_allows_sql(WorkVerb.RELEASE)}
  RETURNING w.*
), letters AS (
  INSERT INTO work_dead_letters (workspace_id, item_id, epoch, attempt, kind, reason, error)
  SELECT workspace_id, id, epoch, attempt, kind, reason,
    CASE WHEN is_unrepeatable THEN '{INTERRUPTED_ERROR}' ELSE '{_QUARANTINE_ERROR}' END
  FROM recovered WHERE status = '{WorkStatus.FAILED}'
  RETURNING workspace_id, item_id, error
), errors AS (
  UPDATE work_item_details d SET last_error = l.error
  FROM letters l WHERE d.workspace_id = l.workspace_id AND d.item_id = l.item_id
), successors AS MATERIALIZED (
  {successors_sql("$worker")}
), {_rank_sql(_is_eligible_sql(has_limits))},
taken AS MATERIALIZED (
  SELECT w.workspace_id, w.id, r.place, r.recency FROM {limits.ADMITTED if has_limits else "ranked"} r
  JOIN work_items w ON w.workspace_id = r.workspace_id AND w.id = r.id
  WHERE {row_allows_sql(WorkVerb.CLAIM)} AND w.run_after <= statement_timestamp()
    AND NOT EXISTS (SELECT FROM lost) AND (r.id = ANY($only::uuid[])) IS NOT FALSE
  ORDER BY r.place, r.recency, r.run_after, r.id
  LIMIT $limit::bigint FOR NO KEY UPDATE OF w SKIP LOCKED
), claimed AS (
  UPDATE work_items w
  SET status = '{WorkStatus.RUNNING}', attempt = w.attempt + 1, lease_token = gen_random_uuid(),
      worker = $worker,
      release = (SELECT release FROM worker_releases
                 WHERE worker = $worker AND workspace_id = w.workspace_id),
      lease_expires_at = clock_timestamp() + l.lease,
      held_limits = {limits.HELD_LIMITS if has_limits else "NULL"}
  FROM taken t, unnest($kinds::text[], $leases::interval[]) AS l (kind, lease)
  WHERE w.workspace_id = t.workspace_id AND w.id = t.id AND l.kind = w.kind
  RETURNING w.*, t.place, t.recency
), noted AS (
  INSERT INTO work_attempts
    (workspace_id, item_id, attempt, epoch, token, worker, release, lease_until, may_be_unstarted)
  SELECT workspace_id, id, attempt, epoch, lease_token, worker, release, lease_expires_at,
    $is_prefetch::boolean
  FROM claimed
), unparked AS (
  {parking.unpark_sql(_LOOP, "SELECT id::text FROM claimed UNION ALL SELECT id::text FROM lost")}
)
SELECT c.*, c.lane AS queue, d.payload, d.provenance, d.progress
FROM (SELECT * FROM claimed UNION ALL SELECT *, NULL, NULL FROM recovered) AS c
JOIN work_item_details d ON d.workspace_id = c.workspace_id AND d.item_id = c.id
ORDER BY c.place, c.recency, c.run_after, c.id
"""


_CLAIM: Final = _claim_sql(has_limits=False)
_CLAIM_WITH_LIMITS: Final = _claim_sql(has_limits=True)
_CANDIDATES: Final = f"""
WITH RECURSIVE {limits.USAGE}, successors AS MATERIALIZED ({successors_sql("$worker")}),
{_rank_sql(_is_eligible_sql(has_limits=True))}
(SELECT id FROM work_items w WHERE {_IS_EXPIRED} AND {_IS_NOT_PARKED}
 ORDER BY lease_expires_at LIMIT $max_recovered::bigint)
UNION ALL SELECT id FROM ranked
"""


async def claim_items(conn: Connection, request: WorkClaimRequest) -> list[ClaimedItem]:
    """Lease due work items to a worker, and return them in the order in which they should start.

    Items whose leases have expired are requeued first. The worker's reserved `extraction` slots are filled
    before its `general` slots, which accept any item.

    Not idempotent: if the response is lost, the items can be claimed again only after their leases expire.
    """
    if request.limits:
        request = await limits.lock_limited_kinds(conn, request)
    claimed: list[ClaimedItem] = []
    for claim_lane in sorted(request.capacity, key=lambda name: name == ClaimLane.GENERAL):
        max_recovered = MAX_RECOVERED_PER_CLAIM if request.may_recover else 0
        rows = await _recover_or_claim(conn, request, claim_lane, max_recovered)
        if rows and rows[0]["status"] != WorkStatus.RUNNING:
            await outbox.insert(conn, [_recovery_event(row) for row in rows])
            await conn.execute(NOTIFY_WORKERS)
            rows = await _recover_or_claim(conn, request, claim_lane, 0)
        claimed += [query.to_row(row, ClaimedItem) for row in rows]
    return claimed


async def park_unclaimable(conn: Connection, request: WorkClaimRequest) -> list[UUID]:
    """After `claim_items` has raised, park and return the items that cause this. Claims then pass them."""
    candidates: list[UUID] = []
    for claim_lane in request.capacity:
        parameters = _build_parameters(request, claim_lane, MAX_RECOVERED_PER_CLAIM)
        candidates += await query.fetch_values(conn, _CANDIDATES, **parameters)

    async def claim_only(conn: Connection, item_ids: Sequence[UUID]) -> None:
        await claim_items(conn, replace(request, only=item_ids))

    return await parking.park_failing(conn, _LOOP, candidates, claim_only)


async def _recover_or_claim(
    conn: Connection, request: WorkClaimRequest, claim_lane: str, max_recovered: int
) -> list[Record]:
    """Recover work items whose leases have expired or, if there are none, claim new items for a worker.

    Recovery requeues or fails up to `max_recovered` items; pass 0 to skip it. Returns the rows of the
    recovered or claimed items.
    """
    statement = _CLAIM_WITH_LIMITS if request.limits else _CLAIM
    return await query.fetch_records(conn, statement, **_build_parameters(request, claim_lane, max_recovered))


def _build_parameters(request: WorkClaimRequest, claim_lane: str, max_recovered: int) -> dict[str, object]:
    limit = max(0, min(request.capacity[claim_lane], MAX_CLAIM_SIZE))
    return {
        "worker": request.worker,
        "limit": limit,
        "candidates": 2 * limit + _EXTRA_CANDIDATES,
        "kinds": list(request.leases),
        "leases": list(request.leases.values()),
        "rules": request.limits,
        "queues": eligible_queues(claim_lane, request.queues),
        "is_prefetch": request.is_prefetch,
        "recent_workspaces": request.recent_workspaces,
        "recent_queues": request.recent_queues,
        "only": request.only,
        "overridden": request.overridden,
        "grace": GRACE,
        "max_recovered": max_recovered,
    }


def _recovery_event(row: Record) -> Envelope:
    if row["status"] == WorkStatus.FAILED:
        return events.item_failed(row, row["reason"], f"work.{row['reason']}")
    return events.item_released(row, AttemptOutcome.EXPIRED)


# Leases of all queues count, because every claim recovers them all. The limits on `run_after` let a skip scan
# of work_items_runnable pass over each queue's delayed items.
def _next_due_sql(*, has_limits: bool) -> str:
    is_waiting = f"""
{runnable_sql("w")} AND w.lane = ANY($queues::text[]) AND {_is_eligible_sql(has_limits)} AND NOT (
  w.losses >= {_SUSPECT_LOSSES} AND EXISTS (
    SELECT FROM work_items w
    WHERE {running_sql("w")} AND w.losses >= {_SUSPECT_LOSSES} AND w.worker = $worker))"""
    return f"""
WITH successors AS MATERIALIZED ({successors_sql("$worker")}){f", {limits.USAGE}" if has_limits else ""}
SELECT CASE
  WHEN EXISTS (SELECT 1 FROM work_items w WHERE {is_waiting} AND w.run_after <= statement_timestamp())
  THEN interval '0'
  ELSE least(
    {limits.NEXT_CHECK if has_limits else "NULL"},
    (SELECT min(w.run_after) FROM work_items w
     WHERE {is_waiting} AND w.run_after <= statement_timestamp() + $horizon::interval),
    (SELECT min(w.lease_expires_at) FROM work_items w
     WHERE {running_sql("w")} AND {_IS_NOT_PARKED}) + $grace::interval
  ) - statement_timestamp()
END
"""


_NEXT_DUE: Final = _next_due_sql(has_limits=False)
_NEXT_DUE_WITH_LIMITS: Final = _next_due_sql(has_limits=True)


async def time_until_due(
    conn: Connection,
    worker: str,
    claim_lane: str,
    kinds: Sequence[str],
    *,
    horizon: timedelta,
    queues: Sequence[str] = tuple(ClaimLane),
    rules: Sequence[Mapping[str, object]] = (),
    overridden: Sequence[str] = (),
) -> timedelta | None:
    """Return the time until this worker can next claim a work item, or None if no item is expected.

    The result is zero or negative if an item is due now, although another worker may claim it first. Items
    that are delayed by more than `horizon` are ignored, so that the cost does not grow with their number.
    """
    due: timedelta | None = await query.fetch_value(
        conn, _NEXT_DUE_WITH_LIMITS if rules else _NEXT_DUE, queues=eligible_queues(claim_lane, queues),
        kinds=list(kinds), grace=GRACE, worker=worker, horizon=horizon, rules=rules, overridden=overridden,
    )  # fmt: skip
    return due


# Reads one entry of work_items_runnable per queue.
_QUEUES: Final = f"""
WITH RECURSIVE lanes AS (
  SELECT '' AS lane
  UNION ALL
  SELECT (SELECT min(w.lane) FROM work_items w WHERE {runnable_sql("w")} AND w.lane > l.lane)
  FROM lanes l WHERE l.lane IS NOT NULL
)
SELECT lane FROM lanes WHERE lane <> ''
"""


async def find_queues(conn: Connection) -> list[str]:
    """Return the queues that have runnable items."""
    return await query.fetch_values(conn, _QUEUES)
