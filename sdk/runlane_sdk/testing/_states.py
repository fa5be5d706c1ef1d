"""Derives the values that the pure rules take from a test's runs, as the server does in SQL."""

from collections import Counter
from datetime import datetime

from runlane_sdk._engine.job_specs import NO_LIST, RESULT_REUSED
from runlane_sdk._engine.linked_runs import CHILD_UNSETTLED, MIN_WAIT, REFUSALS, UNANSWERED, ChildOutcome
from runlane_sdk._engine.run_state import ChainState, LiveJobs, RunState
from runlane_sdk._engine.step_graph import Step, StepCounts, StepStatus, WorkflowTool, is_saga
from runlane_sdk.testing._runs import InlineRun, InlineStep, Job, JobStatus, Outcome


def load_state(run: InlineRun, now: datetime) -> RunState:
    running = [step for step in run.steps.values() if step.status is StepStatus.RUNNING]
    return RunState(
        load_steps(run),
        counts={step.id: count_jobs(step) for step in running if _is_over(step)},
        pending_stop=run.pending_stop.request if run.pending_stop else None,
        has_timed_out=run.timeout is not None,
        chain=_load_chain(run, now) if run.links.chain else None,
        live_jobs={step.id: _count_live_jobs(step) for step in running},
        is_queued=run.is_queued,
    )


def load_steps(run: InlineRun) -> list[Step]:
    return [load_step(run, step) for step in run.steps.values()]


def load_step(run: InlineRun, step: InlineStep) -> Step:
    definition = step.definition
    tolerance = "100%" if definition.is_optional else definition.tolerance
    jobs = step.jobs if step.runs_code else []
    has_results = False
    has_unknown_outcome = False
    if step.is_pivot:
        has_results = any(job.is_completed for _, each in run.list_executions(step.id) for job in each.jobs)
        has_unknown_outcome = bool(list_unknown_jobs(run, step.id))
    elif run.program.undone:
        has_results = step.received is not None or any(job.is_completed and not job.is_kept for job in jobs)
        has_unknown_outcome = any(job.is_outcome_unknown for job in jobs) and _is_over(step)
    has_failed_jobs = any(job.status in (JobStatus.FAILED, JobStatus.CANCELLED) for job in jobs)
    return Step(
        step.id,
        definition.tool_id,
        step.status,
        definition.needs,
        tolerance=tolerance,
        is_admitted=step.is_admitted,
        jobs_total=len(step.jobs),
        condition=definition.condition,
        task=definition.task,
        is_cancelling=step.is_cancelling,
        has_results=has_results,
        copied_from=step.copied_from,
        for_each=definition.for_each,
        has_unknown_outcome=has_unknown_outcome,
        has_failed_jobs=has_failed_jobs and tolerance is not None,
        handles_unknown=definition.handles_unknown,
        is_settled=step.is_settled,
        is_resumed=step.resumes is not None,
        is_pivot=step.is_pivot,
        is_partial=step.is_partial,
        unless=definition.unless,
        undoes_unread=bool(step.unread),
        is_contested=step.status is StepStatus.FAILED
        and any(j.outcome.reason == RESULT_REUSED for j in jobs),
        is_unanswered=step.status is StepStatus.FAILED and _have_children_failed_for(step, UNANSWERED),
        has_refused_children=_have_children_failed_for(step, REFUSALS),
    )


def _have_children_failed_for(step: InlineStep, reasons: tuple[str, ...]) -> bool:
    failed = step.list_jobs(JobStatus.FAILED) if step.uses(WorkflowTool.CHILD) else []
    return bool(failed) and all(job.outcome.reason in reasons for job in failed)


def count_jobs(step: InlineStep) -> StepCounts:
    found = Counter(job.status for job in step.jobs)
    return StepCounts(
        total=len(step.jobs),
        live=found[JobStatus.PENDING] + found[JobStatus.IN_PROGRESS],
        failed=found[JobStatus.FAILED],
        cancelled=found[JobStatus.CANCELLED],
        declined=found[JobStatus.SKIPPED],
        is_intolerable=any(job.outcome.reason in (NO_LIST, CHILD_UNSETTLED) for job in step.jobs),
    )


