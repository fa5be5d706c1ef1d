"""The handle of a run, and the typed references to its steps."""

import asyncio
import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from inspect import formatannotation
from typing import Any, Generic, TypeVar, cast
from uuid import UUID

from pydantic import BaseModel, ValidationError

from runlane_sdk.client import Client
from runlane_sdk.effects import MAX_VALUE_BYTES, Codec, to_json
from runlane_sdk.errors import ApiError, InvalidInput, PermanentError, RunFailed
from runlane_sdk.models import Run
from runlane_sdk.round_trip import require_unchanged, require_unmasked, sort_sets
from runlane_sdk.tasks import Task
from runlane_sdk.untyped import as_plain_json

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
    """

    workflow: str
    step_id: str
    result_type: Any = field(repr=False)
    """For a fan-out, a list of its task's return type."""
    document: Mapping[str, Any] = field(repr=False)
    """Its entry in the definition."""
    task: Task[..., Any] | None = field(default=None, repr=False)
    """Call it to run the step's function by itself."""
    defaulted: tuple[str, ...] = field(default=(), repr=False)
    """The parameters that get their defaults."""


class ReceiveRef(StepRef[T]):
    """A step that waits for a value of the given type. Pass it to `RunHandle.send`."""


def get_step_id(step: StepRef[object] | str, workflow: str | None) -> str:
    """Return a step's name, or raise `InvalidInput` (`step.not_found`) if it is not of this `workflow`."""
    if isinstance(step, str):
        return step
    if workflow not in (None, step.workflow):
        detail = f"Step {step.step_id!r} belongs to the workflow {step.workflow!r}. Pass one of {workflow!r}."
        raise InvalidInput(detail, code="step.not_found")
    return step.step_id


def as_json_values(value: object, subject: str) -> Any:
    """Convert a value to the same JSON values in every process, or raise `InvalidInput`."""
    text = to_json(value, subject, MAX_VALUE_BYTES)
    require_unmasked(value, text, subject)
    return sort_sets(value, json.loads(text))


def require_restored(value: object, annotation: Any, subject: str, code: str) -> None:
    """Raise `InvalidInput` unless a parameter with this annotation would get an equal value."""
    restored = _decode(annotation, as_json_values(value, subject), subject, code)
    with suppress(ValidationError):  # A `dict` can stand for a model.
        value = Codec[Any](annotation).convert(value)
    require_unchanged(value, restored, subject)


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
    """

    id: UUID
    client: Client = field(default_factory=Client, repr=False, compare=False)
    workflow: str | None = field(default=None, compare=False)
    """The name of its workflow, if known. A step of another one then raises `InvalidInput`."""

    def status(self) -> str:
        """Return `accepted`, `running`, `completed`, `failed` or `cancelled`."""
        return self.client.get_run(self.id).status

    def cancel(self, reason: str | None = None) -> bool:
        """Cancel the run, which then cleans up and is undone. Return False if it is too late for that.

        `reason` is recorded with the cancellation.
        """
        try:
            self.client.post(f"/v1/runs/{self.id}/cancel", {"reason": reason}, idempotent=True)
        except ApiError as error:
            if error.code not in ("run.closed", "run.finishing"):
                raise
            return False
        return True

    def send(self, step: ReceiveRef[T] | str, value: T) -> None:
        """Give a receiving `step` its `value`, even before it has started. Repeating that has no effect.

        Raises:
            InvalidInput: The value does not have the step's type (`step.value`), or it exceeds 256 KiB or
                would arrive changed (`work.value`).
            ApiError: The step has another value (`step.received`), or can no longer get one (`step.closed`).
        """
        if not isinstance(step, str):
            require_restored(value, step.result_type, "value", "step.value")
        self.client.post(self._path(step, "send"), {"value": as_json_values(value, "value")}, idempotent=True)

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

    async def astatus(self) -> str:
        """The async form of `status`."""
        return await asyncio.to_thread(self.status)

    async def acancel(self, reason: str | None = None) -> bool:
        """The async form of `cancel`."""
        return await asyncio.to_thread(self.cancel, reason)

    async def asend(self, step: ReceiveRef[T] | str, value: T) -> None:
        """The async form of `send`."""
        await asyncio.to_thread(self.send, step, value)

    async def aapprove(self, step: StepRef[Decision] | str, reason: str | None = None) -> None:
        """The async form of `approve`."""
        await asyncio.to_thread(self.approve, step, reason)

    async def arefuse(self, step: StepRef[Decision] | str, reason: str | None = None) -> None:
        """The async form of `refuse`."""
        await asyncio.to_thread(self.refuse, step, reason)

    async def aresult(self, step: StepRef[T] | str, timeout: float | None = None) -> T:  # noqa: ASYNC109
        """The async form of `result`."""
        return await asyncio.to_thread(self._read_result, await self.client.await_run(self.id, timeout), step)

    def _path(self, step: StepRef[object] | str, verb: str) -> str:
        return f"/v1/runs/{self.id}/steps/{get_step_id(step, self.workflow)}/{verb}"

    def _read_result(self, run: Run, step: StepRef[T] | str) -> T:
        if run.status != "completed":
            raise RunFailed(run)
        found = run.get_step(get_step_id(step, self.workflow))
        jobs = self.client.items(self._path(step, "results"), {"sort": "position"})
        values = [as_plain_json(job["value"]) for job in jobs if job["status"] == "completed"]
        if not (values or found.for_each):
            detail = f"Step {found.step_id!r} of run {run.id} is {found.status} and has no result."
            raise PermanentError(f"{detail} Read a step that every branch reaches.", code="step.no_result")
        value: Any = values if found.for_each else values[0]
        if not isinstance(step, str):
            value = _decode(step.result_type, value, f"result of step {step.step_id!r}", "step.result_type")
        return cast("T", value)


def _decode(annotation: Any, plain: object, subject: str, code: str) -> Any:
    try:
        return Codec[Any](annotation).decode(json.dumps(plain))
    except ValidationError as error:
        detail = f"The {subject} is no {formatannotation(annotation)}."
        raise InvalidInput.from_validation(error, detail, code) from None
