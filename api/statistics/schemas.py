"""Request and response models for statistics and summaries."""

from datetime import date

from pydantic import Field

from api.inventory.schemas import FindingFilters
from api.schemas import Printable, ResponseModel, ScopeParams
from runlane.inventory.statistics.model import MAX_DAYS, Granularity
from runlane.inventory.statistics.progress import DEFAULT_DAYS


class StatisticQuery(ScopeParams):
    """The hosts, metrics and period to return."""

    metric: list[Printable] = Field(
        default_factory=list,
        max_length=50,
        description="A metric name or a prefix such as `jobs`. Repeatable; defaults to all metrics.",
    )
    days: int = Field(30, ge=1, le=MAX_DAYS, description="The number of days to cover.")
    until: date | None = Field(None, description="The last day to include, in UTC. Defaults to today.")
    by: Granularity = Field(Granularity.DAY, description="The period of each point. Weeks start on Monday.")


class ProgressQuery(FindingFilters):
    """The findings and the period to measure. `status` is ignored."""

    days: int = Field(
        DEFAULT_DAYS, ge=1, le=MAX_DAYS, description="The days of progress, ending today (UTC)."
    )


class RebuildResult(ResponseModel):
    """The number of targets whose host and finding counts will be recomputed."""

    marked: int = Field(description="The number of summaries scheduled for a recount.")