def list_unknown_jobs(run: InlineRun, step_id: str) -> list[list[Job]]:
    """Return, by element and newest first, a pivot's jobs whose unknown outcome no later job has resolved."""
    unknown: dict[str, list[Job]] = {}
    for _, step in run.list_executions(step_id):
        for job in step.jobs:
            if job.is_completed:
                unknown.pop(job.identity, None)
            elif job.is_outcome_unknown:
                unknown.setdefault(job.identity, []).insert(0, job)
    return list(unknown.values())


def list_effects(*runs: InlineRun) -> list[InlineStep]:
    """Return the steps that may have had an effect, in these runs and in those that they repeat."""
    return [
        step
        for run in runs
        for step_id in run.steps
        for _, step in run.list_executions(step_id)
        if step.runs_code and any(job.is_completed or job.is_outcome_unknown for job in step.jobs)
    ]


def load_child_outcome(child: InlineRun) -> ChildOutcome:
    """Describe the last run of a child, which has failed or was cancelled."""
    failed = [step for step in child.steps.values() if step.status is StepStatus.FAILED]
    failed.sort(key=lambda step: step.closed_at or child.created_at)
    causes = [(step.id, job.outcome) for step in failed for job in step.list_jobs(JobStatus.FAILED)]
    step_id, cause = min(
        causes, key=lambda each: each[1].reason != CHILD_UNSETTLED, default=(None, Outcome())
    )
    effects = list_effects(child)
    return ChildOutcome(
        run_id=child.id,
        is_cancelled=child.status == "cancelled",
        timeout=child.timeout,
        failed_step=step_id,
        reason=cause.reason,
        error=cause.error,
        owed_undos=child.loose_ends.owed_undos,
        is_past_pivot=any(step.is_pivot for step in effects) or bool(child.loose_ends.unknown_pivots),
        iteration=child.links.iteration,
        has_effect=bool(effects),
        is_saga=is_saga(load_steps(child)),
    )


def list_work(job: Job) -> list[InlineRun]:
    """Return a job's child, the runs that continue it, and the descendants that they do not mean to keep."""
    runs = list(job.child.follow()) if job.child and not job.is_reuse else []
    steps = (step for run in runs for step in run.steps.values() if not step.config.get("keep_completed"))
    return runs + [run for step in steps for each in step.jobs for run in list_work(each)]


def _is_over(step: InlineStep) -> bool:
    return not step.is_open or (step.is_admitted and not any(job.is_live for job in step.jobs))


def _count_live_jobs(step: InlineStep) -> LiveJobs:
    pending = step.list_jobs(JobStatus.PENDING)
    started = len(step.list_jobs(JobStatus.IN_PROGRESS))
    if not step.runs_code:
        return LiveJobs(unstarted=started + len(pending))
    retrying = sum(job.possible_effects > 0 for job in pending)
    return LiveJobs(started, retrying, len(pending) - retrying)


def _load_chain(run: InlineRun, now: datetime) -> ChainState | None:
    if not (repeat := run.program.definition.repeat):
        return None
    expires_at = run.links.expires_at
    unread = run.links.chain.unread if run.links.chain else []
    return ChainState(
        repeat.step,
        has_next_input=run.steps[repeat.step].result.value is not None,
        is_cancelled=run.chain_stop is not None,
        is_expired=expires_at is not None and expires_at <= now,
        is_paused=run.is_held,
        has_waited=any(map(_has_waited, run.steps.values())),
        burst_length=run.links.burst_length,
        max_burst=repeat.burst,
        unread_steps=[each.step_id for each in unread],
        stranded_steps=[each.step_id for each in unread if not each.start_request],
        forced_undos=[step.id for step in run.steps.values() if step.is_forced and not step.is_pivot],
    )


def _has_waited(step: InlineStep) -> bool:
    if step.received or (step.opened_at and step.uses(WorkflowTool.APPROVAL)):
        return True
    if step.definition.task or not (step.opened_at and step.closed_at):
        return False
    return step.closed_at - step.opened_at >= MIN_WAIT
