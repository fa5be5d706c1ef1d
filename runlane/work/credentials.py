"""The credentials of applications' workers. Each is a PostgreSQL login role that is limited to workspaces.

Roles belong to the cluster and are not part of a dump, so the table `worker_credentials` also keeps what is
needed to create them again. A change has two parts. The first, in the caller's transaction, writes that table
and takes effect at once. `sync_role` then changes the role, which the credential's sessions could delay.
All functions need the owner role.

Source: `docs/concepts/threat-model.md`, "Applications' workers".
"""

import asyncio
import base64
import hashlib
import hmac
import re
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Final
from urllib.parse import quote, unquote, urlsplit, urlunsplit
from uuid import UUID

import asyncpg
from sqlalchemy import func, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Conflict, Invalid, NotFound, Unavailable
from runlane.db import query
from runlane.db.connection import SESSION_SETTINGS, Connection
from runlane.db.tables import release_workers, work_kinds, worker_credentials, workspaces

MIN_PASSWORD_LENGTH: Final = 24
_NAME: Final = re.compile(r"[a-z][a-z0-9_]{0,39}")
_SCRAM_ITERATIONS: Final = 4096
_LOCK: Final = "LOCK worker_credentials IN SHARE ROW EXCLUSIVE MODE"  # A worker could hold an advisory lock.
_MAX_LOCK_OUT_ATTEMPTS: Final = 30
_POLL_S: Final = 0.1
_END_SESSIONS: Final = (
    "SELECT pg_terminate_backend(pid, 1000) FROM pg_stat_activity WHERE usename = current_user"
)
_LOGINS: Final = """
SELECT pg_has_role('pg_read_all_stats', 'USAGE') AND NOT EXISTS (
    SELECT FROM pg_stat_activity WHERE state = 'starting' AND backend_start <= $1)
  OR clock_timestamp() > $1::timestamptz + current_setting('authentication_timeout')::interval
"""
_SEE_ALL_ROWS: Final = "SET LOCAL runlane.migrating = 'on'"  # Row-level security also applies to the owner.


@dataclass(frozen=True, slots=True)
class Credential:
    role: str
    workspace_ids: list[UUID] | None
    """None for all workspaces, including future ones."""
    verifier: str
    retired_verifiers: list[str]
    created_at: datetime
    rotated_at: datetime | None
    revoked_at: datetime | None
    is_locked: bool
    """Whether it has no access until `sync_role` has ended the sessions of an earlier password."""

    @property
    def name(self) -> str:
        return self.role.removeprefix(names.WORKER_ROLE_PREFIX)

    def has_password(self, password: str) -> bool:
        return not self.revoked_at and _verifies(self.verifier, password)

    def has_retired(self, password: str) -> bool:
        """Return whether a password was rotated away or revoked, and so may be known to an attacker."""
        retired = [*self.retired_verifiers, *([self.verifier] if self.revoked_at else [])]
        return any(_verifies(each, password) for each in retired)


@dataclass(frozen=True, slots=True)
class WorkspaceChoice:
    """The workspaces that an operator has asked for, by name or ID. Empty if there is no preference."""

    named: Sequence[str] = ()
    is_all: bool = False

    def __bool__(self) -> bool:
        return bool(self.named or self.is_all)


def draw_password() -> str:
    return secrets.token_hex(32)


def build_url(server_url: str, name: str, password: str) -> str:
    """Return the URL of a credential, at the server and database of another role's URL."""
    parts = urlsplit(server_url)
    login = f"{names.WORKER_ROLE_PREFIX}{name}:{quote(password, safe='')}"
    return urlunsplit(parts._replace(netloc=f"{login}@{parts.netloc.rpartition('@')[2]}"))


