"""Request and response models for pauses, which keep new scan jobs from starting."""

from pydantic import Field

from api.schemas import ReasonRequest, ResponseModel, ScopeField, ToolId
from runlane.registry.policies.pauses import Pause


class PauseRequest(ReasonRequest):
    toolset: ToolId | None = Field(default=None, description="Omit to pause all tools.")
    scope: ScopeField


class Pauses(ResponseModel):
    items: list[Pause]
