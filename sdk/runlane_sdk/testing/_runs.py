"""The runs, steps and jobs of a test. They stand for the server's rows, and decide nothing."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum
from functools import lru_cache
from typing import Any, Final
from uuid import UUID, uuid4

from runlane_sdk._engine.arguments import RunArguments
from runlane_sdk._engine.definitions.model import Definition, StepDefinition
from runlane_sdk._engine.definitions.task_fit import STEPS_DO_NOT_MATCH, list_argument_errors
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.job_specs import FIRST_SUBJECT, NO_ELEMENT, TASK_SKIPPED, derive_key
from runlane_sdk._engine.key_waits import IfRunning
from runlane_sdk._engine.linked_runs import CALLED_OFF
from runlane_sdk._engine.refusals import build_conflict
from runlane_sdk._engine.run_state import StopRequest
from runlane_sdk._engine.step_graph import Condition, LooseEnds, StepStatus, WorkflowTool
from runlane_sdk._engine.stored_stops import StoredStop
from runlane_sdk._values.round_trip import store
from runlane_sdk.errors import ApiError, InvalidInput
from runlane_sdk.handlers import WorkHandler
from runlane_sdk.kinds import KindSpec
from runlane_sdk.steps import JobResult
from runlane_sdk.testing._chains import InlineChain, SentValue
from runlane_sdk.workflows import DECLARED

NO_LOOSE_ENDS: Final = LooseEnds([], [], [])


class JobStatus(StrEnum):
    PENDING = "pending"
    IN_PROGRESS = "in_progress"
    COMPLETED = "completed"
    FAILED = "failed"
    SKIPPED = "skipped"
    CANCELLED = "cancelled"


@dataclass(frozen=True)
class Outcome:
    """How a job ends. With a `reason`, it fails or is skipped."""

    reason: str | None = None
    error: str | None = None
    value: Any = None
    snapshot: str | None = None
    exception: BaseException | None = None

    @property
    def status(self) -> JobStatus:
        if self.reason in (TASK_SKIPPED, NO_ELEMENT, CALLED_OFF):
            return JobStatus.SKIPPED
        return JobStatus.FAILED if self.reason else JobStatus.COMPLETED


@dataclass(eq=False)
class Job:
    subject_id: UUID
    spec: dict[str, Any] = field(default_factory=dict)
    id: UUID = field(default_factory=uuid4)
    status: JobStatus = JobStatus.PENDING
    outcome: Outcome = field(default_factory=Outcome)
    report: Outcome | None = None
    """How its task has ended. The job shows that only when its run is advanced."""
    possible_effects: int = 0
    """How many of its attempts, or children, may have had an effect."""
    is_kept: bool = False
    """Whether its outcome is that of a job in an earlier run."""
    child: "InlineRun | None" = None
    lacks_result: bool = False
    """Whether its child has skipped the step that gives the result."""
    is_reuse: bool = False
    """Whether it has the result of a child that it did not start."""
    awaited: "InlineRun | None" = None
    """The run that must end before its child can have its key."""
    expires_at: datetime | None = None
    recorded_in: UUID | None = None
    """The run in which a person has recorded its result."""
    unread: SentValue | None = None
    """The value that it undoes, if its chain has not read that."""

    @property
    def is_live(self) -> bool:
        return self.status in (JobStatus.PENDING, JobStatus.IN_PROGRESS)

    @property
    def is_completed(self) -> bool:
        return self.status is JobStatus.COMPLETED

    @property
    def is_outcome_unknown(self) -> bool:
        return self.possible_effects > 0 and not (self.is_live or self.is_completed)

    @property
    def identity(self) -> str:
        """What names its element in any run. It is empty in a step that runs once."""
        return str(self.spec.get("identity", ""))

    def start_attempt(self) -> None:
        self.status = JobStatus.IN_PROGRESS
        self.possible_effects += 1

    def end_attempt(self, report: Outcome | None, *, had_no_effect: bool = False) -> None:
        """End an attempt, with a `report` if it was the last. A cancelled job ignores it."""
        if self.is_live:
            self.report = report
            self.possible_effects -= had_no_effect

    def end(self, outcome: Outcome) -> None:
        self.status = outcome.status
        self.outcome = outcome

    def as_result(self) -> JobResult:
        is_placeholder = self.subject_id == FIRST_SUBJECT and "reason" in self.spec
        return JobResult(
            subject_id=self.subject_id,
            status=self.status.value,
            value=self.outcome.value,
            snapshot=self.outcome.snapshot,
            reason=self.outcome.reason,
            error=self.outcome.error,
            is_placeholder=is_placeholder and self.spec.get("position") is None,
        )


@dataclass(eq=False)
class InlineStep:
    """A step of a run. `Step` and `InheritedStep` describe the fields that have their names."""

    definition: StepDefinition
    options: Mapping[str, Any]
    """Its entry in the stored definition."""
    key_seed: UUID
    is_pivot: bool
    status: StepStatus = StepStatus.WAITING
    jobs: list[Job] = field(default_factory=list)
    """A copied step shares this list with the run that has executed it."""
    is_admitted: bool = False
    is_cancelling: bool = False
    is_partial: bool = False
    is_forced: bool = False
    is_settled: bool = False
    copied_from: UUID | None = None
    resumes: Sequence[UUID] | None = None
    received: Outcome | None = None
    message: SentValue | None = None
    """In a chain, the message that has brought what it has `received`."""
    unread: list[SentValue] = field(default_factory=list)
    """The values that an undo has taken over from its chain."""
    opened_at: datetime | None = None
    closed_at: datetime | None = None
    deadline: datetime | None = None

    @property
    def id(self) -> str:
        return self.definition.step_id

    @property
    def config(self) -> Mapping[str, Any]:
        config: Mapping[str, Any] = self.options.get("config", {})
        return config

    @property
    def is_open(self) -> bool:
        return self.status in (StepStatus.WAITING, StepStatus.RUNNING)

    @property
    def runs_code(self) -> bool:
        return bool(self.definition.task) or self.uses(WorkflowTool.CHILD)

    @property
    def result(self) -> Outcome:
        """The outcome of its first completed job, or an empty one."""
        return next((job.outcome for job in self.jobs if job.is_completed), Outcome())

    @property
    def value(self) -> Any:
        """The value of its job, if it runs once."""
        return self.jobs[0].outcome.value if len(self.jobs) == 1 and not self.definition.for_each else None

    def uses(self, tool: WorkflowTool) -> bool:
        return self.definition.tool_id == tool

    def list_jobs(self, status: JobStatus) -> list[Job]:
        return [job for job in self.jobs if job.status is status]

    def cancel_jobs(self, *statuses: JobStatus) -> None:
        for job in self.jobs:
            if job.status in statuses:
                job.status = JobStatus.CANCELLED

    def get_key(self, job: Job) -> str:
        """Return a job's idempotency key."""
        return job.spec.get("key") or derive_key(self.key_seed, self.id, job.identity)

    def require_open(self) -> None:
        if not self.is_open:
            raise build_conflict(f"Step '{self.id}' has already ended ({self.status}).", "step.closed")


