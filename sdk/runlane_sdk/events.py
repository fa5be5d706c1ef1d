# Generated from the event catalog by `runlane admin docs`. Do not edit.
"""The arguments of tasks with `on=`. docs/generated/events.md describes the fields."""

from typing import Any
from uuid import UUID

from runlane_sdk.models import EventPayload


class _AssetPayload(EventPayload):
    asset_id: UUID
    target_id: UUID
    value: str


class _AssetPortClosed(EventPayload):
    asset_id: UUID
    address: str
    port: int
    protocol: str


class _AssetServicePayload(EventPayload):
    service_id: UUID
    asset_id: UUID
    value: str
    port: int
    protocol: str


class _IntegrationPayload(EventPayload):
    integration_id: UUID
    kind: str
    name: str


class _JobPayload(EventPayload):
    job_id: UUID
    run_id: UUID
    step_id: str
    tool_id: str
    attempt: int


class _ProjectPayload(EventPayload):
    project_id: UUID
    name: str


class _ProjectAssets(_ProjectPayload):
    assets: int
    sample: list[UUID]


class _ProjectRun(_ProjectPayload):
    run_id: UUID
    reason: str | None = None


class _SchedulePayload(EventPayload):
    schedule_id: UUID
    name: str


class _TargetScanPayload(EventPayload):
    target_id: UUID
    run_id: UUID
    reason: str | None = None


class _ActionPayload(EventPayload):
    action: str
    resource_id: UUID
    value: str | None = None
    jobs: int | None = None
    reason: str | None = None


class _VulnerabilityPayload(EventPayload):
    vulnerability_id: UUID
    asset_id: UUID
    check_id: str
    severity: str
    host: str | None = None
    port: int | None = None


class _VulnerabilityAssignment(_VulnerabilityPayload):
    member_id: UUID | None = None
    assignee: str | None = None
    due_on: str | None = None
    comment: str | None = None


class _VulnerabilityChanged(_VulnerabilityPayload):
    run_id: UUID | None = None
    cause: str | None = None
    reason: str | None = None


class _WorkItemPayload(EventPayload):
    item_id: UUID
    kind: str
    attempt: int


class _WorkflowPayload(_ActionPayload): ...


class _RunPayload(EventPayload):
    run_id: UUID
    name: str
    kind: str
    reason: str | None = None


class _StepPayload(EventPayload):
    run_id: UUID
    step_id: str
    tool_id: str
    jobs_total: int
    jobs_failed: int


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


class AssetDeleted(_AssetPayload):
    reason: str | None = None


class AssetDisappeared(_AssetPayload): ...


class AssetDiscovered(_AssetPayload):
    run_id: UUID | None = None


class AssetPortClosed(_AssetPortClosed): ...


class AssetPortOpened(_AssetPortClosed):
    run_id: UUID | None = None


class AssetScreenshotCaptured(EventPayload):
    service_id: UUID
    asset_id: UUID
    run_id: UUID


class AssetServiceClosed(_AssetServicePayload): ...


class AssetServiceDiscovered(_AssetServicePayload):
    run_id: UUID | None = None


class AssetStale(_AssetPayload):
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


class AssetUpdated(_AssetPayload):
    changes: list[str]
    run_id: UUID | None = None


class AssetUrlDiscovered(EventPayload):
    url_id: UUID
    asset_id: UUID
    url: str
    run_id: UUID | None = None


class HealthFailed(EventPayload):
    check: str
    description: str | None = None


class IntegrationConnected(_IntegrationPayload): ...


class IntegrationDisconnected(_IntegrationPayload): ...


class IntegrationSettingsUpdated(_IntegrationPayload):
    changes: list[str]


class JobCancelled(_JobPayload):
    reason: str | None = None


class JobCompleted(_JobPayload):
    records: int
    quarantined: int
    new: int


class JobCreated(_JobPayload):
    category: str
    target_id: UUID | None = None
    asset_id: UUID | None = None


class JobFailed(_JobPayload):
    reason: str
    error_code: str | None = None
    failures: int


class JobReleased(_JobPayload):
    outcome: str
    free_attempts: int


class JobResetStuck(_JobPayload):
    retry_job_id: UUID


class JobResultCleaned(EventPayload):
    result_ref: str
    run_id: UUID | None = None


