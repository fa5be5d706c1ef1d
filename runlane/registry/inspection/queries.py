# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Read-only queries for a workspace's runs, jobs and scan workers."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from typing import Final
from uuid import UUID

from sqlalchemy import BigInteger, Float, any_, case, func, literal_column, select, text
from sqlalchemy.dialects.postgresql import JSONB

from runlane.core import names
from runlane.core.errors import Conflict, NotFound
from runlane.core.read_models import described, get_values, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.containment import select_target_ids
from runlane.db.crud import require_found
from runlane.db.pagination import Orders, Page, PageRequest, Statement, fetch_page
from runlane.db.tables import (
    assets,
    compacted_jobs,
    job_histories,
    jobs,
    run_hosts,
    run_steps,
    run_targets,
    sent_values,
    targets,
    workers,
    workflow_definitions,
)
from runlane.inventory.scopes import Scope, resolve_scope
from runlane.inventory.targets.selection import has_host_in, hosts_in, is_in_scope, targets_in
from runlane.registry.fleet.service import SHOWN_STATUS
from runlane.registry.inspection.attempts import Attempt, JobError, list_attempts, list_errors
from runlane.registry.inspection.progress import (
    Estimate,
    JobCountCache,
    JobCounts,
    StepSnapshot,
    estimate_run,
    estimate_step,
)
from runlane.registry.inspection.step_states import load_run_states
from runlane.registry.inspection.waits import Wait, waits_for
from runlane.registry.jobs.elements import element_sql
from runlane.registry.jobs.workflow_jobs import without_snapshot_sql
from runlane.registry.lifecycle.blocked_reasons import BlockedReason, join_reasons_sql
from runlane.registry.lifecycle.guards import IN_PROGRESS, is_rerun, successor_job_sql
from runlane.registry.lifecycle.states import JOBS, RUNS, JobStatus, RunStatus, StepStatus
from runlane.registry.lifecycle.status_text import DisplayStatus, RunState, describe_run, describe_step
from runlane.registry.runs.choices import OVERRIDES, SUPPLIED_BY, load_choices
from runlane.registry.runs.failed_loops import holds_key
from runlane.registry.runs.failure_causes import UNKNOWN
from runlane.registry.runs.lookups import EXECUTED_IN, JOB_HINT, RUN_HINT, STEP_NEEDS, is_step, lacks_jobs
from runlane.registry.runs.search import SearchPlan, find_matches, matches_text, next_run_misses, plan_search
from runlane.registry.runs.sent_values import count_unread
from runlane.work import large_values
from runlane_sdk._engine.step_graph import (
    TASK_PREFIX,
    WORKFLOW_TOOLSET,
    Condition,
    WorkflowTool,
    order_by_needs,
)
from runlane_sdk.outcomes import CancelOutcome

MAX_LISTED_TARGETS: Final = 1_000
MAX_LISTED_TARGET_VALUES: Final = 10

RUN_DURATION_S: Final = func.date_part(
    "epoch",
    func.coalesce(job_histories.c.closed_at, func.statement_timestamp()) - job_histories.c.created_at,
    type_=Float,
)
"""A run lasts from its creation until its end, or until now. Its first steps begin before `started_at`."""

ERROR_TYPE: Final = func.coalesce(job_histories.c.error_type, literal_column(f"'{UNKNOWN}'"))
"""The error type of a failed run."""

# Ids are time-ordered, so sorting by id sorts by creation time.
JOB_ORDERS: Final[Orders] = {
    "created_at": (jobs.c.id,),
    "due_at": (jobs.c.due_at, jobs.c.id),
    "priority": (jobs.c.priority, jobs.c.id),
}
WORKER_ORDERS: Final[Orders] = {"joined_at": (workers.c.id,), "name": (workers.c.name, workers.c.id)}
RUN_ORDERS: Final[Orders] = {
    "created_at": (job_histories.c.created_at, job_histories.c.id),
    "name": (job_histories.c.name, job_histories.c.id),
    "status": (job_histories.c.status, job_histories.c.created_at, job_histories.c.id),
    "started_by": (func.coalesce(job_histories.c.created_by, ""), *job_histories.c["created_at", "id"]),
    "duration": ((RUN_DURATION_S * 1_000_000).cast(BigInteger), job_histories.c.id),
}


@dataclass(frozen=True, slots=True)
class JobFilter:
    """Conditions for listing jobs. Unset fields match everything."""

    run_id: UUID | None = None
    step_id: str | None = None
    tool_id: str | None = None
    status: Sequence[JobStatus] = ()
    retried: bool = False
    worker_id: UUID | None = None
    asset_id: UUID | None = None
    category: str | None = None
    scope: Scope = field(default_factory=Scope)
    only_scans: bool = False
    """Leaves out the jobs of tasks, waits, approvals, signals and children."""


