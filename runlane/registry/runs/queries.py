# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""What a person reads of runs, jobs and workers. Each query names its workspace, on top of row security.

Runs as operators list and open them. Each query names its workspace, on top of row security.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import ColumnElement, func, select

from runlane.core.errors import NotFound
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.pagination import Orders, Page, PageRequest, Statement, fetch_page
from runlane.db.tables import (
    job_attempts,
    job_error_logs,
    job_histories,
    jobs,
    run_needs,
    run_steps,
    run_targets,
    targets,
    workers,
)
from runlane.registry.lifecycle.guards import IN_PROGRESS
from runlane.registry.lifecycle.states import JobStatus, RunStatus, StepStatus
from runlane.registry.runs.progress import (
    JobCountCache,
    JobCounts,
    StepSnapshot,
    TimeEstimate,
    estimate_run,
    estimate_step,
)

# Ids are drawn by the database in order of time, so a list by id is a list by creation.
JOB_ORDERS: Final[Orders] = {
    "created_at": (jobs.c.id,),
    "due_at": (jobs.c.due_at, jobs.c.id),
    "priority": (jobs.c.priority, jobs.c.id),
}
WORKER_ORDERS: Final[Orders] = {"joined_at": (workers.c.id,), "name": (workers.c.name, workers.c.id)}

_JOB_COLUMNS: Final = (
    jobs.c.id,
    jobs.c.run_id,
    jobs.c.step_id,
    jobs.c.tool_id,
    jobs.c.category,
    jobs.c.status,
    jobs.c.priority,
    jobs.c.target_id,
    jobs.c.asset_id,
    jobs.c.service_id,
    jobs.c.spec["host"].as_string().label("host"),
    jobs.c.spec["port"].as_integer().label("port"),
    jobs.c.attempt,
    jobs.c.failures,
    jobs.c.free_attempts,
    jobs.c.reason,
    jobs.c.retry_of,
    jobs.c.worker_id,
    jobs.c.created_at,
    jobs.c.due_at,
    jobs.c.picked_at,
    jobs.c.completed_at,
)
_ATTEMPT_COLUMNS: Final = (
    job_attempts.c.attempt,
    job_attempts.c.worker_id,
    job_attempts.c.claimed_at,
    job_attempts.c.staged_at,
    job_attempts.c.ended_at,
    job_attempts.c.outcome,
    job_attempts.c.charged,
    job_attempts.c.summary,
    job_attempts.c.argv,
    job_attempts.c.tool_version,
)
_ERROR_COLUMNS: Final = (
    job_error_logs.c.attempt,
    job_error_logs.c.outcome,
    job_error_logs.c.message,
    job_error_logs.c.partial,
    job_error_logs.c.occurrences,
    job_error_logs.c.created_at,
    job_error_logs.c.last_occurred_at,
)
_WORKER_COLUMNS: Final = (
    workers.c.id,
    workers.c.name,
    workers.c.status,
    workers.c.network_id,
    workers.c.drained_at,
    workers.c.toolsets,
    workers.c.slots,
    workers.c.tools,
    workers.c.version,
    workers.c.protocol,
    workers.c.token_issued_at,
    workers.c.rotation_requested_at,
    workers.c.heartbeat_at,
    workers.c.stream_seen_at,
    workers.c.joined_at,
    workers.c.left_at,
    workers.c.not_polling,
    workers.c.not_polling_since,
)


_COUNT_WORKER_JOBS: Final = f"""
SELECT count(*)::int FROM jobs
WHERE workspace_id = $1 AND worker_id = $2 AND completed_at IS NULL AND dispatch_id IS NOT NULL
  AND status = {IN_PROGRESS}
"""


@dataclass(frozen=True, slots=True)
class JobFilter:
    """Which jobs a reader asks for; an empty field is no condition."""

    run_id: UUID | None = None
    step_id: str | None = None
    tool_id: str | None = None
    status: Sequence[JobStatus] = ()
    retried: bool = False


