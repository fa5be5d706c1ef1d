"""Builders for the events that are emitted when scan results change the inventory.

Event IDs are deterministic, so a retried transaction produces the same IDs. An ID is derived from the event's
subject, such as an asset, and an "ordinal" that distinguishes repeated events about that subject.

- For a discovery, the ordinal is the run ID.
- For a closing or reopening, it is the time of the scan, because one run can close and reopen an entry.
- An event about a port or technology has the asset or service as its subject. Its ordinal therefore also
  includes the port or technology.

A `row` is the entry as its statement returns it, with `workspace_id` and the time of the change, `at`.
"""

from collections import Counter
from collections.abc import Mapping
from datetime import datetime
from typing import Any
from uuid import UUID

from runlane.bridge.events import EVENT_CATALOG, Envelope, Leaf, envelope
from runlane.bridge.events.leaf import PayloadT
from runlane.bridge.events.payloads.inventory import (
    AssetCertificateExpired,
    AssetDiscovered,
    AssetPayload,
    AssetPortClosed,
    AssetPortOpened,
    AssetScreenshotCaptured,
    AssetServiceDiscovered,
    AssetServicePayload,
    AssetStale,
    AssetTechnologyDetected,
    AssetTechnologyRemoved,
    AssetUpdated,
    AssetUrlDiscovered,
)
from runlane.core import names
from runlane.db.connection import Record
from runlane.inventory.observations import MergeJob, Observation, RecordT
from runlane.scanning.tools.records import Technology, UrlRecord


def asset_discovered(
    workspace_id: UUID, run_id: UUID | None, asset_id: UUID, target_id: UUID, value: str
) -> Envelope:
    payload = AssetDiscovered(asset_id=asset_id, target_id=target_id, value=value, run_id=run_id)
    subject = names.asset_subject(asset_id)
    return _event(EVENT_CATALOG.asset.discovered, payload, workspace_id, subject, run_id)


def asset_disappeared(row: Record) -> Envelope:
    payload = AssetPayload(asset_id=row["id"], target_id=row["target_id"], value=row["value"])
    subject = names.asset_subject(row["id"])
    return _event(EVENT_CATALOG.asset.disappeared, payload, row["workspace_id"], subject, row["at"])


def asset_reappeared(row: Record, run_id: UUID) -> Envelope:
    payload = AssetUpdated(
        asset_id=row["id"],
        target_id=row["target_id"],
        value=row["value"],
        changes=("reappeared",),
        run_id=run_id,
    )
    subject = names.asset_subject(row["id"])
    # Importing one file twice repeats its observation times, so the time alone would repeat the event's ID.
    leaf = EVENT_CATALOG.asset.updated
    return _event(leaf, payload, row["workspace_id"], subject, "reappeared", row["at"], run_id)


def asset_stale(row: Record, counts: Counter[str]) -> Envelope:
    """Build the `asset.stale` event for a host.

    The event reports that at least one entry has become stale, because no recent scan has seen it. The entry
    may be the host itself, or one of its services, URLs or findings.

    `counts` maps each table name to the number of the host's rows that were just marked as stale.
    """
    payload = AssetStale(
        asset_id=row["id"],
        target_id=row["target_id"],
        value=row["value"],
        includes_asset=bool(counts["assets"]),
        services=counts["asset_services"],
        urls=counts["urls"],
        findings=counts["vulnerabilities"],
    )
    return _event(
        EVENT_CATALOG.asset.stale, payload, row["workspace_id"], names.asset_subject(row["id"]), row["at"]
    )


def port_opened(row: Record, run_id: UUID | None = None) -> Envelope:
    """Build the event for a port that was found open.

    `run_id` is the run that first discovered the port, or None if a closed port has reopened.
    """
    address = str(row["address"])
    payload = AssetPortOpened(
        asset_id=row["asset_id"], address=address, port=row["port"], protocol=row["protocol"], run_id=run_id
    )
    subject = names.asset_subject(row["asset_id"])
    ordinal = (run_id or row["at"], address, row["port"], row["protocol"])
    return _event(EVENT_CATALOG.asset.port.opened, payload, row["workspace_id"], subject, *ordinal)


def port_closed(row: Record) -> Envelope:
    payload = AssetPortClosed(
        asset_id=row["asset_id"], address=str(row["address"]), port=row["port"], protocol=row["protocol"]
    )
    subject = names.asset_subject(row["asset_id"])
    ordinal = (row["at"], row["address"], row["port"], row["protocol"])
    return _event(EVENT_CATALOG.asset.port.closed, payload, row["workspace_id"], subject, *ordinal)


