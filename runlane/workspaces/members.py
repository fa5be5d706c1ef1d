"""Members of a workspace, and the groups that define their permissions.

An invitation is stored as a member who has not signed in yet. Callers may grant or remove only permissions
that they hold themselves; otherwise `permission.not_grantable` is raised. Changes within a workspace take
a lock (`MEMBER_QUOTA`), so they run one at a time.
"""

import re
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import IntEnum
from typing import Final
from uuid import UUID, uuid4

from sqlalchemy import Table, and_, any_, case, delete, exists, func, or_, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import EVENT_CATALOG, Leaf, envelope
from runlane.bridge.events.payloads.administration import MemberPayload, PermissionGroupPayload
from runlane.core import names
from runlane.core.errors import Conflict, Forbidden, Invalid, Unauthenticated
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import Quota, require_found
from runlane.db.tables import (
    api_keys,
    members,
    passwords,
    permission_groups,
    projects,
    second_factors,
    sessions,
    sign_in_links,
    workspaces,
)
from runlane.workspaces.api_keys import (
    ALL_PERMISSIONS,
    Permission,
    Principal,
    check_permissions,
    lock_caller,
    lock_issuer,
    revoke_keys,
)
from runlane.workspaces.issuers import MEMBER_QUOTA, end_sign_ins, select_names

MAX_SUBJECT_LENGTH: Final = 200
OPERATORS: Final = "operators"
INVITATION_LIFETIME: Final = timedelta(days=7)
GROUP_QUOTA: Final = Quota("permission_group", permission_groups, 100)

# Only ASCII, because lowercasing maps some other letters to ASCII ones.
_EMAIL: Final = re.compile(r"[A-Za-z0-9.!#$%&'*+/=?^_`{|}~-]+@[A-Za-z0-9.-]+")

_READ: Final = tuple(permission for permission in Permission if permission.endswith(":read"))
BUILT_IN_GROUPS: Final[Mapping[str, tuple[str, ...]]] = {
    "viewers": _READ,
    "analysts": (
        *_READ,
        Permission.TARGETS_WRITE,
        Permission.RUNS_WRITE,
        Permission.JOBS_WRITE,
        Permission.INVENTORY_WRITE,
        Permission.ADVISORIES_WRITE,
    ),
    "admins": (ALL_PERMISSIONS,),
    OPERATORS: (ALL_PERMISSIONS, Permission.PLATFORM_ADMIN),
}
"""Permissions by group name. A workspace gets each of these groups when it is first used."""


@dataclass(frozen=True, slots=True)
class PermissionGroupRow:
    """A permission group: a named set of permissions that members can be given."""

    id: UUID
    name: str
    permissions: list[str]

    @property
    def is_built_in(self) -> bool:
        return self.name in BUILT_IN_GROUPS


@dataclass(frozen=True, slots=True)
class MemberRow:
    """A person in a workspace. `subject` is a lowercase email address or user name."""

    id: UUID
    workspace_id: UUID
    subject: str


@dataclass(frozen=True, slots=True)
class MemberDetails(MemberRow):
    """A member with their permissions. `status` is `active`, `invited` or `expired`."""

    group: str | None
    permissions: list[str]
    projects: list[str] | None
    """The names of the existing projects that the member is limited to, or None for the whole workspace."""
    project_ids: list[UUID] | None
    status: str
    has_second_factor: bool
    invited_by: list[str]
    invitation_expires_at: datetime | None
    signed_in_at: datetime | None
    created_at: datetime


