# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Summaries: what is known of each target and of a workspace, counted ahead so that nobody counts to read.

Events mark summaries as stale; they are counted from the inventory soon after, each once however many events
there were. So a summary is right whatever the order of events, and however often they come.

Runs that the summaries of their targets are still to be told of, a portion of targets at a time.

A run may have 100,000 targets. The projection lane only asks; who keeps the summaries tells them, so that the
lane's turn is as short for a large run as for a small one.
"""

from collections.abc import Collection
from typing import Final
from uuid import UUID

from runlane.core.errors import NotFound
from runlane.db.connection import Connection, Record
from runlane.registry.inventory.triage import IS_OPEN
from runlane.statistics.model import AffectedResources

RUNS_PER_CHUNK: Final = 50
"""Runs of one portion."""

TARGETS_PER_RUN: Final = 200
"""Targets of each of them: a large run comes again, behind those that wait."""

# A run that changed meanwhile is told of from its beginning.
_QUEUE_RUNS: Final = """
INSERT INTO pending_summary_runs AS s (workspace_id, run_id)
SELECT h.workspace_id, h.id FROM unnest($1::uuid[], $2::uuid[]) AS e (workspace_id, id)
JOIN job_histories h ON h.workspace_id = e.workspace_id AND h.id = e.id
ORDER BY h.workspace_id, h.id
ON CONFLICT (workspace_id, run_id) DO UPDATE SET after_id = excluded.after_id
"""

# What the lane is asking for just now is passed over: neither waits for the other.
_CLAIM_RUNS: Final = """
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
_RECORD_RUNS: Final = """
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

_ADVANCE_RUNS: Final = """
UPDATE pending_summary_runs s SET after_id = e.after_id, due_at = clock_timestamp()
FROM unnest($1::uuid[], $2::uuid[], $3::uuid[]) AS e (workspace_id, run_id, after_id)
WHERE s.workspace_id = e.workspace_id AND s.run_id = e.run_id
"""

_DEQUEUE_RUNS: Final = """
DELETE FROM pending_summary_runs s USING unnest($1::uuid[], $2::uuid[]) AS e (workspace_id, run_id)
WHERE s.workspace_id = e.workspace_id AND s.run_id = e.run_id
"""


async def queue_runs(conn: Connection, runs: Collection[tuple[UUID, UUID]]) -> None:
    """Has the summaries of the targets of runs told, each pair a workspace and a run. Harmless to repeat."""
    await conn.execute(_QUEUE_RUNS, *_columns(runs))


async def apply_queued_runs(conn: Connection) -> int:
    """Tells summaries of the newest run and the last scan of their targets; returns how many, 0 at the end.

    A portion of at most `RUNS_PER_CHUNK` times `TARGETS_PER_RUN`, those first that wait for longest. Repeated after a rollback
    it does the same. Indexes: pending_summary_runs_due and primary keys.
    """
    taken = await conn.fetch(_CLAIM_RUNS, RUNS_PER_CHUNK, TARGETS_PER_RUN)
    pairs = [
        (row["workspace_id"], row["run_id"], target_id) for row in taken for target_id in row["target_ids"]
    ]
    if pairs:
        await conn.execute(_RECORD_RUNS, *zip(*pairs, strict=True))
    ended = [row for row in taken if len(row["target_ids"]) < TARGETS_PER_RUN]
    if ended:
        await conn.execute(_DEQUEUE_RUNS, *_columns([(row["workspace_id"], row["run_id"]) for row in ended]))
    going_on = [
        (row["workspace_id"], row["run_id"], row["target_ids"][-1])
        for row in taken
        if len(row["target_ids"]) == TARGETS_PER_RUN
    ]
    if going_on:
        await conn.execute(_ADVANCE_RUNS, *zip(*going_on, strict=True))
    return len(pairs)


def _columns(pairs: Collection[tuple[UUID, UUID]]) -> tuple[list[UUID], list[UUID]]:
    return [workspace_id for workspace_id, _ in pairs], [each for _, each in pairs]


_MARK_STALE: Final = """
INSERT INTO target_summaries AS s (workspace_id, target_id)
SELECT workspace_id, target_id FROM (
  SELECT t.workspace_id, t.id AS target_id
  FROM unnest($1::uuid[], $2::uuid[]) AS e (workspace_id, id)
  JOIN targets t ON t.workspace_id = e.workspace_id AND t.id = e.id
  UNION
  SELECT a.workspace_id, a.target_id
  FROM unnest($3::uuid[], $4::uuid[]) AS e (workspace_id, id)
  JOIN assets a ON a.workspace_id = e.workspace_id AND a.id = e.id
) AS touched
ORDER BY workspace_id, target_id
ON CONFLICT (workspace_id, target_id) DO UPDATE SET
  stale_since = coalesce(s.stale_since, excluded.stale_since), invalidations = s.invalidations + 1
