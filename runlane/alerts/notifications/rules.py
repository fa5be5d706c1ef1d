# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Storage of notification rules, mutes and members' preferences."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

from sqlalchemy import any_, bindparam, delete, func, select, update
from sqlalchemy.dialects.postgresql import ARRAY, insert

from runlane.alerts.messages.scopes import get_team_scope
from runlane.alerts.notifications.model import (
    DEFAULT_RULE,
    NOTIFYING_TYPES,
    TEAM_TYPES,
    Audience,
    Mute,
    Preferences,
    RoutingRule,
    with_default_rule,
)
from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.bridge.events.filters import check_filter
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.core.names import validate_resource_name
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.crud import Quota, not_found, require_found
from runlane.db.pagination import Statement
from runlane.db.tables import members, notification_mutes, notification_rules
from runlane.inventory.event_filters import resolve_filter
from runlane.workspaces.api_keys import ALL_PERMISSIONS, RECIPIENT_PERMISSIONS, Permission
from runlane_sdk.event_filter import EventFilter

RULE_QUOTA: Final = Quota("notification_rule", notification_rules, 200)
MUTE_QUOTA: Final = Quota("notification_mute", notification_mutes, 100)

_RECEIVER: Final = "An inbox"


@dataclass(frozen=True, slots=True)
class RuleRow(RoutingRule):
    """A notification rule with its id, author and timestamps. These are None for the built-in rule."""

    id: UUID | None = None
    created_by: str | None = None
    created_at: datetime | None = None
    updated_at: datetime | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class MuteRow(Mute):
    id: UUID
    until: datetime
    reason: str | None
    created_by: str | None
    created_at: datetime


_RULE_COLUMNS: Final = query.columns(notification_rules, RuleRow)
_MUTE_COLUMNS: Final = query.columns(notification_mutes, MuteRow)
_IS_ACTIVE_MUTE: Final = notification_mutes.c.until > query.clock_timestamp()
_ANY_WORKSPACE: Final = any_(bindparam("workspace_ids", type_=ARRAY(notification_rules.c.workspace_id.type)))

_RULES: Final = (
    select(notification_rules.c.workspace_id, *_RULE_COLUMNS)
    .where(notification_rules.c.workspace_id == _ANY_WORKSPACE)
    .order_by("workspace_id", "name")
)
_OLDEST_RULE_TIMES: Final = (
    select(notification_rules.c.workspace_id, func.min(notification_rules.c.created_at))
    .where(notification_rules.c.workspace_id == _ANY_WORKSPACE)
    .group_by(notification_rules.c.workspace_id)
)
_ACTIVE_MUTES: Final = (
    select(notification_mutes.c.workspace_id, *_MUTE_COLUMNS)
    .where(notification_mutes.c.workspace_id == _ANY_WORKSPACE, _IS_ACTIVE_MUTE)
    .order_by("workspace_id", "id")
)

_APPROVER_PERMISSIONS: Final = f"ARRAY['{ALL_PERMISSIONS}', '{Permission.RUNS_APPROVE}']"
_RECIPIENT_PERMISSIONS: Final = f"ARRAY{list(map(str, RECIPIENT_PERMISSIONS))}"
_RECIPIENTS: Final = f"""
SELECT w.id AS workspace_id, k.*
FROM unnest($workspace_ids::uuid[]) u (id)
JOIN workspaces w ON w.id = u.id AND w.deleted_at IS NULL
CROSS JOIN LATERAL (
  SELECT m.subject AS name, '{names.member_subject("")}' || m.id AS inbox, m.min_severity, m.muted_types,
    m.project_ids, g.permissions && {_APPROVER_PERMISSIONS} AS may_approve,
    m.invitation_expires_at IS NOT NULL AS is_invited,
    '{Permission.PLATFORM_ADMIN}' = ANY (g.permissions) AS is_operator
  FROM members m JOIN permission_groups g ON g.id = m.permission_group_id
  WHERE m.workspace_id = w.id AND m.removed_at IS NULL AND g.permissions && {_RECIPIENT_PERMISSIONS}
    AND (m.invitation_expires_at IS NULL OR m.invitation_expires_at > clock_timestamp())
  UNION
  SELECT name, name, NULL, NULL, NULL, bool_or(permissions && {_APPROVER_PERMISSIONS}), false, false
  FROM api_keys
  WHERE workspace_id = w.id AND permissions && {_RECIPIENT_PERMISSIONS} AND revoked_at IS NULL
    AND (expires_at IS NULL OR expires_at > clock_timestamp())
  GROUP BY name
) k
"""

