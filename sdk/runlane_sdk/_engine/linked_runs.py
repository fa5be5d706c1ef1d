"""Pure rules for runs that start other runs, which the server and the test fixture share.

A *child* is the run of one job of its parent's child step. A *chain* is the sequence of runs of a workflow
that repeats.

Source: `docs/concepts/workflows.md`, "Children" and "Chains".
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from runlane_sdk._engine.arguments import get_input_key
from runlane_sdk._engine.definitions.model import Definition
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.step_graph import Step
from runlane_sdk._values.snapshots import describe_elements, find_field_snapshot, is_object_snapshot
from runlane_sdk._values.untyped import as_plain_json, wrap
from runlane_sdk.errors import InvalidInput

CALLED_OFF: Final = "called_off"
"""The reason for which a job is skipped when the step in its `unless` has ended."""

CHILD_FAILED: Final = "child_failed"
CHILD_CANCELLED: Final = "child_cancelled"
CHILD_TIMED_OUT: Final = "child_timed_out"
CHILD_NOT_STARTED: Final = "child_not_started"
CHILD_UNSETTLED: Final = "child_unsettled"
"""The reasons for which the job of a child fails. No tolerance covers the last one."""

REFUSALS: Final = ("refused", "not_approved")
UNANSWERED: Final = (*REFUSALS, "not_received")
"""The reasons for which a job fails because of what a person or a sender has said, or has not said."""

_PASSED_ON_REASONS: Final = (*UNANSWERED, "task_failed")
"""If a child failed for one of these reasons, its job in the parent has the same one."""

MIN_WAIT: Final = timedelta(seconds=59)
"""A run with a wait of one minute does not count towards `burst`. The second is a margin for rounding."""

MAX_UNREAD_VALUES: Final = 1_000
"""The number of values that can wait for one `receive` step of a chain."""

AWAITING_KEY: Final = "Waiting for a cancelled step of the previous run with this key to stop"

CHAIN_TIMED_OUT: Final = "The repeating child workflow timed out between two iterations."

KEY_REQUIRED: Final = (
    "This workflow repeats, so it can receive the same value several times. Pass a key that identifies this "
    "message, such as the ID of a webhook delivery, so that sending it again does not count twice."
)

SIGNAL_NEEDS_KEY: Final = (
    "A signal that can start a run is sent to a key, but this run would have none. Give the workflow a key."
)


@dataclass(frozen=True, slots=True)
class PassedInput:
    """The input that one run gives to another, as JSON values."""

    values: dict[str, Any]
    validation: InputValidation

    @classmethod
    def from_result(cls, stored: object, snapshot: str | None, *, is_typed: bool) -> "PassedInput":
        """Convert a step's result or element, or raise `InvalidInput` (`run.input`) if it is no object.

        `is_typed` says that it was written as the input's own class. Its validators have then already run.
        """
        try:
            values = as_plain_json(stored)
        except ValueError:
            values = stored
        if not isinstance(values, dict):
            detail = f"A run's input must be an object with fields, but got {type(values).__name__}."
            raise InvalidInput(f"{detail} Return a model or a dict.", code="run.input")
        if is_typed and is_object_snapshot(snapshot):
            return cls(values, InputValidation(by="worker", snapshot=snapshot))
        return cls(values, InputValidation())

    @classmethod
    def for_next_run(cls, definition: Definition, stored: object, snapshot: str | None) -> "PassedInput":
        """Like `from_result`, for the `repeat` step. In Python, its annotation is the input's class."""
        step_id = definition.repeat and definition.repeat.step
        is_typed = any(step.signature for step in definition.steps if step.step_id == step_id)
        return cls.from_result(stored, snapshot, is_typed=is_typed)

    def select(self, source: str, index: int | None, *, is_typed: bool) -> "PassedInput":
        """Return what a child gets from its parent's input: `$input`, `$input.NAME` or an element of that."""
        values = self.validation.values or self.values
        if not (key := get_input_key(source)):
            return self if is_typed else PassedInput(values, InputValidation())
        value: Any = values.get(key)
        snapshot = find_field_snapshot(self.validation.snapshot, key) if self.validation.by else None
        if index is not None:
            snapshot = describe_elements(value, snapshot)[index].get("snapshot")
            value = value[index]
        return PassedInput.from_part(wrap(value), snapshot, self.validation.by, is_typed=is_typed)

    @classmethod
    def from_part(cls, stored: object, snapshot: str | None, by: Any, *, is_typed: bool) -> "PassedInput":
        """Like `from_result`, for a part of an input whose `InputValidation` has this `by`."""
        given = cls.from_result(stored, snapshot if by else None, is_typed=is_typed)
        if (
            given.validation.by
        ):  # A caller's snapshot may name only the classes of the input, so it keeps `by`.
            return cls(given.values, InputValidation(by=by, snapshot=snapshot))
        return given


