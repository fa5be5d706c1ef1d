"""Event types for workflows, projects and statistics."""

from typing import Final

from runlane.bridge.events.leaf import Branch, audited, transient
from runlane.bridge.events.payloads import administration as admin
from runlane.bridge.events.payloads import automation
from runlane.bridge.events.policy import Severity

_AUDIT: Final = "runlane.bridge.bus.audit"
_RUNS: Final = "runlane.registry.runs.service"
_MEMBERSHIPS: Final = "runlane.inventory.projects.membership"
_PROJECTS: Final = "runlane.inventory.projects.service"
_PROJECT_RUNS: Final = "runlane.registry.scan_jobs.events"
_CANCEL: Final = "runlane.registry.runs.cancel"


class _WorkflowRun(Branch):
    started: Final = transient("workflow.run.started", automation.RunPayload, Severity.NONE, _RUNS)
    completed: Final = transient(
        "workflow.run.completed", automation.RunPayload, Severity.INFO, _RUNS, outbound=True
    )
    failed: Final = transient(
        "workflow.run.failed", automation.RunPayload, Severity.MEDIUM, _RUNS, outbound=True
    )
    held: Final = transient(
        "workflow.run.held",
        automation.RunPayload,
        Severity.MEDIUM,
        "runlane.registry.runs.sent_values",
        outbound=True,
    )
    cancelled: Final = transient(
        "workflow.run.cancelled", automation.RunPayload, Severity.INFO, _CANCEL, outbound=True
    )


class _WorkflowStep(Branch):
    completed: Final = transient("workflow.step.completed", automation.StepPayload, Severity.NONE, _RUNS)
    failed: Final = transient(
        "workflow.step.failed", automation.StepPayload, Severity.LOW, _RUNS, outbound=True
    )
    skipped: Final = transient(
        "workflow.step.skipped", automation.StepPayload, Severity.LOW, _RUNS, outbound=True
    )
    cancelled: Final = transient(
        "workflow.step.cancelled", automation.StepPayload, Severity.INFO, _CANCEL, outbound=True
    )


class _WorkflowApproval(Branch):
    requested: Final = transient(
        "workflow.approval.requested",
        automation.ApprovalRequested,
        Severity.MEDIUM,
        "runlane.registry.jobs.workflow_jobs",
        outbound=True,
    )


class _WorkflowTrigger(Branch):
    stopped: Final = transient(
        "workflow.trigger.stopped",
        automation.TriggerStopped,
        Severity.LOW,
        "runlane.work.chains",
        outbound=True,
    )


class WorkflowEvents(Branch):
    created: Final = audited("workflow.created", admin.WorkflowPayload, Severity.NONE, _AUDIT)
    updated: Final = audited("workflow.updated", admin.WorkflowPayload, Severity.NONE, _AUDIT)
    deleted: Final = audited("workflow.deleted", admin.WorkflowPayload, Severity.NONE, _AUDIT)
    run: Final = _WorkflowRun()
    step: Final = _WorkflowStep()
    approval: Final = _WorkflowApproval()
    trigger: Final = _WorkflowTrigger()


class _ProjectAssets(Branch):
    added: Final = transient(
        "project.assets.added", automation.ProjectAssets, Severity.INFO, _MEMBERSHIPS, outbound=True
    )
    removed: Final = transient(
        "project.assets.removed", automation.ProjectAssets, Severity.NONE, _MEMBERSHIPS
    )


class _ProjectTrigger(Branch):
    matched: Final = transient(
        "project.trigger.matched", automation.ProjectTriggerMatched, Severity.NONE, _MEMBERSHIPS
    )


class _ProjectRun(Branch):
    started: Final = transient("project.run.started", automation.ProjectRun, Severity.NONE, _PROJECT_RUNS)
    completed: Final = transient(
        "project.run.completed", automation.ProjectRun, Severity.INFO, _PROJECT_RUNS, outbound=True
    )
    failed: Final = transient(
        "project.run.failed", automation.ProjectRun, Severity.INFO, _PROJECT_RUNS, outbound=True
    )


class ProjectEvents(Branch):
    created: Final = audited("project.created", automation.ProjectPayload, Severity.NONE, _PROJECTS)
    updated: Final = audited("project.updated", automation.ProjectPayload, Severity.NONE, _PROJECTS)
    deleted: Final = audited("project.deleted", automation.ProjectPayload, Severity.NONE, _PROJECTS)
    summarized: Final = transient(
        "project.summarized",
        automation.ProjectSummary,
        Severity.INFO,
        "runlane.inventory.projects.reminders",
        outbound=True,
    )
    assets: Final = _ProjectAssets()
    trigger: Final = _ProjectTrigger()
    run: Final = _ProjectRun()


class _StatisticSnapshot(Branch):
    created: Final = transient(
        "statistic.snapshot.created",
        automation.StatisticSnapshotCreated,
        Severity.NONE,
        "runlane.inventory.statistics.daily",
    )


class StatisticEvents(Branch):
    snapshot: Final = _StatisticSnapshot()
