"""What a task can read about the run whose step it is."""

import json
from collections.abc import Coroutine, Iterator
from datetime import datetime
from functools import cached_property, lru_cache
from importlib import import_module
from typing import Any, Final, TypeVar, overload
from uuid import UUID

from pydantic import BaseModel, Field, PydanticUserError, ValidationError

from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._values.codec import Codec
from runlane_sdk._values.large_values import LoadText, expand, expand_snapshot
from runlane_sdk._values.untyped import Untyped, as_plain_json
from runlane_sdk._values.values import ValueType
from runlane_sdk.client import read_inventory
from runlane_sdk.effects import Function
from runlane_sdk.errors import InvalidInput, PermanentError
from runlane_sdk.handlers import WorkHandler, call_worker, current_context
from runlane_sdk.models import Finding, Host, Service
from runlane_sdk.runs import StepRef
from runlane_sdk.tasks import Task

T = TypeVar("T")
_get_codec: Final = lru_cache(Codec[Any])


class JobResult(BaseModel, frozen=True):
    """The outcome of one job of a step."""

    subject_id: UUID
    """The host, service or finding, the run for a step that runs once, or a stand-in for an element."""
    host: str | None = None
    """The name or address of the subject's host, if it has one."""
    status: str = "completed"
    """`completed`, `failed`, `cancelled` or `skipped`."""
    value: Any = None
    """The task's return value, or the decision on an approval."""
    reason: str | None = None
    """For a job that failed or was skipped, a code such as `task_failed` or `refused`."""
    error: str | None = None
    """The error of a failed job, or the reason for a skipped one. Like a log, it has credentials masked."""
    is_placeholder: bool = Field(default=False, repr=False)
    """Whether it stands for no element, because the step that should have returned the list did not."""
    snapshot: str | None = Field(default=None, repr=False)
    """What the SDK needs to restore the value exactly, if its JSON is not enough."""

    def expand(self, load: LoadText) -> "JobResult":
        """Return a copy whose large parts have been fetched with `load`."""
        parts = {"value": expand(self.value, load), "snapshot": expand_snapshot(self.snapshot, load)}
        return self.model_copy(update=parts)


class StepTask(BaseModel, frozen=True):
    """The task of an upstream step, by which its results are restored."""

    name: str
    result_type: str = ""
    """See `WorkKind.result_type`."""
    is_fan_out: bool = False

    def decode(self, value: object, as_type: Any = None, snapshot: str | None = None) -> Any:
        """Convert a stored result to `as_type`, or to the type that the task returned.

        Raises:
            InvalidInput: The type is not known here, or the value does not fit it (`step.result_type`).
        """
        handler = WorkHandler.by_name.get(self.name)
        if self.result_type and not handler and as_type is None:
            raise InvalidInput(
                f"Task {self.name} returns {self.result_type}, but this worker has not imported it. Import "
                "its module, or name the type: `as_type` of result() and results(), or an annotation on the "
                "parameter that gets the element.",
                code="step.result_type",
            )
        try:
            if as_type is not None:
                return _get_codec(as_type).decode(json.dumps(as_plain_json(value)))
            if snapshot:
                writer = handler.result_type if isinstance(handler, Task) else ValueType(Untyped)
                return writer.restore_result(value, snapshot, import_module)
            return (handler.decode_result if handler else _get_codec(Untyped).decode)(json.dumps(value))
        except (ValidationError, PydanticUserError) as error:
            problem = error.errors()[0]["msg"] if isinstance(error, ValidationError) else "Unsupported type"
            detail = (
                f"The result of task {self.name} does not match {as_type or 'its return annotation'}: "
                f"{problem}. Correct the type, or read the JSON with as_type=Any."
            )
            raise InvalidInput(detail, code="step.result_type") from None


