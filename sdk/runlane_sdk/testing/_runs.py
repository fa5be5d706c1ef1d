"""Executes runs in a test's process. `step_graph` makes the same decisions for them as for the server's.

All jobs of a step count as started as soon as the step is. Their tasks are then called one by one, in the
order of the definition, until only approvals, `receive` steps and, if time is frozen, waits are left.
Children and the next runs of a chain are runs of their own, which `_api` advances in turn.
"""

import asyncio
import json
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime, timedelta
from itertools import count
from typing import Any, Final, Protocol
from uuid import UUID, uuid4

from runlane_sdk._engine import linked_runs, step_graph
from runlane_sdk._engine.arguments import INPUT, RunArguments, get_input_key, split_results
from runlane_sdk._engine.cancellation import CancelAction, list_unwanted, plan_cancellation
from runlane_sdk._engine.definitions.control_options import (
    CONTROL_OPTIONS,
    DEFAULT_TIMEOUT,
    ChildOptions,
    RetestOptions,
    parse_finding_id,
)
from runlane_sdk._engine.definitions.model import Definition, StepDefinition
from runlane_sdk._engine.definitions.task_fit import STEPS_DO_NOT_MATCH, list_argument_errors
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.linked_runs import ChildOutcome, PassedInput
from runlane_sdk._engine.run_state import ChainState, LiveJobs, RunState, decide_run_end
from runlane_sdk._engine.start_conditions import ready_steps, unreachable_steps
from runlane_sdk._engine.step_graph import INVENTORY_SUBJECTS, RunVerb, StepCounts, StepStatus, WorkflowTool
from runlane_sdk._transport.protocol import WRONG_ARGUMENTS, AttemptRequest, build_failure
from runlane_sdk._values.durations import parse_duration, parse_end_time
from runlane_sdk._values.json_schemas import list_schema_errors
from runlane_sdk._values.round_trip import store
from runlane_sdk._values.snapshots import describe_elements, detach_snapshot
from runlane_sdk._values.untyped import add_tags, as_plain_json, list_members
from runlane_sdk._values.values import dump_plain
from runlane_sdk.effects import ArgsT, Function, ResultT
from runlane_sdk.errors import ApiError, InvalidInput, PermanentError
from runlane_sdk.handlers import WorkHandler
from runlane_sdk.outcomes import CancelOutcome
from runlane_sdk.steps import (
    GET_JOB_RESULT,
    GET_JOB_RESULTS,
    GET_JOB_SOURCES,
    GET_STEP,
    SAVE_VALIDATION,
    JobResult,
    JobSources,
    Step,
    StepTask,
)
from runlane_sdk.testing._chains import InlineChain
from runlane_sdk.testing._snoozes import InlineSnoozes
from runlane_sdk.workflows import DECLARED, Workflow

DEFAULT_MAX_ATTEMPTS: Final = 3
_RUNNING: Final = "in_progress"
_RUN_ENDS: Final = {RunVerb.COMPLETE: "completed", RunVerb.FAIL: "failed", RunVerb.CANCEL: "cancelled"}
_TIMEOUT_REASONS: Final = {
    WorkflowTool.APPROVAL: "not_approved",
    WorkflowTool.RETEST: "not_fixed",
}
_NO_LIST: Final = "no_list"
_TIMED_OUT: Final = "The run timed out."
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


class RunHost(Protocol):
    """What a run needs from the test's queue."""

    faults: dict[StepKey, Fault]
    stubbed_results: dict[StepKey, object]
    is_time_frozen: bool
    workspace_id: UUID

    @property
    def now(self) -> datetime: ...

    def stub(self, function: Function[ArgsT, ResultT], run: Callable[[ArgsT], ResultT]) -> None: ...

    def list_inventory(self, name: str) -> list[dict[str, Any]]: ...

    def run_attempt(
        self, handler: WorkHandler[Any], request: AttemptRequest, workflow: Workflow[Any] | None
    ) -> Any: ...


StartChild = Callable[[str, PassedInput], "InlineRun"]
"""Starts a run of the workflow with this name, or raises `ApiError`."""


@dataclass
class _Job:
    spec: dict[str, Any] = field(default_factory=dict)
    subject_id: UUID = field(default_factory=uuid4)
    key: str = field(default_factory=lambda: str(uuid4()))
    status: str = _RUNNING
    value: Any = None
    snapshot: str | None = None
    error: str | None = None
    may_have_effect: bool = False
    is_placeholder: bool = False
    exception: BaseException | None = None
    reason: str | None = None
    child: "InlineRun | None" = None

    def end(self, status: str, error: str | None = None, reason: str | None = None) -> None:
        self.status = status
        self.error = error
        self.reason = reason or {"failed": "task_failed", "skipped": "task_skipped"}.get(status)

    def as_result(self) -> JobResult:
        return JobResult(
            subject_id=self.subject_id,
            status=self.status,
            value=self.value,
            snapshot=self.snapshot,
            reason=self.reason,
            error=self.error,
            is_placeholder=self.is_placeholder,
        )


