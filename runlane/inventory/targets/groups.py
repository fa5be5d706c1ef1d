# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Target groups: named sets of scan targets, for use in runs, schedules and blackout windows.

A target is in a group if it was added explicitly. A group can also list tags, and then includes every target
that has all of those tags.

An unknown group id raises `group.not_found`, except in functions that return a page of results.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import and_, delete, func, or_, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.core.errors import Conflict, Invalid, NotFound
from runlane.core.names import validate_resource_name
from runlane.core.offload import run_in_thread
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import Quota, check_version, require_found
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.query import Condition
from runlane.db.tables import target_group_members, target_groups, targets
from runlane.inventory.targets.networks import get_address_space
from runlane.inventory.targets.selection import GROUP_TARGETS, find_missing_targets
from runlane.inventory.targets.service import TargetRow, select_targets
from runlane.scanning.tools.targets import check_tags, parse_target

QUOTA: Final = Quota("group", target_groups, 200)

ORDERS: Final[Orders] = {
    "created_at": (target_groups.c.id,),
    "name": (target_groups.c.name, target_groups.c.id),
}
MEMBER_ORDERS: Final[Orders] = {"value": (targets.c.value, targets.c.id), "created_at": (targets.c.id,)}


@dataclass(frozen=True, slots=True)
class MemberSelection:
    """The targets to add to or remove from a group.

    A target is selected if its id is in `targets`, its domain or address is in `values`, or it has one of
    `tags`.
    """

    targets: Sequence[UUID] = ()
    values: Sequence[str] = ()
    tags: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class GroupUpdate:
    """Changes to a target group. A field that is None is left unchanged.

    The update is rejected unless `version` is the group's current version.
    """

    version: int
    name: str | None = None
    tags: Sequence[str] | None = None


@dataclass(frozen=True, slots=True)
class GroupRow:
    id: UUID
    workspace_id: UUID
    name: str
    tags: list[str]
    version: int
    created_by: str | None
    created_at: datetime


@dataclass(frozen=True, slots=True)
class GroupWithCounts(GroupRow):
    """A target group with its size.

    `members` counts the targets that were added explicitly. `targets` counts all targets in the group,
    including those that match its tags. After a request to add or remove members, `changed` is the number
    added or removed.
    """

    members: int
    targets: int
    changed: int


_REFERENCES: Final = """
SELECT 'schedule ' || name AS name FROM schedules
WHERE workspace_id = $1 AND deleted_at IS NULL AND run -> 'groups' ? $2::uuid::text
UNION ALL
SELECT 'blackout window ' || id FROM blackout_windows WHERE workspace_id = $1 AND group_id = $2
UNION ALL
SELECT 'notification rule ' || name FROM notification_rules WHERE workspace_id = $1 AND group_id = $2
UNION ALL
SELECT 'project ' || p.name FROM projects p JOIN project_scopes s ON s.project_id = p.id
WHERE p.workspace_id = $1 AND p.deleted_at IS NULL AND s.kind = 'group' AND s.value = $2::uuid::text
LIMIT 5
"""

_SELECTED_TARGETS: Final = """
SELECT t.id FROM targets t
WHERE t.workspace_id = $1 AND t.deleted_at IS NULL
  AND (t.id = ANY($3::uuid[]) OR t.value = ANY($4::text[]) OR t.tags && $5::text[])
"""

_UNKNOWN_VALUES: Final = """
SELECT u.value FROM unnest($2::text[]) u (value)
WHERE NOT EXISTS (SELECT FROM targets t
                  WHERE t.workspace_id = $1 AND t.value = u.value AND t.deleted_at IS NULL)
"""

_ADD_MEMBERS: Final = f"""
INSERT INTO target_group_members (workspace_id, group_id, target_id)
SELECT $1, $2, id FROM ({_SELECTED_TARGETS}) named
ON CONFLICT DO NOTHING
"""

