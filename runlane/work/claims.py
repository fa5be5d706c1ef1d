# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Claiming of work items.

Each slot goes to the workspace with the fewest running items. Ties go to the workspace that the worker has
served least recently, and then to the oldest item. The queues of that workspace take turns by the same rule,
so a priority only orders the items of one queue in one workspace.

Only running items of the kinds in the claim are counted. Other kinds use other slots, so a queue with many of
those running would otherwise never get one of these slots.

A single SQL statement reads the head of each line (see `runlane.work.lines`), chooses the workspaces and
reads their first items. It skips rows that other workers have locked, and says when to ask again.

PostgreSQL shows a worker only the items of its credential's workspaces.

A worker of a replaced release takes only what the current release cannot run. See `release_tasks`.

Source: work queue specification, "Lease-Based Claiming".
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Final
from uuid import UUID

from runlane.db import parking, query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.work import limits, lines
from runlane.work.expired_leases import CLAIM_LOOP, list_expired, recover_expired
from runlane.work.kinds import BUILT_IN_KINDS, eligible_queues
from runlane.work.model import ClaimedItem, WorkClaimRequest
from runlane.work.release_tasks import is_reserved_sql, successors_sql
from runlane.work.states import (
    MAX_LOSSES,
    WorkStatus,
    WorkVerb,
    has_no_predecessor_sql,
    is_held_sql,
    row_allows_sql,
    runnable_sql,
    running_sql,
)
from runlane_sdk.kinds import ClaimLane

MAX_CLAIM_SIZE: Final = 1_000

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

_BUILT_IN: Final = ", ".join(f"'{kind.name}'" for kind in BUILT_IN_KINDS)


@dataclass(frozen=True, slots=True)
class Outlook:
    """What a claim has left of a kind."""

    due_in: timedelta | None = timedelta(0)
    """When to ask again, if nothing is announced before. None if nothing is due within the horizon."""
    has_backlog: bool = True
    """Whether due items remain, for which the end of a running one may make room."""


@dataclass(frozen=True, slots=True)
class Claim:
    items: list[ClaimedItem]
    """In the order in which they should start."""
    outlooks: dict[str, Outlook]
    obstructed: list[Mapping[str, object]] = field(default_factory=list)
    """The lines in which it had to pass many items, for `lines.set_aside`."""


