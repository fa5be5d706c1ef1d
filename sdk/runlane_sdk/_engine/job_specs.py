"""What the jobs of a step are for: their elements, their idempotency keys, and the effects that they undo.

A job's *spec* is a JSON object. With `reason` and `error`, it says that the job ends without running.

Source: `docs/concepts/workflows.md`, "Compensating".
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID, uuid5

TASK_FAILED: Final = "task_failed"
"""The failure reason of a job whose task has failed."""

TASK_SKIPPED: Final = "task_skipped"
"""The skip reason of a job whose task raised `Skip`."""

NO_ELEMENT: Final = "no_element"
"""The skip reason of a job of `for_each: STEP` for which that step has no result."""

NO_LIST: Final = "no_list"
"""The failure reason of the only job of `for_each: STEP`, if that step's result is not a list."""

OUTCOME_UNKNOWN: Final = "outcome_unknown"
"""The failure reason of an undo's job that did not run, because the outcome of its step is unknown."""

RESULT_REUSED: Final = "result_reused"
"""The failure reason of an undo's job that did not run, because another run relies on the child's result."""

VALIDATED_BY: Final = "validated_by"
"""In the spec of an element of a large input, the `InputValidation.by` to which its `snapshot` belongs."""

FIRST_SUBJECT: Final = UUID(int=1)
"""The subject of a list's first element, and of a job that stands for something missing."""


def identify_elements(texts: Iterable[str]) -> list[str]:
    """Name each element by its JSON text, and number those that are equal."""
    seen = Counter[str]()
    identities = []
    for text in texts:
        digest = hashlib.blake2s(text.encode(), digest_size=12).hexdigest()
        seen[digest] += 1
        identities.append(f"{digest}/{seen[digest]}")
    return identities


def derive_key(seed: UUID, step_id: str, identity: str) -> str:
    """Return a job's idempotency key. `identity` is empty in a step that runs once."""
    return str(uuid5(seed, f"{step_id}/{identity}"))


def derive_seed(seed: UUID, *place: object) -> UUID:
    """Return the seed of the idempotency keys of a child or an iteration, given that of its origin.

    If Runlane starts such a run again after a restore, it gets a new ID, but must get the same keys. `place`
    tells it from all other runs that stem from the same seed.
    """
    return uuid5(seed, "#" + "/".join(map(str, place)))


def build_unread_spec(seed: UUID, step_id: str, message_key: str, position: int) -> dict[str, Any]:
    """Return the spec of the job that undoes a value which its chain has not read."""
    return {"position": position, "key": derive_key(seed, step_id, message_key), "is_unread": True}


def build_reused_spec(step_id: str, child_id: UUID) -> dict[str, Any]:
    """Return what an undo's spec gains if another run has reused a child that it would take back."""
    error = (
        f"Another run has reused the result of the child '{child_id}', so step {step_id!r} was not "
        "compensated. To compensate it anyway, rerun from this step. To let it stand, settle this step."
    )
    return {"reason": RESULT_REUSED, "error": error}


@dataclass(frozen=True, slots=True)
class UndoRules:
    """Decides which jobs an undo gets for the jobs of its step that may have had an effect.

    An undo without `handles_unknown` was promised a completed job. For an unknown outcome, its job fails
    without running, so that the undo is owed.
    """

    step_id: str
    """The step that it undoes."""
    is_step_fan_out: bool
    is_fan_out: bool
    handles_unknown: bool
    is_forced: bool

    @property
    def is_per_job(self) -> bool:
        """Whether each effect gets `build_spec`. Otherwise the effects together get `plan_whole`."""
        return self.handles_unknown or self.is_step_fan_out == self.is_fan_out

    def build_spec(
        self, key: str, spec: Mapping[str, Any], result: object, *, is_known: bool
    ) -> dict[str, Any]:
        """Return the spec of the job that undoes the job with this idempotency key, spec and result."""
        undo = {"position": spec.get("position"), "key": key, "undone": spec}
        if not (is_known or self.handles_unknown or self.is_forced):
            error = (
                f"Step {self.step_id!r} did not complete, but may have taken effect (idempotency key {key}). "
                "The compensation did not run, because it does not handle unknown outcomes "
                "(`handles_unknown`)."
            )
            return undo | {"reason": OUTCOME_UNKNOWN, "error": error}
        return undo | {"element": result} if self.is_fan_out else undo

    def plan_whole(self, run_id: UUID, known: int, unknown: int) -> dict[UUID, dict[str, Any]] | None:
        """Return the specs by subject, given the numbers of effects. None stands for the undo's `for_each`.

        Such an undo runs once for a whole fan-out, or for each element of one result. So it cannot be told of
        a job without a result.
        """
        if not unknown:
            return None if self.is_fan_out else {run_id: {}}
        error = (
            f"Step {self.step_id!r} may have had an effect in {unknown} of its unfinished jobs. The "
            "compensation cannot run without their results. Reverse the effects manually, then use "
            "`runlane run step settle`."
        )
        specs: dict[UUID, dict[str, Any]] = {FIRST_SUBJECT: {"reason": OUTCOME_UNKNOWN, "error": error}}
        return specs | {run_id: {}} if known else specs
