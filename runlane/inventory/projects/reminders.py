# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Reminders of due findings, and projects' weekly summaries. The daily `inventory` sweep sends both.

Each is recorded in the transaction that emits its event, so it is sent once however often the sweep runs.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final
from uuid import UUID

from sqlalchemy import func

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, Severity, envelope
from runlane.bridge.events.digests import severities_from
from runlane.bridge.events.payloads.automation import ProjectSummary
from runlane.core import names
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import vulnerabilities
from runlane.inventory.findings.conditions import IS_OPEN, TODAY_SQL, get_deadline, is_counted, is_overdue
from runlane.inventory.findings.lifecycle import OPEN_STATUSES
from runlane.inventory.lists.queries import InventoryFilter, select_findings
from runlane.inventory.projects.assignment import assignment_columns_sql, emit_assignments, owner_sql
from runlane.inventory.scopes import Scope
from runlane.inventory.statistics.progress import count_changes

DUE_SOON_DAYS: Final = 3

# Unlike the figures, reminders follow a date that a person has moved.
_IS_OVERDUE: Final = f"v.due_on < {TODAY_SQL}"

# A new due date or assignee makes a new reminder.
_REMINDER: Final = f"""concat_ws('/', CASE WHEN {_IS_OVERDUE} THEN 'overdue' ELSE 'due_soon' END,
  v.due_on - DATE 'epoch', v.assignee_id)"""

_NEEDS_REMINDER: Final = f"""v.{IS_OPEN} AND v.due_on <= {TODAY_SQL} + {DUE_SOON_DAYS}
  AND v.last_reminder IS DISTINCT FROM {_REMINDER}
  AND (SELECT deleted_at IS NULL FROM assets WHERE id = v.asset_id)"""

_FIND_FINDINGS: Final = (
    f"SELECT id FROM vulnerabilities v WHERE {_NEEDS_REMINDER} AND id > $1 ORDER BY id LIMIT $2"
)

# Locks in the order of triage, to avoid deadlocks.
_REMIND: Final = f"""
UPDATE vulnerabilities v SET last_reminder = {_REMINDER}
WHERE {_NEEDS_REMINDER} AND id = ANY (ARRAY(
  SELECT id FROM vulnerabilities WHERE id = ANY ($1::uuid[])
  ORDER BY workspace_id, fingerprint FOR NO KEY UPDATE))
RETURNING {assignment_columns_sql("v")}, {_IS_OVERDUE} AS is_overdue,
  coalesce((SELECT id FROM members WHERE id = v.assignee_id AND removed_at IS NULL), {owner_sql("v")})
    AS member_id
"""

_NEEDS_SUMMARY: Final = """weekly_summary AND deleted_at IS NULL
  AND summarized_at < date_trunc('week', statement_timestamp(), 'UTC')"""

_FIND_PROJECTS: Final = f"SELECT id FROM projects WHERE {_NEEDS_SUMMARY} AND id > $1 ORDER BY id LIMIT $2"

_MARK_SUMMARIZED: Final = f"""
UPDATE projects SET summarized_at = statement_timestamp()
WHERE {_NEEDS_SUMMARY} AND id = ANY (ARRAY(
  SELECT id FROM projects WHERE id = ANY ($1::uuid[]) ORDER BY workspace_id, id FOR NO KEY UPDATE))
RETURNING workspace_id, id, name, owner_id, summarized_at
"""


async def find_due_findings(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Return one page of the findings that need a reminder, across all workspaces."""
    return await query.fetch_values(conn, _FIND_FINDINGS, after, limit)


async def send_reminders(conn: Connection, finding_ids: Sequence[UUID]) -> list[UUID]:
    """Emit the reminders that `find_due_findings` found, and return their findings' IDs. Idempotent."""
    rows = await conn.fetch(_REMIND, finding_ids)
    leaves = EVENT_CATALOG.vulnerability
    await emit_assignments(conn, leaves.due_soon, [row for row in rows if not row["is_overdue"]])
    await emit_assignments(conn, leaves.overdue, [row for row in rows if row["is_overdue"]])
    return [row["id"] for row in rows]


async def find_due_summaries(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Return one page of the projects that want a summary and have had none since Monday, in UTC."""
    return await query.fetch_values(conn, _FIND_PROJECTS, after, limit)


async def send_summaries(conn: Connection, project_ids: Sequence[UUID]) -> list[UUID]:
    """Emit the summaries that `find_due_summaries` found, and return their projects' IDs. Idempotent."""
    rows, v, events = await conn.fetch(_MARK_SUMMARIZED, project_ids), vulnerabilities.c, []
    is_open = v.status.in_(OPEN_STATUSES)
    for workspace_id, project_id, name, owner_id, now in rows:
        conditions = {
            "open_findings": is_open,
            "urgent_findings": is_open & v.effective_severity.in_(severities_from(Severity.HIGH)),
            "overdue_findings": is_overdue(vulnerabilities),
            "undated_findings": is_open & get_deadline(vulnerabilities).is_(None),
        }
        columns = [func.count().filter(condition).label(key) for key, condition in conditions.items()]
        filters = InventoryFilter(Scope(projects=[str(project_id)]))
        statement = select_findings(workspace_id, filters, *columns)
        (counts,) = await query.fetch_records(conn, statement.where(is_counted(vulnerabilities)))
        week = await count_changes(conn, workspace_id, filters, now - timedelta(days=7))
        figures = {
            **counts,
            **{f"{name}_findings": week[name] for name in ("new", "fixed", "no_longer_seen")},
        }
        events.append(
            envelope(
                EVENT_CATALOG.project.summarized,
                ProjectSummary(project_id=project_id, name=name, member_id=owner_id, **figures),
                workspace_id=workspace_id,
                subject=names.project_subject(project_id),
                ordinal=now.isoformat(),
            )
        )
    await outbox.insert(conn, events)
    return [row["id"] for row in rows]
