# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""What a person says of findings: which of them are open, and why others are not.

A word of a person stays when scans see the finding again, with one exception: what is said to be resolved is
open again when it is seen after that. Each finding that changes has its event; many at once have one more.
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
"""Findings that one request judges."""

CAUSE_BULK: Final = "bulk"
"""Value of the `cause` attribute of events of findings that were judged together."""


class FindingStatus(StrEnum):
    """How a finding is."""

    OPEN = "open"
    CONFIRMED = "confirmed"
    """Open, and a person has seen that it is so."""
    RESOLVED = "resolved"
    ACCEPTED = "accepted"
    FALSE_POSITIVE = "false_positive"


IS_OPEN: Final = f"status IN ('{FindingStatus.OPEN}', '{FindingStatus.CONFIRMED}')"
"""SQL: the finding `v` is there, as far as anybody knows; write `v.` before it."""

# Locked in the order in which a merge writes findings.
_JUDGE: Final = f"""
WITH wanted AS MATERIALIZED (
  SELECT id, status FROM vulnerabilities WHERE workspace_id = $1 AND id = ANY($2::uuid[])
  ORDER BY workspace_id, fingerprint FOR NO KEY UPDATE
), changed AS (
  UPDATE vulnerabilities v SET status = $3, missed = 0,
    resolved_at = CASE WHEN $3 = '{FindingStatus.RESOLVED}'
                       THEN coalesce(v.resolved_at, clock_timestamp()) END,
    triage = jsonb_build_object('by', $4::text, 'reason', $5::text, 'at', clock_timestamp())
  FROM wanted w
  WHERE v.workspace_id = $1 AND v.id = w.id
    AND (v.status <> $3 OR v.triage ->> 'reason' IS DISTINCT FROM $5)
  RETURNING v.id, v.asset_id, v.check_id, v.severity, w.status AS before, v.triage ->> 'at' AS judged_at
)
SELECT (SELECT count(*) FROM wanted) AS found, c.* FROM (VALUES (true)) AS once LEFT JOIN changed c ON true
"""


async def judge(
    conn: Connection,
    workspace_id: UUID,
    finding_ids: Collection[UUID],
    status: FindingStatus,
    audit: AuditContext,
) -> int:
    """Judges findings of a workspace, all or none; returns how many were judged otherwise before.

    Repeated, it changes nothing and tells nothing.

    Raises:
        NotFound: `finding.not_found`.
    """
    wanted = set(finding_ids)
    rows = await conn.fetch(_JUDGE, workspace_id, list(wanted), status, audit.name, audit.clean_reason)
    if rows[0]["found"] != len(wanted):
        raise NotFound("there is no such finding", code="finding.not_found")
    changed = [row for row in rows if row["id"] is not None]
    cause = CAUSE_BULK if len(wanted) > 1 else None
    told = [_status_updated(row, workspace_id, status, audit, cause) for row in changed]
    if cause and changed:
        told.append(_bulk_updated(changed, workspace_id, status, audit))
    await outbox.insert(conn, told)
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
        ordinal=row["judged_at"],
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
        ordinal=f"{changed[0]['id']}/{changed[0]['judged_at']}",
        actor=audit.actor,
    )
