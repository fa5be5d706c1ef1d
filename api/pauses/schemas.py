"""Request and response models for dispatch pauses."""

from datetime import datetime
from uuid import UUID

from pydantic import Field

from api.schemas import Answer, ReasonRequest, StepName
from runlane.registry.lifecycle.pending_reason import PauseScope


class PauseToolset(ReasonRequest):
    """What of a workspace is paused."""

    toolset: StepName | None = Field(
        default=None, description="only the tools of this set; null: the whole workspace"
    )


class Pause(Answer):
    """A pause."""

    id: UUID
    scope: PauseScope
    run_id: UUID | None
    toolset: str | None
    reason: str | None
    created_by: str | None
    created_at: datetime
    resumed_at: datetime | None
    resumed_by: str | None


class Pauses(Answer):
    """The pauses that are in force."""

    items: list[Pause]
