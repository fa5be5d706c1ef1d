"""The `runlane alert event` commands."""

import json
import time
from dataclasses import dataclass
from typing import Annotated, Final

import typer

from runlane.cli.client import ApiClient, Json, as_object, open_client, parse_sse
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, Limit, PlatformFlag, filter_query, with_event_filter, without_none
from runlane.cli.output import Column, Listing, escape_controls, note, print_fields, print_json, print_list

app = typer.Typer(no_args_is_help=True, help="List and follow published events.")

PATH: Final = "/v1/events"
COLUMNS = (
    Column("SEQUENCE", "sequence"), Column("TIME", "occurred_at"), Column("TYPE", "type"),
    Column("SUBJECT", "subject"), Column("STORAGE", "stored_in"),
)  # fmt: skip
After = Annotated[str | None, typer.Option("--after", help="Resume after this ID, as printed with --json.")]

_RECONNECT_DELAY_S: Final = 3.0


@app.command("list")
@with_event_filter
def list_events(
    event_filter: Json,
    subject: Annotated[
        str | None, typer.Option("--subject", help="Filter by subject, such as run/ID.")
    ] = None,
    since: Annotated[str | None, typer.Option("--since", help="Start of the time range (ISO 8601).")] = None,
    until: Annotated[str | None, typer.Option("--until", help="End of the time range (exclusive).")] = None,
    platform: PlatformFlag = False,
    workspace: Annotated[
        str | None, typer.Option("--workspace", help="With --platform, filter by workspace ID.")
    ] = None,
    limit: Limit = 50,
    as_json: JsonFlag = False,
) -> None:
    """List events, newest first. Only audited events are kept beyond 7 days."""
    query = without_none(subject=subject, since=since, until=until, workspace=workspace)
    path = "/v1/platform/events" if platform else PATH
    print_list(Listing(path, COLUMNS, limit, None, as_json), {**query, **filter_query(event_filter)})


@app.command("show")
def show(sequence: int, as_json: JsonFlag = False) -> None:
    """Show an event by its sequence number."""
    with open_client() as client:
        found = client.get(f"{PATH}/{sequence}")
    if as_json:
        print_json(found)
        return
    data = as_object(found.pop("data"))
    print_fields([*found.items(), *((f"  {name}", value) for name, value in data.items())])


@dataclass(slots=True)
class Subscription:
    """The options for following a live stream of events or notifications from the API.

    `last_id` is the ID of the last item received. The stream resumes there after a lost connection.
    """

    path: str
    event_filter: Json
    last_id: str | None
    as_json: bool


@app.command("tail")
@with_event_filter
def tail_events(event_filter: Json, after: After = None, as_json: JsonFlag = False) -> None:
    """Follow workspace events until Ctrl-C. Resumes after a lost connection."""
    follow(Subscription("/v1/events/stream", event_filter, after, as_json))


@with_event_filter
def tail_notifications(event_filter: Json, after: After = None, as_json: JsonFlag = False) -> None:
    """Follow your notifications until Ctrl-C. Resumes after a lost connection."""
    follow(Subscription("/v1/notifications/stream", event_filter, after, as_json))


def follow(subscription: Subscription) -> None:
    """Print a live stream of events or notifications until Ctrl-C, reconnecting when necessary.

    Raises:
        CommandError: The API rejected the request.
    """
    try:
        with open_client() as client:
            while True:
                try:
                    _read_stream(client, subscription)
                except CommandError as error:
                    if error.exit_code is not ExitCode.UNREACHABLE:
                        raise
                    note(error.message)
                time.sleep(_RECONNECT_DELAY_S)
    except KeyboardInterrupt:
        raise typer.Exit(ExitCode.INTERRUPTED) from None


def _read_stream(client: ApiClient, subscription: Subscription) -> None:
    query = filter_query(subscription.event_filter)
    if subscription.last_id is not None:
        query["last_event_id"] = subscription.last_id
    with client.streamed(subscription.path, query) as response:
        for name, event_id, data in parse_sse(response.iter_bytes()):
            subscription.last_id = event_id or subscription.last_id
            if name:
                _print_event(subscription, name, json.loads(data))


def _print_event(subscription: Subscription, name: str, data: dict[str, object]) -> None:
    if subscription.as_json:
        print_json({"event": name, "id": subscription.last_id, "data": data})
    elif name == "resync":
        note(
            "Some earlier entries could not be streamed and were skipped. "
            "Use the matching `list` command, such as `runlane alert event list`, to see them."
        )
    elif name not in ("ready", "signed-out"):  # After the latter, reconnecting reports the invalid key.
        when = data.get("occurred_at") or data.get("time")
        text = data.get("text") or data["type"]
        print(escape_controls(f"{when}  {data['severity']}  {text}  {data['subject']}"), flush=True)
