"""The `runlane up` command: run the local installation with a live view of its processes."""

import asyncio
import os
import shlex
import signal
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from runlane.cli.client import PROFILE_FILE
from runlane.cli.commands.keys import LOCAL_MEMBER, create_sign_in_link
from runlane.cli.draining import announce_drain
from runlane.cli.errors import Cause, CommandError, ExitCode
from runlane.cli.feed_choice import apply_choice
from runlane.cli.interrupts import until_interrupted
from runlane.cli.output import name_workflows, note
from runlane.cli.platform import Platform, PlatformOptions, open_platform
from runlane.core.errors import Conflict, Unavailable
from runlane.core.processes import kill_process, resolve_python
from runlane.db import parking
from runlane.db.connection import Connection, open_pool, open_transaction
from runlane.db.errors import DRIVER_ERRORS
from runlane.knowledge.feeds import service as feed_service
from runlane.local.doctor.temporal import format_cli_command
from runlane.local.embedded.errors import StackError
from runlane.local.embedded.processes import rotate_log
from runlane.local.embedded.selection import WHEELS_NOTICE, uses_wheels
from runlane.processes.queue_worker import RELOAD_LOOP
from runlane.registry.definitions.service import list_definition_names
from runlane.registry.releases import activation
from runlane.registry.releases.queries import format_rollback, list_releases
from runlane.telemetry.logs import configure
from runlane.work.runner.interpreters import find_python
from runlane.workspaces.members import OPERATORS

if TYPE_CHECKING:
    from runlane.local.embedded.process_monitor import ProcessStatus

REFRESH_S: Final = 0.5
NOTICE_INTERVAL_S: Final = 2.0
ROTATE_INTERVAL_S: Final = 5.0
_STYLES: Final = {"ready": "green", "starting": "yellow", "restarting": "red", "external": "blue"}


