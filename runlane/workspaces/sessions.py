"""Console sessions and one-time sign-in links. As with API keys, only an HMAC of each token is stored."""

import secrets
from dataclasses import dataclass
from datetime import timedelta
from typing import Final
from uuid import UUID

from sqlalchemy import Table, delete, insert, select, update

from runlane.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Unauthenticated
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import members, sessions, sign_in_links
from runlane.events import Actor
from runlane.workspaces.api_keys import Principal, hash_secret
from runlane.workspaces.members import MemberRow, record_sign_in

LINK_LIFETIME: Final = timedelta(hours=1)


@dataclass(frozen=True, slots=True)
class Session:
    """A signed-in member, with the current scopes of their permission group."""

    id: UUID
    workspace_id: UUID
    workspace: str
    member_id: UUID
    subject: str
    group: str | None
    scopes: frozenset[str]

    @property
    def member(self) -> MemberRow:
        return MemberRow(self.member_id, self.workspace_id, self.subject)

    @property
    def principal(self) -> Principal:
        return Principal(self.member_id, self.workspace_id, self.subject, self.scopes, actor_type="member")


@dataclass(frozen=True, slots=True)
class RedeemedLink(MemberRow):
    """The member who has just used a one-time sign-in link.

    If `max_scopes` is set, the member's session works only while all their permissions are in that list.
    """

    max_scopes: list[str] | None


_FIND: Final = """
SELECT s.id, s.workspace_id, w.name AS workspace, s.member_id, m.subject, g.name AS "group",
       coalesce(g.scopes, '{}') AS scopes, s.active_at < clock_timestamp() - interval '1 minute' AS is_stale
FROM sessions s
JOIN members m ON m.id = s.member_id AND m.removed_at IS NULL
JOIN workspaces w ON w.id = s.workspace_id AND w.deleted_at IS NULL
LEFT JOIN permission_groups g ON g.id = m.permission_group_id
WHERE s.digest = $1 AND s.expires_at > clock_timestamp() AND s.active_at > clock_timestamp() - $2::interval
  AND coalesce(g.scopes <@ s.max_scopes, true)
"""


async def create_link(
    conn: Connection,
    member: MemberRow,
    base_url: str,
    pepper: bytes,
    lifetime: timedelta = LINK_LIFETIME,
    max_scopes: list[str] | None = None,
) -> str:
    """Return a one-time URL under `base_url` that signs the member in. It expires after `lifetime`.

    `max_scopes` keeps the link's creator from gaining permissions by signing in as the member. The link, and
    any session started from it, works only while all the member's permissions are in that list.
    """
    token = await _issue_token(conn, sign_in_links, member, lifetime, pepper, max_scopes)
    return f"{base_url}{names.CONSOLE_PATH}/sign-in?token={token}"


async def redeem_link(conn: Connection, token: str, pepper: bytes) -> RedeemedLink:
    """Use up a one-time sign-in link and return its member, or raise `sign_in.invalid`.

    This needs the `runlane_system` database role.
    """
    statement = delete(sign_in_links).where(
        sign_in_links.c.digest == hash_secret(token, pepper),
        sign_in_links.c.expires_at > query.clock_timestamp(),
        members.c.id == sign_in_links.c.member_id,
        members.c.removed_at.is_(None),
    )
    member = await query.fetch_optional(
        conn,
        statement.returning(*query.columns(members, RedeemedLink, max_scopes=sign_in_links.c.max_scopes)),
        RedeemedLink,
    )
    if member is None:
        detail = "This sign-in link is invalid, expired or already used. Request a new one."
        raise Unauthenticated(detail, code="sign_in.invalid")
    return member


async def open_session(
    conn: Connection,
    member: MemberRow,
    lifetime: timedelta,
    pepper: bytes,
    max_scopes: list[str] | None = None,
) -> str:
    """Start a session for an authenticated member, audit the sign-in and return the session's token."""
    await record_sign_in(conn, member, max_scopes)
    await record_member_action(conn, member, AuditAction.MEMBER_SIGN_IN)
    return await _issue_token(conn, sessions, member, lifetime, pepper, max_scopes)


async def find_session(
    conn: Connection, token: str, pepper: bytes, *, idle_timeout: timedelta, is_activity: bool
) -> Session | None:
    """Return the web console session that a token belongs to, or None if there is no such active session.

    Set `is_activity` if the request counts as user activity; the idle timeout then restarts, at most once a
    minute. This needs the `runlane_system` database role.
    """
    row = await conn.fetchrow(_FIND, hash_secret(token, pepper), idle_timeout)
    if row is None:
        return None
    if is_activity and row["is_stale"]:
        unlocked = (
            select(sessions.c.id).filter_by(id=row["id"]).with_for_update(key_share=True, skip_locked=True)
        )
        touch = update(sessions).where(sessions.c.id.in_(unlocked)).values(active_at=query.clock_timestamp())
        await query.execute(conn, touch)
    return query.to_row(row, Session)


async def close_session(conn: Connection, session: Session) -> None:
    await query.execute(conn, delete(sessions).filter_by(workspace_id=session.workspace_id, id=session.id))


async def record_member_action(
    conn: Connection, member: MemberRow, action: AuditAction, value: str | None = None
) -> None:
    """Write an audit log entry for something that a member did to their own account, such as signing in."""
    entry = AuditEntry(action, member.workspace_id, names.member_subject(member.id), None, value=value)
    await record_audit(conn, AuditContext(Actor(str(member.id), "member"), member.subject), entry)


async def _issue_token(
    conn: Connection,
    table: Table,
    member: MemberRow,
    lifetime: timedelta,
    pepper: bytes,
    max_scopes: list[str] | None,
) -> str:
    """Create a session or sign-in token for a member, store its hash in `table`, and return the token.

    The member's expired tokens are deleted at the same time, so the table needs no periodic cleanup.
    """
    owner, now = {"workspace_id": member.workspace_id, "member_id": member.id}, query.clock_timestamp()
    await query.execute(conn, delete(table).filter_by(**owner).where(table.c.expires_at < now))
    token = secrets.token_urlsafe(32)
    await query.execute(
        conn,
        insert(table).values(
            **owner, digest=hash_secret(token, pepper), expires_at=now + lifetime, max_scopes=max_scopes
        ),
    )
    return token
