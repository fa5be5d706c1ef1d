"""Response models for rescans and retests."""

from datetime import datetime
from uuid import UUID

from pydantic import Field

from api.reports.schemas import InventoryChange
from api.schemas import ResponseModel
from runlane.registry.lifecycle.states import RunStatus
from runlane.registry.runs.rescans import RetestResult


class Rescan(ResponseModel):
    """The outcome of scanning one host again."""

    run_id: UUID
    status: RunStatus
    created_at: datetime
    changes: list[InventoryChange]
    problems: list[str] = Field(description="What the finished run could not check.")


class Retest(ResponseModel):
    """The outcome of repeating one finding's check."""

    run_id: UUID
    created_at: datetime
    result: RetestResult
    detail: str = Field(description="The reason for the result.")


class LatestRescan(ResponseModel):
    """A host's latest rescan, or null if it has none."""

    rescan: Rescan | None


class LatestRetest(ResponseModel):
    """A finding's latest retest, or null if it has none."""

    retest: Retest | None
