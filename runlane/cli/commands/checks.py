"""The `runlane config check` commands."""

from typing import Annotated

import typer

from runlane.cli.options import JsonFlag
from runlane.cli.output import Column, print_json, print_rows

app = typer.Typer(
    no_args_is_help=True, help="List the built-in vulnerability checks, and test your own checks."
)

_COLUMNS = (
    Column("CHECK", "id"), Column("SEVERITY", "severity"), Column("NAME", "name"),
    Column("TESTED WITH", "tested_with"),
)  # fmt: skip


@app.command("list")
def list_checks(as_json: JsonFlag = False) -> None:
    """List the built-in checks. With --json, include their requests and patterns."""
    from dataclasses import asdict

    from runlane.scanning.tools.checks import builtin_checks

    rows = [asdict(check) for check in builtin_checks().values()]
    if as_json:
        print_json(rows)
    else:
        print_rows(rows, _COLUMNS)


@app.command("try")
def try_check(
    check: Annotated[str, typer.Argument(help="A check file, or the ID of a built-in check.")],
    service: Annotated[str, typer.Argument(help="HOST:PORT or a URL.")],
    default_logins: Annotated[
        bool, typer.Option("--default-logins", help="Allow a check that sends default passwords.")
    ] = False,
    intrusive: Annotated[
        bool, typer.Option("--intrusive", help="Allow a check file whose requests may change the service.")
    ] = False,
) -> None:
    """Run one check against one service, directly from this machine.

    No installation is involved, so nothing is stored, and no workspace's exclusions or rate limits apply.
    Exit codes: 0 passed, 7 inconclusive, 10 the weakness was found.
    """
    from runlane.cli.check_trial import run_trial

    raise typer.Exit(run_trial(check, service, default_logins=default_logins, intrusive=intrusive))
