# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Precomputed summaries of each target (inventory counts and latest run), and their totals per workspace.

An event does not change the counts directly. It marks the summary as out of date, and a background task then
recounts the inventory. Duplicate or reordered events are therefore harmless.

Each summary's "latest run" is also updated in the background, in chunks, because one run can have 100,000
targets.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import datetime
from operator import itemgetter
from typing import Final
from uuid import UUID

from runlane.core.read_models import described, from_json, read_model
from runlane.core.severities import RecordSeverity
from runlane.db import parking, query
from runlane.db.connection import Connection, Record
from runlane.db.containment import OUTERMOST_TARGETS, contained_sql
from runlane.db.crud import require_found
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.inventory.findings.conditions import counted_sql
from runlane.inventory.findings.locations import finding_sql, of_host_sql
from runlane.inventory.lists import host_summaries
from runlane.inventory.lists.finding_groups import count_by_severity
from runlane.inventory.scopes import Scope
from runlane.inventory.statistics.model import AffectedResources
from runlane.inventory.targets.overlaps import request_recount

RUNS_PER_CHUNK: Final = 10
TARGETS_PER_RUN: Final = 1_000
"""Targets of one run per chunk. A larger run then moves to the end of the queue."""

_RUNS_LOOP: Final = parking.Loop("run summaries")
_TARGETS_LOOP: Final = parking.Loop("target summaries")


@read_model
class _Summary:
    hosts: int = described("The number of live hosts.")
    ports: int = described("Open ports of live hosts, counted once per address.")
    services: int = described("Open services of live hosts. HTTP and TLS count once per name.")
    findings: dict[str, int] = described("Open findings of each severity, without `possible` findings.")
    scanned_at: datetime | None = described("The time the last successful run finished.")
    stale_since: datetime | None = described("The time of the oldest change not yet counted.")


@read_model
class LastRun:
    """The most recent run that included a target."""

    run_id: UUID
    name: str
    status: str
    created_at: datetime
    closed_at: datetime | None


@read_model
class TargetSummary(_Summary):
    """A target's inventory counts and latest run."""

    target_id: UUID
    value: str
    last_run: LastRun | None
    refreshed_at: datetime | None = described("The time of the last recount.")


@read_model
class WorkspaceSummary(_Summary):
    """A workspace's inventory counts and current activity."""

    targets: int
    runs_open: int = described("The number of unfinished runs. A parent stands for its children.")
    today: dict[str, int] = described(
        "Job counters since midnight UTC, by metric name.", default_factory=dict
    )
    runs_needing_attention: dict[str, int] | None = described(
        "Runs that are `owing_undo`, `with_unknown_pivot`, `with_unread`, `awaiting_approval` or `blocked`, "
        "or `failed` in the last 7 days and were not rerun. Null without `runs:read`.",
        default=None,
    )
    has_scans: bool = described(
        "Whether the workspace has a target, a scan or a definition that scans.", default=False
    )


# A run that is already queued restarts from its first target.
_QUEUE_RUNS: Final = """
INSERT INTO pending_summary_runs AS s (workspace_id, run_id)
SELECT h.workspace_id, h.id FROM unnest($1::uuid[], $2::uuid[]) AS e (workspace_id, id)
JOIN job_histories h ON h.workspace_id = e.workspace_id AND h.id = e.id
ORDER BY h.workspace_id, h.id
ON CONFLICT (workspace_id, run_id) DO UPDATE SET after_id = excluded.after_id
"""


async def mark_stale(conn: Connection, affected: AffectedResources) -> None:
    """Schedule background updates of target summaries after targets, assets or runs changed. Idempotent.

    For a changed target or asset, the target's inventory will be recounted. For a changed run, the "latest
    run" fields of the run's targets will be updated.
    """
    await request_recount(conn, affected.targets, affected.assets, affected.findings)
    if affected.runs:
        await queue_runs(conn, affected.runs)


