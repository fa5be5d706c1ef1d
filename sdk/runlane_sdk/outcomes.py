"""How something has ended: a failure that a step can take as a value, and the answer to a cancellation."""

from enum import StrEnum

from pydantic import BaseModel


class Failure(BaseModel, frozen=True):
    """Takes the place of a result when a task or child workflow failed and the failure was tolerated.

    To receive it, include it in a parameter's annotation, as in `Receipt | Failure` or `list[str | Failure]`.

    Attributes:
        code: Why there is no result, such as `task_failed`, `refused`, `not_approved`, `not_received`,
            `child_cancelled`, `child_timed_out`, `child_not_started` or `child_failed`.
        message: A human-readable explanation, such as who refused and why. Credentials are masked.
    """

    code: str
    message: str


class CancelOutcome(StrEnum):
    """The outcome of a request to cancel a run. Only `CANCELLED` is truthy."""

    CANCELLED = "cancelled"  # the run will not complete
    PENDING = "pending"  # its started tasks decide between the other two
    TOO_LATE = "too_late"  # it goes on, or has already ended

    def __bool__(self) -> bool:
        return self is CancelOutcome.CANCELLED
