"""The `runlane policy pause` commands, which keep new scan jobs from starting."""

import typer

from runlane.cli.client import ApiClient, Json, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, PlatformFlag, Reason, Toolset
from runlane.cli.output import Column, print_all, print_result

app = typer.Typer(no_args_is_help=True, help="Pause and resume job dispatch.")

COLUMNS = (
    Column("ID", "id"), Column("LEVEL", "level"), Column("RUN", "run_id"), Column("TOOLSET", "toolset"),
    Column("BY", "created_by"), Column("SINCE", "created_at"), Column("REASON", "reason"),
)  # fmt: skip


@app.command("list")
def list_pauses(platform: PlatformFlag = False, as_json: JsonFlag = False) -> None:
    """List the active pauses that keep scan jobs from starting."""
    print_all(_path(platform), COLUMNS, as_json=as_json)


@app.command("create")
def create(
    toolset: Toolset = None, platform: PlatformFlag = False, reason: Reason = None, as_json: JsonFlag = False
) -> None:
    """Stop new scan jobs from starting. Running jobs finish.

    The pause can cover a workspace, one toolset or the whole platform.
    """
    body: Json = {"reason": reason}
    if toolset is not None:
        body["toolset"] = toolset
    with open_client() as client:
        result = client.post(_path(platform, toolset), body)
    print_result(result, f"Paused {_describe(result)}.", as_json=as_json)


@app.command("delete")
def delete(
    toolset: Toolset = None, platform: PlatformFlag = False, reason: Reason = None, as_json: JsonFlag = False
) -> None:
    """Delete a pause, so that jobs start again. Pass the same options as when you created it."""
    path = _path(platform, toolset)
    with open_client() as client:
        result = client.delete(f"{path}/{_find(client, path, toolset)}", reason)
    print_result(result, f"Resumed {_describe(result)}.", as_json=as_json)


def _path(platform: bool, toolset: str | None = None) -> str:
    if platform and toolset is not None:
        raise CommandError("--platform cannot be combined with --toolset.", ExitCode.USAGE)
    return "/v1/platform/pauses" if platform else "/v1/pauses"


def _find(client: ApiClient, path: str, toolset: str | None) -> object:
    level = "platform" if path.startswith("/v1/platform") else "workspace" if toolset is None else "toolset"
    for row in get_field(client.get(path), "items", list[Json]):
        if row["level"] == level and row["toolset"] == toolset:
            return row["id"]
    raise CommandError(
        f"Scanning is not paused for {toolset or f'the {level}'}, so there is no pause to delete.",
        ExitCode.NOT_FOUND,
        hint="runlane policy pause list",
    )


def _describe(pause: Json) -> str:
    return f"{pause['level']} {pause['toolset'] or ''}".strip()
