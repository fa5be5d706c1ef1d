"""The `runlane admin lane` commands."""

from collections.abc import Mapping
from typing import Annotated

import typer

from runlane.cli.client import Json, get_field, open_client
from runlane.cli.options import JsonFlag, Reason
from runlane.cli.output import Column, note, print_json, print_result, print_rows

app = typer.Typer(no_args_is_help=True, help="Monitor and pause lanes, which consume the event stream.")

LaneArgument = Annotated[str, typer.Argument(metavar="NAME", help="Lane name, such as integrations.")]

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


@app.command("pause")
def pause(lane: LaneArgument, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Pause a lane. Requires a platform key.

    Events are kept for 7 days. When you resume the lane, it catches up on those that have not expired.
    """
    _change(lane, "pause", {True: "was paused", False: "was already paused"}, reason, as_json)


@app.command("resume")
def resume(lane: LaneArgument, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Resume a paused lane from its last position. Requires a platform key."""
    _change(lane, "resume", {True: "was resumed", False: "was not paused"}, reason, as_json)


def _change(lane: str, verb: str, words: Mapping[bool, str], reason: str | None, as_json: bool) -> None:
    with open_client() as client:
        result = client.post(f"/v1/platform/lanes/{lane}/{verb}", {"reason": reason})
    print_result(result, f"Lane {lane} {words[bool(result['changed'])]}.", as_json=as_json)


@app.command("rebuild")
def rebuild(as_json: JsonFlag = False) -> None:
    """Recompute the host and finding counts of all targets. Requires a platform key."""
    with open_client() as client:
        result = client.post("/v1/platform/summaries/rebuild", {})
    print_result(result, f"Target summaries queued for a recount: {result['marked']}.", as_json=as_json)
