"""SQL guards generated from the state machines: no statement spells out a list of states of its own."""

from typing import Any, Final

from sqlalchemy import FromClause

from runlane.core.state_machine import StateMachine
from runlane.db.query import Condition
from runlane.db.status_guards import source_statuses_sql, status_in
from runlane.registry.lifecycle.states import JOBS, RUNS, STEPS, JobStatus, JobVerb, RunVerb, StepVerb

_MACHINES: Final[dict[type, StateMachine[Any, Any]]] = {JobVerb: JOBS, StepVerb: STEPS, RunVerb: RUNS}


def status_allows(table: FromClause, verb: JobVerb | StepVerb | RunVerb) -> Condition:
    """Build the Core condition that a job, step or run is in a status that allows `verb`."""
    return status_in(table, *_MACHINES[type(verb)].source_statuses(verb))


def job_may(verb: JobVerb, alias: str = "jobs") -> str:
    """`jobs.status IN (...)`: the states from which a job may take `verb`."""
    return f"{alias}.status IN ({source_statuses_sql(JOBS, verb)})"


def step_may(verb: StepVerb, alias: str = "run_steps") -> str:
    """`run_steps.status IN (...)`: the states from which a step may take `verb`."""
    return f"{alias}.status IN ({source_statuses_sql(STEPS, verb)})"


def run_may(verb: RunVerb, alias: str = "job_histories") -> str:
    """`job_histories.status IN (...)`: the states from which a run may take `verb`."""
    return f"{alias}.status IN ({source_statuses_sql(RUNS, verb)})"


def is_rerun(alias: str) -> str:
    """Whether a later generation of the job stands for it in its step: then its own end does not count."""
    return f"""EXISTS (
  SELECT FROM jobs later
  WHERE later.run_id = {alias}.run_id AND later.step_id = {alias}.step_id
    AND later.subject_id = {alias}.subject_id AND later.ordinal = {alias}.ordinal
    AND later.generation > {alias}.generation)"""


PENDING: Final = f"'{JobStatus.PENDING}'"
IN_PROGRESS: Final = f"'{JobStatus.IN_PROGRESS}'"
COMPLETED: Final = f"'{JobStatus.COMPLETED}'"
FAILED: Final = f"'{JobStatus.FAILED}'"
"""States of a job as SQL literals, for statements that name one state and ask for no verb."""

LIVE_JOB: Final = "completed_at IS NULL"
"""Pending or in progress, spelt as in the partial indexes of live rows; the constraint makes it the same.

Statements that look for live rows say it, so that the planner finds those indexes. Statements that go by id
say only their guard: see the migration of `jobs`.
"""
