# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Enforcement of scan exclusions: the hosts, networks and ports that must never be scanned.

A job whose host name, address or port matches an exclusion is skipped. Tools also receive the exclusions as a
deny list, which they apply to the addresses that they resolve.
"""

from collections.abc import Mapping, Sequence
from itertools import batched
from typing import Final
from uuid import UUID

from runlane.bridge.bus import outbox
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.registry.lifecycle.events import job_skipped_event
from runlane.registry.lifecycle.guards import job_allows_sql
from runlane.registry.lifecycle.states import JOBS, OUT_OF_SCOPE, JobVerb
from runlane.registry.policies import coverage
from runlane.scanning.tools.exclusions import ExclusionKind

_RUN_EXCLUSIONS: Final = "job_histories run, jsonb_to_recordset(run.exclusions) AS x (kind text, value text)"
_RUN_ENTRY: Final = f"""(CASE x.kind WHEN '{ExclusionKind.DOMAIN}' THEN '*.'
  WHEN '{ExclusionKind.PORT}' THEN ':' ELSE '' END || x.value)"""


def covers_sql(exclusion: str, job: str) -> str:
    """Build a SQL condition for whether an exclusion applies to a job. Both are aliases."""
    return f"""({exclusion}.workspace_id IS NULL OR {exclusion}.workspace_id = {job}.workspace_id)
  AND ({exclusion}.port IS NULL OR {exclusion}.port::text = {job}.spec ->> 'port')
  AND {coverage.covers_sql(job, f"{exclusion}.scope", f"{exclusion}.network_id")}"""


def is_excluded_sql(job: str) -> str:
    """Build a SQL condition that is true if a job would scan an excluded host, network or port.

    `job` is the alias of the jobs table.
    """
    return f"""(EXISTS (SELECT FROM exclusions x WHERE {covers_sql("x", job)})
  OR EXISTS (SELECT FROM {_RUN_EXCLUSIONS} WHERE run.id = {job}.run_id AND (
    {_RUN_ENTRY} = ':' || ({job}.spec ->> 'port') OR {coverage.contacts_sql(job, _RUN_ENTRY)})))"""


def exists_sql(workspace: str, run: str) -> str:
    """Build a SQL condition for whether the platform, the workspace or the run has an exclusion."""
    return f"""(EXISTS (SELECT FROM exclusions x WHERE x.workspace_id IS NULL OR x.workspace_id = {workspace})
  OR (SELECT run.exclusions <> '[]' FROM job_histories run WHERE run.id = {run}))"""


def _skip_sql(selection: str, lock: str = "FOR UPDATE") -> str:
    return f"""
WITH skippable AS (
  SELECT id, workspace_id FROM jobs
  WHERE {selection} AND {job_allows_sql(JobVerb.SKIP)} AND work_item_id IS NULL
  ORDER BY id
  {lock}
)
UPDATE jobs
SET status = '{JOBS.target_status(JobVerb.SKIP)}', completed_at = clock_timestamp(), reason = $reason,
  dispatch_id = NULL
