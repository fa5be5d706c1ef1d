# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The rows of rules and mutes of notifications: who is told what, and what is not told for a while."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final
from uuid import UUID

from runlane.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Conflict, Invalid, NotFound
from runlane.core.names import validate_resource_name
from runlane.db import locks
from runlane.db.connection import Connection, Record
from runlane.events import Severity
from runlane.notifications.model import (
    DEFAULT_RULE,
    Audience,
    MuteScope,
    RoutingRule,
    is_known_pattern,
    with_default_rule,
)
from runlane.registry.targets.selection import pin_groups
from runlane.workspaces.api_keys import RECIPIENT_SCOPES

MAX_RULES: Final = 50
"""Of a workspace."""

MAX_MUTES: Final = 100
"""Of a workspace, those that are over not counted."""


@dataclass(frozen=True, slots=True)
class NewRule:
    """A rule as a person writes it; one of the same name takes its place."""

    workspace_id: UUID
    name: str
    types: Sequence[str]
    min_severity: Severity
    target_id: UUID | None = None
    group: str | None = None
    """Name or id."""
    recipients: Sequence[str] = ()
    enabled: bool = True


@dataclass(frozen=True, slots=True)
class NewMute:
    """What is not told for so long: of a rule, of a type, or about a target."""

    workspace_id: UUID
    scope: MuteScope
    duration: timedelta


_RULE_COLUMNS: Final = """id, name, event_types, min_severity, target_id, group_id, recipients, enabled,
  created_by, created_at, updated_at"""

_MUTE_COLUMNS: Final = "id, rule, event_type, target_id, until, reason, created_by, created_at"

_RULES: Final = f"""
SELECT workspace_id, {_RULE_COLUMNS} FROM notification_rules
WHERE workspace_id = ANY($1::uuid[]) ORDER BY workspace_id, name
"""

_MUTES: Final = f"""
SELECT workspace_id, {_MUTE_COLUMNS} FROM notification_mutes
WHERE workspace_id = ANY($1::uuid[]) AND until > clock_timestamp() ORDER BY workspace_id, id
"""

_EVERYBODY: Final = """
SELECT w.id AS workspace_id, k.name
FROM unnest($1::uuid[]) u (id)
JOIN workspaces w ON w.id = u.id AND w.deleted_at IS NULL
CROSS JOIN LATERAL (
  SELECT DISTINCT name FROM api_keys
  WHERE workspace_id = w.id AND scopes && $2::text[] AND revoked_at IS NULL
    AND (expires_at IS NULL OR expires_at > clock_timestamp())
) k
"""

_SIZES: Final = f"""
SELECT workspace_id, count(*)::int AS size FROM ({_EVERYBODY}) everybody GROUP BY workspace_id
"""

_SAVE: Final = f"""
INSERT INTO notification_rules (workspace_id, name, event_types, min_severity, target_id, group_id,
                                recipients, enabled, created_by)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9)
ON CONFLICT (workspace_id, name) DO UPDATE SET
  event_types = excluded.event_types, min_severity = excluded.min_severity,
  target_id = excluded.target_id, group_id = excluded.group_id, recipients = excluded.recipients,
  enabled = excluded.enabled, updated_at = clock_timestamp()
RETURNING {_RULE_COLUMNS}
"""

_REMOVE: Final = f"""
DELETE FROM notification_rules WHERE workspace_id = $1 AND id = $2 RETURNING {_RULE_COLUMNS}
"""

_FORGET: Final = "DELETE FROM notification_mutes WHERE workspace_id = $1 AND rule = $2"

_MUTE: Final = f"""
INSERT INTO notification_mutes (workspace_id, rule, event_type, target_id, until, reason, created_by)
VALUES ($1, $2, $3, $4, clock_timestamp() + $5::interval, $6, $7)
RETURNING {_MUTE_COLUMNS}
"""

_UNMUTE: Final = f"""
DELETE FROM notification_mutes WHERE workspace_id = $1 AND id = $2 RETURNING {_MUTE_COLUMNS}
"""

_IS_TARGET: Final = """
SELECT EXISTS (SELECT FROM targets WHERE workspace_id = $1 AND id = $2 AND deleted_at IS NULL)
"""


