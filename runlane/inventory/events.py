"""Builders of the events about the inventory's entries.

An event's ID is derived from its subject, such as an asset, and an ordinal that tells repeated events about
that subject apart. So a retried transaction produces the same IDs. Consumers drop duplicates by ID, so an
ordinal must not change between releases.

- One run can close and reopen an entry, so most ordinals have the time of the change.
- Two imports of one file have the same times, so some also have the run.
- Ports and technologies are not subjects themselves, so their events' ordinals name them.

A `row` is the entry as its statement returns it, with `workspace_id` and the time of the change, `at`.
"""

from collections import Counter
from typing import NotRequired, TypedDict, Unpack
from uuid import UUID

from runlane.bridge.events import EVENT_CATALOG, Actor, Envelope, Leaf, envelope
from runlane.bridge.events.payloads import inventory as payloads
from runlane.bridge.events.payloads.base import FindingSeverity, Payload
from runlane.core import names
from runlane.db.connection import Record
from runlane.inventory.findings.lifecycle import CauseKind
from runlane.inventory.merging.observations import MergeJob, Observation
from runlane.scanning.tools.records import Technology


def asset_discovered(
    workspace_id: UUID, run_id: UUID | None, asset_id: UUID, target_id: UUID, value: str
) -> Envelope:
    payload = payloads.AssetDiscovered(asset_id=asset_id, target_id=target_id, value=value, run_id=run_id)
    return envelope(
        EVENT_CATALOG.asset.discovered,
        payload,
        workspace_id=workspace_id,
        subject=names.asset_subject(payload.asset_id),
        ordinal=_join(run_id),
    )


def asset_disappeared(row: Record) -> Envelope:
    payload = payloads.AssetPayload(asset_id=row["id"], target_id=row["target_id"], value=row["value"])
    return envelope(
        EVENT_CATALOG.asset.disappeared,
        payload,
        workspace_id=row["workspace_id"],
        subject=names.asset_subject(payload.asset_id),
        ordinal=_join(row["run_id"], row["at"]),
    )


def asset_reappeared(row: Record, run_id: UUID) -> Envelope:
    payload = payloads.AssetUpdated(
        asset_id=row["id"],
        target_id=row["target_id"],
        value=row["value"],
        changes=("reappeared",),
        run_id=run_id,
    )
    return envelope(
        EVENT_CATALOG.asset.updated,
        payload,
        workspace_id=row["workspace_id"],
        subject=names.asset_subject(payload.asset_id),
        ordinal=_join(run_id, row["at"]),
    )


def asset_stale(row: Record, marked: Counter[str]) -> Envelope:
    """Build the event for a host. `marked` counts its rows that have just become stale, by table."""
    payload = payloads.AssetStale(
        asset_id=row["id"],
        target_id=row["target_id"],
        value=row["value"],
        includes_asset=bool(marked["assets"]),
        services=marked["asset_services"],
        urls=marked["urls"],
        findings=marked["vulnerabilities"],
    )
    return envelope(
        EVENT_CATALOG.asset.stale,
        payload,
        workspace_id=row["workspace_id"],
        subject=names.asset_subject(payload.asset_id),
        ordinal=_join(row["at"]),
    )


def port_opened(row: Record, run_id: UUID | None) -> Envelope:
    """Build the event for an open port. `run_id` discovered it, and is None if it has reopened."""
    payload = payloads.AssetPortOpened(
        asset_id=row["asset_id"],
        address=str(row["address"]),
        port=row["port"],
        protocol=row["protocol"],
        run_id=run_id,
    )
    return envelope(
        EVENT_CATALOG.asset.port.opened,
        payload,
        workspace_id=row["workspace_id"],
        subject=names.asset_subject(payload.asset_id),
        ordinal=_join(run_id, row["at"], row["address"], row["port"], row["protocol"]),
    )


