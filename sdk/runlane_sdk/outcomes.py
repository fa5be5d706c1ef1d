"""The values that a step can take in place of a task's result."""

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
