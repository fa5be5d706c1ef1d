"""Payloads of workflow run, project and statistics events."""

from uuid import UUID

from runlane.bridge.events.payloads.base import Count, Payload, Text


class ProjectPayload(Payload):
    """The project that an event refers to."""

    project_id: UUID
    name: Text


class ProjectAssets(ProjectPayload):
    """Assets were added to or removed from a project. `sample` holds the ids of up to 100 of them."""

    assets: Count
    sample: tuple[UUID, ...]


class ProjectTriggerMatched(ProjectPayload):
    """New assets in a project matched a trigger.

    `definition_id` identifies the definition that contains the trigger. `cause` is the type of the event
    that matched.
    """

    cause: Text
    definition_id: UUID


class ProjectRun(ProjectPayload):
    """A project's run started, completed or failed."""

    run_id: UUID
    reason: Text | None


class ProjectSummary(ProjectPayload):
    """A project's weekly summary. The last three counts are of the last seven days, as under Progress.

    `member_id` is the project's owner.
    """

    member_id: UUID | None
    open_findings: Count
    urgent_findings: Count
    overdue_findings: Count
    undated_findings: Count
    new_findings: Count
    fixed_findings: Count
    no_longer_seen_findings: Count = 0


class StatisticSnapshotCreated(Payload):
    """A workspace's statistics were saved for a UTC day."""

    day: Text
    taken_at: Text


class RunPayload(Payload):
    """A run changed state.

    `kind` says how the run was started, and `reason` explains a failure or cancellation, or why the run
    waits for a person: its next iteration is held, or one of its tasks has succeeded late.
    """

    run_id: UUID
    name: Text
    kind: Text
    reason: Text | None


class StepPayload(Payload):
    """A step of a run completed, failed, was cancelled, or was skipped for lack of a step it needs."""

    run_id: UUID
    step_id: Text
    tool_id: Text
    jobs_total: Count
    jobs_failed: Count


class ApprovalRequested(Payload):
    """An approval step has started to wait for a decision. `question` is the step's `message`."""

    run_id: UUID
    step_id: Text
    question: Text | None


class TriggerStopped(Payload):
    """Events matched the trigger of a definition or a task, but nothing was started.

    `name` is that of the definition, or of the task if `definition_id` is null. `reason` is an error code,
    `hop_limit` if too many triggers have followed each other in a chain, or `unsubscribed` if the trigger was
    removed while the events waited. `cause` is the type of one of them, and `run_id` the run that emitted it.
    """

    definition_id: UUID | None
    name: Text
    cause: Text
    reason: Text
    events: Count
    targets: Count
    run_id: UUID | None
