"""Request and response models for jobs, their results, their reasons for waiting, and bulk operations."""

from datetime import datetime
from uuid import UUID

from pydantic import BaseModel, ConfigDict, Field

from api.dependencies import PageQuery
from api.schemas import ReasonRequest, ResponseModel, ScopeField, ScopeParams, StepName, ToolId
from runlane.registry.inspection.enqueued_items import CONTINUES
from runlane.registry.inspection.explain import StepDiagnosis
from runlane.registry.inspection.queries import JobFilter
from runlane.registry.lifecycle.states import JobStatus, RunStatus, UnfinishedJobStatus
from runlane.scanning.tools import Category


class RunDiagnosis(ResponseModel):
    """The reasons why a run's pending jobs have not started, listed for each unfinished step."""

    run_id: UUID
    status: RunStatus
    steps: list[StepDiagnosis]
    workflow_problem: str | None = Field(
        None, description="Why the run's Temporal workflow cannot progress or could not be checked."
    )


class CancelJobs(ReasonRequest):
    """A filter for the unfinished jobs to cancel. At least one condition is required."""

    run: UUID | None = Field(default=None, description="Only jobs of this run.")
    step: StepName | None = Field(default=None, description="Only jobs of this step.")
    tool: ToolId | None = Field(default=None, description="Only jobs of this tool.")
    scope: ScopeField
    status: UnfinishedJobStatus | None = None


class RerunJob(ReasonRequest):
    """A request to rerun a job."""

    follow: bool = Field(default=False, description="If a new run is needed, include the dependent steps.")


class JobCancelled(ResponseModel):
    """The result of cancelling a job."""

    job_id: UUID
    status: JobStatus
    changed: bool = Field(description="False if the job was already cancelled.")
    continues: str | None = Field(description=CONTINUES)


class Operation(ResponseModel):
    """A bulk operation, such as cancelling all jobs that match a filter, and its progress."""

    id: UUID
    action: str
    filter: dict[str, object]
    reason: str | None
    created_by: str | None
    as_of: datetime = Field(description="Jobs created after this time are not affected.")
    matched: int = Field(description="The number of matching jobs found so far.")
    changed: int = Field(description="How many of those jobs were still unfinished and have been cancelled.")
    is_aborted: bool
    finished_at: datetime | None


class JobQuery(ScopeParams, PageQuery):
    """Filters for listing jobs."""

    run: UUID | None = Field(None, description="Only jobs of this run.")
    step: StepName | None = Field(None, description="Only jobs of this step.")
    tool: ToolId | None = Field(None, description="Only jobs of this tool.")
    status: list[JobStatus] = Field(
        default_factory=list, max_length=6, description="Filter by status. Repeatable."
    )
    retried: bool = Field(default=False, description="Only jobs with more than one attempt.")
    worker: UUID | None = Field(None, description="Only jobs that this scan worker is running or ran last.")
    host_id: UUID | None = Field(None, description="Only jobs that scan this host or one of its services.")
    category: Category | None = Field(None, description="Only jobs whose tool has this category.")

    @property
    def filters(self) -> JobFilter:
        return JobFilter(
            self.run,
            self.step,
            self.tool,
            self.status,
            self.retried,
            self.worker,
            self.host_id,
            self.category,
            self.scope,
        )


class ResultQuery(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)

    attempt: int | None = Field(
        None, ge=1, lt=2**31, description="Defaults to the latest attempt that has a result."
    )


class StepQuery(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)

    step: StepName | None = Field(None, description="Only jobs of this step.")
