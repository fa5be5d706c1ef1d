"""Starts the demo's installation, runs its three parts, and opens it again later."""

import asyncio
import os
import shlex
import shutil
import sys
from collections.abc import MutableMapping
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from runlane.bridge.bus import stream
from runlane.cli.client import ApiClient, state_dir
from runlane.cli.demo.orders import APPLICATION, Shop, install_example
from runlane.cli.demo.records import check_records
from runlane.cli.demo.scan import scan_lab
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.interrupts import until_interrupted
from runlane.cli.output import note, print_json
from runlane.cli.platform import Platform, PlatformOptions, open_platform
from runlane.cli.up import print_console_link
from runlane.core.errors import Unavailable
from runlane.db.connection import open_connection
from runlane.local.embedded.binaries import PATH_VARIABLES
from runlane.local.embedded.shutdown import down
from runlane.local.embedded.state import StackState, prepare_folder
from runlane.local.lab.network import DEFAULT_BASE, parse_base
from runlane.local.lab.server import Lab
from runlane.telemetry.logs import configure

DEFAULT_SETTINGS: Final = {"RUNLANE_DISPATCH_MIN_BATCH_SIZE": "5"}
"""The lab has so few hosts that each job would otherwise be a batch of its own."""

_MARKER_FILE: Final = "made-by-demo"
_SERVER_PREFIXES: Final = ("RUNLANE_DATABASE_", "RUNLANE_REDIS_", "RUNLANE_S3_", "RUNLANE_TEMPORAL_")


@dataclass(frozen=True, slots=True)
class DemoOptions:
    """Options of `runlane demo`."""

    state_dir: Path
    """Emptied for a new demo, so that earlier results cannot hide a failed scan."""
    base: str
    is_reopened: bool = False
    """Whether to serve the last demo's data until Ctrl-C, instead of running a new demo."""
    is_json: bool = False


async def run_demo(options: DemoOptions) -> bool:
    """Run the demo, stop its processes and return whether it succeeded.

    Raises:
        CommandError: The demo was interrupted, or its state directory contains unrelated files.
    """
    configure("console", "error")  # The supervisor would warn of the worker that the demo kills.
    ignore_own_servers(os.environ)
    succeeded = await until_interrupted(_run(options))
    if succeeded is None:
        raise CommandError("The demo was interrupted.", ExitCode.INTERRUPTED)
    return succeeded


def ignore_own_servers(env: MutableMapping[str, str]) -> None:
    """Remove the settings of the user's servers, so that the demo starts its own and writes only there."""
    for name in list(env):
        if name.startswith(_SERVER_PREFIXES) and name not in PATH_VARIABLES.values():
            del env[name]


async def _run(options: DemoOptions) -> bool:
    networks = parse_base(options.base).networks
    example = options.state_dir.absolute() / APPLICATION
    if not options.is_reopened:
        await reset_state_dir(options.state_dir)
        install_example(example)
    elif not example.is_dir():
        raise CommandError(f"{options.state_dir} has no demo to open.", ExitCode.USAGE, hint="runlane demo")
    application = {"RUNLANE_WORK_APPS": APPLICATION, "RUNLANE_WORK_APP_DIR": str(example)}
    env = {**DEFAULT_SETTINGS, **os.environ, **application}

    note("Starting Temporal, PostgreSQL, Redis, S3 and Runlane…")
    async with AsyncExitStack() as stack:
        platform = await stack.enter_async_context(
            open_platform(PlatformOptions(options.state_dir, networks), env)
        )
        if options.is_reopened:
            await _open_lab(stack, platform, options)
            await _serve(platform)
            return True
        succeeded = await _demonstrate(stack, platform, options)
    _begin_section(f"Explore the results in the console and in Temporal's UI: {_build_open_command(options)}")
    return succeeded


