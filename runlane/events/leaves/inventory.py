"""Branches of the inventory: targets, assets, findings, issues."""

from typing import Final

from runlane.events.leaf import audited, transient
from runlane.events.payloads import administration, inventory
from runlane.events.policy import Severity

_ACTS: Final = "runlane.bus.audit"
_MERGE: Final = "runlane.registry.inventory.events"
_SCANS: Final = "runlane.registry.runs.events"
_NO_ANALYSIS: Final = "nothing analyses findings"
_NO_ISSUES: Final = "people discuss findings in the ticket systems that integrations reach"
_JUDGING: Final = "runlane.registry.inventory.triage"
_CHANGES: Final = "runlane.registry.inventory.events"


class _TargetScan:
    __slots__ = ()
    started: Final = transient(
        "target.scan.started", inventory.TargetScanPayload, Severity.NONE,
        why_reserved="`workflow.run.started` says it once for all targets of a run",
    )  # fmt: skip
    completed: Final = transient(
        "target.scan.completed", inventory.TargetScanPayload, Severity.INFO, _SCANS, is_outbound=True,
        is_batchable=True,
    )  # fmt: skip
    failed: Final = transient(
        "target.scan.failed", inventory.TargetScanPayload, Severity.MEDIUM, _SCANS, is_outbound=True,
        is_batchable=True,
    )  # fmt: skip


class Target:
    """What may be scanned."""

    __slots__ = ()
    created: Final = audited(
        "target.created",
        inventory.TargetCreated,
        Severity.INFO,
        "runlane.registry.targets.service",
        is_outbound=True,
    )
    updated: Final = audited("target.updated", administration.TargetUpdated, Severity.NONE, _ACTS)
    deleted: Final = audited(
        "target.deleted", administration.TargetDeleted, Severity.LOW, is_outbound=True,
        why_reserved="targets stay: an exclusion keeps runs away from one",
    )  # fmt: skip
    scan: Final = _TargetScan()


class _AssetService:
    __slots__ = ()
    discovered: Final = transient(
        "asset.service.discovered", inventory.AssetServiceDiscovered, Severity.INFO, _MERGE, is_outbound=True,
        is_batchable=True,
    )  # fmt: skip
    closed: Final = transient(
        "asset.service.closed", inventory.AssetServicePayload, Severity.NONE, _CHANGES, is_batchable=True
    )


class _AssetPort:
    __slots__ = ()
    opened: Final = transient(
        "asset.port.opened",
        inventory.AssetPortOpened,
        Severity.LOW,
        _MERGE,
        is_outbound=True,
        is_batchable=True,
    )
    closed: Final = transient(
        "asset.port.closed", inventory.AssetPortClosed, Severity.NONE, _CHANGES, is_batchable=True
    )


class _AssetUrl:
    __slots__ = ()
    discovered: Final = transient(
        "asset.url.discovered", inventory.AssetUrlDiscovered, Severity.NONE, _MERGE, is_batchable=True
    )


class _AssetTechnology:
    __slots__ = ()
    detected: Final = transient(
        "asset.technology.detected",
        inventory.AssetTechnologyDetected,
        Severity.NONE,
        _MERGE,
        is_batchable=True,
    )


class _AssetCertificate:
    __slots__ = ()
    expired: Final = transient(
        "asset.certificate.expired", inventory.AssetCertificateExpired, Severity.MEDIUM, _CHANGES, is_outbound=True,
        is_batchable=True,
    )  # fmt: skip


class _AssetScreenshot:
    __slots__ = ()
    captured: Final = transient(
        "asset.screenshot.captured",
        inventory.AssetScreenshotCaptured,
        Severity.NONE,
        _MERGE,
        is_batchable=True,
    )


class Asset:
    """What scans found at a target."""

    __slots__ = ()
    discovered: Final = transient(
        "asset.discovered",
        inventory.AssetDiscovered,
        Severity.INFO,
        _MERGE,
        is_outbound=True,
        is_batchable=True,
    )
    updated: Final = transient(
        "asset.updated", inventory.AssetUpdated, Severity.NONE, _CHANGES, is_batchable=True
    )
    disappeared: Final = transient(
        "asset.disappeared",
        inventory.AssetPayload,
        Severity.LOW,
        _CHANGES,
        is_outbound=True,
        is_batchable=True,
    )
    deleted: Final = audited(
        "asset.deleted", inventory.AssetPayload, Severity.LOW, is_outbound=True,
        why_reserved="assets stay: one that is not seen any more is told by `asset.disappeared`",
    )  # fmt: skip
    service: Final = _AssetService()
    port: Final = _AssetPort()
    url: Final = _AssetUrl()
    technology: Final = _AssetTechnology()
    certificate: Final = _AssetCertificate()
    screenshot: Final = _AssetScreenshot()


class _VulnerabilityStatus:
    __slots__ = ()
    updated: Final = audited(
        "vulnerability.status.updated", inventory.VulnerabilityStatusUpdated, Severity.INFO, _JUDGING,
        is_outbound=True,
    )  # fmt: skip


class _VulnerabilityAnalysis:
    __slots__ = ()
    completed: Final = transient(
        "vulnerability.analysis.completed", inventory.VulnerabilityAnalysis, Severity.INFO, is_outbound=True,
        why_reserved=_NO_ANALYSIS,
    )  # fmt: skip
    failed: Final = transient(
        "vulnerability.analysis.failed", inventory.VulnerabilityAnalysis, Severity.LOW, is_outbound=True,
        why_reserved=_NO_ANALYSIS,
    )  # fmt: skip


class Vulnerability:
    """Findings."""

    __slots__ = ()
    detected: Final = transient(
        "vulnerability.detected", inventory.VulnerabilityDetected, Severity.HIGH, _MERGE, is_outbound=True
    )
    reopened: Final = transient(
        "vulnerability.reopened", inventory.VulnerabilityChanged, Severity.MEDIUM, _CHANGES, is_outbound=True
    )
    resolved: Final = transient(
        "vulnerability.resolved", inventory.VulnerabilityChanged, Severity.INFO, _CHANGES, is_outbound=True
    )
    bulk_updated: Final = audited(
        "vulnerability.bulk_updated",
        inventory.VulnerabilitiesUpdated,
        Severity.INFO,
        _JUDGING,
        is_outbound=True,
    )
    status: Final = _VulnerabilityStatus()
    analysis: Final = _VulnerabilityAnalysis()


class Issue:
    """What people discuss about findings."""

    __slots__ = ()
    created: Final = transient(
        "issue.created", inventory.IssuePayload, Severity.INFO, is_outbound=True, why_reserved=_NO_ISSUES
    )
    closed: Final = transient(
        "issue.closed", inventory.IssuePayload, Severity.INFO, is_outbound=True, why_reserved=_NO_ISSUES
    )
    reopened: Final = transient(
        "issue.reopened", inventory.IssuePayload, Severity.INFO, is_outbound=True, why_reserved=_NO_ISSUES
    )
    commented: Final = transient(
        "issue.commented", inventory.IssueCommented, Severity.INFO, is_outbound=True, why_reserved=_NO_ISSUES
    )
