"""The handle of a run, and the typed references to its steps."""

import asyncio
import logging
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from typing import Any, Final, Generic, Protocol, Self, cast
from uuid import UUID

from pydantic import BaseModel, ValidationError
from typing_extensions import TypeVar

from runlane_sdk._discovery import is_importing
from runlane_sdk._engine.arguments import INPUT
from runlane_sdk._engine.input_types import InputType
from runlane_sdk._engine.step_graph import UNSUCCESSFUL, Condition
from runlane_sdk._values.conversions import Converter
from runlane_sdk._values.large_values import expand, expand_snapshot
from runlane_sdk._values.snapshots import FindModule, take_snapshot
from runlane_sdk._values.untyped import as_plain_json
from runlane_sdk._values.values import ValueType, dump_undeclared
from runlane_sdk.client import QUEUE_OVERRIDES, Client
from runlane_sdk.errors import ApiError, InvalidInput, PermanentError, RunFailed
from runlane_sdk.models import Run
from runlane_sdk.outcomes import CancelOutcome
from runlane_sdk.tasks import FUNCTION_ATTRIBUTES, Task

T = TypeVar("T")
InputT = TypeVar("InputT", default=Any)
T_co = TypeVar("T_co", covariant=True)


class Decision(BaseModel, frozen=True):
    """The result of an approval: whether it was `approved`, `by` whom, and the `reason` that they gave."""

    approved: bool
    by: str | None
    reason: str | None


@dataclass(frozen=True, eq=False)
class StepRef(Generic[T_co]):
    """A typed reference to a workflow step. Pass it to `needs` or `RunHandle.result`.

    `Workflow.step` and the other methods that add a step return a `StepRef`. Calling the reference runs the
    step's function directly in the current process, which is useful in unit tests.

    Attributes:
        workflow: The name of the step's workflow.
        step_id: The name of the step.
    """

    workflow: str
    step_id: str
    result_type: Any = field(repr=False)
    """For a fan-out, a list of its task's return type."""
    document: Mapping[str, Any] = field(repr=False)
    """Its entry in the definition."""
    task: Task[..., Any] | None = field(default=None, repr=False)
    """The task that runs the step's function."""
    defaulted: tuple[str, ...] = field(default=(), repr=False)
    """The parameters that get their defaults."""
    fixed: Mapping[str, object] = field(default_factory=dict, repr=False)
    """The Python values of its `config`."""

    def __post_init__(self) -> None:
        if self.task:  # For `help`, `inspect.signature` and decorators.
            names = (*FUNCTION_ATTRIBUTES, "__wrapped__")
            vars(self).update({name: getattr(self.task, name, None) for name in names})

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if not self.task:
            raise TypeError(f"Step {self.step_id!r} has no function to call. Start a run of its workflow.")
        return self.task(*args, **kwargs)

    def __bool__(self) -> bool:
        """Raise `TypeError`, because a function that tests a reference has forgotten to take its result.

        During an import, this only warns, so that an application which is already deployed still loads.
        """
        name = self.step_id
        problem = (
            f"{name!r} refers to a step of the workflow {self.workflow!r}, and is neither true nor false. To "
            f"use its result, add the parameter `{name}` to the function."
        )
        if not is_importing():
            raise TypeError(problem)
        logging.getLogger(__name__).warning(problem)
        return True

    def __reduce__(self) -> str:
        """Pickle by name, like a function, so that a process pool can call the step."""
        return str(vars(self).get("__qualname__", self.step_id))

    @cached_property
    def job_type(self) -> ValueType:
        """The type with which each of its jobs writes its result."""
        return self.task.result_type if self.task else _ReceivedType(self.result_type)


class _ReceivedType(ValueType):
    """The type of a value that comes through the API. The server wraps what looks like a wrapper."""

    def restore(self, stored: object) -> Any:
        return super().restore(as_plain_json(stored))

    def restore_result(self, stored: object, snapshot: str | None, find_module: object = None) -> Any:
        return ValueType(self.annotation).restore_sent(as_plain_json(stored), snapshot)


class ReceiveRef(StepRef[T]):
    """A reference to a step that waits for a signal. Pass it to `RunHandle.send`."""