async def _demonstrate(stack: AsyncExitStack, platform: Platform, options: DemoOptions) -> bool:
    client = stack.enter_context(ApiClient(platform.profile))

    _begin_section("1. Workflows: two orders go through the checkout in examples/orders/shop.py.")
    shop = Shop(client, options.state_dir / APPLICATION)
    kill, restart = partial(platform.stack.kill, "work"), partial(platform.stack.restart, "work")
    orders = [await shop.survive_crash_and_deployment(kill, restart), await shop.fail_and_undo()]
    jobs = sum(order.jobs for order in orders)
    problems = []

    _begin_section("2. Scanner: scanning a simulated network on this machine.")
    scan = None
    if lab := await _open_lab(stack, platform, options):
        scan = await scan_lab(client, lab)
        jobs += sum(scan.jobs.values())
        problems += scan.problems

    _begin_section("3. Verification: checking the database for lost or duplicated work.")
    async with (
        open_connection(platform.settings.database_system_url, "runlane-demo") as conn,
        stream.open_client(platform.settings.redis_url) as redis,
    ):
        records = await check_records(conn, redis, platform.workspace_id, jobs)
    # A task that was repeated after its run had ended would show only now.
    orders = [replace(order, entries=shop.read_books(order.order_id)) for order in orders]
    problems += [problem for order in orders for problem in order.problems]
    problems += records.problems
    for problem in problems:
        note(f"  ✗ {problem}")
    if not problems:
        note("  ✓ Nothing was lost, and nothing was recorded twice.")
    if options.is_json:
        parts = {"orders": [asdict(order) for order in orders], "scan": asdict(scan) if scan else None}
        print_json({**parts, **asdict(records), "problems": problems})
    return not problems


async def _open_lab(stack: AsyncExitStack, platform: Platform, options: DemoOptions) -> Lab | None:
    """Start the lab, or say why that fails. Its name server keeps its port, because a retest asks there."""
    try:
        return await stack.enter_async_context(Lab.open(options.base, dns_port=platform.stack.port("lab")))
    except Unavailable as error:
        note(f"  Nothing can be scanned. {error.detail}")
        return None


async def _serve(platform: Platform) -> None:
    await print_console_link(platform)
    if platform.profile.temporal_ui_url:
        note(f"Temporal UI   {platform.profile.temporal_ui_url}")
    note(
        f"Commands      RUNLANE_STATE_DIR={shlex.quote(str(platform.stack.folder))} {_get_program()} run list"
    )
    note("Running until Ctrl-C.")
    with suppress(asyncio.CancelledError):  # Ctrl-C is now the normal end.
        await asyncio.Event().wait()


def _begin_section(heading: str) -> None:
    note("")
    note(heading)


def _build_open_command(options: DemoOptions) -> str:
    arguments = ["demo", "--open"]
    if options.state_dir != state_dir() / "demo":
        arguments += ["--state-dir", str(options.state_dir)]
    if options.base != DEFAULT_BASE:
        arguments += ["--base", options.base]
    return f"{_get_program()} {shlex.join(arguments)}"


def _get_program() -> str:
    on_path = shutil.which("runlane")
    is_same = on_path and Path(on_path).resolve() == Path(sys.argv[0]).resolve()
    return "runlane" if is_same else shlex.quote(os.path.relpath(sys.argv[0]))


async def reset_state_dir(folder: Path) -> None:
    """Stop processes left by an earlier demo, and replace its directory with a new one.

    Raises:
        CommandError: The directory was not created by a demo.
    """
    if await asyncio.to_thread(_is_used, folder):
        await down(folder)
        await asyncio.to_thread(shutil.rmtree, folder)
    (prepare_folder(folder) / _MARKER_FILE).touch()
    StackState.load(folder).save()


def _is_used(folder: Path) -> bool:
    if not folder.exists() or not any(folder.iterdir()):
        return False
    is_from_first_release = folder.parts[-2:] == (".runlane", "demo") and (folder / "state.json").exists()
    if not (folder / _MARKER_FILE).exists() and not is_from_first_release:
        raise CommandError(
            f"{folder} is not empty and is not from an earlier demo. Choose an empty --state-dir.",
            ExitCode.USAGE,
        )
    return True