HAS_SECOND_FACTOR: Final = exists(second_factors.c.id).where(
    second_factors.c.workspace_id == members.c.workspace_id, second_factors.c.member_id == members.c.id
)
_MEMBER_COLUMNS: Final = query.columns(members, MemberRow)
_GROUP_COLUMNS: Final = query.columns(permission_groups, PermissionGroupRow)
_IS_CURRENT: Final = members.c.removed_at.is_(None)
_HAS_JOINED: Final = members.c.invitation_expires_at.is_(None)
_IS_INVITED: Final = members.c.invitation_expires_at > query.clock_timestamp()
_MAY_SIGN_IN: Final = and_(_IS_CURRENT, or_(_HAS_JOINED, _IS_INVITED))
_PROJECT_NAMES: Final = (
    select(projects.c.name)
    .where(projects.c.workspace_id == members.c.workspace_id, projects.c.id == any_(members.c.project_ids))
    .where(projects.c.deleted_at.is_(None))
    .order_by(projects.c.name)
    .scalar_subquery()
)
_DETAILS: Final = (
    select(
        *query.columns(
            members,
            MemberDetails,
            group=permission_groups.c.name,
            permissions=func.coalesce(permission_groups.c.permissions, query.inline("{}")),
            projects=case((members.c.project_ids.is_not(None), func.array(_PROJECT_NAMES))),
            status=case((_HAS_JOINED, "active"), (_IS_INVITED, "invited"), else_="expired"),
            has_second_factor=HAS_SECOND_FACTOR,
            invited_by=select_names(members.c.workspace_id, members.c.issuers),
        )
    )
    .outerjoin_from(members, permission_groups, permission_groups.c.id == members.c.permission_group_id)
    .where(_IS_CURRENT)
)


async def find_group(conn: Connection, workspace_id: UUID, name: str) -> PermissionGroupRow:
    """Return a permission group by name, or raise `permission_group.not_found`.

    A built-in group is created on first use.
    """
    key = {"workspace_id": workspace_id, "name": name}
    if name in BUILT_IN_GROUPS:
        create = insert(permission_groups).values(**key, permissions=sorted(BUILT_IN_GROUPS[name]))
        await query.execute(conn, create.on_conflict_do_nothing())
    statement = select(*_GROUP_COLUMNS).filter_by(**key)
    row = await query.fetch_optional(conn, statement, PermissionGroupRow)
    return require_found(row, "permission_group", name, f"Built-in groups: {', '.join(BUILT_IN_GROUPS)}.")


async def get_group(conn: Connection, workspace_id: UUID, group_id: UUID) -> PermissionGroupRow:
    """Return a permission group, or raise `permission_group.not_found`."""
    statement = select(*_GROUP_COLUMNS).filter_by(workspace_id=workspace_id, id=group_id)
    row = await query.fetch_optional(conn, statement, PermissionGroupRow)
    return require_found(row, "permission_group", group_id)


async def list_groups(conn: Connection, workspace_id: UUID) -> list[PermissionGroupRow]:
    """List a workspace's permission groups: the built-in ones first, then the others by name."""
    built_in = [await find_group(conn, workspace_id, name) for name in BUILT_IN_GROUPS]
    statement = select(*_GROUP_COLUMNS).filter_by(workspace_id=workspace_id).order_by("name")
    rows = await query.fetch_all(conn, statement, PermissionGroupRow)
    return built_in + [row for row in rows if not row.is_built_in]


async def save_group(
    conn: Connection,
    workspace_id: UUID,
    name: str,
    permissions: Collection[str],
    caller: Principal,
    audit: AuditContext,
) -> PermissionGroupRow:
    """Create a permission group, or replace its permissions.

    Raises:
        Invalid: `name.ambiguous` if the name looks like an ID; `permission_group.unknown_permission`.
        Conflict: `permission_group.built_in`; `permission_group.too_many`; `member.last_administrator` if no
            administrator would remain.
    """
    names.validate_resource_name(name)
    _reject_built_in(name)
    key, granted = (
        {"workspace_id": workspace_id, "name": name},
        check_permissions(permissions, "permission_group"),
    )
    async with _change_permissions(conn, workspace_id, caller, audit):
        previous = await query.fetch_value(conn, select(permission_groups.c.permissions).filter_by(**key))
        caller.require_grantable([*granted, *(previous or ())])
        await GROUP_QUOTA.reserve(
            conn, workspace_id, permission_groups.c.name.not_in([name, *BUILT_IN_GROUPS])
        )
        statement = (
            insert(permission_groups)
            .values(**key, permissions=granted)
            .on_conflict_do_update(index_elements=list(key), set_={"permissions": granted})
        )
        group = await query.fetch_one(conn, statement.returning(*_GROUP_COLUMNS), PermissionGroupRow)
    if previous != granted:
        events = EVENT_CATALOG.permission_group
        await _emit_group(
            conn, events.created if previous is None else events.updated, workspace_id, group, audit
        )
    return group


