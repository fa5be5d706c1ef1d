"""Events of what a merge found. Ordinals hold the run, so that a repeated transaction repeats their ids.

Events of what merges found to be gone, or back again.

The same thing may go and come again within one run, so ordinals hold the moment that the result speaks of: a
repeated transaction repeats it.
"""

from typing import Final
from uuid import UUID

from runlane.core import names
from runlane.db.connection import Record
from runlane.events import EVENT_CATALOG, Envelope, Leaf, envelope
from runlane.events.payloads.inventory import (
    AssetCertificateExpired,
    AssetDiscovered,
    AssetPayload,
    AssetPortClosed,
    AssetPortOpened,
    AssetScreenshotCaptured,
    AssetServiceDiscovered,
    AssetServicePayload,
    AssetTechnologyDetected,
    AssetUpdated,
    AssetUrlDiscovered,
    VulnerabilityChanged,
    VulnerabilityDetected,
)
from runlane.registry.inventory.observations import MergeJob
from runlane.tools.records import FindingRecord, PortRecord, Technology, UrlRecord


def asset_discovered(workspace_id: UUID, payload: AssetDiscovered) -> Envelope:
    """`asset.discovered`."""
    return envelope(
        EVENT_CATALOG.asset.discovered,
        payload,
        workspace_id=workspace_id,
        subject=names.asset_subject(payload.asset_id),
        ordinal=str(payload.run_id),
    )


def port_opened(job: MergeJob, asset_id: UUID, record: PortRecord) -> Envelope:
    """`asset.port.opened`. The subject is the asset, so the ordinal also says which port."""
    return envelope(
        EVENT_CATALOG.asset.port.opened,
        AssetPortOpened(
            asset_id=asset_id,
            address=record.address,
            port=record.port,
            protocol=record.protocol,
            run_id=job.run_id,
        ),
        workspace_id=job.workspace_id,
        subject=names.asset_subject(asset_id),
        ordinal=f"{job.run_id}/{record.address}/{record.port}/{record.protocol}",
    )


def service_discovered(job: MergeJob, payload: AssetServiceDiscovered) -> Envelope:
    """`asset.service.discovered`."""
    return envelope(
        EVENT_CATALOG.asset.service.discovered,
        payload,
        workspace_id=job.workspace_id,
        subject=names.service_subject(payload.service_id),
        ordinal=str(job.run_id),
    )


def technology_detected(job: MergeJob, service_id: UUID, technology: Technology) -> Envelope:
    """`asset.technology.detected`. The subject is the service, so the ordinal also says which technology."""
    return envelope(
        EVENT_CATALOG.asset.technology.detected,
        AssetTechnologyDetected(
            service_id=service_id, name=technology.name, version=technology.version, run_id=job.run_id
        ),
        workspace_id=job.workspace_id,
        subject=names.service_subject(service_id),
        ordinal=f"{job.run_id}/{technology.name}",
    )


def screenshot_captured(job: MergeJob, payload: AssetScreenshotCaptured) -> Envelope:
    """`asset.screenshot.captured`. The subject is the service; several jobs of a run may take one."""
    return envelope(
        EVENT_CATALOG.asset.screenshot.captured,
        payload,
        workspace_id=job.workspace_id,
        subject=names.service_subject(payload.service_id),
        ordinal=str(job.job_id),
    )


def url_discovered(job: MergeJob, url_id: UUID, asset_id: UUID, record: UrlRecord) -> Envelope:
    """`asset.url.discovered`."""
    return envelope(
        EVENT_CATALOG.asset.url.discovered,
        AssetUrlDiscovered(url_id=url_id, asset_id=asset_id, url=record.url, run_id=job.run_id),
        workspace_id=job.workspace_id,
        subject=names.url_subject(url_id),
        ordinal=str(job.run_id),
    )


def vulnerability_detected(
    job: MergeJob, vulnerability_id: UUID, asset_id: UUID, record: FindingRecord
) -> Envelope:
    """`vulnerability.detected`."""
    return envelope(
        EVENT_CATALOG.vulnerability.detected,
        VulnerabilityDetected(
            vulnerability_id=vulnerability_id,
            asset_id=asset_id,
            check_id=record.check,
            severity=record.severity.value,
            url=record.url,
            run_id=job.run_id,
        ),
        workspace_id=job.workspace_id,
        subject=names.vulnerability_subject(vulnerability_id),
        ordinal=str(job.run_id),
    )


REAPPEARED: Final = "reappeared"
"""What has changed of an asset that is there again."""