async def queue_runs(conn: Connection, runs: Collection[tuple[UUID, UUID]]) -> None:
    """Schedule an update of the "latest run" shown in the summary of each target of these runs. Idempotent.

    `runs` holds `(workspace id, run id)` pairs. `apply_queued_runs` performs the update in the background.
    """
    await conn.execute(_QUEUE_RUNS, *zip(*runs, strict=True))


# Skips the runs that the lane is queueing right now instead of waiting for it.
_CLAIM_RUNS: Final = f"""
WITH taken AS MATERIALIZED (
  SELECT workspace_id, run_id, after_id FROM pending_summary_runs
  WHERE {parking.is_due_sql(_RUNS_LOOP, "run_id")}
  ORDER BY due_at LIMIT $1 FOR UPDATE SKIP LOCKED
)
SELECT q.workspace_id, q.run_id, r.target_ids
FROM taken q CROSS JOIN LATERAL (
  SELECT coalesce(array_agg(target_id ORDER BY target_id), '{{}}') AS target_ids FROM (
    SELECT target_id FROM run_targets
    WHERE workspace_id = q.workspace_id AND run_id = q.run_id AND target_id > q.after_id
    ORDER BY target_id LIMIT $2
  ) AS next
) AS r
"""

# Only a finding's new severity or new host changes the counts without an event. A closed run therefore marks
# a target as stale only if it has services or open findings.
_NEEDS_RECOUNT: Final = """excluded.invalidations > 0
  AND s.services + s.findings_info + s.findings_low + s.findings_medium + s.findings_high
    + s.findings_critical > 0"""

# The latest values win, so run order does not matter.
# An import or a run of single hosts is never the last run.
_RECORD_RUNS: Final = f"""
INSERT INTO target_summaries AS s (workspace_id, target_id, last_run_id, last_run_at, scanned_at,
  invalidations)
SELECT DISTINCT ON (e.workspace_id, e.target_id) e.workspace_id, e.target_id, h.id, h.created_at,
       max(h.closed_at) FILTER (WHERE h.status = 'completed') OVER (PARTITION BY e.workspace_id, e.target_id),
       max((r.closed_at IS NOT NULL)::int) OVER (PARTITION BY e.workspace_id, e.target_id)
FROM unnest($1::uuid[], $2::uuid[], $3::uuid[]) AS e (workspace_id, run_id, target_id)
JOIN job_histories r ON r.workspace_id = e.workspace_id AND r.id = e.run_id
LEFT JOIN LATERAL (SELECT r.id, r.status, r.created_at, r.closed_at) h
  ON r.kind NOT IN ('import', 'tasks')
  AND NOT EXISTS (SELECT FROM run_targets WHERE run_id = r.id AND target_id = e.target_id AND is_partial)
ORDER BY e.workspace_id, e.target_id, h.created_at DESC NULLS LAST, h.id DESC
ON CONFLICT (workspace_id, target_id) DO UPDATE SET
  last_run_id = CASE WHEN (excluded.last_run_at, excluded.last_run_id) < (s.last_run_at, s.last_run_id)
                     THEN s.last_run_id ELSE coalesce(excluded.last_run_id, s.last_run_id) END,
  last_run_at = greatest(s.last_run_at, excluded.last_run_at),
  scanned_at = greatest(s.scanned_at, excluded.scanned_at),
  stale_since = coalesce(s.stale_since, CASE WHEN {_NEEDS_RECOUNT} THEN excluded.stale_since END),
  invalidations = s.invalidations + ({_NEEDS_RECOUNT})::int
RETURNING s.workspace_id, s.target_id, s.invalidations > old.invalidations AS needs_recount
"""

_ADVANCE_RUNS: Final = """
MERGE INTO pending_summary_runs s
USING unnest($1::uuid[], $2::uuid[], $3::uuid[]) AS e (workspace_id, run_id, after_id)
ON s.workspace_id = e.workspace_id AND s.run_id = e.run_id
WHEN MATCHED AND e.after_id IS NULL THEN DELETE
WHEN MATCHED THEN UPDATE SET after_id = e.after_id, due_at = clock_timestamp()
"""