async def list_jobs(
    conn: Connection, workspace_id: UUID, filters: JobFilter, page: PageRequest
) -> Page[dict[str, object]]:
    """Jobs of a workspace. Index: `jobs (workspace_id, id)`, or `jobs (run_id, step_id, …)` for one run."""
    return await fetch_page(conn, _job_statement(workspace_id, filters), JOB_ORDERS, page)


def _job_statement(workspace_id: UUID, filters: JobFilter) -> Statement:
    conditions: list[ColumnElement[bool]] = [jobs.c.workspace_id == workspace_id]
    for column, value in (
        (jobs.c.run_id, filters.run_id),
        (jobs.c.step_id, filters.step_id),
        (jobs.c.tool_id, filters.tool_id),
    ):
        if value is not None:
            conditions.append(column == value)
    if filters.status:
        conditions.append(jobs.c.status.in_(filters.status))
    if filters.retried:
        conditions.append(jobs.c.attempt > 1)
    return select(*_JOB_COLUMNS).where(*conditions)


async def get_job(conn: Connection, workspace_id: UUID, job_id: UUID) -> dict[str, object]:
    """One job with its input `spec`, `attempts` (first to last) and `errors` (one row per distinct error).

    Raises:
        NotFound: `job.not_found`.
    """
    of_job = (jobs.c.workspace_id == workspace_id, jobs.c.id == job_id)
    row = await conn.fetchrow(*query.to_sql(select(*_JOB_COLUMNS, jobs.c.spec).where(*of_job)))
    if row is None:
        raise NotFound("no such job", code="job.not_found")
    attempts = await query.fetch_records(
        conn,
        select(*_ATTEMPT_COLUMNS)
        .where(job_attempts.c.workspace_id == workspace_id, job_attempts.c.job_id == job_id)
        .order_by(job_attempts.c.attempt),
    )
    errors = await query.fetch_records(
        conn,
        select(*_ERROR_COLUMNS)
        .where(job_error_logs.c.workspace_id == workspace_id, job_error_logs.c.job_id == job_id)
        .order_by(job_error_logs.c.id),
    )
    return dict(row) | {
        "attempts": [dict(each) for each in attempts],
        "errors": [dict(each) for each in errors],
    }


async def get_worker(conn: Connection, workspace_id: UUID, worker_id: UUID) -> dict[str, object]:
    """One scan worker with the number of its jobs in progress; a deleted one too: attempts refer to it.

    Uses `jobs_dispatched`.

    Raises:
        NotFound: `worker.not_found`.
    """
    statement = select(*_WORKER_COLUMNS, workers.c.deleted_at).where(
        workers.c.workspace_id == workspace_id, workers.c.id == worker_id
    )
    row = await conn.fetchrow(*query.to_sql(statement))
    if row is None:
        raise NotFound("no such worker", code="worker.not_found")
    return dict(row) | {"jobs": await conn.fetchval(_COUNT_WORKER_JOBS, workspace_id, worker_id)}


async def list_workers(conn: Connection, workspace_id: UUID, page: PageRequest) -> Page[dict[str, object]]:
    """Scan workers of a workspace, those that left included; never a token."""
    statement = select(*_WORKER_COLUMNS).where(
        workers.c.workspace_id == workspace_id, workers.c.deleted_at.is_(None)
    )
    return await fetch_page(conn, statement, WORKER_ORDERS, page)


SHOWN_TARGETS: Final = 1_000
"""Targets that the page of a run names."""

SHOWN_TARGET_VALUES: Final = 10

RUN_ORDERS: Final[Orders] = {
    "created_at": (job_histories.c.created_at, job_histories.c.id),
    "name": (job_histories.c.name, job_histories.c.id),
    "status": (job_histories.c.status, job_histories.c.created_at, job_histories.c.id),
    "started_by": (
        func.coalesce(job_histories.c.created_by, ""),
        job_histories.c.created_at,
        job_histories.c.id,
    ),
}

