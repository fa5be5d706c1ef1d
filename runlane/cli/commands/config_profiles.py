"""The `runlane config profile` commands."""

from typing import Annotated, Final

import typer

from runlane.cli.client import Json, open_client
from runlane.cli.options import JsonFlag, Limit, Reason, Sort, parse_options
from runlane.cli.output import Column, Listing, print_list, print_result

app = typer.Typer(no_args_is_help=True, help="Manage reusable sets of tool options.")

PATH: Final = "/v1/config-profiles"
COLUMNS = (
    Column("ID", "id"), Column("TOOL", "tool_id"), Column("NAME", "name"), Column("OPTIONS", "options"),
)  # fmt: skip


@app.command("save")
def save(
    tool: Annotated[str, typer.Argument(help="Tool name.")],
    name: Annotated[str, typer.Argument(help="Name that steps use in `config_profile`.")],
    options: Annotated[
        list[str] | None, typer.Option("--set", help="OPTION=VALUE, with a JSON or text value. Repeatable.")
    ] = None,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Create or replace a config profile."""
    values = parse_options([f"{tool}.{text}" for text in options or ()]).get(tool, {})
    with open_client() as client:
        body: Json = {"tool": tool, "name": name, "options": values, "reason": reason}
        result = client.put(PATH, body)
    print_result(result, f"Saved profile {result['name']} for {result['tool_id']}.", as_json=as_json)


@app.command("list")
def list_config_profiles(limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False) -> None:
    """List config profiles."""
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json))


@app.command("delete")
def delete(
    profile: Annotated[str, typer.Argument(help="Profile ID, ID suffix or @last.")],
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Delete a config profile. Existing runs are not affected."""
    with open_client() as client:
        result = client.delete(f"{PATH}/{client.resolve(PATH, profile)}", reason)
    print_result(result, f"Deleted profile {result['name']}.", as_json=as_json)
