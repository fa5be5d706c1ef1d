"""The commands that migrate the database, and that say beforehand what an upgrade involves."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from runlane.cli.client import read_profile
from runlane.cli.commands.processes import default_to_local_installation, load_settings
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import Allow, JsonFlag
from runlane.cli.output import note, print_json, print_result

if TYPE_CHECKING:
    from migrations.survey import CodeInUse
    from runlane.maintenance.migrate import DatabaseState
    from runlane.settings import Settings

MAX_LISTED_RUNS: Final = 20


def migrate(
    check: Annotated[
        bool,
        typer.Option(
            "--check",
            help="Change nothing. If an upgrade is needed, list the applications that must be rebuilt, and "
            "exit with code 10.",
        ),
    ] = False,
    images: Annotated[
        list[str] | None,
        typer.Option(
            "--image",
            metavar="HOST=IMAGE",
            help="For --check, the image of the queue workers on a host. Repeatable.",
        ),
    ] = None,
    reclaim: Annotated[
        bool,
        typer.Option(
            "--reclaim",
            help="Take over the Temporal namespace, bucket and Redis of an installation that is gone.",
        ),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Upgrade the database to this version. Stop Runlane and make a backup first."""
    from runlane.db.version import own_version

    image_by_host = dict(map(_parse_image, images or ()))
    default_to_local_installation()
    settings = load_settings()
    if not check:
        asyncio.run(migrate_database(settings))
        if reclaim:
            note(f"Reclaimed: {', '.join(asyncio.run(_reclaim(settings))) or 'nothing'}.")
    state, in_use = asyncio.run(inspect_installation(settings))
    releases = [asdict(each) | {"images": _list_images(each, image_by_host)} for each in in_use]
    result = {"version": own_version(), **asdict(state), "releases": releases}
    if state.is_current:
        print_result(result, "No migrations are pending.", as_json=as_json)
        return
    if as_json:
        print_json(result)
    else:
        print_rebuilds(in_use, image_by_host)
    problem = f"The database has not been migrated to Runlane {own_version()}."
    if state.is_interrupted:
        problem = "An upgrade was interrupted. No version can run until you repeat it or restore the backup."
    raise CommandError(problem, ExitCode.CHECK_FAILED, hint="runlane admin migrate")


def init(
    allow: Allow = None,
    no_keys: Annotated[bool, typer.Option("--no-keys", help="Create no keys and print no profile.")] = False,
) -> None:
    """Migrate, create the default workspace and its keys, and print a CLI profile as JSON.

    The keys of the profile in RUNLANE_PROFILE are kept if they are valid, so this can be repeated.
    """
    from runlane.cli.seed import create_default_workspace, seed_workspace

    default_to_local_installation()
    settings = load_settings(() if no_keys else ("api_url", "key_pepper"))
    networks = tuple(allow or ())
    path = os.environ.get("RUNLANE_PROFILE")
    known = read_profile(Path(path)) if path else None
    asyncio.run(migrate_database(settings))
    if no_keys:
        asyncio.run(create_default_workspace(settings, networks))
    else:
        print_json(asdict(asyncio.run(seed_workspace(settings, known, networks)).profile))


async def _reclaim(settings: Settings) -> list[str]:
    from runlane.db.connection import open_connection
    from runlane.maintenance import marks

    async with open_connection(settings.database_system_url) as conn:
        return await marks.reclaim(marks.list_places(settings), await marks.find_installation_id(conn))


async def inspect_installation(settings: Settings) -> tuple[DatabaseState, list[CodeInUse]]:
    """Return the database's state, and the applications' code that its upgrade would stop.

    Raises:
        Conflict: The upgrade would be refused.
    """
    from migrations.survey import list_code_in_use
    from runlane.cli.startup import require_database
    from runlane.db.connection import COMMAND_TIMEOUT_S, open_connection
    from runlane.maintenance.migrate import inspect_database

    await require_database(settings, "database_system_url")
    async with open_connection(settings.database_system_url, statement_timeout_s=COMMAND_TIMEOUT_S) as conn:
        state = await inspect_database(conn)
        return state, [] if state.is_current or state.is_empty else await list_code_in_use(conn)


def print_rebuilds(in_use: Sequence[CodeInUse], image_by_host: Mapping[str, str]) -> None:
    if in_use:
        note("The workers of these applications need this version of Runlane. Rebuild their images with it:")
    for code in in_use:
        note(f"  {code.name}")
        if images := _list_images(code, image_by_host):
            note(f"    Images:          {', '.join(images)}")
        note(f"    Online workers:  {', '.join(code.workers) or 'none'}")
        note(f"    Unfinished runs: {len(code.runs)}")
        for run_id in code.runs[:MAX_LISTED_RUNS]:
            note(f"      {run_id}")
        if len(code.runs) > MAX_LISTED_RUNS:
            note("      `runlane admin migrate --check --json` lists the others.")


def _parse_image(text: str) -> tuple[str, str]:
    host, _, image = text.partition("=")
    if not (host and image):
        raise CommandError(f"Invalid --image {text!r}. Use HOST=IMAGE, as in web-1=shop:v2.", ExitCode.USAGE)
    return host, image


def _list_images(code: CodeInUse, image_by_host: Mapping[str, str]) -> list[str]:
    from runlane.work.draining import is_on_host

    hosts = [host for host in image_by_host if any(is_on_host(worker, host) for worker in code.workers)]
    return sorted({image_by_host[host] for host in hosts})


async def migrate_database(
    settings: Settings,
    apply_migrations: Callable[[], Awaitable[None]] | None = None,
    *,
    enable_noop: bool = False,
) -> None:
    """Migrate the database, and create the workers' roles, the scan tools and the S3 buckets. Idempotent.

    Migrations run in this process, unless `apply_migrations` runs them in another way.
    """
    from runlane.cli.commands.credentials import sync_roles
    from runlane.cli.startup import require_database
    from runlane.clients.storage import Storage
    from runlane.core import names
    from runlane.db.connection import open_pool
    from runlane.maintenance.built_in_tools import seed_tools
    from runlane.maintenance.migrate import upgrade

    await require_database(settings, "database_url")
    await require_database(settings, "database_system_url")
    if apply_migrations:
        await apply_migrations()
    else:
        await upgrade(settings.database_url)
    await sync_roles(settings)
    pool = await open_pool(settings.database_system_url, size=1, name="runlane-cli")
    try:
        await seed_tools(pool, enable_noop=enable_noop)
    finally:
        await pool.close()
    if settings.s3_endpoint:
        for bucket in names.BUCKETS:
            await Storage(settings.storage, bucket).ensure_bucket()
