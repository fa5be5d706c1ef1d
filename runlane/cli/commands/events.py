"""The `runlane event` commands."""

import json
import re
from time import sleep
from typing import Annotated, Final

import typer

from runlane.cli.client import ApiClient, Json, Query, as_object, console_url, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, Limit, Since, Until, scope_query, with_event_filter, without_none
from runlane.cli.output import (
    Column,
    escape_controls,
    note,
    print_created,
    print_fields,
    print_items,
    print_json,
    print_rows,
)
from runlane.core.event_text import name_event, summarize_event
from runlane.core.parsed_text import parse_json
from runlane_sdk._values.text import shorten

app = typer.Typer(no_args_is_help=True, help="List and publish events, and monitor their delivery.")

PATH: Final = "/v1/events"
FOLLOW_INTERVAL_S: Final = 1.0
MAX_SUMMARY_LENGTH: Final = 100

COLUMNS: Final = (
    Column("SEQUENCE", "sequence"), Column("TIME", "occurred_at"), Column("EVENT", "name"),
    Column("ABOUT", "summary"), Column("CAUSED", "caused"),
)  # fmt: skip
REACTION_COLUMNS: Final = (
    Column("CAUSED", "kind"), Column("ID", "id", full_id=True), Column("NAME", "name"),
    Column("STATUS", "status"), Column("DETAIL", "detail"),
)  # fmt: skip
LANE_COLUMNS: Final = (
    Column("LANE", "lane"), Column("HEALTH", "health"), Column("LAG", "lag_events"),
    Column("SECONDS", "lag_s"), Column("DEAD LETTERS", "dead_letters"), Column("NOTE", "pause_reason"),
)  # fmt: skip
PLATFORM_LANE_COLUMNS: Final = (
    Column("LANE", "lane"), Column("HEALTH", "health"), Column("LAG", "lag_events"),
    Column("SECONDS", "lag_s"), Column("PENDING", "pending"), Column("DEAD LETTERS", "dead_letters"),
    Column("ACKED", "acked"), Column("SKIPPED", "skipped"), Column("FAILED", "failed"),
    Column("LOST", "lost"), Column("LOCKS LOST", "locks_lost"), Column("LAST ERROR", "last_error"),
)  # fmt: skip


@app.command("list")
@with_event_filter
def list_events(
    event_filter: Json,
    search: Annotated[
        str | None, typer.Option(help="Show only events with a word that starts with this text.")
    ] = None,
    run: Annotated[
        str | None, typer.Option(help="Show only this run's events and the events that triggered it.")
    ] = None,
    actor: Annotated[
        str | None, typer.Option(help="Filter by the member or API key that caused the event.")
    ] = None,
    audited: Annotated[bool, typer.Option("--audited", help="Show only audit log entries.")] = False,
    since: Since = None,
    until: Until = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new events.")] = False,
    limit: Limit = 50,
    as_json: JsonFlag = False,
) -> None:
    """List events, newest first, with the runs and deliveries that each event triggered."""
    if follow and audited:  # The audit lane may store an event after a poll has passed its number.
        raise CommandError(
            "--follow cannot be combined with --audited. Use --type or --actor.", ExitCode.USAGE
        )
    with open_client() as client:
        query: dict[str, str | int | list[str]] = {
            **without_none(search=search, actor=actor, since=since, until=until),
            **scope_query(as_object(event_filter.get("scope", {}))),
        }
        if "types" in event_filter:
            query["type"] = get_field(event_filter, "types", list[str])
        if "min_severity" in event_filter:
            query["min_severity"] = str(event_filter["min_severity"])
        if run:
            query["run"] = client.resolve("/v1/runs", run)
        if audited:
            query["audited"] = "true"
        if follow:
            _follow(client, query, limit, as_json=as_json)
        events = list(client.items(PATH, query, limit + 1))
    print_items([each if as_json else _to_row(each) for each in events[:limit]], COLUMNS, as_json=as_json)
    if len(events) > limit:
        note(f"Showing the first {limit} rows. Increase --limit to see more.")
    if events and not as_json:
        _note_hidden(events[0])


def _follow(client: ApiClient, query: Query, limit: int, *, as_json: bool) -> None:
    """Print the latest `limit` events and then each new one, oldest first, until interrupted."""
    seen = None
    try:
        while True:
            newest = _get_newest(client)
            if newest != seen:
                window = {**query, "newer_than": seen or 0, "after": newest + 1}
                for event in reversed(list(client.items(PATH, window, limit if seen is None else None))):
                    _print_line(event, as_json=as_json)
                seen = newest
            sleep(FOLLOW_INTERVAL_S)
    except KeyboardInterrupt:
        raise typer.Exit(ExitCode.INTERRUPTED) from None


