# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Storage of notification rules, mutes and members' preferences."""

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

from sqlalchemy import any_, bindparam, delete, func, select, update
from sqlalchemy.dialects.postgresql import ARRAY, insert

from runlane.alerts.notifications.model import (
    DEFAULT_RULE,
    Audience,
    MuteScope,
    Preferences,
    RoutingRule,
    is_known_pattern,
    with_default_rule,
)
from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.bridge.events import Severity
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.core.names import validate_resource_name
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import Quota, not_found, require_found
from runlane.db.tables import members, notification_mutes, notification_rules
from runlane.inventory.targets.service import get_target
from runlane.workspaces.api_keys import RECIPIENT_SCOPES

RULE_QUOTA: Final = Quota("notification_rule", notification_rules, 50)
MUTE_QUOTA: Final = Quota("notification_mute", notification_mutes, 100)


@dataclass(frozen=True, slots=True)
class NewRule:
    """A notification rule to create or replace."""

    workspace_id: UUID
    name: str
    types: Sequence[str]
    min_severity: Severity
    target_id: UUID | None = None
    recipients: Sequence[str] = ()
    enabled: bool = True


@dataclass(frozen=True, slots=True)
class NewMute:
    workspace_id: UUID
    scope: MuteScope
    duration: timedelta


@dataclass(frozen=True, slots=True)
class RuleRow(RoutingRule):
    """A notification rule with its id, author and timestamps. These are None for the built-in rule."""

    id: UUID | None = None
    created_by: str | None = None
    created_at: datetime | None = None
    updated_at: datetime | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class MuteRow(MuteScope):
    id: UUID
    until: datetime
    reason: str | None
    created_by: str | None
    created_at: datetime


_RULE_COLUMNS: Final = query.columns(notification_rules, RuleRow, types=notification_rules.c.event_types)
_MUTE_COLUMNS: Final = query.columns(notification_mutes, MuteRow, type=notification_mutes.c.event_type)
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

_RECIPIENTS: Final = f"""
SELECT w.id AS workspace_id, k.*
FROM unnest($1::uuid[]) u (id)
JOIN workspaces w ON w.id = u.id AND w.deleted_at IS NULL
CROSS JOIN LATERAL (
  SELECT m.subject AS name, '{names.member_subject("")}' || m.id AS inbox, m.min_severity, m.muted_types
  FROM members m JOIN permission_groups g ON g.id = m.permission_group_id
  WHERE m.workspace_id = w.id AND m.removed_at IS NULL AND m.invitation_expires_at IS NULL
    AND g.scopes && $2::text[]
  UNION
  SELECT name, name, NULL, NULL FROM api_keys
  WHERE workspace_id = w.id AND scopes && $2::text[] AND revoked_at IS NULL
    AND (expires_at IS NULL OR expires_at > clock_timestamp())
) k
"""

_COUNT_RECIPIENTS: Final = f"""
SELECT workspace_id, count(*)::int AS size FROM ({_RECIPIENTS}) recipients GROUP BY workspace_id
"""


async def load_audiences(conn: Connection, workspace_ids: Sequence[UUID]) -> dict[UUID, Audience]:
    """Load each workspace's rules, active mutes and recipients. A deleted workspace has no recipients."""
    rules: dict[UUID, list[RoutingRule]] = defaultdict(list)
    mutes: dict[UUID, list[MuteScope]] = defaultdict(list)
    eligible: dict[UUID, set[str]] = defaultdict(set)
    preferences: dict[str, Preferences] = {}
    member_inboxes: dict[tuple[UUID, str], str] = {}
    for row in await query.fetch_records(conn, _ACTIVE_MUTES, workspace_ids=workspace_ids):
        mutes[row["workspace_id"]].append(query.to_row(row, MuteScope))
    for row in await conn.fetch(_RECIPIENTS, workspace_ids, RECIPIENT_SCOPES):
        eligible[row["workspace_id"]].add(row["inbox"])
        if row["min_severity"] is not None:
            preferences[row["inbox"]] = query.to_row(row, Preferences)
            member_inboxes[row["workspace_id"], row["name"]] = row["inbox"]
    for row in await query.fetch_records(conn, _RULES, workspace_ids=workspace_ids):
        rule = query.to_row(row, RoutingRule)
        # A name selects both the member and the keys that have it.
        inboxes = filter(None, (member_inboxes.get((row["workspace_id"], name)) for name in rule.recipients))
        rules[row["workspace_id"]].append(replace(rule, recipients=(*rule.recipients, *inboxes)))
    return {
        key: Audience(with_default_rule(rules[key]), tuple(mutes[key]), frozenset(eligible[key]), preferences)
        for key in workspace_ids
    }