async def delete_group(
    conn: Connection, workspace_id: UUID, group_id: UUID, caller: Principal, audit: AuditContext
) -> PermissionGroupRow:
    """Delete a permission group and return it.

    Raises `permission_group.not_found`, `permission_group.built_in` or `permission_group.in_use`.
    """
    await lock_caller(conn, caller)
    group = await get_group(conn, workspace_id, group_id)
    _reject_built_in(group.name)
    caller.require_grantable(group.permissions)
    if await query.exists(
        conn,
        members,
        members.c.workspace_id == workspace_id,
        members.c.permission_group_id == group_id,
        _IS_CURRENT,
    ):
        detail = f"Group '{group.name}' has members or invitations. Move or remove them first."
        raise Conflict(detail, code="permission_group.in_use")
    await query.execute(conn, delete(permission_groups).filter_by(workspace_id=workspace_id, id=group_id))
    await _emit_group(conn, EVENT_CATALOG.permission_group.deleted, workspace_id, group, audit)
    return group


async def list_members(conn: Connection, workspace_id: UUID) -> list[MemberDetails]:
    """List a workspace's members and invited people, sorted by email address or user name."""
    statement = _DETAILS.where(members.c.workspace_id == workspace_id).order_by(members.c.subject)
    return await query.fetch_all(conn, statement, MemberDetails)


async def list_member_names(conn: Connection, workspace_id: UUID) -> list[str]:
    """List the sorted email addresses or user names of a workspace's members and invited people."""
    statement = select(members.c.subject).where(members.c.workspace_id == workspace_id, _IS_CURRENT)
    return await query.fetch_values(conn, statement.order_by(members.c.subject))


async def get_member(conn: Connection, workspace_id: UUID, member_id: UUID) -> MemberDetails:
    """Return a member or invitation, or raise `member.not_found`."""
    statement = _DETAILS.where(members.c.workspace_id == workspace_id, members.c.id == member_id)
    return require_found(await query.fetch_optional(conn, statement, MemberDetails), "member", member_id)


async def find_member(conn: Connection, workspace_id: UUID, subject: str) -> MemberRow:
    """Return the member whose email address or user name is `subject`.

    Raises `NotFound` (`member.not_found`) if there is none, and `Invalid` (`member.subject`) if `subject` is
    malformed.
    """
    statement = select(*_MEMBER_COLUMNS).filter_by(
        workspace_id=workspace_id, subject=_normalize_subject(subject), removed_at=None
    )
    row = await query.fetch_optional(conn, statement, MemberRow)
    return require_found(row, "member", subject, "Add them with `runlane sign-in NAME --group GROUP`.")


async def save_member(conn: Connection, workspace_id: UUID, subject: str, group: str) -> MemberRow:
    """Put a person in the permission group named `group`, adding them to the workspace if necessary.

    `subject` is the person's email address or user name. This does not check the caller's permissions,
    because it serves the operator's CLI.

    Raises:
        Invalid: `subject` is not a valid member name (`member.subject`).
        NotFound: `permission_group.not_found`.
        Conflict: `member.too_many`.
    """
    subject = _normalize_subject(subject)
    previous = await _reserve_subject(conn, workspace_id, subject)
    async with _change_permissions(conn, workspace_id, None, AuditContext()):
        member = await _upsert(conn, workspace_id, subject, await find_group(conn, workspace_id, group), None)
    if member != previous:
        await _emit(conn, EVENT_CATALOG.member.permissions.updated, member, AuditContext())
    return member


