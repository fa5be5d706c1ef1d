"""API keys of the form `rl_<prefix>_<secret>`. Only the prefix and an HMAC of the key are stored.

A key has 256 random bits, so a fast keyed hash is enough. The HMAC's secret (the pepper) is kept outside the
database, so a stolen dump cannot be used to forge keys.
"""

import hashlib
import hmac
import re
import secrets
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Final, Literal
from uuid import UUID

from sqlalchemy import and_, bindparam, func, or_, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import EVENT_CATALOG, Actor, Leaf, envelope
from runlane.bridge.events.payloads.administration import ApiKeyCreated, ApiKeyRevoked, ApiKeyRotated
from runlane.bridge.events.payloads.base import Payload
from runlane.core import names
from runlane.core.errors import Conflict, Forbidden, Invalid, Unauthenticated
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.tables import (
    api_keys,
    internal_networks,
    members,
    permission_groups,
    sessions,
    workers,
    workspaces,
)
from runlane.workspaces.issuers import MAX_ISSUERS, MEMBER_QUOTA, end_sign_ins, revoke_workers, select_names
from runlane.workspaces.key_holders import select_holders

_PREFIX_LENGTH: Final = 12
_ALPHABET: Final = "abcdefghijkmnpqrstuvwxyz23456789"
_KEY_FORMAT: Final = re.compile(rf"rl_([{_ALPHABET}]{{{_PREFIX_LENGTH}}})_([A-Za-z0-9_-]{{43}})\Z")
MIN_PEPPER_LENGTH: Final = 32
_INVALID_KEY: Final = "The API key is invalid, expired or revoked."
_USED_INVITATION: Final = (
    "The invitation has already been used. If `runlane worker list` shows a worker that you do not know, "
    "revoke it."
)


class Permission(StrEnum):
    """A permission within a workspace. The `PLATFORM_*` permissions apply to the whole installation."""

    TARGETS_READ = "targets:read"
    TARGETS_WRITE = "targets:write"
    RUNS_READ = "runs:read"
    RUNS_WRITE = "runs:write"
    RUNS_INTRUSIVE = "runs:intrusive"
    RUNS_APPROVE = "runs:approve"
    POLICIES_WRITE = "policies:write"
    JOBS_READ = "jobs:read"
    JOBS_WRITE = "jobs:write"
    EVENTS_READ = "events:read"
    EVENTS_WRITE = "events:write"
    INVENTORY_READ = "inventory:read"
    INVENTORY_WRITE = "inventory:write"
    ADVISORIES_READ = "advisories:read"
    ADVISORIES_WRITE = "advisories:write"
    NOTIFICATIONS_READ = "notifications:read"
    NOTIFICATIONS_WRITE = "notifications:write"
    WORKERS_READ = "workers:read"
    SECRETS_WRITE = "secrets:write"
    WORKERS_WRITE = "workers:write"
    INTEGRATIONS_READ = "integrations:read"
    INTEGRATIONS_WRITE = "integrations:write"
    WORK_ITEMS_READ = "work_items:read"
    WORK_ITEMS_WRITE = "work_items:write"
    WORKSPACE_ADMIN = "workspace:admin"
    WORKER_JOIN = "worker:join"
    PLATFORM_ADMIN = "platform:admin"
    PLATFORM_METRICS = "platform:metrics"


ALL_PERMISSIONS: Final = "*"
"""A wildcard for every permission except `worker:join` and the platform permissions."""

RECIPIENT_PERMISSIONS: Final = (ALL_PERMISSIONS, Permission.NOTIFICATIONS_READ)
"""Keys with any of these permissions receive notifications."""

MAX_RECIPIENTS: Final = 5_000
"""The limit on distinct key names that receive a workspace's notifications. Each gets a row per event."""

_EXPLICIT_PERMISSIONS: Final = frozenset(
    {Permission.WORKER_JOIN, Permission.PLATFORM_ADMIN, Permission.PLATFORM_METRICS}
)

