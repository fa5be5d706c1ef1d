"""The `runlane policy exclusion` commands."""

from typing import Annotated

import typer

from runlane.cli.client import Json, open_client
from runlane.cli.options import InNetwork, JsonFlag, PlatformFlag, Reason, scope_query, with_scope
from runlane.cli.output import Column, format_scope, print_all, print_result

app = typer.Typer(no_args_is_help=True, help="Exclude hosts and ports from scans.")

COLUMNS = (
    Column("ID", "id"), Column("WORKSPACE", "workspace_id"), Column("SCOPE", "scope", describe=format_scope),
    Column("PORT", "port"), Column("NETWORK", "network_id"), Column("BY", "created_by"),
    Column("REASON", "reason"),
)  # fmt: skip


@app.command("list")
def list_exclusions(platform: PlatformFlag = False, as_json: JsonFlag = False) -> None:
    """List exclusions, including platform-wide ones."""
    print_all(_path(platform), COLUMNS, as_json=as_json)


@app.command("create")
@with_scope
def create(
    scope: Json,
    hosts: Annotated[list[str] | None, typer.Argument(metavar="[HOST]...", help="Same as --host.")] = None,
    port: Annotated[
        int | None, typer.Option("--port", min=1, max=65_535, help="Exclude only this port.")
    ] = None,
    allow_unknown_hosts: Annotated[
        bool,
        typer.Option("--allow-unknown-hosts", help="Allow excluding hosts that are not part of any target."),
    ] = False,
    in_network: InNetwork = None,
    platform: PlatformFlag = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Exclude hosts from scans, either completely or on one port.

    Matching jobs are skipped if they are pending, and cancelled if they are running.
    """
    if hosts:
        scope["hosts"] = [*hosts, *scope_query(scope).get("host", ())]
    body: Json = {"scope": scope, "port": port, "reason": reason}
    if in_network is not None:
        body["network"] = in_network
    if allow_unknown_hosts and not platform:
        body["allow_unknown_hosts"] = True
    with open_client() as client:
        result = client.post(_path(platform), body)
    message = f"Created exclusion {result['id']} for {_describe(result)}. Jobs stopped: {result['jobs']}."
    print_result(result, message, as_json=as_json)


@app.command("delete")
def delete(
    exclusion_id: Annotated[str, typer.Argument(metavar="ID")],
    platform: PlatformFlag = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Delete a scan exclusion. Jobs that were skipped or cancelled because of it are not restarted."""
    with open_client() as client:
        path = _path(platform)
        result = client.delete(f"{path}/{client.resolve(path, exclusion_id)}", reason)
    print_result(result, f"Deleted exclusion {result['id']} for {_describe(result)}.", as_json=as_json)


def _describe(exclusion: Json) -> str:
    hosts = format_scope(exclusion["scope"])
    return f"port {exclusion['port']} of {hosts}" if exclusion["port"] else hosts


def _path(platform: bool) -> str:
    return "/v1/platform/exclusions" if platform else "/v1/exclusions"