async def invite_member(
    conn: Connection,
    workspace_id: UUID,
    email: str,
    group: str | None,
    caller: Principal,
    audit: AuditContext,
    project_ids: Collection[UUID] | None = None,
) -> MemberDetails:
    """Invite an email address to a workspace. An earlier invitation to that address stops working.

    `project_ids` limits the member, as in `limit_member`. Without it, a renewed invitation keeps its limit.
    Without `group` it keeps its group, and a new one is for a viewer.

    Raises:
        Invalid: The email address is malformed (`member.email`).
        NotFound: `permission_group.not_found`.
        Conflict: `member.duplicate`, `member.too_many`.
    """
    subject, issuers = _normalize_email(email), await lock_issuer(conn, caller)
    previous = await _reserve_subject(conn, workspace_id, subject)
    if previous and previous.status == "active":
        detail = f"'{subject}' is already a member. Change their group or create a sign-in link instead."
        raise Conflict(detail, code="member.duplicate", fields={"email": detail})
    granted = await find_group(conn, workspace_id, group or (previous and previous.group) or "viewers")
    caller.require_grantable([*granted.permissions, *(previous.permissions if previous else ())])
    member = await _upsert(conn, workspace_id, subject, granted, issuers)
    if project_ids is not None or previous is None:
        member = await _set_projects(conn, member, project_ids)
    await close_all_sessions(conn, workspace_id, member.id)
    await _emit(conn, EVENT_CATALOG.member.invited, member, audit)
    return member


async def move_member(
    conn: Connection, workspace_id: UUID, member_id: UUID, group: str, caller: Principal, audit: AuditContext
) -> MemberDetails:
    """Move a member or invitation to another permission group. This affects open sessions immediately.

    Raises:
        NotFound: `member.not_found`, `permission_group.not_found`.
        Conflict: `member.last_administrator` if no administrator would remain.
    """
    async with _change_permissions(conn, workspace_id, caller, audit):
        previous = await get_member(conn, workspace_id, member_id)
        granted = await find_group(conn, workspace_id, group)
        caller.require_grantable([*previous.permissions, *granted.permissions])
        await _update(conn, previous, permission_group_id=granted.id)
    member = await get_member(conn, workspace_id, member_id)
    if member.group != previous.group:
        await _emit(conn, EVENT_CATALOG.member.permissions.updated, member, audit)
    return member


# Locks in the order of the projects lane. The evaluation that this requests reassigns the projects' findings.
_RELEASE_PROJECTS: Final = """
UPDATE projects SET owner_id = NULL, version = version + 1, due_at = least(due_at, clock_timestamp()),
  needs_reevaluation = evaluation_cursor IS NOT NULL
WHERE id = ANY (ARRAY(
  SELECT id FROM projects WHERE workspace_id = $1 AND owner_id = $2 AND id <> ALL ($3::uuid[])
  ORDER BY id FOR NO KEY UPDATE))
"""


async def limit_member(
    conn: Connection,
    workspace_id: UUID,
    member_id: UUID,
    project_ids: Collection[UUID] | None,
    caller: Principal,
    audit: AuditContext,
) -> MemberDetails:
    """Limit a member or invitation to existing projects, or lift the limit with None.

    This affects open sessions immediately. Other projects that the member owned lose their owner.

    Raises:
        NotFound: `member.not_found`.
        Conflict: `member.last_administrator` if no administrator would remain. A limited member is none.
    """
    async with _change_permissions(conn, workspace_id, caller, audit):
        previous = await get_member(conn, workspace_id, member_id)
        caller.require_grantable(previous.permissions)
        member = await _set_projects(conn, previous, project_ids)
    if member != previous:
        await _emit(conn, EVENT_CATALOG.member.permissions.updated, member, audit)
    return member


