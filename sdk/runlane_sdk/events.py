# Generated from the event catalog by `runlane admin docs`. Do not edit.
"""The payloads that `on=` passes. docs/generated/events.md describes the fields."""

from typing import Any
from uuid import UUID

from runlane_sdk.models import EventPayload


class ApplicationEmitted(EventPayload):
    name: str
    data: Any
    item_id: UUID | None = None
    kind: str | None = None


class AssetCertificateExpired(EventPayload):
    service_id: UUID
    asset_id: UUID
    subject: str
    expired_at: str
    run_id: UUID


class AssetDeleted(EventPayload):
    asset_id: UUID
    target_id: UUID
    value: str
    reason: str | None = None


class AssetDisappeared(EventPayload):
    asset_id: UUID
    target_id: UUID
    value: str


class AssetDiscovered(EventPayload):
    asset_id: UUID
    target_id: UUID
    value: str
    run_id: UUID | None = None


class AssetPortClosed(EventPayload):
    asset_id: UUID
    address: str
    port: int
    protocol: str


class AssetPortOpened(EventPayload):
    asset_id: UUID
    address: str
    port: int
    protocol: str
    run_id: UUID | None = None


class AssetScreenshotCaptured(EventPayload):
    service_id: UUID
    asset_id: UUID
    run_id: UUID


class AssetServiceClosed(EventPayload):
    service_id: UUID
    asset_id: UUID
    value: str
    port: int
    protocol: str


class AssetServiceDiscovered(EventPayload):
    service_id: UUID
    asset_id: UUID
    value: str
    port: int
    protocol: str
    run_id: UUID | None = None


class AssetStale(EventPayload):
    asset_id: UUID
    target_id: UUID
    value: str
    includes_asset: bool
    services: int
    urls: int
    findings: int


class AssetTechnologyDetected(EventPayload):
    service_id: UUID
    name: str
    version: str | None = None
    run_id: UUID | None = None


class AssetTechnologyRemoved(EventPayload):
    service_id: UUID
    name: str
    version: str | None = None


class AssetUpdated(EventPayload):
    asset_id: UUID
    target_id: UUID
    value: str
    changes: list[str]
    run_id: UUID | None = None


class AssetUrlDiscovered(EventPayload):
    url_id: UUID
    asset_id: UUID
    url: str
    run_id: UUID | None = None


class HealthFailed(EventPayload):
    check: str
    problem: str | None = None
    description: str | None = None


class IntegrationConnected(EventPayload):
    integration_id: UUID
    kind: str
    name: str


class IntegrationDisconnected(EventPayload):
    integration_id: UUID
    kind: str
    name: str


class IntegrationSettingsUpdated(EventPayload):
    integration_id: UUID
    kind: str
    name: str
    changes: list[str]


class JobCancelled(EventPayload):
    job_id: UUID
    run_id: UUID
    step_id: str
    tool_id: str
    attempt: int
    reason: str | None = None


class JobCompleted(EventPayload):
    job_id: UUID
    run_id: UUID
    step_id: str
    tool_id: str
    attempt: int
    records: int
    quarantined: int
    new: int


class JobCreated(EventPayload):
    job_id: UUID
    run_id: UUID
    step_id: str
    tool_id: str
    attempt: int
    category: str
    target_id: UUID | None = None
    asset_id: UUID | None = None


class JobFailed(EventPayload):
    job_id: UUID
    run_id: UUID
    step_id: str
    tool_id: str
    attempt: int
    reason: str
    error_code: str | None = None
    failures: int


class JobReleased(EventPayload):
    job_id: UUID
    run_id: UUID
    step_id: str
    tool_id: str
    attempt: int
    outcome: str
    free_attempts: int


class JobResetStuck(EventPayload):
    job_id: UUID
    run_id: UUID
    step_id: str
    tool_id: str
    attempt: int
    retry_job_id: UUID


class JobResultCleaned(EventPayload):
    result_ref: str
    run_id: UUID | None = None


class JobRetried(EventPayload):
    job_id: UUID
    run_id: UUID
    step_id: str
    tool_id: str
    attempt: int
    failures: int
    due_at: str
    error_code: str | None = None
    retry_job_id: UUID | None = None


class JobSkipped(EventPayload):
    job_id: UUID
    run_id: UUID
    step_id: str
    tool_id: str
    attempt: int
    reason: str


class JobStarted(EventPayload):
    job_id: UUID
    run_id: UUID
    step_id: str
    tool_id: str
    attempt: int
    worker_id: UUID | None = None