_REMOVE_MEMBERS: Final = f"""
DELETE FROM target_group_members
WHERE workspace_id = $1 AND group_id = $2 AND target_id IN ({_SELECTED_TARGETS})
"""

_COUNTS: Final = f"""
SELECT (SELECT count(*)::int FROM target_group_members WHERE workspace_id = $1 AND group_id = $2) AS members,
       (SELECT count(*)::int FROM ({GROUP_TARGETS}) inside) AS targets
"""


async def create_group(
    conn: Connection, workspace_id: UUID, name: str, tags: Sequence[str], created_by: str | None = None
) -> GroupWithCounts:
    """Create a target group. Use `add_members` afterwards to add individual targets.

    Raises:
        Invalid: `name.ambiguous` if the name looks like an ID; `targets.tags` if the tags are invalid.
        Conflict: `group.duplicate`, `group.too_many`.
    """
    validate_resource_name(name)
    tags = sorted(set(check_tags(tags)))
    await QUOTA.reserve(conn, workspace_id)
    await QUOTA.reserve_name(conn, workspace_id, name)
    statement = insert(target_groups).values(
        workspace_id=workspace_id, name=name, tags=tags, created_by=created_by
    )
    return await _add_counts(conn, await query.fetch_one(conn, statement.returning(target_groups), GroupRow))


async def update_group(
    conn: Connection, workspace_id: UUID, group_id: UUID, changes: GroupUpdate
) -> GroupWithCounts:
    """Rename a target group or replace its tags. Schedules and rules that use the group keep working.

    Raises:
        Stale: The group has changed since `changes.version`.
        Invalid: `name.ambiguous` if the name looks like an ID; `targets.tags` if the tags are invalid.
        Conflict: `group.duplicate`.
    """
    group = await _fetch_group(conn, workspace_id, group_id, lock=True)
    check_version("group", current=group.version, expected=changes.version)
    name = changes.name or group.name
    validate_resource_name(name)
    tags = group.tags if changes.tags is None else sorted(set(check_tags(changes.tags)))
    await QUOTA.reserve_name(conn, workspace_id, name, target_groups.c.id != group_id)
    return await _add_counts(conn, await _save_next_version(conn, group, name=name, tags=tags))


async def delete_group(conn: Connection, workspace_id: UUID, group_id: UUID) -> GroupWithCounts:
    """Delete a group. Its targets and runs are kept.

    Raises:
        Conflict: `group.in_use`. Deleting it would silently change the scope of a schedule, blackout window,
            notification rule or project.
    """
    group = await _fetch_group(conn, workspace_id, group_id, lock=True)
    if references := await query.fetch_values(conn, _REFERENCES, workspace_id, group_id):
        detail = f"Group '{group.name}' is used by {', '.join(references)}. Remove these references first."
        raise Conflict(detail, code="group.in_use")
    deleted = await _add_counts(conn, group)
    await query.execute(conn, delete(target_groups).where(_is_group(workspace_id, group_id)))
    return deleted


async def add_members(
    conn: Connection, workspace_id: UUID, group_id: UUID, members: MemberSelection
) -> GroupWithCounts:
    """Add any number of targets to a group as explicit members, in one statement. Idempotent.

    Raises:
        NotFound: `target.not_found`; no member is added.
        Invalid: `group.no_member`, the selection is empty.
    """
    group = await _fetch_group(conn, workspace_id, group_id, lock=True)
    members = await _normalize_members(conn, workspace_id, members)
    missing = [str(target) for target in await find_missing_targets(conn, workspace_id, members.targets)]
    missing += await query.fetch_values(conn, _UNKNOWN_VALUES, workspace_id, members.values)
    if missing:
        detail = f"Targets not found ({len(missing)}): {', '.join(sorted(missing)[:5])}. Create them first."
        raise NotFound(detail, code="target.not_found", fields={"targets": detail})
    return await _change_members(conn, group, _ADD_MEMBERS, members)


