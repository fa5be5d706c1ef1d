"""Request and response models for runs and their steps."""

from datetime import datetime
from typing import Annotated
from uuid import UUID

from pydantic import BaseModel, ConfigDict, Field

from api.dependencies import PageQuery
from api.schemas import (
    DefinitionRef,
    Name,
    Printable,
    ReasonRequest,
    RequestModel,
    ResponseModel,
    RunInput,
    ScopeParams,
    StepName,
    StepOptions,
    Timestamp,
)
from runlane.core.rate import MAX_RATE
from runlane.registry.jobs.rotation import DEFAULT_MAX_AGE_DAYS, MAX_AGE_DAYS
from runlane.registry.lifecycle.states import JobStatus, Priority, RunStatus, StepStatus
from runlane.registry.lifecycle.step_graph import TASK_PREFIX, Condition
from runlane.registry.runs.exclusions import MAX_EXCLUSIONS
from runlane.registry.runs.optional_steps import ProgramStatus
from runlane.registry.runs.queries import RunFilter
from runlane_sdk.scope import RunScope

Exclusions = Annotated[
    list[Annotated[Printable, Field(max_length=255)]],
    Field(max_length=MAX_EXCLUSIONS, description="Skip hosts, `*.DOMAIN`, addresses, CIDRs or `:PORT`."),
]
RunRate = Annotated[
    int, Field(ge=1, le=MAX_RATE, description="Packets or requests per second, for all jobs of the run.")
]
ByChange = Annotated[
    bool, Field(description="Check only services that are new, changed or due, and open findings.")
]
MaxAgeDays = Annotated[
    int, Field(ge=1, le=MAX_AGE_DAYS, description="With `changed`, how often unchanged services are checked.")
]


class RunOptions(RequestModel):
    """How a run scans its scope."""

    definition: DefinitionRef
    name: Name | None = Field(
        None, description="Defaults to the name of a custom definition, or of a target."
    )
    priority: Priority = Priority.NORMAL
    config: StepOptions = Field(default_factory=dict)
    exclude: Exclusions = Field(default_factory=list)
    rate_per_s: RunRate | None = None
    exact: bool = Field(False, description="Scan only the targets themselves, without their subdomains.")
    changed: ByChange = False
    max_age_days: MaxAgeDays = DEFAULT_MAX_AGE_DAYS


class NewRun(RunOptions):
    """A request to start a run. Tags and projects are evaluated when the run starts."""

    scope: RunScope = Field(default_factory=RunScope)
    input: RunInput = Field(default_factory=dict)


class RunRef(ResponseModel):
    """A run's id and status."""

    run_id: UUID
    status: RunStatus


class RunCancelled(RunRef):
    """The result of cancelling a run."""

    jobs: int = Field(description="The number of jobs cancelled; 0 if the run was already cancelled.")
    clean_up: list[str] = Field(description="The steps with `if` that still run. The run ends after them.")


class Run(ResponseModel):
    """One execution of a scan definition on a set of targets."""

    id: UUID
    name: str
    kind: str
    status: RunStatus
    trigger: str
    priority: int
    rerun_of: UUID | None
    definition_id: UUID | None = Field(description="The saved definition that the run was started from.")
    definition_version: int | None
    project_id: UUID | None = Field(description="The project that the run belongs to.")
    created_by: str | None
    blocked_reason: str | None = Field(description="A problem that blocks the run until an operator acts.")
    created_at: datetime
    started_at: datetime | None
    closed_at: datetime | None


class Step(ResponseModel):
    """One stage of a run, such as a port scan."""

    step_id: str
    name: str
    tool_id: str
    status: StepStatus
    needs: list[str]
    condition: Condition = Field(description="The step's `if`.")
    task: str | None = Field(description="The task's name, if `tool_id` is `task`.")
    for_each: str | None
    message: str | None = Field(description="The question of an approval.")
    result: object = Field(description="The return value of a task that ran once, or an approval's decision.")
    jobs: dict[JobStatus, int]
    opened_at: datetime | None
    closed_at: datetime | None

    @property
    def run(self) -> str:
        """The tool, or `task:NAME`."""
        return f"{TASK_PREFIX}{self.task}" if self.task else self.tool_id


class GapSubject(ResponseModel):
    """A host or service that was not fully scanned."""

    job_id: UUID | None = Field(description="Null if the host was found too late to get a job.")
    subject: str
    detail: str | None = Field(description="The tool's message, or the reason given for a cancellation.")


class CoverageGap(ResponseModel):
    """Jobs of one scan step that all produced no result for the same reason, such as an unreachable host.

    `status` says whether the jobs failed, were cancelled, were skipped or were inconclusive.
    """

    step_id: str
    status: JobStatus
    reason: str = Field(examples=["unreachable", "unresolved", "out_of_scope"])
    description: str
    jobs: int = Field(description="The number of jobs; 0 if the step never started.")
    subjects: list[GapSubject] = Field(description="The first 20 jobs. The run's report lists the others.")


class ProgramUsage(ResponseModel):
    """What became of an external program, such as nmap, that the run's definition uses."""

    name: str
    status: ProgramStatus
    version: str | None
    remedy: str | None = Field(description="The command that installs a missing program.")


