"""Creates the jobs of a test's steps, and brings those of tasks up to date."""

import json
from collections.abc import Callable
from typing import Any, cast
from uuid import UUID

from runlane_sdk._engine.arguments import get_input_key
from runlane_sdk._engine.job_specs import (
    FIRST_SUBJECT,
    NO_ELEMENT,
    NO_LIST,
    TASK_FAILED,
    TASK_SKIPPED,
    UndoRules,
    build_reused_spec,
    build_unread_spec,
    identify_elements,
)
from runlane_sdk._engine.step_graph import (
    INVENTORY_SUBJECTS,
    SKIPPED_AFTER_EFFECT,
    Condition,
    StepStatus,
    exceeds_tolerance,
    refuses_skip,
)
from runlane_sdk._values.snapshots import describe_elements
from runlane_sdk._values.untyped import list_members, wrap
from runlane_sdk.testing._chains import InlineChain
from runlane_sdk.testing._runs import InlineRun, InlineStep, Job, JobStatus, Outcome
from runlane_sdk.testing._states import count_jobs, list_work, load_step

ListInventory = Callable[[str], list[dict[str, Any]]]


def admit_jobs(run: InlineRun, step: InlineStep, list_inventory: ListInventory) -> None:
    """Give a step its jobs. The job of a task ends at once if its outcome is already known."""
    jobs = _build_undo_jobs(run, step) if step.definition.condition is Condition.UNDO else None
    step.jobs = _build_jobs(run, step, list_inventory) if jobs is None else jobs
    step.is_admitted = True
    for job in step.jobs if step.definition.task else ():
        if earlier := _find_kept_job(run, step, job):
            job.is_kept = True
            job.end(earlier.outcome)
        elif "reason" in job.spec:
            job.end(Outcome(job.spec["reason"], job.spec["error"]))
    apply_fail_fast(run, step)


def copy_reports(run: InlineRun, step: InlineStep) -> None:
    """End the jobs of a step whose tasks have ended."""
    has_undo = step.id in run.program.undone
    for job in step.list_jobs(JobStatus.IN_PROGRESS):
        if report := job.report:
            is_refused = report.reason == TASK_SKIPPED and refuses_skip(
                may_have_effect=job.possible_effects > 0, is_pivot=step.is_pivot, has_undo=has_undo
            )
            job.end(Outcome(TASK_FAILED, SKIPPED_AFTER_EFFECT) if is_refused else report)
    if step.definition.task:
        apply_fail_fast(run, step)


def apply_fail_fast(run: InlineRun, step: InlineStep) -> None:
    if step.options.get("fail_fast") and exceeds_tolerance(load_step(run, step), count_jobs(step)):
        step.cancel_jobs(JobStatus.PENDING)


def _find_kept_job(run: InlineRun, step: InlineStep, job: Job) -> Job | None:
    """Return the finished job for the same element in the runs that a step resumes.

    The server judges this in SQL. Both must pass `tests/integration/registry/runs/test_job_rules.py`.
    """
    for run_id, execution in run.list_executions(step.id) if step.resumes else ():
        subject_id = run_id if job.subject_id == run.id else job.subject_id
        for earlier in execution.jobs if run_id in (step.resumes or ()) else ():
            is_finished = earlier.is_completed or earlier.outcome.reason == TASK_SKIPPED
            is_same = "key" in job.spec or earlier.spec.get("element") == job.spec.get("element")
            if earlier.subject_id == subject_id and is_finished and is_same:
                return earlier
    return None


def _build_jobs(run: InlineRun, step: InlineStep, list_inventory: ListInventory) -> list[Job]:
    if not (name := step.definition.for_each):
        return [Job(run.id)]
    if name in INVENTORY_SUBJECTS:
        return [
            Job(UUID(each["id"]), {"subject": each, "identity": each["id"]}) for each in list_inventory(name)
        ]
    if key := get_input_key(name):
        return _build_element_jobs(wrap(run.validated_input.get(key)), None)
    source = run.steps[name]
    missing = {"reason": NO_ELEMENT, "error": f"Step {name!r} has no result for this job."}
    if source.definition.for_each and (source.jobs or source.status is StepStatus.COMPLETED):
        jobs = []
        for job in source.jobs:
            spec = {"position": job.spec.get("position"), "identity": job.identity}
            element = {"element": job.outcome.value, "snapshot": job.outcome.snapshot}
            jobs.append(
                Job(
                    job.subject_id, spec | (element if job.is_completed and not job.lacks_result else missing)
                )
            )
        return jobs
    if not (source.jobs and source.jobs[0].is_completed) or source.jobs[0].lacks_result:
        return [Job(FIRST_SUBJECT, missing)]
    return _build_element_jobs(source.result.value, source.result.snapshot)


def _build_element_jobs(stored: object, snapshot: str | None) -> list[Job]:
    if (elements := list_members(stored)) is None:
        return [Job(FIRST_SUBJECT, {"reason": NO_LIST, "error": "`for_each` needs a list."})]
    identities = identify_elements(map(json.dumps, elements))
    return [
        Job(UUID(int=index + 1), {"position": index + 1, "identity": identities[index], **spec})
        for index, spec in enumerate(describe_elements(elements, snapshot))
    ]


def _build_undo_jobs(run: InlineRun, undo: InlineStep) -> list[Job] | None:
    """Return None if the undo's `for_each` gives its jobs."""
    step = run.steps[undo.definition.needs[0]]
    rules = UndoRules(
        step.id,
        is_step_fan_out=bool(step.definition.for_each),
        is_fan_out=bool(undo.definition.for_each),
        handles_unknown=undo.definition.handles_unknown,
        is_forced=undo.is_forced,
    )
    spares_completed = undo.is_partial
    if not step.runs_code:
        spares_completed = not step.received or (undo.is_partial and step.status is not StepStatus.SKIPPED)
    own = (job for job in step.jobs if not job.is_kept)
    effects = [job for job in own if job.is_outcome_unknown or (job.is_completed and not spares_completed)]
    reused = {
        job: build_reused_spec(step.id, child.id)
        for job in effects
        for child in list_work(job)
        if child.is_reused and not undo.is_forced
    }
    if rules.is_per_job:
        jobs = [
            Job(
                job.subject_id if rules.is_step_fan_out else run.id,
                rules.build_spec(step.get_key(job), job.spec, job.outcome.value, is_known=job.is_completed)
                | reused.get(job, {}),
            )
            for job in effects
        ]
        for position, sent in enumerate(undo.unread if run.links.chain else (), 1):
            spec = build_unread_spec(cast("InlineChain", run.links.chain).id, step.id, sent.key, position)
            jobs.append(Job(UUID(spec["key"]), spec, unread=sent))
        return jobs
    for spec in reused.values():
        return [Job(FIRST_SUBJECT, spec)]
    known = sum(job.is_completed for job in effects)
    specs = rules.plan_whole(run.id, known, len(effects) - known)
    return None if specs is None else [Job(subject_id, spec) for subject_id, spec in specs.items()]