async def remove_member(
    conn: Connection, workspace_id: UUID, member_id: UUID, caller: Principal, audit: AuditContext
) -> MemberDetails:
    """Remove and sign out a member and end the credentials that they issued, or cancel an invitation.

    The member's row is kept, so that the audit log can still show their name. So is their second factor,
    or removing and inviting them again would be a way around it. Their projects lose their owner.

    Raises:
        NotFound: `member.not_found`.
        Conflict: `member.last_administrator` if no administrator would remain.
    """
    async with _change_permissions(conn, workspace_id, caller, audit):
        member = await get_member(conn, workspace_id, member_id)
        caller.require_grantable(member.permissions)
        await _update(conn, member, removed_at=query.clock_timestamp(), oidc_issuer=None, oidc_subject=None)
    await close_all_sessions(conn, workspace_id, member_id)
    await conn.execute(_RELEASE_PROJECTS, workspace_id, member_id, [])
    await query.execute(conn, delete(passwords).filter_by(workspace_id=workspace_id, member_id=member_id))
    events = EVENT_CATALOG.member
    await _emit(
        conn, events.removed if member.status == "active" else events.invitation.cancelled, member, audit
    )
    return member


async def close_all_sessions(
    conn: Connection, workspace_id: UUID, member_id: UUID, kept_id: UUID | None = None
) -> None:
    """End all of a member's sessions except `kept_id`, and invalidate their unused sign-in links."""
    for table in (sign_in_links, sessions):
        own = delete(table).filter_by(workspace_id=workspace_id, member_id=member_id)
        await query.execute(conn, own.where(table.c.id != kept_id))


async def record_sign_in(
    conn: Connection, member: Principal, max_permissions: Collection[str] | None
) -> None:
    """Record that a member signed in. For an invited person, this also accepts the invitation.

    If `max_permissions` is given, the sign-in is valid only if all the member's permissions are in that list.

    Raises:
        Unauthenticated: `sign_in.invalid`, if the member was removed, the invitation has expired, or the
            member has permissions beyond `max_permissions`.
    """
    await MEMBER_QUOTA.lock(conn, member.workspace_id)
    statement = _DETAILS.where(members.c.workspace_id == member.workspace_id, members.c.id == member.id)
    current = await query.fetch_optional(conn, statement.where(_MAY_SIGN_IN), MemberDetails)
    if current is None or (
        max_permissions is not None and not set(current.permissions).issubset(max_permissions)
    ):
        raise Unauthenticated(
            "This link, invitation or password is no longer valid. Request a new sign-in link.",
            code="sign_in.invalid",
        )
    await _update(conn, current, signed_in_at=query.clock_timestamp(), invitation_expires_at=None)
    if current.status != "active":
        await _emit(conn, EVENT_CATALOG.member.invitation.accepted, current, AuditContext(member.actor))


async def bind_identity(conn: Connection, issuer: str, account: str, email: str) -> dict[str, MemberRow]:
    """Link an SSO account to every workspace membership or invitation whose address is `email`.

    The identity provider must have verified `email`. Returns the linked memberships by workspace name. Needs
    the `runlane_system` database role, because the query spans workspaces.

    A membership is skipped if it is already linked to a different account at the same identity provider
    (`issuer`). Someone who takes over an email address therefore does not get its previous owner's access.

    Raises:
        Invalid: The email address is malformed (`member.email`).
        Forbidden: `sign_in.not_a_member`.
    """
    statement = (
        update(members)
        .where(members.c.subject == _normalize_email(email), _MAY_SIGN_IN)
        .where(or_(members.c.oidc_issuer.is_distinct_from(issuer), members.c.oidc_subject == account))
        .where(workspaces.c.id == members.c.workspace_id, workspaces.c.deleted_at.is_(None))
        .values(oidc_issuer=issuer, oidc_subject=account)
    )
    rows = await query.fetch_records(conn, statement.returning(*_MEMBER_COLUMNS, workspaces.c.name))
    if not rows:
        detail = f"This account ({email}) is not a member. Ask an administrator for a new invitation."
        raise Forbidden(detail, code="sign_in.not_a_member")
    return {row["name"]: query.to_row(row, MemberRow) for row in rows}


