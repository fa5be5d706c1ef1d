"""Request and response models for reports and run comparisons."""

from uuid import UUID

from pydantic import Field

from api.statistics.schemas import ProgressQuery
from runlane.reports.formats import ReportFormat


class ReportQuery(ProgressQuery):
    format: ReportFormat = Field(ReportFormat.JSON, description="The file format.")
    run: UUID | None = Field(None, description="Report what this run observed. Also requires `runs:read`.")
