"""The `runlane policy pause` commands, which keep new scan jobs from starting."""

from typing import Annotated

import typer

from runlane.cli.client import ApiClient, Json, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, PlatformFlag, Reason, Toolset, with_scope
from runlane.cli.output import Column, format_scope, print_all, print_result

app = typer.Typer(no_args_is_help=True, help="Pause and resume scanning.")

COLUMNS = (
    Column("ID", "id"), Column("LEVEL", "level"), Column("RUN", "run_id"), Column("TOOLSET", "toolset"),
    Column("SCOPE", "scope", describe=format_scope), Column("BY", "created_by"),
    Column("SINCE", "created_at"), Column("REASON", "reason"),
)  # fmt: skip


@app.command("list")
def list_pauses(platform: PlatformFlag = False, as_json: JsonFlag = False) -> None:
    """List the active pauses that keep scan jobs from starting."""
    print_all(_path(platform), COLUMNS, as_json=as_json)


@app.command("create")
@with_scope
def create(
    scope: Json,
    toolset: Toolset = None,
    platform: PlatformFlag = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Stop new scan jobs from starting. Running jobs finish.

    The pause can cover some hosts, one toolset, a workspace or the whole platform.
    """
    body: Json = {"reason": reason} if platform else {"reason": reason, "toolset": toolset, "scope": scope}
    with open_client() as client:
        result = client.post(_path(platform, toolset is not None or scope), body)
    print_result(result, f"Paused {_describe(result)}. {result['continues']}", as_json=as_json)


@app.command("delete")
@with_scope
def delete(
    scope: Json,
    pause_id: Annotated[str | None, typer.Argument(metavar="[ID]", help="The pause's ID.")] = None,
    toolset: Toolset = None,
    platform: PlatformFlag = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Delete a pause so that jobs can start again.

    Pass the pause's ID, or the same options that you used to create the pause.
    """
    path = _path(platform, toolset or scope)
    with open_client() as client:
        found = client.resolve(path, pause_id) if pause_id else _find(client, path, toolset, scope)
        result = client.delete(f"{path}/{found}", reason)
    print_result(result, f"Resumed {_describe(result)}.", as_json=as_json)


def _path(platform: bool, part: object = None) -> str:
    if platform and part:
        raise CommandError("--platform cannot be combined with --toolset or a scope.", ExitCode.USAGE)
    return "/v1/platform/pauses" if platform else "/v1/pauses"


def _find(client: ApiClient, path: str, toolset: str | None, scope: Json) -> object:
    level = "platform" if path.startswith("/v1/platform") else "workspace" if toolset is None else "toolset"
    for row in get_field(client.get(path), "items", list[Json]):
        if row["level"] == level and row["toolset"] == toolset and _entries(row["scope"]) == _entries(scope):
            return row["id"]
    raise CommandError(
        f"Scanning is not paused for {format_scope(scope) if scope else toolset or f'the {level}'},"
        " so there is no pause to delete. Give the ID of any other pause.",
        ExitCode.NOT_FOUND,
        hint="runlane policy pause list",
    )


def _entries(scope: object) -> set[str]:
    entries = get_field({"scope": scope}, "scope", dict[str, list[str]])
    return {f"{kind} {each.lower()}" for kind in entries for each in entries[kind]}


def _describe(pause: Json) -> str:
    if _entries(pause["scope"]):
        return f"{format_scope(pause['scope'])} (pause {pause['id']})"
    return f"{pause['level']} {pause['toolset'] or ''}".strip()