@read_model
class Job:
    """One execution of a scan tool against one target, host or service."""

    id: UUID
    run_id: UUID
    step_id: str
    tool_id: str
    category: str
    status: JobStatus
    priority: int
    target_id: UUID | None
    host_id: UUID | None
    service_id: UUID | None
    host: str | None = described("Host name, address or network that the job scans.")
    port: int | None = described("Port, if the job scans a single service.")
    element: int | None = described("With `for_each: STEP`, the position of the job's element, from 1.")
    element_value: object = described("That element. Of a large one, the first 2,000 characters of its JSON.")
    attempt: int
    failures: int = described("Failed attempts that count against the retry limit.")
    free_attempts: int = described("Attempts exempt from the retry limit, as after a worker crash.")
    reason: str | None
    retry_of: UUID | None
    successor_id: UUID | None = described("The latest job that retries this one.")
    worker_id: UUID | None
    created_at: datetime
    due_at: datetime
    picked_at: datetime | None
    completed_at: datetime | None
    work_item_id: UUID | None = described("For a task, the work item with its attempts and log.")
    child_id: UUID | None = described("For a child step, the run that it has started.")


@read_model
class JobDetail(Job):
    """A job with its input, attempts and errors."""

    spec: dict[str, object]
    result: object = described("The return value of a task, or an approval's decision.")
    attempts: Sequence[Attempt]
    errors: list[JobError]


_JOB_COLUMNS: Final = query.columns(
    jobs,
    Job,
    host_id=jobs.c.asset_id,
    host=jobs.c.spec["host"].as_string(),
    port=jobs.c.spec["port"].as_integer(),
    element=jobs.c.spec["position"].as_integer(),
    element_value=literal_column(element_sql("jobs")),
    successor_id=case((jobs.c.completed_at.is_not(None), literal_column(successor_job_sql("jobs")))),
)


async def list_jobs(conn: Connection, workspace_id: UUID, filters: JobFilter, page: PageRequest) -> Page[Job]:
    """Return one page of a workspace's jobs that match `filters`."""
    return await fetch_page(conn, await _select_jobs(conn, workspace_id, filters), JOB_ORDERS, page, Job)


async def count_jobs_by(
    conn: Connection, workspace_id: UUID, filters: JobFilter, name: str
) -> dict[str, int]:
    """Count the matching jobs by `tool` or `status`."""
    value = {"tool": jobs.c.tool_id, "status": jobs.c.status}[name]
    return await query.count_by(conn, await _select_jobs(conn, workspace_id, filters), value)


async def _select_jobs(conn: Connection, workspace_id: UUID, filters: JobFilter) -> Statement:
    # Uses the primary key, or the index on (run_id, step_id, ...) when filtering by run.
    ids = {"run_id": filters.run_id, "step_id": filters.step_id, "tool_id": filters.tool_id}
    ids |= {"worker_id": filters.worker_id, "asset_id": filters.asset_id, "category": filters.category}
    conditions = [jobs.c[name] == value for name, value in ids.items() if value is not None]
    if filters.status:
        conditions.append(jobs.c.status.in_(filters.status))
        if JOBS.terminal.isdisjoint(filters.status):  # Lets the planner use the partial index `jobs_live`.
            conditions.append(jobs.c.completed_at.is_(None))
    if scope := await resolve_scope(conn, workspace_id, filters.scope, discovered=True):
        conditions.append(jobs_in(workspace_id, scope))
    if filters.only_scans:
        conditions.append(jobs.c.toolset != WORKFLOW_TOOLSET)
    if filters.retried:
        conditions.append(jobs.c.attempt > 1)
    return select(*_JOB_COLUMNS).where(jobs.c.workspace_id == workspace_id, *conditions)


def jobs_in(workspace_id: UUID, scope: Scope) -> query.Condition:
    """Build a condition on `jobs` for those that scan a host of a resolved scope."""
    hosts = select(assets.c.id).filter_by(workspace_id=workspace_id).where(hosts_in(workspace_id, scope))
    by_name = is_in_scope(workspace_id, scope, jobs.c.network_id, jobs.c.spec["host"].as_string())
    return jobs.c.asset_id.in_(hosts) | jobs.c.asset_id.is_(None) & by_name


async def get_job(conn: Connection, workspace_id: UUID, job_id: UUID) -> JobDetail:
    """Return a job with its attempts and errors, or raise `job.not_found`. Both lists are oldest first."""
    statement = select(*_JOB_COLUMNS, jobs.c.spec, jobs.c.result).filter_by(
        workspace_id=workspace_id, id=job_id
    )
    record = require_found(await conn.fetchrow(*query.to_sql(statement)), "job", job_id, JOB_HINT)
    job = query.to_row(record, Job)
    attempts = await list_attempts(conn, workspace_id, job_id)
    errors = sorted(await list_errors(conn, workspace_id, job_id), key=lambda error: error.id)
    return JobDetail(
        **asdict(job), spec=record["spec"], result=record["result"], attempts=attempts[::-1], errors=errors
    )


@read_model
class Worker:
    """A scan worker."""

    id: UUID
    name: str
    status: str = described("`online`, `draining`, `outdated`, `wrong_clock`, `offline` or `revoked`.")
    network_id: UUID | None = described("The internal network that the worker is bound to.")
    key_id: UUID | None = described("The enrollment key. Revoking it also revokes the worker.")
    drained_at: datetime | None = described("When an operator drained the worker.")
    toolsets: list[str]
    slots: dict[str, int]
    tools: dict[str, str] = described("Versions of the third-party tools on the host.")
    version: str | None = described("The release, which must be the server's.")
    token_issued_at: datetime = described("When the worker's current token was issued.")
    rotation_requested_at: datetime | None = described("When a pending rotation was requested.")
    heartbeat_at: datetime | None
    stream_seen_at: datetime | None
    joined_at: datetime
    left_at: datetime | None
    not_polling: list[str] = described("Toolsets with waiting jobs that the worker is not polling.")
    not_polling_since: datetime | None