PROJECT_PERMISSIONS: Final = frozenset(
    {
        Permission.INVENTORY_READ,
        Permission.INVENTORY_WRITE,
        Permission.RUNS_WRITE,
        Permission.RUNS_INTRUSIVE,
        Permission.NOTIFICATIONS_READ,
    }
)
"""The permissions of their group that a member keeps when they are limited to projects."""

IS_ACTIVE_KEY: Final = and_(
    api_keys.c.revoked_at.is_(None),
    or_(api_keys.c.expires_at.is_(None), api_keys.c.expires_at > query.clock_timestamp()),
)

_ACTIVE_KEYS: Final = (
    select(api_keys.c.id)
    .outerjoin(workspaces, workspaces.c.id == api_keys.c.workspace_id)
    .where(IS_ACTIVE_KEY, workspaces.c.deleted_at.is_(None))
)
_ACTIVE_KEY_BY_ID: Final = _ACTIVE_KEYS.where(api_keys.c.id == bindparam("key_id"))


@dataclass(frozen=True, slots=True)
class NewKey:
    """An API key to create. `workspace_id` is None for a key that applies to the whole platform.

    A key with a `network_id` can only be used to register scan workers, which then scan only that internal
    network.
    """

    name: str
    workspace_id: UUID | None
    permissions: Collection[str]
    expires_at: datetime | None = None
    network_id: UUID | None = None
    issuers: Sequence[UUID] = ()
    """The result of `lock_issuer`, or empty if the operator creates the key."""
    is_single_use: bool = False
    """Whether the key expires when a scan worker enrolls with it."""


@dataclass(frozen=True, slots=True)
class CreatedKey:
    """A new key. Its `plaintext` is never stored and cannot be retrieved later."""

    key_id: UUID
    plaintext: str


@dataclass(frozen=True, slots=True)
class ApiKeyRow:
    """An API key's metadata, with the names of its workspace and of its internal network, if any."""

    id: UUID
    workspace: str
    name: str
    permissions: list[str]
    created_at: datetime
    expires_at: datetime | None
    last_used_at: datetime | None
    network: str | None
    issued_by: list[str]
    counts_as: list[str]
    """The members whom `prevent_self_approval` takes it for."""


@dataclass(frozen=True, slots=True)
class Principal:
    """The authenticated caller of a request, with its permissions. It is an API key or a workspace member."""

    id: UUID
    workspace_id: UUID | None
    name: str
    permissions: frozenset[str]
    network_id: UUID | None = None
    """The network that workers enrolled with this key are bound to."""
    actor_type: Literal["api_key", "member"] = "api_key"
    issuers: tuple[UUID, ...] = ()
    """The members and keys that issued this key or session; see `runlane.workspaces.issuers`."""
    session_id: UUID | None = None
    project_ids: tuple[UUID, ...] | None = None
    """The projects that a member is limited to, or None for the whole workspace."""

    @property
    def is_limited(self) -> bool:
        return self.project_ids is not None

    @property
    def actor(self) -> Actor:
        return Actor(str(self.id), self.actor_type, issuers=" ".join(map(str, self.issuers)))

    @property
    def inbox(self) -> str:
        """The recipient name under which the caller's notifications are stored.

        For an API key this is the key's name, so its notifications are kept when the key is rotated.
        """
        return names.member_subject(self.id) if self.actor_type == "member" else self.name

    def has(self, permission: Permission) -> bool:
        if self.is_limited and permission not in PROJECT_PERMISSIONS:
            return False
        if permission is Permission.PLATFORM_METRICS and Permission.PLATFORM_ADMIN in self.permissions:
            return True
        return permission in self.permissions or (
            ALL_PERMISSIONS in self.permissions and permission not in _EXPLICIT_PERMISSIONS
        )

    def require(self, permission: Permission) -> None:
        """Raise the error `key.permission` or `member.permission` unless the caller has this permission."""
        if self.has(permission):
            return
        if self.actor_type == "member":
            detail = f"You need the permission '{permission}'. Ask an administrator to grant it."
            raise Forbidden(detail, code="member.permission")
        raise Forbidden(
            f"This request needs an API key with the permission '{permission}'.", code="key.permission"
        )

    @property
    def grantable_permissions(self) -> list[str]:
        """The permissions that the caller may give to an API key or a member.

        Callers may grant only permissions that they hold, with one exception: to grant `worker:join`, the
        caller must hold `workers:write`.
        """
        held = [
            s for s in Permission if self.has(Permission.WORKERS_WRITE if s is Permission.WORKER_JOIN else s)
        ]
        return [] if self.is_limited else [*self.permissions & {ALL_PERMISSIONS}, *held]

    def require_grantable(self, permissions: Collection[str]) -> None:
        """Raise `permission.not_grantable` unless the caller may grant all of these."""
        if missing := sorted(set(permissions).difference(self.grantable_permissions)):
            detail = (
                f"You cannot manage API keys, members or groups with the permission {missing[0][:64]!r}, "
                "because you do not have that permission yourself."
            )
            raise Forbidden(detail, code="permission.not_grantable", fields={"permissions": detail})


