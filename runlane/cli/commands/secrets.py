"""The `runlane config secret` commands."""

import sys
from pathlib import Path
from typing import Annotated, Final

import typer

from runlane.cli.client import Json, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, Reason
from runlane.cli.output import Column, note, print_all, print_result

app = typer.Typer(no_args_is_help=True, help="Manage encrypted secrets, such as credentials for scan tools.")

PATH: Final = "/v1/secrets"
COLUMNS = (
    Column("NAME", "name"), Column("CREATED", "created_at"), Column("REPLACED", "rotated_at"),
    Column("KEY", "key_id"), Column("DESTINATIONS", "destinations"),
)  # fmt: skip

Name = Annotated[str, typer.Argument(help="Secret name, referenced as {secret_ref: NAME}.")]


@app.command("set")
def put(
    name: Name,
    file: Annotated[
        Path | None, typer.Option("--file", help="File with the value; default: standard input.")
    ] = None,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Create or replace a secret. A trailing newline is removed from the value."""
    body: Json = {"value": _read(name, file), "reason": reason}
    with open_client() as client:
        result = client.put(f"{PATH}/{name}", body)
    print_result(result, f"Saved secret {result['name']}.", as_json=as_json)


@app.command("list")
def list_secrets(as_json: JsonFlag = False) -> None:
    """List the workspace's secrets, and where each may be sent."""
    print_all(PATH, COLUMNS, as_json=as_json)


@app.command("delete")
def delete(name: Name, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Delete a secret. Jobs that need the secret will fail when they start."""
    with open_client() as client:
        result = client.delete(f"{PATH}/{name}", reason)
    print_result(result, f"Deleted secret {result['name']}.", as_json=as_json)


def _read(name: str, file: Path | None) -> str:
    # Never accept a secret as an argument: it would appear in shell history and process lists.
    if file is None and sys.stdin.isatty():
        note(f"Enter the value of {name}, then press Ctrl-D:")
    try:
        text = sys.stdin.read() if file is None else file.read_text()
    except (OSError, UnicodeDecodeError) as error:
        raise CommandError(f"Cannot read {file or 'standard input'}: {error}", ExitCode.USAGE) from error
    return text.removesuffix("\n").removesuffix("\r")
