"""Event types for targets, assets, findings and issues."""

from typing import Final

from runlane.bridge.events.leaf import Branch, audited, transient
from runlane.bridge.events.payloads import administration as admin
from runlane.bridge.events.payloads import inventory
from runlane.bridge.events.policy import Severity

_AUDIT: Final = "runlane.bridge.bus.audit"
_BUILDERS: Final = "runlane.inventory.events"
_REMINDERS: Final = "runlane.inventory.projects.reminders"
_SCANS: Final = "runlane.registry.scan_jobs.events"
_TRANSITIONS: Final = "runlane.inventory.findings.transitions"
_TRIAGE: Final = "runlane.inventory.findings.triage"


class _TargetScan(Branch):
    started: Final = transient("target.scan.started", inventory.TargetScanPayload, Severity.NONE, _SCANS)
    completed: Final = transient(
        "target.scan.completed", inventory.TargetScanPayload, Severity.INFO, _SCANS, outbound=True
    )
    failed: Final = transient(
        "target.scan.failed", inventory.TargetScanPayload, Severity.MEDIUM, _SCANS, outbound=True
    )


class TargetEvents(Branch):
    created: Final = audited(
        "target.created",
        inventory.TargetCreated,
        Severity.INFO,
        "runlane.inventory.targets.service",
        outbound=True,
    )
    updated: Final = audited("target.updated", admin.TargetUpdated, Severity.NONE, _AUDIT)
    deleted: Final = audited(
        "target.deleted",
        admin.TargetDeleted,
        Severity.LOW,
        "runlane.inventory.targets.service",
        outbound=True,
    )
    withheld: Final = transient(
        "target.withheld",
        inventory.TargetWithheld,
        Severity.MEDIUM,
        "runlane.inventory.sources.sync",
        outbound=True,
    )
    violations_expected: Final = transient(
        "target.violations_expected",
        inventory.ViolationsExpected,
        Severity.MEDIUM,
        "runlane.registry.policies.declarations",
        outbound=True,
    )
    scan: Final = _TargetScan()


class _AssetService(Branch):
    discovered: Final = transient(
        "asset.service.discovered", inventory.AssetServiceDiscovered, Severity.INFO, _BUILDERS, outbound=True
    )
    closed: Final = transient("asset.service.closed", inventory.AssetServicePayload, Severity.NONE, _BUILDERS)


class _AssetPort(Branch):
    opened: Final = transient(
        "asset.port.opened", inventory.AssetPortOpened, Severity.LOW, _BUILDERS, outbound=True
    )
    closed: Final = transient("asset.port.closed", inventory.AssetPortClosed, Severity.NONE, _BUILDERS)


class _AssetUrl(Branch):
    discovered: Final = transient(
        "asset.url.discovered", inventory.AssetUrlDiscovered, Severity.NONE, _BUILDERS
    )


class _AssetTechnology(Branch):
    detected: Final = transient(
        "asset.technology.detected", inventory.AssetTechnologyDetected, Severity.NONE, _BUILDERS
    )
    removed: Final = transient(
        "asset.technology.removed", inventory.AssetTechnologyRemoved, Severity.NONE, _BUILDERS
    )


class _AssetCertificate(Branch):
    expired: Final = transient(
        "asset.certificate.expired",
        inventory.AssetCertificateExpired,
        Severity.MEDIUM,
        _BUILDERS,
        outbound=True,
    )


class _AssetScreenshot(Branch):
    captured: Final = transient(
        "asset.screenshot.captured", inventory.AssetScreenshotCaptured, Severity.NONE, _BUILDERS
    )


class AssetEvents(Branch):
    discovered: Final = transient(
        "asset.discovered", inventory.AssetDiscovered, Severity.INFO, _BUILDERS, outbound=True
    )
    updated: Final = transient("asset.updated", inventory.AssetUpdated, Severity.NONE, _BUILDERS)
    disappeared: Final = transient(
        "asset.disappeared", inventory.AssetPayload, Severity.LOW, _BUILDERS, outbound=True
    )
    deleted: Final = audited(
        "asset.deleted",
        inventory.AssetDeleted,
        Severity.LOW,
        "runlane.inventory.deletion",
        outbound=True,
    )
    stale: Final = transient("asset.stale", inventory.AssetStale, Severity.INFO, _BUILDERS, outbound=True)
    service: Final = _AssetService()
    port: Final = _AssetPort()
    url: Final = _AssetUrl()
    technology: Final = _AssetTechnology()
    certificate: Final = _AssetCertificate()
    screenshot: Final = _AssetScreenshot()


class _VulnerabilityStatus(Branch):
    updated: Final = audited(
        "vulnerability.status.updated",
        inventory.VulnerabilityStatusUpdated,
        Severity.INFO,
        _TRANSITIONS,
        outbound=True,
    )


class VulnerabilityEvents(Branch):
    detected: Final = transient(
        "vulnerability.detected", inventory.VulnerabilityDetected, Severity.HIGH, _BUILDERS, outbound=True
    )
    reopened: Final = transient(
        "vulnerability.reopened", inventory.VulnerabilityChanged, Severity.MEDIUM, _TRANSITIONS, outbound=True
    )
    claimed: Final = transient(
        "vulnerability.claimed", inventory.VulnerabilityChanged, Severity.HIGH, _TRANSITIONS, outbound=True
    )
    resolved: Final = transient(
        "vulnerability.resolved", inventory.VulnerabilityChanged, Severity.INFO, _TRANSITIONS, outbound=True
    )
    closed: Final = transient(
        "vulnerability.closed", inventory.VulnerabilityChanged, Severity.INFO, _TRANSITIONS, outbound=True
    )
    cleared: Final = transient(
        "vulnerability.cleared", inventory.VulnerabilityCleared, Severity.INFO, _BUILDERS, outbound=True
    )
    updated: Final = transient(
        "vulnerability.updated", inventory.VulnerabilityUpdated, Severity.INFO, _TRIAGE, outbound=True
    )
    assigned: Final = transient(
        "vulnerability.assigned", inventory.VulnerabilityAssignment, Severity.INFO, _TRIAGE
    )
    mentioned: Final = transient(
        "vulnerability.mentioned", inventory.VulnerabilityMention, Severity.INFO, _TRIAGE
    )
    due_soon: Final = transient(
        "vulnerability.due_soon", inventory.VulnerabilityAssignment, Severity.INFO, _REMINDERS
    )
    overdue: Final = transient(
        "vulnerability.overdue", inventory.VulnerabilityAssignment, Severity.INFO, _REMINDERS, outbound=True
    )
    bulk_updated: Final = audited(
        "vulnerability.bulk_updated", inventory.VulnerabilitiesUpdated, Severity.INFO, _TRIAGE, outbound=True
    )
    status: Final = _VulnerabilityStatus()
