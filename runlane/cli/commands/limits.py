"""The `runlane policy limit` commands."""

from typing import Annotated

import typer

from runlane.cli.client import Json, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, PlatformFlag, Reason, Toolset
from runlane.cli.output import Column, ScopedCollection, print_result

app = typer.Typer(no_args_is_help=True, help="Manage job concurrency and start-rate limits.")

COLLECTION = ScopedCollection("job-limits", (
    Column("ID", "id"), Column("WORKSPACE", "workspace_id"), Column("TOOLSET", "toolset"),
    Column("IN PROGRESS", "in_progress"), Column("MAX", "max_in_progress"),
    Column("LAST MINUTE", "last_minute"), Column("MAX", "per_minute"),
))  # fmt: skip


@app.command("list")
def list_limits(platform: PlatformFlag = False, as_json: JsonFlag = False) -> None:
    """List the caps on concurrent jobs and on job starts per minute, with their current usage."""
    COLLECTION.print(platform, as_json=as_json)


@app.command("set")
def put(
    in_progress: Annotated[
        int | None, typer.Option("--in-progress", min=1, help="Maximum number of concurrent jobs.")
    ] = None,
    per_minute: Annotated[
        int | None, typer.Option("--per-minute", min=1, help="Maximum number of jobs started per minute.")
    ] = None,
    toolset: Toolset = None,
    platform: PlatformFlag = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Limit how many jobs may run at once or start per minute.

    The limit applies to the workspace or to one toolset, and replaces any existing one.
    """
    body: Json = {"max_in_progress": in_progress, "per_minute": per_minute, "reason": reason}
    if toolset is not None:
        body["toolset"] = toolset
    with open_client() as client:
        result = client.put(COLLECTION.path(platform), body)
    print_result(result, f"Set limit {result['id']}.", as_json=as_json)


@app.command("delete")
def delete(
    toolset: Toolset = None, platform: PlatformFlag = False, reason: Reason = None, as_json: JsonFlag = False
) -> None:
    """Delete a job limit for the workspace or one toolset."""
    path = COLLECTION.path(platform)
    with open_client() as client:
        for row in get_field(client.get(path), "items", list[Json]):
            if (row["workspace_id"] is None) is platform and row["toolset"] == toolset:
                result = client.delete(f"{path}/{row['id']}", reason)
                break
        else:
            raise CommandError(
                f"No job limit is set for {toolset or 'the workspace'}.",
                ExitCode.NOT_FOUND,
                hint="runlane policy limit list",
            )
    print_result(result, f"Deleted limit {result['id']}.", as_json=as_json)