async def load_audiences(conn: Connection, workspace_ids: Sequence[UUID]) -> dict[UUID, Audience]:
    """Rules, mutes in force and possible recipients of these workspaces; one that is gone has nobody."""
    rules: dict[UUID, list[RoutingRule]] = defaultdict(list)
    mutes: dict[UUID, list[MuteScope]] = defaultdict(list)
    names_of: dict[UUID, set[str]] = defaultdict(set)
    for row in await conn.fetch(_RULES, workspace_ids):
        rules[row["workspace_id"]].append(_rule(row))
    for row in await conn.fetch(_MUTES, workspace_ids):
        mutes[row["workspace_id"]].append(MuteScope(row["rule"], row["event_type"], row["target_id"]))
    for row in await conn.fetch(_EVERYBODY, workspace_ids, RECIPIENT_SCOPES):
        names_of[row["workspace_id"]].add(row["name"])
    return {
        each: Audience(with_default_rule(rules[each]), tuple(mutes[each]), frozenset(names_of[each]))
        for each in workspace_ids
    }


async def count_recipients(conn: Connection, workspace_ids: Sequence[UUID]) -> dict[UUID, int]:
    """How many may be told of something in each of these workspaces, if any."""
    rows = await conn.fetch(_SIZES, workspace_ids, RECIPIENT_SCOPES)
    return {row["workspace_id"]: row["size"] for row in rows}


async def list_rules(conn: Connection, workspace_id: UUID) -> Sequence[Mapping[str, object]]:
    """Rules of a workspace by name; without one of that name, the default rule comes first, without an id."""
    rows = [_shown(row) for row in await conn.fetch(_RULES, [workspace_id])]
    if any(row["name"] == DEFAULT_RULE for row in rows):
        return rows
    built_in = RoutingRule(DEFAULT_RULE)
    shown: dict[str, object] = {
        "id": None, "name": DEFAULT_RULE, "event_types": [], "min_severity": built_in.min_severity, "target_id": None,
        "group_id": None, "recipients": [], "enabled": True, "created_by": None, "created_at": None,
        "updated_at": None,
    }  # fmt: skip
    return [shown, *rows]


async def save_rule(conn: Connection, wanted: NewRule, audit: AuditContext) -> Mapping[str, object]:
    """Makes a rule, or changes the one of that name. Repeated, it changes nothing.

    Raises:
        Invalid: `name.ambiguous`, `notification.type`, `notification.recipient`, `notification.about`.
        NotFound: `target.not_found`, `group.not_found`.
        Conflict: `notification.too_many_rules`.
    """
    workspace_id = wanted.workspace_id
    validate_resource_name(wanted.name)
    _check_types(wanted.types)
    if wanted.target_id and wanted.group is not None:
        detail = "a rule is about one target, one group, or all of the workspace"
        raise Invalid(detail, code="notification.about", fields={"target_id": detail})
    await _require_target(conn, workspace_id, wanted.target_id)
    groups = await pin_groups(conn, workspace_id, [wanted.group] if wanted.group is not None else [])
    everybody = (await load_audiences(conn, [workspace_id]))[workspace_id].eligible
    if strangers := sorted(set(wanted.recipients) - everybody):
        detail = f"no valid key of this name reads notifications: {strangers[0]!r}"
        raise Invalid(detail, code="notification.recipient", fields={"recipients": detail})
    await locks.lock(conn, f"notifications/{workspace_id}")
    others = [row for row in await conn.fetch(_RULES, [workspace_id]) if row["name"] != wanted.name]
    if len(others) >= MAX_RULES:
        raise Conflict(f"there are {MAX_RULES} rules already", code="notification.too_many_rules")
    (row,) = await conn.fetch(
        _SAVE, workspace_id, wanted.name, sorted(set(wanted.types)), wanted.min_severity, wanted.target_id,
        groups[0] if groups else None, sorted(set(wanted.recipients)), wanted.enabled, audit.name,
    )  # fmt: skip
    await _say(conn, workspace_id, row, audit, AuditAction.NOTIFICATION_RULE)
    return dict(row)


