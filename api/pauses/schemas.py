"""Request and response models for pauses, which keep new scan jobs from starting."""

from datetime import datetime
from uuid import UUID

from pydantic import Field

from api.schemas import ReasonRequest, ResponseModel, ScopeField, ToolId
from runlane.registry.lifecycle.pending_reason import PauseLevel
from runlane_sdk.scope import Scope


class PauseRequest(ReasonRequest):
    toolset: ToolId | None = Field(default=None, description="Omit to pause all tools.")
    scope: ScopeField


class Pause(ResponseModel):
    """A pause that keeps new jobs from starting. It is active until `resumed_at` is set."""

    id: UUID
    level: PauseLevel
    run_id: UUID | None
    toolset: str | None
    scope: Scope
    reason: str | None
    created_by: str | None
    created_at: datetime
    resumed_at: datetime | None
    resumed_by: str | None


class Pauses(ResponseModel):
    items: list[Pause]