_RUN_COLUMNS: Final = (
    job_histories.c.id,
    job_histories.c.name,
    job_histories.c.kind,
    job_histories.c.status,
    job_histories.c.trigger,
    job_histories.c.priority,
    job_histories.c.rerun_of,
    job_histories.c.definition_id,
    job_histories.c.definition_version,
    job_histories.c.project_id,
    job_histories.c.created_by,
    job_histories.c.blocked_reason,
    job_histories.c.created_at,
    job_histories.c.started_at,
    job_histories.c.closed_at,
)
_STEP_COLUMNS: Final = (
    run_steps.c.step_id,
    run_steps.c.name,
    run_steps.c.tool_id,
    run_steps.c.status,
    run_steps.c.opened_at,
    run_steps.c.closed_at,
)


@dataclass(frozen=True, slots=True)
class RunFilter:
    """Which runs a reader asks for; an empty field is no condition."""

    status: Sequence[RunStatus] = ()
    kind: str | None = None
    name: str | None = None
    """A part of it, in any case."""
    started_by: str | None = None
    since: datetime | None = None
    until: datetime | None = None


async def list_runs(
    conn: Connection, workspace_id: UUID, filters: RunFilter, page: PageRequest
) -> Page[dict[str, object]]:
    """Runs of a workspace but those whose jobs are all pruned. Index: `job_histories_list`."""
    return await fetch_page(conn, select_runs(workspace_id, filters), RUN_ORDERS, page)


def select_runs(workspace_id: UUID, filters: RunFilter) -> Statement:
    """The query of a list of runs, without its order."""
    runs = job_histories.c
    conditions: list[ColumnElement[bool]] = [
        runs.workspace_id == workspace_id,
        runs.jobs_pruned_at.is_(None),
    ]
    if filters.status:
        conditions.append(runs.status.in_(filters.status))
    if filters.kind is not None:
        conditions.append(runs.kind == filters.kind)
    if filters.name is not None:
        conditions.append(runs.name.icontains(filters.name, autoescape=True))
    if filters.started_by is not None:
        conditions.append(runs.created_by == filters.started_by)
    if filters.since is not None:
        conditions.append(runs.created_at >= filters.since)
    if filters.until is not None:
        conditions.append(runs.created_at < filters.until)
    return select(*_RUN_COLUMNS).where(*conditions)


async def get_run(
    conn: Connection, workspace_id: UUID, run_id: UUID, tallies: JobCountCache
) -> dict[str, object]:
    """One run with its first `targets`, `jobs` by status and `steps` in order, each with `needs` and `jobs`.

    Raises:
        NotFound: `run.not_found`.
    """
    row = await _run(conn, workspace_id, run_id)
    tally = await tallies.count_jobs(conn, workspace_id, run_id)
    steps = await _steps(conn, workspace_id, run_id, tally)
    total, target_ids = await _targets(conn, workspace_id, run_id)
    values = await query.fetch_values(
        conn,
        select(targets.c.value)
        .where(targets.c.workspace_id == workspace_id, targets.c.id.in_(target_ids[:SHOWN_TARGET_VALUES]))
        .order_by(targets.c.id),
    )
    return row | {
        "jobs": tally.by_status(),
        "steps": steps,
        "targets": target_ids,
        "target_values": values,
        "targets_total": total,
    }


@dataclass(frozen=True, slots=True)
class StepProgress:
    """How far a step is."""

    step_id: str
    status: StepStatus
    is_admitted: bool
    total: int
    ended: int
    jobs: dict[JobStatus, int]
    estimate: TimeEstimate


@dataclass(frozen=True, slots=True)
class RunProgress:
    """How far a run is."""

    run_id: UUID
    status: RunStatus
    as_of: datetime
    total: int
    ended: int
    steps: Sequence[StepProgress]
    estimate: TimeEstimate


