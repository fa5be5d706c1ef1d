# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The elements, arguments, attempts and logs of a step, gathered from its jobs and their work items."""

from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from sqlalchemy import select

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, StepIdentity, record_audit
from runlane.core.errors import Conflict, NotFound
from runlane.core.read_models import described, get_values, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.db.tables import run_steps
from runlane.registry.inspection.queries import get_job, get_run_summary
from runlane.registry.inspection.step_states import BY_ATTENTION, JOB_ATTEMPTS, JOB_HOST, load_job_states
from runlane.registry.jobs.elements import element_sql, is_placeholder_sql, name_element
from runlane.registry.lifecycle.guards import COMPLETED, LIVE_JOB, is_rerun
from runlane.registry.lifecycle.states import JobStatus, StepStatus
from runlane.registry.lifecycle.status_text import DisplayStatus, describe_job, describe_progress
from runlane.registry.policies.pauses import covers_sql
from runlane.registry.runs.lookups import EXECUTED_IN, LockedStep, is_step, lock_run, lock_step
from runlane.work.admin import end_backoffs
from runlane.work.queries import WorkAttempt, get_item
from runlane.work.registry import load_kinds
from runlane_sdk._engine.arguments import ResultRef
from runlane_sdk._engine.step_graph import UNSUCCESSFUL, WORKFLOW_TOOLS, WORKFLOW_TOOLSET, WorkflowTool
from runlane_sdk._values.untyped import as_plain_json

MAX_JOBS: Final = 10
MAX_LOGS: Final = 100
_MAX_VALUES: Final = 20


@read_model
class StepJob:
    """What a step is doing for one element or host."""

    id: UUID
    subject: str | None = described("The element's value or the host. Null if the step runs once.")
    status: JobStatus
    display_status: DisplayStatus
    status_text: str


@read_model
class TaskCall:
    """The arguments and attempts of a step's task."""

    work_item_id: UUID
    arguments: dict[str, object] = described("A fan-out's results end after 20, with a note of the rest.")
    progress: str = described("The task's latest progress report, or an empty text.")
    attempts: list[WorkAttempt] = described("The latest 1,000, oldest first, with tracebacks and logs.")


@read_model
class StepJobDetail(StepJob):
    """One job of a step, with its outcome."""

    result: object
    error: str | None = described("The latest error with its traceback, unless the job has completed.")
    call: TaskCall | None = described("Null without `work_items:read`, or if no task was enqueued.")
    child_id: UUID | None = described("For a child step, the run that the job has started.")


@read_model
class StepDetail:
    """The jobs of a step that is no scan, and the details of one."""

    jobs: list[StepJob] = described("The first 10 matches. Those that need attention come first.")
    matched: int
    selected: StepJobDetail | None = described("The requested job, or else the first.")


@read_model
class StepLog:
    """What one attempt of a step's task logged, printed and raised."""

    step_id: str
    job_id: UUID
    subject: str | None = described("The element's value or the host. Null if the step runs once.")
    attempt: int
    log: str | None
    error: str | None


@read_model
class StepLogPage:
    """One page of a run's logs."""

    items: list[StepLog]
    next: str | None = described("Pass as `after` to get the next page. Null on the last page.")
    as_of: datetime
    is_over: bool = described("Whether the run, or the requested step, had ended before this was read.")


@dataclass(frozen=True, slots=True)
class LogFilter:
    step: str | None = None
    element: str | None = None
    job: UUID | None = None
    since: datetime | None = None
    after: str | None = None


_VALUE: Final = f"coalesce({JOB_HOST}, j.spec -> 'undone' ->> 'element', j.spec ->> 'element')"
_MATCHES: Final = f"($element::text IS NULL OR strpos(lower({_VALUE}), lower($element)) > 0)"
_IN_STEP: Final = "j.workspace_id = $workspace_id AND j.run_id = $run_id AND j.step_id = $step_id"