@asynccontextmanager
async def _change_permissions(
    conn: Connection, workspace_id: UUID, caller: Principal | None, audit: AuditContext
) -> AsyncIterator[None]:
    """Lock a workspace's members while the `with` block changes them, then end what they may no longer issue.

    Only the operator, whose `caller` is None, may leave it without an administrator who can sign in.
    """
    await (lock_caller(conn, caller) if caller else MEMBER_QUOTA.lock(conn, workspace_id))
    before = await _fetch_grantable_permissions(conn, workspace_id)
    had_access = await _find_access(conn, workspace_id, before)
    yield
    after = await _fetch_grantable_permissions(conn, workspace_id)
    if caller and before and not after:
        detail = (
            "This change would leave the workspace without an administrator. First give another member the "
            f"permission '{Permission.WORKSPACE_ADMIN}'."
        )
        raise Conflict(detail, code="member.last_administrator")
    for member_id, permissions in before.items():
        if lost := sorted(permissions - after.get(member_id, set())):
            await end_sign_ins(conn, workspace_id, [member_id])
            issued = api_keys.c.issuers.contains([member_id])
            await revoke_keys(conn, workspace_id, issued & api_keys.c.permissions.overlap(lost), audit)
    if caller and await _find_access(conn, workspace_id, after) < had_access:
        detail = (
            "After this change, no administrator could sign in, because it also ends the passwords and "
            "sessions that stem from the changed member. Another administrator must first use single "
            "sign-on, or set a password on their Account page or through a link from "
            "`runlane sign-in NAME` on the server."
        )
        raise Conflict(detail, code="member.last_administrator")


class _Access(IntEnum):
    """How members can get into the console."""

    NONE = 0
    SESSION = 1
    LASTING = 2
    """By a password, or by single sign-on."""


async def _find_access(conn: Connection, workspace_id: UUID, member_ids: Collection[UUID]) -> _Access:
    """Return the best access that any of these members has."""

    def has_row(table: Table) -> query.Condition:
        is_valid = func.coalesce(permission_groups.c.permissions.contained_by(table.c.max_permissions), True)
        own = select(table.c.member_id).filter_by(workspace_id=workspace_id, member_id=members.c.id)
        return own.where(is_valid).correlate_except(table).exists()

    is_chosen = (members.c.workspace_id == workspace_id, query.any_of(members.c.id, member_ids))
    for access, condition in (
        (_Access.LASTING, members.c.oidc_subject.is_not(None) | has_row(passwords)),
        (_Access.SESSION, has_row(sessions)),
    ):
        if await query.exists(conn, members.join(permission_groups), *is_chosen, condition):
            return access
    return _Access.NONE


async def _fetch_grantable_permissions(conn: Connection, workspace_id: UUID) -> dict[UUID, set[str]]:
    """Return the permissions that each administrator may grant, by member id. Others cannot grant any."""
    is_admin = permission_groups.c.permissions.overlap([ALL_PERMISSIONS, Permission.WORKSPACE_ADMIN])
    statement = _DETAILS.where(members.c.workspace_id == workspace_id, _HAS_JOINED, is_admin)
    statement = statement.where(members.c.project_ids.is_(None))
    return {
        row.id: set(
            Principal(row.id, workspace_id, row.subject, frozenset(row.permissions)).grantable_permissions
        )
        for row in await query.fetch_all(conn, statement, MemberDetails)
    }


