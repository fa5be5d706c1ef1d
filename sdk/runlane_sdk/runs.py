"""The handle of a run, and the typed references to its steps."""

import asyncio
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Generic, Protocol, TypeVar, cast
from uuid import UUID

from pydantic import BaseModel, ValidationError

from runlane_sdk.client import QUEUE_OVERRIDES, Client
from runlane_sdk.errors import ApiError, InvalidInput, PermanentError, RunFailed
from runlane_sdk.models import Run
from runlane_sdk.snapshots import FindModule, take_snapshot
from runlane_sdk.step_graph import UNSUCCESSFUL, CancelOutcome, Condition
from runlane_sdk.tasks import FUNCTION_ATTRIBUTES, Task
from runlane_sdk.untyped import as_plain_json
from runlane_sdk.values import ValueType, dump_undeclared

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Decision(BaseModel, frozen=True):
    """The result of an approval: whether it was `approved`, `by` whom, and the `reason` that they gave."""

    approved: bool
    by: str | None
    reason: str | None


@dataclass(frozen=True, eq=False)
class StepRef(Generic[T_co]):
    """A step of a `Workflow`, whose result has the given type. Pass it to `needs` or `RunHandle.result`.

    The workflow's methods create it. `workflow` and `step_id` are the names of both.
    Calling it calls the step's function by itself, in this process.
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

    def __reduce__(self) -> str:
        """Pickle by name, like a function, so that a process pool can call the step."""
        return str(vars(self).get("__qualname__", self.step_id))

    @cached_property
    def job_type(self) -> ValueType:
        """The type with which each of its jobs writes its result."""
        return self.task.result_type if self.task else _ReceivedType(self.result_type)


class _ReceivedType(ValueType):
    """The type of a value that comes through the API. The server escapes what looks like a tag in it."""

    def restore(self, stored: object) -> Any:
        return super().restore(as_plain_json(stored))

    def restore_result(self, stored: object, snapshot: str | None, find_module: object = None) -> Any:
        return self.refine(self.restore(stored), snapshot)


class ReceiveRef(StepRef[T]):
    """A step that waits for a value of the given type. Pass it to `RunHandle.send`."""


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
        return _ChildResultType(self.result.job_type.annotation if self.result else None)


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


@dataclass(frozen=True)
class RunHandle:
    """A handle to a run, from `Workflow.start`, `Workflow.find` or `RunHandle(run_id, client)`.

    ```python
    run = checkout.start(order)
    run.send(payment, Payment(charge_id="ch_1"))
    parcel = run.result(ship, timeout=30)
    ```

    `id` is the run's, and `client` defaults to `Client()`. A step is given by its typed reference, or by its
    name. A failed request raises `ApiError`.

    If the workflow repeats, the handle follows the chain, and its results are those of the last run. Only
    `approve` and `refuse` concern the one run `id`, so call them on `latest()`.
    """

    id: UUID
    client: Client = field(default_factory=Client, repr=False, compare=False)
    workflow: str | None = field(default=None, compare=False)
    """The name of its workflow, if known. A step of another one then raises `InvalidInput`."""

    def status(self) -> str:
        """Return `accepted`, `running`, `completed`, `failed` or `cancelled`."""
        return self.client.get_latest_run(self.id).status

    def latest(self) -> "RunHandle":
        """Return the handle of the chain's current run, or of its last run once it has ended."""
        return replace(self, id=self.client.get_latest_run(self.id).id)

    def children(self, step: StepRef[object] | str) -> list["RunHandle"]:
        """Return the handles of the children that a `step` has started, in the order of its elements."""
        jobs: Any = self.client.items(self.latest()._path(step, "results"), {"sort": "position"})
        name = step.child.name if isinstance(step, ChildRef) and step.child else None
        return [
            RunHandle(UUID(str(job["child_id"])), self.client, name) for job in jobs if job.get("child_id")
        ]

    def cancel(self, reason: str | None = None) -> CancelOutcome:
        """Ask to cancel the run, which then cleans up and is undone. This returns at once.

        `reason` is recorded with the cancellation. Its children are cancelled too. A chain starts no further
        run, even if it is too late to cancel the current one.

        Returns:
            `CANCELLED`; `TOO_LATE` if the run has ended or has passed a pivot; or `PENDING` if a task that
            cannot be undone is running. `wait()` then tells how the run ends. Only `CANCELLED` is true.
        """
        try:
            answer = self.client.post(f"/v1/runs/{self.id}/cancel", {"reason": reason}, idempotent=True)
        except ApiError as error:
            if error.code not in ("run.closed", "run.finishing"):
                raise
            return CancelOutcome.TOO_LATE
        return CancelOutcome(str(answer["outcome"]))

    def send(self, step: ReceiveRef[T] | str, value: T, *, key: str | None = None) -> None:
        """Give a receiving `step` its `value`, even before it has started. Repeating that has no effect.

        If the workflow repeats, the values form a queue, from which each run receives the oldest. A `key` of
        up to 200 characters is then required, and a value whose key has been sent before is ignored.

        Raises:
            InvalidInput: The value does not have the step's type (`step.value`), or it exceeds 256 KiB or
                would arrive changed (`work.value`).
            ApiError: The step has another value (`step.received`), or can no longer get one (`step.closed`).
                An earlier run has received this value and undone it (`step.undone`). The caller has given an
                approval with `prevent_self_approval` for a step that uses the value (`step.own_run`).
                A chain needs a key (`step.key`), or has 1,000 unread values (`step.queue_full`).
        """
        if isinstance(step, str):
            plain = dump_undeclared(value, "value")
            snapshot = take_snapshot(value) if isinstance(plain, dict | list) or plain != value else None
        else:
            plain, snapshot = ValueType(step.result_type).dump_sent(value)
        body = {"value": plain, "snapshot": snapshot} if snapshot else {"value": plain}
        if key is not None:
            body["key"] = key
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
        """Return the run once it has ended in any way, or raise `TimeoutError` after `timeout` seconds."""
        return self.client.wait_for_run(self.id, timeout)

    def wait_until_started(self, step: StepRef[object] | str, timeout: float | None = None) -> Run:
        """Wait until a `step` has started or can no longer start, and return the run.

        Raises `TimeoutError` after `timeout` seconds.
        """
        return self.client.wait_for_run(self.id, timeout, step_id=get_step_id(step, self.workflow))

    def result(self, step: StepRef[T] | str, timeout: float | None = None) -> T:
        """Wait until the run has completed, and return the result of `step`. A name gives JSON values.

        Raises:
            RunFailed: The run failed or was cancelled. The message has the cause.
            TimeoutError: It has not ended within `timeout` seconds, and continues.
            PermanentError: The step has no result, as on a branch that was not taken (`step.no_result`), or
                it has another type (`step.result_type`).
        """
        return self._read_result(self.wait(timeout), step)

    def step_result(self, step: StepRef[T] | str, timeout: float | None = None) -> T:
        """Wait only until `step` has completed, and return its result, such as a link to a payment page.

        The run goes on, so it can still fail and undo the step. `timeout` and the errors are as for `result`.
        """
        step_id = get_step_id(step, self.workflow)
        run = self.client.wait_for_run(self.id, timeout, step_id=step_id, until="ended")
        return self._read_result(run, step)

    async def astatus(self) -> str:
        """The async form of `status`."""
        return await asyncio.to_thread(self.status)

    async def acancel(self, reason: str | None = None) -> CancelOutcome:
        """The async form of `cancel`."""
        return await asyncio.to_thread(self.cancel, reason)

    async def asend(self, step: ReceiveRef[T] | str, value: T, *, key: str | None = None) -> None:
        """The async form of `send`."""
        await asyncio.to_thread(self.send, step, value, key=key)

    async def alatest(self) -> "RunHandle":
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
        jobs = self.client.items(f"/v1/runs/{run.id}/steps/{found.step_id}/results", {"sort": "position"})
        completed: list[Any] = [job for job in jobs if job["status"] == "completed"]
        if not (completed or found.for_each):
            detail = f"Step {found.step_id!r} of run {run.id} is {found.status} and has no result."
            raise PermanentError(f"{detail} Read a step that every branch reaches.", code="step.no_result")
        try:
            if isinstance(step, str):
                values = [as_plain_json(job["value"]) for job in completed]
            else:
                values = [
                    step.job_type.restore_result(job["value"], job.get("snapshot")) for job in completed
                ]
        except ValidationError as error:
            detail = (
                f"The result of step {found.step_id!r} does not match its annotation. Read it by its name."
            )
            raise InvalidInput.from_validation(error, detail, "step.result_type") from None
        except ValueError as error:
            raise InvalidInput(str(error), code="step.result_type") from None
        return cast("T", values if found.for_each else values[0])