class ProjectAssetsAdded(EventPayload):
    project_id: UUID
    name: str
    assets: int
    sample: list[UUID]


class ProjectAssetsRemoved(EventPayload):
    project_id: UUID
    name: str
    assets: int
    sample: list[UUID]


class ProjectCreated(EventPayload):
    project_id: UUID
    name: str


class ProjectDeleted(EventPayload):
    project_id: UUID
    name: str


class ProjectRunCompleted(EventPayload):
    project_id: UUID
    name: str
    run_id: UUID
    reason: str | None = None


class ProjectRunFailed(EventPayload):
    project_id: UUID
    name: str
    run_id: UUID
    reason: str | None = None


class ProjectRunStarted(EventPayload):
    project_id: UUID
    name: str
    run_id: UUID
    reason: str | None = None


class ProjectSummarized(EventPayload):
    project_id: UUID
    name: str
    member_id: UUID | None = None
    open_findings: int
    urgent_findings: int
    overdue_findings: int
    undated_findings: int
    new_findings: int
    fixed_findings: int
    no_longer_seen_findings: int


class ProjectTriggerMatched(EventPayload):
    project_id: UUID
    name: str
    cause: str
    definition_id: UUID


class ProjectUpdated(EventPayload):
    project_id: UUID
    name: str


class ScanScheduleCreated(EventPayload):
    schedule_id: UUID
    name: str


class ScanScheduleDeleted(EventPayload):
    schedule_id: UUID
    name: str
    reason: str | None = None


class ScanScheduleFired(EventPayload):
    schedule_id: UUID
    name: str
    due_at: str
    run_id: UUID


class ScanScheduleMissed(EventPayload):
    schedule_id: UUID
    name: str
    fires: int
    first_due_at: str
    last_due_at: str


class ScanScheduleSkipped(EventPayload):
    schedule_id: UUID
    name: str
    due_at: str
    reason: str


class ScanScheduleUpdated(EventPayload):
    schedule_id: UUID
    name: str
    change: str
    reason: str | None = None


class ScanUnanswered(EventPayload):
    run_id: UUID
    name: str
    kind: str
    reason: str | None = None


class TargetCreated(EventPayload):
    target_id: UUID
    kind: str
    value: str
    network_id: UUID | None = None


class TargetDeleted(EventPayload):
    target_id: UUID
    kind: str
    value: str


class TargetScanCompleted(EventPayload):
    target_id: UUID
    run_id: UUID
    reason: str | None = None
    has_run_failed: bool


class TargetScanFailed(EventPayload):
    target_id: UUID
    run_id: UUID
    reason: str | None = None
    has_run_failed: bool


class TargetScanStarted(EventPayload):
    target_id: UUID
    run_id: UUID
    reason: str | None = None
    has_run_failed: bool


class TargetUpdated(EventPayload):
    action: str
    resource_id: UUID
    value: str | None = None
    jobs: int | None = None
    reason: str | None = None


class TargetViolationsExpected(EventPayload):
    declaration_id: UUID
    name: str
    count: int
    description: str


class TargetWithheld(EventPayload):
    source_id: UUID
    name: str
    value: str
    description: str


class VulnerabilityAssigned(EventPayload):
    vulnerability_id: UUID
    asset_id: UUID
    check_id: str
    severity: str
    host: str | None = None
    port: int | None = None
    member_id: UUID | None = None
    assignee: str | None = None
    due_on: str | None = None
    comment: str | None = None


class VulnerabilityBulkUpdated(EventPayload):
    vulnerabilities: int
    after: str
    reason: str | None = None


class VulnerabilityClaimed(EventPayload):
    vulnerability_id: UUID
    asset_id: UUID
    check_id: str
    severity: str
    host: str | None = None
    port: int | None = None
    run_id: UUID | None = None
    cause: str | None = None
    reason: str | None = None


class VulnerabilityCleared(EventPayload):
    vulnerability_id: UUID
    asset_id: UUID
    check_id: str
    severity: str
    host: str | None = None
    port: int | None = None
    reason: str | None = None


class VulnerabilityClosed(EventPayload):
    vulnerability_id: UUID
    asset_id: UUID
    check_id: str
    severity: str
    host: str | None = None
    port: int | None = None
    run_id: UUID | None = None
    cause: str | None = None
    reason: str | None = None