def port_closed(row: Record) -> Envelope:
    payload = payloads.AssetPortClosed(
        asset_id=row["asset_id"], address=row["address"], port=row["port"], protocol=row["protocol"]
    )
    return envelope(
        EVENT_CATALOG.asset.port.closed,
        payload,
        workspace_id=row["workspace_id"],
        subject=names.asset_subject(payload.asset_id),
        ordinal=_join(row["at"], row["address"], row["port"], row["protocol"]),
    )


def service_seen[RecordT](row: Record, host: str, observed: Observation[RecordT]) -> list[Envelope]:
    """Build the events for the flags `is_new`, `is_back` and `is_expired` of a service's upsert."""
    found = []
    if row["is_new"]:
        found.append(service_discovered(row, host, observed.oldest.run_id))
    elif row["is_back"]:
        found.append(service_discovered(row, host, None))
    if row["is_expired"]:
        found.append(certificate_expired(row, observed.newest.run_id))
    return found


def service_discovered(row: Record, host: str, run_id: UUID | None) -> Envelope:
    """Build the event for a service. `run_id` discovered it, and is None if it has reopened."""
    payload = payloads.AssetServiceDiscovered(
        service_id=row["id"],
        asset_id=row["asset_id"],
        value=host,
        port=row["port"],
        protocol=row["protocol"],
        run_id=run_id,
    )
    return envelope(
        EVENT_CATALOG.asset.service.discovered,
        payload,
        workspace_id=row["workspace_id"],
        subject=names.service_subject(payload.service_id),
        ordinal=_join(run_id, row["at"], row["port"], row["protocol"]),
    )


def service_closed(row: Record) -> Envelope:
    payload = payloads.AssetServicePayload(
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
        subject=names.service_subject(payload.service_id),
        ordinal=_join(row["at"], row["address"], row["port"], row["protocol"]),
    )


def certificate_expired(row: Record, run_id: UUID) -> Envelope:
    """Build an event that has one ID per service and certificate, whichever run sees it."""
    payload = payloads.AssetCertificateExpired(
        service_id=row["id"],
        asset_id=row["asset_id"],
        subject=row["subject"],
        expired_at=row["expired_at"],
        run_id=run_id,
    )
    return envelope(
        EVENT_CATALOG.asset.certificate.expired,
        payload,
        workspace_id=row["workspace_id"],
        subject=names.service_subject(payload.service_id),
        ordinal=_join(row["expired_at"]),
    )


def technology_detected(job: MergeJob, service_id: UUID, technology: Technology) -> Envelope:
    payload = payloads.AssetTechnologyDetected(
        service_id=service_id, name=technology.name, version=technology.version, run_id=job.run_id
    )
    return envelope(
        EVENT_CATALOG.asset.technology.detected,
        payload,
        workspace_id=job.workspace_id,
        subject=names.service_subject(payload.service_id),
        ordinal=_join(job.run_id, job.observed_at, technology.name),
    )


def technology_removed(row: Record) -> Envelope:
    payload = payloads.AssetTechnologyRemoved(
        service_id=row["service_id"], name=row["name"], version=row["version"]
    )
    return envelope(
        EVENT_CATALOG.asset.technology.removed,
        payload,
        workspace_id=row["workspace_id"],
        subject=names.service_subject(payload.service_id),
        ordinal=_join(row["at"], row["name"]),
    )


def screenshot_captured(row: Record, asset_id: UUID) -> Envelope:
    """Build an event that has one ID per job, because several jobs of a run may capture one service."""
    payload = payloads.AssetScreenshotCaptured(
        service_id=row["service_id"], asset_id=asset_id, run_id=row["run_id"]
    )
    return envelope(
        EVENT_CATALOG.asset.screenshot.captured,
        payload,
        workspace_id=row["workspace_id"],
        subject=names.service_subject(payload.service_id),
        ordinal=_join(row["job_id"]),
    )


