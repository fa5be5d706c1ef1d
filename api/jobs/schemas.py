"""Request and response models for jobs, their results, pending reasons and bulk operations."""

from datetime import datetime
from typing import Literal
from uuid import UUID

from pydantic import BaseModel, ConfigDict, Field

from api.dependencies import PageQuery
from api.schemas import Answer, ReasonRequest, StepName, ToolId
from runlane.registry.lifecycle.pending_reason import PendingReason as Reason
from runlane.registry.lifecycle.states import JobStatus, Outcome, Priority, RunStatus, StepStatus
from runlane.registry.runs.queries import JobFilter


class PendingCheck(Answer):
    """One thing that was looked at."""

    reason: Reason
    is_holding: bool
    text: str


class PendingExplanation(Answer):
    """The one reason for which jobs are pending, and every check in order."""

    reason: Reason
    text: str
    checks: list[PendingCheck]


class JobDiagnosis(Answer):
    """Why a job is where it is."""

    job_id: UUID
    run_id: UUID
    step_id: str
    status: JobStatus
    as_of: datetime | None
    text: str = Field(description="in one sentence, also of a job that does not wait")
    explanation: PendingExplanation | None = Field(description="of a pending job")


class PendingGroup(Answer):
    """Pending jobs that wait for the same thing."""

    jobs: int
    explanation: PendingExplanation


class StepDiagnosis(Answer):
    """Why jobs of an open step wait, the largest group first."""

    step_id: str
    status: StepStatus
    groups: list[PendingGroup]


class RunDiagnosis(Answer):
    """Why jobs of a run wait, for each of its open steps."""

    run_id: UUID
    status: RunStatus
    steps: list[StepDiagnosis]


class BacklogEntry(Answer):
    """The job of a tool set and a priority that has waited longest."""

    toolset: str
    priority: Priority
    job_id: UUID
    run_id: UUID
    step_id: str
    since: datetime = Field(description="when it was written")
    waited_s: float


class AttemptDetail(Answer):
    """One claim of a job: who ran what, and how it ended."""

    attempt: int
    worker_id: UUID
    worker: str | None = Field(description="its name; null of a shared worker")
    incarnation: UUID = Field(description="life of the worker that claimed the job")
    dispatch_id: UUID
    claimed_at: datetime
    staged_at: datetime | None
    ended_at: datetime | None
    outcome: Outcome | None
    charged: bool = Field(description="whether it counts against the retry budget")
    staged_outcome: Outcome | None = Field(description="what its worker said")
    staged_error: str | None
    is_complete: bool | None
    coverage: dict[str, object] | None
    summary: dict[str, object] | None
    argv: list[str] | None = Field(description="what was run, without credentials")
    tool_version: str | None
    result_bytes: int | None = Field(description="of the delivery that holds its result, while it is kept")


class JobErrorDetail(Answer):
    """An error of a job; the same one again counts up."""

    attempt: int
    outcome: str
    message: str
    partial: str | None = Field(description="what the tool had found until then, shortened")
    occurrences: int
    created_at: datetime
    last_occurred_at: datetime


class Job(Answer):
    """A job in a list."""

    id: UUID
    run_id: UUID
    step_id: str
    tool_id: str
    category: str
    status: JobStatus
    priority: int
    target_id: UUID | None
    asset_id: UUID | None
    service_id: UUID | None
    host: str | None = Field(description="Host name, address or network that the job scans.")
    port: int | None = Field(description="Port, if the job scans a single service.")
    attempt: int
    failures: int = Field(description="attempts charged to its retry budget")
    free_attempts: int = Field(description="attempts that nobody is to blame for")
    reason: str | None
    retry_of: UUID | None
    worker_id: UUID | None
    created_at: datetime
    due_at: datetime
    picked_at: datetime | None
    completed_at: datetime | None


class Attempt(Answer):
    """One claim of a job and how it ended."""

    attempt: int
    worker_id: UUID
    claimed_at: datetime
    staged_at: datetime | None
    ended_at: datetime | None
    outcome: Outcome | None
    charged: bool
    summary: dict[str, object] | None
    argv: list[str] | None
    tool_version: str | None


class JobError(Answer):
    """An error of a job; the same one again counts up."""

    attempt: int
    outcome: str
    message: str
    partial: str | None
    occurrences: int
    created_at: datetime
    last_occurred_at: datetime


class JobDetail(Job):
    """A job with its input, attempts and errors."""

    spec: dict[str, object]
    attempts: list[Attempt]
    errors: list[JobError]


class CancelJobs(ReasonRequest):
    """Which jobs that have not ended are cancelled; at least one condition."""

    run: UUID | None = Field(default=None, description="id of a run")
    step: StepName | None = Field(default=None, description="id of a step")
    tool: ToolId | None = Field(default=None, description="id of a tool")
    target: UUID | None = Field(default=None, description="id of a target")
    status: Literal[JobStatus.PENDING, JobStatus.IN_PROGRESS] | None = None


class RerunJob(ReasonRequest):
    """How a job is done once more."""

    follow: bool = Field(
        default=False, description="with the steps that need its step, if a new run is made for it"
    )


class JobCancelled(Answer):
    """What the cancel of a job did."""

    job_id: UUID
    status: JobStatus
    changed: bool = Field(description="false: it had been cancelled before")


class Operation(Answer):
    """One act on many jobs, and how far it has come."""

    id: UUID
    action: str
    filter: dict[str, str]
    reason: str | None
    created_by: str | None
    as_of: datetime = Field(description="jobs written later are not touched")
    matched: int = Field(description="jobs that fitted, so far")
    changed: int = Field(description="those of them that had not ended meanwhile, and were changed")
    is_aborted: bool
    finished_at: datetime | None


class JobQuery(PageQuery):
    """Which jobs."""

    run: UUID | None = Field(None, description="id of a run")
    step: str | None = Field(None, max_length=64, pattern=r"^[a-z0-9_-]+$", description="id of a step")
    tool: str | None = Field(None, max_length=80, pattern=r"^[a-z0-9_-]+$", description="id of a tool")
    status: list[JobStatus] = Field(default_factory=list, max_length=6, description="may be repeated")
    retried: bool = Field(default=False, description="Only jobs with more than one attempt.")

    @property
    def filters(self) -> JobFilter:
        """The filter as the query knows it."""
        return JobFilter(self.run, self.step, self.tool, self.status, self.retried)


class ResultQuery(BaseModel):
    """Which result."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    attempt: int | None = Field(None, ge=1, lt=2**31, description="default: the last that left something")


class StepQuery(BaseModel):
    """Which jobs of the run."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    step: str | None = Field(None, max_length=64, pattern=r"^[a-z0-9_-]+$", description="only of this step")
