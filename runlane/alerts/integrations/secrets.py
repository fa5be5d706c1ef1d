"""Encrypted storage of integrations' credentials and webhook signing keys.

Only the database role `runlane_system` can read the encrypted values. After a signing key is replaced,
webhooks are signed with both the old and the new key for a day, so that receivers have time to switch.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from datetime import timedelta
from typing import Final
from uuid import UUID, uuid4

from sqlalchemy import delete, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.core.crypto import EncryptedValue, Keyring
from runlane.core.errors import Conflict
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.query import Condition
from runlane.db.tables import integration_secrets
from runlane.workspaces.secrets import reencrypt_table

SIGNING: Final = "signing"
"""The name of the current signing key and the prefix of retired ones. No transport uses such a name."""

MAX_RETIRED_KEYS: Final = 4
"""Limited because each key adds a signature to the request header."""

SIGNING_OVERLAP: Final = timedelta(hours=24)
"""How long a retired key keeps signing. Source: Standard Webhooks, "Secret rotation"."""


@dataclass(frozen=True, slots=True)
class IntegrationRef:
    workspace_id: UUID
    integration_id: UUID

    @property
    def encryption_context(self) -> str:
        return f"{self.workspace_id}/integration/{self.integration_id}"


@dataclass(frozen=True, slots=True)
class IntegrationSecrets:
    """Decrypted credentials by name, and signing keys from newest to oldest."""

    secrets: Mapping[str, str] = field(repr=False)
    signing_keys: tuple[str, ...] = field(repr=False)


_IS_CREDENTIAL: Final = ~integration_secrets.c.name.startswith(SIGNING)

_UNEXPIRED_SECRETS: Final = """
SELECT name, key_id, nonce, ciphertext FROM integration_secrets
WHERE integration_id = $1 AND (expires_at IS NULL OR expires_at > clock_timestamp())
ORDER BY expires_at DESC NULLS FIRST
"""


async def replace_credentials(
    conn: Connection, ref: IntegrationRef, secrets: Mapping[str, str], keyring: Keyring
) -> None:
    """Replace an integration's credentials, but keep its webhook signing keys.

    Raises `secret.no_key` if no encryption key is configured.
    """
    await delete_secrets(conn, ref, _IS_CREDENTIAL)
    for name, value in secrets.items():
        await _insert_secret(conn, ref, name, value, keyring)


async def set_signing_key(conn: Connection, ref: IntegrationRef, key: str, keyring: Keyring) -> None:
    """Store a new signing key and retire the current one.

    Raises:
        Conflict: `integration.too_many_keys`.
        Unavailable: No encryption key is configured (`secret.no_key`).
    """
    expires_at = integration_secrets.c.expires_at
    await delete_secrets(conn, ref, expires_at <= query.clock_timestamp())
    retired = await query.count(conn, integration_secrets, _owned_by(ref), expires_at.is_not(None))
    if retired >= MAX_RETIRED_KEYS:
        detail = f"The signing key was already rotated {retired} times in 24 hours. Try again later."
        raise Conflict(detail, code="integration.too_many_keys")
    retire = (
        update(integration_secrets)
        .where(_owned_by(ref), integration_secrets.c.name == SIGNING)
        .values(name=f"{SIGNING}/{uuid4()}", expires_at=query.clock_timestamp() + SIGNING_OVERLAP)
    )
    await query.execute(conn, retire)
    await _insert_secret(conn, ref, SIGNING, key, keyring)


async def decrypt_secrets(conn: Connection, ref: IntegrationRef, keyring: Keyring) -> IntegrationSecrets:
    """Decrypt an integration's credentials and signing keys.

    This needs the `runlane_system` database role, and raises the errors of `Keyring.decrypt`.
    """
    values = {
        name: keyring.decrypt(EncryptedValue(*encrypted), ref.encryption_context)
        for name, *encrypted in await conn.fetch(_UNEXPIRED_SECRETS, ref.integration_id)
    }
    signing_keys = tuple(values.pop(name) for name in list(values) if name.startswith(SIGNING))
    return IntegrationSecrets(values, signing_keys)


async def list_credentials(conn: Connection, ref: IntegrationRef) -> list[str]:
    """Return the names of the integration's secrets other than signing keys."""
    secret = integration_secrets.c
    names = select(secret.name).where(secret.workspace_id == ref.workspace_id, _owned_by(ref), _IS_CREDENTIAL)
    return await query.fetch_values(conn, names.order_by(secret.name))


async def delete_secrets(conn: Connection, ref: IntegrationRef, *conditions: Condition) -> None:
    await query.execute(conn, delete(integration_secrets).where(_owned_by(ref), *conditions))


async def reencrypt_secrets(conn: Connection, keyring: Keyring) -> int:
    """Re-encrypt all integrations' secrets with the newest key, and return how many were changed."""
    return await reencrypt_table(
        conn, keyring, integration_secrets, lambda row: query.to_row(row, IntegrationRef).encryption_context
    )


def _owned_by(ref: IntegrationRef) -> Condition:
    return integration_secrets.c.integration_id == ref.integration_id


async def _insert_secret(
    conn: Connection, ref: IntegrationRef, name: str, value: str, keyring: Keyring
) -> None:
    encrypted = asdict(keyring.encrypt(value, ref.encryption_context))
    await query.execute(conn, insert(integration_secrets).values(name=name, **asdict(ref), **encrypted))
