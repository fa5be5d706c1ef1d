"""Commands that manage the database credentials of applications' workers.

They connect to the database as its owner, so they work without an API key.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated, Final

import typer

from runlane.cli.commands.keys import load_settings
from runlane.cli.options import AllWorkspaces, JsonFlag, Reason, WorkerWorkspaces
from runlane.cli.output import Column, print_created, print_items, print_result

if TYPE_CHECKING:
    from runlane.db.connection import Connection
    from runlane.settings import Settings
    from runlane.work.credentials import Credential

app = typer.Typer(
    no_args_is_help=True, help="Create, rotate and revoke the database credentials of applications' workers."
)

Name = Annotated[str, typer.Argument(help="The credential's name, such as `production`.")]

_COLUMNS: Final = (
    Column("NAME", "name"),
    Column("WORKSPACES", "workspaces"),
    Column("CREATED", "created_at"),
    Column("ROTATED", "rotated_at"),
    Column("REVOKED", "revoked_at"),
)


@app.command("create")
def create(
    name: Name,
    workspaces: WorkerWorkspaces = None,
    all_workspaces: AllWorkspaces = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Create a credential, and print the value for its workers' RUNLANE_DATABASE_WORKER_URL."""
    from runlane.bridge.bus.audit import AuditContext
    from runlane.work import credentials

    settings = load_settings()
    password = credentials.draw_password()
    choice = credentials.WorkspaceChoice(workspaces or (), all_workspaces)
    audit = AuditContext(reason=reason)
    asyncio.run(
        change(settings, lambda conn: credentials.create_credential(conn, name, password, choice, audit))
    )
    _print_url(settings, name, password, as_json=as_json)


@app.command("rotate")
def rotate(name: Name, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Replace a credential's password, disconnect its workers and print the new URL."""
    from runlane.bridge.bus.audit import AuditContext
    from runlane.work import credentials

    settings = load_settings()
    password = credentials.draw_password()
    audit = AuditContext(reason=reason)
    asyncio.run(change(settings, lambda conn: credentials.rotate_credential(conn, name, password, audit)))
    _print_url(settings, name, password, as_json=as_json)


@app.command("revoke")
def revoke(name: Name, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Revoke a credential, and disconnect its workers."""
    from runlane.bridge.bus.audit import AuditContext
    from runlane.work import credentials

    audit = AuditContext(reason=reason)
    asyncio.run(change(load_settings(), lambda conn: credentials.revoke_credential(conn, name, audit)))
    print_result({"name": name}, f"Revoked the credential {name}.", as_json=as_json)


@app.command("apply")
def apply(
    workspaces: WorkerWorkspaces = None, all_workspaces: AllWorkspaces = False, as_json: JsonFlag = False
) -> None:
    """Create or update the credential in RUNLANE_DATABASE_WORKER_URL. Scripts can repeat this.

    Without an option, an existing credential keeps its workspaces.
    """
    from runlane.bridge.bus.audit import AuditContext
    from runlane.cli.startup import check_values
    from runlane.work import credentials

    settings = load_settings()
    check_values(settings, ["database_worker_url"])
    name, password = credentials.split_url(settings.database_worker_url)
    choice = credentials.WorkspaceChoice(workspaces or (), all_workspaces)
    audit = AuditContext()
    asyncio.run(
        change(settings, lambda conn: credentials.apply_credential(conn, name, password, choice, audit))
    )
    print_result({"name": name}, f"The credential {name} is ready.", as_json=as_json)


@app.command("list")
def list_credentials(as_json: JsonFlag = False) -> None:
    """List the credentials and their workspaces."""
    from runlane.cli.startup import require_database
    from runlane.db.connection import open_transaction
    from runlane.work import credentials

    async def load(settings: Settings) -> list[dict[str, object]]:
        await require_database(settings, "database_url")
        async with open_transaction(settings.database_url, "runlane-cli") as conn:
            existing = await credentials.list_workspaces(conn)
            found = await credentials.list_credentials(conn)
        return [
            {
                "name": each.name,
                "role": each.role,
                "workspaces": ["*"]
                if each.workspace_ids is None
                else [name for key, name in existing.items() if key in each.workspace_ids],
                "created_at": each.created_at,
                "rotated_at": each.rotated_at,
                "revoked_at": each.revoked_at,
            }
            for each in found
        ]

    print_items(asyncio.run(load(load_settings())), _COLUMNS, as_json=as_json)


async def change(settings: Settings, operation: Callable[[Connection], Awaitable[Credential]]) -> Credential:
    """Change a credential, and then its role."""
    from runlane.cli.startup import require_database
    from runlane.db.connection import open_transaction

    await require_database(settings, "database_url")
    await require_database(settings, "database_system_url")
    async with open_transaction(settings.database_url, "runlane-cli") as conn:
        credential = await operation(conn)
    await sync_roles(settings, credential.name)
    return credential


async def sync_roles(settings: Settings, only: str | None = None) -> None:
    """Give the role of each credential, or of only one, the state that is stored for it."""
    from runlane.db.connection import COMMAND_TIMEOUT_S, open_connection
    from runlane.work import credentials

    async with (
        open_connection(settings.database_url, "runlane-cli", COMMAND_TIMEOUT_S) as owner,
        open_connection(settings.database_system_url, "runlane-cli") as system,
    ):
        for name in [only] if only else [each.name for each in await credentials.list_credentials(owner)]:
            await credentials.sync_role(owner, system, name)


def _print_url(settings: Settings, name: str, password: str, *, as_json: bool) -> None:
    from runlane.work.credentials import build_url

    url = build_url(settings.database_system_url, name, password)
    message = "Set RUNLANE_DATABASE_WORKER_URL to this URL for the workers. It is not shown again."
    print_created({"name": name, "url": url}, url, message, as_json=as_json)