async def apply_queued_runs(conn: Connection) -> int:
    """Update the "latest run" fields of target summaries, and return the number of targets processed.

    `queue_runs` schedules these updates. Each call processes only one chunk of them, oldest first. Safe to
    retry after a rollback. Do not call this concurrently with `refresh_stale`, or a finding's new severity
    could be missed.
    """
    # Uses the index pending_summary_runs_due.
    runs = await conn.fetch(_CLAIM_RUNS, RUNS_PER_CHUNK, TARGETS_PER_RUN)
    outcome = await parking.isolate_batch(conn, _RUNS_LOOP, runs, _apply_runs, itemgetter("run_id"))
    return sum(outcome.results)


async def _apply_runs(conn: Connection, runs: Sequence[Record]) -> int:
    targets = []
    cursors = []
    for workspace_id, run_id, target_ids in runs:
        targets += [(workspace_id, run_id, target_id) for target_id in target_ids]
        cursors.append((workspace_id, run_id, None if len(target_ids) < TARGETS_PER_RUN else target_ids[-1]))
    if targets:
        rows = await conn.fetch(_RECORD_RUNS, *zip(*targets, strict=True))
        await request_recount(conn, [(row[0], row[1]) for row in rows if row["needs_recount"]])
    await conn.execute(_ADVANCE_RUNS, *zip(*cursors, strict=True))
    return len(targets)


_STALE: Final = f"""
SELECT workspace_id, target_id, invalidations FROM target_summaries
WHERE stale_since IS NOT NULL AND {parking.is_due_sql(_TARGETS_LOOP, "target_id")}
ORDER BY stale_since LIMIT $1
"""

_IS_SHARED: Final = "web_seen_at IS NULL AND tls IS NULL AND address IS NOT NULL"


def _count_once_sql(table: str, is_shared: str) -> str:
    """Build a join operand that counts the open ports or services of target `t`, and those it had first.

    Rows that meet `is_shared` count once per address and port, however many hosts reach them.
    """
    return f"""LATERAL (
    SELECT count(DISTINCT (CASE WHEN NOT x.is_shared THEN x.id END, x.address, x.port, x.protocol)),
      count(*) FILTER (WHERE NOT x.is_shared OR NOT EXISTS (
        SELECT FROM {table} o
        WHERE (workspace_id, address, port, protocol) = (x.workspace_id, x.address, x.port, x.protocol)
          AND id < x.id AND closed_at IS NULL AND {is_shared}
          AND (SELECT network_id IS NOT DISTINCT FROM a.network_id AND gone_at IS NULL AND deleted_at IS NULL
               FROM assets WHERE id = o.asset_id) {AS_LOOKUP}))
    FROM {contained_sql("t")} a, LATERAL (
      SELECT *, {is_shared} AS is_shared FROM {table}
      WHERE workspace_id = a.workspace_id AND asset_id = a.id AND closed_at IS NULL {AS_LOOKUP}) x
    WHERE a.gone_at IS NULL)"""