def split_url(url: str) -> tuple[str, str]:
    """Return the name and password of the credential in a URL, or raise `credential.url`."""
    parts = urlsplit(url)
    role = unquote(parts.username or "")
    password = unquote(parts.password or "")
    if not role.startswith(names.WORKER_ROLE_PREFIX):
        detail = (
            f"RUNLANE_DATABASE_WORKER_URL has the role {role!r:.80}. "
            f"Use {names.WORKER_ROLE_PREFIX}NAME, with a name of your choice."
        )
        raise Invalid(detail, code="credential.url")
    # PostgreSQL would normalize any other password before hashing it.
    if len(password) < MIN_PASSWORD_LENGTH or not (password.isascii() and password.isprintable()):
        detail = (
            f"The password in RUNLANE_DATABASE_WORKER_URL needs at least {MIN_PASSWORD_LENGTH} printable "
            "ASCII characters. Generate one with `openssl rand -hex 32`."
        )
        raise Invalid(detail, code="credential.url")
    return role.removeprefix(names.WORKER_ROLE_PREFIX), password


async def list_credentials(conn: Connection) -> list[Credential]:
    return await query.fetch_all(conn, select(worker_credentials).order_by("role"), Credential)


async def find_credential(conn: Connection, name: str) -> Credential | None:
    """Lock the credentials and return one, even if it is revoked.

    Raises:
        Invalid: `credential.name`.
    """
    if not _NAME.fullmatch(name):
        detail = (
            f"The name {name!r:.80} is invalid. Use up to 40 lower-case letters, digits and underscores, "
            "and begin with a letter."
        )
        raise Invalid(detail, code="credential.name")
    await conn.execute(_SEE_ALL_ROWS)
    await conn.execute(_LOCK)
    statement = select(worker_credentials).filter_by(role=names.WORKER_ROLE_PREFIX + name)
    return await query.fetch_optional(conn, statement, Credential)


async def create_credential(
    conn: Connection, name: str, password: str, choice: WorkspaceChoice, audit: AuditContext
) -> Credential:
    """Create a credential, or a new one with the name of a revoked one.

    Raises:
        Conflict: `credential.exists`.
        Invalid: `credential.name`; `credential.workspaces` if there are several and `choice` is empty.
        NotFound: `workspace.not_found`.
    """
    known = await find_credential(conn, name)
    if known and not known.revoked_at:
        detail = (
            f"The credential {name!r} exists. Choose another name, or get a new password with "
            f"`runlane admin credential rotate {name}`."
        )
        raise Conflict(detail, code="credential.exists")
    workspace_ids = await resolve_choice(conn, choice)
    row = worker_credentials.c
    values = {"workspace_ids": workspace_ids, "verifier": _build_verifier(password)}
    again = {
        "retired_verifiers": func.array_append(row.retired_verifiers, row.verifier),
        "created_at": func.clock_timestamp(),
        "rotated_at": None,
        "revoked_at": None,
    }
    statement = insert(worker_credentials).values(role=names.WORKER_ROLE_PREFIX + name, **values)
    upsert = statement.on_conflict_do_update(index_elements=["role"], set_=values | again)
    created = await query.fetch_one(conn, upsert.returning(worker_credentials), Credential)
    await _audit(conn, audit, AuditAction.CREDENTIAL_CREATE, created)
    return created


async def rotate_credential(conn: Connection, name: str, password: str, audit: AuditContext) -> Credential:
    """Replace a credential's password.

    Raises:
        NotFound: `credential.not_found`.
    """
    known = await _get_active(conn, name)
    rotated = await _update(
        conn,
        known,
        verifier=_build_verifier(password),
        retired_verifiers=[*known.retired_verifiers, known.verifier],
        rotated_at=func.clock_timestamp(),
        is_locked=True,
    )
    await _audit(conn, audit, AuditAction.CREDENTIAL_ROTATE, rotated)
    return rotated


async def revoke_credential(conn: Connection, name: str, audit: AuditContext) -> Credential:
    """Take all workspaces from a credential, also in its open sessions.

    The role stays without a login, because users may have granted it their own tables.

    Raises:
        NotFound: `credential.not_found`.
    """
    revoked = await _update(
        conn, await _get_active(conn, name), revoked_at=func.clock_timestamp(), is_locked=True
    )
    await _audit(conn, audit, AuditAction.CREDENTIAL_REVOKE, revoked)
    return revoked