FROM skippable
WHERE jobs.id = skippable.id AND jobs.workspace_id = skippable.workspace_id
RETURNING jobs.id, jobs.workspace_id, jobs.run_id, jobs.step_id, jobs.tool_id, jobs.attempt
"""


_SKIP_JOBS: Final = _skip_sql("id = ANY($selection::uuid[])")
_SKIP_EXCLUDED: Final = _skip_sql(f"id = ANY($selection::uuid[]) AND {is_excluded_sql('jobs')}")
_SKIP_DISPATCHED: Final = _skip_sql(
    f"dispatch_id = $selection AND completed_at IS NULL AND {is_excluded_sql('jobs')}",
    "FOR UPDATE SKIP LOCKED",
)

# A tool can be led to any host, so every job gets all excluded hosts. The rules of a project also describe
# hosts that are not known yet. Its members add something only if a rule depends on scan results.
_DENIED: Final = f"""
WITH own AS (
  SELECT scope, network_id, port FROM exclusions
  WHERE (workspace_id IS NULL OR workspace_id = $1) AND (network_id IS NULL OR network_id = $3)
), listed AS (
  SELECT rtrim(e.key, 's') AS kind, jsonb_array_elements_text(e.value) AS value
  FROM own, jsonb_each(scope) e WHERE port IS NULL
), rules AS (
  SELECT r.* FROM listed l
  JOIN project_rules r ON l.kind = 'project' AND r.workspace_id = $1 AND r.project_id::text = l.value
), selectors AS (
  SELECT kind, value FROM listed UNION SELECT kind, value FROM rules
), chosen AS (
  SELECT t.* FROM selectors s,
    {lookup_sql("targets", "id = CASE s.kind WHEN 'target' THEN s.value::uuid END")} t
  UNION ALL SELECT t.* FROM (SELECT array_agg(value) AS wanted FROM selectors WHERE kind = 'tag') s, LATERAL (
    SELECT * FROM targets WHERE wanted IS NOT NULL AND workspace_id = $1 AND tags && wanted {AS_LOOKUP}) t
), entries (entry) AS (
  SELECT CASE kind WHEN 'domain' THEN '*.' ELSE '' END || value FROM (
    SELECT kind, value FROM selectors WHERE kind IN ('host', 'domain', 'cidr')
    UNION ALL SELECT kind, value FROM chosen
    WHERE workspace_id = $1 AND deleted_at IS NULL AND network_id IS NOT DISTINCT FROM $3) places
  UNION ALL SELECT a.value
  FROM (SELECT DISTINCT project_id FROM rules WHERE kind NOT IN ('domain', 'target', 'tag')) p
  JOIN project_assets m USING (project_id), {lookup_sql("assets", "id = m.asset_id")} a
  WHERE a.deleted_at IS NULL AND a.network_id IS NOT DISTINCT FROM $3
  UNION ALL SELECT a.value
  FROM (SELECT array_agg(value) AS wanted FROM selectors WHERE kind = 'tag') s, LATERAL (
    SELECT * FROM assets
    WHERE wanted IS NOT NULL AND workspace_id = $1 AND tags <> '{{}}' AND tags && wanted {AS_LOOKUP}) a
  WHERE a.deleted_at IS NULL AND a.network_id IS NOT DISTINCT FROM $3
  UNION ALL SELECT ':' || port FROM own WHERE scope = '{{}}'
  UNION ALL SELECT {_RUN_ENTRY} FROM {_RUN_EXCLUSIONS} WHERE run.workspace_id = $1 AND run.id = $4
)
SELECT CASE WHEN pg_input_is_valid(entry, 'inet') THEN entry::inet::text ELSE ltrim(entry, '*') END AS denied,
       NULL::uuid AS job_id
FROM entries
UNION SELECT ':' || x.port, j.id
  FROM unnest($2::uuid[]) AS wanted, {lookup_sql("jobs", "id = wanted")} j, LATERAL (
    SELECT port FROM own
    WHERE port IS NOT NULL AND scope <> '{{}}' AND {coverage.covers_sql("j", "own.scope", "own.network_id")}
    {AS_LOOKUP}) x
ORDER BY denied
"""


async def skip_jobs(conn: Connection, job_ids: Sequence[UUID], reason: str = OUT_OF_SCOPE) -> int:
    """Mark the pending jobs among `job_ids` as skipped, and return how many there were."""
    return await _skip_and_publish(conn, _SKIP_JOBS, list(job_ids), reason)


async def skip_excluded(conn: Connection, job_ids: Sequence[UUID]) -> int:
    """Mark the given pending jobs as skipped if they would scan an excluded host or port. Return how many."""
    return await _skip_and_publish(conn, _SKIP_EXCLUDED, list(job_ids))


async def skip_dispatched(conn: Connection, dispatch_id: UUID) -> int:
    """Mark a batch's pending jobs as skipped if they would scan something excluded, and return their count.

    Jobs that another transaction has locked are left alone.
    """
    # Uses the index jobs_dispatched.
    return await _skip_and_publish(conn, _SKIP_DISPATCHED, dispatch_id)


async def get_deny_lists(
    conn: Connection, workspace_id: UUID, run_id: UUID, job_ids: Sequence[UUID], network_id: UUID | None
) -> Mapping[UUID | None, list[str]]:
    """Return the hosts, networks and ports that tools must not scan, as one list per job id.

    Tools receive these entries as their `deny` option. The result may also have the key None, whose entries
    apply to every job.

    `network_id` is the internal network that all the jobs are in, or None if they are not in one.
    """
    deny_lists: dict[UUID | None, list[str]] = {}
    for row in await conn.fetch(_DENIED, workspace_id, job_ids, network_id, run_id):
        deny_lists.setdefault(row["job_id"], []).append(row["denied"])
    return deny_lists


async def _skip_and_publish(
    conn: Connection, statement: str, selection: object, reason: str = OUT_OF_SCOPE
) -> int:
    rows = await query.fetch_records(conn, statement, selection=selection, reason=reason)
    for chunk in batched(rows, outbox.INSERT_CHUNK, strict=False):
        await outbox.insert(conn, [job_skipped_event(row, row["run_id"], reason) for row in chunk])
    return len(rows)