def get_handler(name: str) -> WorkHandler[Any]:
    if name not in WorkHandler.by_name:
        raise InvalidInput(f"Unknown task {name!r}. Import its module in the test.", code="kind.unknown")
    return WorkHandler.by_name[name]


@lru_cache(256)
def _get_spec(handler: WorkHandler[Any]) -> KindSpec:
    """Cached, because building a task's JSON schema takes longer than executing a run."""
    return handler.kind.spec


class Program:
    """A definition with its input and its tasks, which a run shares with its reruns.

    Raises:
        ApiError: `definition.invalid` if a task is unknown, or does not take its step's arguments.
    """

    def __init__(self, definition: Definition, values: Mapping[str, object]) -> None:
        self.definition = definition
        self.document: dict[str, Any] = store(definition.as_json())
        self.input: dict[str, Any] = store(values)
        is_declared = any(step.signature for step in definition.steps)
        self.workflow = DECLARED.get(definition.name) if is_declared else None
        self.undone = {step.needs[0] for step in definition.steps if step.condition is Condition.UNDO}
        """The steps that have an undo."""
        errors = {
            f"jobs.{step.step_id}.run": f"Unknown task {step.task!r}. Import its module in the test."
            for step in definition.steps
            if step.task and step.task not in WorkHandler.by_name
        }
        if errors:
            raise ApiError(STEPS_DO_NOT_MATCH, status=422, code="definition.invalid", fields=errors)
        self.handlers = {step.task: get_handler(step.task) for step in definition.steps if step.task}
        self.arguments = RunArguments(self.document, self.input, lambda name: _get_spec(self.handlers[name]))
        for step in definition.steps:
            if step.task and not step.signature:
                errors |= list_argument_errors(step, [_get_spec(self.handlers[step.task])], self.arguments)
        if errors:
            raise ApiError(STEPS_DO_NOT_MATCH, status=422, code="definition.invalid", fields=errors)


@dataclass(frozen=True)
class RunLinks:
    """A run's place below its parent and in its chain."""

    first_input: Mapping[str, Any]
    """The input by which `reuse` and a parent's rerun recognize the same work."""
    parent: "InlineRun | None" = None
    expires_at: datetime | None = None
    """When the timeout of its parent's step passes."""
    chain: InlineChain | None = None
    previous_id: UUID | None = None
    iteration: int = 1
    burst_length: int = 1
    scheduled_at: datetime | None = None


