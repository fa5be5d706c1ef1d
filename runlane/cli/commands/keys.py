"""Commands that manage API keys, sign-in links and workspaces.

They connect to the database directly, so they work without an API key.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final
from uuid import UUID

import typer

from runlane.cli.client import PROFILE_FILE, Json, match_id, read_profile, state_dir
from runlane.cli.errors import CommandError, ExitCode, describe_invalid
from runlane.cli.options import GROUPS, Allow, JsonFlag, Reason
from runlane.cli.output import (
    Column,
    print_created,
    print_items,
    print_json,
    print_resource,
    print_result,
    print_rows,
)
from runlane.cli.stopped import refuse_if_stopped

if TYPE_CHECKING:
    from runlane.db.connection import Connection
    from runlane.settings import Settings

key_app = typer.Typer(no_args_is_help=True, help="Create, rotate and revoke API keys.")
workspace_app = typer.Typer(no_args_is_help=True, help="Create, configure and delete workspaces (tenants).")

KEY_COLUMNS: Final = (
    Column("ID", "id"), Column("WORKSPACE", "workspace"), Column("NAME", "name"),
    Column("PERMISSIONS", "permissions"), Column("NETWORK", "network"), Column("ISSUED BY", "issued_by"),
    Column("COUNTS AS", "counts_as"), Column("CREATED", "created_at"), Column("EXPIRES", "expires_at"),
    Column("LAST USED", "last_used_at"),
)  # fmt: skip
_WORKSPACE_COLUMNS: Final = (
    Column("ID", "id", full_id=True), Column("NAME", "name"), Column("ALLOWED NETWORKS", "allowed_networks"),
    Column("SHARED WORKERS", "allow_shared"), Column("MAX OPEN SCANS", "max_open_runs"),
    Column("MAX OPEN WORKFLOWS", "max_open_workflows"),
)  # fmt: skip
_DELETED_COLUMNS: Final = (
    *_WORKSPACE_COLUMNS[:2],
    Column("DELETED", "deleted_at"),
    Column("PURGED", "purged_at"),
)

LOCAL_MEMBER: Final = "admin"
"""The member that `runlane up` creates."""

Key = Annotated[str, typer.Argument(help="Key ID, from `runlane admin key list`.")]


@key_app.command("create")
def create_key(
    name: Annotated[str, typer.Argument(help="A name that describes the key's purpose.")],
    workspace: Annotated[str, typer.Option("--workspace", "-w", help="Name or ID.")] = "default",
    platform: Annotated[
        bool, typer.Option("--platform", help="Create a platform key that belongs to no workspace.")
    ] = False,
    permission: Annotated[
        list[str] | None,
        typer.Option("--permission", help="Permission to grant. Repeatable; defaults to all."),
    ] = None,
    network: Annotated[
        str | None,
        typer.Option("--network", help="Create a key that only enrolls workers in this internal network."),
    ] = None,
    days: Annotated[int | None, typer.Option("--days", min=1, help="Days until the key expires.")] = None,
    as_json: JsonFlag = False,
) -> None:
    """Create an API key. Its value is shown only once."""
    if network is not None and platform:
        raise CommandError("--network cannot be combined with --platform.", ExitCode.USAGE)
    from runlane.inventory.targets import networks
    from runlane.workspaces import api_keys
    from runlane.workspaces import service as workspace_service

    settings = load_settings()
    pepper = api_keys.check_pepper(settings.key_pepper.get_secret_value())
    expires_at = datetime.now(UTC) + timedelta(days=days) if days else None

    async def operation(conn: Connection) -> api_keys.CreatedKey:
        workspace_id = None if platform else await workspace_service.find_workspace(conn, workspace)
        network_id = None
        if network is not None and workspace_id is not None:
            network_id = await networks.pin_network(conn, workspace_id, network)
        default_permission = api_keys.Permission.PLATFORM_ADMIN if platform else api_keys.ALL_PERMISSIONS
        permissions = permission or [
            default_permission if network is None else api_keys.Permission.WORKER_JOIN
        ]
        new = api_keys.NewKey(name, workspace_id, permissions, expires_at, network_id)
        return await api_keys.create_key(conn, new, pepper)

    created = asyncio.run(in_transaction(settings, operation))
    print_created(
        {"id": str(created.key_id), "key": created.plaintext},
        created.plaintext,
        f"Created key {created.key_id}. Save it now; it cannot be shown again.",
        as_json=as_json,
    )


def _load_settings_with_url() -> Settings:
    """Load the settings. A local installation chooses its API's port, which only its profile records."""
    settings = load_settings()
    if not settings.api_url and (profile := read_profile(state_dir() / PROFILE_FILE)):
        return settings.model_copy(update={"api_url": profile.api_url})
    return settings


