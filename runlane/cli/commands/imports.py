"""The `runlane run import` command."""

import os
import sys
import time
from contextlib import nullcontext
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Final

import typer

from runlane.cli.choices import choices
from runlane.cli.client import ApiClient, Json, Query, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag
from runlane.cli.output import escape_controls, note, print_error, print_json
from runlane.core import names

_UPLOAD_TIMEOUT_S: Final = 600.0
_MAX_POLL_S: Final = 1.0


def import_files(
    paths: Annotated[list[Path], typer.Argument(metavar="FILE...", help="Files, or - for standard input.")],
    scan_format: Annotated[
        str | None,
        typer.Option(
            "--format",
            help=f"{choices('runlane.scanning.tools.scan_files:ScanFormat')}. Detected by default.",
        ),
    ] = None,
    network: Annotated[
        str | None, typer.Option("--network", help="The internal network that was scanned, by name or ID.")
    ] = None,
    date_order: Annotated[
        str | None,
        typer.Option(
            "--date-order",
            help=f"{choices('runlane.core.table_dates:DateOrder')}, for CSV dates such as 02/03/2030. "
            "By default, the other rows decide.",
        ),
    ] = None,
    existing_only: Annotated[
        bool,
        typer.Option(
            "--existing-only",
            help="Reject records of hosts that are not targets yet, instead of creating targets.",
        ),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Import results of nmap, nuclei, httpx, naabu or subfinder, or findings as CSV.

    Files must be XML for nmap and JSON for the other tools. CSV needs the columns Title, Severity and
    Location. Each file appears as a run, although nothing is scanned. Existing findings and services stay
    open even if a file does not mention them. A malformed file is skipped, and the others are still imported.
    The command fails if a record could not be read, after importing the other records.
    """
    options = {"format": scan_format, "network": network, "create_targets": str(not existing_only).lower()}
    options["date_order"] = date_order
    results: list[Json] = []
    exit_code = ExitCode.OK
    with open_client() as client:
        for path in paths:
            try:
                result = _import_file(client, path, {name: value for name, value in options.items() if value})
            except CommandError as error:
                if error.exit_code not in (ExitCode.USAGE, ExitCode.REFUSED, ExitCode.RUN_FAILED):
                    raise
                exit_code = error.exit_code
                print_error(CommandError(f"{path}: {error}", exit_code, cause=error.cause, hint=error.hint))
                results.append({"file": str(path), "error": str(error)})
                continue
            results.append(result)
            if not as_json:
                _print_summary(result)
            if result["unreadable"]:
                exit_code = exit_code or ExitCode.RUN_FAILED
                message = f"{path}: Unreadable records: {result['unreadable']}. Correct them, and retry."
                print_error(CommandError(message, ExitCode.RUN_FAILED))
    if as_json:
        print_json(results)
    elif any(result.get("targets_created") for result in results):
        note(
            "The import created new targets. They are scanned only if you select them for a run. "
            "List them with: runlane target list --tag imported"
        )
    raise typer.Exit(exit_code)


def _import_file(client: ApiClient, path: Path, options: Query) -> Json:
    try:
        with nullcontext(sys.stdin.buffer) if str(path) == "-" else path.open("rb") as file:
            content = file.read(names.MAX_IMPORT_BYTES + 1)
            modified_at = datetime.fromtimestamp(os.fstat(file.fileno()).st_mtime or time.time(), UTC)
    except OSError as error:
        raise CommandError(f"Cannot read the file: {error.strerror}.", ExitCode.USAGE) from error
    if len(content) > names.MAX_IMPORT_BYTES:
        message = f"The file exceeds {names.MAX_IMPORT_BYTES >> 20} MiB. Split it into smaller files."
        raise CommandError(message, ExitCode.REFUSED)
    name = "".join(filter(str.isprintable, f"import {path.name}"))[:100]
    query = {**options, "name": name, "observed_at": modified_at.isoformat()}
    started = client.request(
        "POST", names.IMPORTS_PATH, params=query, content=content, timeout=_UPLOAD_TIMEOUT_S
    )
    return {"file": str(path), **started, **_wait_for_import(client, started["run_id"], path)}


def _wait_for_import(client: ApiClient, run_id: object, path: Path) -> Json:
    delay_s = 0.05
    while (summary := client.get(f"{names.IMPORTS_PATH}/{run_id}"))["status"] == "running":
        if delay_s < _MAX_POLL_S <= 1.5 * delay_s:
            note(
                f"Waiting for run {run_id} to import {path}. "
                "If you press Ctrl-C, the import continues in the background."
            )
        time.sleep(delay_s := min(1.5 * delay_s, _MAX_POLL_S))
    if summary["unmerged_jobs"]:
        message = (
            f"The import is incomplete: {summary['unmerged_jobs']} of its jobs failed or were cancelled. "
            "Try again."
        )
        raise CommandError(message, ExitCode.RUN_FAILED, hint=f"runlane job list --run {run_id}")
    return summary


def _print_summary(result: Json) -> None:
    counts = "{read} read = {merged} merged ({new} new) + {duplicate} duplicate + {rejected} rejected"
    print(f"{escape_controls(result['file'])} ({result['format'] or 'empty'}): {counts.format_map(result)}")
    for reason, count in get_field(result, "reasons", dict[str, int]).items():
        print(f"  {count} rejected. {escape_controls(reason)}")
    for warning, count in get_field(result, "warnings", dict[str, int]).items():
        print(f"  {count} incomplete. {escape_controls(warning)}")
    print(f"  Imported as run {result['run_id']}; targets created: {result['targets_created']}")