class _CalledWorkflow(Protocol):
    name: str
    input_type: type[Any]


@dataclass(frozen=True, eq=False)
class ChildRef(StepRef[T_co]):
    """A step that runs a child workflow, once or for each element. Pass it to `RunHandle.children`."""

    child: _CalledWorkflow | None = field(default=None, repr=False)
    """The workflow that it calls."""
    result: StepRef[object] | None = field(default=None, repr=False)
    """The child's step that gives each job its result."""

    @cached_property
    def job_type(self) -> ValueType:
        return _ChildResultType(self.result.job_type.annotation if self.result is not None else None)


class _ChildResultType(ValueType):
    """A child that completes without running its `result` step gives None."""

    def restore_result(
        self, stored: object, snapshot: str | None, find_module: FindModule = sys.modules.get
    ) -> Any:
        if stored is None and not snapshot:
            return None
        return super().restore_result(stored, snapshot, find_module)


def get_step_id(step: StepRef[object] | str, workflow: str | None) -> str:
    """Return a step's name, or raise `InvalidInput` (`step.not_found`) if it is not of this `workflow`."""
    if isinstance(step, str):
        return step
    if workflow not in (None, step.workflow):
        detail = f"Step {step.step_id!r} belongs to the workflow {step.workflow!r}. Pass one of {workflow!r}."
        raise InvalidInput(detail, code="step.not_found")
    return step.step_id


def dump_signal(step: ReceiveRef[T] | str, value: T) -> dict[str, object]:
    """Return the `value` of a request that sends a signal, and its `snapshot` if it needs one."""
    if isinstance(step, str):
        plain = dump_undeclared(value, "value")
        snapshot = take_snapshot(value) if isinstance(plain, dict | list) or plain != value else None
    else:
        plain, snapshot = ValueType(step.result_type).dump_sent(value)
    return {"value": plain, "snapshot": snapshot} if snapshot else {"value": plain}


@dataclass(frozen=True)
class RunSnapshot(Generic[InputT]):
    """What a run had got to when `RunHandle.read` was called.

    Attributes:
        run: The run, with its `status`, its `iteration` and the `statuses` of its steps.
        input: Its input as the workflow's class, or as a `dict` if this process has not imported that.
    """

    run: Run
    input: InputT
    _reader: "_ValueReader" = field(repr=False, compare=False)

    def result(self, step: StepRef[T] | str) -> T | None:
        """Download the result of `step`, or return None if that step had not completed.

        A fan-out gives a list of the results that it has by now. Types and errors are as for
        `RunHandle.result`.
        """
        found = self.run.get_step(get_step_id(step, self._reader.workflow))
        if not (found.for_each or found.status == "completed"):
            return None
        values = self._reader.read_results(step, found.step_id)
        return cast("T | None", values if found.for_each else next(iter(values), None))

    async def aresult(self, step: StepRef[T] | str) -> T | None:
        """The async form of `result`."""
        return await asyncio.to_thread(self.result, step)