_JOBS: Final = f"""
SELECT j.id, count(*) OVER () AS matched FROM jobs j WHERE {_IN_STEP} AND {_MATCHES} AND NOT {is_rerun("j")}
ORDER BY ($element IS NOT NULL AND {_VALUE} = $element) DESC, {BY_ATTENTION} LIMIT {MAX_JOBS}
"""

# An undo does not get the results that its step keeps from a completed run, as in `task_functions`.
_RESULTS: Final = f"""
SELECT j.result, count(*) OVER () AS total FROM jobs j
WHERE {_IN_STEP} AND (j.status = {COMPLETED} OR $keeps_places AND NOT {is_placeholder_sql("j")})
  AND ($subject_id::uuid IS NULL OR j.subject_id = $subject_id)
  AND NOT {is_rerun("j")} AND NOT (j.copied_from IS NOT NULL AND EXISTS (
    SELECT FROM run_needs n JOIN run_steps u USING (run_id, step_id)
    WHERE (n.run_id, n.step_id, n.needs, u.condition) = ($reader_run, $reader_step, $step_id, 'undo')))
ORDER BY j.subject_id LIMIT {_MAX_VALUES}
"""

_LOGS: Final = f"""
SELECT j.step_id, j.id, {JOB_HOST} AS host, {element_sql("j")} AS element,
  j.spec -> 'position' AS position, a.attempt, a.log, a.error
FROM (
  SELECT j.* FROM run_steps s,
    {lookup_sql("jobs", "run_id = (SELECT coalesce(s.copied_from, s.run_id)) AND step_id = s.step_id")} j
  WHERE s.workspace_id = $workspace_id AND s.run_id = $run_id AND s.task IS NOT NULL
    AND ($step::text IS NULL OR s.step_id = $step) AND ($job::uuid IS NULL OR j.id = $job) AND {_MATCHES}
    AND j.work_item_id IS NOT NULL AND j.id >= $after_job AND (j.completed_at < $since) IS NOT TRUE
  ORDER BY j.id {AS_LOOKUP}) j, LATERAL ({JOB_ATTEMPTS} {AS_LOOKUP}) a
WHERE (j.id, a.attempt) > ($after_job, $after_attempt) AND (a.ended_at < $since) IS NOT TRUE
  AND (a.log IS NOT NULL OR a.error IS NOT NULL)
ORDER BY j.id, a.attempt LIMIT {MAX_LOGS + 1}
"""

_END_BACKOFFS: Final = f"""
UPDATE jobs SET due_at = least(due_at, clock_timestamp()) WHERE id = ANY (ARRAY(
  SELECT j.id FROM jobs j WHERE {_IN_STEP} AND j.{LIVE_JOB} AND j.work_item_id IS NOT NULL
  ORDER BY j.id FOR NO KEY UPDATE))
RETURNING work_item_id
"""

_PAUSED_RUNS: Final = f"""
SELECT p.run_id FROM pauses p WHERE {covers_sql("p", "$workspace_id", "$run_id", "$toolset::text")}
"""


@dataclass(frozen=True, slots=True)
class _StepRow:
    executed_in: UUID
    tool_id: str
    closed_at: datetime | None


async def _get_step(conn: Connection, ref: StepIdentity) -> _StepRow:
    statement = select(*query.columns(run_steps, _StepRow, executed_in=EXECUTED_IN)).where(
        run_steps.c.workspace_id == ref.workspace_id, is_step(ref.run_id, ref.step_id)
    )
    step = await query.fetch_optional(conn, statement, _StepRow)
    return require_found(step, "step", ref.step_id, "See `runlane run show`.")


