"""The `runlane admin restored` command."""

import asyncio
import os
from contextlib import AsyncExitStack
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from runlane.cli.client import state_dir
from runlane.cli.commands import keys
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.output import Column, note, print_rows

if TYPE_CHECKING:
    from runlane.db.connection import Connection

_MEMBER_COLUMNS = (Column("MEMBER", "subject"), Column("WORKSPACE", "workspace"), Column("GROUP", "group"))
_WAITING_COLUMNS = (
    Column("KIND", "kind"),
    Column("ID", "id", full_id=True),
    Column("WORKSPACE", "workspace"),
    Column("NAME", "name"),
    Column("SINCE", "since"),
    Column("NEW", "is_new"),
)


def restored(
    show: Annotated[
        bool, typer.Option("--list", help="List the paused work without changing anything.")
    ] = False,
    discard: Annotated[
        bool,
        typer.Option(
            "--discard",
            help="Discard unfinished work from before the restore, without running compensations.",
        ),
    ] = False,
    only: Annotated[
        list[str] | None,
        typer.Option(
            "--only", metavar="ID|KIND", help="Limit --discard to this part of the paused work. Repeatable."
        ),
    ] = None,
    release: Annotated[
        bool, typer.Option("--release", help="Resume the paused work in all workspaces.")
    ] = False,
    confirm: Annotated[
        bool, typer.Option("--confirm-access", help="Let the listed keys and members use Runlane again.")
    ] = False,
) -> None:
    """Review and resume a restored database.

    Runlane notices most restores by itself. For any other, run this without options before you start Runlane.
    It then pauses work that has side effects, signs everyone out, and lists who has access and what waits.
    """
    if show + discard + release + confirm > 1:
        message = "Use --list, --discard, --confirm-access and --release one at a time."
        raise CommandError(message, ExitCode.USAGE)
    if only and not discard:
        raise CommandError("--only limits what is discarded. Add --discard, or leave it out.", ExitCode.USAGE)
    asyncio.run(_run(show=show, discard=discard, only=only or [], release=release, confirm=confirm))


async def _run(*, show: bool, discard: bool, only: list[str], release: bool, confirm: bool) -> None:
    from runlane.cli.platform import PlatformOptions, open_platform
    from runlane.cli.startup import require_database
    from runlane.maintenance import restore, restore_detection, restore_review
    from runlane.telemetry.logs import configure

    configure("console", "warning")
    is_announced = not (show or discard or release or confirm)
    settings = keys.load_settings(may_be_stopped=True)
    async with AsyncExitStack() as stack:
        if not settings.database_system_url and (state_dir() / "state.json").exists():
            options = PlatformOptions(state_dir(), processes=(), guarded=True, is_restore=is_announced)
            servers = open_platform(options, os.environ)
            settings = (await stack.enter_async_context(servers)).settings
        if is_announced:
            await keys.in_transaction(settings, partial(restore_detection.record_restore, holds_access=False))
        await require_database(settings, "database_system_url")
        # Otherwise the API's first check could pause again what is released here.
        is_held = await restore_detection.check_once(settings)
        if confirm:
            await keys.in_transaction(settings, restore_detection.confirm_access)
        if is_held or is_announced:
            await keys.in_transaction(settings, _print_access)
            state = "are held" if is_held and not confirm else "have access"
            note(f"These keys and members {state}. Revoke or remove those that lost access after the backup.")
        if is_held and not confirm:
            note("Then run `runlane admin restored --confirm-access`.")
        if release:
            count = await keys.in_transaction(settings, restore.release_work)
            note(f"Workspaces released: {count}.")
            return
        if discard:
            dropped = await keys.in_transaction(settings, partial(restore_review.discard_waiting, only=only))
            note(f"Discarded: {len(dropped)}.")
        elif is_announced:
            note("Tasks, intrusive scans and deliveries are paused. Schedules catch up once Runlane runs,")
            note("so start it, and then look again with `runlane admin restored --list`.")
        waiting = await keys.in_transaction(settings, restore_review.list_waiting)
    print_rows([asdict(each) | {"since": each.since.isoformat()} for each in waiting], _WAITING_COLUMNS)
    for each in (each for each in waiting if each.order_dependent_steps):
        note(
            f"warning: If the signals of loop {each.id} ({each.name}) arrive in another order, these steps "
            f"can get other idempotency keys than before: {', '.join(each.order_dependent_steps)}."
        )
    note(f"Waiting: {len(waiting)}. Drop what must not run with `runlane admin restored --discard`,")
    note("and then resume the rest with `runlane admin restored --release`.")


async def _print_access(conn: Connection) -> None:
    from runlane.workspaces import api_keys, members, service

    print_rows([asdict(key) for key in await api_keys.list_keys(conn)], keys.KEY_COLUMNS)
    found = [
        asdict(member) | {"workspace": workspace.name}
        for workspace in await service.list_workspaces(conn)
        for member in await members.list_members(conn, workspace.id)
    ]
    print_rows(found, _MEMBER_COLUMNS)
