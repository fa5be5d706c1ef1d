"""Payloads of projects and statistics; `runlane.events.payloads.scanning` says the rules."""

from uuid import UUID

from runlane.events.payloads.base import Count, Payload, Text


class ProjectPayload(Payload):
    """What every event of a project says."""

    project_id: UUID
    name: Text


class ProjectAssets(ProjectPayload):
    """Assets came into a project, or left it. `sample`: some of them, at most a hundred."""

    assets: Count
    sample: tuple[UUID, ...]


class ProjectTriggerMatched(ProjectPayload):
    """An event is to start a run of a project. `cause`: the type of that event."""

    cause: Text
    definition_id: UUID


class ProjectRun(ProjectPayload):
    """What every event of a project's run says."""

    run_id: UUID
    reason: Text | None


class StatisticSnapshotCreated(Payload):
    """The figures of a workspace were kept as those of a day (in UTC)."""

    day: Text
    taken_at: Text


class RunPayload(Payload):
    """What every event of a run says. `kind`: what started it; `reason`: why it failed or was cancelled."""

    run_id: UUID
    name: Text
    kind: Text
    reason: Text | None


class StepPayload(Payload):
    """A step closed."""

    run_id: UUID
    step_id: Text
    tool_id: Text
    jobs_total: Count
    jobs_failed: Count


class TriggerStopped(Payload):
    """Events do not start a run of a definition, and why: `hop_limit`, or the code of the refusal.

    `cause`: an event of those that were gathered; `run_id`: a run that brought one about.
    """

    definition_id: UUID
    name: Text
    cause: Text
    reason: Text
    targets: Count
    run_id: UUID | None