_COUNT_RECIPIENTS: Final = f"""
SELECT workspace_id, count(*)::int AS size FROM ({_RECIPIENTS}) recipients GROUP BY workspace_id
"""


async def load_audiences(conn: Connection, workspace_ids: Sequence[UUID]) -> dict[UUID, Audience]:
    """Load each workspace's rules, active mutes and recipients. A deleted workspace has no recipients."""
    found: dict[UUID, tuple[list[Record], ...]] = {key: ([], [], []) for key in workspace_ids}
    statements: tuple[str | Statement, ...] = (_RECIPIENTS, _RULES, _ACTIVE_MUTES)
    for number, statement in enumerate(statements):
        for row in await query.fetch_records(conn, statement, workspace_ids=workspace_ids):
            found[row["workspace_id"]][number].append(row)
    return {key: _to_audience(*rows) for key, rows in found.items()}


def _to_audience(recipients: list[Record], rule_rows: list[Record], mutes: list[Record]) -> Audience:
    people, rules = {row["name"]: row for row in recipients if row["min_severity"] is not None}, []
    for rule in (query.to_row(row, RoutingRule) for row in rule_rows):
        # A name selects both the member and the keys that have it.
        inboxes = (people[name]["inbox"] for name in rule.recipients if name in people)
        rules.append(replace(rule, recipients=(*rule.recipients, *inboxes)))
    teams = {row["inbox"]: get_team_scope(row["project_ids"]) for row in recipients if row["project_ids"]}
    return Audience(
        with_default_rule(rules),
        tuple(query.to_row(row, Mute) for row in mutes),
        # A member whose projects were all deleted gets nothing.
        eligible=frozenset(row["inbox"] for row in recipients if row["project_ids"] != []),
        preferences={row["inbox"]: query.to_row(row, Preferences) for row in people.values()},
        approvers=frozenset(row["inbox"] for row in recipients if row["may_approve"]),
        limits={inbox: EventFilter(types=TEAM_TYPES, scope=scope) for inbox, scope in teams.items()},
        invited=frozenset(row["inbox"] for row in recipients if row["is_invited"]),
        operators=frozenset(row["inbox"] for row in recipients if row["is_operator"]),
    )


async def count_recipients(conn: Connection, workspace_ids: Sequence[UUID]) -> dict[UUID, int]:
    """Count the eligible recipients per workspace, omitting workspaces that have none."""
    rows = await query.fetch_records(conn, _COUNT_RECIPIENTS, workspace_ids=workspace_ids)
    return {row["workspace_id"]: row["size"] for row in rows}


async def get_oldest_rule_times(conn: Connection, workspace_ids: Collection[UUID]) -> dict[UUID, datetime]:
    """Return the creation time of the oldest rule of each workspace that has one."""
    rows = await query.fetch_records(conn, _OLDEST_RULE_TIMES, workspace_ids=list(workspace_ids))
    return {row[0]: row[1] for row in rows}


async def list_rules(conn: Connection, workspace_id: UUID) -> list[RuleRow]:
    """List a workspace's notification rules, sorted by name.

    The built-in default rule comes first, unless the workspace has replaced it.
    """
    rules = await query.fetch_all(conn, _RULES, RuleRow, workspace_ids=[workspace_id])
    return rules if any(rule.name == DEFAULT_RULE for rule in rules) else [RuleRow(DEFAULT_RULE), *rules]


async def save_rule(conn: Connection, workspace_id: UUID, rule: RoutingRule, audit: AuditContext) -> RuleRow:
    """Create a notification rule, or replace the rule with the same name.

    Raises:
        Invalid: The name looks like an id (`name.ambiguous`), or a recipient is unknown
            (`notification.recipient`).
        Invalid, NotFound: As for `resolve_filter`.
        Conflict: `notification_rule.too_many`.
    """
    validate_resource_name(rule.name)
    event_filter = await resolve_filter(conn, workspace_id, rule.filter, NOTIFYING_TYPES, _RECEIVER)
    eligible = {
        row["name"] for row in await query.fetch_records(conn, _RECIPIENTS, workspace_ids=[workspace_id])
    }
    if unknown := sorted(set(rule.recipients) - eligible):
        detail = (
            f"Unknown recipient {unknown[0]!r}. Use the name of a member or key with `notifications:read`."
        )
        raise Invalid(detail, code="notification.recipient", fields={"recipients": detail})
    await RULE_QUOTA.reserve(conn, workspace_id, notification_rules.c.name != rule.name)
    values = {
        "filter": event_filter.as_json(),
        "recipients": sorted(set(rule.recipients)),
        "enabled": rule.enabled,
    }
    statement = (
        insert(notification_rules)
        .values(workspace_id=workspace_id, name=rule.name, created_by=audit.name, **values)
        .on_conflict_do_update(
            index_elements=["workspace_id", "name"], set_={**values, "updated_at": query.clock_timestamp()}
        )
    )
    (row,) = await query.fetch_records(conn, statement.returning(*_RULE_COLUMNS))
    await _record(conn, audit, AuditAction.NOTIFICATION_RULE, workspace_id, row["id"], rule.name)
    return query.to_row(row, RuleRow)


