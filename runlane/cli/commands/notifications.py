"""The `runlane notification` commands."""

from typing import Annotated, Final

import typer

from runlane.cli.client import Json, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, Limit, Sort, scope_query, with_scope, without_none
from runlane.cli.output import Column, Listing, print_list, print_result

app = typer.Typer(no_args_is_help=True, help="Read your notifications.")

PATH: Final = "/v1/notifications"
COLUMNS = (
    Column("ID", "id"), Column("SEVERITY", "severity"), Column("TEXT", "text"), Column("EVENTS", "events"),
    Column("SUBJECT", "subject"), Column("TIME", "occurred_at"), Column("READ", "read_at"),
)  # fmt: skip

Ids = Annotated[list[str] | None, typer.Argument(metavar="[ID]…", help="Notification IDs.")]
AllFlag = Annotated[bool, typer.Option("--all", help="Select all your notifications.")]


@app.command("list")
@with_scope
def list_notifications(
    scope: Json,
    unread: Annotated[bool, typer.Option("--unread", help="Show only unread notifications.")] = False,
    topic: Annotated[str | None, typer.Option(help="Show only one topic: workflows or scans.")] = None,
    limit: Limit = 50,
    sort: Sort = None,
    as_json: JsonFlag = False,
) -> None:
    """List your notifications, newest first. With --json, digests include their most severe findings."""
    print_list(
        Listing(PATH, COLUMNS, limit, sort, as_json),
        {"unread": str(unread).lower(), **without_none(topic=topic), **scope_query(scope)},
    )


@app.command("read")
def read(ids: Ids = None, select_all: AllFlag = False, as_json: JsonFlag = False) -> None:
    """Mark notifications as read."""
    if select_all == bool(ids):
        raise CommandError("Specify either notification IDs or --all.", ExitCode.USAGE)
    with open_client() as client:
        body: Json = {"ids": [client.resolve(PATH, each) for each in ids]} if ids else {"all": True}
        result = client.post(f"{PATH}/read", body)
    print_result(result, f"Notifications updated: {result['changed']}.", as_json=as_json)
