"""The `runlane policy rate` commands."""

from typing import Annotated

import typer

from runlane.cli.client import Json, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import InNetwork, JsonFlag, PlatformFlag, Reason, with_scope
from runlane.cli.output import Column, ScopedCollection, print_result

app = typer.Typer(no_args_is_help=True, help="Limit the traffic that scans send.")

COLLECTION = ScopedCollection("rate-limits", (
    Column("ID", "id"), Column("WORKSPACE", "workspace_id"), Column("SCOPE", "scope"),
    Column("NETWORK", "network_id"), Column("PER SECOND", "per_second"), Column("BY", "created_by"),
))  # fmt: skip


@app.command("list")
def list_rates(platform: PlatformFlag = False, as_json: JsonFlag = False) -> None:
    """List the limits on scan packets or requests per second."""
    COLLECTION.print(platform, as_json=as_json)


@app.command("set")
@with_scope
def put(
    per_second: Annotated[int, typer.Argument(min=1, help="Packets or requests per second.")],
    scope: Json,
    in_network: InNetwork = None,
    platform: PlatformFlag = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Limit how many packets or requests per second the selected hosts receive in total.

    With --platform, every target in every workspace gets its own limit of this size.
    """
    if platform and (scope or in_network):
        raise CommandError("--platform cannot be combined with a scope or --in-network.", ExitCode.USAGE)
    body: Json = {"per_second": per_second, "reason": reason}
    if not platform:
        body |= {"scope": scope, "network": in_network}
    with open_client() as client:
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
