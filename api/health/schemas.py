"""Request and response models for health checks and metrics."""

from typing import Literal

from pydantic import Field

from api.schemas import Answer


class Health(Answer):
    """Whether the process lives, or may be given requests."""

    status: Literal["ok", "unavailable"]


class Readiness(Health):
    """Whether the process may be given requests, and what waits for somebody, if anything does."""

    warnings: list[str] = Field(default=[], description="codes, such as `lane.paused`")
