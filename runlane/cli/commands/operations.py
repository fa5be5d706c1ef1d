"""The `runlane job operation` commands."""

import time
from typing import Annotated, Final

import typer

from runlane.cli.client import ApiClient, Json, open_client
from runlane.cli.options import JsonFlag, Limit, Reason, Sort
from runlane.cli.output import Column, Listing, note, print_list, print_resource

app = typer.Typer(no_args_is_help=True, help="Track and abort bulk job operations.")

PATH: Final = "/v1/operations"
COLUMNS = (
    Column("ID", "id"), Column("ACTION", "action"), Column("FILTER", "filter"), Column("MATCHED", "matched"),
    Column("CHANGED", "changed"), Column("BY", "created_by"), Column("STARTED", "as_of"),
    Column("FINISHED", "finished_at"), Column("REASON", "reason"),
)  # fmt: skip

POLL_INTERVAL_S: Final = 0.5

OperationId = Annotated[str, typer.Argument(help="Operation ID, ID suffix or @last.")]


@app.command("list")
def list_operations(limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False) -> None:
    """List bulk operations, such as the cancellation of many jobs, newest first."""
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json))


@app.command("show")
def show(
    operation: OperationId = "@last",
    wait: Annotated[bool, typer.Option("--wait", help="Wait until the operation finishes.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Show a bulk operation and its progress."""
    with open_client() as client:
        operation_id = client.resolve(PATH, operation)
        found = wait_for_operation(client, operation_id) if wait else client.get(f"{PATH}/{operation_id}")
    print_operation(found, as_json)


@app.command("abort")
def abort(operation: OperationId, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Abort a bulk operation. Changes already made are kept."""
    with open_client() as client:
        result = client.post(f"{PATH}/{client.resolve(PATH, operation)}/abort", {"reason": reason})
    print_operation(result, as_json)


def wait_for_operation(client: ApiClient, operation_id: str) -> Json:
    """Poll a bulk operation until it finishes, printing its progress, and return its final state."""
    while True:
        found = client.get(f"{PATH}/{operation_id}")
        if found["finished_at"] is not None:
            return found
        note(f"The bulk operation is still running. Updated {found['changed']} jobs so far.")
        time.sleep(POLL_INTERVAL_S)


def print_operation(found: Json, as_json: bool) -> None:
    """Print a bulk operation as name and value pairs, or as JSON."""
    print_resource(found, [(column.heading, found[column.key]) for column in COLUMNS], as_json=as_json)
