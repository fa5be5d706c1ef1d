# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Secrets of a workspace: written and replaced by people, read by nobody but the worker that runs the job.

A row holds what the keyring made of the value. The API's role cannot read that column: only the system role
can, and it does so in the transaction of a claim.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

from runlane.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.crypto import EncryptedValue, Keyring
from runlane.core.errors import Conflict, NotFound
from runlane.db import locks
from runlane.db.connection import Connection, Record

MAX_SECRETS: Final = 200
"""Of a workspace."""

REENCRYPT_BATCH_SIZE: Final = 500
"""Secrets of a rotation that are in memory."""


@dataclass(frozen=True, slots=True)
class NewSecret:
    """A value under a name."""

    workspace_id: UUID
    name: str
    value: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class DecryptedSecrets:
    """Values of secrets by name, and the names that are not there."""

    values: Mapping[str, str] = field(repr=False)
    missing: Collection[str]


_SHOWN: Final = "id, name, key_id, created_at, rotated_at"

_COUNT: Final = "SELECT count(*) FROM secrets WHERE workspace_id = $1 AND name <> $2"

_SET: Final = f"""
INSERT INTO secrets (workspace_id, name, key_id, nonce, ciphertext) VALUES ($1, $2, $3, $4, $5)
ON CONFLICT (workspace_id, name) DO UPDATE
SET key_id = $3, nonce = $4, ciphertext = $5, rotated_at = clock_timestamp()
RETURNING {_SHOWN}
"""

_REMOVE: Final = f"DELETE FROM secrets WHERE workspace_id = $1 AND name = $2 RETURNING {_SHOWN}"
_LIST: Final = f"SELECT {_SHOWN} FROM secrets WHERE workspace_id = $1 ORDER BY name"

_SEALED: Final = """
SELECT name, key_id, nonce, ciphertext FROM secrets WHERE workspace_id = $1 AND name = ANY($2::text[])
"""

_OLD: Final = """
SELECT id, workspace_id, name, key_id, nonce, ciphertext FROM secrets
WHERE key_id <> $1 AND id > $2 ORDER BY id LIMIT $3 FOR UPDATE
"""

_RESEAL: Final = """
UPDATE secrets SET key_id = u.key_id, nonce = u.nonce, ciphertext = u.ciphertext
FROM unnest($1::uuid[], $2::text[], $3::bytea[], $4::bytea[]) AS u (id, key_id, nonce, ciphertext)
WHERE secrets.id = u.id
"""


async def set_secret(
    conn: Connection, wanted: NewSecret, keyring: Keyring, audit: AuditContext
) -> Mapping[str, object]:
    """Stores a value under a name, in place of the one that was there; answers everything but the value.

    Raises:
        Conflict: `secret.too_many`.
        Unavailable: `secret.no_key`.
    """
    await locks.lock(conn, f"secrets/{wanted.workspace_id}")
    if await conn.fetchval(_COUNT, wanted.workspace_id, wanted.name) >= MAX_SECRETS:
        raise Conflict(f"a workspace has at most {MAX_SECRETS} secrets", code="secret.too_many")
    sealed = keyring.encrypt(wanted.value, _place(wanted.workspace_id, wanted.name))
    (row,) = await conn.fetch(
        _SET, wanted.workspace_id, wanted.name, sealed.key_id, sealed.nonce, sealed.ciphertext
    )
    await _say(conn, wanted.workspace_id, row, audit, AuditAction.SECRET)
    return dict(row)


async def delete_secret(
    conn: Connection, workspace_id: UUID, name: str, audit: AuditContext
) -> Mapping[str, object]:
    """Removes a secret: jobs that refer to it fail when they are claimed.

    Raises:
        NotFound: `secret.not_found`.
    """
    row = await conn.fetchrow(_REMOVE, workspace_id, name)
    if row is None:
        raise NotFound("no such secret", code="secret.not_found")
    await _say(conn, workspace_id, row, audit, AuditAction.SECRET_REMOVE)
    return dict(row)


async def list_secrets(conn: Connection, workspace_id: UUID) -> list[dict[str, object]]:
    """Names of a workspace's secrets, and when each was set; never a value."""
    return [dict(row) for row in await conn.fetch(_LIST, workspace_id)]


async def decrypt_secrets(
    conn: Connection, keyring: Keyring, workspace_id: UUID, wanted: Collection[str]
) -> DecryptedSecrets:
    """Values of secrets, for the answer to a claim and nothing else. As the system role.

    Raises:
        Unavailable: `secret.no_key`.
        Defect: `secret.broken`.
    """
    rows = await conn.fetch(_SEALED, workspace_id, sorted(wanted))
    values = {row["name"]: keyring.decrypt(_sealed(row), _place(workspace_id, row["name"])) for row in rows}
    return DecryptedSecrets(values, sorted(frozenset(wanted) - values.keys()))


async def reencrypt_secrets(conn: Connection, keyring: Keyring) -> int:
    """Encrypts every secret that has an older key with the newest one, in all workspaces; answers how many.

    Harmless when repeated: what has the newest key is passed over. As the system role.

    Raises:
        Unavailable: `secret.no_key`, also if a key is missing that one was encrypted with.
        Defect: `secret.broken`.
    """
    total, after = 0, UUID(int=0)
    while rows := await conn.fetch(_OLD, keyring.newest_key_id, after, REENCRYPT_BATCH_SIZE):
        await _seal_anew(conn, keyring, rows)
        total, after = total + len(rows), rows[-1]["id"]
    return total


async def _seal_anew(conn: Connection, keyring: Keyring, rows: Sequence[Record]) -> None:
    places = [_place(row["workspace_id"], row["name"]) for row in rows]
    renewed = [
        keyring.encrypt(keyring.decrypt(_sealed(row), place), place)
        for row, place in zip(rows, places, strict=True)
    ]
    await conn.execute(
        _RESEAL,
        [row["id"] for row in rows],
        [sealed.key_id for sealed in renewed],
        [sealed.nonce for sealed in renewed],
        [sealed.ciphertext for sealed in renewed],
    )


def _place(workspace_id: UUID, name: str) -> str:
    return f"{workspace_id}/{name}"


def _sealed(row: Record) -> EncryptedValue:
    return EncryptedValue(row["key_id"], row["nonce"], row["ciphertext"])


async def _say(
    conn: Connection, workspace_id: UUID, row: Record, audit: AuditContext, action: AuditAction
) -> None:
    value = f"named {row['name']}"  # it says what the secret is for; what it holds is nowhere but in its row
    await record_audit(
        conn,
        audit,
        AuditEntry(action, workspace_id, names.secret_subject(row["id"]), ordinal=None, value=value),
    )