def create_worker_invitation(workspace: str, body: Json) -> dict[str, Any]:
    """Invite a scan worker as the operator, with the request and response of the REST route."""
    from pydantic import ValidationError
    from pydantic_core import to_jsonable_python

    from runlane.registry.fleet.invitations import NewWorkerInvitation, WorkerInvitation, invite_worker
    from runlane.workspaces.api_keys import check_pepper
    from runlane.workspaces.service import find_workspace
    from runlane_sdk._values.validation import field_errors

    try:
        request = NewWorkerInvitation.model_validate(body)
    except ValidationError as error:
        fields = field_errors(error, show_values=False)
        raise CommandError(describe_invalid(*fields.popitem()), ExitCode.USAGE) from None
    settings = _load_settings_with_url()
    pepper = check_pepper(settings.key_pepper.get_secret_value())

    async def operation(conn: Connection) -> WorkerInvitation:
        workspace_id = await find_workspace(conn, workspace)
        return await invite_worker(conn, workspace_id, request, settings.public_endpoints, pepper)

    return dict(to_jsonable_python(asyncio.run(in_transaction(settings, operation))))


@workspace_app.command("create")
def create_workspace(
    name: str,
    allow: Allow = None,
    as_json: JsonFlag = False,
) -> None:
    """Create a workspace."""
    from runlane.workspaces import service as workspace_service

    settings = load_settings()

    async def operation(conn: Connection) -> str:
        return str(await workspace_service.create_workspace(conn, name, allow or ()))

    workspace_id = asyncio.run(in_transaction(settings, operation))
    print_created(
        {"id": workspace_id, "name": name},
        workspace_id,
        f"Next: runlane admin key create --workspace {workspace_id} 'first key'",
        as_json=as_json,
    )