class Cause(ResponseModel):
    """Why a run failed, was cancelled or reached no host."""

    step_id: str
    job_id: UUID | None = Field(description="A job that shows it.")
    text: str = Field(examples=["Step build failed: ValueError: There is no version 1.4."])


class RunOutcome(ResponseModel):
    """Why a finished run failed, and the hosts and services that it did not scan, with the reasons."""

    causes: list[Cause] = Field(description="One for each failed step, earliest first.")
    warning: str | None = Field(description="Null if the run completed and reached at least one host.")
    programs: list[ProgramUsage]
    gaps: list[CoverageGap]
    rejected_records: int = Field(description="Tool records that were malformed or out of scope.")


class RunDetail(Run):
    """A run with its steps and its job counts by status."""

    targets: list[UUID] = Field(description="The ids of the first 1,000 targets.")
    target_values: list[str] = Field(description="Domains, addresses or networks of the first 10 targets.")
    targets_total: int
    input: dict[str, object]
    jobs: dict[JobStatus, int]
    compacted_jobs: int = Field(description="Completed jobs that found nothing new and are no longer listed.")
    steps: list[Step]
    summary: RunOutcome | None = Field(None, description="Null until the run has finished.")


class RerunRun(ReasonRequest):
    """A request to repeat a run."""

    from_step: StepName | None = Field(default=None, description="Repeat only this step and its dependents.")
    failed: bool = Field(
        default=False, description="Repeat only the failed and cancelled steps and their dependents."
    )


class StepDecided(ResponseModel):
    """The result of approving or refusing a step."""

    run_id: UUID
    step_id: str
    approved: bool


class StepCancelled(ResponseModel):
    """The result of cancelling a step."""

    run_id: UUID
    step_id: str
    jobs: int = Field(description="The number of jobs cancelled; 0 if the step was already cancelled.")


class Rerun(ResponseModel):
    """The response to a request to rerun a job, step or run. `run_id` is the run with the new jobs."""

    run_id: UUID = Field(description="A new run, or the original run if the job could join its open step.")
    job_id: UUID | None = Field(description="The new job; null when a step or run is repeated.")
    changed: bool = Field(description="False if an unfinished earlier rerun was returned instead.")


class Estimate(ResponseModel):
    """An estimate of the time until a run or step finishes, or the reason why there is no estimate."""

    left_s: float | None = Field(description="The estimated number of seconds until completion.")
    per_minute: float | None = Field(description="Jobs finished per minute.")
    unknown: str | None = Field(description="Why there is no estimate, or null if there is one.")


class StepProgress(ResponseModel):
    """A step's job counts and remaining time."""

    step_id: str
    status: StepStatus
    is_admitted: bool = Field(description="False while jobs are still being created.")
    total: int
    ended: int
    jobs: dict[JobStatus, int]
    estimate: Estimate


class RunProgress(ResponseModel):
    """A run's job counts and remaining time."""

    run_id: UUID
    status: RunStatus
    as_of: datetime
    total: int
    ended: int
    steps: list[StepProgress]
    estimate: Estimate


class RoutePlan(ResponseModel):
    """The number of jobs that a step would send to one Temporal task queue, as predicted by a dry run."""

    task_queue: str
    network: str | None = Field(description="The internal network of the targets.")
    jobs: int
    slots: int = Field(description="Total slots of the online workers that poll the queue.")


class StepPlan(ResponseModel):
    """A dry run's forecast of one step's jobs, based on the current inventory."""

    step_id: str
    name: str
    tool_id: str
    toolset: str
    needs: list[str]
    config: dict[str, object] = Field(description="The definition's options, with the run's applied.")
    jobs: int
    is_exact: bool = Field(description="False if `jobs` is only a lower bound.")
    skipped: dict[str, int] = Field(description="Jobs that would be skipped immediately, by reason.")
    routes: list[RoutePlan]
    missing: list[str] = Field(description="Descriptions of missing workers and disabled tools.")


class RunPlan(ResponseModel):
    """The jobs that a run would create, as predicted by a dry run that starts nothing."""

    name: str
    jobs: int
    steps: list[StepPlan]
    missing: list[str]


class RunQuery(ScopeParams, PageQuery):
    """Filters for listing runs."""

    status: list[RunStatus] = Field(
        default_factory=list, max_length=5, description="Repeat to match several."
    )
    kind: str | None = Field(None, max_length=64, pattern=r"^[a-z0-9_-]+$", description="The kind of run.")
    name: Printable | None = Field(None, max_length=200, description="A case-insensitive part of the name.")
    started_by: Printable | None = Field(None, max_length=200, description="The name of the run's creator.")
    since: Timestamp | None = Field(None, description="Only runs created at or after this time.")
    until: Timestamp | None = Field(None, description="Only runs created before this time.")

    @property
    def filters(self) -> RunFilter:
        return RunFilter(
            self.status, self.kind, self.name, self.started_by, self.since, self.until, self.scope
        )


class StartQuery(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)

    plan: bool = Field(default=False, description="Return a dry-run plan instead of starting the run.")