async def apply_credential(
    conn: Connection, name: str, password: str, choice: WorkspaceChoice, audit: AuditContext
) -> Credential:
    """Create or change a credential so that it has this password and these workspaces. Idempotent.

    Without a `choice`, a credential keeps its workspaces.

    Raises:
        Conflict: `credential.retired` if the password was rotated away or revoked.
        Invalid, NotFound: As for `create_credential`.
    """
    known = await find_credential(conn, name)
    if known and known.has_retired(password):
        detail = f"This password of the credential {name!r} was rotated or revoked. Use a new password."
        raise Conflict(detail, code="credential.retired")
    if not known or known.revoked_at:
        return await create_credential(conn, name, password, choice, audit)
    if not known.has_password(password):
        known = await rotate_credential(conn, name, password, audit)
    if choice and (workspace_ids := await resolve_choice(conn, choice)) != known.workspace_ids:
        changed = await _update(conn, known, workspace_ids=workspace_ids)
        await _audit(conn, audit, AuditAction.CREDENTIAL_UPDATE, known, changed)
        return changed
    return known


async def sync_role(owner: Connection, system: Connection, name: str) -> None:
    """Give a credential's role the state in the table, as is also needed after a restore. Idempotent.

    Neither connection may be in a transaction.

    Raises:
        Unavailable: Its sessions keep the role locked. A locked credential then still has no access.
    """
    async with owner.transaction():
        credential = await find_credential(owner, name)
    if credential and credential.is_locked:
        await _lock_out(owner, system, credential.role)
    async with owner.transaction():
        if not (latest := await find_credential(owner, name)):
            return
        if latest.is_locked and latest != credential:  # Whoever has changed it again will go on.
            return
        await owner.execute("SET LOCAL lock_timeout = '10s'")
        await _write_role(owner, await _update(owner, latest, is_locked=False))
        await _update_workers(owner, latest)


async def _lock_out(owner: Connection, system: Connection, role: str) -> None:
    """Leave no session that could set the role's password, as PostgreSQL lets each session of a role do."""
    async with owner.transaction():
        await _ensure_role(owner, role)
    end_sessions = f"SET LOCAL ROLE {role}; {_END_SESSIONS}; SET LOCAL ROLE NONE"  # The owner may not.
    for _ in range(_MAX_LOCK_OUT_ATTEMPTS):
        # A session can hold the role's row locked, or change it at the same moment.
        with suppress(asyncpg.LockNotAvailableError, asyncpg.InternalServerError):
            await owner.execute(f"SET LOCAL lock_timeout = '1s'; {end_sessions}; ALTER ROLE {role} NOLOGIN")
            break
    else:
        detail = f"The sessions of {role} keep it locked. It has no access, but repeat this command."
        raise Unavailable(detail, code="credential.busy")
    # A login that has begun is still checked against the old password, and must end while logins are refused.
    since = await system.fetchval("SELECT clock_timestamp()")
    while not await system.fetchval(_LOGINS, since):  # noqa: ASYNC110  # PostgreSQL sends no event for it.
        await asyncio.sleep(_POLL_S)
    await owner.execute(end_sessions)


async def _update_workers(conn: Connection, credential: Credential) -> None:
    """Let the rows of a credential's online workers follow its workspaces, or end with it."""
    for table in (work_kinds, release_workers):
        is_online = table.c.live_until > func.statement_timestamp()
        statement = update(table).filter_by(role=credential.role).where(is_online)
        if credential.revoked_at:
            await query.execute(conn, statement.values(live_until=func.statement_timestamp()))
        else:
            await query.execute(conn, statement.values(workspace_ids=credential.workspace_ids))


async def _get_active(conn: Connection, name: str) -> Credential:
    credential = await find_credential(conn, name)
    if not credential or credential.revoked_at:
        state = "is revoked" if credential else "does not exist"
        detail = f"The credential {name!r} {state}. See `runlane admin credential list`."
        raise NotFound(detail, code="credential.not_found")
    return credential


async def _update(conn: Connection, credential: Credential, **values: object) -> Credential:
    statement = update(worker_credentials).filter_by(role=credential.role).values(values)
    return await query.fetch_one(conn, statement.returning(worker_credentials), Credential)


async def list_workspaces(conn: Connection) -> dict[UUID, str]:
    """Return the names of the existing workspaces, by ID."""
    await conn.execute(_SEE_ALL_ROWS)
    statement = select(workspaces.c.id, workspaces.c.name).filter_by(deleted_at=None).order_by("id")
    return {row["id"]: row["name"] for row in await query.fetch_records(conn, statement)}