@workspace_app.command("update")
def update_workspace(
    name: Annotated[str, typer.Argument(help="Name or ID.")],
    allow: Allow = None,
    disallow: Annotated[
        list[str] | None,
        typer.Option("--disallow", metavar="CIDR", help="Remove an allowed range. Repeatable."),
    ] = None,
    authorities: Annotated[
        list[Path] | None,
        typer.Option(
            "--trust-ca", help="Replace the private certificate authorities with a PEM file's. Repeatable."
        ),
    ] = None,
    clear_authorities: Annotated[
        bool, typer.Option("--no-trust-ca", help="Trust only public certificate authorities.")
    ] = False,
    allow_shared: Annotated[
        bool | None,
        typer.Option(
            "--allow-shared/--no-shared", help="Allow shared scan workers to run this workspace's jobs."
        ),
    ] = None,
    shared_share: Annotated[
        float | None,
        typer.Option(
            "--shared-fraction",
            help="Maximum fraction (0 to 1) of the shared workers' capacity to use while other workspaces "
            "wait.",
        ),
    ] = None,
    max_open_runs: Annotated[
        int | None, typer.Option("--max-open-runs", min=1, help="Maximum number of unfinished scans.")
    ] = None,
    max_open_workflows: Annotated[
        int | None,
        typer.Option(
            "--max-open-workflows",
            min=1,
            max=10_000_000,
            help="Maximum number of unfinished workflow runs, not counting child workflows. The default "
            "is 10,000.",
        ),
    ] = None,
    require_second_factor: Annotated[
        bool | None,
        typer.Option(
            "--require-2fa/--no-require-2fa", help="Require two-factor authentication for every member."
        ),
    ] = None,
    service_keys: Annotated[
        list[str] | None,
        typer.Option(
            "--service-key",
            metavar="NAME",
            help="Mark this API key as a service's, so that its issuer may approve its runs. Repeatable.",
        ),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Update a workspace and show its allowed networks and limits."""
    from runlane.bridge.bus.audit import AuditContext
    from runlane.cli.scan_request import read_authority_files
    from runlane.scanning.tools.authorities import read_authorities
    from runlane.workspaces import key_holders, second_factors
    from runlane.workspaces import service as workspace_service

    pem = read_authority_files(authorities or ())
    changes = workspace_service.WorkspacePolicy(allow_shared, shared_share, max_open_runs, max_open_workflows)

    async def change(conn: Connection) -> list[workspace_service.WorkspaceRow]:
        workspace_id = await workspace_service.find_workspace(conn, name)
        await workspace_service.disallow_networks(conn, workspace_id, disallow or ())
        await workspace_service.allow_networks(conn, workspace_id, allow or ())
        await workspace_service.update_policy(conn, workspace_id, changes)
        if pem or clear_authorities:
            await workspace_service.set_authorities(conn, workspace_id, pem)
        if require_second_factor is not None:
            await second_factors.set_required(conn, workspace_id, require_second_factor, None, AuditContext())
        for key_name in service_keys or ():
            await key_holders.mark_as_service(conn, workspace_id, key_name, AuditContext())
        return await workspace_service.list_workspaces(conn, workspace_id)

    (row,) = asyncio.run(in_transaction(load_settings(), change))
    workspace = asdict(row) | {"id": str(row.id)}
    del workspace["deleted_at"], workspace["purged_at"]
    fields = workspace | {"allowed_networks": ", ".join(row.allowed_networks) or None}
    fields["authorities"] = (
        "; ".join(each.subject.rfc4514_string() for each in read_authorities(row.authorities)) or None
    )
    print_resource(workspace, list(fields.items()), as_json=as_json)


@workspace_app.command("list")
def list_workspaces(
    deleted: Annotated[bool, typer.Option("--deleted", help="List deleted workspaces instead.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """List workspaces and the private networks that they may scan."""
    from runlane.workspaces import service as workspace_service

    operation = partial(workspace_service.list_workspaces, deleted=deleted)
    rows = asyncio.run(in_transaction(load_settings(), operation))
    found = [asdict(row) | {"id": str(row.id)} for row in rows]
    print_items(found, _DELETED_COLUMNS if deleted else _WORKSPACE_COLUMNS, as_json=as_json)


@workspace_app.command("delete")
def delete_workspace(
    name: Annotated[str, typer.Argument(help="Name or ID.")],
    reason: Reason = None,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation prompt.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Delete a workspace and all its data except the audit log. This cannot be undone."""
    from runlane.bridge.bus.audit import AuditContext
    from runlane.workspaces import service as workspace_service

    if not yes:
        if not sys.stdin.isatty():
            raise CommandError(f"This would delete all data of {name!r}. Confirm with --yes.", ExitCode.USAGE)
        typer.confirm(f"Delete workspace {name!r} and all its data?", abort=True, err=True)

    async def operation(conn: Connection) -> workspace_service.WorkspaceRow:
        workspace_id = await workspace_service.find_workspace(conn, name)
        return await workspace_service.delete_workspace(conn, workspace_id, AuditContext(reason=reason))

    row = asyncio.run(in_transaction(load_settings(), operation))
    message = (
        f"Deleted workspace {row.name}. `runlane admin workspace list --deleted` shows when its data is gone."
    )
    print_result({"id": str(row.id), "name": row.name}, message, as_json=as_json)


def sign_in(
    member: Annotated[str, typer.Argument(help="The member's email address or user name.")] = LOCAL_MEMBER,
    workspace: Annotated[str, typer.Option("--workspace", "-w", help="Name or ID.")] = "default",
    group: Annotated[
        str | None,
        typer.Option("--group", help=f"Put the member in this group, such as {GROUPS}."),
    ] = None,
    reset_second_factor: Annotated[
        bool, typer.Option("--reset-2fa", help="First remove the member's second factor and sign them out.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Print a one-time link that signs a member in to the web console.

    They log in by opening it, and can set a new password. A member who has a second factor must enter a code.
    """
    settings = _load_settings_with_url()
    url = asyncio.run(
        create_sign_in_link(settings, workspace, member, group, reset_second_factor=reset_second_factor)
    )
    print_created({"url": url}, url, "The link works once and expires in one hour.", as_json=as_json)


async def create_sign_in_link(
    settings: Settings,
    workspace: str,
    subject: str,
    group: str | None,
    *,
    reset_second_factor: bool = False,
) -> str:
    """Return a console sign-in link for a member. `subject` is the member's email address or user name.

    If `group` is given, the member is first put in that permission group, and is created if necessary.
    """
    from runlane.bridge.bus.audit import AuditContext
    from runlane.workspaces import api_keys, members, second_factors, sessions
    from runlane.workspaces import service as workspace_service

    async def operation(conn: Connection) -> str:
        pepper = api_keys.check_pepper(settings.key_pepper.get_secret_value())
        workspace_id = await workspace_service.find_workspace(conn, workspace)
        if group is not None:
            await members.save_member(conn, workspace_id, subject, group)
        member = await members.find_member(conn, workspace_id, subject)
        if reset_second_factor:
            await second_factors.reset(conn, member, None, AuditContext())
        return await sessions.create_link(conn, member, settings.browser_url, pepper)

    return await in_transaction(settings, operation)


def load_settings(*, may_be_stopped: bool = False) -> Settings:
    """Load settings from the environment and from the running local installation, if there is one."""
    from runlane.core.redaction.scrub import use_redaction
    from runlane.local.embedded.urls import adopt_running_stack
    from runlane.settings import Settings

    adopt_running_stack(state_dir())
    settings = Settings.load()
    if not (settings.database_system_url or settings.temporal_address or may_be_stopped):
        refuse_if_stopped()
    use_redaction(settings.redaction)
    return settings


async def in_transaction[ResultT](
    settings: Settings, operation: Callable[[Connection], Awaitable[ResultT]]
) -> ResultT:
    """Run `operation` in a new transaction and return its result.

    Raises:
        CommandError: No database is configured.
    """
    from runlane.cli.startup import require_database
    from runlane.db.connection import open_transaction

    if not settings.database_system_url:
        message = (
            "No database is configured. Set RUNLANE_DATABASE_SYSTEM_URL or start Runlane with `runlane up`."
        )
        raise CommandError(message, ExitCode.UNREACHABLE, hint="runlane up")
    await require_database(settings, "database_system_url")
    async with open_transaction(settings.database_system_url, "runlane-cli") as conn:
        return await operation(conn)


@key_app.command("list")
def list_keys(as_json: JsonFlag = False) -> None:
    """List active API keys without their secret values."""
    from runlane.workspaces import api_keys

    found = [asdict(key) for key in asyncio.run(in_transaction(load_settings(), api_keys.list_keys))]
    if as_json:
        from pydantic_core import to_jsonable_python

        print_json({"items": to_jsonable_python(found)})
    else:
        print_rows(found, KEY_COLUMNS)


@key_app.command("rotate")
def rotate(
    key: Key,
    overlap: Annotated[
        float, typer.Option("--overlap", min=0, max=720, help="Hours for which the old key remains valid.")
    ] = 24.0,
    as_json: JsonFlag = False,
) -> None:
    """Replace an API key with a new one that has the same permissions and keeps its scan workers."""
    from runlane.workspaces import api_keys

    settings, key_id = load_settings(), _resolve_key(key)
    pepper = api_keys.check_pepper(settings.key_pepper.get_secret_value())

    async def operation(conn: Connection) -> api_keys.CreatedKey:
        return await api_keys.rotate_key(conn, key_id, overlap * 3600, pepper)

    created = asyncio.run(in_transaction(settings, operation))
    print_created(
        {"id": str(created.key_id), "key": created.plaintext, "replaces": str(key_id)},
        created.plaintext,
        f"Created key {created.key_id}. Save it now; it cannot be shown again. "
        f"The old key expires in {overlap:g} h.",
        as_json=as_json,
    )


@key_app.command("revoke")
def revoke(key: Key, as_json: JsonFlag = False) -> None:
    """Revoke an API key, with the scan workers, invitations, sessions and keys that it issued."""
    from runlane.workspaces import api_keys

    key_id = _resolve_key(key)

    async def operation(conn: Connection) -> bool:
        return await api_keys.revoke_key(conn, key_id)

    is_new = asyncio.run(in_transaction(load_settings(), operation))
    print_result(
        {"id": str(key_id), "revoked": is_new},
        f"Revoked key {key}. {api_keys.LOCKOUT_REMEDY}" if is_new else f"Key {key} was already invalid.",
        as_json=as_json,
    )


def _resolve_key(text: str) -> UUID:
    from runlane.workspaces import api_keys

    found = asyncio.run(in_transaction(load_settings(), api_keys.list_keys))
    return UUID(match_id("keys", text, (each.id for each in found)))
