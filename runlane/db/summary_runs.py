"""Runs that the summaries of their targets are still to be told of, a portion of targets at a time.

A run may have 100,000 targets. The projection lane only asks; who keeps the summaries tells them, so that the
lane's turn is as short for a large run as for a small one.
"""

from collections.abc import Collection
from typing import Final
from uuid import UUID

from runlane.db.pool import Connection

RUNS: Final = 50
"""Runs of one portion."""

TARGETS: Final = 200
"""Targets of each of them: a large run comes again, behind those that wait."""

# A run that changed meanwhile is told of from its beginning.
_ASK: Final = """
INSERT INTO pending_summary_runs AS s (workspace_id, run_id)
SELECT h.workspace_id, h.id FROM unnest($1::uuid[], $2::uuid[]) AS e (workspace_id, id)
JOIN job_histories h ON h.workspace_id = e.workspace_id AND h.id = e.id
ORDER BY h.workspace_id, h.id
ON CONFLICT (workspace_id, run_id) DO UPDATE SET after_id = excluded.after_id
"""

# What the lane is asking for just now is passed over: neither waits for the other.
_TAKE: Final = """
WITH taken AS MATERIALIZED (
  SELECT workspace_id, run_id, after_id FROM pending_summary_runs
  ORDER BY due_at LIMIT $1 FOR UPDATE SKIP LOCKED
)
SELECT q.workspace_id, q.run_id, r.target_ids
FROM taken q CROSS JOIN LATERAL (
  SELECT coalesce(array_agg(target_id ORDER BY target_id), '{}') AS target_ids FROM (
    SELECT target_id FROM run_targets
    WHERE workspace_id = q.workspace_id AND run_id = q.run_id AND target_id > q.after_id
    ORDER BY target_id LIMIT $2
  ) AS next
) AS r
"""

# What is greatest stays, so the order in which runs come does not matter. The end of a run marks its targets:
# some of what it changed, the severity of a finding for instance, has no event of its own.
_NOTE: Final = """
INSERT INTO target_summaries AS s (workspace_id, target_id, last_run_id, last_run_at, scanned_at,
  invalidations)
SELECT DISTINCT ON (e.workspace_id, e.target_id) e.workspace_id, e.target_id, h.id, h.created_at,
       max(h.closed_at) FILTER (WHERE h.status = 'completed') OVER (PARTITION BY e.workspace_id, e.target_id),
       max((h.closed_at IS NOT NULL)::int) OVER (PARTITION BY e.workspace_id, e.target_id)
FROM unnest($1::uuid[], $2::uuid[], $3::uuid[]) AS e (workspace_id, run_id, target_id)
JOIN job_histories h ON h.workspace_id = e.workspace_id AND h.id = e.run_id
ORDER BY e.workspace_id, e.target_id, h.created_at DESC, h.id DESC
ON CONFLICT (workspace_id, target_id) DO UPDATE SET
  last_run_id = CASE WHEN (excluded.last_run_at, excluded.last_run_id) < (s.last_run_at, s.last_run_id)
                     THEN s.last_run_id ELSE excluded.last_run_id END,
  last_run_at = greatest(s.last_run_at, excluded.last_run_at),
  scanned_at = greatest(s.scanned_at, excluded.scanned_at),
  stale_since = CASE WHEN excluded.invalidations = 0 THEN s.stale_since
                     ELSE coalesce(s.stale_since, excluded.stale_since) END,
  invalidations = s.invalidations + excluded.invalidations
"""

_GO_ON: Final = """
UPDATE pending_summary_runs s SET after_id = e.after_id, due_at = clock_timestamp()
FROM unnest($1::uuid[], $2::uuid[], $3::uuid[]) AS e (workspace_id, run_id, after_id)
WHERE s.workspace_id = e.workspace_id AND s.run_id = e.run_id
"""

_END: Final = """
DELETE FROM pending_summary_runs s USING unnest($1::uuid[], $2::uuid[]) AS e (workspace_id, run_id)
WHERE s.workspace_id = e.workspace_id AND s.run_id = e.run_id
"""


async def ask(conn: Connection, runs: Collection[tuple[UUID, UUID]]) -> None:
    """Has the summaries of the targets of runs told, each pair a workspace and a run. Harmless to repeat."""
    await conn.execute(_ASK, *_columns(runs))


async def tell(conn: Connection) -> int:
    """Tells summaries of the newest run and the last scan of their targets; returns how many, 0 at the end.

    A portion of at most `RUNS` times `TARGETS`, those first that wait for longest. Repeated after a rollback
    it does the same. Indexes: pending_summary_runs_due and primary keys.
    """
    taken = await conn.fetch(_TAKE, RUNS, TARGETS)
    pairs = [
        (row["workspace_id"], row["run_id"], target_id) for row in taken for target_id in row["target_ids"]
    ]
    if pairs:
        await conn.execute(_NOTE, *zip(*pairs, strict=True))
    ended = [row for row in taken if len(row["target_ids"]) < TARGETS]
    if ended:
        await conn.execute(_END, *_columns([(row["workspace_id"], row["run_id"]) for row in ended]))
    going_on = [
        (row["workspace_id"], row["run_id"], row["target_ids"][-1])
        for row in taken
        if len(row["target_ids"]) == TARGETS
    ]
    if going_on:
        await conn.execute(_GO_ON, *zip(*going_on, strict=True))
    return len(pairs)


def _columns(pairs: Collection[tuple[UUID, UUID]]) -> tuple[list[UUID], list[UUID]]:
    return [workspace_id for workspace_id, _ in pairs], [each for _, each in pairs]