def check_permissions(permissions: Collection[str], resource: str) -> list[str]:
    """Validate a list of permissions, and return it sorted and without duplicates.

    An unknown permission raises `Invalid` with the code `<resource>.unknown_permission`.
    """
    if unknown := sorted(set(permissions) - {*Permission, ALL_PERMISSIONS}):
        detail = f"Unknown permission {unknown[0]!r}. Use '*' or any of: {', '.join(Permission)}."
        raise Invalid(detail, code=f"{resource}.unknown_permission", fields={"permissions": unknown[0]})
    return sorted(set(permissions))


def hash_secret(secret: str, pepper: bytes) -> bytes:
    """Return the 32-byte HMAC-SHA256 that is stored in place of a key or token."""
    return hmac.digest(pepper, secret.encode(errors="replace"), hashlib.sha256)


def check_pepper(pepper: str) -> bytes:
    """Validate the pepper, and return it as bytes.

    Raises `Invalid` with the code `settings.key_pepper` if the secret is too short.
    """
    if len(pepper) < MIN_PEPPER_LENGTH:
        detail = f"RUNLANE_KEY_PEPPER must have at least {MIN_PEPPER_LENGTH} characters."
        raise Invalid(detail, code="settings.key_pepper")
    return pepper.encode()


async def create_key(conn: Connection, key: NewKey, pepper: bytes, actor: Actor | None = None) -> CreatedKey:
    """Create an API key in the caller's transaction. Not idempotent.

    Raises:
        Invalid: `key.name` if the name is reserved; `key.unknown_permission`; `key.network` if a key for an
            internal network has no workspace or has permissions other than `worker:join`.
        NotFound: `network.not_found`.
        Conflict: `key.too_many_recipients` if the workspace has too many notification recipients. Each key
            name that may read notifications counts as one recipient.
    """
    permissions = check_permissions(key.permissions, "key")
    if key.name.startswith(reserved := names.member_subject("")):  # It would share a member's inbox.
        detail = f"Key names must not start with {reserved!r}. Choose another name."
        raise Invalid(detail, code="key.name", fields={"name": detail})
    if key.network_id is not None:
        if key.workspace_id is None or permissions != [Permission.WORKER_JOIN]:
            detail = (
                "An API key for an internal network must belong to a workspace and have only the permission "
                f"{Permission.WORKER_JOIN}."
            )
            raise Invalid(detail, code="key.network", fields={"network": detail})
        # The lock keeps the network from being deleted before the key is committed.
        network = select(internal_networks.c.id).filter_by(workspace_id=key.workspace_id, id=key.network_id)
        found = await query.fetch_value(conn, network.with_for_update(read=True, key_share=True))
        require_found(found, "network", key.network_id)
    prefix = "".join(secrets.choice(_ALPHABET) for _ in range(_PREFIX_LENGTH))
    plaintext = f"rl_{prefix}_{secrets.token_urlsafe(32)}"
    values = asdict(key) | {
        "permissions": permissions,
        "prefix": prefix,
        "digest": hash_secret(plaintext, pepper),
    }
    if key.issuers:
        issuer = select(members.c.subject).filter_by(workspace_id=key.workspace_id, id=key.issuers[0])
        values["holder"] = issuer.scalar_subquery()
    key_id = await query.fetch_value(conn, insert(api_keys).values(values).returning(api_keys.c.id))
    if key.workspace_id is not None and not set(permissions).isdisjoint(RECIPIENT_PERMISSIONS):
        await _check_recipient_limit(conn, key.workspace_id)
    payload = ApiKeyCreated(key_id=key_id, name=key.name, permissions=tuple(permissions))
    await _emit(conn, EVENT_CATALOG.api_key.created, payload, key.workspace_id, key_id, actor)
    return CreatedKey(key_id, plaintext)