@read_model
class WorkerDetail(Worker):
    """A scan worker and its current load."""

    jobs: int = described("The number of jobs in progress.")
    deleted_at: datetime | None = described("When the worker was deleted.")


_WORKERS: Final = select(
    *(each for each in query.columns(workers, Worker) if each.name != "status"), SHOWN_STATUS.label("status")
)

# The seemingly redundant conditions select the partial index `jobs_dispatched`.
_COUNT_WORKER_JOBS: Final = f"""
SELECT count(*)::int FROM jobs
WHERE workspace_id = $1 AND worker_id = $2 AND completed_at IS NULL AND dispatch_id IS NOT NULL
  AND status = {IN_PROGRESS}
"""


async def get_worker(conn: Connection, workspace_id: UUID, worker_id: UUID) -> WorkerDetail:
    """Return a scan worker and its number of running jobs, or raise `worker.not_found`.

    Deleted workers are returned too.
    """
    statement = _WORKERS.add_columns(workers.c.deleted_at).filter_by(workspace_id=workspace_id, id=worker_id)
    row = await query.fetch_record(conn, statement)
    worker = require_found(row, "worker", worker_id, "See `runlane worker list`.")
    in_progress = await conn.fetchval(_COUNT_WORKER_JOBS, workspace_id, worker_id)
    return WorkerDetail(**worker, jobs=in_progress)


async def list_workers(conn: Connection, workspace_id: UUID, page: PageRequest) -> Page[Worker]:
    """Return one page of a workspace's scan workers, including offline ones."""
    statement = _WORKERS.filter_by(workspace_id=workspace_id, deleted_at=None)
    return await fetch_page(conn, statement, WORKER_ORDERS, page, Worker)


@dataclass(frozen=True, slots=True)
class RunFilter:
    """Conditions for listing runs. Unset fields match everything; `name` is a case-insensitive substring."""

    status: Sequence[RunStatus] = ()
    kind: names.RunKind | None = None
    name: str | None = None
    started_by: str | None = None
    since: datetime | None = None
    until: datetime | None = None
    failed_since: datetime | None = None
    """Compared with the end of a run, whereas `since` and `until` are compared with its creation."""
    scope: Scope = field(default_factory=Scope)
    """Matches the runs that selected any of its hosts."""
    owes_undo: bool = False
    has_unknown_pivot: bool = False
    has_unread: bool = False
    """Matches the last runs of the chains that have ended without reading all their values."""
    key: str | None = None
    without_waiting: bool = False
    search: str | None = None
    """See `search.find_matches`."""
    matches: Sequence[UUID] | None = None
    """The runs that match `search`, if `resolve_filter` has listed them."""
    search_plan: SearchPlan | None = None
    """Set by `resolve_filter` if there are too many matches to list."""
    workflow: str | None = None
    """The name of the run's definition."""
    waits_for: Sequence[Wait] = ()
    ids: Sequence[UUID] = ()
    was_rerun: bool | None = None
    """Whether a rerun has taken over the run's failures."""
    is_resolved: bool = False
    parent_id: UUID | None = None
    chain_id: UUID | None = None
    """Lists all runs of this chain. Otherwise its latest run stands for it."""
    failed_step: str | None = None
    error_type: str | None = None
    release: str | None = None
    with_children: bool = False
    """Lists children although `lists_children` would not."""

    @property
    def is_empty(self) -> bool:
        conditions = get_values(replace(self, is_resolved=False, with_children=False))
        return self.was_rerun is None and not any(conditions.values())

    @property
    def lists_children(self) -> bool:
        """Whether children match by themselves. Otherwise their parents stand for them.

        A parent shares its child's failure, and roughly its time. But it does not have the child's name, key
        or hosts, and does not wait for the child's approval.
        """
        is_named = self.ids or self.key or self.search or self.name or self.workflow
        is_linked = self.parent_id or self.chain_id
        needs_person = self.waits_for or self.owes_undo or self.has_unknown_pivot or self.has_unread
        is_scan = self.scope or self.kind == "scan"
        return bool(self.with_children or is_named or is_linked or needs_person or is_scan)


