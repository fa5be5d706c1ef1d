# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Explanations of why jobs have not started yet.

This module loads the data; the rules are in `lifecycle.pending_reason`. Jobs that wait for the same reason
are grouped, so a run with 100,000 pending jobs yields only a few rows.

The queries bypass row-level security (database role `runlane_system`), because they read data that all
workspaces share, such as workers. Each query must therefore filter by workspace itself, and may reveal only
counts about other workspaces.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import and_, select

from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.crud import require_found
from runlane.db.tables import job_histories, jobs, workers
from runlane.registry.lifecycle.guards import LIVE_JOB, PENDING
from runlane.registry.lifecycle.pending_reason import (
    MAX_COUNTED_AHEAD,
    ActivePause,
    LimitUsage,
    PauseLevel,
    PendingExplanation,
    PendingState,
    QueuedBatch,
    WorkerAvailability,
    explain,
    format_time,
)
from runlane.registry.lifecycle.states import JobStatus, Priority, RunStatus, StepStatus
from runlane.registry.policies import pauses, rate_limits
from runlane.registry.policies.blackouts import OpenWindow, list_open_windows
from runlane.registry.policies.fair_share import ShareKey, get_shared_usage
from runlane.registry.runs.lookups import JOB_HINT, RUN_HINT
from runlane.registry.scan_jobs.dispatch import SUSPECT
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLSET, order_by_needs

_BACKLOG: Final = f"""
WITH steps AS (
  SELECT s.run_id, s.step_id, t.toolset FROM job_histories h
  JOIN run_steps s ON s.run_id = h.id AND s.closed_at IS NULL
  JOIN tools t ON t.id = s.tool_id
  WHERE h.workspace_id = $1 AND h.closed_at IS NULL
), heads AS (
  SELECT s.toolset, j.* FROM steps s CROSS JOIN generate_series(0, {len(Priority) - 1}) p
  CROSS JOIN LATERAL (
    SELECT j.id, j.run_id, j.step_id, j.priority, j.created_at FROM jobs j
    WHERE j.run_id = s.run_id AND j.step_id = s.step_id AND j.priority = p AND j.{LIVE_JOB}
      AND j.dispatch_id IS NULL AND j.status = {PENDING}
    ORDER BY j.created_at, j.id LIMIT 1) j
  UNION ALL
  SELECT s.toolset, j.id, j.run_id, j.step_id, j.priority, j.created_at FROM steps s
  JOIN dispatches d ON d.run_id = s.run_id AND d.step_id = s.step_id AND d.closed_at IS NULL
  JOIN jobs j ON j.dispatch_id = d.id AND j.{LIVE_JOB} AND j.status = {PENDING}
)
SELECT DISTINCT ON (toolset, priority) toolset, priority, id AS job_id, run_id, step_id, created_at AS since,
       extract(epoch FROM statement_timestamp() - created_at)::float8 AS waited_s
FROM heads ORDER BY toolset, priority, created_at, id
"""


@read_model
class BacklogEntry:
    """The oldest pending job for one combination of priority and toolset."""

    toolset: str
    priority: Priority
    job_id: UUID
    run_id: UUID
    step_id: str
    since: datetime = described("The job's creation time, so `waited_s` includes its back-off.")
    waited_s: float


async def list_backlog(conn: Connection, workspace_id: UUID) -> Sequence[BacklogEntry]:
    """Return a workspace's oldest pending job for each combination of toolset and priority.

    The query stays fast however many jobs are pending: its cost depends only on the number of unfinished
    steps and batches.
    """
    # Uses the indexes job_histories_open_by_workspace, jobs_dispatchable, dispatches_open and
    # jobs_dispatched.
    rows = await conn.fetch(_BACKLOG, workspace_id)
    return [BacklogEntry(**{**row, "priority": list(Priority)[row["priority"]]}) for row in rows]