async def authenticate(conn: Connection, presented: str, pepper: bytes) -> Principal:
    """Authenticate a key, and update its `last_used_at` at most once a minute.

    The use of an expired key is recorded too, so that a health check can tell its workspace.

    Raises:
        Unauthenticated: `key.invalid`. It reveals the reason only for an invitation that was used.
    """
    match = _KEY_FORMAT.match(presented)
    row = match and await conn.fetchrow(
        """
        SELECT k.id, k.workspace_id, k.network_id, k.name, k.permissions, k.digest, k.issuers,
               k.expires_at <= clock_timestamp() AS is_expired,
               k.is_single_use AND k.expires_at = k.created_at AS is_used_up,
               k.last_used_at IS NULL OR k.last_used_at < clock_timestamp() - interval '1 minute' AS is_stale
        FROM api_keys k LEFT JOIN workspaces w ON w.id = k.workspace_id
        WHERE k.prefix = $1 AND k.revoked_at IS NULL AND w.deleted_at IS NULL
        """,
        match[1],
    )
    # Compare even if no row was found, so that timing does not reveal which prefixes exist.
    stored: bytes = row["digest"] if row else bytes(32)
    if not hmac.compare_digest(hash_secret(presented, pepper), stored) or not row:
        raise Unauthenticated(_INVALID_KEY, code="key.invalid")
    if row["is_stale"]:
        # Authentication has no share of the connection pool yet, so it must never wait for a lock.
        unlocked = (
            select(api_keys.c.id).filter_by(id=row["id"]).with_for_update(key_share=True, skip_locked=True)
        )
        record_use = (
            update(api_keys).where(api_keys.c.id.in_(unlocked)).values(last_used_at=query.clock_timestamp())
        )
        await query.execute(conn, record_use)
    if row["is_expired"]:
        raise Unauthenticated(_USED_INVITATION if row["is_used_up"] else _INVALID_KEY, code="key.invalid")
    return Principal(
        row["id"],
        row["workspace_id"],
        row["name"],
        frozenset(row["permissions"]),
        row["network_id"],
        issuers=tuple(row["issuers"]),
    )


async def is_key_active(conn: Connection, key_id: UUID) -> bool:
    """Return whether a key is unrevoked and unexpired, and its workspace still exists."""
    return await query.fetch_value(conn, _ACTIVE_KEY_BY_ID, key_id=key_id) is not None


async def lock_caller(conn: Connection, caller: Principal) -> None:
    """Keep the caller's permissions from being withdrawn until the transaction ends.

    Raises:
        Unauthenticated: `key.invalid`, if they have changed since the request was authenticated.
    """
    await MEMBER_QUOTA.lock(conn, caller.workspace_id)
    if caller.session_id is None:
        is_current = await is_key_active(conn, caller.id)
    else:
        is_current = await query.exists(
            conn,
            sessions.join(members).join(permission_groups),
            sessions.c.workspace_id == caller.workspace_id,
            sessions.c.id == caller.session_id,
            permission_groups.c.permissions.contains(sorted(caller.permissions)),
            members.c.project_ids.is_not(None) if caller.is_limited else members.c.project_ids.is_(None),
        )
    if not is_current:
        detail = "Your access was withdrawn during this request. Sign in again or use another API key."
        raise Unauthenticated(detail, code="key.invalid")


