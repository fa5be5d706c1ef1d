# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The `retest` steps of workflows, each of which waits for an ordinary retest of a finding.

A step's job stores no link to a retest. The lanes process compares the job with the finding's latest retest,
so a retest that is cancelled, refused or deleted cannot leave the step waiting. The run's workflow keeps the
step's timeout, as it does for an approval.

Source: `docs/guides/workflows/findings.md`.
"""

import json
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final
from uuid import UUID

from runlane.bridge.bus.audit import AuditContext
from runlane.core.errors import Forbidden, Refused
from runlane.db import commands, parking, query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.registry.jobs.workflow_jobs import NOT_FIXED, JobEnding, end_jobs, read_source
from runlane.registry.lifecycle.guards import IN_PROGRESS, LIVE_JOB
from runlane.registry.lifecycle.limits import TOO_MANY_OPEN
from runlane.registry.lifecycle.states import StepStatus
from runlane.registry.policies.pauses import is_paused_sql
from runlane.registry.runs.lookups import lock_run
from runlane.registry.scans import rescans
from runlane.registry.scans.rescans import RetestResult
from runlane_sdk._engine.definitions.control_options import RetestOptions, parse_finding_id
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLSET, WorkflowTool

BATCH_SIZE: Final = 100
"""Steps per pass, after which the triggers get a turn."""

_LOOP: Final = parking.Loop("retest steps")

# Index: run_steps_retests.
_IS_RUNNING: Final = f"s.tool_id = '{WorkflowTool.RETEST}' AND s.status = '{StepStatus.RUNNING}'"
HAS_STEPS: Final = f"EXISTS (SELECT FROM run_steps s WHERE {_IS_RUNNING} ORDER BY run_id {AS_LOOKUP})"

_RETESTS: Final = (
    "SELECT FROM job_histories r WHERE r.rescan_of = j.finding_id AND r.workspace_id = s.workspace_id"
)

_IS_GONE: Final = f"""NOT EXISTS (
  SELECT FROM vulnerabilities v WHERE v.id = j.finding_id AND v.workspace_id = s.workspace_id {AS_LOOKUP})"""

_DUE_JOBS: Final = f"""
SELECT j.id, s.workspace_id, s.run_id, s.config, h.hops, j.picked_at AS started_at, j.finding_id,
  EXISTS ({_RETESTS} AND r.closed_at >= j.picked_at {AS_LOOKUP}) OR {_IS_GONE} AS has_result
FROM run_steps s, {lookup_sql("job_histories", "id = s.run_id")} h, LATERAL (
  SELECT id, picked_at, (spec ->> 'finding')::uuid AS finding_id FROM jobs
  WHERE run_id = s.run_id AND step_id = s.step_id AND {LIVE_JOB} AND status = {IN_PROGRESS} {AS_LOOKUP}) j
WHERE {_IS_RUNNING} AND NOT {is_paused_sql("s.workspace_id", "s.run_id", f"'{WORKFLOW_TOOLSET}'")}
  AND {parking.is_due_sql(_LOOP, "j.id")}
  AND (NOT EXISTS ({_RETESTS} AND r.closed_at IS NULL {AS_LOOKUP}) OR {_IS_GONE})
ORDER BY has_result DESC, j.picked_at
"""

_STORE_FINDING: Final = """
UPDATE jobs SET spec = spec || jsonb_build_object('finding', $3::uuid) WHERE workspace_id = $1 AND id = $2
"""


@dataclass(frozen=True, slots=True)
class _Job:
    id: UUID
    workspace_id: UUID
    run_id: UUID
    config: dict[str, object]
    hops: int
    started_at: datetime
    finding_id: UUID | None
    """None until the job has read it."""
    has_result: bool
    """Whether a retest of the finding has ended since the job started, or the finding does not exist."""


async def advance_steps(conn: Connection) -> None:
    """Start the retests that steps need, oldest first, and end the steps that have a result. Idempotent.

    Each step has its own transaction.
    """
    full_workspaces: set[UUID] = set()
    left = BATCH_SIZE
    for job in await query.fetch_all(conn, _DUE_JOBS, _Job):
        if job.finding_id and not job.has_result and job.workspace_id in full_workspaces:
            continue
        async with parking.isolate(conn, _LOOP, job.id):
            if not job.finding_id:
                await _read_finding(conn, job)
            elif not await _advance(conn, job, job.finding_id):
                full_workspaces.add(job.workspace_id)
                continue
        if not (left := left - 1):
            return


async def _read_finding(conn: Connection, job: _Job) -> None:
    source = RetestOptions.model_validate(job.config).finding
    _, value = await read_source(conn, job.run_id, source)
    try:
        finding_id = parse_finding_id(value, source)
    except ValueError as error:
        await _fail(conn, job, str(error))
    else:
        await conn.execute(_STORE_FINDING, job.workspace_id, job.id, finding_id)


async def _advance(conn: Connection, job: _Job, finding_id: UUID) -> bool:
    """End a job or start its retest. Return False if the workspace has no room for the retest."""
    try:
        async with conn.transaction():
            if job.has_result and await _take_result(conn, job, finding_id):
                return True
            if not await rescans.has_room_for_retest(conn, job.workspace_id):
                return False
            # The retest continues the run's chain, because it can reopen the finding that started the run.
            request = replace(await rescans.plan_retest(conn, job.workspace_id, finding_id), hops=job.hops)
            await rescans.start_once(conn, request, AuditContext(name=f"run {job.run_id}"))
    except Forbidden:
        await _fail(
            conn,
            job,
            "The finding comes from an intrusive scan, which a step may not repeat. Retest it with "
            "`runlane finding retest` and the permission 'runs:intrusive'.",
        )
    except Refused as error:
        if error.code == TOO_MANY_OPEN:
            return False
        await _fail(conn, job, f"The finding cannot be retested. {error.describe()}")
    return True


async def _take_result(conn: Connection, job: _Job, finding_id: UUID) -> bool:
    """End a job by the finding's latest retest. Return False if the job needs another retest."""
    retest = await rescans.get_retest(conn, job.workspace_id, finding_id)
    if retest and retest.result is RetestResult.RUNNING:
        return True
    if retest and retest.result is RetestResult.FIXED:
        await _end(conn, job, JobEnding(job.id, result=json.dumps(retest.detail)))
        return True
    if not retest or retest.created_at < job.started_at:  # It may have looked before the fix.
        return False
    await _fail(
        conn, job, f"The retest's result is {retest.result}. {retest.detail} See run {retest.run_id}."
    )
    return True


async def _fail(conn: Connection, job: _Job, error: str) -> None:
    await _end(conn, job, JobEnding(job.id, NOT_FIXED, error))


async def _end(conn: Connection, job: _Job, ending: JobEnding) -> None:
    await lock_run(conn, job.workspace_id, job.run_id)
    await end_jobs(conn, [ending])
    await commands.nudge_runs(conn, [job.run_id])