@dataclass(frozen=True, slots=True)
class ChildOutcome:
    """What its parent needs to know about a child that has failed or was cancelled."""

    run_id: UUID
    is_cancelled: bool
    timeout: str | None
    """If it ran out of time, the sentence that says so."""
    failed_step: str | None
    reason: str | None
    error: str | None
    """These two belong to a failed job of `failed_step`."""
    owed_undos: Sequence[str]
    is_past_pivot: bool
    iteration: int
    has_effect: bool
    """Whether a task or child of it, or of an earlier run of its chain, may have had an effect."""
    is_saga: bool

    @property
    def is_unsettled(self) -> bool:
        """Whether it, or a child of its own, has left work for a person."""
        return bool(self.owed_undos) or self.is_past_pivot or self.reason == CHILD_UNSETTLED

    @property
    def may_have_effect(self) -> bool:
        return may_have_effect(
            is_past_pivot=self.is_past_pivot,
            iteration=self.iteration,
            has_effect=self.has_effect,
            is_saga=self.is_saga,
        )

    def decide_job_end(self, step: Step, *, is_called_off: bool) -> tuple[str, str] | None:
        """Return the reason and the error with which its job ends, or None if it is cancelled."""
        cause = f"Step {self.failed_step} failed: {self.error}" if self.failed_step else ""
        if self.is_unsettled:
            state = "ended with a child of its own that needed manual action"
            if self.is_past_pivot:
                state = "stopped after an irreversible step (pivot)"
            elif self.owed_undos:
                state = f"ended with a pending compensation: {', '.join(self.owed_undos)}"
            return CHILD_UNSETTLED, f"Child workflow {self.run_id} {state}. {cause}".strip()
        if self.timeout:
            return CHILD_TIMED_OUT, self.timeout
        if self.is_cancelled and is_called_off:
            return CALLED_OFF, "The child workflow was no longer needed."
        if self.is_cancelled:
            return None if step.is_cancelling else (CHILD_CANCELLED, "The child workflow was cancelled.")
        return (
            self.reason if self.reason in _PASSED_ON_REASONS else CHILD_FAILED,
            cause or "The child failed.",
        )


def may_have_effect(*, is_past_pivot: bool, iteration: int, has_effect: bool, is_saga: bool) -> bool:
    """Return whether the job of a child that did not complete has an unknown outcome. See `ChildOutcome`.

    Otherwise the child undoes itself. An owed undo does not count. It stays the child's debt, so its parent's
    undo would take the same effect back a second time.
    """
    return is_past_pivot or iteration > 1 or (has_effect and not is_saga)


def describe_refusal(problem: str, code: str | None, step_id: str) -> str:
    hint = f" When you rerun the parent, name its step instead: `--pivot {step_id}`."
    return f"The child workflow could not start. {problem}{hint if code == 'run.past_pivot' else ''}"


def describe_call_off(step: Step) -> str:
    return f"No longer needed, because step {step.unless} finished first."


def describe_other_value(step_id: str, key: str) -> str:
    return f"Step '{step_id}' was already sent another value with the key {key!r}. Use a new key."


def describe_ended_key(run_id: UUID, key: str) -> str:
    return (
        f"Run '{run_id}' with the key {key!r} has ended, and its workflow runs each key only once, so the "
        "value was not kept. Use a new key, or rerun that run."
    )


def describe_full_queue(step_id: str) -> str:
    return f"Step '{step_id}' has {MAX_UNREAD_VALUES:,} unread values. Send this one again when it has fewer."


def count_burst(burst_length: int, *, has_waited: bool) -> int:
    """Return the `burst_length` of a chain's next run: how many runs have followed without a wait."""
    return 1 if has_waited else burst_length + 1


def has_turn(concurrency: int | None, *, begun: int, is_oldest: bool) -> bool:
    """Return whether a queued run may begin.

    Args:
        concurrency: The limit of its workflow's current version, which may have none.
        begun: The number of runs with its concurrency key that have a place.
        is_oldest: Whether no older run with that key is queued.
    """
    return is_oldest and (concurrency is None or begun < concurrency)


def describe_turn(concurrency: object, per: object) -> str:
    limit = f"concurrency={concurrency}" + (f", per={per}" if per else "")
    if concurrency is None:
        return "Waiting for earlier runs to begin"
    return f"Waiting for earlier runs to end, because the workflow has {limit}"


def describe_runaway(max_burst: int) -> str:
    return (
        f"The workflow has repeated {max_burst:,} times without waiting for a signal, an "
        "approval or at least a minute, so it may be in an endless loop. If that is intended, raise "
        "its `burst`."
    )