async def expire_if_single_use(conn: Connection, caller: Principal) -> None:
    """Use up an invitation's key. Call `lock_caller` first, which then rejects a concurrent second use."""
    statement = update(api_keys).filter_by(workspace_id=caller.workspace_id, id=caller.id, is_single_use=True)
    await query.execute(conn, statement.values(expires_at=api_keys.c.created_at))


async def lock_issuer(conn: Connection, caller: Principal) -> list[UUID]:
    """Call `lock_caller`, and return the issuers of a credential that the caller creates, nearest first.

    Raises:
        Conflict: `issuer.too_many`.
    """
    await lock_caller(conn, caller)
    issuers = list(dict.fromkeys((caller.id, *caller.issuers)))
    if len(issuers) > MAX_ISSUERS:
        detail = (
            f"Your access was passed on through {MAX_ISSUERS} members and API keys, which is the limit. "
            "Use a link from `runlane sign-in` or a key from `runlane admin key create`."
        )
        raise Conflict(detail, code="issuer.too_many")
    return issuers


async def rotate_key(
    conn: Connection, key_id: UUID, overlap_s: float, pepper: bytes, caller: Principal | None = None
) -> CreatedKey:
    """Replace an API key with a new one that has the same permissions and lifetime.

    The new key is issued by `caller` (None for the operator), and takes over the old key's scan workers.
    The old key expires after `overlap_s` seconds. Not idempotent. Runs in the caller's transaction and raises
    `key.not_found` unless the key is active.
    """
    workspace_id = await _lock_workspace_of(conn, key_id)
    issuers, actor = (await lock_issuer(conn, caller), caller.actor) if caller else ([], None)
    now = query.clock_timestamp()
    lifetime = query.old(api_keys.c.expires_at) - api_keys.c.created_at
    statement = (
        update(api_keys)
        .where(api_keys.c.id == key_id, IS_ACTIVE_KEY)
        .values(expires_at=func.least(api_keys.c.expires_at, now + timedelta(seconds=overlap_s)))
        .returning(*query.columns(api_keys, NewKey), lifetime.label("lifetime"), now.label("now"))
    )
    row = await conn.fetchrow(*query.to_sql(statement))
    row = require_found(row, "key", key_id, "List active keys with `runlane admin key list`.")
    expires_at = None if row["lifetime"] is None else row["now"] + row["lifetime"]
    successor = await create_key(
        conn, replace(query.to_row(row, NewKey), expires_at=expires_at, issuers=issuers), pepper, actor
    )
    enrolled = update(workers).filter_by(workspace_id=workspace_id, key_id=key_id)
    await query.execute(conn, enrolled.values(key_id=successor.key_id))
    payload = ApiKeyRotated(
        key_id=key_id,
        name=row["name"],
        replaced_by=successor.key_id,
        expires_at=row["expires_at"].isoformat(),
    )
    leaf = EVENT_CATALOG.workspace.api_key.rotated
    await _emit(conn, leaf, payload, row["workspace_id"], key_id, actor, ordinal=str(successor.key_id))
    return successor


async def list_keys(conn: Connection, workspace_id: UUID | None = None) -> list[ApiKeyRow]:
    """List active API keys, oldest first. Without `workspace_id`, list all, including platform-wide ones."""
    workspace = func.coalesce(workspaces.c.name, "(platform)")
    issued_by = select_names(api_keys.c.workspace_id, api_keys.c.issuers)
    columns = query.columns(
        api_keys,
        ApiKeyRow,
        issued_by=issued_by,
        counts_as=select_holders(api_keys.c.workspace_id, api_keys.c.name),
        workspace=workspace,
        network=internal_networks.c.name,
    )
    statement = (
        _ACTIVE_KEYS.outerjoin(internal_networks, internal_networks.c.id == api_keys.c.network_id)
        .with_only_columns(*columns)
        .order_by(api_keys.c.created_at, api_keys.c.id)
    )
    if workspace_id is not None:
        statement = statement.where(api_keys.c.workspace_id == workspace_id)
    return await query.fetch_all(conn, statement, ApiKeyRow)


