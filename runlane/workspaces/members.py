"""Members of a workspace, and the permission groups that give them their scopes."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from sqlalchemy import select
from sqlalchemy.dialects.postgresql import insert

from runlane.core.errors import Invalid
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.tables import members, permission_groups
from runlane.workspaces.api_keys import ALL_SCOPES, Scope

MAX_SUBJECT_LENGTH: Final = 200
OPERATORS: Final = "operators"

_READ: Final = tuple(scope for scope in Scope if scope.endswith(":read"))
BUILT_IN_GROUPS: Final[Mapping[str, tuple[str, ...]]] = {
    "viewers": _READ,
    "analysts": (
        *_READ,
        Scope.TARGETS_WRITE,
        Scope.RUNS_WRITE,
        Scope.JOBS_WRITE,
        Scope.INVENTORY_WRITE,
        Scope.KNOWLEDGE_WRITE,
    ),
    "admins": (ALL_SCOPES,),
    OPERATORS: (ALL_SCOPES, Scope.PLATFORM_ADMIN),
}
"""Scopes by group name. A workspace gets each of these groups when it is first used."""


@dataclass(frozen=True, slots=True)
class PermissionGroupRow:
    """A named set of scopes."""

    id: UUID
    name: str
    scopes: list[str]


@dataclass(frozen=True, slots=True)
class MemberRow:
    """A person in a workspace. `subject` is a lowercase email address or user name."""

    id: UUID
    workspace_id: UUID
    subject: str


_MEMBER_COLUMNS: Final = query.columns(members, MemberRow)


async def find_group(conn: Connection, workspace_id: UUID, name: str) -> PermissionGroupRow:
    """Return a group, creating a built-in one on first use, or raise `permission_group.not_found`."""
    key = {"workspace_id": workspace_id, "name": name}
    if name in BUILT_IN_GROUPS:
        create = insert(permission_groups).values(**key, scopes=sorted(BUILT_IN_GROUPS[name]))
        await query.execute(conn, create.on_conflict_do_nothing())
    statement = select(*query.columns(permission_groups, PermissionGroupRow)).filter_by(**key)
    row = await query.fetch_optional(conn, statement, PermissionGroupRow)
    return require_found(row, "permission_group", name, f"Built-in groups: {', '.join(BUILT_IN_GROUPS)}.")


async def find_member(conn: Connection, workspace_id: UUID, subject: str) -> MemberRow:
    """Return a current member, or raise `member.not_found` or `member.subject`."""
    statement = select(*_MEMBER_COLUMNS).filter_by(
        workspace_id=workspace_id, subject=_normalize_subject(subject), removed_at=None
    )
    row = await query.fetch_optional(conn, statement, MemberRow)
    return require_found(row, "member", subject, "Add them with `runlane sign-in NAME --group GROUP`.")


async def save_member(conn: Connection, workspace_id: UUID, subject: str, group: str) -> MemberRow:
    """Add a member, or move an existing one to `group`. Open sessions get the new scopes immediately.

    Raises:
        Invalid: `member.subject`.
        NotFound: `permission_group.not_found`.
    """
    values = {"permission_group_id": (await find_group(conn, workspace_id, group)).id, "removed_at": None}
    statement = (
        insert(members)
        .values(workspace_id=workspace_id, subject=_normalize_subject(subject), **values)
        .on_conflict_do_update(index_elements=["workspace_id", "subject"], set_=values)
    )
    return await query.fetch_one(conn, statement.returning(*_MEMBER_COLUMNS), MemberRow)


def _normalize_subject(subject: str) -> str:
    normalized = subject.strip().lower()
    if not 1 <= len(normalized) <= MAX_SUBJECT_LENGTH or not normalized.isprintable():
        detail = f"Invalid member name {subject[:64]!r}. Use 1 to {MAX_SUBJECT_LENGTH} printable characters."
        raise Invalid(detail, code="member.subject", fields={"subject": detail})
    return normalized
