"""The `runlane worker verify` command."""

from dataclasses import asdict
from typing import Annotated

import typer

from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag
from runlane.cli.output import escape_controls, print_json


def verify(
    required: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[TOOLSET]...", help="Toolsets that must work. Defaults to the installed ones."
        ),
    ] = None,
    base: Annotated[str, typer.Option("--base", help="Loopback network of the lab.")] = "127.7.1.0/24",
    as_json: JsonFlag = False,
) -> None:
    """Test this host's scan tools against a local lab.

    Run it on the scan worker's host, as the worker's user. Exit code 10 means that a tool failed.
    """
    import asyncio

    from runlane.local.doctor.programs import Verdict, verify_programs
    from runlane.scanning.catalog import TOOLS
    from runlane.telemetry.logs import configure

    toolsets = sorted({tool.toolset for tool in TOOLS.values()})
    if unknown := set(required or ()) - set(toolsets):
        raise CommandError(f"Unknown toolset {min(unknown)!r}. Use: {', '.join(toolsets)}.", ExitCode.USAGE)
    configure("console", "warning")
    results = asyncio.run(verify_programs(required or toolsets, base))
    if as_json:
        print_json({"items": [asdict(each) for each in results]})
    else:
        for each in results:
            print(escape_controls(f"{each.tool:11}{each.verdict:9}{each.version or '':8} {each.detail}"))
    if any(
        each.verdict is Verdict.FAILED or (required and each.verdict is Verdict.MISSING) for each in results
    ):
        raise typer.Exit(ExitCode.CHECK_FAILED)
