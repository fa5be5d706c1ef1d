"""Routes for secrets."""

from typing import Annotated

from fastapi import APIRouter, Path

from api.dependencies import AppResources, ForPlatform, ReadRuns, WriteSecrets
from api.problems import problems
from api.schemas import ReasonQuery
from api.secrets.schemas import Secret, SecretList, SecretsRotated, SecretValue
from runlane.core.errors import Conflict, NotFound
from runlane.core.secret_refs import MAX_SECRET_NAME
from runlane.integrations import secrets
from runlane.workspaces import secrets as workspace_secrets

router = APIRouter(tags=["secrets"])

SecretName = Annotated[
    str,
    Path(
        min_length=1, max_length=MAX_SECRET_NAME, pattern=r"^[A-Za-z0-9._-]+$", description="name of a secret"
    ),
]


@router.get("/secrets")
async def list_secrets(access: ReadRuns) -> SecretList:
    """Lists the names of the workspace's secrets."""
    found = await workspace_secrets.list_secrets(access.conn, access.workspace_id)
    return SecretList.model_validate({"items": found})


@router.put("/secrets/{name}", responses=problems(Conflict))
async def set_secret(
    access: WriteSecrets, opened: AppResources, name: SecretName, body: SecretValue
) -> Secret:
    """Stores a value under a name, in place of the one that was there. Runs refer to it by that name."""
    wanted = workspace_secrets.NewSecret(access.workspace_id, name, body.value.get_secret_value())
    audit = access.act(body.reason)
    return Secret.model_validate(
        await workspace_secrets.set_secret(access.conn, wanted, opened.keyring, audit)
    )


@router.delete("/secrets/{name}", responses=problems(NotFound))
async def delete_secret(access: WriteSecrets, name: SecretName, reason: ReasonQuery = None) -> Secret:
    """Removes a secret; jobs that refer to it fail when they are claimed."""
    audit = access.act(reason)
    row = await workspace_secrets.delete_secret(access.conn, access.workspace_id, name, audit)
    return Secret.model_validate(row)


@router.post("/platform/secrets/rotate")
async def reencrypt_secrets(access: ForPlatform, opened: AppResources) -> SecretsRotated:
    """Encrypts every secret that has an older key with the newest one. Needs a platform key; repeatable."""
    rotated = await workspace_secrets.reencrypt_secrets(access.conn, opened.keyring)
    rotated += await secrets.reencrypt_secrets(access.conn, opened.keyring)
    return SecretsRotated(key_id=opened.keyring.newest_key_id, rotated=rotated)
