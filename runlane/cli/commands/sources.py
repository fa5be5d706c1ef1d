"""The `runlane target source` commands."""

import time
from typing import Annotated, Final

import typer

from runlane.cli.choices import choices
from runlane.cli.client import ApiClient, Json, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, Limit, Reason, Sort
from runlane.cli.output import Column, Listing, note, print_list, print_result

app = typer.Typer(
    no_args_is_help=True, help="Sync hosts from DNS providers, AWS, files and certificate logs."
)

PATH: Final = "/v1/sources"
COLUMNS: Final = (
    Column("NAME", "name"), Column("KIND", "kind"), Column("STATUS", "status"), Column("HOSTS", "hosts"),
    Column("OUTSIDE", "outside"), Column("SYNCED", "synced_at"), Column("ERROR", "error"), Column("ID", "id"),
)  # fmt: skip
RECORD_COLUMNS: Final = (
    Column("NAME", "name"), Column("TYPE", "type"), Column("VALUE", "value"), Column("OUTSIDE", "is_outside"),
    Column("DANGLING", "dangling_reason"),
)  # fmt: skip
_MAX_POLL_S: Final = 2.0

SourceName = Annotated[str, typer.Argument(metavar="SOURCE", help="Source name, ID or @last.")]
Wait = Annotated[bool, typer.Option("--wait/--no-wait", help="Wait for the sync's result.")]


@app.command("set")
def set_source(
    name: str,
    kind: Annotated[str, typer.Option(help=f"{choices('runlane.inventory.sources.model:SourceKind')}.")],
    file: Annotated[
        typer.FileBinaryRead | None,
        typer.Option("--file", help="Zone file or list to upload, or - for standard input."),
    ] = None,
    url: Annotated[
        str | None, typer.Option("--url", help="URL of the file or of the provider's API.")
    ] = None,
    secret: Annotated[
        str | None, typer.Option("--secret", help="Name of the secret with a read-only credential.")
    ] = None,
    zone: Annotated[list[str] | None, typer.Option("--zone", help="Read only this zone. Repeatable.")] = None,
    region: Annotated[
        list[str] | None, typer.Option("--region", help="Read only this AWS region. Repeatable.")
    ] = None,
    network: Annotated[str | None, typer.Option("--network", help="Internal network, by name or ID.")] = None,
    create_targets: Annotated[
        bool,
        typer.Option("--create-targets", help="Create targets for the zones and addresses in the source."),
    ] = False,
    interval_hours: Annotated[int, typer.Option("--interval-hours", help="Hours between syncs.")] = 6,
    wait: Wait = True,
    as_json: JsonFlag = False,
) -> None:
    """Create or replace a source of hosts, such as a DNS provider, and sync it.

    Hosts outside your existing targets are reported but not added, unless you pass --create-targets.
    """
    if file and (url or secret or region):
        raise CommandError("--file cannot be combined with --url, --secret or --region.", ExitCode.USAGE)
    given = {"name": name, "kind": kind, "url": url, "secret": secret, "zones": zone, "regions": region}
    given |= {"network": network}
    body = {key: value for key, value in given.items() if value}
    options = {"create_targets": create_targets, "interval_hours": interval_hours}
    with open_client() as client:
        if file:
            source = client.request(
                "POST", f"{PATH}/uploads", params={**body, **options}, content=file.read()
            )
        else:
            source = client.request("PUT", PATH, json={**body, **options})
        _print_sync(client, source, wait=wait, as_json=as_json)


def _print_sync(client: ApiClient, source: Json, *, wait: bool, as_json: bool) -> None:
    name, delay_s = source["name"], 0.05
    while wait and source["status"] == "syncing":
        if delay_s < _MAX_POLL_S <= 1.5 * delay_s:
            note("Waiting for a queue worker to finish the sync. If you press Ctrl-C, the sync continues.")
        time.sleep(delay_s := min(1.5 * delay_s, _MAX_POLL_S))
        source = client.get(f"{PATH}/{source['id']}")
    if source["status"] == "failed":
        raise CommandError(f"The sync of {name} failed. {source['error']}", ExitCode.RUN_FAILED)
    text = f"Source {name} lists {source['hosts']} hosts. {source['warning'] or ''}".strip()
    print_result(source, text if wait else f"Queued a sync of {name}.", as_json=as_json)
    if wait and source["outside"]:
        note(
            f"{source['outside']} of them are in no target and will not be scanned. "
            f"List them with: runlane target source records {name} --mark outside"
        )


@app.command("list")
def list_sources(limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False) -> None:
    """List sources and the results of their last syncs."""
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json))


@app.command("records")
def list_records(
    source: SourceName,
    mark: Annotated[
        str | None,
        typer.Option(
            help="Show only records that are outside your targets, or that point nowhere: "
            f"{choices('runlane.inventory.sources.marks:RecordMark')}."
        ),
    ] = None,
    limit: Limit = 50,
    sort: Sort = "name",
    as_json: JsonFlag = False,
) -> None:
    """List the records of a source's last stored sync."""
    with open_client() as client:
        path = f"{PATH}/{client.resolve_name(PATH, source)}/records"
    print_list(Listing(path, RECORD_COLUMNS, limit, sort, as_json), {"mark": mark} if mark else {})


@app.command("delete")
def delete(source: SourceName, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Delete a source. Its hosts and targets are kept."""
    with open_client() as client:
        result = client.delete(f"{PATH}/{client.resolve_name(PATH, source)}", reason)
    print_result(result, f"Deleted source {result['name']}.", as_json=as_json)
