"""Routes for secrets."""

from typing import Annotated

from fastapi import Path

from api.dependencies import AppResources, PlatformAdmin, ReadRuns, WriteSecrets
from api.problems import problems
from api.routers import create_router
from api.schemas import Items, ReasonQuery
from api.secrets.schemas import SecretsRotated, SecretValue
from runlane.alerts.integrations import secrets as integration_secrets
from runlane.core.errors import Conflict, NotFound
from runlane.workspaces import second_factors, secrets
from runlane.workspaces.secrets import Secret
from runlane_sdk._engine.secret_refs import MAX_SECRET_NAME

router = create_router("secrets")

SecretName = Annotated[
    str,
    Path(min_length=1, max_length=MAX_SECRET_NAME, pattern=r"^[A-Za-z0-9._-]+$", description="Secret name."),
]


@router.get("/secrets")
async def list_secrets(access: ReadRuns) -> Items[Secret]:
    """List the workspace's secrets, without their values."""
    rows = await secrets.list_secrets(access.conn, access.workspace_id)
    return Items[Secret].model_validate({"items": rows})


@router.put("/secrets/{name}", responses=problems(Conflict))
async def set_secret(
    access: WriteSecrets, resources: AppResources, name: SecretName, body: SecretValue
) -> Secret:
    """Create a secret, such as a credential for a scan tool, or replace its value.

    Runs refer to the secret by name.
    """
    secret = secrets.NewSecret(access.workspace_id, name, body.value.get_secret_value())
    return await secrets.set_secret(access.conn, secret, resources.keyring, access.audit_context(body.reason))


@router.delete("/secrets/{name}", responses=problems(NotFound))
async def delete_secret(access: WriteSecrets, name: SecretName, reason: ReasonQuery = None) -> Secret:
    """Delete a secret. Pending jobs that refer to it fail when a worker takes them."""
    return await secrets.delete_secret(access.conn, access.workspace_id, name, access.audit_context(reason))


@router.post("/platform/secrets/rotate")
async def reencrypt_secrets(access: PlatformAdmin, resources: AppResources) -> SecretsRotated:
    """Re-encrypt all workspace and integration secrets with the newest encryption key. Idempotent."""
    rotated = await secrets.reencrypt_secrets(access.conn, resources.keyring)
    rotated += await second_factors.reencrypt_totp_keys(access.conn, resources.keyring)
    rotated += await integration_secrets.reencrypt_secrets(access.conn, resources.keyring)
    return SecretsRotated(key_id=resources.keyring.newest_key_id, rotated=rotated)
