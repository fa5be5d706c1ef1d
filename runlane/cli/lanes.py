"""`runlane lane …`: how the consumers of the bus are."""

from collections.abc import Mapping
from typing import Annotated

import typer

from runlane.cli.answers import objects_in
from runlane.cli.options import JsonFlag, Reason
from runlane.cli.output import Column, note, print_done, print_json, print_rows
from runlane.cli.profile import open_client

app = typer.Typer(no_args_is_help=True, help="Lanes: the consumers of the event bus.")

LaneArgument = Annotated[str, typer.Argument(metavar="NAME", help="Such as integrations.")]

COLUMNS = (
    Column("LANE", "lane"), Column("HEALTH", "health"), Column("BEHIND", "lag_events"),
    Column("SECONDS", "lag_s"), Column("PENDING", "pending"), Column("DEAD LETTERS", "dead_letters"),
    Column("ACKED", "acked"), Column("SKIPPED", "skipped"), Column("FAILED", "failed"),
    Column("LOST", "lost"), Column("LOCKS LOST", "locks_lost"), Column("LAST ERROR", "last_error"),
)  # fmt: skip


@app.command("status")
def status(as_json: JsonFlag = False) -> None:
    """Show how far each lane is behind the bus, and how it fares; needs a platform key."""
    with open_client() as client:
        found = client.get("/v1/platform/lanes")
    if as_json:
        print_json(found)
        return
    lanes = objects_in(found, "lanes")
    print_rows(lanes, COLUMNS)
    for lane in lanes:
        if lane["paused_at"]:
            why = f": {lane['pause_reason']}" if lane["pause_reason"] else ""
            note(f"{lane['lane']} is paused since {lane['paused_at']} by {lane['paused_by']}{why}")
    note(f"the bus is at {found['last_seq']}, {found['unpublished']} events are not on the stream yet")


@app.command("pause")
def pause(lane: LaneArgument, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Stop a lane; the others go on, and its events wait for 7 days at most. Needs a platform key."""
    _change(lane, "pause", {True: "paused", False: "was paused before"}, reason, as_json)


@app.command("resume")
def resume(lane: LaneArgument, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Let a paused lane go on where it stopped; needs a platform key."""
    _change(lane, "resume", {True: "goes on", False: "was not paused"}, reason, as_json)


def _change(lane: str, verb: str, words: Mapping[bool, str], reason: str | None, as_json: bool) -> None:
    with open_client() as client:
        done = client.post(f"/v1/platform/lanes/{lane}/{verb}", {"reason": reason})
    print_done(done, f"{lane} {words[bool(done['changed'])]}", as_json=as_json)


@app.command("rebuild")
def rebuild(as_json: JsonFlag = False) -> None:
    """Have the summaries of all targets counted anew from the inventory; needs a platform key."""
    with open_client() as client:
        done = client.post("/v1/platform/summaries/rebuild", {})
    print_done(done, f"{done['marked']} summaries are counted anew", as_json=as_json)