@read_model
class Run:
    """One execution of a workflow, a scan or an import."""

    id: UUID
    name: str
    kind: names.RunKind
    status: RunStatus
    trigger: str
    priority: int
    rerun_of: UUID | None
    successor_id: UUID | None = described("The one rerun that continues this run.")
    redone_by: UUID | None = described("The run that corrects it, or that retries its last failed job.")
    parent_id: UUID | None = described("For a child workflow, the run that started it.")
    chain_id: UUID | None = described("If its workflow repeats, the first run of its chain.")
    iteration: int = described("Its number within the chain, from 1.")
    previous_id: UUID | None = described("The run before it in the chain.")
    next_id: UUID | None = described("The run that its completion has started.")
    definition_id: UUID | None = described("The saved definition that the run was started from.")
    definition_version: int | None
    release: str | None = described("The application's release whose workflow it runs, such as `shop@1.4`.")
    project_id: UUID | None = described("The project that the run belongs to.")
    schedule_id: UUID | None = described("The schedule that has started it.")
    created_by: str | None = described("On whose behalf it runs, such as the creator of its schedule.")
    key: str | None = described("No two runs with the same key are in progress at once.")
    timeout_s: int | None
    scheduled_at: datetime | None = described("When its schedule was due, without jitter.")
    failed_step: str | None = described("The step that failed first. If a child failed it, the child's step.")
    error_type: str | None = described(
        "For a failed run, the class of that step's exception, or a code such as `timed_out` or `refused`."
    )
    owed_undos: list[str] = described(
        "The undo steps that have yet to succeed, or to be settled by a person."
    )
    held_undos: list[str] = described("The owed undos that did not run because the run had passed a pivot.")
    unknown_pivots: list[str] = described("The pivots of an ended run that may or may not have taken effect.")
    cancellation: CancelOutcome | None = described(
        "`pending` while started tasks decide a cancellation or timeout, and `too_late` if the run went on."
    )
    blocked_reason: str | None = described("The texts of `blocked_reasons`, as one sentence.")
    blocked_reasons: list[BlockedReason] = described("Why its steps cannot proceed, with a code for each.")
    created_at: datetime
    started_at: datetime | None
    closed_at: datetime | None
    thinned_at: datetime | None = described("When retention deleted its details. It then cannot be rerun.")

    @property
    def is_scan(self) -> bool:
        """Whether it scans, or imports the results of a scan."""
        return self.kind != "workflow"


@read_model
class DescribedRun(Run):
    """A run, with what it is doing now."""

    started_by: str = described("Who or what has started it, for people. The wording may change.")
    status_text: str = described("What it is doing, why and until when, for people. The wording may change.")
    current_step: str | None = described("The step that needs attention most, which `status_text` is about.")
    current_step_status: DisplayStatus | None = described("The `display_status` of `current_step`.")
    unsettled_child_id: UUID | None = described(
        "A descendant with a pending compensation, or with a pivot whose outcome is unknown. Settle it there."
    )


@read_model
class Step:
    """One stage of a run, such as a port scan."""

    step_id: str
    name: str
    tool_id: str
    status: StepStatus
    display_status: DisplayStatus = described("A finer `status`, such as `retrying` or `undone`.")
    status_text: str = described("What it is doing, why and until when, for people. The wording may change.")
    waits_until: datetime | None = described("The time of the next attempt, or the end of a wait.")
    needs: list[str]
    condition: Condition = described("The step's `if`, or `undo` if it undoes the step that it needs.")
    copied_from: UUID | None = described("In a rerun, the earlier run whose outcome the step keeps.")
    task: str | None = described("The task's name, if `tool_id` is `task`.")
    workflow: str | None = described("The name of the workflow that it calls, if `tool_id` is `child`.")
    unless: str | None = described("The step whose end calls this one off.")
    for_each: str | None = described("`host`, `service`, `finding`, `$input.NAME` or the step with the list.")
    is_pivot: bool = described("Whether it is the saga's point of no return.")
    settlement: str | None = described("Who settled this owed undo or this pivot's unknown outcome, and why.")
    message: str | None = described("The question of an approval.")
    result: object = described("The return value of a task that ran once, a received value or a decision.")
    jobs: dict[JobStatus, int]
    opened_at: datetime | None
    closed_at: datetime | None

    @property
    def run(self) -> str:
        """The tool, or `task:NAME`."""
        return f"{TASK_PREFIX}{self.task}" if self.task else self.tool_id


@read_model
class RunDetails(DescribedRun):
    """A run with its steps and its job counts by status."""

    targets: list[UUID] = described("The ids of the first 1,000 targets.")
    target_values: list[str] = described("Domains, addresses or networks of the first 10 targets.")
    targets_total: int
    input: dict[str, object]
    overrides: dict[str, dict[str, object]] = described(OVERRIDES)
    supplied_by: list[str] = described(SUPPLIED_BY)
    jobs: dict[JobStatus, int]
    compacted_jobs: int = described("Completed jobs that found nothing new and are no longer listed.")
    steps: list[Step]
    unread_values: dict[str, int] = described(
        "By step, the values that its chain has not received yet. `STEP.NAME` is a step of a child."
    )
    holds_key: bool = described("Whether it is a failed loop, behind which the signals for its key wait.")


@dataclass(frozen=True, slots=True)
class StepProgress(StepSnapshot):
    estimate: Estimate = field(kw_only=True)


@dataclass(frozen=True, slots=True)
class RunProgress:
    run_id: UUID
    status: RunStatus
    as_of: datetime
    total: int
    ended: int
    steps: Sequence[StepProgress]
    estimate: Estimate


