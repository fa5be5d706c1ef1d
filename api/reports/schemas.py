"""Request and response models for reports and run comparisons."""

from uuid import UUID

from pydantic import Field

from api.schemas import ResponseModel
from api.statistics.schemas import ProgressQuery
from runlane.inventory.history import ChangeType, EntryKind
from runlane.reports.formats import ReportFormat


class ReportQuery(ProgressQuery):
    format: ReportFormat = Field(ReportFormat.JSON, description="The file format.")
    run: UUID | None = Field(None, description="Report what this run observed. Also requires `runs:read`.")


class RunFindingCount(ResponseModel):
    """The number of a run's findings that have these properties."""

    severity: str
    is_exploited: bool
    is_possible: bool = Field(description="Whether the findings are unconfirmed.")
    is_counted: bool = Field(description="False for `possible` exposures, which totals omit.")
    count: int


class RunTotals(ResponseModel):
    """The numbers of services and findings that a run saw."""

    services: int
    findings: list[RunFindingCount] = Field(description="Without accepted risks and false positives.")
    not_rechecked: dict[str, int] = Field(description="Open findings of earlier runs, by severity.")
    has_exploitation_data: bool = Field(description="If false, an exploited finding may not be marked so.")


class InventoryChange(ResponseModel):
    """A host, service or finding that appeared, changed or disappeared."""

    change: ChangeType
    kind: EntryKind
    id: UUID
    location: str
    name: str | None = Field(description="A finding's name or a service's product.")
    severity: str | None
    detail: str | None = Field(description="The old and new values of the changed attributes.")


class RunDiff(ResponseModel):
    """The changes that a run detected in hosts, services and findings."""

    run_id: UUID
    previous_run_id: UUID | None = Field(
        description="The requested base, or the previous run on any of the targets. Null for a first run."
    )
    changes: list[InventoryChange]