def _rank_sql(*, has_limits: bool) -> str:
    """Build the subqueries that end with `ranked`, the candidates of a claim.

    An item's `queue_place` is the number of items that its queue will be running once the item has started.
    Its `place` is the same number for its workspace. The lowest goes first.

    A workspace's second item comes after the first item of every workspace that is no busier. `shares` uses
    this to avoid reading items that cannot be among the candidates, and `line_place` does so for lines.
    """
    # This has the same value for all items of a line.
    is_served = f"""($worker = ANY(w.refused_by)) IS NOT TRUE
  AND ($overridden::text[] = '{{}}'
    OR NOT ARRAY[w.kind || '/', w.kind || '/' || w.workspace_id] && $overridden)
  AND {is_reserved_sql("w", "successors")} IS NOT TRUE
  AND ({is_held_sql("w.workspace_id")} AND w.kind NOT IN ({_BUILT_IN})) IS NOT TRUE
  AND NOT {limits.IS_KIND_FULL if has_limits else "false"}"""
    is_free = f"""{lines.find_blocker_sql(has_limits=has_limits)} IS NULL
  AND {parking.is_due_sql(CLAIM_LOOP, "w.id")} AND {has_no_predecessor_sql("w")}"""
    is_ready = f"{is_free} AND (NOT w.losses >= {_SUSPECT_LOSSES} OR w.id = (SELECT id FROM suspect))"
    # A worker runs at most one item that is suspected of crashing workers. Items that were lost together
    # would otherwise be claimed together again, and all be quarantined because of one.
    # Index: work_items_lost.
    # A line's front is its first item that may start, if any. A key's line is read only as far as its limit.
    return f"""
successors AS MATERIALIZED (
  {successors_sql("$worker")}
), suspects AS MATERIALIZED (
  SELECT * FROM work_items w WHERE w.losses >= {_SUSPECT_LOSSES} AND w.ended_at IS NULL
), suspect AS (
  SELECT w.id FROM suspects w
  WHERE w.kind = ANY($due_kinds::text[]) AND w.lane = ANY($queues::text[])
    AND {lines.IS_DUE} AND {is_served} AND {is_free}
    AND NOT EXISTS (SELECT FROM suspects WHERE status = '{WorkStatus.RUNNING}' AND worker = $worker)
  ORDER BY w.id LIMIT 1
), {lines.HEADS}, open_lines AS MATERIALIZED (
  SELECT w.lane, w.kind, w.workspace_id, w.blocker, w.priority, w.run_after, w.id,
    ({is_ready}) IS TRUE AS is_ready,
    CASE WHEN w.blocker LIKE 'key/%' THEN {limits.MAX_OF_KEY if has_limits else "NULL::int"} END AS size
  FROM line_heads w WHERE {is_served} AND (w.blocker = ''
    OR w.blocker IS DISTINCT FROM {lines.find_blocker_sql(has_limits=has_limits, is_head=True)})
), fronts AS MATERIALIZED (
  SELECT lane, kind, workspace_id, blocker, size, priority, run_after, id, 0 AS passed
  FROM open_lines WHERE is_ready
  UNION ALL
  SELECT l.lane, l.kind, l.workspace_id, l.blocker, l.size, f.priority, f.run_after, f.id, f.nth - 1
  FROM open_lines l LEFT JOIN LATERAL (
    SELECT * FROM (
      SELECT w.*, row_number() OVER (ORDER BY {lines.ORDER} ROWS UNBOUNDED PRECEDING) AS nth
      FROM work_items w WHERE {lines.IS_IN_LINE} AND {lines.IS_DUE} ORDER BY {lines.ORDER} {AS_LOOKUP}
    ) AS w
    WHERE {is_ready} LIMIT 1
  ) AS f ON true
  WHERE NOT l.is_ready
), heads AS (
  SELECT workspace_id, min(run_after) FILTER (WHERE line_place = 1) AS run_after,
    min(id::text COLLATE "C") FILTER (WHERE line_place = 1) AS id, array_agg(lane) AS lanes,
    array_agg(kind) AS kinds, array_agg(blocker) AS blockers, array_agg(size) AS sizes,
    array_agg(passed) AS passes, array_agg(line_place) AS line_places
  FROM (
    SELECT *, row_number() OVER (PARTITION BY workspace_id, lane ORDER BY {lines.ORDER}) AS line_place
    FROM fronts w WHERE id IS NOT NULL
  ) AS f
  WHERE line_place <= $candidates::bigint GROUP BY workspace_id
), busy AS MATERIALIZED (
  SELECT workspace_id, lane, count(*)::int AS items FROM work_items w
  WHERE {running_sql("w")} AND w.kind = ANY($kinds::text[]) GROUP BY workspace_id, lane
), chosen AS (
  SELECT h.*, coalesce((SELECT sum(items) FROM busy b WHERE b.workspace_id = h.workspace_id), 0) AS running,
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
        + row_number() OVER (ORDER BY {lines.ORDER} ROWS UNBOUNDED PRECEDING) AS queue_place
    FROM (
      SELECT c.workspace_id, * FROM unnest(c.lanes, c.kinds, c.blockers, c.sizes, c.passes, c.line_places)
        AS u (lane, kind, blocker, size, passed, line_place)
      WHERE lane = q.lane AND line_place <= c.max_items
    ) AS l, LATERAL (
      SELECT w.id, w.priority, w.run_after, w.kind, w.limit_key FROM (
        SELECT * FROM work_items w WHERE {lines.IS_IN_LINE} AND {lines.IS_DUE}
        ORDER BY {lines.ORDER} OFFSET l.passed
      ) AS w
      WHERE {is_ready} LIMIT least(l.size, c.max_items + 1 - l.line_place)
    ) AS w
    ORDER BY {lines.ORDER} LIMIT c.max_items
  ) AS i
  ORDER BY place, c.recency, i.run_after, i.id LIMIT $candidates::bigint
)"""