_PROGRESS: Final = """
SELECT s.step_id, s.status, s.admitted_at IS NOT NULL AS is_admitted, s.opened_at, h.status AS run_status,
       h.blocked_reason, statement_timestamp() AS as_of
FROM run_steps s JOIN job_histories h ON h.id = s.run_id
WHERE s.workspace_id = $1 AND s.run_id = $2
ORDER BY s.position
"""


async def get_progress(
    conn: Connection, workspace_id: UUID, run_id: UUID, tallies: JobCountCache
) -> RunProgress:
    """Counts the jobs of a run and estimates when it ends.

    Raises:
        NotFound: `run.not_found`.
    """
    rows = await conn.fetch(_PROGRESS, workspace_id, run_id)
    if not rows:
        raise NotFound("no such run", code="run.not_found")
    tally = await tallies.count_jobs(conn, workspace_id, run_id)
    as_of, blocked_by = rows[0]["as_of"], rows[0]["blocked_reason"]
    steps: list[tuple[StepSnapshot, TimeEstimate]] = []
    for row in rows:
        jobs, recent = tally.for_step(row["step_id"]), tally.recent.get(row["step_id"], 0)
        status = StepStatus(row["status"])
        facts = StepSnapshot(row["step_id"], status, row["is_admitted"], row["opened_at"], jobs, recent)
        steps.append((facts, estimate_step(facts, as_of, blocked_by)))
    return RunProgress(
        run_id=run_id,
        status=RunStatus(rows[0]["run_status"]),
        as_of=as_of,
        total=sum(facts.total for facts, _ in steps),
        ended=sum(facts.ended for facts, _ in steps),
        steps=[_step_progress(facts, estimate) for facts, estimate in steps],
        estimate=estimate_run(steps),
    )


def _step_progress(facts: StepSnapshot, estimate: TimeEstimate) -> StepProgress:
    return StepProgress(
        step_id=facts.step_id,
        status=facts.status,
        is_admitted=facts.is_admitted,
        total=facts.total,
        ended=facts.ended,
        jobs=dict(facts.jobs),
        estimate=estimate,
    )


async def _run(conn: Connection, workspace_id: UUID, run_id: UUID) -> dict[str, object]:
    of_run = (job_histories.c.workspace_id == workspace_id, job_histories.c.id == run_id)
    row = await conn.fetchrow(*query.to_sql(select(*_RUN_COLUMNS).where(*of_run)))
    if row is None:
        raise NotFound("no such run", code="run.not_found")
    return dict(row)


async def _targets(conn: Connection, workspace_id: UUID, run_id: UUID) -> tuple[int, list[UUID]]:
    """How many targets a run has, and the first of them. Index: the primary key of `run_targets`."""
    of_run = (run_targets.c.workspace_id == workspace_id, run_targets.c.run_id == run_id)
    total = await query.count(conn, run_targets, *of_run)
    first = select(run_targets.c.target_id).where(*of_run).order_by(run_targets.c.target_id)
    return total, await query.fetch_values(conn, first.limit(SHOWN_TARGETS))


async def _steps(
    conn: Connection, workspace_id: UUID, run_id: UUID, tally: JobCounts
) -> list[dict[str, object]]:
    edges = await query.fetch_records(
        conn,
        select(run_needs.c.step_id, run_needs.c.needs)
        .where(run_needs.c.workspace_id == workspace_id, run_needs.c.run_id == run_id)
        .order_by(run_needs.c.step_id, run_needs.c.needs),
    )
    needs: dict[str, list[str]] = {}
    for step_id, need in edges:
        needs.setdefault(step_id, []).append(need)
    rows = await query.fetch_records(
        conn,
        select(*_STEP_COLUMNS)
        .where(run_steps.c.workspace_id == workspace_id, run_steps.c.run_id == run_id)
        .order_by(run_steps.c.position),
    )
    return [
        dict(row) | {"needs": needs.get(row["step_id"], []), "jobs": tally.for_step(row["step_id"])}
        for row in rows
    ]