def fork_supervisor() -> int:
    """Continue in a child, and return the pipe for `_detach`. The parent exits with the start's result."""
    reader, writer = os.pipe()
    if not (child := os.fork()):
        os.close(reader)
        return writer
    os.close(writer)
    for each in (signal.SIGINT, signal.SIGTERM):
        signal.signal(each, lambda signum, _: os.kill(child, signum))
    raise SystemExit(0 if os.read(reader, 1) else os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


def _detach(parent: int, log_path: Path) -> None:
    """Leave the terminal, and tell the parent process that the installation is ready."""
    os.setsid()
    with open(os.devnull) as null, log_path.open("a") as log_file:
        for descriptor, source in enumerate((null, log_file, log_file)):
            os.dup2(source.fileno(), descriptor)
    os.write(parent, b".")


async def run_up(options: PlatformOptions, *, parent: int | None, load_feeds: bool | None) -> None:
    """Start the local installation and run it until SIGINT or SIGTERM. A signal also aborts the start-up.

    Raises:
        CommandError: Another process is already running an installation in the state directory.
    """
    configure("console", "warning")
    try:
        await until_interrupted(_run(options, parent=parent, load_feeds=load_feeds))
    except Conflict as error:
        cause = Cause(error.code)
        raise CommandError(error.detail, ExitCode.REFUSED, cause=cause, hint="runlane down") from error
    finally:
        if options.fork_server:
            await options.fork_server.aclose()
    note("Stopped.")


async def _run(options: PlatformOptions, *, parent: int | None, load_feeds: bool | None) -> None:
    note(f"Starting servers and processes in {options.state_dir}…")
    async with AsyncExitStack() as after_stop, open_platform(options, os.environ) as platform:
        if uses_wheels(platform.stack.folder):
            note(WHEELS_NOTICE)
        await _print_endpoints(platform)
        feeds = await apply_choice(platform.stack.folder, platform.settings.database_system_url, load_feeds)
        if load_feeds or any(each.name == "scan" for each in platform.stack.status()):
            note(f"CVE data      {feed_service.summarize(feeds)}")
        notices = []
        command = "runlane scan YOUR_DOMAIN"
        if platform.settings.work_apps:
            python = resolve_python(find_python(platform.settings.work_app_dir, options.python))
            note(f"Python        {python}")
            note(f"Worker log    {platform.stack.log_path('work')}")
            async with open_transaction(platform.settings.database_system_url, "runlane-cli") as conn:
                notices = await _print_notices(conn, platform, [], reload=options.reload)
                workflows = list((await list_definition_names(conn, platform.workspace_id)).values())
            command = "runlane work kinds"
            if workflows:
                note(f"Workflows     {name_workflows(workflows)}")
                command = f"runlane workflow show {shlex.quote(workflows[0])}"
        note(f"Next:         {command}")
        if parent is not None:
            _detach(parent, platform.stack.log_path("up"))
        loops = [_show(platform), _rotate_logs(platform.stack.folder / "logs")]
        if platform.settings.work_apps:
            loops.append(_follow_notices(platform, notices, reload=options.reload))
        try:
            await asyncio.gather(*loops)
        finally:  # In a task, so that the processes begin to stop meanwhile.
            after_stop.push_async_callback(asyncio.wait, [asyncio.create_task(_follow_drain(platform))])


async def _follow_drain(platform: Platform) -> None:
    """Say what the stopping queue worker waits for, and pass another Ctrl-C on to it."""

    def interrupt() -> None:
        with suppress(StackError):  # It has exited.
            kill_process(platform.stack.pid("work"), signal.SIGINT)

    asyncio.get_running_loop().add_signal_handler(signal.SIGINT, interrupt)
    url, drain_s = platform.settings.database_system_url, platform.settings.queue_drain_s
    with suppress(StackError):
        await announce_drain(url, platform.stack.pid("work"), drain_s, "Press Ctrl-C to interrupt them now.")


async def _follow_notices(platform: Platform, printed: list[str], *, reload: bool) -> None:
    # Connecting for each look would cost a fifth of an idle installation's CPU time.
    url = platform.settings.database_system_url
    async with await open_pool(url, size=1, min_size=0, name="runlane-cli") as pool:
        while True:
            await asyncio.sleep(NOTICE_INTERVAL_S)
            with suppress(Unavailable, *DRIVER_ERRORS):  # The table of processes shows an outage.
                async with pool.acquire() as conn, conn.transaction():
                    printed = await _print_notices(conn, platform, printed, reload=reload)


async def _print_notices(
    conn: Connection, platform: Platform, printed: list[str], *, reload: bool
) -> list[str]:
    """Say which code new runs use, or why that is not the saved code. Returns the lines that now apply."""
    parked = await parking.list_parked(conn)
    releases = await list_releases(conn, platform.workspace_id, is_complete=False)
    lines = [
        f"error: {each.error}"
        for each in parked
        if each.loop.startswith((RELOAD_LOOP.name, activation.LOOP.name))
    ]
    for each in () if lines else releases:  # The release is printed again once the errors are gone.
        if each.workers and each.is_current:
            lines.append(f"Release       {each.name}")
        elif each.workers and each.created_at and not reload:  # A reload is replacing that worker.
            lines.append(
                f"warning: A worker has the earlier release {each.name}, which new runs do not use. "
                f"To use it, run `{format_rollback(each.application, each.name)}`."
            )
    for line in lines:
        if line not in printed:
            note(line)
    return lines


async def _rotate_logs(folder: Path) -> None:
    while True:
        for path in await asyncio.to_thread(lambda: list(folder.glob("*.log"))):
            rotate_log(path)
        await asyncio.sleep(ROTATE_INTERVAL_S)


async def print_console_link(platform: Platform) -> None:
    """Print a sign-in link for the local administrator, who is created if necessary."""
    link = await create_sign_in_link(
        platform.settings, platform.profile.workspace_id, LOCAL_MEMBER, OPERATORS
    )
    note(f"Console       {link}")
    note("              The link works once and lets you set a password. Get another with `runlane sign-in`.")


async def _print_endpoints(platform: Platform) -> None:
    profile = platform.profile
    await print_console_link(platform)
    note(f"API           {profile.api_url}/v1")
    note(f"CLI profile   {platform.settings.state_dir / PROFILE_FILE}")
    if profile.temporal_ui_url:
        note(f"Temporal UI   {profile.temporal_ui_url}")
    note(f"Temporal CLI  {format_cli_command(platform.settings)}")


async def _show(platform: Platform) -> None:
    if sys.stderr.isatty():
        with Live(console=Console(stderr=True), auto_refresh=False) as live:
            while True:
                live.update(_table(platform.stack.status()), refresh=True)
                await asyncio.sleep(REFRESH_S)
    printed: dict[str, str] = {}
    while True:
        for each in platform.stack.status():
            line = f"{each.name}: {each.state} pid={each.pid} restarts={each.restarts}"
            if printed.get(each.name) != line:
                printed[each.name] = line
                note(line)
        await asyncio.sleep(REFRESH_S)


def _table(status: Sequence[ProcessStatus]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for heading in ("PROCESS", "STATE", "PID", "RESTARTS"):
        table.add_column(heading)
    for each in status:
        state = Text(str(each.state), style=_STYLES.get(str(each.state), ""))
        table.add_row(Text(each.name), state, str(each.pid or "-"), str(each.restarts))
    return table
