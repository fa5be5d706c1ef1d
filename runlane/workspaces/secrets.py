"""Encrypted workspace secrets, and key rotation for every table that stores secrets.

The API's database role cannot read the ciphertext. Only the `runlane_system` role can, and does so when a
scan worker takes a job that needs the secret.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, field
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import Table, delete, select, tuple_, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.crypto import EncryptedValue, Keyring
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.crud import Quota, require_found
from runlane.db.tables import secret_bindings, secrets
from runlane.workspaces.secret_bindings import select_destinations

QUOTA: Final = Quota("secret", secrets, 200)
REENCRYPT_BATCH_SIZE: Final = 500


@dataclass(frozen=True, slots=True)
class NewSecret:
    workspace_id: UUID
    name: str
    value: str = field(repr=False)


@read_model
class Secret:
    """A secret without its value."""

    id: UUID
    name: str
    key_id: str = described("The ID of the encryption key.")
    created_at: datetime
    rotated_at: datetime | None = described("The time the value was last replaced.")
    destinations: list[str] = described("Where it may be sent, such as `host shop.example.com`.")


@dataclass(frozen=True, slots=True)
class DecryptedSecrets:
    """The result of decrypting secrets: `values` by name, and in `missing` the names that were not found."""

    values: Mapping[str, str] = field(repr=False)
    missing: Collection[str]


_COLUMNS: Final = query.columns(
    secrets, Secret, destinations=select_destinations(secrets.c.workspace_id, secrets.c.name)
)

_ENCRYPTED_VALUES: Final = """
SELECT name, key_id, nonce, ciphertext FROM secrets WHERE workspace_id = $1 AND name = ANY($2::text[])
"""


async def set_secret(conn: Connection, secret: NewSecret, keyring: Keyring, audit: AuditContext) -> Secret:
    """Create a secret or replace its value.

    Raises:
        Conflict: `secret.too_many`.
        Unavailable: No encryption key is configured (`secret.no_key`).
    """
    await QUOTA.reserve(conn, secret.workspace_id, secrets.c.name != secret.name)
    encrypted = asdict(keyring.encrypt(secret.value, _encryption_context(secret.workspace_id, secret.name)))
    # The values are bound twice because `excluded` would need the right to read the ciphertext.
    statement = (
        insert(secrets)
        .values(workspace_id=secret.workspace_id, name=secret.name, **encrypted)
        .on_conflict_do_update(
            index_elements=["workspace_id", "name"], set_={**encrypted, "rotated_at": query.clock_timestamp()}
        )
    )
    row = await query.fetch_one(conn, statement.returning(*_COLUMNS), Secret)
    await record_audit(conn, audit, _audit_entry(AuditAction.SECRET, secret.workspace_id, row))
    return row


async def delete_secret(conn: Connection, workspace_id: UUID, name: str, audit: AuditContext) -> Secret:
    """Delete a secret and its bindings, or raise `secret.not_found`. Queued jobs that need it will fail."""
    statement = delete(secrets).where(secrets.c.workspace_id == workspace_id, secrets.c.name == name)
    deleted = await query.fetch_optional(conn, statement.returning(*_COLUMNS), Secret)
    row = require_found(deleted, "secret", name, "List secrets with `runlane config secret list`.")
    await query.execute(conn, delete(secret_bindings).filter_by(workspace_id=workspace_id, secret=name))
    await record_audit(conn, audit, _audit_entry(AuditAction.SECRET_REMOVE, workspace_id, row))
    return row


async def list_secrets(conn: Connection, workspace_id: UUID) -> list[Secret]:
    statement = select(*_COLUMNS).where(secrets.c.workspace_id == workspace_id).order_by(secrets.c.name)
    return await query.fetch_all(conn, statement, Secret)


async def decrypt_secrets(
    conn: Connection, keyring: Keyring, workspace_id: UUID, secret_names: Collection[str]
) -> DecryptedSecrets:
    """Decrypt a workspace's secrets by name, for the jobs that use them.

    This needs the `runlane_system` database role, and raises the errors of `Keyring.decrypt`.
    """
    values = {
        name: keyring.decrypt(EncryptedValue(*encrypted), _encryption_context(workspace_id, name))
        for name, *encrypted in await conn.fetch(_ENCRYPTED_VALUES, workspace_id, sorted(secret_names))
    }
    return DecryptedSecrets(values, sorted(frozenset(secret_names) - values.keys()))


async def reencrypt_secrets(conn: Connection, keyring: Keyring) -> int:
    """Re-encrypt all workspaces' secrets with the newest key, and return how many were changed."""
    return await reencrypt_table(
        conn, keyring, secrets, lambda row: _encryption_context(row["workspace_id"], row["name"])
    )


async def reencrypt_table(
    conn: Connection, keyring: Keyring, table: Table, get_context: Callable[[Record], str]
) -> int:
    """Re-encrypt a table's secrets with the newest key, and return the number of rows that changed.

    Idempotent; needs the `runlane_system` database role. `get_context` must return the associated data (AAD)
    that a row was encrypted with, such as its workspace id and name.

    Raises:
        Unavailable: The keyring is empty or lacks a row's old key (`secret.no_key`).
        Defect: A ciphertext fails its integrity check.
    """
    key = list(table.primary_key)
    outdated = select(table).where(table.c.key_id != keyring.newest_key_id).order_by(*key).with_for_update()
    total, remaining = 0, outdated
    while rows := await query.fetch_records(conn, remaining.limit(REENCRYPT_BATCH_SIZE)):
        updates = []
        for row in rows:
            context = get_context(row)
            value = keyring.encrypt(keyring.decrypt(query.to_row(row, EncryptedValue), context), context)
            statement = update(table).where(*(column == row[column.name] for column in key))
            sql, *arguments = query.to_sql(statement.values(asdict(value)))
            updates.append(arguments)
        await conn.executemany(sql, updates)
        total += len(rows)
        remaining = outdated.where(tuple_(*key) > tuple(rows[-1][column.name] for column in key))
    return total


def _encryption_context(workspace_id: UUID, name: str) -> str:
    return f"{workspace_id}/{name}"


def _audit_entry(action: AuditAction, workspace_id: UUID, secret: Secret) -> AuditEntry:
    subject = names.secret_subject(secret.id)
    return AuditEntry(action, workspace_id, subject, ordinal=None, value=f"named {secret.name}")
