"""The `runlane definition` commands."""

from typing import Annotated, Final

import typer

from runlane.cli.client import Json, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, Limit, Reason, Sort, read_definition
from runlane.cli.output import Column, Listing, print_fields, print_json, print_list, print_result

app = typer.Typer(no_args_is_help=True, help="Manage scan definitions and their event triggers.")

PATH: Final = "/v1/definitions"
COLUMNS = (
    Column("ID", "id"), Column("NAME", "name"), Column("VERSION", "version"), Column("TRIGGERS", "body.on"),
    Column("CREATED", "created_at"), Column("BUILT-IN", "builtin"),
)  # fmt: skip
VERSION_COLUMNS = (
    Column("VERSION", "version"), Column("SAVED", "saved_at"), Column("BY", "saved_by"),
    Column("TRIGGERS", "body.on"),
)  # fmt: skip

DefinitionName = Annotated[str, typer.Argument(help="Definition name, ID or @last.")]


@app.command("save")
def save(
    file: Annotated[str, typer.Argument(help="@file with a definition (YAML or JSON).")],
    as_json: JsonFlag = False,
) -> None:
    """Save a new version of a scan definition (the steps of a scan).

    If the definition lists events under its `on` key, those events start the scan automatically.
    """
    if not file.startswith("@"):
        raise CommandError(f"Prefix the name of the definition file with @, as in @{file}.", ExitCode.USAGE)
    with open_client() as client:
        saved = client.put(PATH, {"definition": read_definition(file)})
    print_result(saved, f"Saved definition {saved['name']}, version {saved['version']}.", as_json=as_json)


@app.command("list")
def list_definitions(limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False) -> None:
    """List saved and built-in scan definitions."""
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json), extra_rows=list(_builtin().values()))


@app.command("show")
def show(definition: DefinitionName = "@last", as_json: JsonFlag = False) -> None:
    """Show the current version of a scan definition."""
    import json

    with open_client() as client:
        found = _builtin().get(definition) or client.get(f"{PATH}/{client.resolve_name(PATH, definition)}")
    if as_json:
        print_json(found)
        return
    print_fields([(key.upper(), found[key]) for key in ("id", "name", "version", "created_at")])
    print(json.dumps(found["body"], indent=2))


@app.command("versions")
def versions(
    definition: DefinitionName = "@last", limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False
) -> None:
    """List the versions of a saved scan definition, newest first."""
    with open_client() as client:
        path = f"{PATH}/{client.resolve_name(PATH, definition)}/versions"
    print_list(Listing(path, VERSION_COLUMNS, limit, sort, as_json))


@app.command("delete")
def delete(
    definition: DefinitionName,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Delete a saved scan definition. Existing runs continue."""
    with open_client() as client:
        result = client.delete(f"{PATH}/{client.resolve_name(PATH, definition)}", reason)
    print_result(result, f"Deleted definition {result['name']}.", as_json=as_json)


def _builtin() -> dict[str, Json]:
    """Return the built-in scan definitions by name, in the JSON format that the API uses for saved ones."""
    from runlane.registry.definitions.model import BUILTIN

    common: Json = {"id": None, "version": None, "created_at": None, "builtin": True}
    return {name: {**common, "name": name, "body": each.as_json()} for name, each in BUILTIN.items()}
