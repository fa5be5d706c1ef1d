"""Branches of workflows, projects and statistics."""

from typing import Final

from runlane.events.leaf import audited, transient
from runlane.events.payloads import administration, automation
from runlane.events.policy import Severity

_ACTS: Final = "runlane.bus.audit"
_RUNS: Final = "runlane.registry.runs.service"
_MEMBERSHIPS: Final = "runlane.projects.membership"
_PROJECTS: Final = "runlane.projects.service"
_PROJECT_RUNS: Final = "runlane.registry.runs.events"
_CANCEL: Final = "runlane.registry.runs.cancel"


class _WorkflowRun:
    __slots__ = ()
    started: Final = transient("workflow.run.started", automation.RunPayload, Severity.NONE, _RUNS)
    completed: Final = transient(
        "workflow.run.completed", automation.RunPayload, Severity.INFO, _RUNS, is_outbound=True
    )
    failed: Final = transient(
        "workflow.run.failed", automation.RunPayload, Severity.MEDIUM, _RUNS, is_outbound=True
    )
    cancelled: Final = transient(
        "workflow.run.cancelled", automation.RunPayload, Severity.INFO, _CANCEL, is_outbound=True
    )


class _WorkflowStep:
    __slots__ = ()
    completed: Final = transient("workflow.step.completed", automation.StepPayload, Severity.NONE, _RUNS)
    failed: Final = transient(
        "workflow.step.failed", automation.StepPayload, Severity.LOW, _RUNS, is_outbound=True
    )
    cancelled: Final = transient(
        "workflow.step.cancelled", automation.StepPayload, Severity.INFO, _CANCEL, is_outbound=True
    )


class _WorkflowTrigger:
    __slots__ = ()
    stopped: Final = transient(
        "workflow.trigger.stopped",
        automation.TriggerStopped,
        Severity.LOW,
        "runlane.registry.automation.triggers",
        is_outbound=True,
    )


class Workflow:
    """Saved definitions and their runs."""

    __slots__ = ()
    created: Final = audited("workflow.created", administration.WorkflowPayload, Severity.NONE, _ACTS)
    updated: Final = audited("workflow.updated", administration.WorkflowPayload, Severity.NONE, _ACTS)
    deleted: Final = audited("workflow.deleted", administration.WorkflowPayload, Severity.NONE, _ACTS)
    run: Final = _WorkflowRun()
    step: Final = _WorkflowStep()
    trigger: Final = _WorkflowTrigger()


class _ProjectAssets:
    __slots__ = ()
    added: Final = transient(
        "project.assets.added", automation.ProjectAssets, Severity.INFO, _MEMBERSHIPS, is_outbound=True
    )
    removed: Final = transient(
        "project.assets.removed", automation.ProjectAssets, Severity.NONE, _MEMBERSHIPS
    )


class _ProjectTrigger:
    __slots__ = ()
    matched: Final = transient(
        "project.trigger.matched",
        automation.ProjectTriggerMatched,
        Severity.NONE,
        "runlane.projects.membership",
    )


class _ProjectRun:
    __slots__ = ()
    started: Final = transient("project.run.started", automation.ProjectRun, Severity.NONE, _PROJECT_RUNS)
    completed: Final = transient(
        "project.run.completed", automation.ProjectRun, Severity.INFO, _PROJECT_RUNS, is_outbound=True
    )
    failed: Final = transient(
        "project.run.failed", automation.ProjectRun, Severity.MEDIUM, _PROJECT_RUNS, is_outbound=True
    )


class Project:
    """Scopes of assets with runs of their own."""

    __slots__ = ()
    created: Final = audited("project.created", automation.ProjectPayload, Severity.NONE, _PROJECTS)
    updated: Final = audited("project.updated", automation.ProjectPayload, Severity.NONE, _PROJECTS)
    deleted: Final = audited("project.deleted", automation.ProjectPayload, Severity.NONE, _PROJECTS)
    assets: Final = _ProjectAssets()
    trigger: Final = _ProjectTrigger()
    run: Final = _ProjectRun()


class _StatisticSnapshot:
    __slots__ = ()
    created: Final = transient(
        "statistic.snapshot.created",
        automation.StatisticSnapshotCreated,
        Severity.NONE,
        "runlane.statistics.daily",
    )


class Statistic:
    """Figures of a workspace over time."""

    __slots__ = ()
    snapshot: Final = _StatisticSnapshot()
