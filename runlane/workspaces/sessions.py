"""Console sessions and one-time sign-in links. As with API keys, only an HMAC of each token is stored."""

import secrets
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

from sqlalchemy import (
    Interval,
    Table,
    and_,
    bindparam,
    delete,
    exists,
    false,
    func,
    insert,
    select,
    true,
    update,
)

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Unauthenticated
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.pagination import Page, PageRequest, fetch_page
from runlane.db.tables import (
    api_keys,
    members,
    passwords,
    permission_groups,
    second_factors,
    sessions,
    sign_in_links,
    workspaces,
)
from runlane.workspaces.api_keys import Principal, hash_secret, lock_issuer
from runlane.workspaces.issuers import MEMBER_QUOTA, select_names
from runlane.workspaces.members import (
    HAS_SECOND_FACTOR,
    MemberRow,
    close_all_sessions,
    get_member,
    record_sign_in,
)

SESSION_LIFETIME: Final = timedelta(hours=12)
LINK_LIFETIME: Final = timedelta(hours=1)
RECENT: Final = timedelta(minutes=10)
"""How long a sign-in, or a code that confirmed an action, counts for sensitive actions."""


@dataclass(frozen=True, slots=True)
class Session:
    """A signed-in member, with the current permissions of their permission group."""

    id: UUID
    workspace_id: UUID
    workspace: str
    member_id: UUID
    subject: str
    group: str | None
    permissions: frozenset[str]
    project_ids: list[UUID] | None
    issuers: list[UUID]
    has_password: bool
    has_second_factor: bool
    requires_second_factor: bool
    """The workspace's policy."""
    is_recent: bool = field(compare=False)
    has_recent_code: bool = field(compare=False)

    @property
    def must_add_second_factor(self) -> bool:
        """Whether the policy withholds the member's permissions until they have added a second factor."""
        return self.requires_second_factor and not self.has_second_factor

    @property
    def member(self) -> MemberRow:
        return MemberRow(self.member_id, self.workspace_id, self.subject)

    @property
    def principal(self) -> Principal:
        return Principal(
            self.member_id,
            self.workspace_id,
            self.subject,
            frozenset() if self.must_add_second_factor else self.permissions,
            actor_type="member",
            issuers=tuple(self.issuers),
            session_id=self.id,
            project_ids=None if self.project_ids is None else tuple(self.project_ids),
        )


@read_model
class OpenSession:
    """A member's open session in the web console."""

    id: UUID
    member_id: UUID
    member: str
    issued_by: list[str] = described("The link's creator, followed by those who issued their access.")
    created_at: datetime
    active_at: datetime = described("The last request, accurate to a minute.")
    expires_at: datetime


@dataclass(frozen=True, slots=True)
class LinkMember(MemberRow):
    """The member whom a sign-in link is for, with the name of their workspace and the link's issuers."""

    workspace: str
    has_second_factor: bool
    issuers: list[UUID]


@dataclass(frozen=True, slots=True)
class SignIn:
    """Permission to sign in as a member, which passes from a link or password to its session.

    If `max_permissions` is set, both work only while all the member's permissions are in that list.
    """

    workspace_id: UUID
    member_id: UUID
    max_permissions: list[str] | None = None
    issuers: Sequence[UUID] = ()

    @property
    def principal(self) -> Principal:
        return Principal(
            self.member_id, self.workspace_id, "", frozenset(), None, "member", tuple(self.issuers)
        )


_INVALID_LINK: Final = "This sign-in link is invalid, expired or already used. Request a new one."
_NOW: Final = query.clock_timestamp()


def _is_unexpired(table: Table) -> query.Condition:
    """A link and its session also expire with the API key that created the link. A password does not."""
    key_expired = exists().where(api_keys.c.id == table.c.issuers[1], api_keys.c.expires_at <= _NOW)
    used_password = sessions.c.used_password if table is sessions else false()
    return and_(table.c.expires_at > _NOW, used_password | ~key_expired)


