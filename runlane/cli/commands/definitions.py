"""The `runlane config definition` commands."""

import os
import shlex
import subprocess
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Annotated, Final

import typer

from runlane.cli.client import Json, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, Limit, Reason, Sort, read_definition
from runlane.cli.output import Column, Listing, note, print_json, print_list, print_result
from runlane.core.errors import RunlaneError

app = typer.Typer(no_args_is_help=True, help="Manage scan definitions and their event triggers.")

PATH: Final = "/v1/definitions"
COLUMNS = (
    Column("ID", "id"), Column("NAME", "name"), Column("VERSION", "version"), Column("TRIGGERS", "body.on"),
    Column("WAITING EVENTS", "waiting_events"), Column("CREATED", "created_at"),
    Column("BUILT-IN", "builtin"),
)  # fmt: skip

DefinitionName = Annotated[str, typer.Argument(help="Definition name, ID or @last.")]


@app.command("save")
def save(
    file: Annotated[str, typer.Argument(help="A YAML or JSON file, or - for standard input.")],
    as_json: JsonFlag = False,
) -> None:
    """Save a new version of a scan definition.

    If the definition lists events under its `on` key, those events start the run automatically.
    """
    with open_client() as client:
        saved = client.put(PATH, {"definition": read_definition(f"@{file.removeprefix('@')}")})
    print_result(saved, f"Saved definition {saved['name']}, version {saved['version']}.", as_json=as_json)
    for warning in get_field(saved, "warnings", list[str]):
        note(f"warning: {warning}")


@app.command("edit")
def edit(definition: DefinitionName = "@last", as_json: JsonFlag = False) -> None:
    """Open a scan definition in $VISUAL or $EDITOR and save it. Rename a built-in one to save a copy."""
    import yaml

    text = yaml.safe_dump(_find(definition)["body"], sort_keys=False)
    with NamedTemporaryFile("w", suffix=".yaml", delete=False) as file:
        file.write(text)
    path, editor = Path(file.name), os.environ.get("VISUAL") or os.environ.get("EDITOR") or "vi"
    hint = f"edit {path}, then runlane config definition save {path}"
    try:
        subprocess.run([*shlex.split(editor), path], check=True)  # The user's own editor.
    except (OSError, ValueError, subprocess.CalledProcessError) as error:
        raise CommandError(f"The editor {editor!r} failed: {error}", ExitCode.USAGE, hint=hint) from error
    try:
        if path.read_text() == text:
            note("Nothing was changed.")
        else:
            save(str(path), as_json)
    except (CommandError, RunlaneError):
        note(f"Your changes are not saved. To keep them, {hint}")
        raise
    path.unlink()


@app.command("list")
def list_definitions(limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False) -> None:
    """List saved and built-in scan definitions."""
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json), extra_rows=list(_builtin().values()))


@app.command("show")
def show(definition: DefinitionName = "@last", as_json: JsonFlag = False) -> None:
    """Show the current version of a scan definition, in a form that `save` accepts."""
    import yaml

    found = _find(definition)
    if as_json:
        print_json(found)
        return
    print(f"# Version {found['version']} of {found['id']}" if found["id"] else "# Built in")
    print(yaml.safe_dump(found["body"], sort_keys=False), end="")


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


def _find(definition: str) -> Json:
    with open_client() as client:
        return _builtin().get(definition) or client.get(f"{PATH}/{client.resolve_name(PATH, definition)}")


def _builtin() -> dict[str, Json]:
    """Return the built-in scan definitions by name, in the JSON format that the API uses for saved ones."""
    from runlane.registry.definitions.builtin import BUILTIN

    common: Json = {"id": None, "version": None, "created_at": None, "builtin": True}
    return {name: {**common, "name": name, "body": each.as_json()} for name, each in BUILTIN.items()}