async def delete_rule(
    conn: Connection, workspace_id: UUID, rule_id: UUID, audit: AuditContext
) -> Mapping[str, object]:
    """Removes a rule and its mutes; without one of its own, the workspace has the default rule again.

    Raises:
        NotFound: `notification.rule_not_found`.
    """
    row = await conn.fetchrow(_REMOVE, workspace_id, rule_id)
    if row is None:
        raise NotFound("no such rule", code="notification.rule_not_found")
    await conn.execute(_FORGET, workspace_id, row["name"])
    await _say(conn, workspace_id, row, audit, AuditAction.NOTIFICATION_RULE_REMOVE)
    return dict(row)


async def list_mutes(conn: Connection, workspace_id: UUID) -> Sequence[Mapping[str, object]]:
    """What is muted now."""
    return [_shown(row) for row in await conn.fetch(_MUTES, [workspace_id])]


async def create_mute(conn: Connection, wanted: NewMute, audit: AuditContext) -> Mapping[str, object]:
    """Mutes a rule, a type or a target for a while, by the database's clock.

    Raises:
        Invalid: `notification.type`.
        NotFound: `target.not_found`, `notification.rule_not_found`.
        Conflict: `notification.too_many_mutes`.
    """
    workspace_id, about = wanted.workspace_id, wanted.scope
    _check_types([about.type] if about.type is not None else [])
    await _require_target(conn, workspace_id, about.target_id)
    rules = {str(row["name"]) for row in await list_rules(conn, workspace_id)}
    if about.rule is not None and about.rule not in rules:
        raise NotFound("no such rule", code="notification.rule_not_found")
    await locks.lock(conn, f"notifications/{workspace_id}")
    if len(await conn.fetch(_MUTES, [workspace_id])) >= MAX_MUTES:
        raise Conflict(f"there are {MAX_MUTES} mutes already", code="notification.too_many_mutes")
    which = (about.rule, about.type, about.target_id)
    (row,) = await conn.fetch(_MUTE, workspace_id, *which, wanted.duration, audit.clean_reason, audit.name)
    await _say(conn, workspace_id, row, audit, AuditAction.NOTIFICATION_MUTE)
    return dict(row)


async def delete_mute(
    conn: Connection, workspace_id: UUID, mute_id: UUID, audit: AuditContext
) -> Mapping[str, object]:
    """Ends a mute before its time.

    Raises:
        NotFound: `notification.mute_not_found`.
    """
    row = await conn.fetchrow(_UNMUTE, workspace_id, mute_id)
    if row is None:
        raise NotFound("no such mute", code="notification.mute_not_found")
    await _say(conn, workspace_id, row, audit, AuditAction.NOTIFICATION_UNMUTE)
    return dict(row)


def _rule(row: Record) -> RoutingRule:
    return RoutingRule(
        row["name"],
        tuple(row["event_types"]),
        Severity(row["min_severity"]),
        row["target_id"],
        row["group_id"],
        tuple(row["recipients"]),
        row["enabled"],
    )


def _shown(row: Record) -> dict[str, object]:
    return {name: value for name, value in row.items() if name != "workspace_id"}


def _check_types(types: Sequence[str]) -> None:
    unknown = [each for each in types if not is_known_pattern(each)]
    if unknown:
        detail = f"no event that may notify is called {unknown[0]!r}, or begins so"
        raise Invalid(detail, code="notification.type", fields={"types": detail})


async def _require_target(conn: Connection, workspace_id: UUID, target_id: UUID | None) -> None:
    if target_id is not None and not await conn.fetchval(_IS_TARGET, workspace_id, target_id):
        raise NotFound("no such target", code="target.not_found")


async def _say(
    conn: Connection, workspace_id: UUID, row: Record, audit: AuditContext, action: AuditAction
) -> None:
    """Says who did it. Each time is an act of its own."""
    at = row.get("updated_at") or row["created_at"]
    value = row.get("name") or row.get("rule") or row.get("event_type") or str(row["target_id"])
    subject = names.notification_rule_subject(row["id"])
    deed = AuditEntry(action, workspace_id, subject, ordinal=at.isoformat(), value=value)
    await record_audit(conn, audit, deed)