class Step(BaseModel, frozen=True):
    """Information about the workflow step that is currently running. Get it from `current_step()`.

    Attributes:
        run_id: The run's ID.
        step_id: The step's name.
    """

    run_id: UUID
    step_id: str
    idempotency_key: str
    """A UUID to pass to external services, so that they can ignore a repeated request.

    Each element of a fan-out has its own key. The key stays the same across retries and reruns, until the
    step is compensated or a completed run is repeated. A compensation gets the key of the job it reverses.
    """
    stored_input: dict[str, Any] = Field({}, alias="input", repr=False)
    """The input with references in place of its large fields. Use `input`."""
    scheduled_at: datetime | None = None
    """When the run's schedule was due, in the schedule's time zone and without jitter. A rerun keeps it."""
    upstream: dict[str, str] = {}
    """The status of each step that this one needs, directly or not."""
    tasks: dict[str, StepTask] = Field({}, repr=False)
    """By step id, the tasks of the `upstream` steps."""

    @cached_property
    def input(self) -> dict[str, Any]:
        """The run's input, as JSON values. Its large fields are loaded when you first read it."""
        values: dict[str, Any] = expand(self.stored_input, _load_text)
        return values

    def results(self, step: str | StepRef[object] | WorkHandler[Any], as_type: Any = None) -> list[JobResult]:
        """Return the outcome of every job of an earlier step, including failed and skipped jobs.

        For a fan-out step, the outcomes are in the order of the elements.

        Args:
            step: A step that the current step depends on, given as a reference, a name or a task.
            as_type: The type to convert the values to. Defaults to the task's return type.

        Raises:
            PermanentError: The step is not upstream (`step.not_needed`), its jobs are past their retention
                period (`step.pruned`), or a value's type cannot be restored (`step.result_type`).
        """
        step_id, found = self._find(step), list[JobResult]()
        while page := call_worker(GET_JOB_RESULTS, (step_id, found[-1].subject_id if found else None)):
            found += [job.expand(_load_text) for job in page]
        task = self.tasks.get(step_id)
        return [
            job.model_copy(update={"value": task.decode(job.value, as_type, job.snapshot)})
            if task and job.status == "completed"
            else job
            for job in found
        ]

    @overload
    def result(self, step: Task[..., Coroutine[Any, Any, T]]) -> T: ...
    @overload
    def result(self, step: Task[..., T]) -> T: ...
    @overload
    def result(self, step: str | StepRef[object] | WorkHandler[Any], as_type: Any = None) -> Any: ...
    def result(self, step: str | StepRef[object] | WorkHandler[Any], as_type: Any = None) -> Any:
        """Return the value of an `upstream` step that ran once.

        `step` and `as_type` are as for `results`.

        Raises:
            PermanentError: As for `results`, or the step has no single completed job (`step.no_result`).
        """
        task = self.tasks.get(step_id := self._find(step))
        match [] if task and task.is_fan_out else self.results(step_id, as_type):
            case [JobResult(status="completed", host=None, value=value)]:
                return value
        raise PermanentError(
            f"Step {step_id!r} has no single result, because it did not complete or has `for_each`. "
            "Use results(), or look at `upstream` first.",
            code="step.no_result",
        )

    def _find(self, step: str | StepRef[object] | WorkHandler[Any]) -> str:
        if isinstance(step, str):
            return step
        if isinstance(step, StepRef):
            return step.step_id
        step_ids = [step_id for step_id, task in self.tasks.items() if task.name == step.kind.name]
        if len(step_ids) != 1:
            raise PermanentError(
                f"Task {step.kind.name} runs in {len(step_ids)} of the steps that {self.step_id!r} needs. "
                f"Pass a step's id: {', '.join(step_ids or self.upstream) or 'there is none'}.",
                code="step.not_needed",
            )
        return step_ids[0]

    def hosts(self, **filters: object) -> Iterator[Host]:
        """List the run's hosts. `filters` are those of `Client.hosts` in a task."""
        return map(Host.model_validate, read_inventory("hosts", filters | {"selected_by": self.run_id}))

    def services(self, **filters: object) -> Iterator[Service]:
        """List the open services of the run's hosts. `filters` are those of `Client.services`."""
        return map(Service.model_validate, read_inventory("services", filters | {"selected_by": self.run_id}))

    def findings(self, **filters: object) -> Iterator[Finding]:
        """List the open findings of the run's hosts, whichever run has found them.

        `filters` are those of `Client.findings`, such as `severity="high"`.
        """
        return map(Finding.model_validate, read_inventory("findings", filters | {"selected_by": self.run_id}))


class JobSources(BaseModel, frozen=True):
    """Where the arguments of a running job come from, as they are stored."""

    definition: dict[str, Any]
    input: dict[str, Any]
    validation: InputValidation | None
    """None in the reruns of a run whose steps have validated only what they took."""
    step_id: str
    subject_id: UUID
    spec: dict[str, Any]
    """The job's `element` and its `snapshot`, and under `undone` those of the job that it undoes."""