def service_seen(row: Record, host: str, observed: Observation[RecordT]) -> list[Envelope]:
    """Build the events for a service that a scan found to be new, reopened or using an expired certificate.

    `row` is the result of the service's upsert, whose flags `is_new`, `is_back` and `is_expired` identify
    these three cases. Returns an empty list if no flag is set.
    """
    leaves = EVENT_CATALOG.asset
    subject, found = names.service_subject(row["id"]), []
    if row["is_new"] or row["is_back"]:
        run_id = observed.oldest.run_id if row["is_new"] else None
        payload = AssetServiceDiscovered(**_identify_service(row), value=host, run_id=run_id)
        found.append(
            _event(leaves.service.discovered, payload, row["workspace_id"], subject, run_id or row["at"])
        )
    if row["is_expired"]:  # Emitted once per service and certificate.
        expired = AssetCertificateExpired(
            service_id=row["id"],
            asset_id=row["asset_id"],
            subject=row["certificate"] or "",
            expired_at=row["not_after"],
            run_id=observed.newest.run_id,
        )
        found.append(
            _event(leaves.certificate.expired, expired, row["workspace_id"], subject, row["not_after"])
        )
    return found


def service_closed(row: Record) -> Envelope:
    payload = AssetServicePayload(**_identify_service(row), value=row["value"])
    subject = names.service_subject(row["id"])
    return _event(EVENT_CATALOG.asset.service.closed, payload, row["workspace_id"], subject, row["at"])


def _identify_service(row: Record) -> dict[str, Any]:
    return {"service_id": row["id"], **{name: row[name] for name in ("asset_id", "port", "protocol")}}


def technology_detected(job: MergeJob, service_id: UUID, technology: Technology) -> Envelope:
    payload = AssetTechnologyDetected(
        service_id=service_id, name=technology.name, version=technology.version, run_id=job.run_id
    )
    subject = names.service_subject(service_id)
    ordinal = (job.run_id, job.observed_at, technology.name)
    return _event(EVENT_CATALOG.asset.technology.detected, payload, job.workspace_id, subject, *ordinal)


def technology_removed(row: Record) -> Envelope:
    payload = AssetTechnologyRemoved(service_id=row["service_id"], name=row["name"], version=row["version"])
    subject = names.service_subject(row["service_id"])
    return _event(
        EVENT_CATALOG.asset.technology.removed, payload, row["workspace_id"], subject, row["at"], row["name"]
    )


def screenshot_captured(job: MergeJob, payload: AssetScreenshotCaptured) -> Envelope:
    """Build the event for a screenshot.

    Its ID includes the job ID, as several jobs may capture one service.
    """
    subject = names.service_subject(payload.service_id)
    return _event(EVENT_CATALOG.asset.screenshot.captured, payload, job.workspace_id, subject, job.job_id)


def url_discovered(job: MergeJob, url_id: UUID, asset_id: UUID, record: UrlRecord) -> Envelope:
    payload = AssetUrlDiscovered(url_id=url_id, asset_id=asset_id, url=record.url, run_id=job.run_id)
    subject = names.url_subject(url_id)
    return _event(EVENT_CATALOG.asset.url.discovered, payload, job.workspace_id, subject, job.run_id)


def vulnerability_detected(row: Record, run_id: UUID) -> Envelope:
    """Build the event that announces a new finding, or an open one again because its severity has risen."""
    ordinal = str(run_id) if row["is_new"] else f"{run_id}/{row['at'].isoformat()}/{row['severity']}"
    details = {"url": row["url"], "previous_severity": row["previous_severity"], "run_id": run_id}
    return finding_event(EVENT_CATALOG.vulnerability.detected, row, details, ordinal=ordinal)


def finding_event(
    leaf: Leaf[Any], row: Record | Mapping[str, Any], details: Mapping[str, object], **attributes: Any
) -> Envelope:
    """Build an event about the finding with the `workspace_id`, `id` and other fields of `row`.

    `details` is the rest of its payload, and `attributes` are arguments of `envelope`.
    """
    finding = {name: row[name] for name in ("asset_id", "check_id", "severity")}
    payload = leaf.payload(vulnerability_id=row["id"], **finding, **details)
    subject = names.vulnerability_subject(row["id"])
    return envelope(leaf, payload, workspace_id=row["workspace_id"], subject=subject, **attributes)


def _event(
    leaf: Leaf[PayloadT], payload: PayloadT, workspace_id: UUID, subject: str, *ordinal_parts: object
) -> Envelope:
    ordinal = "/".join(
        [part.isoformat() if isinstance(part, datetime) else str(part) for part in ordinal_parts]
    )
    return envelope(leaf, payload, workspace_id=workspace_id, subject=subject, ordinal=ordinal)
