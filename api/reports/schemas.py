"""Request and response models for reports and run comparisons."""

from uuid import UUID

from pydantic import Field

from api.inventory.schemas import FindingFilters
from api.schemas import ResponseModel
from runlane.inventory.history import ChangeType, EntryKind
from runlane.reports.formats import ReportFormat


class ReportQuery(FindingFilters):
    format: ReportFormat = Field(ReportFormat.JSON, description="The file format.")
    run: UUID | None = Field(None, description="Report what this run observed. Also requires `runs:read`.")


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
