"""SQL guards generated from the state machines: no statement spells out a list of states of its own."""

from enum import StrEnum
from typing import Any, Final, TypeVar

from sqlalchemy import FromClause

from runlane.db.query import Condition, inline
from runlane.jobs import JOBS, RUNS, STEPS, JobStatus, JobVerb, RunVerb, StepVerb
from runlane.machines import Machine
from runlane.work.states import WORK_ITEMS, WorkVerb

StatusT = TypeVar("StatusT", bound=StrEnum)
VerbT = TypeVar("VerbT", bound=StrEnum)

_MACHINES: Final[dict[type, Machine[Any, Any]]] = {JobVerb: JOBS, StepVerb: STEPS, RunVerb: RUNS}


def _sources(machine: Machine[StatusT, VerbT], verb: VerbT) -> str:
    return ", ".join(f"'{status}'" for status in machine.sources_of(verb))


def status_in(table: FromClause, *statuses: StrEnum) -> Condition:
    """Build `table.status IN (...)` with inline literals, so that partial indexes apply to generic plans."""
    return table.c.status.in_([inline(status) for status in statuses])


def status_allows(table: FromClause, verb: JobVerb | StepVerb | RunVerb) -> Condition:
    """Build the Core condition that a job, step or run is in a status that allows `verb`."""
    return status_in(table, *_MACHINES[type(verb)].sources_of(verb))


def job_may(verb: JobVerb, alias: str = "jobs") -> str:
    """`jobs.status IN (...)`: the states from which a job may take `verb`."""
    return f"{alias}.status IN ({_sources(JOBS, verb)})"


def step_may(verb: StepVerb, alias: str = "run_steps") -> str:
    """`run_steps.status IN (...)`: the states from which a step may take `verb`."""
    return f"{alias}.status IN ({_sources(STEPS, verb)})"


def run_may(verb: RunVerb, alias: str = "job_histories") -> str:
    """`job_histories.status IN (...)`: the states from which a run may take `verb`."""
    return f"{alias}.status IN ({_sources(RUNS, verb)})"


def work_may(verb: WorkVerb, alias: str = "work_items") -> str:
    """`work_items.status IN (...)`: the states from which a work item may take `verb`."""
    return f"{alias}.status IN ({_sources(WORK_ITEMS, verb)})"


def found_work_may(verb: WorkVerb) -> str:
    """The same of an item `w` that is found by its id, spelt so that no index of states can serve it.

    By the statistics of an idle queue, such an index is the shortest way to an item, through all its backlog.
    """
    return f"coalesce({work_may(verb, 'w')}, false)"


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

RUNNABLE_WORK: Final = "w.ended_at IS NULL AND w.lease_expires_at IS NULL AND w.open_deps = 0"
RUNNING_WORK: Final = "w.lease_expires_at IS NOT NULL"
"""Likewise of work items `w`, as in the indexes work_items_runnable and work_items_leases."""
