"""Checks of the runs of `step_runs` against the rows that their tasks committed."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from runlane.core.names import TASKS_KIND
from runlane.db.connection import Pool
from tests.chaos.step_runs import Scenario
from tests.chaos.step_tasks import HOSTS

_FAN_OUTS: Final = ("each", "items")
_RESUMED: Final = ("first", *_FAN_OUTS)
"""The steps that can fail or be cancelled although a job has completed, which a rerun must then keep."""
_BOOKINGS: Final = ["flight", "hotel"]
_UNDOS: Final = {f"undo_{each}": each for each in _BOOKINGS}
_SAGA: Final = [*_BOOKINGS, *_UNDOS]
_TASKS_ABOVE: Final[dict[str, tuple[str, ...]]] = {
    **dict.fromkeys(_SAGA, ()),
    "first": (),
    "each": ("first",),
    "items": ("first",),
    "last": ("first", *_FAN_OUTS),
    "alert": ("first", *_FAN_OUTS, "last"),
    "unlock": ("first", *_FAN_OUTS, "last"),
}

_RUNS: Final = """
SELECT h.id, h.rerun_of, h.status, jsonb_object_agg(s.step_id, s.status) AS steps
FROM job_histories h JOIN run_steps s ON s.run_id = h.id
WHERE h.kind = $1 AND NOT h.input ?| '{order,family}' AND s.copied_from IS NULL GROUP BY h.id
"""
_JOBS: Final = """
SELECT step_id, coalesce(spec ->> 'host', spec ->> 'element'), status, result FROM jobs
WHERE run_id = $1 AND tool_id = 'task' AND step_id <> 'list'
"""
_COMMITS: Final = "SELECT step_id, host, token, seen FROM chaos.commits WHERE run_id = $1 ORDER BY at"


@dataclass(frozen=True, slots=True)
class TaskJob:
    step_id: str
    host: str | None
    status: str
    result: str | None


@dataclass(frozen=True, slots=True)
class Commit:
    """A row that a task wrote in the transaction that completed its work item."""

    step_id: str
    host: str | None
    token: str
    seen: Mapping[str, Sequence[str]]
    """The sorted results of the completed jobs of each upstream task step that has any."""


@dataclass(frozen=True, slots=True)
class StepRun:
    rerun_of: UUID | None
    status: str
    steps: Mapping[str, str]
    """Without those that a rerun has copied."""
    jobs: Sequence[TaskJob]
    commits: Sequence[Commit]


async def read_step_runs(pool: Pool) -> dict[UUID, StepRun]:
    return {
        run_id: StepRun(
            rerun_of,
            status,
            steps,
            [TaskJob(*row) for row in await pool.fetch(_JOBS, run_id)],
            [Commit(*row) for row in await pool.fetch(_COMMITS, str(run_id))],
        )
        for run_id, rerun_of, status, steps in await pool.fetch(_RUNS, TASKS_KIND)
    }


def check_step_runs(runs: Mapping[UUID, StepRun], scenarios: Mapping[UUID, Scenario]) -> list[str]:
    """Return every difference between the closed runs, their scenarios and their tasks' commits."""
    problems = [f"run {run_id} is lost or was never asked for" for run_id in runs.keys() ^ scenarios.keys()]
    for run_id in runs.keys() & scenarios.keys():
        run, scenario = runs[run_id], scenarios[run_id]
        found = [
            *_check_ending(run, scenario),
            *_check_saga(run),
            *_check_results(run, runs[run.rerun_of].jobs if run.rerun_of else ()),
            *_check_seen(run, runs),
        ]
        problems += [f"run {run_id} ({scenario.name}): {problem}" for problem in found]
    return problems


def _check_ending(run: StepRun, scenario: Scenario) -> Iterator[str]:
    failed = [step_id for step_id, status in run.steps.items() if status == "failed"]
    if (run.status, failed) != (scenario.status, [scenario.failed_step] if scenario.failed_step else []):
        yield f"ended as {run.status}, with the steps {run.steps}"
    is_refused = failed == ["gate"]  # Then `last` has never started, so its failure handler is skipped.
    due = {"unlock": True, "alert": bool(failed) and not is_refused, "last": run.status == "completed"}
    for step_id, is_due in due.items():
        status, times = run.steps.get(step_id), sum(commit.step_id == step_id for commit in run.commits)
        if (times, status == "completed") != (int(is_due), is_due):
            yield f"{step_id} must complete {is_due:d} times, but is {status} with {times} commits"


def _check_saga(run: StepRun) -> Iterator[str]:
    """A completed run has made both bookings itself. Any other has undone its own, in reverse order."""
    effects = [commit.step_id for commit in run.commits if commit.step_id in _SAGA]
    booked = [each for each in _BOOKINGS if each in effects]
    undone = [f"undo_{each}" for each in reversed(booked)]
    if effects != (expected := _BOOKINGS if run.status == "completed" else booked + undone):
        yield f"the saga has committed {effects} instead of {expected}"


def _check_results(run: StepRun, earlier: Sequence[TaskJob]) -> Iterator[str]:
    completed = [step_id for step_id in _TASKS_ABOVE if run.steps.get(step_id) == "completed"]
    committed = {commit.step_id for commit in run.commits}
    for step_id in completed:
        jobs = sorted((job.host or "", job.status) for job in run.jobs if job.step_id == step_id)
        has_nothing_to_undo = step_id in _UNDOS and _UNDOS[step_id] not in committed
        status = "skipped" if has_nothing_to_undo else "completed"
        if jobs != [(host, status) for host in (HOSTS if step_id in _FAN_OUTS else [""])]:
            yield f"{step_id} completed with the jobs {jobs}"
    finished = {(j.step_id, j.host): j for j in earlier if j.step_id in _RESUMED and j.status == "completed"}
    for job in run.jobs:
        tokens = [each.token for each in run.commits if (each.step_id, each.host) == (job.step_id, job.host)]
        if kept := finished.get((job.step_id, job.host)):
            if tokens or job != kept:
                yield f"{job} has committed {tokens}, although the rerun must keep {kept}"
            continue
        # A cancellation can come between an item's completion and its job's.
        if job.status == "cancelled" and len(tokens) == 1:
            continue
        if tokens != ([job.result] if job.status == "completed" else []):
            yield f"{job} has committed {tokens}"


def _check_seen(run: StepRun, runs: Mapping[UUID, StepRun]) -> Iterator[str]:
    for commit in run.commits:
        results = {step_id: _find_results(run, step_id, runs) for step_id in _TASKS_ABOVE[commit.step_id]}
        if commit.seen != (expected := {step_id: tokens for step_id, tokens in results.items() if tokens}):
            yield f"{commit} should have seen {expected}"


def _find_results(run: StepRun, step_id: str, runs: Mapping[UUID, StepRun]) -> list[str]:
    if step_id not in run.steps and run.rerun_of:
        return _find_results(runs[run.rerun_of], step_id, runs)
    return sorted(str(job.result) for job in run.jobs if (job.step_id, job.status) == (step_id, "completed"))
