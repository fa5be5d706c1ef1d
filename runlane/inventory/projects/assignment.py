# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The assignees and due dates that open findings get from their projects.

A value that a project gave follows the finding's current projects and severity. One that a user set or
cleared is left alone, but the project's date is kept beside it, because figures are measured against that.
Everything is computed from the current rows, so it is safe to repeat.

Source: `docs/guides/projects/deadlines.md`.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from typing import Final
from uuid import UUID

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, Leaf
from runlane.bridge.events.payloads.inventory import VulnerabilityAssignment
from runlane.bridge.events.policy import CAUSE_BULK
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.lookups import AS_LOOKUP, lookup_sql
from runlane.inventory.events import finding_assignment, finding_columns_sql
from runlane.inventory.findings.conditions import TODAY_SQL, counted_sql, projects_of_sql
from runlane.inventory.findings.locations import of_host_sql


def owner_sql(finding: str) -> str:
    """Build an expression for the owner's ID of the finding's oldest project that has one."""
    return f"""(SELECT owner_id FROM projects
  WHERE id = ANY (ARRAY({projects_of_sql(finding)})) AND owner_id IS NOT NULL ORDER BY id LIMIT 1)"""


def assignment_columns_sql(finding: str) -> str:
    """Build the columns of the finding with this alias that `emit_assignments` needs, besides `member_id`."""
    return f"""{finding_columns_sql(finding)}, {finding}.due_on::text,
  (SELECT subject FROM members WHERE id = {finding}.assignee_id) AS assignee, clock_timestamp() AS at"""


# More days count from the start. Fewer count from today, so that a rise in severity never makes a finding
# overdue at once, and never postpones it. A severity that a person has lowered moves only `due_on`.
_CHANGES: Final = f"""
SELECT v.id, next.*, given.project_due_on, next.assignee_id IS DISTINCT FROM v.assignee_id AS is_reassigned,
  next.due_on IS DISTINCT FROM v.due_on AS is_redated
FROM unnest($ids::uuid[]) AS wanted (id),
  {lookup_sql("vulnerabilities", "id = wanted.id")} v,
  LATERAL (SELECT min((days_to_fix ->> v.effective_severity)::int) AS own_days,
             least(min((days_to_fix ->> v.effective_severity)::int), min((days_to_fix ->> v.severity)::int))
               AS days FROM projects
           WHERE id = ANY (ARRAY({projects_of_sql("v")})) HAVING count(*) > 0) p,
  LATERAL (SELECT CASE WHEN p.days IS NOT NULL
    THEN greatest(v.due_from + p.days, least(v.project_due_on, {TODAY_SQL} + p.days))
    END AS project_due_on) given,
  LATERAL (SELECT
    CASE WHEN coalesce(v.assigned_by = 'project', v.assignee_id IS NULL) THEN {owner_sql("v")}
         ELSE v.assignee_id END AS assignee_id,
    CASE WHEN coalesce(v.dated_by = 'project', v.due_on IS NULL) THEN CASE WHEN p.own_days IS NOT NULL
           THEN greatest(given.project_due_on, coalesce(v.due_from, {TODAY_SQL}) + p.own_days) END
         ELSE v.due_on END AS due_on
    {AS_LOOKUP}) next
WHERE v.workspace_id = $workspace_id AND {counted_sql("v")}
  AND (next.assignee_id, next.due_on, given.project_due_on)
    IS DISTINCT FROM (v.assignee_id, v.due_on, v.project_due_on)
"""

# In the order of triage, to avoid deadlocks.
_LOCK: Final = f"""
SELECT id FROM vulnerabilities WHERE id = ANY (ARRAY(SELECT id FROM ({_CHANGES}) changes))
ORDER BY workspace_id, fingerprint FOR NO KEY UPDATE
"""

_APPLY: Final = f"""
WITH changed AS (
  UPDATE vulnerabilities v
  SET assignee_id = c.assignee_id, due_on = c.due_on, project_due_on = c.project_due_on,
    assigned_by = CASE WHEN c.is_reassigned THEN 'project' ELSE v.assigned_by END,
    dated_by = CASE WHEN c.is_redated THEN 'project' ELSE v.dated_by END,
    due_from = CASE WHEN c.project_due_on IS NOT NULL THEN coalesce(v.due_from, {TODAY_SQL}) END
  FROM ({_CHANGES}) c WHERE v.id = c.id AND v.id = ANY ($ids)
  RETURNING {assignment_columns_sql("v")}, v.assignee_id AS member_id, c.is_reassigned, c.is_redated
), recorded AS (
  INSERT INTO finding_activity (workspace_id, finding_id, comment, changes)
  SELECT workspace_id, id, 'Set by its project.',
    CASE WHEN is_reassigned THEN jsonb_build_object('assignee', assignee) ELSE '{{}}' END
    || CASE WHEN is_redated THEN jsonb_build_object('due_on', due_on) ELSE '{{}}' END
  FROM changed WHERE is_reassigned OR is_redated
)
SELECT * FROM changed WHERE is_reassigned AND member_id IS NOT NULL
"""

_OF_HOSTS: Final = f"""
SELECT DISTINCT l.finding_id
FROM unnest($ids::uuid[]) AS host (id), {of_host_sql("$workspace_id", "host.id")} l
"""


async def assign_findings_of_hosts(conn: Connection, workspace_id: UUID, asset_ids: Collection[UUID]) -> None:
    """Call `assign_findings` for all findings of these hosts."""
    if asset_ids:
        finding_ids = await query.fetch_values(
            conn, _OF_HOSTS, workspace_id=workspace_id, ids=list(asset_ids)
        )
        await assign_findings(conn, workspace_id, finding_ids)


async def assign_findings(conn: Connection, workspace_id: UUID, finding_ids: Sequence[UUID]) -> None:
    """Update the assignee and due date of findings from their projects, and notify new assignees. Idempotent.

    A finding that is in no project, is not open or is only a `possible` finding stays as it is.
    """
    # The second statement sees what a user changed while the first waited for its locks.
    if finding_ids and (
        locked := await query.fetch_values(conn, _LOCK, workspace_id=workspace_id, ids=finding_ids)
    ):
        rows = await query.fetch_records(conn, _APPLY, workspace_id=workspace_id, ids=locked)
        await emit_assignments(conn, EVENT_CATALOG.vulnerability.assigned, rows)


async def emit_assignments(
    conn: Connection, leaf: Leaf[VulnerabilityAssignment], rows: Sequence[Record]
) -> None:
    """Emit an event for each row of `assignment_columns_sql`. Several for one member become a digest."""
    counts = Counter(row["member_id"] for row in rows)
    causes = {member_id: CAUSE_BULK for member_id, count in counts.items() if count > 1}
    events = [finding_assignment(leaf, row, causes.get(row["member_id"])) for row in rows]
    await outbox.insert(conn, events)