def asset_disappeared(row: Record) -> Envelope:
    """`asset.disappeared`."""
    return envelope(
        EVENT_CATALOG.asset.disappeared,
        AssetPayload(asset_id=row["id"], target_id=row["target_id"], value=row["value"]),
        workspace_id=row["workspace_id"],
        subject=names.asset_subject(row["id"]),
        ordinal=row["at"].isoformat(),
    )


def asset_reappeared(row: Record, run_id: UUID) -> Envelope:
    """`asset.updated` of an asset that was gone."""
    payload = AssetUpdated(
        asset_id=row["id"],
        target_id=row["target_id"],
        value=row["value"],
        changes=(REAPPEARED,),
        run_id=run_id,
    )
    return envelope(
        EVENT_CATALOG.asset.updated,
        payload,
        workspace_id=row["workspace_id"],
        subject=names.asset_subject(row["id"]),
        ordinal=f"{REAPPEARED}/{row['at'].isoformat()}",
    )


def port_closed(row: Record) -> Envelope:
    """`asset.port.closed`. The subject is the asset, so the ordinal also says which port."""
    address, port, protocol = str(row["address"]), row["port"], row["protocol"]
    return envelope(
        EVENT_CATALOG.asset.port.closed,
        AssetPortClosed(asset_id=row["asset_id"], address=address, port=port, protocol=protocol),
        workspace_id=row["workspace_id"],
        subject=names.asset_subject(row["asset_id"]),
        ordinal=f"{row['at'].isoformat()}/{address}/{port}/{protocol}",
    )


def port_reopened(row: Record) -> Envelope:
    """`asset.port.opened` of a port that was closed."""
    address, port, protocol = str(row["address"]), row["port"], row["protocol"]
    return envelope(
        EVENT_CATALOG.asset.port.opened,
        AssetPortOpened(asset_id=row["asset_id"], address=address, port=port, protocol=protocol),
        workspace_id=row["workspace_id"],
        subject=names.asset_subject(row["asset_id"]),
        ordinal=f"{row['at'].isoformat()}/{address}/{port}/{protocol}",
    )


def service_closed(row: Record) -> Envelope:
    """`asset.service.closed`."""
    payload = AssetServicePayload(
        service_id=row["id"],
        asset_id=row["asset_id"],
        value=row["value"],
        port=row["port"],
        protocol=row["protocol"],
    )
    return envelope(
        EVENT_CATALOG.asset.service.closed,
        payload,
        workspace_id=row["workspace_id"],
        subject=names.service_subject(row["id"]),
        ordinal=row["at"].isoformat(),
    )


def service_reopened(row: Record, value: str) -> Envelope:
    """`asset.service.discovered` of a service that was closed; `value` is that of its asset."""
    payload = AssetServiceDiscovered(
        service_id=row["id"],
        asset_id=row["asset_id"],
        value=value,
        port=row["port"],
        protocol=row["protocol"],
    )
    return envelope(
        EVENT_CATALOG.asset.service.discovered,
        payload,
        workspace_id=row["workspace_id"],
        subject=names.service_subject(row["id"]),
        ordinal=row["at"].isoformat(),
    )


def certificate_expired(row: Record, run_id: UUID) -> Envelope:
    """`asset.certificate.expired`: once for each certificate that a service shows past its time."""
    payload = AssetCertificateExpired(
        service_id=row["id"],
        asset_id=row["asset_id"],
        subject=row["certificate"] or "",
        expired_at=row["not_after"],
        run_id=run_id,
    )
    return envelope(
        EVENT_CATALOG.asset.certificate.expired,
        payload,
        workspace_id=row["workspace_id"],
        subject=names.service_subject(row["id"]),
        ordinal=row["not_after"],
    )


def vulnerability_reopened(row: Record, run_id: UUID) -> Envelope:
    """`vulnerability.reopened`."""
    return _about_finding(EVENT_CATALOG.vulnerability.reopened, row, run_id)


def vulnerability_resolved(row: Record) -> Envelope:
    """`vulnerability.resolved`."""
    return _about_finding(EVENT_CATALOG.vulnerability.resolved, row, row["run_id"])


def _about_finding(leaf: Leaf[VulnerabilityChanged], row: Record, run_id: UUID) -> Envelope:
    return envelope(
        leaf,
        VulnerabilityChanged(
            vulnerability_id=row["id"],
            asset_id=row["asset_id"],
            check_id=row["check_id"],
            severity=row["severity"],
            run_id=run_id,
        ),
        workspace_id=row["workspace_id"],
        subject=names.vulnerability_subject(row["id"]),
        ordinal=row["at"].isoformat(),
    )