async def remove_members(
    conn: Connection, workspace_id: UUID, group_id: UUID, members: MemberSelection
) -> GroupWithCounts:
    """Remove explicitly added targets from a group, ignoring any that are not in it.

    Targets that match the group's tags stay in it.

    Raises:
        Invalid: `group.no_member`, the selection is empty.
    """
    group = await _fetch_group(conn, workspace_id, group_id, lock=True)
    members = await _normalize_members(conn, workspace_id, members)
    return await _change_members(conn, group, _REMOVE_MEMBERS, members)


async def get_group(conn: Connection, workspace_id: UUID, group_id: UUID) -> GroupWithCounts:
    return await _add_counts(conn, await _fetch_group(conn, workspace_id, group_id))


async def list_groups(conn: Connection, workspace_id: UUID, page: PageRequest) -> Page[GroupRow]:
    statement = select(target_groups).where(target_groups.c.workspace_id == workspace_id)
    return await fetch_page(conn, statement, ORDERS, page, GroupRow)


async def list_group_targets(
    conn: Connection, workspace_id: UUID, group_id: UUID, page: PageRequest
) -> Page[TargetRow]:
    """List a group's explicit members together with the targets that match its tags."""
    tags = select(target_groups.c.tags).where(_is_group(workspace_id, group_id)).scalar_subquery()
    members = select(target_group_members.c.target_id).where(
        target_group_members.c.workspace_id == workspace_id, target_group_members.c.group_id == group_id
    )
    has_tags = (func.cardinality(tags) > 0) & targets.c.tags.contains(tags)
    statement = select_targets(workspace_id).where(or_(targets.c.id.in_(members), has_tags))
    return await fetch_page(conn, statement, MEMBER_ORDERS, page, TargetRow)


def _is_group(workspace_id: UUID, group_id: UUID) -> Condition:
    return and_(target_groups.c.workspace_id == workspace_id, target_groups.c.id == group_id)


async def _fetch_group(
    conn: Connection, workspace_id: UUID, group_id: UUID, *, lock: bool = False
) -> GroupRow:
    statement = select(target_groups).where(_is_group(workspace_id, group_id))
    group = await query.fetch_optional(conn, statement.with_for_update() if lock else statement, GroupRow)
    return require_found(group, "group", group_id, "List groups with `runlane target group list`.")


async def _save_next_version(conn: Connection, group: GroupRow, **values: object) -> GroupRow:
    statement = update(target_groups).where(_is_group(group.workspace_id, group.id)).returning(target_groups)
    return await query.fetch_one(conn, statement.values(version=group.version + 1, **values), GroupRow)


async def _normalize_members(
    conn: Connection, workspace_id: UUID, members: MemberSelection
) -> MemberSelection:
    """Return a copy of `members` with its domains and addresses normalized. Invalid values are kept as is."""
    if not (members.targets or members.values or members.tags):
        detail = "No members were selected. Set `targets`, `values` or `tags`."
        raise Invalid(detail, code="group.no_member", fields={"targets": detail})
    space = await get_address_space(conn, workspace_id, None)

    def normalize(value: str) -> str:
        try:
            return parse_target(value, space.cidrs).value
        except Invalid:
            return value

    # Parsing thousands of values would block the event loop.
    return replace(
        members,
        values=await run_in_thread(workspace_id, lambda: [normalize(value) for value in members.values]),
    )


async def _change_members(
    conn: Connection, group: GroupRow, statement: str, members: MemberSelection
) -> GroupWithCounts:
    changed = await query.execute(
        conn, statement, group.workspace_id, group.id, members.targets, members.values, members.tags
    )
    if changed:
        group = await _save_next_version(conn, group)
    return await _add_counts(conn, group, changed)


async def _add_counts(conn: Connection, group: GroupRow, changed: int = 0) -> GroupWithCounts:
    (counts,) = await conn.fetch(_COUNTS, group.workspace_id, group.id)
    return GroupWithCounts(**asdict(group), **counts, changed=changed)
