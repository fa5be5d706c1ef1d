"""Payloads of workflow run, project and statistics events."""

from uuid import UUID

from runlane.bridge.events.payloads.base import Count, Payload, Text


class ProjectPayload(Payload):
    """A project, which groups the hosts of one team, was created, updated or deleted."""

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
    """The weekly summary of a project's findings. `member_id` is the project's owner, who is notified.

    `open_findings` counts the findings that are open now. `urgent_findings` counts the open findings of high
    or critical severity, `overdue_findings` those past their due date, and `undated_findings` those without a
    due date.

    `new_findings`, `fixed_findings` and `no_longer_seen_findings` cover the last seven days. A finding counts
    as fixed if a scan verified the fix, and as no longer seen if it disappeared without such proof.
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
    """A run started, ended or needs a person's attention.

    `kind` is `workflow` for a run that has a scan step, `tasks` for a run without a scan step, and `import`
    for the import of a file. When a run fails or is cancelled, `reason` says why, if a reason was recorded.

    The event `workflow.run.held` asks a person to step in, and `reason` describes the problem. There are
    three cases. First, a workflow that repeats cannot start its next run, or was paused because it may be in
    an endless loop. Second, a task succeeded after Runlane had given up on it, so someone must deal with the
    task's side effect. Third, a workflow ended without reading all the signals that were sent to it.

    The event `scan.unanswered` means that hosts of a target stopped answering together, which may be a fault
    of the scanner's network. `reason` names the targets and addresses.
    """

    run_id: UUID
    name: Text
    kind: Text
    reason: Text | None


class StepPayload(Payload):
    """A step of a run completed, failed, was cancelled or was skipped.

    A step is skipped if, for example, a step that it depends on has failed.
    """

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
    """Events matched a trigger, but Runlane did not start the trigger's workflow or task.

    For a workflow's trigger, `definition_id` and `name` identify the workflow's definition. For a task's
    trigger, `definition_id` is null and `name` is the task's name.

    `reason` is `hop_limit` if too many runs or tasks in a row have triggered each other, or `unsubscribed` if
    the trigger was removed while the events were queued. Any other value is the code of the error that
    prevented the start.

    `events` is the number of events that started nothing. `cause` is the type of one of these events, and
    `run_id` is the run that emitted that event, if known.
    """

    definition_id: UUID | None
    name: Text
    cause: Text
    reason: Text
    events: Count
    targets: Count
    run_id: UUID | None
