"""Applies the decisions of `runlane_sdk._engine.reruns` to a test's runs."""

from dataclasses import replace
from inspect import formatannotation
from uuid import UUID

from runlane_sdk._engine.child_signals import get_own_step
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.refusals import build_invalid
from runlane_sdk._engine.reruns import (
    EndedRun,
    Execution,
    InheritedStep,
    NewerRun,
    RerunRequest,
    check_settlement,
    decide_rerun,
    refuse_result,
    require_rerunnable,
    require_settleable,
    select_element,
)
from runlane_sdk._engine.step_graph import LooseEnds, StepStatus, find_loose_ends
from runlane_sdk._values.annotations import build_schema
from runlane_sdk._values.json_schemas import list_schema_errors
from runlane_sdk._values.round_trip import store as as_stored
from runlane_sdk._values.untyped import wrap
from runlane_sdk.tasks import Task
from runlane_sdk.testing._runs import NO_LOOSE_ENDS, InlineRun, InlineStep, Job, Outcome, RunLinks
from runlane_sdk.testing._states import list_unknown_jobs, load_child_outcome, load_step, load_steps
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
    if not decision.plan.only_undoes:
        _check_descendants(store, run, request)
    validation = run.validation
    if not (decision.keeps_validation or validation.by == "caller"):
        validation = InputValidation(snapshot=validation.snapshot)
    rerun = store.add_run(run.program, key, links, validation)
    rerun.own_queue, run.own_queue = run.own_queue, rerun.own_queue
    rerun.earlier_runs = [*run.earlier_runs, run]
    rerun.loose_ends = LooseEnds(list(decision.owed_undos), [], [])
    for inherited in decision.steps:
        _inherit(rerun, run.steps[inherited.step_id], inherited)
    if decision.plan.only_undoes:
        rerun.is_given_up = run.is_given_up
    elif links.chain:  # Giving the loop up may have put the values back that the rerun goes on with.
        links.chain.remove([step.message for step in rerun.steps.values() if step.message])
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
        unread_steps=run.links.chain.count_unread() if run.links.chain and not run.next else (),
    )


def _list_descendants(store: RunStore, run: InlineRun) -> list[InlineRun]:
    found: list[InlineRun] = []
    level = [*run.earlier_runs, run]
    while level := [each for each in store.runs.values() if each.links.parent in level]:
        found += level
    return found


def find_unsettled_child(store: RunStore, run: InlineRun) -> UUID | None:
    """Return a descendant that owes an undo, or has a pivot with an unknown outcome."""
    return next((each.id for each in _list_descendants(store, run) if each.loose_ends != NO_LOOSE_ENDS), None)


def _check_descendants(store: RunStore, run: InlineRun, request: RerunRequest) -> None:
    """Ask for a confirmation if a child that the rerun would resume has a newer run with its key."""
    for child in _list_descendants(store, run):
        newer = _find_key(store, child)[1] if child.status != "completed" and child is child.last else None
        if newer and not newer.is_reused:
            newer.check_rerun(child.id, is_confirmed=request.is_confirmed)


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
    if inherited.resumes or inherited.copied_from:
        step.unread = list(last.unread)
    if inherited.keeps_value and last.received:
        step.message = last.message
        receive_value(rerun, step, last.received)
    if inherited.status is not StepStatus.WAITING:
        step.jobs = last.jobs
        rerun.close_step(step, inherited.status, rerun.created_at)


def settle_step(
    store: RunStore,
    run: InlineRun,
    step: InlineStep,
    *,
    took_effect: bool | None,
    result: object,
    job_id: UUID | None,
) -> None:
    """Settle an owed undo or unread values or, with `took_effect`, record the outcome of a pivot's job."""
    require_settleable(
        run.id, step.id, run.successor.id if run.successor else None, has_ended=not run.is_open
    )
    chain = None if run.next or took_effect is not None else run.queue
    if chain and chain.remove([each for each in chain.unread if get_own_step(each.step_id) == step.id]):
        return
    recorded = _find_recorded_job(run, step, job_id) if took_effect else None
    if not recorded:
        child_id = find_unsettled_child(store, run)
        check_settlement(
            load_step(run, step), run.loose_ends, has_outcome=took_effect is not None, child_id=child_id
        )
    if took_effect:
        _check_result(run, step, result)
        (recorded or _take_unknown_job(run, step, job_id)).end(Outcome(value=as_stored(wrap(result))))
    elif took_effect is not None:
        for job in _select_unknown_jobs(run, step, job_id):
            job.possible_effects = 0
    step.is_settled = True
    run.loose_ends = find_loose_ends(load_steps(run))
    if took_effect is False:
        _update_ancestors(run)


def _select_unknown_jobs(run: InlineRun, step: InlineStep, job_id: UUID | None) -> list[Job]:
    unknown = list_unknown_jobs(run, step.id)
    job_ids = select_element(step.id, [[job.id for job in jobs] for jobs in unknown], job_id)
    return next(jobs for jobs in unknown if jobs[0].id == job_ids[0])


def _take_unknown_job(run: InlineRun, step: InlineStep, job_id: UUID | None) -> Job:
    job = _select_unknown_jobs(run, step, job_id)[0]
    job.recorded_in = run.id
    # The job can belong to an earlier run, which the step's latest execution has not resumed.
    origin_id = next(run_id for run_id, each in run.list_executions(step.id) if job in each.jobs)
    if origin_id != (step.copied_from or run.id):
        step.resumes = [*(step.resumes or ()), origin_id]
    return job


def _find_recorded_job(run: InlineRun, step: InlineStep, job_id: UUID | None) -> Job | None:
    """Return the job whose recorded result a person corrects, if the request is not about an unknown job."""
    if step.id in run.loose_ends.unknown_pivots and not job_id:
        return None
    jobs = (job for _, each in run.list_executions(step.id) for job in each.jobs)
    matches = [job for job in jobs if job.recorded_in == run.id and job_id in (None, job.id)]
    if len(matches) > 1:
        detail = f"Step '{step.id}' has {len(matches)} recorded results. Name one, such as {matches[0].id}."
        raise build_invalid(detail, "step.outcome", "job")
    return matches[0] if matches else None


def _check_result(run: InlineRun, step: InlineStep, result: object) -> None:
    task = run.program.handlers.get(step.definition.task or "")
    if isinstance(task, Task) and list_schema_errors(build_schema(task.return_type), result, "result"):
        raise refuse_result(step.id, result, formatannotation(task.return_type))


def _update_ancestors(child: InlineRun) -> None:
    """Derive again whether each ancestor is past a pivot, now that one of the child's has had no effect."""
    while (
        child.links.parent and child.status != "completed" and not load_child_outcome(child).may_have_effect
    ):
        parent = child.links.parent
        while parent.successor:
            parent = parent.successor
        was_held = bool(find_loose_ends(load_steps(parent)).held_undos)
        for step in parent.steps.values():
            jobs = [job for _, each in parent.list_executions(step.id) for job in each.jobs]
            own = {job.identity for job in jobs if job.child and job.child.last is child}
            for job in (job for job in jobs if job.identity in own):
                job.possible_effects *= bool(job.child and job.child.last is not child)
            step.is_settled |= was_held and bool(own)
        if parent.is_open:
            return
        parent.loose_ends = find_loose_ends(load_steps(parent))
        child = parent
