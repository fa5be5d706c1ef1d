"""Request and response models for statistics and summaries."""

from datetime import date, datetime
from uuid import UUID

from pydantic import Field

from api.inventory.schemas import FindingFilters
from api.schemas import Printable, ResponseModel, ScopeParams
from runlane.inventory.statistics.model import MAX_DAYS, Granularity
from runlane.inventory.statistics.progress import DEFAULT_DAYS
from runlane.registry.lifecycle.states import RunStatus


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


class OpenFindings(ResponseModel):
    """Open findings by severity, without `possible` exposures."""

    info: int
    low: int
    medium: int
    high: int
    critical: int


class _Summary(ResponseModel):
    hosts: int = Field(description="The number of live hosts.")
    ports: int = Field(description="Open ports of live hosts, counted once per address.")
    services: int = Field(description="Open services of live hosts. HTTP and TLS count once per name.")
    findings: OpenFindings
    scanned_at: datetime | None = Field(description="The time the last successful run finished.")
    stale_since: datetime | None = Field(description="The time of the oldest change not yet counted.")


class LastRun(ResponseModel):
    """The most recent run that included a target."""

    run_id: UUID
    name: str = Field(validation_alias="run_name")
    status: RunStatus = Field(validation_alias="run_status")
    created_at: datetime = Field(validation_alias="run_created_at")
    closed_at: datetime | None = Field(validation_alias="run_closed_at")


class TargetSummary(_Summary):
    """A target's inventory counts and latest run."""

    target_id: UUID
    value: str
    last_run: LastRun | None
    refreshed_at: datetime | None = Field(description="The time of the last recount.")


class WorkspaceSummary(_Summary):
    """A workspace's inventory counts and current activity."""

    targets: int
    runs_open: int = Field(description="The number of unfinished runs.")
    today: dict[str, int] = Field(description="Job counters since midnight UTC, by metric name.")


class RebuildResult(ResponseModel):
    """The number of targets whose host and finding counts will be recomputed."""

    marked: int = Field(description="The number of summaries scheduled for a recount.")