_OPEN: Final = (
    select(sessions.c.id)
    .join_from(sessions, members)
    .join(workspaces, workspaces.c.id == sessions.c.workspace_id)
    .outerjoin(permission_groups, permission_groups.c.id == members.c.permission_group_id)
    .where(members.c.removed_at.is_(None), workspaces.c.deleted_at.is_(None), _is_unexpired(sessions))
    .where(func.coalesce(permission_groups.c.permissions.contained_by(sessions.c.max_permissions), true()))
)
_FIND: Final = _OPEN.with_only_columns(
    *query.columns(
        sessions,
        Session,
        workspace=workspaces.c.name,
        subject=members.c.subject,
        group=permission_groups.c.name,
        project_ids=members.c.project_ids,
        permissions=func.coalesce(permission_groups.c.permissions, query.inline("{}")),
        has_password=exists(passwords.c.id).where(
            passwords.c.workspace_id == members.c.workspace_id, passwords.c.member_id == members.c.id
        ),
        has_second_factor=HAS_SECOND_FACTOR,
        requires_second_factor=workspaces.c.requires_second_factor,
        is_recent=sessions.c.created_at > _NOW - RECENT,
        has_recent_code=func.coalesce(sessions.c.code_verified_at > _NOW - RECENT, false()),
    ),
    (sessions.c.active_at < _NOW - timedelta(minutes=1)).label("is_stale"),
).where(
    sessions.c.digest == bindparam("digest"), sessions.c.active_at > _NOW - bindparam("idle", type_=Interval)
)
_ROWS: Final = _OPEN.with_only_columns(
    *query.columns(
        sessions,
        OpenSession,
        member=members.c.subject,
        issued_by=select_names(sessions.c.workspace_id, sessions.c.issuers),
    )
)


async def create_link(
    conn: Connection,
    member: MemberRow,
    base_url: str,
    pepper: bytes,
    lifetime: timedelta = LINK_LIFETIME,
    issuer: Principal | None = None,
) -> str:
    """Return a one-time URL under `base_url` that signs the member in. It expires after `lifetime`.

    The link and its session end with `issuer`. They also stop working if the member gains a permission that
    `issuer` could not grant.
    """
    limits = (issuer.grantable_permissions, await lock_issuer(conn, issuer)) if issuer else (None, [])
    sign_in = SignIn(member.workspace_id, member.id, *limits)
    token = await _issue_token(conn, sign_in_links, sign_in, lifetime, pepper)
    return f"{base_url}{names.CONSOLE_PATH}/sign-in?token={token}"


async def find_link_member(conn: Connection, token: str, pepper: bytes) -> LinkMember:
    """Return a sign-in link's member without waiting for any lock, or raise `sign_in.invalid`."""
    columns = query.columns(
        members,
        LinkMember,
        workspace=workspaces.c.name,
        has_second_factor=HAS_SECOND_FACTOR,
        issuers=sign_in_links.c.issuers,
    )
    statement = select(*columns).join_from(sign_in_links, members)
    statement = statement.join(workspaces, workspaces.c.id == members.c.workspace_id)
    matches = and_(sign_in_links.c.digest == hash_secret(token, pepper), _is_unexpired(sign_in_links))
    if member := await query.fetch_optional(conn, statement.where(matches), LinkMember):
        return member
    raise Unauthenticated(_INVALID_LINK, code="sign_in.invalid")


async def redeem_link(conn: Connection, workspace_id: UUID, token: str, pepper: bytes) -> SignIn:
    """Use up a one-time sign-in link, or raise `sign_in.invalid`.

    Open the session in the same transaction, so that removing the link's issuer finds one or the other.
    This needs the `runlane_system` database role.
    """
    matches = and_(sign_in_links.c.digest == hash_secret(token, pepper), _is_unexpired(sign_in_links))
    await MEMBER_QUOTA.lock(conn, workspace_id)
    statement = delete(sign_in_links).filter_by(workspace_id=workspace_id).where(matches)
    if found := await query.fetch_optional(
        conn, statement.returning(*query.columns(sign_in_links, SignIn)), SignIn
    ):
        return found
    raise Unauthenticated(_INVALID_LINK, code="sign_in.invalid")


async def open_session(
    conn: Connection,
    sign_in: SignIn,
    factor_id: UUID | None,
    pepper: bytes,
    *,
    used_password: bool = False,
) -> str:
    """Start a session for an authenticated member, audit the sign-in and return the session's token.

    Every way of signing in ends here. `factor_id` is the result of `second_factors.verify`.

    Raises:
        Unauthenticated: `sign_in.invalid`, if the member may not sign in or has another second factor.
    """
    member = sign_in.principal
    await record_sign_in(conn, member, sign_in.max_permissions)
    current = select(second_factors.c.id).filter_by(workspace_id=sign_in.workspace_id, member_id=member.id)
    if await query.fetch_value(conn, current) != factor_id:
        raise Unauthenticated("Your second factor has just changed. Sign in again.", code="sign_in.invalid")
    await record_member_action(conn, member, AuditAction.MEMBER_SIGN_IN)
    return await _issue_token(conn, sessions, sign_in, SESSION_LIFETIME, pepper, used_password=used_password)


