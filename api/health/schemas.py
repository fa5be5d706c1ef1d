"""Request and response models for health checks and metrics."""

from typing import Literal

from pydantic import Field

from api.schemas import ResponseModel


class Health(ResponseModel):
    """The result of a health check."""

    status: Literal["ok", "unavailable"]


class Readiness(Health):
    """The result of a readiness check, with any conditions that need an operator's attention."""

    warnings: list[str] = Field(default=[], description="The failing health checks, such as `s3`.")
    problems: list[str] = Field(default=[], description="Causes of a failure, such as `api_pool.read_only`.")