def get_handler(name: str) -> WorkHandler[Any]:
    if name not in WorkHandler.by_name:
        raise InvalidInput(f"Unknown task {name!r}. Import its module in the test.", code="kind.unknown")
    return WorkHandler.by_name[name]


def _build_step(step: StepDefinition) -> step_graph.Step:
    return step_graph.Step(
        step.step_id,
        step.tool_id,
        StepStatus.WAITING,
        step.needs,
        tolerance="100%" if step.is_optional else step.tolerance,
        condition=step.condition,
        task=step.task,
        for_each=step.for_each,
        handles_unknown=step.handles_unknown,
        is_pivot=step.pivot,
        unless=step.unless,
    )


class InlineRun:
    """One run. After each change from outside, `advance` executes it as far as it can go."""

    def __init__(
        self,
        queue: RunHost,
        definition: Definition,
        values: dict[str, Any],
        key: str | None,
        start_child: StartChild,
    ) -> None:
        self.id = uuid4()
        self.definition = definition
        self.parent: InlineRun | None = None
        self.chain = InlineChain[InlineRun]([self]) if definition.repeat else None
        self.iteration = 1
        self.expires_at: datetime | None = None
        """When the timeout of its parent's step passes."""
        self.has_waited = False
        self.is_advancing = False
        self.has_ended = False
        """Set once its end has been handled, so that no parent sees a chain between two of its runs."""
        self._start_child = start_child
        self._opened_at: dict[str, datetime] = {}
        self.name = definition.name
        self.key = key
        self._queue = queue
        self._definition = store(definition.as_json())
        self._workflow = DECLARED.get(self.name) if any(step.signature for step in definition.steps) else None
        self.input = values
        self.validation = InputValidation()
        self._created_at = self._queue.now
        self._steps = {step.step_id: _build_step(step) for step in definition.steps}
        missing = {
            f"jobs.{step.step_id}.run": f"Unknown task {step.task!r}. Import its module in the test."
            for step in self._graph
            if step.task and step.task not in WorkHandler.by_name
        }
        if missing:
            raise ApiError(STEPS_DO_NOT_MATCH, status=422, code="definition.invalid", fields=missing)
        self._handlers = {step.task: get_handler(step.task) for step in self._graph if step.task}
        self._arguments = RunArguments(self._definition, values, lambda name: self._handlers[name].kind.spec)
        self._jobs: dict[str, list[_Job]] = {step_id: [] for step_id in self._steps}
        self._causes: list[str] = []
        self._timeout: str | None = None
        self.exception: BaseException | None = None
        """What the first step that failed has raised."""
        self._deadlines: dict[str | None, datetime] = {}  # By step, and under None the run's own.
        if definition.timeout_s:
            self._deadlines[None] = queue.now + timedelta(seconds=definition.timeout_s)
        self._check_arguments(definition)

    def _check_arguments(self, definition: Definition) -> None:
        errors: dict[str, str] = {}
        for step in definition.steps:
            if step.task and not step.signature:
                errors |= list_argument_errors(step, [self._handlers[step.task].kind.spec], self._arguments)
        if errors:
            raise ApiError(STEPS_DO_NOT_MATCH, status=422, code="definition.invalid", fields=errors)

    @property
    def _validated_input(self) -> dict[str, Any]:
        return self.validation.values or self.input

    def _save_validation(self, validation: InputValidation) -> InputValidation:
        if not self.validation.by:
            self.validation = InputValidation(**store(validation.model_dump()))
        return self.validation

    @property
    def _graph(self) -> list[step_graph.Step]:
        return list(self._steps.values())

    @property
    def status(self) -> str:
        verb = decide_run_end(RunState(self._graph, has_timed_out=bool(self._timeout)))
        return _RUN_ENDS[verb] if verb else "running"

    @property
    def latest(self) -> "InlineRun":
        return self.chain.runs[-1] if self.chain else self

    def set_expiry(self, time: datetime | None) -> None:
        """Let a child time out at the `time` that its parent's step gives it."""
        self.expires_at = time
        if time:
            self._deadlines[None] = min(time, self._deadlines.get(None, time))

    def read_next_input(self) -> PassedInput | None:
        """Return the result of the `repeat` step, if it has one."""
        repeat = self.definition.repeat
        for job in self._jobs[repeat.step] if repeat else ():
            if job.status == "completed" and job.value is not None:
                return PassedInput.for_next_run(self.definition, job.value, job.snapshot)
        return None

    def as_json(self) -> dict[str, Any]:
        """Return the fields of `GET /v1/runs/{run_id}` that a test can use."""
        has_ended = self.status != "running"
        steps = [
            {
                "step_id": s.step_id,
                "status": s.status.value,
                "condition": s.condition.value,
                "for_each": s.for_each,
                "result": self._get_value(s),
            }
            for s in self._graph
        ]
        return {
            "id": self.id,
            "name": self.name,
            "status": self.status,
            "key": self.key,
            "input": self.input,
            "parent_id": self.parent and self.parent.id,
            **(self.chain.describe(self.iteration) if self.chain else {}),
            **asdict(step_graph.find_loose_ends(self._graph if has_ended else [])),
            "created_at": self._created_at,
            "closed_at": self._queue.now if has_ended else None,
            "steps": steps,
            "summary": {"causes": [{"text": text} for text in self._causes]} if has_ended else None,
        }

    def has_step(self, step_id: str) -> bool:
        return step_id in self._steps

    def list_results(self, step_id: str) -> list[JobResult]:
        return [job.as_result() for job in self._jobs[self._get_step(step_id).step_id]]

    def list_jobs(self, step_id: str) -> list[dict[str, Any]]:
        """Return the items of `GET /v1/runs/{run_id}/steps/{step_id}/results`."""
        jobs = self._jobs[self._get_step(step_id).step_id]
        return [{**dict(job.as_result()), "child_id": job.child and job.child.id} for job in jobs]

    def cancel(self, reason: str | None, *, is_timeout: bool = False) -> CancelOutcome:
        if self.status in ("completed", "failed"):
            raise _conflict(f"Run '{self.id}' has already ended ({self.status}).", "run.closed")
        if (plan := plan_cancellation(replace(self._state, chain=None))).action is CancelAction.REFUSE:
            return self._stop_chain(reason, is_timeout=is_timeout)
        for step in self._graph:
            if step.is_open and not (step.is_clean_up or step.is_cancelling):
                self._cancel_step(step.step_id)
        if reason:
            self._causes.append(reason)
        return plan.outcome

    @property
    def _state(self) -> RunState:
        repeat = self.definition.repeat
        return RunState(
            self._graph,
            has_timed_out=bool(self._timeout),
            chain=ChainState(repeat.step, self.read_next_input() is not None) if repeat else None,
            live_jobs={step.step_id: LiveJobs(unstarted=1) for step in self._graph},
            children={
                step.step_id: [child._state for child in self._list_open_children(step.step_id)]
                for step in self._graph
                if step.is_child
            },
        )

    def _stop_chain(self, reason: str | None, *, is_timeout: bool) -> CancelOutcome:
        """Keep a run that it is too late to cancel from repeating, or else raise `run.finishing`."""
        if is_timeout or not (self.chain and self._may_repeat):
            raise _conflict(f"It is too late to cancel run '{self.id}'.", "run.finishing")
        self.chain.cancel_reason = reason or ""
        return CancelOutcome.PENDING if self.read_next_input() is None else CancelOutcome.CANCELLED

    @property
    def _may_repeat(self) -> bool:
        repeat = self.definition.repeat
        return bool(repeat and (self._steps[repeat.step].is_open or self.read_next_input() is not None))

    def cancel_unstarted(self, reason: str, *, is_timeout: bool) -> None:
        """End the next run of a chain that was stopped while its previous run completed."""
        for step in self._graph:
            self._set(step.step_id, status=StepStatus.CANCELLED)
        self._causes += [reason] if reason else []
        self._timeout = reason if is_timeout else None

    def time_out(self, step_id: str | None) -> None:
        """Let a wait, an approval or a `receive` step expire, or else the run."""
        if not step_id:
            self.cancel(_TIMED_OUT, is_timeout=True)
            self._timeout = _TIMED_OUT
            return
        step = self._get_step(step_id)
        if step.is_child:
            for child in self._list_open_children(step_id):
                child.expire(None)
            return
        job = self._get_waiting_job(step_id)
        self._note_wait(step_id, self._deadlines.get(step_id, self._queue.now))
        if step.tool_id == WorkflowTool.WAIT or self._get_config(step_id).get("optional"):
            self._end(step_id, job, "completed")
        else:
            reason = _TIMEOUT_REASONS.get(WorkflowTool(step.tool_id), "not_received")
            self._end(step_id, job, "failed", "It timed out.", reason)

    def _note_wait(self, step_id: str, end: datetime) -> None:
        self.has_waited |= end - self._opened_at[step_id] >= linked_runs.MIN_WAIT

    def _get_config(self, step_id: str) -> dict[str, Any]:
        config: dict[str, Any] = self._definition["jobs"][step_id].get("config", {})
        return config

    def find_deadline(self) -> tuple[datetime, str | None] | None:
        """Return the next time at which a step or the run expires, and that step."""
        pending = [
            (time, step_id)
            for step_id, time in self._deadlines.items()
            if (self._steps[step_id].is_open if step_id else self.status == "running")
        ]
        return min(pending, key=lambda each: each[0], default=None)

    def expire(self, step_id: str | None) -> None:
        """Let the deadline that `find_deadline` has returned pass."""
        with suppress(ApiError):  # It is too late to stop a run that is past a pivot, or only cleaning up.
            self.time_out(step_id)
        self._deadlines.pop(step_id, None)

    def _start_timer(self, step: step_graph.Step) -> None:
        step_id = step.step_id
        now = self._opened_at[step_id] = self._queue.now
        if step.tool_id not in CONTROL_OPTIONS or step.is_child or not self._list_running(step_id):
            return
        config = self._get_config(step_id)
        if step.tool_id == WorkflowTool.RETEST:
            self._start_retest(step_id, RetestOptions.model_validate(config))
            return
        is_wait = step.tool_id == WorkflowTool.WAIT
        if not (is_wait or "until" in config):
            duration = parse_duration(config["timeout"]) if "timeout" in config else DEFAULT_TIMEOUT
            self._deadlines[step_id] = now + duration
            return
        try:
            duration = self._measure_wait(step)
        except ValueError as error:
            if not is_wait:  # A wait fails when its job runs.
                self._end(step_id, self._jobs[step_id][0], "failed", str(error), "no_time")
            return
        # An instant wait would make a subscription loop for ever, and could never be called off.
        if not is_wait or (duration and (self._queue.is_time_frozen or self.chain or step.unless)):
            self._deadlines[step_id] = now + duration

    def _measure_wait(self, step: step_graph.Step) -> timedelta:
        config = self._definition["jobs"][step.step_id]["config"]
        if not (until := config.get("until")):
            return parse_duration(config["duration"])
        return parse_end_time(self._read_source(until), self._queue.now)

    def _read_source(self, source: str) -> object:
        """Return the JSON value of `$input.NAME` or of a step's result."""
        if source.startswith(INPUT):
            return as_plain_json(self._validated_input.get(source.partition(".")[2]))
        return as_plain_json(self._get_value(self._steps[source]))

    def _start_retest(self, step_id: str, options: RetestOptions) -> None:
        self._deadlines[step_id] = self._queue.now + options.timeout
        try:
            parse_finding_id(self._read_source(options.finding), options.finding)
        except ValueError as error:
            self._end(step_id, self._jobs[step_id][0], "failed", str(error), "not_fixed")

    def end_retest(self, step_id: str, result: str) -> None:
        if self._get_step(step_id).tool_id != WorkflowTool.RETEST:
            raise _conflict(f"Step '{step_id}' is not a retest.", "step.not_retest")
        job = self._get_waiting_job(step_id)
        if result == "fixed":
            job.value = "The test has declared it fixed."
            self._end(step_id, job, "completed")
        else:
            self._end(step_id, job, "failed", f"The retest's result is {result}.", "not_fixed")

    def decide(self, step_id: str, reason: str | None, *, is_approved: bool) -> None:
        if not self._get_step(step_id).is_approval:
            raise _conflict(f"Step '{step_id}' is not an approval.", "step.not_approval")
        job = self._get_waiting_job(step_id)
        job.value = {"approved": is_approved, "by": "test", "reason": reason}
        self.has_waited = True
        if is_approved:
            self._end(step_id, job, "completed")
        else:
            self._end(
                step_id, job, "failed", f"test refused: {reason}" if reason else "test refused.", "refused"
            )

    def send(self, step_id: str, value: object, snapshot: str | None, key: str | None = None) -> None:
        step = self._get_step(step_id)
        if step.tool_id != WorkflowTool.RECEIVE:
            raise _conflict(f"Step '{step_id}' receives no value.", "step.not_receive")
        schema = self._definition["jobs"][step_id].get("config", {}).get("schema", {})
        if errors := list_schema_errors(schema, value, "value"):
            detail = f"The value does not fit step '{step_id}'. Correct the listed fields."
            raise ApiError(detail, status=422, code="step.value", fields=errors)
        value = store(add_tags(value))
        if self.chain:
            self.chain.add_value(step_id, key, value, snapshot, has_ended=self.status != "running")
            return
        if step.has_results:
            if self._jobs[step_id][0].value != value:
                raise _conflict(f"Step '{step_id}' has already received another value.", "step.received")
            return
        if not step.is_open:
            raise _conflict(f"Step '{step_id}' has already ended ({step.status}).", "step.closed")
        self._receive(step_id, value, snapshot)

    def _receive(self, step_id: str, value: object, snapshot: str | None) -> None:
        self._jobs[step_id] = [_Job(status="completed", value=value, snapshot=snapshot, may_have_effect=True)]
        self.has_waited = True
        self._set(step_id, has_results=True)
        self._count(step_id)

    def advance(self) -> bool:
        """Execute the run as far as it can go by itself, and return whether anything has changed."""
        has_changed = False
        self.is_advancing = True
        try:
            while self._change_steps() or self._end_waits() or self._run_next_job():
                has_changed = True
        finally:
            self.is_advancing = False
        return has_changed

    def _end_waits(self) -> bool:
        """Make one change to a running wait, `receive` step or child step, if there is one to make."""
        running = [step for step in self._graph if step.status is StepStatus.RUNNING]
        for step in sorted(running, key=lambda each: bool(each.unless)):
            step_id = step.step_id
            is_called_off = step_graph.is_called_off(step, self._graph)
            if step.is_child:
                if self._advance_children(step, is_called_off=is_called_off):
                    return True
            elif is_called_off:
                error = linked_runs.describe_call_off(step)
                self._end(step_id, self._jobs[step_id][0], "skipped", error, linked_runs.CALLED_OFF)
                return True
            elif step.is_receive and self.chain and (sent := self.chain.take_value(step_id)):
                self._receive(step_id, *sent)
                return True
            elif step.is_receive and self._deadlines[step_id] == self._opened_at[step_id]:
                self.time_out(step_id)  # Its time had already passed.
                return True
        return False

    def _list_open_children(self, step_id: str) -> list["InlineRun"]:
        latest = (job.child.latest for job in self._list_running(step_id) if job.child)
        return [child for child in latest if child.status == "running"]

    def _cancel_children(self, step_id: str, status: str, reason: str | None) -> None:
        """End a step's jobs that have no child yet, and cancel the children unless it is too late."""
        for job in self._list_running(step_id):
            if not job.child:
                job.end(status, None, reason)
        for child in self._list_open_children(step_id):
            with suppress(ApiError):
                child.cancel(None)

    def _advance_children(self, step: step_graph.Step, *, is_called_off: bool) -> bool:
        step_id = step.step_id
        options = ChildOptions.model_validate(self._get_config(step_id))
        if is_called_off:
            self._cancel_children(step_id, "skipped", linked_runs.CALLED_OFF)
        has_changed = False
        for job in self._list_running(step_id):
            if job.child and job.child.latest.has_ended:
                self._copy_outcome(step, job, job.child.latest, options, is_called_off=is_called_off)
                has_changed = True
        running = self._list_running(step_id)
        waiting = [job for job in running if not job.child]
        fails_fast = self._definition["jobs"][step_id].get("fail_fast")
        if fails_fast and step_graph.exceeds_tolerance(step, _count_jobs(self._jobs[step_id])):
            for job in waiting:
                job.end("cancelled")
        else:
            for job in waiting[: options.concurrency - len(running) + len(waiting)]:
                self._start_job(step, job, options)
                has_changed = True
        self._count(step_id)
        return has_changed or not self._steps[step_id].is_open

    def _start_job(self, step: step_graph.Step, job: _Job, options: ChildOptions) -> None:
        try:
            job.child = self._start_child(options.workflow, self._read_child_input(step, job, options))
        except (ApiError, InvalidInput) as error:
            job.exception = error
            job.end("failed", linked_runs.describe_refusal(str(error)), linked_runs.CHILD_NOT_STARTED)
            return
        job.child.parent = self
        job.child.set_expiry(self._queue.now + options.timeout if options.timeout else None)

    def _read_child_input(self, step: step_graph.Step, job: _Job, options: ChildOptions) -> PassedInput:
        source = step.for_each or options.input
        is_typed = options.is_typed
        if source is None:
            return PassedInput({}, InputValidation())
        if source.startswith(INPUT):
            index = job.subject_id.int - 1 if step.for_each else None
            return PassedInput(self.input, self.validation).select(source, index, is_typed=is_typed)
        if step.for_each:
            return PassedInput.from_result(job.spec["element"], job.spec.get("snapshot"), is_typed=is_typed)
        return PassedInput.from_result(*self._read_result(source), is_typed=is_typed)

    def _read_result(self, step_id: str | None) -> tuple[Any, str | None]:
        completed = (job for job in self._jobs.get(step_id or "", ()) if job.status == "completed")
        return next(((job.value, job.snapshot) for job in completed), (None, None))

    def _copy_outcome(
        self,
        step: step_graph.Step,
        job: _Job,
        child: "InlineRun",
        options: ChildOptions,
        *,
        is_called_off: bool,
    ) -> None:
        self._note_wait(step.step_id, self._queue.now)
        if any(
            step_graph.is_past_pivot(run._graph) for run in (child.chain.runs if child.chain else [child])
        ):
            self._set(step.step_id, is_pivot=True)
        if child.status == "completed":
            job.value, job.snapshot = child._read_result(options.result)
            job.may_have_effect = True
            job.end("completed")
            self._set(step.step_id, has_results=True)
            return
        outcome = child._describe_outcome()
        reason, error = outcome.describe(is_called_off=is_called_off)
        job.may_have_effect = outcome.may_have_effect
        job.exception = child.exception
        if step.is_cancelling and reason == linked_runs.CHILD_CANCELLED:
            job.end("cancelled")
        else:
            job.end("skipped" if reason == linked_runs.CALLED_OFF else "failed", error, reason)

    def _describe_outcome(self) -> ChildOutcome:
        steps = self._graph
        failures = [
            (step.step_id, job.reason, job.error)
            for step in steps
            for job in self._jobs[step.step_id]
            if step.status is StepStatus.FAILED and job.status == "failed"
        ]
        failures.sort(key=lambda each: each[1] != linked_runs.CHILD_UNSETTLED)
        has_effect = any(job.may_have_effect for s in steps if s.runs_code for job in self._jobs[s.step_id])
        failed_step, reason, error = failures[0] if failures else (None, None, None)
        return ChildOutcome(
            run_id=self.id,
            is_cancelled=self.status == "cancelled",
            timeout=self._timeout,
            failed_step=failed_step,
            reason=reason,
            error=error,
            owed_undos=step_graph.find_loose_ends(steps).owed_undos,
            is_past_pivot=step_graph.is_past_pivot(steps),
            has_standing_effect=self.iteration > 1 or (has_effect and not step_graph.is_saga(steps)),
        )

    def _get_step(self, step_id: str) -> step_graph.Step:
        if step_id not in self._steps:
            detail = f"Step '{step_id}' not found. Use one of: {', '.join(self._steps)}."
            raise ApiError(detail, status=404, code="step.not_found")
        return self._steps[step_id]

    def _get_waiting_job(self, step_id: str) -> _Job:
        step = self._get_step(step_id)
        if step.status is not StepStatus.RUNNING:
            raise _conflict(
                f"Step '{step_id}' is {step.status}.", "step.waiting" if step.is_open else "step.closed"
            )
        return self._jobs[step_id][0]

    def _get_value(self, step: step_graph.Step) -> Any:
        jobs = self._jobs[step.step_id]
        return jobs[0].value if len(jobs) == 1 and not step.for_each else None

    def _list_running(self, step_id: str) -> list[_Job]:
        return [job for job in self._jobs[step_id] if job.status == _RUNNING]

    def _set(self, step_id: str, **changes: Any) -> None:
        self._steps[step_id] = replace(self._steps[step_id], **changes)

    def _change_steps(self) -> bool:
        before = self._graph
        for step in unreachable_steps(RunState(self._graph, has_timed_out=bool(self._timeout))):
            self._set(step.step_id, status=StepStatus.SKIPPED)
        for step in list_unwanted(self._graph):
            if not (step.task and step.status is StepStatus.RUNNING):
                self._cancel_step(step.step_id)
        for step in ready_steps(RunState(self._graph, has_timed_out=bool(self._timeout))):
            if not self._jobs[step.step_id]:  # A value that came early already has its job.
                self._jobs[step.step_id] = (
                    self._list_undo_jobs(step) if step.undoes else self._list_jobs(step)
                )
            self._set(step.step_id, status=StepStatus.RUNNING, is_admitted=True, is_partial=step.is_partial)
            self._start_timer(step)
            self._count(step.step_id)
        return self._graph != before

    def _cancel_step(self, step_id: str) -> None:
        step = self._steps[step_id]
        if step.is_child and step.status is StepStatus.RUNNING:
            self._set(step_id, is_cancelling=True)
            self._cancel_children(step_id, "cancelled", None)
            return
        self._set(step_id, status=StepStatus.CANCELLED)
        for job in self._list_running(step_id):
            job.end("cancelled")

    def _list_jobs(self, step: step_graph.Step) -> list[_Job]:
        if not step.for_each:
            return [_Job()]
        if step.for_each in INVENTORY_SUBJECTS:
            return [_Job({"subject": each}) for each in self._queue.list_inventory(step.for_each)]
        if key := get_input_key(step.for_each):
            return _list_element_jobs(add_tags(self._validated_input.get(key)))
        source = self._steps[step.for_each]
        earlier = self._jobs[source.step_id]
        if source.for_each and (earlier or source.status is StepStatus.COMPLETED):
            return [
                _Job(
                    {"element": job.value, "snapshot": job.snapshot},
                    status=_RUNNING if job.status == "completed" else "skipped",
                    reason=None if job.status == "completed" else "no_element",
                    is_placeholder=job.is_placeholder,
                )
                for job in earlier
            ]
        if not earlier or earlier[0].status != "completed":
            return [_Job(status="skipped", is_placeholder=True)]
        return _list_element_jobs(earlier[0].value, earlier[0].snapshot)

    def _list_undo_jobs(self, undo: step_graph.Step) -> list[_Job]:
        step = self._steps[undo.needs[0]]
        effects = [job for job in self._jobs[step.step_id] if job.may_have_effect]
        if undo.is_partial and step.runs_code:
            effects = [job for job in effects if job.status != "completed"]
        handled = [job for job in effects if undo.handles_unknown or job.status == "completed"]
        jobs = []
        if undo.handles_unknown or bool(step.for_each) == bool(undo.for_each):
            jobs = [
                _Job({"undone": job.spec, "element": job.value}, job.subject_id, job.key) for job in handled
            ]
        elif handled or not effects:
            jobs = self._list_jobs(undo)
        if len(handled) < len(effects):
            error = f"The outcome of step {step.step_id!r} is unknown, which this undo does not handle."
            jobs.append(_Job(status="failed", error=error))
        return jobs

    def _end(
        self, step_id: str, job: _Job, status: str, error: str | None = None, reason: str | None = None
    ) -> None:
        job.end(status, error, reason)
        fails_fast = self._definition["jobs"][step_id].get("fail_fast")
        if fails_fast and step_graph.exceeds_tolerance(
            self._steps[step_id], _count_jobs(self._jobs[step_id])
        ):
            for other in self._list_running(step_id):
                other.end("cancelled")
        self._count(step_id)

    def _count(self, step_id: str) -> None:
        """End a step if its jobs have ended."""
        jobs = self._jobs[step_id]
        counts = _count_jobs(jobs)
        if not (status := step_graph.decide_step_end(self._steps[step_id], counts)):
            return
        self._set(
            step_id,
            status=status,
            has_results=any(job.status == "completed" and job.may_have_effect for job in jobs),
            has_unknown_outcome=any(job.may_have_effect and job.status != "completed" for job in jobs),
            has_failed_jobs=counts.failed > 0,
        )
        if status is StepStatus.FAILED and not self._steps[step_id].is_partial:
            failed = next(job for job in jobs if job.status == "failed")
            self._causes.append(f"Step {step_id} failed: {failed.error}")
            self.exception = self.exception or failed.exception

    def _run_next_job(self) -> bool:
        for step in self._graph:
            is_waiting = (
                step.tool_id in (WorkflowTool.WAIT, WorkflowTool.RETEST) and step.step_id in self._deadlines
            )
            if step.status is StepStatus.RUNNING and not (
                step.is_approval or step.is_receive or step.is_child or is_waiting
            ):
                job = self._list_running(step.step_id)[0]
                self._end(step.step_id, job, *self._run_job(step, job))
                return True
        return False

    def _run_job(self, step: step_graph.Step, job: _Job) -> tuple[str, str | None]:
        """Return a job's status and error. Retries and scans take no time."""
        handler = self._handlers.get(step.task or "")
        max_attempts = (handler and handler.kind.max_attempts) or DEFAULT_MAX_ATTEMPTS
        snoozes = InlineSnoozes()
        claims = count(1)
        for attempt in range(1, max_attempts + 1):
            try:
                job.value = snoozes.run(lambda: self._attempt(step, job, next(claims)))
            except _STEP_ERRORS as error:
                job.exception = error
                failure = build_failure(error, retry_on=handler.retry_on if handler else ())
                has_undo = any(each.undoes == step.step_id for each in self._graph)
                if failure.is_skip and (has_undo or step.is_pivot) and job.may_have_effect:
                    return "failed", step_graph.SKIPPED_AFTER_EFFECT
                if failure.is_skip:
                    return "skipped", str(error)
                logging.getLogger(__name__).exception("Attempt %d of step %s failed.", attempt, step.step_id)
                fault = self._find_fault(step.step_id)
                is_denied = fault and error is fault.error and isinstance(error, PermanentError)
                job.may_have_effect |= not (failure.had_no_effect or is_denied)
                if not failure.is_transient:
                    break
            else:
                job.may_have_effect = True
                return "completed", None
        return "failed", failure.message

    def _find_fault(self, step_id: str) -> Fault | None:
        return self._queue.faults.get((self.name, step_id)) or self._queue.faults.get((None, step_id))

    def _attempt(self, step: step_graph.Step, job: _Job, attempt: int) -> Any:
        fault = self._find_fault(step.step_id)
        if not fault or fault.times == 0:
            return self._execute(step, job, attempt)
        if fault.times is not None:
            fault.times -= 1
        if fault.is_after_effect:
            self._execute(step, job, attempt)
        raise fault.error

    def _execute(self, step: step_graph.Step, job: _Job, attempt: int) -> Any:
        if step.task:
            return self._call_task(step, job, attempt)
        if step.tool_id == WorkflowTool.WAIT:
            self._measure_wait(step)
        return None

    def _call_task(self, step: step_graph.Step, job: _Job, attempt: int) -> Any:
        handler = self._handlers[step.task or ""]
        for key in ((None, step.step_id), (self.name, step.step_id)):
            if key in self._queue.stubbed_results:
                handler = _with_result(handler, self._queue.stubbed_results[key])
        self._stub_step(step, job)
        payload, results = split_results(self._arguments.bind_job(step.step_id, job.spec, job.subject_id))
        try:
            payload = store(dump_plain(payload, "payload"))
        except InvalidInput as error:
            error.code = WRONG_ARGUMENTS
            raise
        request = AttemptRequest(
            id=uuid4(),
            workspace_id=self._queue.workspace_id,
            kind=handler.kind.name,
            payload=json.dumps(payload),
            attempt=attempt,
            signature=self._definition["jobs"][step.step_id].get("signature"),
            results=results,
        )
        result = self._queue.run_attempt(handler, request, self._workflow)
        if request.signature:
            result, job.snapshot = detach_snapshot(result)
        return result

    def _stub_step(self, step: step_graph.Step, job: _Job) -> None:
        """Answer the calls of `current_step()`."""
        above = step_graph.find_upstream({each.step_id: each.needs for each in self._graph}, step.step_id)
        upstream = [each for each in self._graph if each.step_id in above]
        current = Step(
            run_id=self.id,
            step_id=step.step_id,
            idempotency_key=job.key,
            upstream={each.step_id: each.status.value for each in upstream},
            tasks={s.step_id: StepTask(name=s.task, is_fan_out=bool(s.for_each)) for s in upstream if s.task},
        )

        def get_results(request: tuple[str, UUID | None]) -> list[JobResult]:
            step_id, after = request
            if step_id not in above:
                detail = f"Step {step.step_id!r} does not need {step_id!r}. Add it to `needs`."
                raise PermanentError(detail, code="step.not_needed")
            source = self._steps[step_id]
            is_unused = source.is_receive and source.has_results and source.status is not StepStatus.COMPLETED
            return [] if after or (is_unused and step_id != step.undoes) else self.list_results(step_id)

        def get_result(request: tuple[str, UUID]) -> list[JobResult]:
            return [each.as_result() for each in self._jobs[request[0]] if each.subject_id == request[1]]

        sources = JobSources(
            definition=self._definition,
            input=self.input,
            validation=self.validation,
            step_id=step.step_id,
            subject_id=job.subject_id,
            spec=job.spec,
        )
        self._queue.stub(GET_JOB_SOURCES, lambda _: sources)
        self._queue.stub(SAVE_VALIDATION, self._save_validation)
        self._queue.stub(GET_STEP, lambda _: current.model_copy(update={"input": self._validated_input}))
        self._queue.stub(GET_JOB_RESULTS, get_results)
        self._queue.stub(GET_JOB_RESULT, get_result)


def _with_result(handler: WorkHandler[Any], result: object) -> WorkHandler[Any]:
    """Return a copy of a handler that reads its arguments as usual, but calls no function."""
    stub = object.__new__(type(handler))  # `copy` would follow a task's `__reduce__`.
    vars(stub).update(vars(handler), run=lambda _: result)
    return stub


def _list_element_jobs(stored: object, snapshot: str | None = None) -> list[_Job]:
    if (elements := list_members(stored)) is None:
        return [_Job(status="failed", error="`for_each` needs a list.", reason=_NO_LIST, is_placeholder=True)]
    specs = describe_elements(elements, snapshot)
    return [_Job(spec, UUID(int=position)) for position, spec in enumerate(specs, 1)]


def _count_jobs(jobs: Sequence[_Job]) -> StepCounts:
    found = Counter(job.status for job in jobs)
    is_intolerable = any(job.reason in (_NO_LIST, linked_runs.CHILD_UNSETTLED) for job in jobs)
    return StepCounts(
        len(jobs), found[_RUNNING], found["failed"], found["cancelled"], found["skipped"], is_intolerable
    )


def _conflict(detail: str, code: str) -> ApiError:
    return ApiError(detail, status=409, code=code)
