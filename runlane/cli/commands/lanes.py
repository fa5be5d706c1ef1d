"""The `runlane admin lane` command."""

import typer

from runlane.cli.client import Json, get_field, open_client
from runlane.cli.options import JsonFlag
from runlane.cli.output import Column, note, print_json, print_rows

app = typer.Typer(no_args_is_help=True, help="Monitor lanes, which consume the event stream.")


COLUMNS = (
    Column("LANE", "lane"), Column("HEALTH", "health"), Column("LAG", "lag_events"),
    Column("SECONDS", "lag_s"), Column("PENDING", "pending"), Column("DEAD LETTERS", "dead_letters"),
    Column("ACKED", "acked"), Column("SKIPPED", "skipped"), Column("FAILED", "failed"),
    Column("LOST", "lost"), Column("LOCKS LOST", "locks_lost"), Column("LAST ERROR", "last_error"),
)  # fmt: skip


@app.command("status")
def status(as_json: JsonFlag = False) -> None:
    """Show the lag and health of each lane. Requires a platform key."""
    with open_client() as client:
        found = client.get("/v1/platform/lanes")
    if as_json:
        print_json(found)
        return
    lanes = get_field(found, "lanes", list[Json])
    print_rows(lanes, COLUMNS)
    for lane in lanes:
        if lane["paused_at"]:
            why = f": {lane['pause_reason']}" if lane["pause_reason"] else ""
            note(f"Lane {lane['lane']} was paused at {lane['paused_at']} by {lane['paused_by']}{why}")
    note(f"Latest event sequence number: {found['last_seq']}. Unpublished events: {found['unpublished']}.")
