"""The `runlane worker verify` command."""

from dataclasses import asdict
from typing import Annotated

import typer

from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag
from runlane.cli.output import escape_controls, print_json


def verify(
    programs: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[PROGRAM]...", help="Programs that must work. Defaults to the installed ones."
        ),
    ] = None,
    base: Annotated[str, typer.Option("--base", help="Loopback network of the lab.")] = "127.7.1.0/24",
    as_json: JsonFlag = False,
) -> None:
    """Test this host's external scanner programs against a local lab.

    Run it on the scan worker's host, as the worker's user. Exit code 10 means that a program failed.
    """
    import asyncio

    from runlane.local.doctor.programs import TOOLSETS, Verdict, verify_programs
    from runlane.telemetry.logs import configure

    if unknown := set(programs or ()) - set(TOOLSETS):
        raise CommandError(f"Unknown program {min(unknown)!r}. Use: {', '.join(TOOLSETS)}.", ExitCode.USAGE)
    configure("console", "warning")
    results = asyncio.run(verify_programs(programs or TOOLSETS, base))
    if as_json:
        print_json({"items": [asdict(each) for each in results]})
    else:
        for each in results:
            print(escape_controls(f"{each.tool:11}{each.verdict:9}{each.version or '':8} {each.detail}"))
    if any(
        each.verdict is Verdict.FAILED or (programs and each.verdict is Verdict.MISSING) for each in results
    ):
        raise typer.Exit(ExitCode.CHECK_FAILED)
