"""Starts the children of a test's runs, and copies their outcomes to their jobs."""

from dataclasses import replace

from runlane_sdk._engine.arguments import INPUT
from runlane_sdk._engine.child_keys import KeyUse, describe_expired_wait
from runlane_sdk._engine.definitions.control_options import ChildOptions
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.linked_runs import (
    CHILD_NOT_STARTED,
    CHILD_TIMED_OUT,
    CHILD_UNSETTLED,
    PassedInput,
    describe_refusal,
)
from runlane_sdk._engine.reruns import RerunRequest
from runlane_sdk._engine.run_keys import digest_input
from runlane_sdk._engine.step_graph import is_called_off
from runlane_sdk.errors import ApiError, InvalidInput
from runlane_sdk.testing._child_keys import decide_reuse, refuse_endless_wait
from runlane_sdk.testing._child_signals import deliver
from runlane_sdk.testing._jobs import apply_fail_fast
from runlane_sdk.testing._reruns import rerun_run
from runlane_sdk.testing._runs import InlineRun, InlineStep, Job, JobStatus, Outcome, Program, RunLinks
from runlane_sdk.testing._states import list_effects, load_child_outcome, load_step, load_steps
from runlane_sdk.testing._store import KeyTaken, RunStore


def list_open_children(step: InlineStep) -> list[InlineRun]:
    children = (job.child.last for job in step.list_jobs(JobStatus.IN_PROGRESS) if job.child)
    return [child for child in children if child.is_open]


def copy_child_outcomes(run: InlineRun, step: InlineStep) -> None:
    """End the jobs whose children have ended."""
    for job in step.list_jobs(JobStatus.IN_PROGRESS):
        if not job.child or (child := job.child.last).is_open:
            continue
        if child.status == "completed":
            _copy_result(step, job, job.child)
            continue
        _mark_pivot(step, job.child)
        outcome = load_child_outcome(child)
        job.possible_effects = int(outcome.may_have_effect)
        node = load_step(run, step)
        if ending := outcome.decide_job_end(node, is_called_off=is_called_off(node, load_steps(run))):
            job.end(Outcome(*ending, exception=child.exception))
        else:
            job.status = JobStatus.CANCELLED


def _mark_pivot(step: InlineStep, child: InlineRun) -> None:
    step.is_pivot |= any(each.is_pivot for each in list_effects(*child.follow()))


def _copy_result(step: InlineStep, job: Job, child: InlineRun) -> None:
    _mark_pivot(step, child)
    source = child.last.steps.get(step.config.get("result", ""))
    job.lacks_result = bool(source and not any(each.is_completed for each in source.jobs))
    job.end(source.result if source else Outcome())


def start_children(store: RunStore, run: InlineRun, step: InlineStep) -> None:
    """Start as many children as the step's concurrency allows."""
    options = ChildOptions.model_validate(step.config)
    while True:
        apply_fail_fast(run, step)
        free = options.concurrency - len(step.list_jobs(JobStatus.IN_PROGRESS))
        due = [job for job in step.list_jobs(JobStatus.PENDING) if not _is_waiting(store, job)]
        if not (jobs := due[: max(free, 0)]):
            return
        for job in jobs:
            earlier = _find_earlier_job(run, step, job)
            if job.expires_at and job.expires_at <= store.world.now:
                _fail_job(job, Outcome(CHILD_TIMED_OUT, describe_expired_wait()), earlier)
                continue
            try:
                _start_or_wait(store, run, step, job, earlier)
            except (ApiError, InvalidInput) as error:
                text = describe_refusal(str(error), error.code, step.id)
                _fail_job(job, Outcome(CHILD_NOT_STARTED, text, exception=error), earlier)


def _is_waiting(store: RunStore, job: Job) -> bool:
    has_expired = job.expires_at and job.expires_at <= store.world.now
    return bool(job.awaited and job.awaited.is_open and not has_expired)


def _fail_job(job: Job, outcome: Outcome, earlier: Job | None) -> None:
    """Fail the job of a child that cannot start. What an earlier child has left behind still counts."""
    job.possible_effects = int(bool(earlier and earlier.is_outcome_unknown))
    is_unsettled = earlier and earlier.outcome.reason == CHILD_UNSETTLED
    job.end(replace(outcome, reason=CHILD_UNSETTLED) if is_unsettled else outcome)


