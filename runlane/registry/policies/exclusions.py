# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Enforcement of scan exclusions: the hosts, networks and ports that must never be scanned.

A job whose host name, address or port matches an exclusion is skipped. Tools also receive the exclusions as a
deny list, which they apply to the addresses that they resolve.
"""

from collections.abc import Mapping, Sequence
from typing import Final
from uuid import UUID

from runlane.bridge.bus import outbox
from runlane.db.connection import Connection
from runlane.db.containment import job_targets_sql
from runlane.registry.lifecycle.events import job_skipped_event
from runlane.registry.lifecycle.guards import job_allows_sql
from runlane.registry.lifecycle.states import JOBS, OUT_OF_SCOPE, JobVerb
from runlane.scanning.tools.exclusions import Exclusion, ExclusionKind

_RUN_EXCLUSIONS: Final = "job_histories run, jsonb_to_recordset(run.exclusions) AS x (kind text, value text)"


def covers_sql(job: str) -> str:
    """Build a SQL condition that is true if an exclusion applies to a job.

    The query must alias the exclusions table as `x`. `job` is its alias for the jobs table.
    """
    return f"""(x.workspace_id IS NULL OR x.workspace_id = {job}.workspace_id)
  AND (x.target_id IS NULL OR x.target_id IN {job_targets_sql(job)})
  AND (x.network_id IS NULL OR x.network_id = {job}.network_id)
  AND {_matches_sql(job)}"""


def _matches_sql(job: str) -> str:
    host, address = f"{job}.spec ->> 'host'", f"{job}.spec ->> 'address'"
    return f"""CASE x.kind
        WHEN '{ExclusionKind.PORT}' THEN {job}.spec ->> 'port' = x.value
        WHEN '{ExclusionKind.NETWORK}' THEN runlane_is_in_network({host}, x.value)
                                            OR runlane_is_in_network({address}, x.value)
        WHEN '{ExclusionKind.HOST}' THEN {host} = x.value
        ELSE {host} = x.value OR right({host}, length(x.value) + 1) = '.' || x.value END"""


def is_excluded_sql(job: str) -> str:
    """Build a SQL condition that is true if a job would scan an excluded host, network or port.

    `job` is the alias of the jobs table.
    """
    return f"""(EXISTS (SELECT FROM exclusions x WHERE {covers_sql(job)})
  OR EXISTS (SELECT FROM {_RUN_EXCLUSIONS} WHERE run.id = {job}.run_id AND {_matches_sql(job)}))"""


def exists_sql(workspace: str, run: str) -> str:
    """Build a SQL condition for whether the platform, the workspace or the run has an exclusion."""
    return f"""(EXISTS (SELECT FROM exclusions x WHERE x.workspace_id IS NULL OR x.workspace_id = {workspace})
  OR (SELECT run.exclusions <> '[]' FROM job_histories run WHERE run.id = {run}))"""


def _skip_sql(selection: str, lock: str = "FOR UPDATE") -> str:
    return f"""
WITH skippable AS (
  SELECT id, workspace_id FROM jobs
  WHERE {selection} AND {job_allows_sql(JobVerb.SKIP)}
  ORDER BY id
  {lock}
)
UPDATE jobs
SET status = '{JOBS.target_status(JobVerb.SKIP)}', completed_at = clock_timestamp(), reason = $2,
  dispatch_id = NULL
FROM skippable
WHERE jobs.id = skippable.id AND jobs.workspace_id = skippable.workspace_id
RETURNING jobs.id, jobs.workspace_id, jobs.run_id, jobs.step_id, jobs.tool_id, jobs.attempt
"""


_SKIP_JOBS: Final = _skip_sql("id = ANY($1::uuid[])")
_SKIP_EXCLUDED: Final = _skip_sql(f"id = ANY($1::uuid[]) AND {is_excluded_sql('jobs')}")
_SKIP_DISPATCHED: Final = _skip_sql(
    f"dispatch_id = $1 AND completed_at IS NULL AND {is_excluded_sql('jobs')}", "FOR UPDATE SKIP LOCKED"
)

_DENIED: Final = f"""
WITH own AS (
  SELECT kind, value, target_id FROM exclusions
  WHERE (workspace_id IS NULL OR workspace_id = $1) AND (network_id IS NULL OR network_id = $3)
)
SELECT kind, value, NULL::uuid AS job_id FROM own WHERE target_id IS NULL
UNION SELECT own.kind, own.value, j.id
  FROM unnest($2::uuid[]) AS wanted, LATERAL (SELECT * FROM jobs WHERE id = wanted OFFSET 0) j,
    LATERAL {job_targets_sql("j")} t JOIN own USING (target_id)
UNION SELECT x.kind, x.value, NULL FROM {_RUN_EXCLUSIONS} WHERE run.workspace_id = $1 AND run.id = $4
ORDER BY kind, value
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
        exclusion = Exclusion(ExclusionKind(row["kind"]), row["value"])
        deny_lists.setdefault(row["job_id"], []).append(exclusion.text)
    return deny_lists


async def _skip_and_publish(
    conn: Connection, statement: str, selection: object, reason: str = OUT_OF_SCOPE
) -> int:
    rows = await conn.fetch(statement, selection, reason)
    for start in range(0, len(rows), outbox.INSERT_CHUNK):
        chunk = rows[start : start + outbox.INSERT_CHUNK]
        await outbox.insert(conn, [job_skipped_event(row, row["run_id"], reason) for row in chunk])
    return len(rows)
