"""Console pages for API keys. A user can manage a key only if they have all of the key's permissions."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Annotated, Final
from uuid import UUID

import pydantic

from api.console.components import Column, Link, Mono, Notice, Table, Text, View
from api.console.forms import Field, Form
from api.console.routing import Context, action, page
from api.schemas import Name, ReasonRequest, RequestModel
from runlane.db.crud import require_found
from runlane.workspaces import api_keys, key_holders
from runlane.workspaces.api_keys import ALL_PERMISSIONS, ApiKeyRow, NewKey, Permission


class KeyForm(RequestModel):
    name: Annotated[Name, pydantic.Field(max_length=100)]
    permissions: list[str] = pydantic.Field(min_length=1, max_length=100)
    days: int | None = pydantic.Field(None, ge=1, le=3650)


class RotationForm(RequestModel):
    hours: int = pydantic.Field(24, ge=0, le=720)


def show_secret(title: str, secret: str, next_page: Link) -> View:
    """Build the page that shows a newly created credential, which cannot be displayed again."""
    notice = Notice("Copy this key now. It cannot be shown again.", "warn")
    return View(title, [notice, Text("Key", secret), Notice(next_page)])


def permissions_field(context: Context, default: Sequence[str] = ()) -> Field:
    """Build the form field for choosing permissions. It offers only those the user may grant."""
    permissions = sorted(context.access.principal.grantable_permissions)
    choices = {
        permission: "All workspace permissions" if permission == ALL_PERMISSIONS else permission
        for permission in permissions
    }
    return Field("permissions", choices=choices, default=default)


def format_permissions(permissions: Sequence[str]) -> list[object]:
    return ["All" if permission == ALL_PERMISSIONS else Mono(permission) for permission in permissions]


_BACK: Final = Link("Back to API keys", "/keys")


@page("/keys", Permission.WORKSPACE_ADMIN, "API keys")
async def list_keys(context: Context) -> View:
    keys = await api_keys.list_keys(context.access.conn, context.access.workspace_id)
    columns = [
        Column("Name", "name"),
        Column("Permissions", lambda key: format_permissions(key.permissions), "m"),
        Column("Issued by", lambda key: key.issued_by or "Operator"),
        *([Column("Counts as", "counts_as")] if any(key.counts_as for key in keys) else []),
        Column("Created", "created_at", "xxs"),
        Column("Last used", lambda key: key.last_used_at or "Never", "xxs"),
        Column("Expires", lambda key: key.expires_at or "Never", "xxs"),
    ]
    table = Table(
        keys,
        columns,
        empty="No API keys yet. Create one for the command line, a script or a scan worker.",
        actions=lambda key: [
            f"/keys/{key.id}/{verb}"
            for verb in ("rotate", "mark-service", "revoke")
            if verb != "mark-service"
            or (key.counts_as and context.access.principal.name not in key.counts_as)
        ],
    )
    return View("API keys", [table], actions=["/keys/new"])


@action("/keys/new", Permission.WORKSPACE_ADMIN, "Create key", "primary")
async def create_key(context: Context) -> Form:
    access = context.access

    async def submit(body: KeyForm) -> View:
        access.principal.require_grantable(body.permissions)
        expires_at = datetime.now(UTC) + timedelta(days=body.days) if body.days else None
        issuers = await api_keys.lock_issuer(access.conn, access.principal)
        key = NewKey(body.name, access.workspace_id, body.permissions, expires_at, issuers=issuers)
        created = await api_keys.create_key(access.conn, key, context.resources.pepper, access.actor)
        return show_secret("API key created", created.plaintext, _BACK)

    fields = [
        Field("name"),
        permissions_field(context),
        Field("days", "Days until it expires", "Leave empty for a key that never expires.", default=90),
    ]
    return Form("Grant only the permissions that the key needs.", submit, model=KeyForm, fields=fields)


@action("/keys/{key_id:uuid}/rotate", Permission.WORKSPACE_ADMIN, "Rotate")
async def rotate_key(context: Context, key_id: UUID) -> Form:
    access, key = context.access, await _get_key(context, key_id)

    async def submit(body: RotationForm) -> View:
        access.principal.require_grantable(key.permissions)
        created = await api_keys.rotate_key(
            access.conn, key_id, body.hours * 3600, context.resources.pepper, access.principal
        )
        return show_secret("API key rotated", created.plaintext, _BACK)

    fields = [Field("hours", "Hours until the old key expires")]
    text = f"Replace “{key.name}” with a key that you issue. Its scan workers pass to the new key."
    return Form(text, submit, model=RotationForm, fields=fields)


@action("/keys/{key_id:uuid}/mark-service", Permission.WORKSPACE_ADMIN, "Mark as a service's key")
async def mark_as_service(context: Context, key_id: UUID) -> Form:
    access, key = context.access, await _get_key(context, key_id)

    async def submit(body: ReasonRequest) -> None:
        access.principal.require_grantable(key.permissions)
        audit = access.audit_context(body.reason)
        await key_holders.mark_as_service(access.conn, access.workspace_id, key.name, audit)

    text = (
        f"Mark “{key.name}” as a service's key? Whoever issued it can then approve the runs that it starts, "
        "also those that are waiting."
    )
    return Form(text, submit, "Key marked.")


@action("/keys/{key_id:uuid}/revoke", Permission.WORKSPACE_ADMIN, "Revoke", "danger")
async def revoke_key(context: Context, key_id: UUID) -> Form:
    access, key = context.access, await _get_key(context, key_id)

    async def submit(_body: ReasonRequest) -> None:
        access.principal.require_grantable(key.permissions)
        await api_keys.revoke_key(access.conn, key_id, access.actor)

    text = (
        f"Revoke “{key.name}”? The scan workers, invitations, sessions and keys that it issued end too. "
        f"{api_keys.LOCKOUT_REMEDY}"
    )
    return Form(text, submit, "Key revoked.", fields=[])


async def _get_key(context: Context, key_id: UUID) -> ApiKeyRow:
    keys = await api_keys.list_keys(context.access.conn, context.access.workspace_id)
    return require_found(next((key for key in keys if key.id == key_id), None), "key", key_id)