async def delete_rule(conn: Connection, workspace_id: UUID, rule_id: UUID, audit: AuditContext) -> RuleRow:
    """Delete a notification rule and any temporary mutes of it, or raise `notification_rule.not_found`."""
    statement = delete(notification_rules).filter_by(workspace_id=workspace_id, id=rule_id)
    deleted = await query.fetch_optional(conn, statement.returning(*_RULE_COLUMNS), RuleRow)
    rule = require_found(deleted, "notification_rule", rule_id)
    await query.execute(conn, delete(notification_mutes).filter_by(workspace_id=workspace_id, rule=rule.name))
    await _record(conn, audit, AuditAction.NOTIFICATION_RULE_REMOVE, workspace_id, rule_id, rule.name)
    return rule


async def list_mutes(conn: Connection, workspace_id: UUID) -> list[MuteRow]:
    """List the mutes that have not expired."""
    return await query.fetch_all(conn, _ACTIVE_MUTES, MuteRow, workspace_ids=[workspace_id])


async def create_mute(
    conn: Connection, workspace_id: UUID, request: Mute, duration: timedelta, audit: AuditContext
) -> MuteRow:
    """Suppress notifications for a duration, which is measured on the database's clock.

    Raises:
        Invalid, NotFound: As for `resolve_filter`.
        NotFound: `notification_rule.not_found`.
        Conflict: `notification_mute.too_many`.
    """
    event_filter = await resolve_filter(conn, workspace_id, request.filter, NOTIFYING_TYPES, _RECEIVER)
    if request.rule and all(rule.name != request.rule for rule in await list_rules(conn, workspace_id)):
        raise not_found("notification_rule", request.rule)
    await MUTE_QUOTA.reserve(conn, workspace_id, _IS_ACTIVE_MUTE)
    statement = insert(notification_mutes).values(
        workspace_id=workspace_id,
        rule=request.rule,
        filter=event_filter.as_json(),
        until=query.clock_timestamp() + duration,
        reason=audit.clean_reason,
        created_by=audit.name,
    )
    mute = await query.fetch_one(conn, statement.returning(*_MUTE_COLUMNS), MuteRow)
    await _record(conn, audit, AuditAction.NOTIFICATION_MUTE, workspace_id, mute.id, mute.label)
    return mute


async def delete_mute(conn: Connection, workspace_id: UUID, mute_id: UUID, audit: AuditContext) -> MuteRow:
    """End a temporary suppression of notifications early, or raise `notification_mute.not_found`."""
    statement = delete(notification_mutes).filter_by(workspace_id=workspace_id, id=mute_id)
    deleted = await query.fetch_optional(conn, statement.returning(*_MUTE_COLUMNS), MuteRow)
    mute = require_found(deleted, "notification_mute", mute_id)
    await _record(conn, audit, AuditAction.NOTIFICATION_UNMUTE, workspace_id, mute_id, mute.label)
    return mute


async def get_preferences(conn: Connection, workspace_id: UUID, member_id: UUID) -> Preferences:
    statement = select(*query.columns(members, Preferences)).filter_by(
        workspace_id=workspace_id, id=member_id
    )
    return await query.fetch_one(conn, statement, Preferences)


async def save_preferences(
    conn: Connection, workspace_id: UUID, member_id: UUID, preferences: Preferences
) -> None:
    """Replace a member's notification preferences.

    Raises `Invalid` (`filter.no_match`) if a muted event type is unknown.
    """
    check_filter(EventFilter(types=preferences.muted_types), NOTIFYING_TYPES, _RECEIVER)
    values = {"min_severity": preferences.min_severity, "muted_types": sorted(set(preferences.muted_types))}
    await query.execute(
        conn, update(members).filter_by(workspace_id=workspace_id, id=member_id).values(values)
    )


async def _record(
    conn: Connection, audit: AuditContext, action: AuditAction, workspace_id: UUID, row_id: UUID, label: str
) -> None:
    subject = names.notification_rule_subject(row_id)
    await record_audit(conn, audit, AuditEntry(action, workspace_id, subject, ordinal=None, value=label))
