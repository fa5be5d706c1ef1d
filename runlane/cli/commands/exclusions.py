"""The `runlane policy exclusion` commands."""

from typing import Annotated

import typer

from runlane.cli.client import Json, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import InNetwork, JsonFlag, PlatformFlag, Reason
from runlane.cli.output import Column, ScopedCollection, print_result

app = typer.Typer(no_args_is_help=True, help="Exclude hosts, networks and ports from runs.")

COLLECTION = ScopedCollection("exclusions", (
    Column("ID", "id"), Column("WORKSPACE", "workspace_id"), Column("TARGET", "target_id"),
    Column("NETWORK", "network_id"),
    Column("KIND", "kind"), Column("VALUE", "value"), Column("BY", "created_by"), Column("REASON", "reason"),
))  # fmt: skip


@app.command("list")
def list_exclusions(platform: PlatformFlag = False, as_json: JsonFlag = False) -> None:
    """List exclusions, including platform-wide ones."""
    COLLECTION.print(platform, as_json=as_json)


@app.command("create")
def create(
    domain: Annotated[str | None, typer.Option("--domain", help="A domain and its subdomains.")] = None,
    host: Annotated[str | None, typer.Option("--host", help="A host name or IP address.")] = None,
    network: Annotated[str | None, typer.Option("--network", help="A network in CIDR notation.")] = None,
    port: Annotated[int | None, typer.Option("--port", min=1, max=65_535, help="A port number.")] = None,
    target: Annotated[
        str | None, typer.Option("--target", help="Apply only to this target (value or ID).")
    ] = None,
    in_network: InNetwork = None,
    platform: PlatformFlag = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Exclude a domain, host, network or port from runs.

    Matching jobs are skipped if they are pending, and cancelled if they are running.
    """
    given = {"domain": domain, "host": host, "network": network, "port": None if port is None else str(port)}
    chosen = [(kind, value) for kind, value in given.items() if value is not None]
    if len(chosen) != 1:
        raise CommandError("Specify exactly one of --domain, --host, --network and --port.", ExitCode.USAGE)
    body: Json = {"kind": chosen[0][0], "value": chosen[0][1], "reason": reason}
    if in_network is not None:
        body["network"] = in_network
    with open_client() as client:
        if target is not None:
            body["target_id"] = client.resolve_target(target)
        result = client.post(COLLECTION.path(platform), body)
    print_result(
        result,
        f"Created exclusion {result['id']} for {result['value']}. Jobs stopped: {result['jobs']}.",
        as_json=as_json,
    )


@app.command("delete")
def delete(
    exclusion_id: Annotated[str, typer.Argument(metavar="ID")],
    platform: PlatformFlag = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Delete a scan exclusion. Jobs that were skipped or cancelled because of it are not restarted."""
    with open_client() as client:
        path = COLLECTION.path(platform)
        result = client.delete(f"{path}/{client.resolve(path, exclusion_id)}", reason)
    print_result(
        result, f"Deleted exclusion {result['id']} for {result['kind']} {result['value']}.", as_json=as_json
    )