_STORED_KINDS: Final = {"workflow": names.TASKS_KIND, "import": names.IMPORT_KIND}
_KIND: Final = case(
    {stored: kind for kind, stored in _STORED_KINDS.items()}, value=job_histories.c.kind, else_="scan"
)
_ERROR_TYPE: Final = case((job_histories.c.status == RunStatus.FAILED, ERROR_TYPE))
_RUNS: Final = select(
    *query.columns(
        job_histories,
        Run,
        kind=_KIND,
        error_type=_ERROR_TYPE,
        cancellation=job_histories.c.stop_request["outcome"].astext,
        blocked_reason=literal_column(join_reasons_sql("job_histories")),
    )
)


async def resolve_filter(conn: Connection, workspace_id: UUID, filters: RunFilter) -> RunFilter:
    """Resolve the names in a filter's scope, or raise `NotFound`, and carry out its search.

    A search reads a line of text for each run, so resolve a filter once if several queries use it.
    """
    if filters.is_resolved:
        return filters
    scope = await resolve_scope(conn, workspace_id, filters.scope, discovered=True)
    matches = plan = None
    if filters.search is not None:
        matches = await find_matches(conn, workspace_id, filters.search, filters.ids)
        if matches is None:
            plan = await plan_search(conn, workspace_id, filters.search)
    return replace(filters, scope=scope, matches=matches, search_plan=plan, is_resolved=True)


def select_runs(workspace_id: UUID, filters: RunFilter) -> Statement:
    """Build the unordered query for the runs that match a resolved filter.

    Only a key, an ID or a search finds old runs whose jobs have been deleted. A chain is listed as its latest
    run, unless an earlier one is asked for by its ID, by the chain, or because it needs a person. A search
    also finds an earlier run that matches although its next run does not. For children, see
    `RunFilter.lists_children`.
    """
    conditions = [*_match_identity(workspace_id, filters), *_match_state(filters)]
    if not (filters.key or filters.ids or filters.search):
        conditions.append(job_histories.c.jobs_pruned_at.is_(None))
    if not filters.lists_children:
        conditions.append(job_histories.c.parent_id.is_(None))
    is_any_iteration = filters.chain_id or filters.owes_undo or filters.has_unknown_pivot
    is_latest = job_histories.c.next_id.is_(None)
    if filters.search is not None and not is_any_iteration:
        plan = filters.search_plan or SearchPlan()
        conditions.append(is_latest | next_run_misses(workspace_id, filters.search, plan))
    elif not (filters.ids or is_any_iteration):
        conditions.append(is_latest)
    return _RUNS.where(job_histories.c.workspace_id == workspace_id, *conditions)


# A replacing run stands for its key as soon as the cancellation has taken effect. See `runs.key_waits`.
_IS_NOT_IN_LINE: Final = """(
job_histories.key_wait IS NULL OR job_histories.closed_at IS NULL AND NOT EXISTS (
  SELECT FROM job_histories ahead
  WHERE (ahead.workspace_id, ahead.key) = (job_histories.workspace_id, job_histories.key)
    AND ahead.closed_at IS NULL AND (ahead.key_wait IS NULL OR ahead.id < job_histories.id)
    AND NOT (job_histories.key_wait = 'replace' AND EXISTS (
      SELECT FROM run_steps WHERE run_id = ahead.id AND (status = 'cancelled' OR is_cancelling)))))"""


def _match_identity(workspace_id: UUID, filters: RunFilter) -> Iterator[query.Condition]:
    runs = job_histories.c
    if filters.ids:
        yield query.any_of(runs.id, filters.ids)
    if filters.key is not None:
        yield runs.key == filters.key
    if filters.without_waiting:
        yield literal_column(_IS_NOT_IN_LINE)
    if filters.parent_id:
        yield runs.parent_id == filters.parent_id
    if filters.chain_id:
        yield runs.chain_id == filters.chain_id
    if filters.kind is not None:
        stored = _STORED_KINDS.get(filters.kind)
        yield runs.kind == stored if stored else runs.kind.not_in(list(_STORED_KINDS.values()))
    if filters.name is not None:
        yield runs.name.icontains(filters.name, autoescape=True)
    if filters.workflow is not None:
        # The ID spares reading each run's copy of a saved definition.
        saved = select(workflow_definitions.c.id).filter_by(name=filters.workflow)
        is_named = runs.definition["name"].astext == filters.workflow
        yield runs.definition_id.in_(saved) | runs.definition_id.is_(None) & is_named
    if filters.started_by is not None:
        yield runs.created_by == filters.started_by
    if filters.release is not None:
        yield runs.release == filters.release
    if filters.scope:
        yield runs_in(workspace_id, filters.scope)
    if filters.matches is not None:
        yield query.any_of(runs.id, filters.matches)
    elif filters.search is not None:
        yield matches_text(workspace_id, filters.search, filters.search_plan or SearchPlan())