class JobRetried(_JobPayload):
    failures: int
    due_at: str
    error_code: str | None = None
    retry_job_id: UUID | None = None


class JobSkipped(_JobPayload):
    reason: str


class JobStarted(_JobPayload):
    worker_id: UUID | None = None


class ProjectAssetsAdded(_ProjectAssets): ...


class ProjectAssetsRemoved(_ProjectAssets): ...


class ProjectCreated(_ProjectPayload): ...


class ProjectDeleted(_ProjectPayload): ...


class ProjectRunCompleted(_ProjectRun): ...


class ProjectRunFailed(_ProjectRun): ...


class ProjectRunStarted(_ProjectRun): ...


class ProjectSummarized(_ProjectPayload):
    member_id: UUID | None = None
    open_findings: int
    urgent_findings: int
    overdue_findings: int
    undated_findings: int
    new_findings: int
    fixed_findings: int
    no_longer_seen_findings: int


class ProjectTriggerMatched(_ProjectPayload):
    cause: str
    definition_id: UUID


class ProjectUpdated(_ProjectPayload): ...


class ScanScheduleCreated(_SchedulePayload): ...


class ScanScheduleDeleted(_SchedulePayload):
    reason: str | None = None


class ScanScheduleFired(_SchedulePayload):
    due_at: str
    run_id: UUID


class ScanScheduleMissed(_SchedulePayload):
    fires: int
    first_due_at: str
    last_due_at: str


class ScanScheduleSkipped(_SchedulePayload):
    due_at: str
    reason: str


class ScanScheduleUpdated(_SchedulePayload):
    change: str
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


class TargetScanCompleted(_TargetScanPayload): ...


class TargetScanFailed(_TargetScanPayload): ...


class TargetScanStarted(_TargetScanPayload): ...


class TargetUpdated(_ActionPayload): ...


class VulnerabilityAssigned(_VulnerabilityAssignment): ...


class VulnerabilityBulkUpdated(EventPayload):
    vulnerabilities: int
    after: str
    reason: str | None = None


class VulnerabilityCleared(_VulnerabilityPayload):
    reason: str | None = None


class VulnerabilityClosed(_VulnerabilityChanged): ...


class VulnerabilityDetected(_VulnerabilityPayload):
    url: str | None = None
    run_id: UUID | None = None
    previous_severity: str | None = None


class VulnerabilityDueSoon(_VulnerabilityAssignment): ...


class VulnerabilityMentioned(_VulnerabilityPayload):
    member_id: UUID
    member: str
    mentioned_by: str
    comment: str


class VulnerabilityOverdue(_VulnerabilityAssignment): ...


class VulnerabilityReopened(_VulnerabilityChanged): ...


class VulnerabilityResolved(_VulnerabilityChanged): ...


class VulnerabilityStatusUpdated(_VulnerabilityPayload):
    before: str
    after: str
    reason: str | None = None


class VulnerabilityUpdated(_VulnerabilityPayload):
    changes: list[str]
    comment: str | None = None
    member_id: UUID | None = None


class WorkItemCancelled(_WorkItemPayload):
    reason: str | None = None


class WorkItemFailed(_WorkItemPayload):
    reason: str
    error_type: str | None = None
    error_code: str | None = None
    failures: int
    epoch: int


class WorkflowApprovalRequested(EventPayload):
    run_id: UUID
    step_id: str
    question: str | None = None


class WorkflowCreated(_WorkflowPayload): ...


class WorkflowDeleted(_WorkflowPayload): ...


class WorkflowRunCancelled(_RunPayload): ...


class WorkflowRunCompleted(_RunPayload): ...


class WorkflowRunFailed(_RunPayload): ...


class WorkflowRunStarted(_RunPayload): ...


class WorkflowStepCancelled(_StepPayload): ...


class WorkflowStepCompleted(_StepPayload): ...


class WorkflowStepFailed(_StepPayload): ...


class WorkflowStepSkipped(_StepPayload): ...


class WorkflowTriggerStopped(EventPayload):
    definition_id: UUID | None = None
    name: str
    cause: str
    reason: str
    events: int
    targets: int
    run_id: UUID | None = None


class WorkflowUpdated(_WorkflowPayload): ...
