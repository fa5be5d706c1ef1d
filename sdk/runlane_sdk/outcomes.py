"""The values that a step can take in place of a task's result."""

from pydantic import BaseModel


class Failure(BaseModel, frozen=True):
    """Stands for the result of a task or child workflow whose failure was tolerated.

    A parameter gets it if its annotation allows it, as in `Receipt | Failure` or `list[str | Failure]`.

    Attributes:
        code: Why it has no result, such as `task_failed`, `refused`, `not_approved`, `not_received`,
            `child_cancelled`, `child_timed_out`, `child_not_started` or `child_failed`.
        message: The error for people, such as who refused and why. Credentials in it are masked.
    """

    code: str
    message: str
