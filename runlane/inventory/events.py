"""The events about the inventory's entries, built from the rows that changed.

An event's ID is derived from its subject, such as an asset, and an ordinal that tells repeated events about
that subject apart. So a retried transaction produces the same IDs.
"""

from collections.abc import Mapping
from typing import Any, Final
from uuid import UUID

from runlane.bridge.events import EVENT_CATALOG, Envelope, Leaf, envelope
from runlane.core import names
from runlane.db.connection import Record
from runlane.inventory.merging.observations import Observation, RecordT

_SUBJECTS: Final = {
    "vulnerability_id": names.vulnerability_subject,
    "url_id": names.url_subject,
    "service_id": names.service_subject,
    "asset_id": names.asset_subject,
}
"""The first of these fields that a payload has is its subject."""
# One run can close and reopen an entry, and two imports of one file have the same times. Ports and
# technologies are not subjects themselves.
_ORDINAL: Final = ("run_id", "at", "address", "port", "protocol", "name", "severity")


def entry_event(
    leaf: Leaf[Any], row: Record | Mapping[str, Any], attributes: Mapping[str, Any] = {}, **details: object
) -> Envelope:
    """Build an event whose payload takes its fields from `details`, or else from the columns of `row`.

    `row` has `workspace_id`, the time of the change as `at`, and may call its subject `id`. `attributes` are
    arguments of `envelope`.
    """
    fields = leaf.payload.model_fields
    key = next(name for name in _SUBJECTS if name in fields)
    values = {key: row.get("id"), **row, **details}
    payload = leaf.payload(**{name: values[name] for name in fields if name in values})
    about = {"ordinal": "/".join([str(values[name]) for name in _ORDINAL if name in values]), **attributes}
    subject = _SUBJECTS[key](values[key])
    return envelope(leaf, payload, workspace_id=row["workspace_id"], subject=subject, **about)


def finding_columns_sql(finding: str) -> str:
    """Build the columns of the finding with this alias that its events need."""
    own = ("workspace_id", "id", "asset_id", "check_id", "effective_severity AS severity", "url", "port")
    host = f"(SELECT value FROM assets WHERE id = {finding}.asset_id) AS host"  # noqa: S608
    return ", ".join([*(f"{finding}.{name}" for name in own), host])


def asset_discovered(
    workspace_id: UUID, run_id: UUID | None, asset_id: UUID, target_id: UUID, value: str
) -> Envelope:
    row = {"workspace_id": workspace_id, "id": asset_id, "target_id": target_id, "value": value}
    return entry_event(EVENT_CATALOG.asset.discovered, row, run_id=run_id)


def service_seen(row: Record, host: str, observed: Observation[RecordT]) -> list[Envelope]:
    """Build the events for the flags `is_new`, `is_back` and `is_expired` of a service's upsert."""
    leaves = EVENT_CATALOG.asset
    found = []
    if row["is_new"] or row["is_back"]:
        run_id = observed.oldest.run_id if row["is_new"] else None
        found.append(entry_event(leaves.service.discovered, row, value=host, run_id=run_id))
    if row["is_expired"]:
        once = {"ordinal": row["expired_at"]}  # Per service and certificate.
        found.append(entry_event(leaves.certificate.expired, row, once, run_id=observed.newest.run_id))
    return found
