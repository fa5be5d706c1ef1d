"""SQL conditions generated from the state machines, so that no statement lists statuses by hand."""

from typing import Any, Final

from sqlalchemy import FromClause

from runlane.core.state_machine import StateMachine, source_statuses_sql
from runlane.db.lookups import AS_LOOKUP
from runlane.db.query import Condition
from runlane.db.status_guards import status_in
from runlane.registry.lifecycle.states import (
    JOBS,
    RUNS,
    STEPS,
    JobStatus,
    JobVerb,
    RunVerb,
    StepStatus,
    StepVerb,
)

_MACHINES: Final[dict[type, StateMachine[Any, Any]]] = {JobVerb: JOBS, StepVerb: STEPS, RunVerb: RUNS}


def status_allows(table: FromClause, verb: JobVerb | StepVerb | RunVerb) -> Condition:
    """Build a SQLAlchemy condition for whether a job's, step's or run's status allows the action `verb`."""
    return status_in(table, *_MACHINES[type(verb)].source_statuses(verb))


def job_allows_sql(verb: JobVerb, alias: str = "jobs") -> str:
    """Return a SQL condition for whether a job's status allows the action `verb`, such as cancel."""
    return f"{alias}.status IN ({source_statuses_sql(JOBS, verb)})"


def step_allows_sql(verb: StepVerb) -> str:
    """Return a SQL condition for whether a step's status allows the action `verb`, such as cancel."""
    return f"run_steps.status IN ({source_statuses_sql(STEPS, verb)})"


def successor_job_sql(alias: str) -> str:
    """Return a SQL expression for the ID of the latest job that retries this one, in its run or a new one."""
    return f"""(
  SELECT later.id FROM unnest(
      ARRAY(SELECT id FROM job_histories WHERE rerun_of = {alias}.run_id) || {alias}.run_id) AS runs (id),
    LATERAL (SELECT id FROM jobs copy WHERE copy.run_id = runs.id AND copy.step_id = {alias}.step_id
               AND copy.subject_id = {alias}.subject_id AND copy.retry_of = {alias}.id {AS_LOOKUP}) later
  ORDER BY later.id DESC LIMIT 1)"""  # noqa: S608


def is_rerun(alias: str) -> str:
    """Return a SQL condition that is true if the job aliased `alias` has been replaced by a rerun.

    It must stay one index lookup. As a join, it reads the whole step for each job of a run that the
    table's statistics do not know yet.
    """
    return f"""EXISTS (
  SELECT FROM jobs later
  WHERE later.run_id = {alias}.run_id AND later.step_id = {alias}.step_id
    AND later.subject_id = {alias}.subject_id AND later.ordinal = {alias}.ordinal
    AND later.generation > {alias}.generation {AS_LOOKUP})"""


PENDING: Final = f"'{JobStatus.PENDING}'"
IN_PROGRESS: Final = f"'{JobStatus.IN_PROGRESS}'"
COMPLETED: Final = f"'{JobStatus.COMPLETED}'"
FAILED: Final = f"'{JobStatus.FAILED}'"
"""Job statuses as SQL literals."""

LIVE_JOB: Final = "completed_at IS NULL"
"""SQL for a pending or running job. It is the predicate of the partial indexes on such jobs.

Statements that search for such jobs include it so that the planner uses those indexes. Lookups by id omit it
and use only their status guard, which keeps them on the primary key.
"""


def is_outcome_unknown_sql(job: str) -> str:
    """Build a SQL condition for whether the latest job of a subject may have had an effect without a result.

    `job` is an alias of `jobs`. The jobs that it replaced count too.
    """
    return f"""({job}.status <> {COMPLETED} AND EXISTS (
  SELECT FROM jobs tried
  WHERE (tried.run_id, tried.step_id, tried.subject_id) = ({job}.run_id, {job}.step_id, {job}.subject_id)
    AND tried.is_outcome_unknown {AS_LOOKUP}))"""


def unknown_pivot_jobs_sql(step: str) -> str:
    """Build the query for the `id` and `identity` of a pivot's jobs whose outcomes are still unknown.

    `step` is an alias of `run_steps`. A job counts until a later one for its element has completed.
    """
    runs = f"(SELECT earlier_runs FROM job_histories WHERE id = {step}.run_id) || {step}.run_id"  # noqa: S608
    return f"""
SELECT id, identity FROM (
  SELECT *, bool_or(status = {COMPLETED}) OVER (PARTITION BY identity ORDER BY id DESC) AS is_resolved FROM (
    SELECT id, status, is_outcome_unknown,
      CASE subject_id WHEN run_id THEN '' ELSE coalesce(spec ->> 'identity', subject_id::text) END AS identity
    FROM jobs WHERE run_id = ANY ({runs}) AND step_id = {step}.step_id) tried) tried
WHERE is_outcome_unknown AND NOT is_resolved"""  # noqa: S608


def lacks_jobs_sql(run_id: str, step_id: str) -> str:
    """Build a SQL condition for whether retention has taken the jobs of a task, wait, receive or approval.

    The arguments are SQL expressions.
    """
    return f"""NOT EXISTS (
  SELECT FROM run_steps kept JOIN job_histories run ON run.id = kept.run_id
  WHERE (kept.run_id, kept.step_id) = ({run_id}, {step_id}) AND run.jobs_pruned_at IS NULL
  {AS_LOOKUP})"""


def takes_reruns_sql(step: str) -> str:
    """Build a SQL condition for whether a rerun job may join `step`, an alias of `run_steps`.

    Once a dependent step has started, it may be done with the job's host and would miss the new result.
    """
    return f"""({step}.status = '{StepStatus.RUNNING}' AND NOT {step}.is_cancelling AND NOT EXISTS (
  SELECT FROM run_needs n JOIN run_steps later USING (run_id, step_id)
  WHERE (n.run_id, n.needs) = ({step}.run_id, {step}.step_id) AND later.opened_at IS NOT NULL))"""


def is_optional_sql(row: str) -> str:
    """Build a SQL condition for whether the step of `row`, an alias of `jobs` or `run_steps`, is optional."""
    return f"""(SELECT run.definition -> 'jobs' -> {row}.step_id ->> 'optional' IS NOT NULL
  FROM job_histories run WHERE run.workspace_id = {row}.workspace_id AND run.id = {row}.run_id)"""  # noqa: S608
