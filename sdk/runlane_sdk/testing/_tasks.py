"""Executes the jobs of a test's runs in its process, one at a time, as a queue worker would."""

import asyncio
import json
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, Final, Protocol
from uuid import UUID, uuid4

from runlane_sdk._engine.arguments import split_results
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.job_specs import TASK_FAILED, TASK_SKIPPED
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLS, Condition, StepStatus, WorkflowTool
from runlane_sdk._transport.protocol import WRONG_ARGUMENTS, AttemptRequest, build_failure
from runlane_sdk._values.codec import MAX_TRANSFER_BYTES
from runlane_sdk._values.round_trip import store
from runlane_sdk._values.snapshots import detach_snapshot
from runlane_sdk._values.values import dump_plain
from runlane_sdk.effects import ArgsT, Function, ResultT
from runlane_sdk.errors import InvalidInput, PermanentError
from runlane_sdk.handlers import WorkHandler
from runlane_sdk.steps import (
    GET_JOB_RESULT,
    GET_JOB_RESULTS,
    GET_JOB_SOURCES,
    GET_LARGE_VALUE,
    GET_STEP,
    SAVE_VALIDATION,
    JobResult,
    JobSources,
    Step,
    StepTask,
)
from runlane_sdk.testing._advance import advance_run
from runlane_sdk.testing._runs import InlineRun, InlineStep, Job, JobStatus, Outcome
from runlane_sdk.testing._snoozes import InlineSnoozes
from runlane_sdk.testing._store import RunStore
from runlane_sdk.workflows import Workflow

DEFAULT_MAX_ATTEMPTS: Final = 3
_STEP_ERRORS: Final = (Exception, SystemExit, asyncio.CancelledError)
"""These fail an attempt, as in a worker. Ctrl-C and `pytest.fail` end the test instead."""


@dataclass
class Fault:
    """An error that a test raises in a step's next `times` attempts, or in all."""

    error: Exception
    is_after_effect: bool
    times: int | None


StepKey = tuple[str | None, str]
"""A step's workflow, or None for any, and its name."""


class TaskHost(Protocol):
    """What a task needs from the test's queue."""

    faults: dict[StepKey, Fault]
    stubbed_results: dict[StepKey, object]
    workspace_id: UUID

    def stub(self, function: Function[ArgsT, ResultT], run: Callable[[ArgsT], ResultT]) -> None: ...

    def run_attempt(
        self, handler: WorkHandler[Any], request: AttemptRequest, workflow: Workflow[Any] | None
    ) -> Any: ...


@dataclass(frozen=True)
class JobTask:
    """A job that a worker executes: that of a task, of a scan, or of a wait that takes no time."""

    run: InlineRun
    step: InlineStep
    job: Job


def list_tasks(run: InlineRun) -> list[JobTask]:
    """Return a run's tasks that have not ended, in the order of the definition."""
    tasks = []
    for step in run.steps.values():
        is_scan = step.definition.tool_id not in WORKFLOW_TOOLS
        is_instant = step.uses(WorkflowTool.WAIT) and not step.deadline
        if step.definition.task or is_scan or is_instant:
            tasks += [JobTask(run, step, job) for job in step.jobs if job.is_live and not job.report]
    return tasks


def _start_ready_tasks(run: InlineRun) -> None:
    """By the time a task fails, a worker has started those that were ready beside it."""
    for task in list_tasks(run):
        if task.step.definition.task and not task.step.options.get("fail_fast"):
            task.job.status = JobStatus.IN_PROGRESS