async def resolve_choice(conn: Connection, choice: WorkspaceChoice) -> list[UUID] | None:
    """Return the IDs of the chosen workspaces, or None for all. An empty choice means the only workspace.

    Raises:
        Invalid: `credential.workspaces` if the choice is contradictory, or empty although there are several.
        NotFound: `workspace.not_found`.
    """
    if choice.is_all and choice.named:
        raise Invalid("Pass either --workspace or --all-workspaces, not both.", code="credential.workspaces")
    if choice.is_all:
        return None
    existing = await list_workspaces(conn)
    listed = ", ".join(sorted(existing.values())[:20]) or "none"
    if not choice.named and len(existing) != 1:
        detail = (
            f"Say which workspaces the workers may serve, because there are {len(existing)} ({listed}). "
            "Pass --workspace NAME for each, or --all-workspaces, which includes future ones."
        )
        raise Invalid(detail, code="credential.workspaces")
    chosen = set() if choice.named else set(existing)
    for wanted in choice.named:
        matches = [key for key, name in existing.items() if wanted in (name, str(key))]
        if not matches:
            detail = f"Workspace {wanted!r:.80} not found. Use one of these: {listed}."
            raise NotFound(detail, code="workspace.not_found")
        chosen.add(matches[0])
    return sorted(chosen)


async def _ensure_role(conn: Connection, role: str) -> None:
    """Create a role if it is missing. Its name needs no quotes, because `find_credential` has checked it."""
    if not await conn.fetchval("SELECT to_regrole($1) IS NOT NULL", role):
        await conn.execute(f"CREATE ROLE {role}")
    if not await conn.fetchval("SELECT pg_has_role($1::name, 'SET')", role):
        await conn.execute(f"GRANT {role} TO CURRENT_USER WITH INHERIT FALSE, SET TRUE")


async def _write_role(conn: Connection, credential: Credential) -> None:
    """Create or reset a credential's role. These statements take no parameters."""
    role = credential.role
    await _ensure_role(conn, role)
    verifier = await conn.fetchval("SELECT quote_literal($1::text)", credential.verifier)
    login = "NOLOGIN PASSWORD NULL" if credential.revoked_at else f"LOGIN PASSWORD {verifier}"
    database = await conn.fetchval("SELECT quote_ident(current_database())")
    statements = [
        f"ALTER ROLE {role} {login}",
        f"GRANT runlane_worker TO {role} WITH INHERIT TRUE, SET FALSE",
        # A role can change its own defaults. Those that follow are for a pooler in transaction mode.
        f"ALTER ROLE {role} RESET ALL",
        f"ALTER ROLE {role} IN DATABASE {database} RESET ALL",
        *(f"ALTER ROLE {role} SET {name} = '{value}'" for name, value in SESSION_SETTINGS.items()),
    ]
    await conn.execute(";".join(statements))


async def _audit(conn: Connection, audit: AuditContext, action: AuditAction, *versions: Credential) -> None:
    """Record a change in each workspace that a version of the credential has."""
    for workspace_id in await list_workspaces(conn):
        if any(each.workspace_ids is None or workspace_id in each.workspace_ids for each in versions):
            subject = names.workspace_subject(workspace_id)
            await record_audit(
                conn, audit, AuditEntry(action, workspace_id, subject, None, value=versions[0].name)
            )


def _build_verifier(password: str, salt: bytes | None = None) -> str:
    """Hash a password as PostgreSQL would, so that it appears in no statement or log. Source: RFC 5802."""
    salt = salt or secrets.token_bytes(16)
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, _SCRAM_ITERATIONS)
    stored_key = hashlib.sha256(hmac.digest(salted, b"Client Key", "sha256")).digest()
    server_key = hmac.digest(salted, b"Server Key", "sha256")
    parts = [base64.b64encode(each).decode() for each in (salt, stored_key, server_key)]
    return f"SCRAM-SHA-256${_SCRAM_ITERATIONS}:{parts[0]}${parts[1]}:{parts[2]}"


def _verifies(verifier: str, password: str) -> bool:
    salt = base64.b64decode(verifier.split("$")[1].partition(":")[2])
    return hmac.compare_digest(verifier, _build_verifier(password, salt))