def _state_sql(job_filter: str = "") -> str:
    return f"""
WITH waiting AS (
  SELECT j.step_id, j.network_id, j.target_id IS NOT NULL AS has_target,
    j.dispatch_id IS NOT NULL AS is_queued, j.due_at > statement_timestamp() AS is_early,
    count(*) AS jobs, min(j.due_at) AS due_at,
    max(j.failures) AS failures, j.{SUSPECT} AS is_suspect, j.workspace_workers_only,
    min(d.task_queue) AS task_queue, min(d.created_at) AS queued_at,
    CASE WHEN cardinality($exhausted::uuid[]) > 0
         THEN ARRAY(SELECT key FROM unnest({rate_limits.keys_sql("j")}) key WHERE key = ANY($exhausted))
    END AS exhausted_keys
  FROM jobs j
  LEFT JOIN dispatches d ON d.id = j.dispatch_id
  WHERE j.workspace_id = $workspace_id AND j.run_id = $run_id AND j.{LIVE_JOB} AND j.status = {PENDING}
    {job_filter}
  GROUP BY 1, 2, 3, 4, 5, is_suspect, j.workspace_workers_only, exhausted_keys)
SELECT s.step_id, s.status AS step_status, t.toolset, t.enabled, h.status AS run_status,
       statement_timestamp() AS as_of, w.allow_shared, n.name AS network,
       coalesce(g.jobs, 0) AS jobs, g.network_id, g.has_target, g.is_queued, g.due_at, g.failures,
       g.task_queue, g.queued_at, g.workspace_workers_only, g.exhausted_keys, s.run_id,
       g.is_suspect AND NOT g.is_queued AND EXISTS (
         SELECT 1 FROM jobs o
         WHERE o.workspace_id = s.workspace_id AND o.toolset = t.toolset AND o.completed_at IS NULL
           AND o.{SUSPECT} AND o.dispatch_id IS NOT NULL) AS is_suspect,
       ARRAY(SELECT e.needs FROM run_needs e
             JOIN run_steps u ON u.run_id = e.run_id AND u.step_id = e.needs
             WHERE e.run_id = s.run_id AND e.step_id = s.step_id AND u.status <> 'completed'
             ORDER BY e.needs) AS open_needs,
       (SELECT jsonb_agg(jsonb_build_object('level', p.level, 'since', p.created_at, 'by', p.created_by,
                                            'reason', p.reason))
        FROM pauses p
        WHERE {pauses.covers_sql("p", "s.workspace_id", "s.run_id", "t.toolset")}) AS pauses,
       (SELECT jsonb_agg(to_jsonb(f)) FROM (
          SELECT k.tenancy, k.network_id, k.status, count(*) AS workers,
                 sum(coalesce((k.slots ->> t.toolset)::int, 1)) AS slots,
                 t.toolset = ANY(k.not_polling) AS is_not_polling, k.refusal
          FROM workers k
          WHERE k.deleted_at IS NULL AND t.toolset = ANY(k.toolsets)
            AND (k.workspace_id = s.workspace_id OR k.tenancy = 'shared')
          GROUP BY 1, 2, 3, refusal, is_not_polling) f) AS fleet
FROM run_steps s
JOIN job_histories h ON h.id = s.run_id
JOIN workspaces w ON w.id = s.workspace_id
JOIN tools t ON t.id = s.tool_id
LEFT JOIN waiting g ON g.step_id = s.step_id
LEFT JOIN internal_networks n ON n.id = g.network_id
WHERE s.workspace_id = $workspace_id AND s.run_id = $run_id AND (s.closed_at IS NULL OR g.jobs > 0)
ORDER BY s.position, g.is_queued, g.due_at
"""


_RUN_STATE: Final = _state_sql()
_JOB_STATE: Final = _state_sql("AND j.id = $job_id")

_JOBS_AHEAD: Final = f"""
SELECT count(*) FROM (
  SELECT 1 FROM jobs o, jobs j
  WHERE j.workspace_id = $1 AND j.id = $2 AND o.run_id = j.run_id AND o.step_id = j.step_id
    AND o.{LIVE_JOB} AND o.dispatch_id IS NULL AND o.status = {PENDING}
    AND o.due_at <= statement_timestamp()
    AND (o.priority, o.created_at, o.id) < (j.priority, j.created_at, j.id)
  LIMIT {MAX_COUNTED_AHEAD + 1}
) ahead
"""

_BATCHES_AHEAD: Final = """
SELECT count(*) FROM dispatches o
JOIN jobs j ON j.workspace_id = $1 AND j.id = $2
JOIN dispatches d ON d.id = j.dispatch_id
WHERE o.task_queue = d.task_queue AND o.closed_at IS NULL
  AND (o.priority, o.created_at, o.id) < (d.priority, d.created_at, d.id)
"""


@read_model
class JobDiagnosis:
    """A one-line description of a job's status and, for a pending job, the reason why it has not started."""

    job_id: UUID
    run_id: UUID
    step_id: str
    status: JobStatus
    as_of: datetime | None
    text: str = described("A one-line summary, provided for every status.")
    explanation: PendingExplanation | None = described("Null unless the job is pending.")


@read_model
class PendingGroup:
    """A group of jobs that are waiting to start for the same reason."""

    jobs: int = described("0 if the step has not started yet.")
    explanation: PendingExplanation


@read_model
class StepDiagnosis:
    """The pending jobs of an unfinished step, grouped by why they are waiting. The largest group is first."""

    step_id: str
    status: StepStatus
    groups: Sequence[PendingGroup]