class ValueVersion(BaseModel, frozen=True):
    """A stored value, or what a conversion has made of it."""

    id: UUID | None = None
    """Set for an output that has been stored."""
    value: Any = None
    snapshot: str | None = None
    is_changed: bool = False
    """For a new output, whether its JSON differs from what it was converted from."""


class Convertible(BaseModel, frozen=True):
    """A stored value that a worker may have to convert, or that has been converted before."""

    source: str
    """`$input`, or a step."""
    name: str
    """Stands for the value in its run, and in that run's reruns."""
    original: ValueVersion | None
    outputs: list[ValueVersion]
    """These two have what fits the worker's JSON Schemas, oldest first."""
    latest: Any
    """What to convert: the JSON of the last output that an attempt has used, or else of the original."""
    known: list[UUID]
    """All stored outputs."""


class ConversionUse(BaseModel, frozen=True):
    """The output that an attempt has chosen for a `Convertible`."""

    source: str
    name: str
    known: list[UUID]
    version: ValueVersion


class ConversionVerdict(BaseModel, frozen=True):
    """Why an attempt cannot go on with its outputs. If nothing is set, it can."""

    is_stale: bool = False
    wait_s: float = 0
    """Set while an approval is being asked again."""
    refused_by: str | None = None


class Adaptation(BaseModel, frozen=True):
    """How a worker runs a step whose data another release has written."""

    arguments: dict[str, str]
    config: dict[str, Any]
    """These two replace those in the run's definition."""
    values: dict[str, Any] = {}
    """The stored values that the worker reads differently, such as without a field that nobody has set.

    A key is `$input`, `$input.NAME`, `$element` or a `name_result`.
    """
    convertible: dict[str, Convertible] = {}
    """By `$input` or a `name_result`."""


class StepToCheck(BaseModel, frozen=True):
    """A remaining step of a `RunToCheck`."""

    step_id: str
    adaptation: Adaptation
    pending: list[str]
    """The parameters whose values do not exist yet."""


class RunToCheck(BaseModel, frozen=True):
    """The stored values of a run, with their large parts, and the steps that have yet to read them."""

    run_id: UUID
    name: str
    release: str | None
    through: str | None
    """Set if it describes a child or a next iteration, which this step of the run is yet to start."""
    definition: dict[str, Any]
    input: dict[str, Any] | None
    validation: InputValidation | None
    results: dict[str, list[JobResult]]
    steps: list[StepToCheck]


def name_result(step_id: str, subject_id: UUID) -> str:
    return f"{step_id}/{subject_id}"


ADAPT_STEP: Final = Function("runs.adapt_step", UUID, Adaptation)
"""Takes the running item's id. Fails with `work.unreadable` if the run's data does not fit the worker."""
USE_CONVERSIONS: Final = Function("runs.use_conversions", list[ConversionUse], ConversionVerdict)
"""Stores the new outputs among those that the running item is about to use."""
GET_STEP: Final = Function("runs.get_step", UUID, Step)
"""Takes the running item's id."""
GET_JOB_RESULTS: Final = Function("runs.get_job_results", tuple[str, UUID | None], list[JobResult])
"""Returns a page of a step's results, after those of a subject."""
GET_JOB_RESULT: Final = Function("runs.get_job_result", tuple[str, UUID], list[JobResult])
"""Returns a step's result for one subject, if there is one."""
GET_JOB_SOURCES: Final = Function("runs.get_job_sources", UUID, JobSources)
"""Takes the running item's id."""
GET_LARGE_VALUE: Final = Function("runs.get_large_value", str, str)
"""Takes the digest in a reference, and returns the value's JSON text."""
SAVE_VALIDATION: Final = Function("runs.save_validation", InputValidation, InputValidation)
"""Stores the validated input of the running item's run, unless it has one. Returns the one that it has."""


def _load_text(digest: str) -> str:
    return call_worker(GET_LARGE_VALUE, digest)


def current_step() -> Step:
    """Return the workflow step that is running. Outside a run, raise `PermanentError` (`step.none`).

    ```python
    payments.charge(customer, total, key=current_step().idempotency_key)
    ```
    """
    return call_worker(GET_STEP, current_context().item.id)