class VulnerabilityDetected(EventPayload):
    vulnerability_id: UUID
    asset_id: UUID
    check_id: str
    severity: str
    host: str | None = None
    port: int | None = None
    url: str | None = None
    run_id: UUID | None = None
    previous_severity: str | None = None


class VulnerabilityDueSoon(EventPayload):
    vulnerability_id: UUID
    asset_id: UUID
    check_id: str
    severity: str
    host: str | None = None
    port: int | None = None
    member_id: UUID | None = None
    assignee: str | None = None
    due_on: str | None = None
    comment: str | None = None


class VulnerabilityMentioned(EventPayload):
    vulnerability_id: UUID
    asset_id: UUID
    check_id: str
    severity: str
    host: str | None = None
    port: int | None = None
    member_id: UUID
    member: str
    mentioned_by: str
    comment: str


class VulnerabilityOverdue(EventPayload):
    vulnerability_id: UUID
    asset_id: UUID
    check_id: str
    severity: str
    host: str | None = None
    port: int | None = None
    member_id: UUID | None = None
    assignee: str | None = None
    due_on: str | None = None
    comment: str | None = None


class VulnerabilityReopened(EventPayload):
    vulnerability_id: UUID
    asset_id: UUID
    check_id: str
    severity: str
    host: str | None = None
    port: int | None = None
    run_id: UUID | None = None
    cause: str | None = None
    reason: str | None = None


class VulnerabilityResolved(EventPayload):
    vulnerability_id: UUID
    asset_id: UUID
    check_id: str
    severity: str
    host: str | None = None
    port: int | None = None
    run_id: UUID | None = None
    cause: str | None = None
    reason: str | None = None


class VulnerabilityStatusUpdated(EventPayload):
    vulnerability_id: UUID
    asset_id: UUID
    check_id: str
    severity: str
    host: str | None = None
    port: int | None = None
    before: str
    after: str
    reason: str | None = None


class VulnerabilityUpdated(EventPayload):
    vulnerability_id: UUID
    asset_id: UUID
    check_id: str
    severity: str
    host: str | None = None
    port: int | None = None
    changes: list[str]
    comment: str | None = None
    member_id: UUID | None = None


class WorkItemCancelled(EventPayload):
    item_id: UUID
    kind: str
    attempt: int
    reason: str | None = None


class WorkItemFailed(EventPayload):
    item_id: UUID
    kind: str
    attempt: int
    reason: str
    error_type: str | None = None
    error_code: str | None = None
    failures: int
    epoch: int
    run_id: UUID | None = None


class WorkflowApprovalRequested(EventPayload):
    run_id: UUID
    step_id: str
    question: str | None = None


class WorkflowCreated(EventPayload):
    action: str
    resource_id: UUID
    value: str | None = None
    jobs: int | None = None
    reason: str | None = None


class WorkflowDeleted(EventPayload):
    action: str
    resource_id: UUID
    value: str | None = None
    jobs: int | None = None
    reason: str | None = None


class WorkflowRunCancelled(EventPayload):
    run_id: UUID
    name: str
    kind: str
    reason: str | None = None


class WorkflowRunCompleted(EventPayload):
    run_id: UUID
    name: str
    kind: str
    reason: str | None = None


class WorkflowRunFailed(EventPayload):
    run_id: UUID
    name: str
    kind: str
    reason: str | None = None


class WorkflowRunHeld(EventPayload):
    run_id: UUID
    name: str
    kind: str
    reason: str | None = None


class WorkflowRunStarted(EventPayload):
    run_id: UUID
    name: str
    kind: str
    reason: str | None = None


class WorkflowStepCancelled(EventPayload):
    run_id: UUID
    step_id: str
    tool_id: str
    jobs_total: int
    jobs_failed: int


class WorkflowStepCompleted(EventPayload):
    run_id: UUID
    step_id: str
    tool_id: str
    jobs_total: int
    jobs_failed: int


class WorkflowStepFailed(EventPayload):
    run_id: UUID
    step_id: str
    tool_id: str
    jobs_total: int
    jobs_failed: int


class WorkflowStepSkipped(EventPayload):
    run_id: UUID
    step_id: str
    tool_id: str
    jobs_total: int
    jobs_failed: int


class WorkflowTriggerStopped(EventPayload):
    definition_id: UUID | None = None
    name: str
    cause: str
    reason: str
    events: int
    targets: int
    run_id: UUID | None = None


class WorkflowUpdated(EventPayload):
    action: str
    resource_id: UUID
    value: str | None = None
    jobs: int | None = None
    reason: str | None = None