async def get_step_detail(
    conn: Connection, ref: StepIdentity, element: str | None, job_id: UUID | None, *, with_call: bool
) -> StepDetail:
    """Return the jobs of a step whose element or host contains `element`, and the details of one.

    A scan step, which can have too many jobs to rank, lists none.

    Raises:
        NotFound: `run.not_found`, `step.not_found`; `job.not_found` if `job_id` is not of this step.
    """
    await get_run_summary(conn, ref.workspace_id, ref.run_id)
    step = await _get_step(conn, ref)
    if step.tool_id not in WORKFLOW_TOOLS:
        return StepDetail([], 0, None)
    source = StepIdentity(ref.workspace_id, step.executed_in, ref.step_id)
    rows = await query.fetch_records(conn, _JOBS, **get_values(source), element=element)
    jobs = await describe_jobs(conn, ref.workspace_id, [row["id"] for row in rows])
    job_id = job_id or next((job.id for job in jobs), None)
    selected = await _get_job_detail(conn, source, job_id, with_call=with_call) if job_id else None
    return StepDetail(jobs, rows[0]["matched"] if rows else 0, selected)


async def describe_jobs(conn: Connection, workspace_id: UUID, job_ids: list[UUID]) -> list[StepJob]:
    """Return the sentences of these jobs, in the same order."""
    states = await load_job_states(conn, workspace_id, job_ids)
    described_jobs = []
    for job in filter(None, map(states.get, job_ids)):
        line = describe_job(job)
        described_jobs.append(StepJob(job.id, job.subject, job.status, line.status, line.text))
    return described_jobs


async def _get_job_detail(
    conn: Connection, ref: StepIdentity, job_id: UUID, *, with_call: bool
) -> StepJobDetail:
    job = await get_job(conn, ref.workspace_id, job_id)
    found = await describe_jobs(conn, ref.workspace_id, [job_id])
    if not found or (job.run_id, job.step_id) != (ref.run_id, ref.step_id):
        raise NotFound(f"Step '{ref.step_id}' has no job '{job_id}'. Leave it out.", code="job.not_found")
    errors = [error.message for error in job.errors]
    call = None
    if with_call and job.work_item_id:
        with suppress(NotFound):  # The item is past its retention period.
            item = await get_item(conn, ref.workspace_id, job.work_item_id)
            arguments = await _load_arguments(conn, ref, item.kind, item.payload, item.provenance)
            call = TaskCall(item.id, arguments, describe_progress(item.progress), item.attempt_history)
            if item.last_error:
                errors.insert(0, item.last_error)
    error = errors[-1] if errors and job.status is not JobStatus.COMPLETED else None
    return StepJobDetail(
        **get_values(found[0]),
        result=_without_tags(job.result),
        error=error,
        call=call,
        child_id=job.child_id,
    )


async def _load_arguments(
    conn: Connection, ref: StepIdentity, task: str, payload: Any, provenance: Any
) -> dict[str, object]:
    """Return an item's payload, with the results of other steps that its handler's process adds to it."""
    arguments = {
        name: _without_tags(value) for name, value in payload.items() if not name.startswith("__runlane")
    }
    for name, stored in provenance.get("results", {}).items():
        result = ResultRef(**stored)
        source = await _get_step(conn, StepIdentity(ref.workspace_id, ref.run_id, result.step_id))
        rows = await query.fetch_records(
            conn,
            _RESULTS,
            workspace_id=ref.workspace_id,
            run_id=source.executed_in,
            step_id=result.step_id,
            subject_id=result.subject_id,
            keeps_places=result.is_fan_out and await _keeps_places(conn, ref.workspace_id, task, name),
            reader_run=ref.run_id,
            reader_step=ref.step_id,
        )
        values = [_without_tags(row["result"]) for row in rows]
        if rows and (unlisted := rows[0]["total"] - len(rows)):
            values.append(f"… and {unlisted:,} more results of step {result.step_id}")
        arguments[name] = values if result.is_fan_out else next(iter(values), None)
    return arguments


async def _keeps_places(conn: Connection, workspace_id: UUID, task: str, parameter: str) -> bool:
    """Return whether a parameter is a `list[T | None]`, which gets None for each job without a result."""
    kind = (await load_kinds(conn, workspace_id, {task})).get(task)
    schema = kind.payload_schema.get("properties", {}).get(parameter, {}) if kind else {}
    elements = [each.get("items", {}) for each in schema.get("anyOf", [schema])]
    return any({"type": "null"} in each.get("anyOf", [each]) for each in elements)


