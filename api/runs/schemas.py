"""Request and response models for runs and their steps."""

from datetime import datetime
from uuid import UUID

from pydantic import BaseModel, ConfigDict, Field

from api.dependencies import PageQuery
from api.schemas import (
    Answer,
    DefinitionSource,
    GroupNames,
    Moment,
    Name,
    Printable,
    ReasonRequest,
    Request,
    StepName,
    StepOptions,
    TagNames,
    TargetIds,
)
from runlane.registry.lifecycle.states import JobStatus, Priority, RunStatus, StepStatus
from runlane.registry.runs.queries import RunFilter


class NewRun(Request):
    """What to run on which targets: those that `targets`, `groups` or `tags` name when the run starts."""

    definition: DefinitionSource
    targets: TargetIds = Field(default_factory=list)
    groups: GroupNames = Field(default_factory=list)
    tags: TagNames = Field(default_factory=list)
    name: Name | None = Field(None, description="for people; default: the definition's name")
    priority: Priority = Priority.NORMAL
    config: StepOptions = Field(default_factory=dict)


class RunRef(Answer):
    """A run that was accepted, or whose state was changed."""

    run_id: UUID
    status: RunStatus


class RunCancelled(RunRef):
    """What a cancel did."""

    jobs: int = Field(description="jobs that were cancelled; 0 when the run had been cancelled before")


class Run(Answer):
    """A run in a list."""

    id: UUID
    name: str
    kind: str
    status: RunStatus
    trigger: str
    priority: int
    rerun_of: UUID | None
    definition_id: UUID | None = Field(description="the saved definition that it was started from")
    definition_version: int | None
    project_id: UUID | None = Field(description="the project that it is for")
    created_by: str | None
    blocked_reason: str | None = Field(description="what only a person can give and the run waits for")
    created_at: datetime
    started_at: datetime | None
    closed_at: datetime | None


class Step(Answer):
    """A step of a run."""

    step_id: str
    name: str
    tool_id: str
    status: StepStatus
    needs: list[str]
    jobs: dict[JobStatus, int]
    opened_at: datetime | None
    closed_at: datetime | None


class RunDetail(Run):
    """A run with its steps, and its jobs counted by status."""

    targets: list[UUID] = Field(description="the first 1,000")
    target_values: list[str] = Field(description="Domains, addresses or networks of the first 10 targets.")
    targets_total: int
    jobs: dict[JobStatus, int]
    steps: list[Step]


class NewPriority(ReasonRequest):
    """The priority from now on."""

    priority: Priority


class RerunRun(ReasonRequest):
    """From where a run is done once more."""

    from_step: StepName | None = Field(
        default=None, description="this step and all that needs it; null: the whole run"
    )


class StepCancelled(Answer):
    """What the cancel of a step did."""

    run_id: UUID
    step_id: str
    jobs: int = Field(description="jobs that were cancelled; 0 when the step had been cancelled before")


class PriorityChanged(Answer):
    """What a change of priority did."""

    run_id: UUID
    priority: Priority
    jobs: int = Field(description="jobs that had another priority before")
    moved: int = Field(description="those of them that wait, and are dispatched anew in their new place")


class Rerun(Answer):
    """What does it once more."""

    run_id: UUID = Field(description="the run that does it: a new one, or the same if the step is open")
    job_id: UUID | None = Field(description="the new job; null when a whole step or run is done once more")
    changed: bool = Field(
        description="false: the re-run that was wanted before has not ended, and this is it"
    )


class Estimate(Answer):
    """How long something takes yet: `left_s`, or why nobody can tell."""

    left_s: float | None = Field(description="seconds")
    per_minute: float | None = Field(description="jobs that end in a minute")
    unknown: str | None


class StepProgress(Answer):
    """How far a step is."""

    step_id: str
    status: StepStatus
    is_admitted: bool = Field(description="false while more jobs of it may still be written")
    total: int
    ended: int
    jobs: dict[JobStatus, int]
    estimate: Estimate


class RunProgress(Answer):
    """How far a run is."""

    run_id: UUID
    status: RunStatus
    as_of: datetime
    total: int
    ended: int
    steps: list[StepProgress]
    estimate: Estimate


class RoutePlan(Answer):
    """Jobs of a step that would go to the same queue."""

    task_queue: str
    network: str | None = Field(description="internal network of the targets")
    jobs: int
    slots: int = Field(description="of live workers that serve the queue")


class StepPlan(Answer):
    """What a step would do, as far as that is known now."""

    step_id: str
    name: str
    tool_id: str
    toolset: str
    needs: list[str]
    config: dict[str, object] = Field(description="options, those of its profile included")
    jobs: int
    is_exact: bool = Field(description="false if earlier steps may find more, or there are more than counted")
    skipped: dict[str, int] = Field(description="jobs that would be skipped at once, by reason")
    routes: list[RoutePlan]
    missing: list[str] = Field(description="what no live worker serves")


class RunPlan(Answer):
    """What a request would start. Nothing was written."""

    name: str
    jobs: int
    steps: list[StepPlan]
    missing: list[str]


class RunQuery(PageQuery):
    """Which runs."""

    status: list[RunStatus] = Field(default_factory=list, max_length=5, description="may be repeated")
    kind: str | None = Field(None, max_length=64, pattern=r"^[a-z0-9_-]+$", description="kind of run")
    name: Printable | None = Field(None, max_length=200, description="a part of the name, in any case")
    started_by: Printable | None = Field(None, max_length=200, description="name of whoever started it")
    since: Moment | None = Field(None, description="created at this moment or later")
    until: Moment | None = Field(None, description="created before this moment")

    @property
    def filters(self) -> RunFilter:
        """The filter as the query knows it."""
        return RunFilter(self.status, self.kind, self.name, self.started_by, self.since, self.until)


class StartQuery(BaseModel):
    """Whether to start."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    plan: bool = Field(default=False, description="only say what the run would do; nothing is written")