async def _reserve_subject(conn: Connection, workspace_id: UUID, subject: str) -> MemberDetails | None:
    await MEMBER_QUOTA.reserve(conn, workspace_id, _IS_CURRENT, members.c.subject != subject)
    statement = _DETAILS.where(members.c.workspace_id == workspace_id, members.c.subject == subject)
    return await query.fetch_optional(conn, statement, MemberDetails)


async def _upsert(
    conn: Connection,
    workspace_id: UUID,
    subject: str,
    group: PermissionGroupRow,
    invited_by: list[UUID] | None,
) -> MemberDetails:
    values: dict[str, object] = {
        "permission_group_id": group.id,
        "removed_at": None,
        "invitation_expires_at": None,
    }
    if invited_by:
        values |= {
            "issuers": invited_by,
            "invitation_expires_at": query.clock_timestamp() + INVITATION_LIFETIME,
        }
    statement = (
        insert(members)
        .values(workspace_id=workspace_id, subject=subject, **values)
        .on_conflict_do_update(index_elements=["workspace_id", "subject"], set_=values)
    )
    return await get_member(
        conn, workspace_id, await query.fetch_value(conn, statement.returning(members.c.id))
    )


async def _set_projects(
    conn: Connection, member: MemberDetails, project_ids: Collection[UUID] | None
) -> MemberDetails:
    await _update(conn, member, project_ids=None if project_ids is None else sorted(set(project_ids)))
    if project_ids is not None:
        await conn.execute(_RELEASE_PROJECTS, member.workspace_id, member.id, list(project_ids))
    return await get_member(conn, member.workspace_id, member.id)


async def _update(conn: Connection, member: MemberRow, **values: object) -> None:
    await query.execute(
        conn, update(members).filter_by(workspace_id=member.workspace_id, id=member.id).values(values)
    )


async def _emit(
    conn: Connection, leaf: Leaf[MemberPayload], member: MemberDetails, audit: AuditContext
) -> None:
    payload = MemberPayload(
        member_id=member.id,
        name=member.subject,
        group=member.group,
        reason=audit.clean_reason,
        projects=None if member.projects is None else tuple(member.projects),
    )
    subject, ordinal = names.member_subject(member.id), str(uuid4())
    event = envelope(
        leaf, payload, workspace_id=member.workspace_id, subject=subject, ordinal=ordinal, actor=audit.actor
    )
    await outbox.insert(conn, [event])


async def _emit_group(
    conn: Connection,
    leaf: Leaf[PermissionGroupPayload],
    workspace_id: UUID,
    group: PermissionGroupRow,
    audit: AuditContext,
) -> None:
    payload = PermissionGroupPayload(
        group_id=group.id, name=group.name, permissions=tuple(group.permissions), reason=audit.clean_reason
    )
    subject, ordinal = names.permission_group_subject(group.id), str(uuid4())
    event = envelope(
        leaf, payload, workspace_id=workspace_id, subject=subject, ordinal=ordinal, actor=audit.actor
    )
    await outbox.insert(conn, [event])


def _reject_built_in(name: str) -> None:
    if name in BUILT_IN_GROUPS:
        detail = f"The built-in group '{name}' cannot be changed. Create a group with another name."
        raise Conflict(detail, code="permission_group.built_in", fields={"name": detail})


def _normalize_email(email: str) -> str:
    if len(email) > MAX_SUBJECT_LENGTH or not _EMAIL.fullmatch(email):
        detail = f"Invalid email address {email[:64]!r}. Use an ASCII address such as ana@example.com."
        raise Invalid(detail, code="member.email", fields={"email": detail})
    return email.lower()


def _normalize_subject(subject: str) -> str:
    normalized = subject.strip().lower()
    if not 1 <= len(normalized) <= MAX_SUBJECT_LENGTH or not normalized.isprintable():
        detail = f"Invalid member name {subject[:64]!r}. Use 1 to {MAX_SUBJECT_LENGTH} printable characters."
        raise Invalid(detail, code="member.subject", fields={"subject": detail})
    return normalized
