"""The `runlane policy blackout` commands."""

from typing import Annotated

import typer

from runlane.cli.client import Json, open_client
from runlane.cli.options import InNetwork, JsonFlag, Reason, with_scope
from runlane.cli.output import Column, print_all, print_result

app = typer.Typer(no_args_is_help=True, help="Manage time windows in which jobs must not start.")

COLUMNS = (
    Column("ID", "id"), Column("SCOPE", "scope"), Column("NETWORK", "network_id"),
    Column("FROM", "starts_at"), Column("TO", "ends_at"),
    Column("DAYS", "weekdays"), Column("BEGINS", "begins"), Column("ENDS", "ends"),
    Column("ZONE", "time_zone"), Column("BY", "created_by"), Column("REASON", "reason"),
)  # fmt: skip


@app.command("list")
def list_blackouts(as_json: JsonFlag = False) -> None:
    """List blackout windows."""
    print_all("/v1/blackouts", COLUMNS, as_json=as_json)


@app.command("once")
@with_scope
def once(
    starts_at: Annotated[str, typer.Argument(help="Start time, such as 2026-12-24T18:00:00Z.")],
    ends_at: Annotated[str, typer.Argument(help="End time (ISO 8601).")],
    scope: Json,
    in_network: InNetwork = None,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Create a one-time blackout window."""
    when: Json = {"starts_at": starts_at, "ends_at": ends_at, "reason": reason}
    _create(when | {"scope": scope, "network": in_network}, as_json)


@app.command("weekly")
@with_scope
def weekly(
    days: Annotated[str, typer.Argument(help="Weekdays, such as 1,2,3 (1 is Monday).")],
    begins: Annotated[str, typer.Argument(help="Start time, such as 22:00.")],
    ends: Annotated[
        str,
        typer.Argument(
            help="End time. If it is not later than the start time, the window ends on the next day."
        ),
    ],
    scope: Json,
    zone: Annotated[str, typer.Option("--time-zone", help="Time zone, such as Europe/Berlin.")] = "UTC",
    in_network: InNetwork = None,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Create a weekly blackout window."""
    window: Json = {"weekdays": days.split(","), "begins": begins, "ends": ends, "time_zone": zone}
    _create({"weekly": window, "reason": reason, "scope": scope, "network": in_network}, as_json)


@app.command("delete")
def delete(
    window_id: Annotated[str, typer.Argument(metavar="ID")], reason: Reason = None, as_json: JsonFlag = False
) -> None:
    """Delete a blackout window. Jobs that were waiting for it to end can start at once."""
    with open_client() as client:
        result = client.delete(f"/v1/blackouts/{client.resolve('/v1/blackouts', window_id)}", reason)
    print_result(result, f"Deleted blackout window {result['id']}.", as_json=as_json)


def _create(body: Json, as_json: bool) -> None:
    with open_client() as client:
        result = client.post("/v1/blackouts", body)
    print_result(result, f"Created blackout window {result['id']}.", as_json=as_json)