"""

_REBUILD: Final = """
INSERT INTO target_summaries AS s (workspace_id, target_id, last_run_id, last_run_at, scanned_at)
SELECT DISTINCT ON (t.workspace_id, t.id) t.workspace_id, t.id, h.id, h.created_at,
       max(h.closed_at) FILTER (WHERE h.status = 'completed') OVER (PARTITION BY t.workspace_id, t.id)
FROM targets t
LEFT JOIN run_targets r ON r.workspace_id = t.workspace_id AND r.target_id = t.id
LEFT JOIN job_histories h ON h.workspace_id = r.workspace_id AND h.id = r.run_id
WHERE t.deleted_at IS NULL
ORDER BY t.workspace_id, t.id, h.created_at DESC NULLS LAST, h.id DESC
ON CONFLICT (workspace_id, target_id) DO UPDATE SET
  last_run_id = excluded.last_run_id, last_run_at = excluded.last_run_at, scanned_at = excluded.scanned_at,
  stale_since = coalesce(s.stale_since, excluded.stale_since), invalidations = s.invalidations + 1
"""

_STALE: Final = """
SELECT workspace_id, target_id, invalidations FROM target_summaries
WHERE stale_since IS NOT NULL ORDER BY stale_since LIMIT $1
"""

# First all is counted, then the rows are locked: the lane never waits for a count. Rows that it holds are
# passed over; they stay stale. What was marked meanwhile goes to the end of the queue.
_RECOUNT: Final = f"""
WITH counted AS MATERIALIZED (
  SELECT g.workspace_id, g.target_id, g.invalidations, live.*, open.*
  FROM unnest($1::uuid[], $2::uuid[], $3::bigint[]) AS g (workspace_id, target_id, invalidations)
  CROSS JOIN LATERAL (
    SELECT count(*) AS assets,
           coalesce(sum((SELECT count(*) FROM ports p WHERE p.workspace_id = a.workspace_id
                         AND p.asset_id = a.id AND p.closed_at IS NULL)), 0) AS ports,
           coalesce(sum((SELECT count(*) FROM asset_services s WHERE s.workspace_id = a.workspace_id
                         AND s.asset_id = a.id AND s.closed_at IS NULL)), 0) AS services
    FROM assets a
    WHERE a.workspace_id = g.workspace_id AND a.target_id = g.target_id AND a.gone_at IS NULL
  ) AS live
  CROSS JOIN LATERAL (
    SELECT count(*) FILTER (WHERE v.severity = 'info') AS info,
           count(*) FILTER (WHERE v.severity = 'low') AS low,
           count(*) FILTER (WHERE v.severity = 'medium') AS medium,
           count(*) FILTER (WHERE v.severity = 'high') AS high,
           count(*) FILTER (WHERE v.severity = 'critical') AS critical
    FROM assets a
    JOIN vulnerabilities v ON v.workspace_id = a.workspace_id AND v.asset_id = a.id
    WHERE a.workspace_id = g.workspace_id AND a.target_id = g.target_id AND v.{IS_OPEN}
  ) AS open
), held AS MATERIALIZED (
  SELECT s.workspace_id, s.target_id, s.invalidations = c.invalidations AS is_current
  FROM counted c
  JOIN target_summaries s ON s.workspace_id = c.workspace_id AND s.target_id = c.target_id
  ORDER BY s.workspace_id, s.target_id
  FOR UPDATE OF s SKIP LOCKED
)
UPDATE target_summaries s SET
  assets = c.assets, ports = c.ports, services = c.services, findings_info = c.info, findings_low = c.low,
  findings_medium = c.medium, findings_high = c.high, findings_critical = c.critical,
  refreshed_at = clock_timestamp(), stale_since = CASE WHEN NOT held.is_current THEN clock_timestamp() END