def _get_newest(client: ApiClient) -> int:
    return next((get_field(event, "sequence", int) for event in client.items(PATH, limit=1)), 0)


def _print_line(event: Json, *, as_json: bool) -> None:
    if as_json:
        print_json(event)
    else:
        row = _to_row(event)
        print(*(escape_controls(row[column.key]) for column in COLUMNS), sep="\t", flush=True)


def _to_row(event: Json) -> Json:
    data = get_field(event, "data", Json)
    summary = summarize_event(str(event["type"]), data) or str(event["subject"])
    reactions = get_field(event, "reactions", list[Json])
    return event | {
        "name": name_event(str(event["type"]), data),
        "summary": shorten(summary, MAX_SUMMARY_LENGTH, count_marker=False),
        "caused": ", ".join(f"{each['kind']} {each['name']}: {each['status']}" for each in reactions) or None,
    }


def _note_hidden(event: Json) -> None:
    if hidden := get_field(event, "hidden_reactions", list[str]):
        note(f"This key may not read these kinds of what an event caused: {', '.join(hidden)}.")


@app.command("show")
def show(
    event: Annotated[str, typer.Argument(help="Sequence number, ID or @last.")] = "@last",
    as_json: JsonFlag = False,
) -> None:
    """Show an event in CloudEvents format, with the runs and deliveries that it triggered."""
    with open_client() as client:
        reference = _get_newest(client) if event == "@last" else event.removeprefix("#")
        if not reference or not re.fullmatch(r"\d+|[0-9a-fA-F-]{36}", str(reference)):
            raise CommandError(f"Event {event!r} not found.", ExitCode.NOT_FOUND, hint="runlane event list")
        found = client.get(f"{PATH}/{reference}")
    if as_json:
        print_json(found)
        return
    print_fields(
        [
            ("EVENT", _to_row(found)["name"]),
            ("CONSOLE", console_url(f"/events/{found['sequence']}")),
            ("CLOUDEVENT", json.dumps(found["cloud_event"], indent=2, ensure_ascii=False)),
        ]
    )
    if reactions := get_field(found, "reactions", list[Json]):
        print()
        print_rows(reactions, REACTION_COLUMNS)
    _note_hidden(found)


@app.command("emit")
def emit(
    name: Annotated[str, typer.Argument(help="The event's name, such as order.placed.")],
    data: Annotated[str, typer.Argument(help="The event's payload, as a JSON object.")] = "{}",
    as_json: JsonFlag = False,
) -> None:
    """Publish an event, which starts the workflows and tasks that subscribe to emitted:NAME."""
    try:
        body = {"name": name, "data": parse_json(data)}
    except ValueError as error:
        message = f"The data is not JSON: {error}. Pass an object such as '{{\"order_id\": 7}}'."
        raise CommandError(message, ExitCode.USAGE) from None
    with open_client() as client:
        created = client.post(PATH, body, idempotent=True)
    print_created(created, created["id"], f"Next: runlane event show {created['id']}", as_json=as_json)


@app.command("lanes")
def list_lanes(
    platform: Annotated[
        bool, typer.Option("--platform", help="Cover all workspaces. Requires a platform key.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Show the health, lag and dead-letter count of each lane (a built-in event consumer)."""
    if platform:
        _print_platform_lanes(as_json=as_json)
        return
    with open_client() as client:
        lanes = get_field(client.get("/v1/lanes"), "items", list[Json])
    print_items(lanes, LANE_COLUMNS, as_json=as_json)
    if not lanes:
        note("No lane has started yet. Run `runlane admin serve lanes`.")
    if any(lane["dead_letters"] for lane in lanes):
        note(f"Read and redrive the dead letters at {console_url('/dead-letters')}")


def _print_platform_lanes(*, as_json: bool) -> None:
    with open_client() as client:
        found = client.get("/v1/platform/lanes")
    if as_json:
        print_json(found)
        return
    lanes = get_field(found, "lanes", list[Json])
    print_rows(lanes, PLATFORM_LANE_COLUMNS)
    for lane in lanes:
        if lane["paused_at"]:
            why = f": {lane['pause_reason']}" if lane["pause_reason"] else ""
            note(f"Lane {lane['lane']} was paused at {lane['paused_at']} by {lane['paused_by']}{why}")
    note(f"Latest event sequence number: {found['last_seq']}. Unpublished events: {found['unpublished']}.")
