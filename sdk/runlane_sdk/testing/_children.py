"""Starts the children of a test's runs, and copies their outcomes to their jobs."""

from dataclasses import replace

from runlane_sdk._engine.arguments import INPUT
from runlane_sdk._engine.definitions.control_options import ChildOptions
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.linked_runs import CHILD_NOT_STARTED, CHILD_UNSETTLED, PassedInput, describe_refusal
from runlane_sdk._engine.refusals import build_conflict
from runlane_sdk._engine.reruns import RerunRequest
from runlane_sdk._engine.run_keys import digest_input
from runlane_sdk._engine.step_graph import is_called_off
from runlane_sdk.errors import ApiError, InvalidInput
from runlane_sdk.testing._jobs import apply_fail_fast
from runlane_sdk.testing._reruns import rerun_run
from runlane_sdk.testing._runs import InlineRun, InlineStep, Job, JobStatus, Outcome, Program, RunLinks
from runlane_sdk.testing._states import list_effects, load_child_outcome, load_step, load_steps
from runlane_sdk.testing._store import RunStore


def list_open_children(step: InlineStep) -> list[InlineRun]:
    children = (job.child.last for job in step.list_jobs(JobStatus.IN_PROGRESS) if job.child)
    return [child for child in children if child.is_open]


def copy_child_outcomes(run: InlineRun, step: InlineStep) -> None:
    """End the jobs whose children have ended."""
    for job in step.list_jobs(JobStatus.IN_PROGRESS):
        if not job.child or (child := job.child.last).is_open:
            continue
        step.is_pivot |= any(each.is_pivot for each in list_effects(*job.child.follow()))
        if child.status == "completed":
            source = child.steps.get(step.config.get("result", ""))
            job.end(source.result if source else Outcome())
            continue
        outcome = load_child_outcome(child)
        job.possible_effects = int(outcome.may_have_effect)
        node = load_step(run, step)
        if ending := outcome.decide_job_end(node, is_called_off=is_called_off(node, load_steps(run))):
            job.end(Outcome(*ending, exception=child.exception))
        else:
            job.status = JobStatus.CANCELLED


def start_children(store: RunStore, run: InlineRun, step: InlineStep) -> None:
    """Start as many children as the step's concurrency allows."""
    options = ChildOptions.model_validate(step.config)
    while True:
        apply_fail_fast(run, step)
        free = options.concurrency - len(step.list_jobs(JobStatus.IN_PROGRESS))
        if not (jobs := step.list_jobs(JobStatus.PENDING)[: max(free, 0)]):
            return
        for job in jobs:
            earlier = _find_earlier_job(run, step, job)
            try:
                _start_job(store, run, step, job, earlier)
            except (ApiError, InvalidInput) as error:
                # What an earlier child has left behind still counts.
                job.possible_effects = int(bool(earlier and earlier.is_outcome_unknown))
                is_unsettled = earlier and earlier.outcome.reason == CHILD_UNSETTLED
                reason = CHILD_UNSETTLED if is_unsettled else CHILD_NOT_STARTED
                job.end(Outcome(reason, describe_refusal(str(error)), exception=error))


def _find_earlier_job(run: InlineRun, step: InlineStep, job: Job) -> Job | None:
    """Return the latest job that has had a child for the element, unless the step has new keys."""
    for run_id, execution in reversed(run.list_executions(step.id)[:-1]):
        for earlier in execution.jobs:
            if not (earlier.child and earlier.identity == job.identity):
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
    links = RunLinks(given.values, run, store.world.now + options.timeout if options.timeout else None)
    if not (earlier and earlier.child) or (
        digest_input(document, earlier.child.links.first_input) != digest_input(document, given.values)
    ):
        values, key = definition.prepare_start(given.values)
        if key and definition.reuse and (same := store.find_reused(definition, values, key)):
            detail = f"Run '{same.id}' already has the key {key!r}, and is reused."
            raise build_conflict(detail, "run.already_started")
        job.child = store.start_run(Program(definition, values), key, links, given.validation)
    elif earlier.is_completed:
        job.child = earlier.child
        job.is_kept = earlier.is_kept
        job.end(earlier.outcome)
        return
    else:
        last = earlier.child.last
        moved = replace(last.links, parent=run, expires_at=links.expires_at)
        job.child = rerun_run(store, last, RerunRequest(failed=True, is_by_parent=True), moved)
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