FROM counted c
JOIN held ON held.workspace_id = c.workspace_id AND held.target_id = c.target_id
WHERE s.workspace_id = c.workspace_id AND s.target_id = c.target_id
"""

_COLUMNS: Final = """
  coalesce(s.assets, 0) AS assets, coalesce(s.ports, 0) AS ports, coalesce(s.services, 0) AS services,
  coalesce(s.findings_info, 0) AS info, coalesce(s.findings_low, 0) AS low,
  coalesce(s.findings_medium, 0) AS medium, coalesce(s.findings_high, 0) AS high,
  coalesce(s.findings_critical, 0) AS critical
"""

_TARGET_SUMMARY: Final = f"""
SELECT t.id AS target_id, t.value, {_COLUMNS}, s.scanned_at, s.refreshed_at,
       coalesce(s.stale_since, CASE WHEN s.target_id IS NULL THEN t.created_at END) AS stale_since,
       h.id AS run_id, h.name AS run_name, h.status AS run_status, h.created_at AS run_created_at,
       h.closed_at AS run_closed_at
FROM targets t
LEFT JOIN target_summaries s ON s.workspace_id = t.workspace_id AND s.target_id = t.id
LEFT JOIN job_histories h ON h.workspace_id = s.workspace_id AND h.id = s.last_run_id
WHERE t.workspace_id = $1 AND t.id = $2 AND t.deleted_at IS NULL
"""

_WORKSPACE_SUMMARY: Final = """
SELECT count(*) AS targets, coalesce(sum(s.assets), 0)::bigint AS assets,
       coalesce(sum(s.ports), 0)::bigint AS ports, coalesce(sum(s.services), 0)::bigint AS services,
       coalesce(sum(s.findings_info), 0)::bigint AS info, coalesce(sum(s.findings_low), 0)::bigint AS low,
       coalesce(sum(s.findings_medium), 0)::bigint AS medium,
       coalesce(sum(s.findings_high), 0)::bigint AS high,
       coalesce(sum(s.findings_critical), 0)::bigint AS critical,
       max(s.scanned_at) AS scanned_at,
       min(coalesce(s.stale_since, CASE WHEN s.target_id IS NULL THEN t.created_at END)) AS stale_since,
       (SELECT count(*) FROM job_histories h WHERE h.workspace_id = $1 AND h.closed_at IS NULL) AS runs_open
FROM targets t
LEFT JOIN target_summaries s ON s.workspace_id = t.workspace_id AND s.target_id = t.id
WHERE t.workspace_id = $1 AND t.deleted_at IS NULL
"""


async def mark_stale(conn: Connection, affected: AffectedResources) -> None:
    """Marks the summaries of targets as stale, and has those of the targets of runs told. Repeatable.

    A run may have any number of targets; what it has is not looked at here.
    """
    if affected.targets or affected.assets:
        await conn.execute(_MARK_STALE, *_columns(affected.targets), *_columns(affected.assets))
    if affected.runs:
        await queue_runs(conn, affected.runs)


async def rebuild_all(conn: Connection) -> int:
    """Has the summary of every target made anew from the truth; returns of how many. Harmless to repeat.

    It reads all targets and runs: for a person who has a reason to doubt them.
    """
    status = await conn.execute(_REBUILD)
    return int(status.rpartition(" ")[2])


async def refresh_stale(conn: Connection, limit: int) -> int:
    """Counts up to `limit` stale summaries anew, those first that are stale for longest; returns how many.

    One at a time may do it: an older count must not come after a newer one. What became stale again
    meanwhile stays so. Index: target_summaries_stale.
    """
    stale = await conn.fetch(_STALE, limit)
    if not stale:
        return 0
    status = await conn.execute(
        _RECOUNT,
        [row["workspace_id"] for row in stale],
        [row["target_id"] for row in stale],
        [row["invalidations"] for row in stale],
    )
    return int(status.rpartition(" ")[2])


async def get_target_summary(conn: Connection, workspace_id: UUID, target_id: UUID) -> Record:
    """The summary of one target. Index: the primary keys.

    Raises:
        NotFound: `target.not_found`.
    """
    row = await conn.fetchrow(_TARGET_SUMMARY, workspace_id, target_id)
    if row is None:
        raise NotFound("no such target", code="target.not_found")
    return row


async def get_workspace_summary(conn: Connection, workspace_id: UUID) -> Record:
    """The sum of the summaries of a workspace. Indexes: the primary keys, job_histories_open_by_workspace."""
    (row,) = await conn.fetch(_WORKSPACE_SUMMARY, workspace_id)
    return row