def url_discovered(row: Record) -> Envelope:
    payload = payloads.AssetUrlDiscovered(
        url_id=row["id"], asset_id=row["asset_id"], url=row["url"], run_id=row["run_id"]
    )
    return envelope(
        EVENT_CATALOG.asset.url.discovered,
        payload,
        workspace_id=row["workspace_id"],
        subject=names.url_subject(payload.url_id),
        ordinal=_join(row["run_id"]),
    )


class FindingFields(TypedDict):
    """The fields that the payloads of all events about a finding share."""

    vulnerability_id: UUID
    asset_id: UUID
    check_id: str
    severity: FindingSeverity
    host: str | None
    port: int | None


class EventAttributes(TypedDict):
    """Arguments of `envelope` that the events of one change share."""

    ordinal: str
    actor: NotRequired[Actor | None]
    cause: NotRequired[str | None]


def finding_columns_sql(finding: str) -> str:
    """Build the columns of the finding with this alias that its events need."""
    own = ("workspace_id", "id", "asset_id", "check_id", "effective_severity AS severity", "url", "port")
    host = f"(SELECT value FROM assets WHERE id = {finding}.asset_id) AS host"  # noqa: S608
    return ", ".join([*(f"{finding}.{name}" for name in own), host])


def get_finding_fields(row: Record) -> FindingFields:
    """Read a row of `finding_columns_sql`."""
    return FindingFields(
        vulnerability_id=row["id"],
        asset_id=row["asset_id"],
        check_id=row["check_id"],
        severity=row["severity"],
        host=row["host"],
        port=row["port"],
    )


def finding_event[PayloadT: Payload](
    leaf: Leaf[PayloadT], payload: PayloadT, row: Record, **attributes: Unpack[EventAttributes]
) -> Envelope:
    """Build an event whose subject is the finding in `row`."""
    subject = names.vulnerability_subject(row["id"])
    return envelope(leaf, payload, workspace_id=row["workspace_id"], subject=subject, **attributes)


def finding_detected(row: Record, run_id: UUID) -> Envelope:
    """Build the event for a new finding, or for an open one whose severity a scan has raised."""
    payload = payloads.VulnerabilityDetected(
        **get_finding_fields(row), url=row["url"], run_id=run_id, previous_severity=row["previous_severity"]
    )
    ordinal = _join(run_id, row["at"], row["port"], row["severity"])
    return finding_event(EVENT_CATALOG.vulnerability.detected, payload, row, ordinal=ordinal)


def finding_cleared(row: Record) -> Envelope:
    """Build the event for a finding that has ended on the row's host, and stays open on others."""
    payload = payloads.VulnerabilityCleared(**get_finding_fields(row), reason=row["reason"])
    ordinal = _join(row["at"], row["port"], row["host"], row["severity"])
    return finding_event(EVENT_CATALOG.vulnerability.cleared, payload, row, ordinal=ordinal)


def finding_assignment(
    leaf: Leaf[payloads.VulnerabilityAssignment], row: Record, cause: str | None
) -> Envelope:
    """Build the event for a finding that its project has assigned, or that is due soon or overdue."""
    payload = payloads.VulnerabilityAssignment(
        **get_finding_fields(row), member_id=row["member_id"], assignee=row["assignee"], due_on=row["due_on"]
    )
    ordinal = _join(row["at"], row["port"], row["severity"])
    return finding_event(leaf, payload, row, ordinal=ordinal, cause=cause)


def exposure_detected(row: Record) -> Envelope:
    payload = payloads.VulnerabilityDetected(**get_finding_fields(row), url=row["url"])
    ordinal = _join(row["at"], row["port"], row["severity"])
    return finding_event(EVENT_CATALOG.vulnerability.detected, payload, row, ordinal=ordinal)


def exposure_reopened(row: Record) -> Envelope:
    payload = payloads.VulnerabilityChanged(**get_finding_fields(row), cause=CauseKind.ADVISORY)
    ordinal = _join(row["at"], row["port"], row["severity"])
    return finding_event(EVENT_CATALOG.vulnerability.reopened, payload, row, ordinal=ordinal)


def _join(*parts: object) -> str:
    return "/".join([str(part) for part in parts])