# Rows are locked only after counting, so the lane never waits for a count. Rows that the lane holds are
# skipped and stay stale. A row invalidated during the count moves to the end of the queue.
_RECOUNT: Final = f"""
WITH counted AS MATERIALIZED (
  SELECT g.workspace_id, g.target_id, g.invalidations, live.*, p.*, s.*, open.*
  FROM unnest($1::uuid[], $2::uuid[], $3::bigint[]) AS g (workspace_id, target_id, invalidations)
  CROSS JOIN {lookup_sql("targets", "id = g.target_id")} t
  CROSS JOIN LATERAL (SELECT count(*) AS assets FROM {contained_sql("t")} a WHERE a.gone_at IS NULL) AS live
  CROSS JOIN {_count_once_sql("ports", "true")} AS p (ports, own_ports)
  CROSS JOIN {_count_once_sql("asset_services", _IS_SHARED)} AS s (services, own_services)
  CROSS JOIN LATERAL (
    SELECT count(*) FILTER (WHERE v.effective_severity = 'info') AS info,
           count(*) FILTER (WHERE v.effective_severity = 'low') AS low,
           count(*) FILTER (WHERE v.effective_severity = 'medium') AS medium,
           count(*) FILTER (WHERE v.effective_severity = 'high') AS high,
           count(*) FILTER (WHERE v.effective_severity = 'critical') AS critical
    FROM (SELECT DISTINCT l.finding_id FROM {contained_sql("t")} a, {of_host_sql("a.workspace_id", "a.id")} l
          WHERE l.status = 'open') l, {finding_sql("l")} v
    WHERE {counted_sql("v")}
  ) AS open
), held AS MATERIALIZED (
  SELECT s.workspace_id, s.target_id, s.invalidations = c.invalidations AS is_current
  FROM counted c
  JOIN target_summaries s ON s.workspace_id = c.workspace_id AND s.target_id = c.target_id
  ORDER BY s.workspace_id, s.target_id
  FOR UPDATE OF s SKIP LOCKED
)
UPDATE target_summaries s SET
  assets = c.assets, ports = c.ports, services = c.services, own_ports = c.own_ports,
  own_services = c.own_services, findings_info = c.info, findings_low = c.low,
  findings_medium = c.medium, findings_high = c.high, findings_critical = c.critical,
  refreshed_at = clock_timestamp(), stale_since = CASE WHEN NOT held.is_current THEN clock_timestamp() END
FROM counted c
JOIN held ON held.workspace_id = c.workspace_id AND held.target_id = c.target_id
WHERE s.workspace_id = c.workspace_id AND s.target_id = c.target_id
"""


async def refresh_stale(conn: Connection, limit: int) -> int:
    """Recount the assets and findings of up to `limit` targets whose summaries are out of date.

    Returns the number of updated summaries. The summaries that have been out of date longest go first. Do not
    call this concurrently, or an old count could overwrite a newer one.
    """
    # Uses the index target_summaries_stale.
    stale = await conn.fetch(_STALE, limit)
    outcome = await parking.isolate_batch(conn, _TARGETS_LOOP, stale, _recount, itemgetter("target_id"))
    return sum(outcome.results)


async def _recount(conn: Connection, stale: Sequence[Record]) -> int:
    return await query.execute(conn, _RECOUNT, *zip(*stale, strict=True))


_REBUILD: Final = """
INSERT INTO target_summaries AS s (workspace_id, target_id, last_run_id, last_run_at, scanned_at)
SELECT DISTINCT ON (t.workspace_id, t.id) t.workspace_id, t.id, h.id, h.created_at,
       max(h.closed_at) FILTER (WHERE h.status = 'completed') OVER (PARTITION BY t.workspace_id, t.id)
FROM targets t
LEFT JOIN run_targets r ON r.workspace_id = t.workspace_id AND r.target_id = t.id
LEFT JOIN job_histories h ON h.workspace_id = r.workspace_id AND h.id = r.run_id AND NOT r.is_partial
  AND h.kind NOT IN ('import', 'tasks')
WHERE t.deleted_at IS NULL
ORDER BY t.workspace_id, t.id, h.created_at DESC NULLS LAST, h.id DESC
ON CONFLICT (workspace_id, target_id) DO UPDATE SET
  last_run_id = excluded.last_run_id, last_run_at = excluded.last_run_at, scanned_at = excluded.scanned_at,
  stale_since = coalesce(s.stale_since, excluded.stale_since), invalidations = s.invalidations + 1
"""


async def rebuild_all(conn: Connection) -> int:
    """Schedule a recount of every target's assets and findings, and return the number of targets.

    The summaries of hosts are rebuilt too. This reads all targets, hosts and runs.
    """
    await host_summaries.request_all(conn)
    return await query.execute(conn, _REBUILD)


_FINDINGS: Final = ", ".join(f"'{name}', coalesce(s.findings_{name}, 0)" for name in RecordSeverity)

