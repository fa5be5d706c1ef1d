"""The `runlane` command line.

Commands import heavy dependencies lazily, so that `--help` is fast and each process loads only what it uses.
"""

import atexit
import copy
import gc
import sys
from collections.abc import Callable
from functools import cache
from typing import Annotated, Final

import typer

from runlane.cli.commands import (
    blackouts,
    checks,
    config_profiles,
    connection,
    connectors,
    dead_letters,
    definitions,
    events,
    exclusions,
    findings,
    groups,
    imports,
    integrations,
    inventory,
    jobs,
    keys,
    knowledge,
    lanes,
    limits,
    local,
    members,
    networks,
    notifications,
    operations,
    pauses,
    processes,
    projects,
    rates,
    runs,
    scan,
    schedules,
    secrets,
    statistics,
    sweeps,
    targets,
    tools,
    work,
    workers,
)
from runlane.cli.errors import CommandError, ExitCode, from_runlane_error
from runlane.cli.help import RootGroup
from runlane.cli.output import print_error
from runlane.core.errors import RunlaneError
from runlane_sdk.errors import NotConfigured

GC_THRESHOLD: Final = 50_000
"""With the default of 700, garbage collection takes a sixth of the startup time."""

app = typer.Typer(
    name="runlane",
    cls=RootGroup,
    help="Scan your attack surface, triage findings and run background tasks.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)
local.register(app)
scan.register(app)
processes.register(app)
app.add_typer(runs.app, name="run")
app.add_typer(definitions.app, name="definition")
app.add_typer(checks.app, name="check")
app.add_typer(config_profiles.app, name="config-profile")
app.add_typer(secrets.app, name="secret")
app.add_typer(integrations.app, name="integration")
app.add_typer(connectors.app, name="connector")
app.add_typer(schedules.app, name="schedule")
app.add_typer(runs.step_app, name="step")
app.add_typer(jobs.app, name="job")
app.add_typer(operations.app, name="operation")
app.add_typer(notifications.app, name="notification")
app.add_typer(pauses.app, name="pause")
app.add_typer(limits.app, name="limit")
app.add_typer(rates.app, name="rate")
app.add_typer(exclusions.app, name="exclusion")
app.add_typer(blackouts.app, name="blackout")
app.add_typer(targets.app, name="target")
app.add_typer(groups.app, name="group")
app.add_typer(projects.app, name="project")
app.add_typer(networks.app, name="network")
app.add_typer(tools.app, name="tool")
app.add_typer(workers.app, name="worker")
app.add_typer(sweeps.app, name="sweep")
app.add_typer(events.app, name="event")
app.add_typer(dead_letters.app, name="dlq")
app.add_typer(lanes.app, name="lane")
app.add_typer(knowledge.app, name="knowledge")
app.add_typer(findings.exposure_app, name="exposure")
app.add_typer(work.app, name="work")
app.command("sign-in")(keys.sign_in)
app.add_typer(members.app, name="member")
app.add_typer(members.session_app, name="session")
app.add_typer(members.group_app, name="permission-group")
app.add_typer(keys.key_app, name="key")
app.add_typer(keys.workspace_app, name="workspace")
app.command("login")(connection.login)
app.command("status")(connection.status)
app.command("import")(imports.import_files)
inventory.register(app)
app.add_typer(findings.app, name="finding")
app.command("report")(findings.report)
statistics.register(app)


def _version(requested: bool) -> None:
    if requested:
        from importlib.metadata import version

        print(version("runlane"))
        raise typer.Exit


@app.callback()
def _options(
    _: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Scan your attack surface, triage findings and run background tasks."""


@cache
def _app_for(command: str) -> typer.Typer:
    """Build the CLI with only the given top-level command, which starts faster than building them all."""
    # Building all commands would take 70 ms and 7 MiB.
    reduced = copy.copy(app)
    reduced.registered_commands = [info for info in app.registered_commands if info.name == command]
    reduced.registered_groups = [info for info in app.registered_groups if info.name == command]
    return reduced if reduced.registered_commands or reduced.registered_groups else app


def main() -> None:
    """Run the CLI."""
    run_command(_app_for(sys.argv[1] if len(sys.argv) > 1 else ""))


def run_command(command: Callable[[], object]) -> None:
    """Run `command` as the process's main function, and map its errors to an `ExitCode`."""
    gc.set_threshold(GC_THRESHOLD)
    atexit.register(gc.freeze)  # Collecting the imported modules at exit would take most of a second.
    try:
        command()
    except CommandError as error:
        print_error(error)
        raise SystemExit(error.exit_code) from None
    except NotConfigured as error:
        print_error(CommandError(error.detail, ExitCode.USAGE))
        raise SystemExit(ExitCode.USAGE) from None
    except RunlaneError as error:
        failure = from_runlane_error(error)
        print_error(failure)
        raise SystemExit(failure.exit_code) from None