@dataclass(frozen=True)
class Stop:
    """A request to stop a run, and its reason."""

    request: StopRequest = StopRequest.CANCEL
    reason: str | None = None


TIMEOUT: Final = Stop(StopRequest.TIMEOUT, "The run timed out.")


class InlineRun:
    def __init__(
        self,
        run_id: UUID,
        program: Program,
        key: str | None,
        links: RunLinks,
        validation: InputValidation,
        now: datetime,
        concurrency_key: str | None,
        key_wait: IfRunning | None,
    ) -> None:
        definition = program.definition
        self.id = run_id
        self.name = definition.name
        self.program = program
        self.key = key
        self.links = links
        self.validation = validation
        self.steps = {
            step.step_id: InlineStep(step, program.document["jobs"][step.step_id], self.id, step.pivot)
            for step in definition.steps
        }
        self.status = "accepted"
        self.created_at = now
        self.closed_at: datetime | None = None
        self.deadline = links.expires_at
        self.concurrency_key = concurrency_key
        self.key_wait = key_wait
        self.is_queued = True
        self.is_reused = False
        """Whether a parent that did not start it has taken its result."""
        if not (concurrency_key or key_wait):
            self.begin(now)
        self.earlier_runs: list[InlineRun] = []
        """The runs that it repeats, oldest first."""
        self.successor: InlineRun | None = None
        """Its rerun."""
        self.next: InlineRun | None = None
        """The next run of its chain."""
        self.stop_request: StoredStop | None = None
        self.timeout: str | None = None
        """If it ran out of time, the sentence that says so."""
        self.is_held = False
        """Whether its next run could not start. The test has been told so, by an exception."""
        self.is_given_up = False
        self.own_queue = InlineChain(run_id)
        self.loose_ends = NO_LOOSE_ENDS
        self.causes: list[str] = []
        self.exception: BaseException | None = None
        """What the first step that failed has raised."""

    def begin(self, now: datetime) -> None:
        """Leave the queue. The workflow's timeout counts from now."""
        self.is_queued = False
        self.status = "running"
        if timeout_s := self.program.definition.timeout_s:
            own_deadline = now + timedelta(seconds=timeout_s)
            self.deadline = min(own_deadline, self.deadline or own_deadline)

    @property
    def pending_stop(self) -> Stop | None:
        if not (self.stop_request and self.stop_request.pending):
            return None
        if self.stop_request.pending is StopRequest.TIMEOUT:
            return TIMEOUT
        return Stop(reason=self.stop_request.audit["reason"])

    @property
    def chain_stop(self) -> Stop | None:
        if not (self.stop_request and self.stop_request.stops_chain):
            return None
        return Stop(reason=self.stop_request.audit["reason"])

    @property
    def cancellation(self) -> str | None:
        outcome = self.stop_request.outcome if self.stop_request else None
        return None if outcome is None else outcome.value

    @property
    def queue(self) -> InlineChain:
        """The signals that were sent to it, and those that it keeps for its children."""
        return self.links.chain or self.own_queue

    @property
    def is_open(self) -> bool:
        return self.closed_at is None

    @property
    def validated_input(self) -> dict[str, Any]:
        return self.validation.values or self.program.input

    @property
    def root(self) -> "InlineRun":
        return self.links.parent.root if self.links.parent else self

    def follow(self) -> Iterator["InlineRun"]:
        """Yield this run, and then the next runs and reruns that continue it."""
        run: InlineRun | None = self
        while run:
            yield run
            run = run.next or run.successor

    @property
    def last(self) -> "InlineRun":
        *_, last = self.follow()
        return last

    @property
    def latest(self) -> "InlineRun":
        """The latest run of its chain, or else this run."""
        return self.last if self.links.chain else self

    def get_step(self, step_id: str) -> InlineStep:
        if step_id not in self.steps:
            detail = f"Step '{step_id}' not found. Use one of: {', '.join(self.steps)}."
            raise ApiError(detail, status=404, code="step.not_found")
        return self.steps[step_id]

    def list_executions(self, step_id: str) -> list[tuple[UUID, InlineStep]]:
        """Return a step of each run that did not copy it, with that run's ID, from the oldest to this one."""
        steps = ((run.id, run.steps[step_id]) for run in (*self.earlier_runs, self))
        return [(run_id, step) for run_id, step in steps if not step.copied_from]

    def close_step(self, step: InlineStep, status: StepStatus, now: datetime) -> None:
        step.status = status
        step.closed_at = now
        if status is StepStatus.FAILED and not step.is_partial:
            for job in step.list_jobs(JobStatus.FAILED)[:1]:
                self.causes.append(f"Step {step.id} failed: {job.outcome.error}")
                self.exception = self.exception or job.outcome.exception

    def require_open(self) -> None:
        if not self.is_open:
            raise build_conflict(f"Run '{self.id}' has already ended ({self.status}).", "run.closed")