LOCKOUT_REMEDY: Final = "If that locks an administrator out, run `runlane sign-in NAME` on the server."
"""Revoking a key ends the passwords that stem from it, and is never refused for that."""


async def revoke_key(conn: Connection, key_id: UUID, actor: Actor | None = None) -> bool:
    """Revoke a key and everything that it issued. Return False if it is unknown or already revoked."""
    workspace_id = await _lock_workspace_of(conn, key_id)
    return bool(await revoke_keys(conn, workspace_id, api_keys.c.id == key_id, AuditContext(actor)))


async def revoke_keys(
    conn: Connection, workspace_id: UUID | None, condition: query.Condition, audit: AuditContext
) -> int:
    """Revoke the keys that meet `condition`, and the keys, sign-ins and scan workers that they issued.

    Expired keys are included, because their workers still run. Returns the number of revoked keys. The caller
    must hold the lock of `MEMBER_QUOTA`.
    """
    unrevoked = and_(api_keys.c.workspace_id == workspace_id, api_keys.c.revoked_at.is_(None))
    matched = await query.fetch_values(conn, select(api_keys.c.id).where(unrevoked, condition))
    revoke = update(api_keys).where(unrevoked, or_(condition, api_keys.c.issuers.overlap(matched)))
    revoke = revoke.values(revoked_at=query.clock_timestamp()).returning(api_keys.c.id, api_keys.c.name)
    rows = await query.fetch_records(conn, revoke)
    for key_id, name in rows:
        payload = ApiKeyRevoked(key_id=key_id, name=name)
        await _emit(conn, EVENT_CATALOG.api_key.revoked, payload, workspace_id, key_id, audit.actor)
    await end_sign_ins(conn, workspace_id, matched)
    await revoke_workers(
        conn, workspace_id, query.any_of(workers.c.key_id, [row["id"] for row in rows]), audit
    )
    return len(rows)


async def _lock_workspace_of(conn: Connection, key_id: UUID) -> UUID | None:
    owner: UUID | None = await query.fetch_value(conn, select(api_keys.c.workspace_id).filter_by(id=key_id))
    await MEMBER_QUOTA.lock(conn, owner)
    return owner


async def _check_recipient_limit(conn: Connection, workspace_id: UUID) -> None:
    recipients = select(api_keys.c.name).where(
        api_keys.c.workspace_id == workspace_id,
        api_keys.c.permissions.overlap(RECIPIENT_PERMISSIONS),
        IS_ACTIVE_KEY,
    )
    if await query.count(conn, recipients.distinct().limit(MAX_RECIPIENTS + 1).subquery()) > MAX_RECIPIENTS:
        detail = (
            f"{MAX_RECIPIENTS} API key names already receive notifications, which is the limit. "
            "Reuse a name or revoke a key."
        )
        raise Conflict(detail, code="key.too_many_recipients")


async def _emit[PayloadT: Payload](
    conn: Connection,
    leaf: Leaf[PayloadT],
    payload: PayloadT,
    workspace_id: UUID | None,
    key_id: UUID,
    actor: Actor | None,
    *,
    ordinal: int | str = 0,
) -> None:
    """Emit an event about an API key. Do nothing for a platform key, as events require a workspace."""
    if workspace_id is not None:
        subject = names.api_key_subject(key_id)
        event = envelope(
            leaf, payload, workspace_id=workspace_id, subject=subject, ordinal=ordinal, actor=actor
        )
        await outbox.insert(conn, [event])