def _without_tags(value: object) -> object:
    with suppress(ValueError):
        return as_plain_json(value)
    return value


async def list_logs(conn: Connection, workspace_id: UUID, run_id: UUID, filters: LogFilter) -> StepLogPage:
    """Return up to `MAX_LOGS` attempts of a run's tasks that have a log or an error, by job and attempt.

    Raises:
        NotFound: `run.not_found`, `step.not_found`.
    """
    as_of = await conn.fetchval("SELECT statement_timestamp()")
    closed_at = (await get_run_summary(conn, workspace_id, run_id)).closed_at
    if filters.step:
        closed_at = (await _get_step(conn, StepIdentity(workspace_id, run_id, filters.step))).closed_at
    values = get_values(filters)
    job, _, attempt = (values.pop("after") or f"{UUID(int=0)}.0").partition(".")
    values |= {"after_job": UUID(job), "after_attempt": int(attempt)}
    rows = await query.fetch_records(conn, _LOGS, workspace_id=workspace_id, run_id=run_id, **values)
    logs = [
        StepLog(
            step_id=row["step_id"],
            job_id=row["id"],
            subject=row["host"] or name_element(row["element"], row["position"]),
            attempt=row["attempt"],
            log=row["log"],
            error=row["error"],
        )
        for row in rows[:MAX_LOGS]
    ]
    cursor = f"{logs[-1].job_id.hex}.{logs[-1].attempt}" if rows[MAX_LOGS:] else None
    return StepLogPage(logs, cursor, as_of, is_over=closed_at is not None)


async def retry_now(conn: Connection, ref: StepIdentity, audit: AuditContext) -> int:
    """End the back-off of a step's tasks, and return their number. Their limits and pauses still apply.

    Raises:
        NotFound: `run.not_found`, `step.not_found`.
        Conflict: `step.not_retrying` if no task of the step waits for its next attempt.
    """
    step = await lock_step(conn, await lock_run(conn, ref.workspace_id, ref.run_id), ref.step_id)
    item_ids = await query.fetch_values(conn, _END_BACKOFFS, **get_values(ref))
    if not (count := await end_backoffs(conn, ref.workspace_id, item_ids)):
        detail = f"Step '{ref.step_id}' is not waiting for another attempt. {_suggest(ref.run_id, step)}"
        raise Conflict(detail, code="step.not_retrying")
    entry = AuditEntry(
        AuditAction.STEP_RETRY, ref.workspace_id, ref.subject, run_id=ref.run_id, step_id=ref.step_id
    )
    await record_audit(conn, audit, entry)
    return count


def _suggest(run_id: UUID, step: LockedStep) -> str:
    """Name the command that helps with a step that is not in back-off."""
    if step.status in UNSUCCESSFUL:
        return f"To repeat it, use `runlane run rerun {run_id} --failed`."
    if (step.tool_id, step.status) == (WorkflowTool.APPROVAL, StepStatus.RUNNING):
        return f"To approve it, use `runlane run step approve {run_id} {step.step_id}`."
    if (step.tool_id, step.status) == (WorkflowTool.RECEIVE, StepStatus.RUNNING):
        return f"To send the signal, use `runlane run step send {run_id} {step.step_id} VALUE`."
    return f"See `runlane run step show {run_id} {step.step_id}`."


async def explain_pause(conn: Connection, workspace_id: UUID, run_id: UUID) -> str | None:
    """Say how to end the pause that holds a run's tasks. Return None if there is none."""
    paused = await query.fetch_values(
        conn, _PAUSED_RUNS, workspace_id=workspace_id, run_id=run_id, toolset=WORKFLOW_TOOLSET
    )
    if not paused:
        return None
    remedy = f"Use `runlane run resume {run_id}`." if run_id in paused else "See `runlane policy pause list`."
    return f"The run is paused, so the next attempt starts only once it is resumed. {remedy}"
