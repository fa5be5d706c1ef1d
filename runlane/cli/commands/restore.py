"""The `runlane admin restored` command."""

import asyncio
import os
from contextlib import AsyncExitStack
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from runlane.cli.client import state_dir
from runlane.cli.commands import keys
from runlane.cli.output import Column, note, print_rows

if TYPE_CHECKING:
    from runlane.db.connection import Connection

_MEMBER_COLUMNS = (Column("MEMBER", "subject"), Column("WORKSPACE", "workspace"), Column("GROUP", "group"))


def restored(
    release: Annotated[bool, typer.Option("--release", help="End the pause in all workspaces.")] = False,
) -> None:
    """After a restore, pause work with side effects, end all sessions, and list the keys and members.

    Run it before any Runlane process starts.
    """
    asyncio.run(_run(release=release))


async def _run(*, release: bool) -> None:
    from runlane.cli.platform import PlatformOptions, open_platform
    from runlane.maintenance import restore
    from runlane.telemetry.logs import configure

    configure("console", "warning")
    settings = keys.load_settings()
    async with AsyncExitStack() as stack:
        if not settings.database_system_url and (state_dir() / "state.json").exists():
            servers = open_platform(PlatformOptions(state_dir(), processes=(), guarded=True), os.environ)
            settings = (await stack.enter_async_context(servers)).settings
        if release:
            count = await keys.in_transaction(settings, restore.release_work)
            note(f"Workspaces released: {count}.")
            return
        await keys.in_transaction(settings, restore.hold_work)
        await keys.in_transaction(settings, _print_access)
    note("These keys and members have access. Revoke or remove again those that lost it after the backup.")
    note("Tasks, intrusive scans and deliveries are paused. Start Runlane, and review `runlane run list` and")
    note("`runlane work list`. Cancel what must not run, and then run `runlane admin restored --release`.")


async def _print_access(conn: "Connection") -> None:
    from runlane.workspaces import api_keys, members, service

    print_rows([asdict(key) for key in await api_keys.list_keys(conn)], keys.KEY_COLUMNS)
    found = [
        asdict(member) | {"workspace": workspace.name}
        for workspace in await service.list_workspaces(conn)
        for member in await members.list_members(conn, workspace.id)
    ]
    print_rows(found, _MEMBER_COLUMNS)