async def count_recipients(conn: Connection, workspace_ids: Sequence[UUID]) -> dict[UUID, int]:
    """Count the eligible recipients per workspace, omitting workspaces that have none."""
    rows = await conn.fetch(_COUNT_RECIPIENTS, workspace_ids, RECIPIENT_SCOPES)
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


async def save_rule(conn: Connection, rule: NewRule, audit: AuditContext) -> RuleRow:
    """Create a notification rule, or replace the rule with the same name.

    Raises:
        Invalid: The name looks like an id (`name.ambiguous`), or an event type or recipient is unknown
            (`notification.type`, `notification.recipient`).
        NotFound: `target.not_found`.
        Conflict: `notification_rule.too_many`.
    """
    workspace_id = rule.workspace_id
    validate_resource_name(rule.name)
    for pattern in rule.types:
        _check_pattern(pattern)
    if rule.target_id is not None:
        await get_target(conn, workspace_id, rule.target_id)
    eligible = {row["name"] for row in await conn.fetch(_RECIPIENTS, [workspace_id], RECIPIENT_SCOPES)}
    if unknown := sorted(set(rule.recipients) - eligible):
        detail = (
            f"Unknown recipient {unknown[0]!r}. Use the name of a member or key with `notifications:read`."
        )
        raise Invalid(detail, code="notification.recipient", fields={"recipients": detail})
    await RULE_QUOTA.reserve(conn, workspace_id, notification_rules.c.name != rule.name)
    values = {
        "event_types": sorted(set(rule.types)),
        "min_severity": rule.min_severity,
        "target_id": rule.target_id,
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


async def create_mute(conn: Connection, request: NewMute, audit: AuditContext) -> MuteRow:
    """Mute a rule, an event type or a target. The duration is measured on the database's clock.

    Raises:
        Invalid: The event type is unknown (`notification.type`).
        NotFound: `target.not_found`, `notification_rule.not_found`.
        Conflict: `notification_mute.too_many`.
    """
    workspace_id, scope = request.workspace_id, request.scope
    if scope.type is not None:
        _check_pattern(scope.type)
    if scope.target_id is not None:
        await get_target(conn, workspace_id, scope.target_id)
    if scope.rule and all(rule.name != scope.rule for rule in await list_rules(conn, workspace_id)):
        raise not_found("notification_rule", scope.rule)
    await MUTE_QUOTA.reserve(conn, workspace_id, _IS_ACTIVE_MUTE)
    statement = insert(notification_mutes).values(
        workspace_id=workspace_id,
        rule=scope.rule,
        event_type=scope.type,
        target_id=scope.target_id,
        until=query.clock_timestamp() + request.duration,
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

    Raises `Invalid` (`notification.type`) if a muted event type is unknown.
    """
    for pattern in preferences.muted_types:
        _check_pattern(pattern, "muted_types")
    values = {"min_severity": preferences.min_severity, "muted_types": sorted(set(preferences.muted_types))}
    await query.execute(
        conn, update(members).filter_by(workspace_id=workspace_id, id=member_id).values(values)
    )


def _check_pattern(pattern: str, field: str = "types") -> None:
    if not is_known_pattern(pattern):
        detail = f"{pattern!r} matches no notification event. Use a type or prefix such as 'job.failed'."
        raise Invalid(detail, code="notification.type", fields={field: detail})


async def _record(
    conn: Connection, audit: AuditContext, action: AuditAction, workspace_id: UUID, row_id: UUID, label: str
) -> None:
    subject = names.notification_rule_subject(row_id)
    await record_audit(conn, audit, AuditEntry(action, workspace_id, subject, ordinal=None, value=label))
