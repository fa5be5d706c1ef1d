"""The `runlane alert notification` commands."""

from typing import Annotated, Final

import typer

from runlane.cli.client import Json, get_field, match_id, open_client
from runlane.cli.commands import events
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, Limit, Reason, Sort, with_event_filter
from runlane.cli.output import Column, Listing, print_all, print_list, print_result

app = typer.Typer(no_args_is_help=True, help="Read notifications and manage their rules.")
rule_app = typer.Typer(no_args_is_help=True, help="Manage the rules that route events to recipients.")
app.add_typer(rule_app, name="rule")
app.command("tail")(events.tail_notifications)

PATH: Final = "/v1/notifications"
COLUMNS = (
    Column("ID", "id"), Column("SEVERITY", "severity"), Column("TEXT", "text"), Column("EVENTS", "events"),
    Column("SUBJECT", "subject"), Column("TIME", "occurred_at"), Column("READ", "read_at"),
)  # fmt: skip
FILTER_COLUMNS = (Column("TYPES", "types"), Column("MIN SEVERITY", "min_severity"), Column("SCOPE", "scope"))
RULE_COLUMNS = (
    Column("ID", "id"), Column("NAME", "name"), *FILTER_COLUMNS, Column("RECIPIENTS", "recipients"),
    Column("ENABLED", "enabled"), Column("BY", "created_by"),
)  # fmt: skip
MUTE_COLUMNS = (
    Column("ID", "id"), Column("RULE", "rule"), *FILTER_COLUMNS, Column("UNTIL", "until"),
    Column("BY", "created_by"), Column("REASON", "reason"),
)  # fmt: skip

Ids = Annotated[list[str] | None, typer.Argument(metavar="[ID]…", help="Notification IDs.")]
AllFlag = Annotated[bool, typer.Option("--all", help="Select all your notifications.")]


@app.command("list")
def list_notifications(
    unread: Annotated[bool, typer.Option("--unread", help="Show only unread notifications.")] = False,
    limit: Limit = 50,
    sort: Sort = None,
    as_json: JsonFlag = False,
) -> None:
    """List your notifications, newest first. With --json, a digest lists its worst findings."""
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json), {"unread": str(unread).lower()})


@app.command("count")
def count(as_json: JsonFlag = False) -> None:
    """Count your unread notifications."""
    with open_client() as client:
        found = client.get(f"{PATH}/count")
    print_result(found, f"{found['unread']} unread", as_json=as_json)


@app.command("read")
def read(ids: Ids = None, select_all: AllFlag = False, as_json: JsonFlag = False) -> None:
    """Mark notifications as read."""
    _mark("read", ids, select_all, as_json)


@app.command("unread")
def unread(ids: Ids = None, select_all: AllFlag = False, as_json: JsonFlag = False) -> None:
    """Mark notifications as unread."""
    _mark("unread", ids, select_all, as_json)


@app.command("mute")
@with_event_filter
def mute(
    event_filter: Json,
    rule: Annotated[str | None, typer.Option("--rule", help="Rule name.")] = None,
    minutes: Annotated[int, typer.Option("--minutes", min=1, max=43_200, help="Duration in minutes.")] = 60,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Temporarily stop everyone's notifications that match a rule, an event filter or both."""
    body: Json = {"rule": rule, **event_filter, "for_s": 60 * minutes, "reason": reason}
    with open_client() as client:
        result = client.post(f"{PATH}/mutes", body)
    print_result(result, f"Created mute {result['id']}, active until {result['until']}.", as_json=as_json)


@app.command("mutes")
def mutes(as_json: JsonFlag = False) -> None:
    """List active mutes."""
    print_all(f"{PATH}/mutes", MUTE_COLUMNS, as_json=as_json)


@app.command("unmute")
def unmute(
    mute_id: Annotated[str, typer.Argument(metavar="ID")], reason: Reason = None, as_json: JsonFlag = False
) -> None:
    """End a mute early."""
    with open_client() as client:
        result = client.delete(f"{PATH}/mutes/{client.resolve(f'{PATH}/mutes', mute_id)}", reason)
    print_result(result, f"Ended mute {result['id']}.", as_json=as_json)


@rule_app.command("list")
def list_rules(as_json: JsonFlag = False) -> None:
    """List notification rules."""
    print_all(f"{PATH}/rules", RULE_COLUMNS, as_json=as_json)


@rule_app.command("set")
@with_event_filter
def set_rule(
    name: Annotated[str, typer.Argument(help="Rule name. Use `default` to replace the built-in rule.")],
    event_filter: Json,
    to: Annotated[
        list[str] | None,
        typer.Option("--to", help="Recipient's API key name. Repeatable; defaults to everyone."),
    ] = None,
    disabled: Annotated[bool, typer.Option("--disabled", help="Save the rule as disabled.")] = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Create or replace a notification rule."""
    body: Json = {
        "name": name,
        **event_filter,
        "recipients": to or [],
        "enabled": not disabled,
        "reason": reason,
    }
    with open_client() as client:
        result = client.put(f"{PATH}/rules", body)
    print_result(result, f"Saved rule {result['name']}.", as_json=as_json)


@rule_app.command("delete")
def delete_rule(
    rule: Annotated[str, typer.Argument(help="Name or ID.")], reason: Reason = None, as_json: JsonFlag = False
) -> None:
    """Delete a notification rule."""
    with open_client() as client:
        rows = get_field(client.get(f"{PATH}/rules"), "items", list[Json])
        ids = {row["name"]: str(row["id"]) for row in rows if row["id"]}
        result = client.delete(
            f"{PATH}/rules/{ids.get(rule) or match_id('rules', rule, ids.values())}", reason
        )
    print_result(result, f"Deleted rule {result['name']}.", as_json=as_json)


def _mark(state: str, ids: list[str] | None, select_all: bool, as_json: bool) -> None:
    if select_all == bool(ids):
        raise CommandError("Specify either notification IDs or --all.", ExitCode.USAGE)
    with open_client() as client:
        body: Json = {"ids": [client.resolve(PATH, each) for each in ids]} if ids else {"all": True}
        result = client.post(f"{PATH}/{state}", body)
    print_result(result, f"Notifications updated: {result['changed']}.", as_json=as_json)
