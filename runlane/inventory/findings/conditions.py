# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""SQL conditions and expressions on findings, which lists, totals and triage share."""

from datetime import date
from typing import Final

from sqlalchemy import ColumnElement, Date, FromClause, case, cast, func, select

from runlane.core.severities import RecordSeverity
from runlane.db import query
from runlane.db.lookups import AS_LOOKUP
from runlane.db.tables import members, vulnerabilities
from runlane.db.tables.inventory import OPEN_RISK
from runlane.inventory.findings.lifecycle import (
    DISMISSED_STATUSES,
    OPEN_STATUSES,
)

IS_OPEN: Final = f"status IN {tuple(map(str, OPEN_STATUSES))}"
IS_DISMISSED: Final = f"status IN {tuple(map(str, DISMISSED_STATUSES))}"
"""SQL conditions on a finding. Prefix them with the table alias."""

UNCOUNTED_VERDICT: Final = "possible"
"""The one rule for totals: they count each open finding once, except those with this verdict.

They are hints, of which a patched host can have many, so they are listed and counted separately.
"""

MANUAL_VALUES: Final = """num_nonnulls(triage, severity_override,
  CASE WHEN assigned_by IS DISTINCT FROM 'project' THEN assignee_id END,
  CASE WHEN dated_by IS DISTINCT FROM 'project' THEN due_on END)"""
"""SQL for the number of a finding's values that users have set."""

TODAY: Final = cast(func.timezone(query.inline("UTC"), func.statement_timestamp()), Date)
TODAY_SQL: Final = query.to_fragment(TODAY)
ASSIGNEE: Final = (
    select(members.c.subject)
    .where(
        members.c.workspace_id == vulnerabilities.c.workspace_id,
        members.c.id == vulnerabilities.c.assignee_id,
    )
    .scalar_subquery()
)


def is_counted(table: FromClause) -> query.Condition:
    """Match the findings that totals include while they are open."""
    return table.c.verdict.is_distinct_from(UNCOUNTED_VERDICT)


def counted_sql(finding: str) -> str:
    """Build the condition that the finding with this alias is open, and that totals include it."""
    return f"{finding}.{IS_OPEN} AND {query.to_fragment(is_counted(vulnerabilities.alias(finding)))}"


def get_deadline(table: FromClause) -> ColumnElement[date]:
    """Build the date that figures are measured against: the earlier of the project's and a person's."""
    return func.least(table.c.project_due_on, table.c.due_on)


def is_overdue(table: FromClause) -> query.Condition:
    today = select(TODAY).scalar_subquery()  # Computed once, instead of for each row.
    return get_deadline(table).is_not(None) & (get_deadline(table) < today) & (table.c.risk >= OPEN_RISK)


def is_postponed(table: FromClause) -> query.Condition:
    """Match the open findings that got a later date than the project's, no date or a lower severity."""
    v = table.c
    reported_rank = case({each.value: rank for rank, each in enumerate(RecordSeverity, 1)}, value=v.severity)
    is_later = v.project_due_on.is_not(None) & (v.due_on.is_(None) | (v.due_on > v.project_due_on))
    return (is_later | (v.severity_rank < reported_rank)) & (v.risk >= OPEN_RISK)


def projects_of_sql(finding: str) -> str:
    """Build a query for the IDs of the projects of the finding with this alias. IDs may repeat."""
    return f"""SELECT m.project_id FROM finding_locations l, LATERAL (
  SELECT project_id FROM project_assets
  WHERE workspace_id = l.workspace_id AND asset_id = l.asset_id {AS_LOOKUP}) m
WHERE l.finding_id = {finding}.id AND runlane_location_applies(l.status, {finding}.status)"""
