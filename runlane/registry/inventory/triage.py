# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Manual triage of findings: users set a status on the vulnerabilities that scans found.

Later scans do not change that status, except that a resolved finding reopens if a scan sees it again. Each
changed finding emits an event, and a bulk update also emits a summary event.
"""

from collections.abc import Collection, Sequence
from enum import StrEnum
from typing import Final
from uuid import UUID

from runlane.bus import outbox
from runlane.bus.audit import AuditContext
from runlane.core import names
from runlane.core.errors import NotFound
from runlane.db.connection import Connection, Record
from runlane.events import EVENT_CATALOG, Envelope, envelope
from runlane.events.payloads.inventory import VulnerabilitiesUpdated, VulnerabilityStatusUpdated

MAX_FINDINGS: Final = 1_000
"""Maximum number of findings in one triage request."""

CAUSE_BULK: Final = "bulk"
"""The `cause` attribute of events from a bulk update."""


class FindingStatus(StrEnum):
    """The triage status of a finding."""

    OPEN = "open"
    CONFIRMED = "confirmed"
    """Open and verified by a user."""
    RESOLVED = "resolved"
    ACCEPTED = "accepted"
    FALSE_POSITIVE = "false_positive"


IS_OPEN: Final = f"status IN ('{FindingStatus.OPEN}', '{FindingStatus.CONFIRMED}')"
"""The SQL condition for an open finding. Prefix it with the table alias."""

# Locks rows in the same order as a merge, to avoid deadlocks. Counting `selected` takes all locks before the
# first update. A join with it would compare each finding with each id if the statistics lack the workspace.
_SET_STATUS: Final = f"""
WITH selected AS MATERIALIZED (
  SELECT id FROM vulnerabilities WHERE workspace_id = $1 AND id = ANY($2::uuid[])
  ORDER BY workspace_id, fingerprint FOR NO KEY UPDATE
), changed AS (
  UPDATE vulnerabilities v SET status = $3, missed = 0,
    resolved_at = CASE WHEN $3 = '{FindingStatus.RESOLVED}'
                       THEN coalesce(v.resolved_at, clock_timestamp()) END,
    triage = jsonb_build_object('by', $4::text, 'reason', $5::text, 'at', clock_timestamp())
  WHERE v.workspace_id = $1 AND v.id = ANY($2::uuid[]) AND (SELECT count(*) FROM selected) > 0
    AND (v.status <> $3 OR v.triage ->> 'reason' IS DISTINCT FROM $5)
  RETURNING v.id, v.asset_id, v.check_id, v.severity, old.status AS before, v.triage ->> 'at' AS triaged_at
)
SELECT (SELECT count(*) FROM selected) AS found, c.* FROM (VALUES (true)) AS once LEFT JOIN changed c ON true
"""


async def set_finding_status(
    conn: Connection,
    workspace_id: UUID,
    finding_ids: Collection[UUID],
    status: FindingStatus,
    audit: AuditContext,
) -> int:
    """Set the status of all given findings and return how many changed. Idempotent.

    Raises:
        NotFound: A finding is not in the workspace. The caller must roll back.
    """
    ids = set(finding_ids)
    rows = await conn.fetch(_SET_STATUS, workspace_id, list(ids), status, audit.name, audit.clean_reason)
    if rows[0]["found"] != len(ids):
        detail = f"Only {rows[0]['found']} of {len(ids)} findings exist in this workspace. Check the IDs."
        raise NotFound(detail, code="finding.not_found")
    changed = [row for row in rows if row["id"] is not None]
    cause = CAUSE_BULK if len(ids) > 1 else None
    events = [_status_updated(row, workspace_id, status, audit, cause) for row in changed]
    if cause and changed:
        events.append(_bulk_updated(changed, workspace_id, status, audit))
    await outbox.insert(conn, events)
    return len(changed)


def _status_updated(
    row: Record, workspace_id: UUID, status: FindingStatus, audit: AuditContext, cause: str | None
) -> Envelope:
    payload = VulnerabilityStatusUpdated(
        vulnerability_id=row["id"],
        asset_id=row["asset_id"],
        check_id=row["check_id"],
        severity=row["severity"],
        before=row["before"],
        after=status,
        reason=audit.clean_reason,
    )
    return envelope(
        EVENT_CATALOG.vulnerability.status.updated,
        payload,
        workspace_id=workspace_id,
        subject=names.vulnerability_subject(row["id"]),
        ordinal=row["triaged_at"],
        cause=cause,
        actor=audit.actor,
    )


def _bulk_updated(
    changed: Sequence[Record], workspace_id: UUID, status: FindingStatus, audit: AuditContext
) -> Envelope:
    payload = VulnerabilitiesUpdated(vulnerabilities=len(changed), after=status, reason=audit.clean_reason)
    return envelope(
        EVENT_CATALOG.vulnerability.bulk_updated,
        payload,
        workspace_id=workspace_id,
        subject=names.workspace_subject(workspace_id),
        ordinal=f"{changed[0]['id']}/{changed[0]['triaged_at']}",
        actor=audit.actor,
    )