class TaskRunner:
    """Calls the functions of steps. Retries, snoozes and scans take no time."""

    def __init__(self, host: TaskHost, runs: RunStore) -> None:
        self._host = host
        self._runs = runs
        self.executing: list[JobTask] = []
        """There are several if a task has done something that lets an unrelated run go on."""

    def run_next(self, run: InlineRun) -> bool:
        """Execute the tasks of a run's next step, until one of them may change what the run does.

        Returns:
            False if there is none, or if the run or a relative is already executing a task.
        """
        if any(each.run.root is run.root for each in self.executing) or not (tasks := list_tasks(run)):
            return False
        for task in tasks:
            if task.step is not tasks[0].step or not task.job.is_live:
                break
            with self._executing(task):
                self._run(task)
            if task.job.report and task.job.report.status is JobStatus.FAILED:
                _start_ready_tasks(run)
                break
            if run.pending_stop or not task.job.report or task.job.report.reason:
                break
        return True

    @contextmanager
    def _executing(self, task: JobTask) -> Iterator[None]:
        self.executing.append(task)
        try:
            yield
        finally:
            self.executing.pop()
            if self.executing:
                self._stub_step(self.executing[-1])

    def _run(self, task: JobTask) -> None:
        job = task.job
        handler = task.run.program.handlers.get(task.step.definition.task or "")
        max_attempts = (handler and handler.kind.max_attempts) or DEFAULT_MAX_ATTEMPTS
        snoozes = InlineSnoozes()
        claims = count(1)

        def claim() -> Outcome:
            job.start_attempt()
            return self._attempt(task, next(claims))

        for attempt in range(1, max_attempts + 1):
            try:
                outcome = snoozes.run(claim, lambda: self._snooze(task))
            except _STEP_ERRORS as error:
                failure = build_failure(error, retry_on=handler.retry_on if handler else ())
                if failure.is_skip:
                    job.end_attempt(Outcome(TASK_SKIPPED, str(error)), had_no_effect=True)
                    return
                logging.getLogger(__name__).exception("Attempt %d of step %s failed.", attempt, task.step.id)
                fault = self._find_fault(task)
                is_denied = bool(fault and error is fault.error and isinstance(error, PermanentError))
                is_retried = failure.is_transient and attempt < max_attempts and job.is_live
                report = None if is_retried else Outcome(TASK_FAILED, failure.message, exception=error)
                job.end_attempt(report, had_no_effect=failure.had_no_effect or is_denied)
                if not is_retried:
                    return
            else:
                job.end_attempt(outcome)
                return

    def _snooze(self, task: JobTask) -> bool:
        """Put a job back into the queue, where a stopping run can cancel it. Return whether it goes on."""
        job = task.job
        if job.is_live:
            job.end_attempt(None, had_no_effect=True)
            job.status = JobStatus.CANCELLED if task.step.is_cancelling else JobStatus.PENDING
        if task.run.pending_stop:
            advance_run(self._runs, task.run)
        return job.is_live

    def _find_fault(self, task: JobTask) -> Fault | None:
        faults = self._host.faults
        return faults.get((task.run.name, task.step.id)) or faults.get((None, task.step.id))

    def _attempt(self, task: JobTask, attempt: int) -> Outcome:
        fault = self._find_fault(task)
        if not fault or fault.times == 0:
            return self._execute(task, attempt)
        if fault.times is not None:
            fault.times -= 1
        if fault.is_after_effect:
            self._execute(task, attempt)
        raise fault.error

    def _execute(self, task: JobTask, attempt: int) -> Outcome:
        step = task.step
        program = task.run.program
        if not step.definition.task:
            return Outcome()
        handler = program.handlers[step.definition.task]
        for key in ((None, step.id), (task.run.name, step.id)):
            if key in self._host.stubbed_results:
                handler = _with_result(handler, self._host.stubbed_results[key])
        self._stub_step(task)
        payload, results = split_results(
            program.arguments.bind_job(step.id, task.job.spec, task.job.subject_id)
        )
        try:
            payload = store(dump_plain(payload, "payload", MAX_TRANSFER_BYTES))
        except InvalidInput as error:
            error.code = WRONG_ARGUMENTS
            raise
        request = AttemptRequest(
            id=uuid4(),
            workspace_id=self._host.workspace_id,
            kind=handler.kind.name,
            payload=json.dumps(payload),
            attempt=attempt,
            is_step=True,
            signature=step.options.get("signature"),
            results=results,
        )
        result = self._host.run_attempt(handler, request, program.workflow)
        value, snapshot = detach_snapshot(result) if request.signature else (result, None)
        return Outcome(value=value, snapshot=snapshot)

    def _stub_step(self, task: JobTask) -> None:
        """Answer the calls of `current_step()`."""
        run = task.run
        sources = JobSources(
            definition=run.program.document,
            input=run.program.input,
            validation=run.validation,
            step_id=task.step.id,
            subject_id=task.job.subject_id,
            spec=task.job.spec,
        )

        def save_validation(validation: InputValidation) -> InputValidation:
            if not run.validation.by:
                run.validation = InputValidation(**store(validation.model_dump()))
            return run.validation

        def get_results(request: tuple[str, UUID | None]) -> list[JobResult]:
            step_id, after = request
            return [] if after else read_results(task, step_id)

        def get_result(request: tuple[str, UUID]) -> list[JobResult]:
            step_id, subject_id = request
            return read_results(task, step_id, subject_id)

        self._host.stub(GET_JOB_SOURCES, lambda _: sources)
        self._host.stub(GET_LARGE_VALUE, lambda _: "")
        self._host.stub(SAVE_VALIDATION, save_validation)
        self._host.stub(GET_STEP, lambda _: _describe_step(task))
        self._host.stub(GET_JOB_RESULTS, get_results)
        self._host.stub(GET_JOB_RESULT, get_result)


def _describe_step(task: JobTask) -> Step:
    above = task.run.program.definition.upstream(task.step.id)
    upstream = [step for step in task.run.steps.values() if step.id in above]
    return Step(
        run_id=task.run.id,
        step_id=task.step.id,
        idempotency_key=task.step.get_key(task.job),
        input=task.run.validated_input,
        scheduled_at=task.run.links.scheduled_at,
        upstream={step.id: step.status.value for step in upstream},
        tasks={
            step.id: StepTask(name=step.definition.task, is_fan_out=bool(step.definition.for_each))
            for step in upstream
            if step.definition.task
        },
    )


def read_results(task: JobTask, step_id: str, subject_id: UUID | None = None) -> list[JobResult]:
    """Return the results of an upstream step as a task sees them, or only that for one subject."""
    own = task.step.definition
    if step_id not in task.run.program.definition.upstream(own.step_id):
        detail = f"Step {own.step_id!r} does not need {step_id!r}. Add it to `needs`."
        raise PermanentError(detail, code="step.not_needed")
    source = task.run.steps[step_id]
    jobs = [job for job in source.jobs if subject_id in (None, job.subject_id)]
    if own.condition is Condition.UNDO and own.needs[0] == step_id:
        if sent := task.job.unread:
            return [JobResult(subject_id=task.job.subject_id, value=sent.value, snapshot=sent.snapshot)]
        return [job.as_result() for job in jobs if not job.is_kept]  # The effects of the others stand.
    is_unused = source.received and source.status is not StepStatus.COMPLETED
    skipped = {job for job in jobs if job.lacks_result and source.definition.for_each}
    results = (replace(job, status=JobStatus.SKIPPED) if job in skipped else job for job in jobs)
    return [] if is_unused else [job.as_result() for job in results]


def _with_result(handler: WorkHandler[Any], result: object) -> WorkHandler[Any]:
    """Return a copy of a handler that reads its arguments as usual, but calls no function."""
    stub = object.__new__(type(handler))  # `copy` would follow a task's `__reduce__`.
    vars(stub).update(vars(handler), run=lambda _: result)
    return stub
