"""The `runlane integration` commands."""

import sys
import time
from pathlib import Path
from typing import Annotated, Final

import typer

from runlane.cli.choices import choices
from runlane.cli.client import Json, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, Limit, Reason, Sort, parse_pairs, with_event_filter
from runlane.cli.output import (
    Column,
    Listing,
    format_scope,
    note,
    print_created,
    print_list,
    print_result,
)
from runlane.core.parsed_text import parse_json

app = typer.Typer(no_args_is_help=True, help="Send alerts to webhooks, chat, email and issue trackers.")

PATH: Final = "/v1/integrations"
DELIVERIES: Final = "/v1/deliveries"
TEST_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.3
COLUMNS = (
    Column("ID", "id"), Column("KIND", "kind"), Column("NAME", "name"), Column("STATUS", "status"),
    Column("FAILURES", "failures"), Column("DELIVERED", "delivered_at"),
    Column("TYPES", "types"), Column("MIN SEVERITY", "min_severity"),
    Column("SCOPE", "scope", describe=format_scope),
)  # fmt: skip

Integration = Annotated[str, typer.Argument(metavar="INTEGRATION", help="Integration name, ID or @last.")]
Settings = Annotated[
    list[str] | None, typer.Option("--set", help="KEY=VALUE, with a JSON or text value. Repeatable.")
]
SecretsFile = Annotated[
    Path | None,
    typer.Option("--secrets", help="JSON file that maps secret names to values, or - for standard input."),
]
Preset = Annotated[
    str | None,
    typer.Option(
        "--preset",
        help=f"Which alerts to send: {choices('runlane.alerts.integrations.model:Preset')}. Urgent "
        "findings are new findings of high or critical severity. on-request is only for issue "
        "trackers.",
    ),
]


@app.command("create")
@with_event_filter
def create(
    kind: Annotated[
        str, typer.Argument(help=f"{choices('runlane.alerts.integrations.model:IntegrationKind')}.")
    ],
    name: str,
    event_filter: Json,
    settings: Settings = None,
    secrets: SecretsFile = None,
    preset: Preset = None,
    ordered: Annotated[
        bool, typer.Option("--ordered", help="Deliver in order; a failure blocks later deliveries.")
    ] = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Create an integration. A webhook's signing key is shown only once."""
    body: Json = {
        "kind": kind,
        "name": name,
        "config": dict(parse_pairs("--set", settings)),
        "is_ordered": ordered,
    }
    body |= {"secrets": _secrets(secrets), "preset": preset, "reason": reason, **event_filter}
    with open_client() as client:
        created = client.post(PATH, body)
    value = created["signing_key"] or created["id"]
    print_created(created, value, f"Next: runlane integration test {name}", as_json=as_json)


@app.command("list")
def list_integrations(limit: Limit = 50, sort: Sort = None, as_json: JsonFlag = False) -> None:
    """List integrations."""
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json))


@app.command("update")
@with_event_filter
def update(
    integration: Integration,
    event_filter: Json,
    name: Annotated[str | None, typer.Option("--name", help="New name.")] = None,
    settings: Settings = None,
    secrets: SecretsFile = None,
    preset: Preset = None,
    ordered: Annotated[bool | None, typer.Option("--ordered/--unordered", help="Deliver in order.")] = None,
    reset: Annotated[
        bool, typer.Option("--reset-filter", help="Remove the event filter's other conditions.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Update an integration. Each given option replaces its current value."""
    given: Json = {"name": name, "is_ordered": ordered, "preset": preset}
    given |= {
        "config": dict(parse_pairs("--set", settings)) or None,
        "secrets": _secrets(secrets) if secrets else None,
    }
    changes = {key: value for key, value in given.items() if value is not None}
    changes |= ({"types": [], "min_severity": None, "scope": {}} if reset else {}) | event_filter
    with open_client() as client:
        result = client.patch(f"{PATH}/{client.resolve_name(PATH, integration)}", changes)
    print_result(result, f"Updated integration {result['name']}.", as_json=as_json)


@app.command("delete")
def delete(integration: Integration, reason: Reason = None, as_json: JsonFlag = False) -> None:
    """Delete an integration and its secrets. Pending deliveries are skipped."""
    with open_client() as client:
        result = client.delete(f"{PATH}/{client.resolve_name(PATH, integration)}", reason)
    print_result(result, f"Deleted integration {result['name']}.", as_json=as_json)


@app.command("test")
def send_test(integration: Integration, as_json: JsonFlag = False) -> None:
    """Send a test message to an integration and wait for the result."""
    with open_client() as client:
        sent = client.post(f"{PATH}/{client.resolve_name(PATH, integration)}/test", {})
        deadline = time.monotonic() + TEST_TIMEOUT_S
        result = client.get(f"{DELIVERIES}/{sent['id']}")
        while result["state"] == "pending" and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_S)
            result = client.get(f"{DELIVERIES}/{sent['id']}")
    print_result(result, f"{result['state']}: {result['error'] or result['status']}", as_json=as_json)
    if result["state"] != "delivered":
        raise CommandError(
            "The test message could not be delivered to the integration.",
            ExitCode.CHECK_FAILED,
            hint=f"runlane api GET deliveries/{sent['id']}",
        )


def _secrets(file: Path | None) -> Json:
    # Never accept secrets as arguments: they would appear in shell history and process lists.
    if file is None:
        return {}
    if str(file) == "-" and sys.stdin.isatty():
        note('Enter the secrets as {"name": "value"}, then press Ctrl-D:')
    try:
        found = parse_json(sys.stdin.read() if str(file) == "-" else file.read_text())
    except (OSError, ValueError) as error:
        raise CommandError(
            f"Cannot read secrets from {file}. Check that it is readable and contains valid JSON.",
            ExitCode.USAGE,
        ) from error
    if not isinstance(found, dict):
        raise CommandError(
            f"{file} must contain a JSON object that maps the names of secrets to their values.",
            ExitCode.USAGE,
        )
    return found