@dataclass(frozen=True)
class RunHandle(Generic[InputT]):
    """A handle for monitoring and controlling a workflow run.

    Get a handle from `Workflow.start` or `Workflow.find`, or create one with `RunHandle(run_id, client)`.

    ```python
    run = checkout.start(order)
    run.send(payment, Payment(charge_id="ch_1"))
    parcel = run.result(ship, timeout=30)
    ```

    Methods accept a step either as a `StepRef` or by name. A failed request raises `ApiError`.

    If the workflow repeats, the handle follows it from run to run and returns the last run's results. The
    exceptions are `approve`, `refuse`, `cancel_step`, `rerun` and `settle`, which act on the handle's own
    run, so call them on `latest()`.

    Attributes:
        id: The run's ID.
        client: The API client. Defaults to `Client()`.
    """

    id: UUID
    client: Client = field(default_factory=Client, repr=False, compare=False)
    workflow: str | None = field(default=None, compare=False)
    """The name of its workflow, if known. A step of another one then raises `InvalidInput`."""

    def status(self) -> str:
        """Return `accepted`, `running`, `completed`, `failed` or `cancelled`."""
        return self.client.get_latest_run(self.id).status

    def read(self) -> "RunSnapshot[InputT]":
        """Return the run's current input and its results so far, without waiting.

        For a workflow that repeats, this reads the current iteration.

        Raises:
            InvalidInput: This version of the input's class cannot read the run's input (`run.input`).
        """
        run = self.client.get_latest_run(self.id)
        reader = _ValueReader(self.client, run, self.workflow)
        return RunSnapshot(run, reader.read_input(), reader)

    def latest(self) -> Self:
        """For a workflow that repeats, return a handle to its most recent run."""
        return replace(self, id=self.client.get_latest_run(self.id).id)

    def children(self, step: StepRef[object] | str) -> list["RunHandle"]:
        """Return handles to the child workflows that `step` has started, in the order of their inputs."""
        jobs: Any = self.client.items(self.latest()._path(step, "results"), {"sort": "position"})
        name = step.child.name if isinstance(step, ChildRef) and step.child else None
        return [
            RunHandle(UUID(str(job["child_id"])), self.client, name) for job in jobs if job.get("child_id")
        ]

    def cancel(self, reason: str | None = None) -> CancelOutcome:
        """Request cancellation, and return without waiting for the run's cleanup steps and compensations.

        Child workflows are cancelled too. A repeating workflow stops repeating, even if it is too late to
        cancel the current run. `reason` is recorded with the cancellation.

        Returns:
            `CANCELLED` on success, which is the only truthy outcome. `TOO_LATE` if the run has finished or
                has passed an irreversible step (pivot). `PENDING` if a task that cannot be compensated is
                still running; call `wait()` to learn how the run ends.
        """
        try:
            answer = self.client.post(f"/v1/runs/{self.id}/cancel", {"reason": reason}, idempotent=True)
        except ApiError as error:
            if error.code not in ("run.closed", "run.finishing"):
                raise
            return CancelOutcome.TOO_LATE
        return CancelOutcome(str(answer["outcome"]))

    def give_up(self, reason: str | None = None) -> None:
        """Give up a failed loop, so that the next `Workflow.send` for its key starts a new one.

        The signals that wait behind it stay listed as unread. `reason` is recorded in the audit log.

        Raises:
            ApiError: No signals would wait behind this run (`run.not_failed_loop`).
        """
        self.client.post(f"/v1/runs/{self.id}/give-up", {"reason": reason}, idempotent=True)

    def cancel_step(self, step: StepRef[object] | str, reason: str | None = None) -> None:
        """Cancel one `step`, and record the `reason`. The steps that depend on it are skipped.

        Other branches continue, unless the workflow has compensations or a pivot. Unlike `cancel`, this also
        stops a cleanup step, and a run that has passed a pivot.

        Raises:
            ApiError: The step or the run has already ended (`step.closed`, `run.closed`).
        """
        self.client.post(self._path(step, "cancel"), {"reason": reason}, idempotent=True)

    def rerun(
        self,
        from_step: StepRef[object] | str | None = None,
        *,
        failed: bool = False,
        pivots: Sequence[StepRef[object] | str] = (),
        confirmed: bool = False,
        current_release: bool = False,
        reason: str | None = None,
    ) -> Self:
        """Start a new run that repeats this finished run, and return its handle.

        By default, it repeats every step. While a compensation is pending, a rerun executes only that.

        Args:
            from_step: Repeat this step and the steps that depend on it, or run this pending compensation.
            failed: Repeat the failed, cancelled and compensated steps, and the steps that depend on them.
            pivots: The irreversible steps to repeat although they have taken effect.
            confirmed: Whether to rerun although the run's key has a newer run.
            current_release: Go on with the steps of the current release, and keep the completed ones. The run
                may still be open, and then ends. Raises `run.no_fit` if that would lose something.
            reason: Recorded in the audit log.

        Raises:
            ApiError: The run is unfinished (`run.open`), has been rerun (`run.has_successor`), is a child
                (`run.is_child`), or is not the last of its chain (`run.has_next`).
            ApiError: The rerun could double an effect (`run.not_undone`, `run.past_pivot`, `run.has_newer`).
        """
        body: dict[str, object] = {
            "from_step": None if from_step is None else get_step_id(from_step, self.workflow),
            "failed": failed,
            "pivots": [get_step_id(step, self.workflow) for step in pivots],
            "confirmed": confirmed,
            "reason": reason,
            "current_release": current_release,
        }
        started = self.client.post(f"/v1/runs/{self.id}/rerun", body, idempotent=True)
        return replace(self, id=UUID(str(started["run_id"])))

    def settle(
        self,
        step: StepRef[object] | str,
        reason: str,
        *,
        took_effect: bool | None = None,
        result: object = None,
        job: UUID | str | None = None,
    ) -> None:
        """Mark a pending compensation as resolved, or record the unknown outcome of a pivot.

        To correct a recorded result before a rerun has used it, record it again.

        Args:
            step: The compensation or the pivot, in a finished run. For a `receive` step of a loop, this
                discards its unread signals.
            reason: Why nothing is left to compensate, or what you have found out.
            took_effect: For a pivot, whether it has had its effect.
            result: If it has, the value that later steps get from it.
            job: For a pivot with several unknown jobs, the ID of the job that you have checked.

        Raises:
            ApiError: The step has nothing to settle (`step.not_owed`, `step.outcome_known`), or a pivot needs
                `took_effect` or `job` (`step.outcome`).
            ApiError: `result` has the wrong type (`step.value`), or the step is a child (`step.is_child`).
        """
        body = {
            "reason": reason,
            "took_effect": took_effect,
            "result": dump_undeclared(result, "value"),
            "job": job and str(job),
        }
        self.client.post(self._path(step, "settle"), body)

    def send(
        self,
        step: ReceiveRef[T] | str,
        value: T,
        *,
        key: str | None = None,
        child: StepRef[object] | str | None = None,
    ) -> None:
        """Send a signal to a `receive` step. Sending the same value again has no effect.

        If the workflow repeats, signals are queued, and each run receives the oldest unread signal.

        Args:
            step: The step that receives the signal. The step does not need to have started.
            value: The signal's value, which becomes the step's result.
            key: An idempotency key of up to 200 characters. A repeating workflow requires a key, and ignores
                a signal whose key it has seen before.
            child: A child step of this run, if `step` belongs to that child. This run then keeps the signal
                until the child starts.

        Raises:
            InvalidInput: The value has the wrong type (`step.value`), or it exceeds 8 MiB or cannot be
                serialized without loss (`work.value`).
            ApiError: The step has received a different value (`step.received`), or no longer accepts signals
                (`step.closed`).
            ApiError: An earlier run received this value and compensated it (`step.undone`).
            ApiError: You approved the use of this value in a step with `prevent_self_approval`, so someone
                else must send it (`step.own_run`).
            ApiError: The workflow repeats, and `key` is missing (`step.key`) or 1,000 signals are unread
                (`step.queue_full`).
            ApiError: `child` is a fan-out, or no child step (`step.not_child`).
        """
        body = dump_signal(step, value)
        if key is not None:
            body["key"] = key
        if child is not None:
            body["child"] = get_step_id(child, self.workflow)
            step = get_step_id(
                step, child.child.name if isinstance(child, ChildRef) and child.child else None
            )
        self.client.post(self._path(step, "send"), body, idempotent=True)

    def approve(self, step: StepRef[Decision] | str, reason: str | None = None) -> None:
        """Approve a `step` that has started. The `reason` becomes part of its `Decision`.

        Raises:
            ApiError: The step awaits no decision, or the client's key lacks the permission `runs:approve`.
        """
        self.client.post(self._path(step, "approve"), {"reason": reason})

    def refuse(self, step: StepRef[Decision] | str, reason: str | None = None) -> None:
        """Refuse an approval, so that the run fails. `step`, `reason` and errors are as for `approve`."""
        self.client.post(self._path(step, "refuse"), {"reason": reason})

    def wait(self, timeout: float | None = None) -> Run:
        """Wait for the run to finish, successfully or not. Raises `TimeoutError` after `timeout` seconds."""
        return self.client.wait_for_run(self.id, timeout)

    def wait_until_started(self, step: StepRef[object] | str, timeout: float | None = None) -> Run:
        """Wait until a `step` has started or can no longer start, and return the run.

        Raises `TimeoutError` after `timeout` seconds.
        """
        return self.client.wait_for_run(self.id, timeout, step_id=get_step_id(step, self.workflow))

    def result(self, step: StepRef[T] | str, timeout: float | None = None) -> T:
        """Wait for the whole run to complete, and return the result of `step`.

        Pass a `StepRef` to get the step's return type, or the step's name to get plain JSON values.

        Raises:
            RunFailed: The run failed or was cancelled. The message gives the cause.
            TimeoutError: The run did not finish within `timeout` seconds. It keeps running.
            PermanentError: The step has no result, for example because it was skipped (`step.no_result`), or
                the result has the wrong type (`step.result_type`).
        """
        return self._read_result(self.wait(timeout), step)

    def step_result(self, step: StepRef[T] | str, timeout: float | None = None) -> T:
        """Return the result of `step` as soon as that step completes, without waiting for the whole run.

        The run continues, so it can still fail and compensate the step. In a workflow that repeats, the
        result is from whichever iteration is current, so it is not a reply to a value that you have sent.
        `timeout` and the errors are the same as for `result`.
        """
        step_id = get_step_id(step, self.workflow)
        run = self.client.wait_for_run(self.id, timeout, step_id=step_id, until="ended")
        return self._read_result(run, step)

    async def astatus(self) -> str:
        """The async form of `status`."""
        return await asyncio.to_thread(self.status)

    async def aread(self) -> "RunSnapshot[InputT]":
        """The async form of `read`."""
        return await asyncio.to_thread(self.read)

    async def acancel(self, reason: str | None = None) -> CancelOutcome:
        """The async form of `cancel`."""
        return await asyncio.to_thread(self.cancel, reason)

    async def acancel_step(self, step: StepRef[object] | str, reason: str | None = None) -> None:
        """The async form of `cancel_step`."""
        await asyncio.to_thread(self.cancel_step, step, reason)

    async def arerun(
        self,
        from_step: StepRef[object] | str | None = None,
        *,
        failed: bool = False,
        pivots: Sequence[StepRef[object] | str] = (),
        confirmed: bool = False,
        current_release: bool = False,
        reason: str | None = None,
    ) -> Self:
        """The async form of `rerun`."""
        return await asyncio.to_thread(
            self.rerun,
            from_step,
            failed=failed,
            pivots=pivots,
            confirmed=confirmed,
            current_release=current_release,
            reason=reason,
        )

    async def asettle(
        self,
        step: StepRef[object] | str,
        reason: str,
        *,
        took_effect: bool | None = None,
        result: object = None,
        job: UUID | str | None = None,
    ) -> None:
        """The async form of `settle`."""
        await asyncio.to_thread(self.settle, step, reason, took_effect=took_effect, result=result, job=job)

    async def asend(
        self,
        step: ReceiveRef[T] | str,
        value: T,
        *,
        key: str | None = None,
        child: StepRef[object] | str | None = None,
    ) -> None:
        """The async form of `send`."""
        await asyncio.to_thread(self.send, step, value, key=key, child=child)

    async def alatest(self) -> Self:
        """The async form of `latest`."""
        return await asyncio.to_thread(self.latest)

    async def achildren(self, step: StepRef[object] | str) -> list["RunHandle"]:
        """The async form of `children`."""
        return await asyncio.to_thread(self.children, step)

    async def aapprove(self, step: StepRef[Decision] | str, reason: str | None = None) -> None:
        """The async form of `approve`."""
        await asyncio.to_thread(self.approve, step, reason)

    async def arefuse(self, step: StepRef[Decision] | str, reason: str | None = None) -> None:
        """The async form of `refuse`."""
        await asyncio.to_thread(self.refuse, step, reason)

    async def aresult(self, step: StepRef[T] | str, timeout: float | None = None) -> T:  # noqa: ASYNC109
        """The async form of `result`."""
        return await asyncio.to_thread(self._read_result, await self.client.await_run(self.id, timeout), step)

    async def astep_result(self, step: StepRef[T] | str, timeout: float | None = None) -> T:  # noqa: ASYNC109
        """The async form of `step_result`."""
        step_id = get_step_id(step, self.workflow)
        run = await self.client.await_run(self.id, timeout, step_id=step_id, until="ended")
        return await asyncio.to_thread(self._read_result, run, step)

    def _path(self, step: StepRef[object] | str, verb: str) -> str:
        return f"/v1/runs/{self.id}/steps/{get_step_id(step, self.workflow)}/{verb}"

    def _read_result(self, run: Run, step: StepRef[T] | str) -> T:
        # An open run with a failed or cancelled step is only cleaning up.
        statuses = [each.status for each in run.steps if each.condition != Condition.UNDO]
        if not UNSUCCESSFUL.isdisjoint([run.status] if run.closed_at else statuses):
            raise RunFailed(run) from QUEUE_OVERRIDES[-1].find_cause(run.id) if QUEUE_OVERRIDES else None
        found = run.get_step(get_step_id(step, self.workflow))
        values = _ValueReader(self.client, run, self.workflow).read_results(step, found.step_id)
        if not (values or found.for_each):
            detail = f"Step {found.step_id!r} of run {run.id} is {found.status} and has no result."
            raise PermanentError(f"{detail} Read a step that every branch reaches.", code="step.no_result")
        return cast("T", values if found.for_each else values[0])


