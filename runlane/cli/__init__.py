# ruff: noqa: E402  # The import path is corrected first.
"""The `runlane` command line.

Commands import heavy dependencies lazily, so that `--help` is fast and each process loads only what it uses.
"""

import atexit
import copy
import errno
import gc
import os
import sys
from collections.abc import Callable
from functools import cache
from typing import Annotated, Final

from runlane.core.processes import prefer_own_packages

prefer_own_packages()  # Before the first import of a library.

import typer

from runlane.cli.commands import (
    advisories,
    api,
    checks,
    connection,
    connectors,
    credentials,
    declarations,
    events,
    exclusions,
    findings,
    imports,
    integrations,
    inventory,
    jobs,
    keys,
    local,
    members,
    migration,
    networks,
    notifications,
    pauses,
    processes,
    projects,
    restore,
    runs,
    scan,
    schedules,
    secrets,
    sources,
    sweeps,
    targets,
    tools,
    work,
    workers,
    workflows,
)
from runlane.cli.errors import CommandError, ExitCode, from_runlane_error
from runlane.cli.help import RootGroup
from runlane.cli.output import print_error
from runlane.cli.packages import describe_missing_server, lacks_server_extra
from runlane.core.errors import RunlaneError
from runlane_sdk.errors import NotConfigured

GC_THRESHOLD: Final = 50_000
"""With the default of 700, garbage collection takes a sixth of the startup time."""

app = typer.Typer(
    name="runlane",
    cls=RootGroup,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)


def _group(summary: str) -> typer.Typer:
    return typer.Typer(no_args_is_help=True, help=summary)


_COMMANDS: Final[dict[str, typer.Typer | Callable[..., None]]] = {
    "scan": scan.scan,
    "demo": local.demo,
    "up": local.up,
    "down": local.down,
    "doctor": local.doctor,
    "status": connection.status,
    "connect": connection.connect,
    "sign-in": keys.sign_in,
    "target": targets.app,
    "target network": networks.app,
    "target source": sources.app,
    "workflow": workflows.app,
    "event": events.app,
    "run": runs.app,
    "run import": imports.import_files,
    "run step": runs.step_app,
    "job": jobs.app,
    "schedule": schedules.app,
    "config": _group("Manage checks, connectors and secrets."),
    "config check": checks.app,
    "config connector": connectors.app,
    "config secret": secrets.app,
    "policy": _group("Keep hosts out of scans, pause scanning, or declare what is public."),
    "policy exclusion": exclusions.app,
    "policy exposure": declarations.app,
    "policy pause": pauses.app,
    "finding": findings.app,
    "host": inventory.app,
    "host service": inventory.service_app,
    "project": projects.app,
    "report": findings.report,
    "notification": notifications.app,
    "integration": integrations.app,
    "advisory": advisories.app,
    "work": work.app,
    "worker": workers.app,
    "worker verify": tools.verify,
    "api": api.api,
    "admin": _group("Operate an installation: workspaces, members, keys, maintenance and servers."),
    "admin init": migration.init,
    "admin migrate": migration.migrate,
    "admin restored": restore.restored,
    "admin forget-host": processes.forget_host,
    "admin docs": local.docs,
    "admin workspace": keys.workspace_app,
    "admin member": members.app,
    "admin key": keys.key_app,
    "admin credential": credentials.app,
    "admin sweep": sweeps.app,
    "admin serve": _group("Run one server process of a deployment."),
    "admin serve api": processes.api,
    "admin serve gateway": processes.gateway,
    "admin serve lanes": processes.lanes,
    "admin serve core": processes.core,
    "admin serve results": processes.results,
}
"""Commands and groups by their path, parents first. A group's module defines its verbs."""


def _register_commands() -> None:
    parents = {"": app}
    for path, command in _COMMANDS.items():
        parent, _, name = path.rpartition(" ")
        if isinstance(command, typer.Typer):
            parents[parent].add_typer(command, name=name)
            parents[path] = command
        else:
            parents[parent].command(name)(command)


_register_commands()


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
    """Runlane is a self-hosted engine for durable Python workflows and background tasks, built on Temporal.
    It includes an attack-surface scanner.
    """


@cache
def _app_for(command: str) -> typer.Typer:
    """Build the CLI with only the given top-level command, which starts faster than building them all."""
    # Building all commands would take 70 ms and 7 MiB.
    reduced = copy.copy(app)
    reduced.registered_commands = [info for info in app.registered_commands if info.name == command]
    reduced.registered_groups = [info for info in app.registered_groups if info.name == command]
    return reduced if reduced.registered_commands or reduced.registered_groups else app


def _check_arguments(arguments: list[str]) -> None:
    """Refuse an argument that is not UTF-8, unless it names a file, whose name can be any bytes."""
    for argument in arguments:
        try:
            argument.encode()
        except UnicodeEncodeError:
            if not any(map(os.path.exists, (argument, argument.removeprefix("@")))):
                message = (
                    f"The argument {os.fsencode(argument)!r:.80} is not UTF-8. Convert it, as with iconv."
                )
                raise CommandError(message, ExitCode.USAGE) from None


def main() -> None:
    """Run the CLI, and map its errors to an `ExitCode`."""
    gc.set_threshold(GC_THRESHOLD)
    atexit.register(gc.freeze)  # Collecting the imported modules at exit would take most of a second.
    try:
        _check_arguments(sys.argv[1:])
        _app_for(sys.argv[1] if len(sys.argv) > 1 else "")()
    except CommandError as error:
        print_error(error)
        raise SystemExit(error.exit_code) from None
    except ModuleNotFoundError as error:
        if not lacks_server_extra():
            raise
        print_error(describe_missing_server(error))
        raise SystemExit(ExitCode.USAGE) from None
    except NotConfigured as error:
        print_error(CommandError(error.detail, ExitCode.USAGE))
        raise SystemExit(ExitCode.USAGE) from None
    except RunlaneError as error:
        failure = from_runlane_error(error)
        print_error(failure)
        raise SystemExit(failure.exit_code) from None
    except (UnicodeDecodeError, UnicodeEncodeError) as error:  # From standard input, a file or a variable.
        message = f"Some text is not valid {error.encoding} ({error.reason}). Check the command's input."
        print_error(CommandError(message, ExitCode.USAGE))
        raise SystemExit(ExitCode.USAGE) from None
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        print_error(CommandError("The disk is full. Free some space, and try again.", ExitCode.UNEXPECTED))
        raise SystemExit(ExitCode.UNEXPECTED) from None