@dataclass(frozen=True, slots=True)
class RunDiagnosis:
    """The reasons why jobs are waiting to start, for each unfinished step of a run."""

    run_id: UUID
    status: RunStatus
    created_at: datetime
    steps: Sequence[StepDiagnosis]


async def explain_job(conn: Connection, workspace_id: UUID, job_id: UUID) -> JobDiagnosis:
    """Explain why a job is pending, or describe its status if it is not. May raise `job.not_found`."""
    own_worker = and_(workers.c.id == jobs.c.worker_id, workers.c.workspace_id == workspace_id)
    lookup = (
        select(jobs, workers.c.name.label("worker"))
        .outerjoin_from(jobs, workers, own_worker)
        .where(jobs.c.workspace_id == workspace_id, jobs.c.id == job_id)
    )
    job = require_found(await conn.fetchrow(*query.to_sql(lookup)), "job", job_id, JOB_HINT)
    identity = (job_id, job["run_id"], job["step_id"])
    exhausted_rates = await rate_limits.get_exhausted_rates(conn, workspace_id)
    ids = {"workspace_id": workspace_id, "run_id": job["run_id"], "job_id": job_id}
    rows = await query.fetch_records(conn, _JOB_STATE, **ids, exhausted=list(exhausted_rates))
    row = next((row for row in rows if row["jobs"]), None)
    if row is None:
        return JobDiagnosis(*identity, JobStatus(job["status"]), None, _describe_status(job), None)
    statement = _BATCHES_AHEAD if row["is_queued"] else _JOBS_AHEAD
    ahead = int(await conn.fetchval(statement, workspace_id, job_id))
    policies = await _load_policies(conn, workspace_id, [row], exhausted_rates)
    explanation = explain(_build_state(row, policies[row["toolset"]], ahead))
    return JobDiagnosis(*identity, JobStatus.PENDING, row["as_of"], explanation.text, explanation)


async def explain_run(
    conn: Connection, workspace_id: UUID, run_id: UUID, step_id: str | None = None
) -> RunDiagnosis:
    """Explain why a run's pending jobs have not started, or raise `run.not_found`.

    Pass `step_id` to limit the explanation to one step.
    """
    # Uses the index jobs_live.
    lookup = select(*job_histories.c["status", "created_at"]).filter_by(workspace_id=workspace_id, id=run_id)
    status, created_at = require_found(await query.fetch_record(conn, lookup), "run", run_id, RUN_HINT)
    steps: dict[str, list[Record]] = {}
    exhausted_rates = await rate_limits.get_exhausted_rates(conn, workspace_id)
    for row in await query.fetch_records(
        conn, _RUN_STATE, workspace_id=workspace_id, run_id=run_id, exhausted=list(exhausted_rates)
    ):
        if step_id is None or row["step_id"] == step_id:
            steps.setdefault(row["step_id"], []).append(row)
    groups = [row for rows in steps.values() for row in rows]
    policies = await _load_policies(conn, workspace_id, groups, exhausted_rates)
    order = order_by_needs({name: rows[0]["open_needs"] for name, rows in steps.items()})
    return RunDiagnosis(
        run_id, RunStatus(status), created_at, [_explain_step(name, steps[name], policies) for name in order]
    )


@dataclass(frozen=True, slots=True)
class _ToolsetPolicies:
    """The rules that can delay the jobs of one toolset, such as rate limits and blackout windows."""

    shared: LimitUsage | None
    windows: Sequence[OpenWindow] = ()
    workspace_id: UUID | None = None
    rates: Mapping[UUID, LimitUsage] = field(default_factory=dict)
    """Fully allocated rate limits, by their key."""

    def exhausted_rates(self, row: Record) -> list[LimitUsage]:
        """Return the rate limits that delay the pending jobs in `row` because they have no capacity left."""
        keys = {*(row["exhausted_keys"] or ()), row["run_id"], self.workspace_id}
        is_exempt = row["is_queued"] or row["toolset"] == WORKFLOW_TOOLSET
        return [] if is_exempt else [use for key, use in self.rates.items() if key in keys]

    def find_window(self, due_at: datetime | None, *, is_pause: bool) -> str | None:
        """Describe the blackout window, or the pause with a scope, that delays a job until `due_at`."""
        return next((e.text for e in self.windows if (e.until, e.is_pause) == (due_at, is_pause)), None)