def _start_or_wait(store: RunStore, run: InlineRun, step: InlineStep, job: Job, earlier: Job | None) -> None:
    timeout = ChildOptions.model_validate(step.config).timeout
    job.expires_at = job.expires_at or (store.world.now + timeout if timeout else None)
    job.awaited = None
    try:
        _start_job(store, run, step, job, earlier)
    except KeyTaken as taken:
        refuse_endless_wait(store, run, taken.holder)
        job.awaited = taken.holder
    deliver(store, run, step)


def _find_earlier_job(run: InlineRun, step: InlineStep, job: Job) -> Job | None:
    """Return the latest job that has had a child for the element, unless the step has new keys."""
    for run_id, execution in reversed(run.list_executions(step.id)[:-1]):
        for earlier in execution.jobs:
            if not (earlier.child and earlier.identity == job.identity) or earlier.is_reuse:
                continue
            is_resumed = run_id in (step.resumes or ())
            if execution.key_seed == step.key_seed or (is_resumed and earlier.is_completed):
                return replace(earlier, is_kept=is_resumed)
    return None


def _start_job(store: RunStore, run: InlineRun, step: InlineStep, job: Job, earlier: Job | None) -> None:
    """Give a job its child: a new one, or that of the `earlier` job, which is resumed unless it completed."""
    if "reason" in job.spec:
        job.end(Outcome(job.spec["reason"], job.spec["error"]))
        return
    options = ChildOptions.model_validate(step.config)
    given = _read_input(run, step, job, options)
    definition = store.get_definition(options.workflow)
    document = definition.as_json()
    links = RunLinks(given.values, run, job.expires_at, scheduled_at=run.links.scheduled_at)

    def has_same_input(other: InlineRun) -> bool:
        return digest_input(document, other.links.first_input) == digest_input(document, given.values)

    own = earlier.child if earlier and earlier.child and has_same_input(earlier.child) else None
    if earlier and own and earlier.is_completed:
        job.child = own
        job.is_kept = earlier.is_kept
        job.lacks_result = earlier.lacks_result
        job.end(earlier.outcome)
        return
    values, key = definition.prepare_start(given.values)
    latest = store.find_by_key(definition.name, key) if key and definition.reuse else None
    if latest and latest.is_open:
        raise KeyTaken(latest, key)
    if own and latest in (None, own.last):
        moved = replace(own.last.links, parent=run, expires_at=links.expires_at)
        pivots = [each.id for each in own.last.steps.values() if each.is_pivot and step.is_forced]
        request = RerunRequest(failed=True, pivots=pivots, is_confirmed=True, is_by_parent=True)
        job.child = rerun_run(store, own.last, request, moved)
    elif latest and decide_reuse(store, latest, has_same_input=has_same_input(latest)) is KeyUse.REUSE:
        # Equal elements of one step share a child, and fail or stand together.
        latest.is_reused |= not any(
            each.child and each.child.last is latest for each in step.jobs if not each.is_kept
        )
        job.child = latest
        job.is_kept = job.is_reuse = True
        _copy_result(step, job, latest)
        return
    else:
        job.child = store.start_run(Program(definition, values), key, links, given.validation)
        if job.child.is_queued:
            try:
                refuse_endless_wait(store, run, job.child)
            except ApiError:
                store.forget(job.child)
                job.child = None
                raise
    job.status = JobStatus.IN_PROGRESS


def _read_input(run: InlineRun, step: InlineStep, job: Job, options: ChildOptions) -> PassedInput:
    for_each = step.definition.for_each
    source = for_each or options.input
    is_typed = options.is_typed
    if source is None:
        return PassedInput({}, InputValidation())
    if source.startswith(INPUT):
        index = job.subject_id.int - 1 if for_each else None
        return PassedInput(run.program.input, run.validation).select(source, index, is_typed=is_typed)
    if for_each:
        return PassedInput.from_result(job.spec["element"], job.spec.get("snapshot"), is_typed=is_typed)
    result = run.steps[source].result
    return PassedInput.from_result(result.value, result.snapshot, is_typed=is_typed)