def _match_state(filters: RunFilter) -> Iterator[query.Condition]:
    runs = job_histories.c
    if filters.status:
        yield runs.status.in_(filters.status)
        # Unless `since` already limits the scan, let the planner use the indexes of open runs.
        if filters.since is None and RUNS.terminal.isdisjoint(filters.status):
            yield runs.closed_at.is_(None)
    if filters.since is not None:
        yield runs.created_at >= filters.since
    if filters.until is not None:
        yield runs.created_at < filters.until
    if filters.failed_since is not None:  # Index: job_histories_closed.
        yield (runs.status == RunStatus.FAILED) & (runs.closed_at >= filters.failed_since)
    if filters.failed_step is not None:
        yield runs.failed_step == filters.failed_step
    if filters.error_type is not None:
        yield (runs.status == RunStatus.FAILED) & (filters.error_type == ERROR_TYPE)
    if filters.owes_undo:
        yield func.cardinality(runs.owed_undos) > literal_column("0")  # Matches `job_histories_owing`.
    if filters.has_unknown_pivot:
        yield func.cardinality(runs.unknown_pivots) > literal_column("0")  # Matches `job_histories_unknown`.
    if filters.has_unread:
        queues = func.array(
            select(sent_values.c.chain_id).filter_by(run_id=None).distinct().scalar_subquery()
        )
        yield (runs.chain_id == any_(queues)) | (runs.id == any_(queues))
        yield runs.closed_at.is_not(None) & runs.next_id.is_(None) & runs.successor_id.is_(None)
    if filters.was_rerun is not None:
        is_redone = runs.successor_id.is_not(None) | runs.redone_by.is_not(None)
        yield is_redone if filters.was_rerun else runs.successor_id.is_(None) & runs.redone_by.is_(None)
    if filters.waits_for:
        yield waits_for(filters.waits_for)


def runs_in(workspace_id: UUID, scope: Scope) -> query.Condition:
    """Build a condition on `job_histories` for the runs that selected a host of a resolved scope."""
    overlapping = select(targets.c.id).filter_by(workspace_id=workspace_id)
    overlapping = overlapping.where(targets_in(workspace_id, scope) | has_host_in(workspace_id, scope))
    whole = select(run_targets).filter_by(run_id=job_histories.c.id, is_partial=False)
    single = (
        select(run_hosts)
        .filter_by(run_id=job_histories.c.id)
        .join(targets, targets.c.id == run_hosts.c.target_id)
    )
    return (
        whole.where(run_targets.c.target_id.in_(overlapping)).exists()
        | single.where(is_in_scope(workspace_id, scope, targets.c.network_id, run_hosts.c.host)).exists()
    )


def _describe_starter(run: Run) -> str:
    """Say what has started a run. Its `created_by` may only have created its schedule, or its parent."""
    match run.trigger:
        case "schedule":
            return f"schedule {run.name}"
        case "parent":
            return "its parent"
        case "repeat":
            return "its previous iteration"
        case "rerun" if run.parent_id:  # Usually that of its parent, whose creator it then has.
            return "a rerun"
        case "rerun" if run.created_by:
            return f"{run.created_by} (rerun)"
    return run.created_by or run.trigger


def add_description(run: Run, state: RunState) -> DescribedRun:
    step_id, status_text = describe_run(state)
    step = next((each for each in state.steps if each.step_id == step_id), None)
    return DescribedRun(
        **get_values(run),
        started_by=_describe_starter(run),
        status_text=status_text,
        current_step=step_id,
        current_step_status=describe_step(step, state).status if step else None,
        unsettled_child_id=state.unsettled_child.id if state.unsettled_child else None,
    )


async def get_run_summary(conn: Connection, workspace_id: UUID, run_id: UUID) -> Run:
    """Return a run without its steps, or raise `run.not_found`."""
    row = await query.fetch_optional(conn, _RUNS.filter_by(workspace_id=workspace_id, id=run_id), Run)
    return require_found(row, "run", run_id, RUN_HINT)


async def get_run(conn: Connection, workspace_id: UUID, run_id: UUID, cache: JobCountCache) -> RunDetails:
    """Return a run with its steps, job counts and up to `MAX_LISTED_TARGETS` of its targets.

    Raises `run.not_found` if there is no such run.
    """
    run = await get_run_summary(conn, workspace_id, run_id)
    counts = await cache.count_jobs(conn, workspace_id, run_id)
    in_run = select_target_ids(workspace_id, run_id)
    ids = select(in_run).order_by(in_run.c.target_id)
    target_ids = await query.fetch_values(conn, ids.limit(MAX_LISTED_TARGETS))
    is_listed = targets.c.id.in_(target_ids[:MAX_LISTED_TARGET_VALUES])
    values = select(targets.c.value).where(targets.c.workspace_id == workspace_id, is_listed)
    compacted = select(func.sum(compacted_jobs.c.job_count)).filter_by(
        workspace_id=workspace_id, run_id=run_id
    )
    states = await load_run_states(conn, workspace_id, [run_id], has_all_jobs=True)
    state = states.get(run_id, RunState(run.status, ()))
    may_have_unread = run.chain_id or any(step.tool_id == WorkflowTool.CHILD for step in state.steps)
    return RunDetails(
        **get_values(add_description(run, state)),
        jobs=counts.by_status(),
        compacted_jobs=await query.fetch_value(conn, compacted) or 0,
        steps=await _list_steps(conn, workspace_id, run_id, counts, state),
        unread_values=await count_unread(conn, workspace_id, run_id) if may_have_unread else {},
        holds_key=bool(run.chain_id) and await holds_key(conn, workspace_id, run_id),
        targets=target_ids,
        target_values=await query.fetch_values(conn, values.order_by(targets.c.id)) if target_ids else [],
        targets_total=await query.count(conn, in_run) if target_ids else 0,
        **asdict(await load_choices(conn, workspace_id, run_id)),
    )