async def renew_session(conn: Connection, session: Session, pepper: bytes, *, used_code: bool) -> str:
    """Replace a session's token and return the new one. The session expires no later than before."""
    token = secrets.token_urlsafe(32)
    statement = update(sessions).filter_by(workspace_id=session.workspace_id, id=session.id)
    if used_code:
        statement = statement.values(code_verified_at=_NOW)
    await query.execute(conn, statement.values(digest=hash_secret(token, pepper)))
    return token


async def find_session(
    conn: Connection, token: str, pepper: bytes, *, idle_timeout: timedelta, is_activity: bool
) -> Session | None:
    """Return the web console session that a token belongs to, or None if there is no such active session.

    Set `is_activity` if the request counts as user activity; the idle timeout then restarts, at most once a
    minute. This needs the `runlane_system` database role.
    """
    row = await conn.fetchrow(*query.to_sql(_FIND, digest=hash_secret(token, pepper), idle=idle_timeout))
    if row is None:
        return None
    if is_activity and row["is_stale"]:
        unlocked = (
            select(sessions.c.id).filter_by(id=row["id"]).with_for_update(key_share=True, skip_locked=True)
        )
        touch = update(sessions).where(sessions.c.id.in_(unlocked)).values(active_at=query.clock_timestamp())
        await query.execute(conn, touch)
    return query.to_row(row, Session)


async def list_sessions(
    conn: Connection,
    workspace_id: UUID,
    idle_timeout: timedelta,
    page: PageRequest,
    member_id: UUID | None = None,
) -> Page[OpenSession]:
    """List the open sessions of a workspace, or of one of its members, newest first."""
    statement = _ROWS.where(
        sessions.c.workspace_id == workspace_id, sessions.c.active_at > _NOW - idle_timeout
    )
    if member_id is not None:
        statement = statement.where(sessions.c.member_id == member_id)
    return await fetch_page(conn, statement, {"created_at": (sessions.c.id,)}, page, OpenSession)


async def get_session(conn: Connection, workspace_id: UUID, session_id: UUID) -> OpenSession:
    """Return a session, or raise `session.not_found`."""
    statement = _ROWS.where(sessions.c.workspace_id == workspace_id, sessions.c.id == session_id)
    row = await query.fetch_optional(conn, statement, OpenSession)
    return require_found(row, "session", session_id, "See `runlane api GET sessions`.")


async def end_session(
    conn: Connection,
    workspace_id: UUID,
    session_id: UUID,
    caller: Principal,
    audit: AuditContext,
    *,
    everywhere: bool = False,
) -> OpenSession:
    """End a member's session and return it. `everywhere` also ends their other sessions and links.

    Raises `session.not_found` or `permission.not_grantable`.
    """
    row = await get_session(conn, workspace_id, session_id)
    if row.member_id != caller.id:
        caller.require_grantable((await get_member(conn, workspace_id, row.member_id)).permissions)
    await MEMBER_QUOTA.lock(conn, workspace_id)
    if await query.execute(conn, delete(sessions).filter_by(workspace_id=workspace_id, id=session_id)):
        if everywhere:
            await close_all_sessions(conn, workspace_id, row.member_id)
        subject = names.member_subject(row.member_id)
        entry = AuditEntry(AuditAction.SESSION_END, workspace_id, subject, str(session_id), value=row.member)
        await record_audit(conn, audit, entry)
    return row


async def close_session(conn: Connection, session: Session) -> None:
    await query.execute(conn, delete(sessions).filter_by(workspace_id=session.workspace_id, id=session.id))


async def record_member_action(
    conn: Connection, member: Principal, action: AuditAction, value: str | None = None
) -> None:
    """Write an audit log entry for something that a member did to their own account, such as signing in."""
    entry = AuditEntry(action, member.workspace_id, names.member_subject(member.id), None, value=value)
    await record_audit(conn, AuditContext(member.actor), entry)


async def _issue_token(
    conn: Connection, table: Table, sign_in: SignIn, lifetime: timedelta, pepper: bytes, **columns: object
) -> str:
    """Create a session or sign-in token for a member, store its hash in `table`, and return the token.

    The member's expired tokens are deleted at the same time, so the table needs no periodic cleanup.
    """
    own = delete(table).filter_by(workspace_id=sign_in.workspace_id, member_id=sign_in.member_id)
    await query.execute(conn, own.where(table.c.expires_at < _NOW))
    token = secrets.token_urlsafe(32)
    values = asdict(sign_in) | {"digest": hash_secret(token, pepper), "expires_at": _NOW + lifetime}
    await query.execute(conn, insert(table).values(values | columns))
    return token