class _Declared(Protocol):
    """What reading a run needs of its `Workflow`."""

    @property
    def input(self) -> InputType: ...

    def find_converter(self, source: str) -> Converter | None: ...


WORKFLOWS: Final[dict[str, _Declared]] = {}
"""The dictionary `workflows.DECLARED`, which this module cannot import."""


class _ValueReader:
    """Downloads the values of one run, and restores them with the types that this process has."""

    def __init__(self, client: Client, run: Run, workflow: str | None) -> None:
        self.workflow = workflow
        self._client = client
        self._run = run
        self._declared = WORKFLOWS.get(workflow or run.name)
        self._load = cache(partial(client.get_large_value, run.id))

    def read_input(self) -> Any:
        if not self._declared or self._run.thinned_at:
            return self._run.input
        stored: Any = self._client.get(f"/v1/runs/{self._run.id}/input")
        values = expand(stored["input"], self._load)
        snapshot = expand_snapshot(stored["snapshot"], self._load)
        restore = partial(self._declared.input.restore_current, is_validated=stored["is_validated"])
        try:
            return self._restore(INPUT, None, values, lambda: restore(values, snapshot))
        except ValueError as error:
            detail = f"The input of run {self._run.id} does not match its class. {error}"
            raise InvalidInput(f"{detail} Add a conversion, or read `Run.input`.", code="run.input") from None

    def read_results(self, step: StepRef[object] | str, step_id: str) -> list[Any]:
        jobs: Any = self._client.items(
            f"/v1/runs/{self._run.id}/steps/{step_id}/results", {"sort": "position"}
        )
        try:
            return [self._restore_job(step, job) for job in jobs if job["status"] == "completed"]
        except ValidationError as error:
            detail = f"The result of step {step_id!r} does not match its annotation. Read it by its name."
            raise InvalidInput.from_validation(error, detail, "step.result_type") from None
        except ValueError as error:
            raise InvalidInput(str(error), code="step.result_type") from None

    def _restore_job(self, step: StepRef[object] | str, job: Mapping[str, Any]) -> Any:
        stored = expand(job["value"], self._load)
        if isinstance(step, str):
            return as_plain_json(stored)
        snapshot = expand_snapshot(job.get("snapshot"), self._load)
        restore = partial(step.job_type.restore_result, stored, snapshot)
        return self._restore(step.step_id, job.get("subject_id"), stored, restore)

    @cached_property
    def _converted(self) -> dict[tuple[str, str | None], Any]:
        found: Any = self._client.get(f"/v1/runs/{self._run.id}/conversions")
        return {(each["source"], each["subject_id"]): each for each in found["values"]}

    def _restore(
        self, source: str, subject_id: str | None, stored: object, restore: Callable[[], object]
    ) -> object:
        """Return what a step has got for a stored value, or would get now."""
        if not (self._declared and (converter := self._declared.find_converter(source))):
            return restore()
        found = self._converted.get((source, subject_id))
        with suppress(ValueError):
            if not found:
                return restore()
            if found["is_converted"]:
                snapshot = expand_snapshot(found["snapshot"], self._load)
                return converter.type.restore_result(found["value"], snapshot)
        return converter.restore(as_plain_json(found["value"] if found else stored))