_PROGRESS: Final = f"""
SELECT s.step_id, s.status, s.admitted_at IS NOT NULL AS is_admitted, s.opened_at, h.status AS run_status,
       {join_reasons_sql("h")} AS blocked_reason, statement_timestamp() AS as_of
FROM run_steps s JOIN job_histories h ON h.id = s.run_id
WHERE s.workspace_id = $1 AND s.run_id = $2
ORDER BY s.position
"""


async def get_progress(
    conn: Connection, workspace_id: UUID, run_id: UUID, cache: JobCountCache
) -> RunProgress:
    """Count a run's jobs and estimate its remaining time, or raise `run.not_found`."""
    rows = await conn.fetch(_PROGRESS, workspace_id, run_id)
    if not rows:
        run = await get_run_summary(conn, workspace_id, run_id)  # A thin run has no steps.
        return RunProgress(run_id, run.status, datetime.now(UTC), 0, 0, [], estimate_run([]))
    counts = await cache.count_jobs(conn, workspace_id, run_id)
    steps = []
    for step_id, status, is_admitted, opened_at, _, blocked_reason, as_of in rows:
        by_status, recent = counts.for_step(step_id), counts.recent.get(step_id, 0)
        step = StepSnapshot(step_id, StepStatus(status), is_admitted, opened_at, by_status, recent)
        steps.append(StepProgress(**asdict(step), estimate=estimate_step(step, as_of, blocked_reason)))
    return RunProgress(
        run_id=run_id,
        status=RunStatus(rows[0]["run_status"]),
        as_of=rows[0]["as_of"],
        total=sum(step.total for step in steps),
        ended=sum(step.ended for step in steps),
        steps=steps,
        estimate=estimate_run([(step, step.estimate) for step in steps]),
    )


async def _list_steps(
    conn: Connection, workspace_id: UUID, run_id: UUID, counts: JobCounts, state: RunState
) -> list[Step]:
    step = run_steps.c
    only_job = select(jobs.c.result).filter_by(
        run_id=EXECUTED_IN, step_id=step.step_id, subject_id=EXECUTED_IN
    )
    only_job = only_job.where(step.status != StepStatus.SKIPPED)
    result = only_job.order_by(jobs.c.generation.desc()).limit(1).scalar_subquery()
    received = literal_column(without_snapshot_sql("run_steps.received"), JSONB)
    statement = select(
        *step[
            "step_id", "name", "tool_id", "status", "opened_at", "closed_at", "condition", "task", "for_each"
        ],
        step.copied_from,
        step.settlement,
        step.is_pivot,
        step.unless,
        case((step.tool_id == WorkflowTool.CHILD, step.config["workflow"].astext)).label("workflow"),
        STEP_NEEDS.label("needs"),
        case((step.tool_id == WorkflowTool.APPROVAL, step.config["message"].astext)).label("message"),
        func.coalesce(received, result).label("result"),
    ).where(step.workspace_id == workspace_id, step.run_id == run_id)
    rows = await query.fetch_records(conn, statement.order_by(run_steps.c.position))
    lines = {each.step_id: describe_step(each, state) for each in state.steps}
    steps = {}
    for row in rows:
        line = lines[row["step_id"]]
        steps[row["step_id"]] = Step(
            **row,
            jobs=counts.for_step(row["step_id"]),
            display_status=line.status,
            status_text=line.text,
            waits_until=line.until,
        )
    return [steps[step_id] for step_id in order_by_needs({key: each.needs for key, each in steps.items()})]


@read_model
class StepResult:
    """The outcome of one job of a task, receive or approval step."""

    id: UUID = described("The job's id.")
    status: JobStatus
    value: object = described("The task's return value, the received value or the decision.")
    snapshot: str | None = described("For the Python SDK: what the value's JSON lacks, such as its classes.")
    child_id: UUID | None = described("For a child step, the run that the job has started.")
    subject_id: UUID = described("Identifies the job's element within its step.")


_RESULT_ORDERS: Final[Orders] = {"position": (jobs.c.subject_id, jobs.c.id)}


async def list_step_results(
    conn: Connection, workspace_id: UUID, run_id: UUID, step_id: str, page: PageRequest
) -> Page[StepResult]:
    """Return one page of a step's results, also if an earlier run has executed it.

    Raises:
        NotFound: `run.not_found`, `step.not_found`.
        Conflict: `step.pruned` if retention has deleted jobs of the step.
    """
    pruned = Conflict(f"The results of step '{step_id}' are past their retention period.", code="step.pruned")
    if (await get_run_summary(conn, workspace_id, run_id)).thinned_at:
        raise pruned
    step = select(EXECUTED_IN).where(run_steps.c.workspace_id == workspace_id, is_step(run_id, step_id))
    source_id = require_found(await query.fetch_value(conn, step), "step", step_id, "See `runlane run show`.")
    in_step = (jobs.c.workspace_id == workspace_id, jobs.c.run_id == source_id, jobs.c.step_id == step_id)
    if await lacks_jobs(conn, source_id, step_id):
        raise pruned
    statement = select(
        jobs.c.id,
        jobs.c.status,
        jobs.c.result.label("value"),
        jobs.c.snapshot,
        jobs.c.child_id,
        jobs.c.subject_id,
    )
    statement = statement.where(*in_step, jobs.c.toolset == WORKFLOW_TOOLSET, text(f"NOT {is_rerun('jobs')}"))
    return await fetch_page(conn, statement, _RESULT_ORDERS, page, StepResult)


