"""The `runlane connect` and `runlane status` commands."""

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import typer

from runlane.cli.client import (
    PROFILE_FILE,
    ApiClient,
    ClientProfile,
    Json,
    console_url,
    get_field,
    open_client,
    read_profile,
    state_dir,
    write_profile,
)
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import JsonFlag, scope_query, with_scope
from runlane.cli.output import name_workflows, note, print_resource
from runlane.core.files import create_ignored_folder
from runlane.core.names import CONSOLE_PATH

_ATTENTION: Final = {
    "owing_undo": ("OWING AN UNDO", "--owes-undo"),
    "with_unknown_pivot": ("WITH UNKNOWN PIVOTS", "--has-unknown-pivot"),
    "with_unread": ("WITH UNREAD SIGNALS", "--has-unread"),
    "awaiting_approval": ("AWAITING APPROVAL", "--waits-for approval"),
    "blocked": ("BLOCKED RUNS", "--waits-for repair"),
    "failed": ("FAILED THIS WEEK", "--failed-since 7d"),
}
"""The heading for each reason why runs need a person, and the options that list them."""


def connect(url: Annotated[str, typer.Argument(help="The URL of the Runlane server.")]) -> None:
    """Connect the CLI to an installation: log in with an API key.

    The key is read from a prompt or standard input. To open the console, use `runlane sign-in`.
    """
    if not url.startswith(("https://", "http://")):
        raise CommandError(f"{url!r} is not a URL. Start it with https://.", ExitCode.USAGE)
    path = Path(os.environ.get("RUNLANE_PROFILE") or state_dir() / PROFILE_FILE)
    if (existing := read_profile(path)) and existing.enrollment_key:
        message = f"{path} belongs to the local installation. Set RUNLANE_PROFILE to another file."
        raise CommandError(message, ExitCode.REFUSED)
    key = typer.prompt("API key", hide_input=True, err=True) if sys.stdin.isatty() else sys.stdin.readline()
    if not key.strip():
        raise CommandError("No API key was entered. Create one in the console.", ExitCode.USAGE)
    profile = ClientProfile(url.rstrip("/").removesuffix(CONSOLE_PATH), key.strip())
    with ApiClient(profile) as client:
        try:
            client.get("/v1/targets", {"limit": 1})
        except CommandError as error:
            if error.cause.code != "key.permission":
                raise
    if path.parent == state_dir():  # RUNLANE_PROFILE may be in a folder with the user's own files.
        create_ignored_folder(path.parent)
    write_profile(path, profile)
    note(f"Connected to {profile.api_url}. The key is stored in {path}.")


def _list_workflows(client: ApiClient) -> list[str]:
    with suppress(CommandError):  # The key may not be allowed to read workflows.
        return [str(each["name"]) for each in client.items("/v1/definitions", {"sort": "name"})]
    return []


@with_scope
def status(scope: Json, as_json: JsonFlag = False) -> None:
    """Show active and failed runs, runs that need your action, open findings and system problems."""
    with open_client() as client:
        found = client.get("/v1/workspace/summary", scope_query(scope)) | {"console_url": console_url("/")}
        with suppress(CommandError):  # The key may not be allowed to read pauses.
            for name in get_field({"warnings": []} | client.get("/readyz"), "warnings", list[str]):
                note(f"The health check {name} fails. Run `runlane doctor`.")
            for pause in get_field(client.get("/v1/pauses"), "items", list[Json]):
                note(f"Paused ({pause['level']}). {pause['reason'] or 'See `runlane policy pause list`.'}")
        workflows = [] if as_json else _list_workflows(client)
    totals = get_field(found, "findings", dict[str, int])
    counts = [f"{count} {name}" for name, count in totals.items() if count]
    runs = {}
    if found.get("runs_needing_attention"):
        runs = get_field(found, "runs_needing_attention", dict[str, int])
    has_scans = found.get("has_scans", True) or counts
    fields = [
        ("CONSOLE", found["console_url"]),
        *((name.upper(), found[name]) for name in ("targets", "hosts", "services") if has_scans),
        *([("WORKFLOWS", name_workflows(workflows))] if workflows else []),
        ("OPEN RUNS", found["runs_open"]),
        *(
            (heading, f"{runs[reason]} (runlane run list {options})")
            for reason, (heading, options) in _ATTENTION.items()
            if runs.get(reason)
        ),
    ]
    if has_scans:
        if found["targets"]:  # The time is kept with the targets, so it is unknown without them.
            fields.append(("LAST SCAN", found["scanned_at"] or "never"))
        fields.append(("OPEN FINDINGS", ", ".join(reversed(counts)) or "none known"))
    print_resource(found, fields, as_json=as_json)
    if not (as_json or has_scans or workflows or found["runs_open"] or any(runs.values())):
        note("Load your workflows with `runlane up --app MODULE`, or scan with `runlane scan TARGET`.")
