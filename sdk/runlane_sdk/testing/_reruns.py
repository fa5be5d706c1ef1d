"""Applies the decisions of `runlane_sdk._engine.reruns` to a test's runs."""

from dataclasses import replace
from uuid import UUID

from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.reruns import (
    EndedRun,
    Execution,
    InheritedStep,
    NewerRun,
    RerunRequest,
    check_settlement,
    decide_rerun,
    require_rerunnable,
    require_settleable,
    select_element,
)
from runlane_sdk._engine.step_graph import LooseEnds, StepStatus, find_loose_ends
from runlane_sdk.testing._runs import NO_LOOSE_ENDS, InlineRun, InlineStep, Outcome, RunLinks
from runlane_sdk.testing._states import list_unknown_jobs, load_steps
from runlane_sdk.testing._store import RunStore
from runlane_sdk.testing._waits import receive_value


def rerun_run(store: RunStore, run: InlineRun, request: RerunRequest, links: RunLinks) -> InlineRun:
    """Start the rerun of an ended run, with the `links` of that run or those that a new parent gives it."""
    if request.from_step is not None:
        run.get_step(request.from_step)
    require_rerunnable(run.id, run.successor.id if run.successor else None, has_ended=not run.is_open)
    ended = _load_ended_run(store, run)
    decision = decide_rerun(ended, request)
    key, newer = _find_key(store, run)
    links = replace(links, burst_length=1)
    if decision.leaves_chain:
        links = replace(links, chain=None, previous_id=None)
    if decision.plan.only_undoes:
        links = replace(links, expires_at=None)
        key = None if newer else key
    elif newer:
        store.require_free_key(key)
        newer.check_rerun(run.id, is_confirmed=request.is_confirmed)
    validation = run.validation
    if not (decision.keeps_validation or validation.by == "caller"):
        validation = InputValidation(snapshot=validation.snapshot)
    rerun = store.add_run(run.program, key, links, validation)
    rerun.earlier_runs = [*run.earlier_runs, run]
    rerun.loose_ends = LooseEnds(list(decision.owed_undos), [], [])
    for inherited in decision.steps:
        _inherit(rerun, run.steps[inherited.step_id], inherited)
    if run.status != "completed" or request.failed or any(step.runs_code for step in ended.steps):
        run.successor = rerun
        run.loose_ends = NO_LOOSE_ENDS
    return rerun


def _load_ended_run(store: RunStore, run: InlineRun) -> EndedRun:
    return EndedRun(
        run.id,
        load_steps(run),
        {
            step.id: Execution(step.copied_from or run.id, step.key_seed, step.resumes)
            for step in run.steps.values()
        },
        parent_id=run.links.parent.id if run.links.parent else None,
        latest_id=run.last.id if run.next else None,
        unsettled_child_id=_find_unsettled_child(store, [*run.earlier_runs, run]),
    )


def _find_unsettled_child(store: RunStore, parents: list[InlineRun]) -> UUID | None:
    children = [run for run in store.runs.values() if run.links.parent in parents]
    for child in children:
        if child.is_open or set(child.loose_ends.owed_undos) - set(child.loose_ends.held_undos):
            return child.id
    return _find_unsettled_child(store, children) if children else None


def _find_key(store: RunStore, run: InlineRun) -> tuple[str | None, NewerRun | None]:
    """Return a run's key, which a rerun of undos may have gone without, and a newer run with that key."""
    own = next((each for each in (run, *reversed(run.earlier_runs)) if each.key), None)
    if not (own and own.key):
        return None, None
    latest = store.find_by_key(run.name, own.key)
    if not latest or own in (*latest.earlier_runs, latest):
        return own.key, None
    is_reused = any(each.program.definition.reuse for each in (own, latest))
    return own.key, NewerRun(own.key, latest.id, latest.status, is_reused)


def _inherit(rerun: InlineRun, last: InlineStep, inherited: InheritedStep) -> None:
    step = rerun.steps[last.id]
    step.copied_from = inherited.copied_from
    step.resumes = inherited.resumes
    step.key_seed = inherited.key_seed or rerun.id
    step.is_settled = inherited.keeps_settlement and last.is_settled
    step.is_partial = inherited.is_partial
    step.is_pivot = inherited.is_pivot
    step.is_forced = inherited.is_forced
    if inherited.keeps_value and last.received:
        receive_value(rerun, step, last.received)
    if inherited.status is not StepStatus.WAITING:
        step.jobs = last.jobs
        rerun.close_step(step, inherited.status, rerun.created_at)


def settle_step(
    run: InlineRun, step: InlineStep, *, took_effect: bool | None, result: object, job_id: UUID | None
) -> None:
    """Settle an owed undo or, with `took_effect`, record the unknown outcome of a pivot's job."""
    require_settleable(
        run.id, step.id, run.successor.id if run.successor else None, has_ended=not run.is_open
    )
    check_settlement(step.id, run.loose_ends, has_outcome=took_effect is not None)
    if took_effect is not None:
        unknown = list_unknown_jobs(run, step.id)
        job_ids = select_element(step.id, [[job.id for job in jobs] for jobs in unknown], job_id)
        jobs = next(jobs for jobs in unknown if jobs[0].id == job_ids[0])
        if took_effect:
            jobs[0].end(Outcome(value=result))
            # The job can belong to an earlier run, which the step's latest execution has not resumed.
            origin_id = next(run_id for run_id, each in run.list_executions(step.id) if jobs[0] in each.jobs)
            if origin_id != (step.copied_from or run.id):
                step.resumes = [*(step.resumes or ()), origin_id]
        else:
            for job in jobs:
                job.possible_effects = 0
    step.is_settled = True
    run.loose_ends = find_loose_ends(load_steps(run))