_TARGET_SUMMARY: Final = f"""
SELECT t.id AS target_id, t.value, jsonb_build_object({_FINDINGS}) AS findings, s.scanned_at, s.refreshed_at,
       coalesce(s.assets, 0) AS hosts, coalesce(s.ports, 0) AS ports, coalesce(s.services, 0) AS services,
       coalesce(s.stale_since, CASE WHEN s.target_id IS NULL THEN t.created_at END) AS stale_since,
       h.id AS run_id, h.name, h.status, h.created_at, h.closed_at
FROM targets t
LEFT JOIN target_summaries s ON s.workspace_id = t.workspace_id AND s.target_id = t.id
LEFT JOIN job_histories h ON h.workspace_id = s.workspace_id AND h.id = s.last_run_id
WHERE t.workspace_id = $1 AND t.id = ANY($2::uuid[]) AND t.deleted_at IS NULL
"""

_TOTALS: Final = ", ".join(
    f"coalesce(sum(s.{column}) FILTER (WHERE t.is_outermost), 0)::bigint AS {name}"
    for name, column in {"hosts": "assets", "ports": "own_ports", "services": "own_services"}.items()
)

_WORKSPACE_SUMMARY: Final = f"""
SELECT count(*) AS targets, {_TOTALS},
       max(s.scanned_at) AS scanned_at,
       min(coalesce(s.stale_since, CASE WHEN s.target_id IS NULL THEN t.created_at END)) AS stale_since,
       (SELECT count(*) FROM job_histories h WHERE h.workspace_id = $1 AND h.closed_at IS NULL
          AND h.parent_id IS NULL) AS runs_open
FROM {OUTERMOST_TARGETS} t
LEFT JOIN target_summaries s ON s.workspace_id = t.workspace_id AND s.target_id = t.id
WHERE t.workspace_id = $1
"""


async def get_target_summary(conn: Connection, workspace_id: UUID, target_id: UUID) -> TargetSummary:
    """Return a target's summary, or raise `target.not_found`."""
    summary = (await get_target_summaries(conn, workspace_id, [target_id])).get(target_id)
    return require_found(summary, "target", target_id, "List targets with `runlane target list`.")


async def get_target_summaries(
    conn: Connection, workspace_id: UUID, target_ids: Collection[UUID]
) -> dict[UUID, TargetSummary]:
    """Return summaries by target id. Deleted and unknown targets are omitted."""
    return {
        row["target_id"]: from_json(TargetSummary, {**row, "last_run": row["run_id"] and dict(row)})
        for row in await conn.fetch(_TARGET_SUMMARY, workspace_id, target_ids)
    }


_UNSCANNED: Final = """
SELECT count(*) OVER () AS targets, t.id AS newest_id, t.value AS newest
FROM targets t LEFT JOIN target_summaries s ON s.target_id = t.id
WHERE t.workspace_id = $1 AND t.deleted_at IS NULL AND s.scanned_at IS NULL AND coalesce(s.assets, 0) = 0
  AND NOT EXISTS (SELECT FROM assets WHERE target_id = t.id)
ORDER BY t.id DESC LIMIT 1
"""


@dataclass(frozen=True, slots=True)
class UnscannedTargets:
    targets: int
    newest_id: UUID
    newest: str


async def count_unscanned_targets(conn: Connection, workspace_id: UUID) -> UnscannedTargets | None:
    """Count the targets that have no hosts because no run has reached them, if there are any."""
    return await query.fetch_optional(conn, _UNSCANNED, UnscannedTargets, workspace_id)


async def get_workspace_summary(conn: Connection, workspace_id: UUID) -> WorkspaceSummary:
    """Return a workspace's inventory totals, by adding up the precomputed summaries of its targets.

    Findings are counted separately, because a name's target and its address's target share them.
    """
    # Uses the index job_histories_open_by_workspace.
    [totals] = await conn.fetch(_WORKSPACE_SUMMARY, workspace_id)
    findings = await count_by_severity(conn, workspace_id, Scope())
    return WorkspaceSummary(**totals, findings=findings)
