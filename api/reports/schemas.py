"""Request and response models for reports and run comparisons."""

from typing import Final
from uuid import UUID

from pydantic import Field

from api.schemas import RequestModel
from api.statistics.schemas import ProgressQuery
from runlane.inventory.history import ChangeType, EntryKind
from runlane.reports.formats import ReportFormat

DIFF_PAGE_SIZE: Final = 100_000
"""Pages are large, because each one repeats the whole comparison."""


class ReportQuery(ProgressQuery):
    format: ReportFormat = Field(ReportFormat.JSON, description="The file format.")
    run: UUID | None = Field(None, description="Report what this run observed. Also requires `runs:read`.")


class DiffQuery(RequestModel):
    base: UUID | None = Field(None, description="Another run. The older of the two is the base.")
    kind: EntryKind | None = Field(None, description="List and count only the changes of this kind of entry.")
    change: ChangeType | None = Field(None, description="List only this type of change.")
    after: int = Field(0, ge=0, le=2**31, description="The `next` of the previous page.")
    limit: int = Field(DIFF_PAGE_SIZE, ge=1, le=DIFF_PAGE_SIZE, description="The changes per page.")
