"""Commands for a local installation: up, down, doctor, demo and docs."""

import asyncio
from pathlib import Path
from typing import Annotated

import typer

from runlane.cli.client import state_dir
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import (
    Allow,
    AllWorkspaces,
    AppDir,
    AppPython,
    Apps,
    EnvFile,
    JsonFlag,
    Reload,
    WorkerWorkspaces,
    export_app_options,
)
from runlane.cli.output import escape_controls, escape_lines, note, print_json, print_result

StateDir = Annotated[
    Path | None,
    typer.Option(
        "--state-dir", help="State directory; defaults to RUNLANE_STATE_DIR or the nearest .runlane."
    ),
]


def up(
    allow: Allow = None,
    state: StateDir = None,
    detach: Annotated[
        bool, typer.Option("--detach", help="Run in the background until `runlane down`.")
    ] = False,
    feeds: Annotated[
        bool | None,
        typer.Option(
            "--feeds/--no-feeds",
            help="Turn automatic updates of public CVE data on or off. If you pass neither option, "
            "Runlane asks once you scan.",
        ),
    ] = None,
    apps: Apps = None,
    app_dir: AppDir = None,
    python: AppPython = None,
    reload: Reload = False,
    env_file: EnvFile = None,
    workspaces: WorkerWorkspaces = None,
    all_workspaces: AllWorkspaces = False,
) -> None:
    """Run Runlane and its servers locally until Ctrl-C."""
    from runlane.cli.feed_choice import ask_before_up
    from runlane.cli.platform import PlatformOptions, copy_as_fork_server
    from runlane.cli.up import fork_supervisor, run_up
    from runlane.work.credentials import WorkspaceChoice

    export_app_options(apps, app_dir, env_file)
    folder = state or state_dir()
    load_feeds = ask_before_up(folder) if feeds is None else feeds
    parent = fork_supervisor() if detach else None
    options = PlatformOptions(
        folder,
        tuple(allow or ()),
        is_compact=True,
        replaces_frozen=True,
        fork_server=copy_as_fork_server(folder),
        python=python or "",
        reload=reload,
        workspaces=WorkspaceChoice(workspaces or (), all_workspaces),
    )
    asyncio.run(run_up(options, parent=parent, load_feeds=load_feeds))


def down(state: StateDir = None, as_json: JsonFlag = False) -> None:
    """Stop the local installation and keep its data."""
    from runlane.cli.draining import announce_down
    from runlane.local.embedded.shutdown import down as take_down
    from runlane.telemetry.logs import configure

    configure("console", "warning")
    asyncio.run(announce_down(state or state_dir()))
    stopped = asyncio.run(take_down(state or state_dir()))
    print_result(
        {"stopped": stopped},
        f"Stopped {', '.join(stopped)}." if stopped else "Nothing was running.",
        as_json=as_json,
    )


def doctor(
    invariants: Annotated[
        bool, typer.Option("--invariants", help="Also check data consistency (read-only).")
    ] = False,
    at_rest: Annotated[
        bool,
        typer.Option("--at-rest", help="With --invariants, add checks that require an idle system."),
    ] = False,
    state: StateDir = None,
    as_json: JsonFlag = False,
) -> None:
    """Check servers, schema and settings. Exits with code 10 if a check fails."""
    from api.health.model import list_failures
    from runlane.cli.doctor import STATUS_SYMBOLS, run_doctor

    checks = asyncio.run(run_doctor(state or state_dir(), invariants=invariants, at_rest=at_rest))
    if as_json:
        print_json([{"name": each.name, "level": each.level, "detail": each.detail} for each in checks])
    else:
        for check in checks:
            symbol = STATUS_SYMBOLS[check.level]
            print(f"{symbol} {escape_controls(check.name):<20} {escape_lines(check.detail, indent=23)}")
    if list_failures(checks):
        raise typer.Exit(ExitCode.CHECK_FAILED)


def demo(
    reopen: Annotated[
        bool,
        typer.Option(
            "--open",
            help="Reopen the last demo so that you can explore it in the web console. Stop with Ctrl-C.",
        ),
    ] = False,
    base: Annotated[
        str, typer.Option("--base", help="Loopback network for the demo's simulated hosts.")
    ] = "127.7.0.0/24",
    state: Annotated[
        Path | None,
        typer.Option(
            "--state-dir",
            help="Where the demo keeps its data. Defaults to `demo` inside the usual state directory.",
        ),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Run a demo: a workflow survives a worker crash, and a scan finds vulnerabilities in a test network."""
    from runlane.cli.demo.command import DemoOptions, run_demo

    options = DemoOptions(state or state_dir() / "demo", base, is_reopened=reopen, is_json=as_json)
    if not asyncio.run(run_demo(options)):
        raise typer.Exit(ExitCode.RUN_FAILED)


def docs(
    check: Annotated[
        bool, typer.Option("--check", help="Write nothing; fail if a file would change.")
    ] = False,
    folder: Annotated[Path, typer.Option(help="Root of the repository.")] = Path(),
) -> None:
    """Regenerate the reference docs and .env.example in Runlane's source code."""
    if not (folder / "runlane/cli/docs.py").is_file():  # Another project has its own .env.example.
        raise CommandError(
            f"{folder.resolve()} is not a checkout of Runlane. Run this command in one, or pass --folder.",
            ExitCode.USAGE,
        )
    from runlane.cli.docs import write_docs

    changed = write_docs(folder, is_check=check)
    if check and changed:
        names = ", ".join(str(path) for path in changed)
        raise CommandError(
            f"These generated files are out of date: {names}.",
            ExitCode.CHECK_FAILED,
            hint="runlane admin docs",
        )
    for path in changed:
        note(f"Wrote {path}.")
