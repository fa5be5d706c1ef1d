"""The `runlane admin dead-letter` commands, which manage dead letters."""

from typing import Annotated, Final

import typer

from runlane.cli.client import Json, as_object, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, Limit, Reason, Sort, without_none
from runlane.cli.output import Column, Listing, print_all, print_fields, print_json, print_list, print_result

app = typer.Typer(
    no_args_is_help=True, help="Inspect and redrive dead letters: events that a lane failed to handle."
)

PATH: Final = "/v1/dead-letters"
UNROUTABLE: Final = "/v1/platform/dead-letters"
COLUMNS = (
    Column("ID", "id"), Column("LANE", "lane"), Column("TYPE", "type"), Column("SUBJECT", "subject"),
    Column("STATUS", "status"), Column("ATTEMPTS", "attempts"), Column("FAILED", "created_at"),
    Column("ERROR", "error"),
)  # fmt: skip
ENTRIES = (
    Column("ID", "id"), Column("ENTRY", "entry_id"), Column("LANE", "lane"), Column("TYPE", "type"),
    Column("RECEIVED", "created_at"), Column("ERROR", "error"),
)  # fmt: skip

LaneName = Annotated[str | None, typer.Option("--lane", help="Filter by lane.")]
TypeName = Annotated[str | None, typer.Option("--type", help="Filter by event type.")]
Unroutable = Annotated[
    bool, typer.Option("--unroutable", help="Select entries without a workspace. Requires a platform key.")
]
Ids = Annotated[list[str] | None, typer.Argument(metavar="[ID]...", help="IDs or ID suffixes.")]


@app.command("list")
def list_dead_letters(
    lane: LaneName = None,
    type_name: TypeName = None,
    status: Annotated[
        str | None, typer.Option("--status", help="open, redrive_requested or redriven.")
    ] = None,
    unroutable: Unroutable = False,
    limit: Limit = 50,
    sort: Sort = None,
    as_json: JsonFlag = False,
) -> None:
    """List dead letters, newest first."""
    if unroutable:
        print_all(UNROUTABLE, ENTRIES, as_json=as_json)
        return
    query = without_none(lane=lane, type=type_name, status=status)
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json), query)


@app.command("show")
def show(letter: str, as_json: JsonFlag = False) -> None:
    """Show a dead letter, with its full content."""
    with open_client() as client:
        found = client.get(f"{PATH}/{client.resolve(PATH, letter)}")
    if as_json:
        print_json(found)
        return
    fields = as_object(found.pop("fields"))
    print_fields([*found.items(), *((f"  {name}", text) for name, text in fields.items())])


@app.command("redrive")
def redrive(
    letters: Ids = None,
    lane: LaneName = None,
    type_name: TypeName = None,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Send dead letters back to their lanes for another attempt.

    One call retries up to 500 matching events that have the status `open`, oldest first.
    """
    result = _perform("redrive", letters, {"lane": lane, "type": type_name, "reason": reason})
    print_result(result, f"Dead letters queued for a retry: {result['count']}.", as_json=as_json)


@app.command("purge")
def purge(
    letters: Ids = None,
    lane: LaneName = None,
    type_name: TypeName = None,
    unroutable: Unroutable = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Permanently delete up to 500 matching dead letters, oldest first."""
    body: Json = {"lane": lane, "type": type_name, "reason": reason}
    result = _perform("purge", letters, body, UNROUTABLE if unroutable else PATH)
    print_result(result, f"Dead letters deleted: {result['count']}.", as_json=as_json)


def _perform(verb: str, letters: list[str] | None, body: Json, path: str = PATH) -> Json:
    if not letters and body["lane"] is None and body["type"] is None:
        raise CommandError(
            "Select the dead letters by ID, or with --lane or --type.",
            ExitCode.USAGE,
        )
    with open_client() as client:
        ids = [client.resolve(path, letter) for letter in letters] if letters else None
        return client.post(f"{path}/{verb}", {**body, "ids": ids})