async def _load_policies(
    conn: Connection, workspace_id: UUID, rows: Sequence[Record], exhausted_rates: Mapping[UUID, LimitUsage]
) -> dict[str, _ToolsetPolicies]:
    policies: dict[str, _ToolsetPolicies] = {}
    windows = await list_open_windows(conn, workspace_id) if rows else ()
    for row in rows:
        toolset = row["toolset"]
        if toolset not in policies:
            use = None
            if row["allow_shared"]:
                use = await get_shared_usage(conn, ShareKey(workspace_id, toolset))
            shared = (
                LimitUsage("its share of the shared workers", use.dispatched, use.max_slots)
                if use and use.others_wait
                else None
            )
            policies[toolset] = _ToolsetPolicies(shared, windows, workspace_id, exhausted_rates)
    return policies


def _explain_step(
    step_id: str, rows: Sequence[Record], policies: Mapping[str, _ToolsetPolicies]
) -> StepDiagnosis:
    status = StepStatus(rows[0]["step_status"])
    groups: dict[str, PendingGroup] = {}
    for row in rows:
        if not row["jobs"] and status is not StepStatus.WAITING:
            continue  # All of its jobs are in progress, or none has been admitted yet.
        explanation = explain(_build_state(row, policies[row["toolset"]], 0))
        known = groups.get(explanation.text)
        jobs = row["jobs"] + (known.jobs if known else 0)
        groups[explanation.text] = PendingGroup(jobs, known.explanation if known else explanation)
    return StepDiagnosis(step_id, status, sorted(groups.values(), key=lambda group: -group.jobs))


def _build_state(row: Record, policies: _ToolsetPolicies, ahead: int) -> PendingState:
    fleet, is_shared_only = _count_workers(row)
    queued = QueuedBatch(row["task_queue"], row["queued_at"], ahead) if row["is_queued"] else None
    return PendingState(
        as_of=row["as_of"],
        fleet=fleet,
        due_at=row["due_at"] or row["as_of"],
        failures=row["failures"] or 0,
        blackout=policies.find_window(row["due_at"], is_pause=False),
        hosts_pause=policies.find_window(row["due_at"], is_pause=True),
        pauses=[_parse_pause(pause) for pause in row["pauses"] or ()],
        is_run_started=row["run_status"] != RunStatus.ACCEPTED,
        step_status=StepStatus(row["step_status"]),
        open_needs=row["open_needs"],
        has_target=row["has_target"] is not False or row["toolset"] == WORKFLOW_TOOLSET,
        is_tool_enabled=row["enabled"],
        rates=policies.exhausted_rates(row),
        shared=policies.shared if queued is None and is_shared_only else None,
        is_suspect=bool(row["is_suspect"]),
        queued=queued,
        ahead=0 if queued else ahead,
    )


def _parse_pause(raw: Mapping[str, str]) -> ActivePause:
    since = datetime.fromisoformat(raw["since"])
    return ActivePause(
        PauseLevel(raw["level"]),
        since,
        raw["by"],
        raw["reason"],
    )


def _count_workers(row: Record) -> tuple[WorkerAvailability, bool]:
    """Count the workers that can and cannot run a pending job, to explain why the job is waiting.

    Returns `(availability, only_shared)`. `availability` holds the total capacity of the usable workers, and
    the number of unusable workers for each reason, such as being offline. `only_shared` is true if the job
    can run only on workers that are shared between workspaces.
    """
    network_id = row["network_id"]
    own = shared = draining = offline = not_polling = elsewhere = forbidden = barred = refused = 0
    for group in row["fleet"] or ():
        workers, slots, status = int(group["workers"]), int(group["slots"]), group["status"]
        is_shared = group["tenancy"] == "shared"
        bound_to = UUID(group["network_id"]) if group["network_id"] else None
        if status == "draining" and group["refusal"]:
            refused += workers
        elif status == "draining":
            draining += workers
        elif group["is_not_polling"] and status in {"online", "offline"}:
            not_polling += workers
        elif status != "online":
            offline += workers
        elif is_shared and not row["allow_shared"]:
            forbidden += workers
        elif bound_to != network_id:
            elsewhere += workers
        elif is_shared and row["workspace_workers_only"]:
            barred += workers
        elif is_shared:
            shared += slots
        else:
            own += slots
    counts = (own + shared, draining, offline, not_polling, elsewhere, forbidden, barred, refused)
    return WorkerAvailability(row["toolset"], row["network"], *counts), not own and shared > 0


def _describe_status(job: Record) -> str:
    if job["status"] == JobStatus.PENDING:
        return "being claimed right now"
    if job["status"] == JobStatus.IN_PROGRESS:
        worker = f" on {job['worker']}" if job["worker"] else ""
        return f"in progress{worker} since {format_time(job['picked_at'])}, attempt {job['attempt']}"
    reason = f": {job['reason']}" if job["reason"] else ""
    return f"{job['status']} at {format_time(job['completed_at'])}{reason}"