def _claim_sql(*, has_limits: bool) -> str:
    """Build the statement that returns a row for each claimed item, and one for each due kind."""
    is_of_kind = "w.lane = ANY($queues::text[]) AND w.kind = k.kind"
    return f"""
WITH RECURSIVE {f"{limits.USAGE}, {limits.RECORD_STARTS}," if has_limits else ""}
{_rank_sql(has_limits=has_limits)},
taken AS MATERIALIZED (
  SELECT w.workspace_id, w.id, r.place, r.recency FROM {limits.ADMITTED if has_limits else "ranked"} r
  JOIN work_items w ON w.workspace_id = r.workspace_id AND w.id = r.id
  WHERE {row_allows_sql(WorkVerb.CLAIM)} AND w.run_after <= statement_timestamp()
    AND (r.id = ANY($only::uuid[])) IS NOT FALSE
  ORDER BY r.place, r.recency, r.run_after, r.id
  LIMIT $limit::bigint FOR NO KEY UPDATE OF w SKIP LOCKED
), claimed AS (
  UPDATE work_items w
  SET status = '{WorkStatus.RUNNING}', attempt = w.attempt + 1, lease_token = gen_random_uuid(),
      worker = $worker,
      release = (SELECT release FROM worker_releases
                 WHERE worker = $worker AND workspace_id = w.workspace_id),
      lease_expires_at = clock_timestamp() + ($leases::interval[])[array_position($due_kinds, w.kind)],
      held_limits = {limits.HELD_LIMITS if has_limits else "NULL"}
  FROM taken t WHERE w.workspace_id = t.workspace_id AND w.id = t.id
  RETURNING w.*, t.place, t.recency
), noted AS (
  INSERT INTO work_attempts
    (workspace_id, item_id, attempt, epoch, token, worker, release, lease_until, may_be_unstarted)
  SELECT workspace_id, id, attempt, epoch, lease_token, worker, release, lease_expires_at,
    $is_prefetch::boolean
  FROM claimed
), unparked AS (
  {parking.unpark_sql(CLAIM_LOOP, "SELECT id::text FROM claimed")}
), backlogs AS MATERIALIZED (
  SELECT k.kind, (
    SELECT true FROM work_items w WHERE {is_of_kind} AND {lines.IS_DUE} AND w.id NOT IN (SELECT id FROM taken)
    ORDER BY w.lane LIMIT 1) IS TRUE AS has_backlog
  FROM unnest($due_kinds::text[]) AS k (kind)
), outlooks AS (
  SELECT k.kind AS due_kind, k.has_backlog,
    CASE WHEN k.has_backlog AND k.kind IN (SELECT kind FROM fronts WHERE id IS NOT NULL) THEN interval '0'
    ELSE least(
      {limits.NEXT_CHECK if has_limits else "NULL"},
      (SELECT min(w.run_after) FROM work_items w
       WHERE {is_of_kind} AND {runnable_sql("w")} AND w.run_after > statement_timestamp()
         AND w.run_after <= statement_timestamp() + $horizon::interval)
    ) - statement_timestamp() END AS due_in,
    (SELECT jsonb_agg(f) FROM fronts f
     WHERE (f.passed < $min_set_aside::int) IS NOT TRUE AND f.kind = k.kind) AS obstructed
  FROM backlogs k
)
SELECT o.*, c.* FROM outlooks o FULL JOIN (
  SELECT c.*, c.lane AS queue, d.payload, d.provenance, d.progress
  FROM claimed c JOIN work_item_details d ON d.workspace_id = c.workspace_id AND d.item_id = c.id
) AS c ON false
ORDER BY c.place, c.recency, c.run_after, c.id
"""


_CLAIM: Final = _claim_sql(has_limits=False)
_CLAIM_WITH_LIMITS: Final = _claim_sql(has_limits=True)
_CANDIDATES: Final = f"WITH RECURSIVE {limits.USAGE}, {_rank_sql(has_limits=True)} SELECT id FROM ranked"


async def claim(conn: Connection, request: WorkClaimRequest) -> Claim:
    """Lease due work items to a worker.

    The worker's reserved `extraction` slots are filled before its `general` slots, which accept any item.
    A request with limits, or one that may recover leases, needs a transaction.

    Not idempotent: if the response is lost, the items can be claimed again only after their leases expire.
    """
    if request.may_recover:
        await recover_expired(conn, request.only)
    result = Claim([], dict.fromkeys(request.list_due_kinds(), Outlook()))
    if request.limits:
        request = await limits.lock_limited_kinds(conn, request)
    statement = _CLAIM_WITH_LIMITS if request.limits else _CLAIM
    for claim_lane in sorted(request.capacity, key=lambda name: name == ClaimLane.GENERAL):
        for row in await query.fetch_records(conn, statement, **_build_parameters(request, claim_lane)):
            if row["due_kind"]:
                result.outlooks[row["due_kind"]] = Outlook(row["due_in"], row["has_backlog"])
                result.obstructed.extend(row["obstructed"] or ())
            else:
                result.items.append(query.to_row(row, ClaimedItem))
    return result


async def park_unclaimable(conn: Connection, request: WorkClaimRequest) -> list[UUID]:
    """After `claim` has raised, park and return the items that cause this. Claims then pass them."""
    candidates = await list_expired(conn)
    for claim_lane in request.capacity:
        candidates += await query.fetch_values(conn, _CANDIDATES, **_build_parameters(request, claim_lane))

    async def claim_only(conn: Connection, item_ids: Sequence[UUID]) -> None:
        await claim(conn, replace(request, only=item_ids))

    return await parking.park_failing(conn, CLAIM_LOOP, candidates, claim_only)


def _build_parameters(request: WorkClaimRequest, claim_lane: str) -> dict[str, object]:
    limit = max(0, min(request.capacity[claim_lane], MAX_CLAIM_SIZE))
    due_kinds = request.list_due_kinds()
    return {
        "worker": request.worker,
        "limit": limit,
        "candidates": 2 * limit + _EXTRA_CANDIDATES,
        "kinds": list(request.leases),
        "due_kinds": due_kinds,
        "leases": [request.leases[kind] for kind in due_kinds],
        "rules": request.limits,
        "queues": eligible_queues(claim_lane, request.queues),
        "is_prefetch": request.is_prefetch,
        "recent_workspaces": request.recent_workspaces,
        "recent_queues": request.recent_queues,
        "only": request.only,
        "overridden": request.overridden,
        "horizon": request.horizon,
        "min_set_aside": lines.MIN_SET_ASIDE,
    }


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
