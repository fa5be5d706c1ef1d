"""The `runlane policy rate` commands."""

from typing import Annotated

import typer

from runlane.cli.client import Json, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, PlatformFlag, Reason
from runlane.cli.output import Column, ScopedCollection, print_result

app = typer.Typer(no_args_is_help=True, help="Limit scan traffic per target, network or workspace.")

COLLECTION = ScopedCollection("rate-limits", (
    Column("ID", "id"), Column("WORKSPACE", "workspace_id"), Column("TARGET", "target_id"),
    Column("NETWORK", "network_id"), Column("PER SECOND", "per_second"), Column("BY", "created_by"),
))  # fmt: skip

Target = Annotated[str | None, typer.Option("--target", help="Target value, ID, ID suffix or @last.")]
Network = Annotated[str | None, typer.Option("--network", help="Internal network, by name or ID.")]


@app.command("list")
def list_rates(platform: PlatformFlag = False, as_json: JsonFlag = False) -> None:
    """List the limits on scan packets or requests per second."""
    COLLECTION.print(platform, as_json=as_json)


@app.command("set")
def put(
    per_second: Annotated[int, typer.Argument(min=1, help="Packets or requests per second.")],
    target: Target = None,
    network: Network = None,
    platform: PlatformFlag = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Limit how many packets or requests scans may send per second.

    With --platform, every target in every workspace gets its own limit of this size.
    """
    if platform and (target or network):
        raise CommandError("--platform cannot be combined with --target or --network.", ExitCode.USAGE)
    body: Json = {"per_second": per_second, "reason": reason}
    with open_client() as client:
        if target:
            body["target_id"] = client.resolve_target(target)
        if network:
            body["network_id"] = client.resolve_name("/v1/networks", network)
        result = client.put(COLLECTION.path(platform), body)
    print_result(result, f"Set rate limit {result['id']}.", as_json=as_json)


@app.command("delete")
def delete(
    rate: Annotated[str, typer.Argument(help="Rate limit ID or ID suffix.")],
    platform: PlatformFlag = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Delete a rate limit."""
    path = COLLECTION.path(platform)
    with open_client() as client:
        found = [
            row for row in get_field(client.get(path), "items", list[Json]) if str(row["id"]).endswith(rate)
        ]
        if len(found) != 1:
            raise CommandError(
                f"Expected one rate limit whose ID ends in {rate!r}, but found {len(found)}. "
                "Specify the full ID.",
                ExitCode.NOT_FOUND,
                hint="runlane policy rate list",
            )
        result = client.delete(f"{path}/{found[0]['id']}", reason)
    print_result(result, f"Deleted rate limit {result['id']}.", as_json=as_json)
