"""Request models for bulk operations on runs."""

from pydantic import Field

from api.runs.schemas import RunFilters
from api.schemas import ReasonRequest, RequestModel
from runlane.registry.bulk.run_operations import RunAction


class NewRunOperation(ReasonRequest):
    """A request to cancel or rerun all runs that match a filter."""

    action: RunAction
    filter: RunFilters
    max_runs: int | None = Field(None, ge=0, description="Change nothing if more runs than this match.")


class PlanQuery(RequestModel):
    plan: bool = Field(default=False, description="Only count the runs.")