EVENT_CLASSES: dict[str, type[EventPayload]] = {
    "application.emitted": ApplicationEmitted,
    "asset.certificate.expired": AssetCertificateExpired,
    "asset.deleted": AssetDeleted,
    "asset.disappeared": AssetDisappeared,
    "asset.discovered": AssetDiscovered,
    "asset.port.closed": AssetPortClosed,
    "asset.port.opened": AssetPortOpened,
    "asset.screenshot.captured": AssetScreenshotCaptured,
    "asset.service.closed": AssetServiceClosed,
    "asset.service.discovered": AssetServiceDiscovered,
    "asset.stale": AssetStale,
    "asset.technology.detected": AssetTechnologyDetected,
    "asset.technology.removed": AssetTechnologyRemoved,
    "asset.updated": AssetUpdated,
    "asset.url.discovered": AssetUrlDiscovered,
    "health.failed": HealthFailed,
    "integration.connected": IntegrationConnected,
    "integration.disconnected": IntegrationDisconnected,
    "integration.settings.updated": IntegrationSettingsUpdated,
    "job.cancelled": JobCancelled,
    "job.completed": JobCompleted,
    "job.created": JobCreated,
    "job.failed": JobFailed,
    "job.released": JobReleased,
    "job.reset_stuck": JobResetStuck,
    "job.result.cleaned": JobResultCleaned,
    "job.retried": JobRetried,
    "job.skipped": JobSkipped,
    "job.started": JobStarted,
    "project.assets.added": ProjectAssetsAdded,
    "project.assets.removed": ProjectAssetsRemoved,
    "project.created": ProjectCreated,
    "project.deleted": ProjectDeleted,
    "project.run.completed": ProjectRunCompleted,
    "project.run.failed": ProjectRunFailed,
    "project.run.started": ProjectRunStarted,
    "project.summarized": ProjectSummarized,
    "project.trigger.matched": ProjectTriggerMatched,
    "project.updated": ProjectUpdated,
    "scan.schedule.created": ScanScheduleCreated,
    "scan.schedule.deleted": ScanScheduleDeleted,
    "scan.schedule.fired": ScanScheduleFired,
    "scan.schedule.missed": ScanScheduleMissed,
    "scan.schedule.skipped": ScanScheduleSkipped,
    "scan.schedule.updated": ScanScheduleUpdated,
    "scan.unanswered": ScanUnanswered,
    "target.created": TargetCreated,
    "target.deleted": TargetDeleted,
    "target.scan.completed": TargetScanCompleted,
    "target.scan.failed": TargetScanFailed,
    "target.scan.started": TargetScanStarted,
    "target.updated": TargetUpdated,
    "target.violations_expected": TargetViolationsExpected,
    "target.withheld": TargetWithheld,
    "vulnerability.assigned": VulnerabilityAssigned,
    "vulnerability.bulk_updated": VulnerabilityBulkUpdated,
    "vulnerability.claimed": VulnerabilityClaimed,
    "vulnerability.cleared": VulnerabilityCleared,
    "vulnerability.closed": VulnerabilityClosed,
    "vulnerability.detected": VulnerabilityDetected,
    "vulnerability.due_soon": VulnerabilityDueSoon,
    "vulnerability.mentioned": VulnerabilityMentioned,
    "vulnerability.overdue": VulnerabilityOverdue,
    "vulnerability.reopened": VulnerabilityReopened,
    "vulnerability.resolved": VulnerabilityResolved,
    "vulnerability.status.updated": VulnerabilityStatusUpdated,
    "vulnerability.updated": VulnerabilityUpdated,
    "work_item.cancelled": WorkItemCancelled,
    "work_item.failed": WorkItemFailed,
    "workflow.approval.requested": WorkflowApprovalRequested,
    "workflow.created": WorkflowCreated,
    "workflow.deleted": WorkflowDeleted,
    "workflow.run.cancelled": WorkflowRunCancelled,
    "workflow.run.completed": WorkflowRunCompleted,
    "workflow.run.failed": WorkflowRunFailed,
    "workflow.run.held": WorkflowRunHeld,
    "workflow.run.started": WorkflowRunStarted,
    "workflow.step.cancelled": WorkflowStepCancelled,
    "workflow.step.completed": WorkflowStepCompleted,
    "workflow.step.failed": WorkflowStepFailed,
    "workflow.step.skipped": WorkflowStepSkipped,
    "workflow.trigger.stopped": WorkflowTriggerStopped,
    "workflow.updated": WorkflowUpdated,
}