_HOLDS_VALUE: Final = """
SELECT EXISTS (
  SELECT FROM large_value_holders v, job_histories h
  WHERE v.workspace_id = $1 AND v.digest = $3 AND h.workspace_id = $1 AND h.id = $2
    AND (v.holder_id = h.id
         OR EXISTS (SELECT FROM sent_values WHERE id = v.holder_id AND chain_id IN (h.chain_id, h.id))))
"""


async def get_large_value(conn: Connection, workspace_id: UUID, run_id: UUID, digest: str) -> str:
    """Return the JSON text of one of a run's large values, or raise `run.not_found` or `value.not_found`."""
    await get_run_summary(conn, workspace_id, run_id)
    if not await conn.fetchval(_HOLDS_VALUE, workspace_id, run_id, digest):
        detail = f"Run '{run_id}' has no value '{digest}', or no longer. Use a reference that the run shows."
        raise NotFound(detail, code=large_values.NOT_FOUND)
    return await large_values.load_text(conn, workspace_id, digest)


async def get_runs(conn: Connection, workspace_id: UUID, run_ids: Sequence[UUID]) -> dict[UUID, Run]:
    """Return those of the runs that exist, by run id."""
    statement = _RUNS.filter_by(workspace_id=workspace_id).where(query.any_of(job_histories.c.id, run_ids))
    return {run.id: run for run in await query.fetch_all(conn, statement, Run)}


async def list_chain_neighbors(
    conn: Connection, workspace_id: UUID, chain_id: UUID, run_id: UUID, earlier: int
) -> list[Run]:
    """Return a run of a chain with some `earlier` ones, the next two and the latest, oldest first.

    Of other iterations, a rerun takes the place of the run that it repeats.
    """
    run = job_histories.c
    chain = _RUNS.filter_by(workspace_id=workspace_id, chain_id=chain_id)  # Index: job_histories_chain.
    chain = chain.where(run.successor_id.is_(None) | (run.id == run_id))
    parts = (
        chain.where(run.id <= run_id).order_by(run.id.desc()).limit(earlier + 1),
        chain.where(run.id > run_id).order_by(run.id).limit(2),
        chain.order_by(run.id.desc()).limit(1),
    )
    runs = {each.id: each for part in parts for each in await query.fetch_all(conn, part, Run)}
    return [runs[key] for key in sorted(runs)]


async def get_repeat_results(
    conn: Connection, workspace_id: UUID, run_ids: Sequence[UUID]
) -> dict[UUID, object]:
    """Return the input that each run passed to the next run of its chain, or None, by run ID."""
    run = job_histories.c
    following = job_histories.alias("next_run").c
    passed = select(following.input).where(following.id == run.next_id).scalar_subquery()
    statement = select(run.id, passed).where(run.workspace_id == workspace_id, query.any_of(run.id, run_ids))
    return {row[0]: row[1] for row in await query.fetch_records(conn, statement)}


async def find_repeating_step(conn: Connection, workspace_id: UUID, run_id: UUID) -> str | None:
    """Return the step whose result is the input of the next run, if a run's workflow repeats."""
    step = select(job_histories.c.definition["repeat"]["step"].as_string())
    found: str | None = await query.fetch_value(conn, step.filter_by(workspace_id=workspace_id, id=run_id))
    return found


async def get_definition_source(
    conn: Connection, workspace_id: UUID, run_id: UUID
) -> str | dict[str, object]:
    """Return the name of a run's saved definition, or else its inline one. Raises `run.not_found`."""
    run, saved = job_histories.c, workflow_definitions.c
    name = select(saved.name).where(saved.id == run.definition_id).scalar_subquery()
    statement = select(name, run.definition).where(run.workspace_id == workspace_id, run.id == run_id)
    row = require_found(await query.fetch_record(conn, statement), "run", run_id, RUN_HINT)
    source: str | dict[str, object] = row[0] or row[1]
    return source


_FIRST_TARGETS: Final = """
SELECT run.id, ARRAY(
  SELECT (SELECT value FROM targets WHERE workspace_id = $1 AND id = target_id) FROM run_targets
  WHERE workspace_id = $1 AND run_id = run.id ORDER BY target_id LIMIT $3)
FROM unnest($2::uuid[]) AS run (id)
"""


async def get_first_targets(
    conn: Connection, workspace_id: UUID, run_ids: Sequence[UUID], limit: int
) -> dict[UUID, list[str]]:
    """Return the values of up to `limit` targets of each run, by run id."""
    return {row[0]: row[1] for row in await conn.fetch(_FIRST_TARGETS, workspace_id, run_ids, limit)}
