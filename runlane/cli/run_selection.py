"""The options that select runs, and the bulk actions of `run cancel` and `run rerun`."""

import sys
import time
from collections.abc import Callable
from functools import wraps
from typing import Annotated, Any, Final

import typer

from runlane.cli.choices import choices
from runlane.cli.client import ApiClient, Json, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import Since, Until, parse_time, replace_parameter, scope_query, with_scope
from runlane.cli.output import Column, note, print_json, print_rows
from runlane.cli.plans import describe_plan

PATH: Final = "/v1/run-operations"
POLL_INTERVAL_S: Final = 1.0

RunFilters = dict[str, Any]
OneRun = Annotated[
    str | None, typer.Argument(help="Run ID, ID suffix, key or @last. Omit it to select runs with filters.")
]
Yes = Annotated[bool, typer.Option("--yes", help="Skip the confirmation prompt.")]

_WAITS: Final = choices("runlane.registry.inspection.waits:Wait")
_OPTIONS: Final = {
    "search": Annotated[
        str | None, typer.Option("--search", help="Search for words in the run's key, ID, name or input.")
    ],
    "workflow": Annotated[str | None, typer.Option("--workflow", help="Filter by workflow name.")],
    "status": Annotated[list[str] | None, typer.Option("--status", help="Filter by status. Repeatable.")],
    "waits_for": Annotated[
        list[str] | None,
        typer.Option(
            "--waits-for",
            help=f"Filter by what the run is waiting for: {_WAITS}. `signal` is the same as `value`, "
            "`resume` means that the run is paused, and `repair` means that a problem blocks it. "
            "Repeatable.",
        ),
    ],
    "error_type": Annotated[
        str | None,
        typer.Option("--error-type", help="Only runs that failed with this error, such as ConnectionError."),
    ],
    "failed_step": Annotated[
        str | None, typer.Option("--failed-step", help="Only runs in which this step failed first.")
    ],
    "failed_since": Annotated[
        str | None,
        typer.Option(
            parser=parse_time,
            metavar="TIME",
            help="Only runs that failed since then, whenever they started: ISO 8601, or an age such as 24h.",
        ),
    ],
    "release": Annotated[str | None, typer.Option("--release", help="Filter by release, such as shop@1.4.")],
    "kind": Annotated[
        str | None, typer.Option(help=f"Filter by kind of run: {choices('runlane.core.names:RunKind')}.")
    ],
    "name": Annotated[str | None, typer.Option("--name", help="Filter by part of the name.")],
    "started_by": Annotated[str | None, typer.Option("--by", help="Filter by creator name.")],
    "key": Annotated[str | None, typer.Option("--key", help="Filter by key, such as checkout/7.")],
    "parent": Annotated[
        str | None, typer.Option("--parent", help="Only the child workflows of this run ID.")
    ],
    "with_children": Annotated[
        bool | None, typer.Option("--with-children", help="Also list child workflows in rows of their own.")
    ],
    "chain": Annotated[
        str | None,
        typer.Option(
            "--chain", help="Only the iterations of a repeating workflow. Pass the ID of its first run."
        ),
    ],
    "owes_undo": Annotated[
        bool | None, typer.Option("--owes-undo", help="Only runs with a pending compensation.")
    ],
    "has_unknown_pivot": Annotated[
        bool | None,
        typer.Option("--has-unknown-pivot", help="Only runs with a pivot that may have taken effect."),
    ],
    "has_unread": Annotated[
        bool | None, typer.Option("--has-unread", help="Only loops that ended without reading all signals.")
    ],
    "since": Since,
    "until": Until,
}
_SKIPPED_COLUMNS: Final = (Column("SKIPPED", "run_id"), Column("KEY", "key"), Column("REASON", "detail"))


def with_run_filters(command: Callable[..., None]) -> Callable[..., None]:
    """Replace a command's parameter `filters` with options. It receives those that are set, by API name."""

    @wraps(command)
    def run(**options: Any) -> None:
        # An empty text, as from an unset shell variable, must not widen a bulk action.
        given = {name: value for name in _OPTIONS if (value := options.pop(name)) not in (None, [], False)}
        command(filters={**given, **scope_query(options.pop("scope"))}, **options)

    return with_scope(replace_parameter(run, "filters", {**_OPTIONS, "scope": Json}))


def count_children(by_status: Json) -> str | None:
    return ", ".join(f"{count:,} {status}" for status, count in sorted(by_status.items())) or None


def require_run_or_filters(run: str | None, filters: RunFilters) -> None:
    if (run is None) is (not filters):
        message = "Specify either a run ID or filters such as --workflow, but not both."
        raise CommandError(message, ExitCode.USAGE)


def apply_to_matches(
    action: str, filters: RunFilters, reason: str | None, *, yes: bool, as_json: bool
) -> None:
    """Confirm the number of matching runs, apply a `RunAction` to them, and print the skipped ones."""
    verb, past = ("cancel", "Cancelled") if action == "cancel" else ("rerun", "Reran")
    body: Json = {"action": action, "filter": filters, "reason": reason}
    with open_client() as client:
        if not yes:
            plan = client.post(f"{PATH}?plan=true", body)
            if children := get_field(plan, "skipped_children", int):
                note(
                    f"{_count_runs(children)} will be skipped. Only a failed parent's rerun resumes a child."
                )
            for group in get_field(plan, "groups", list[Json]):
                fate = " will be skipped" if group["is_skipped"] else ""
                summary, *lines = describe_plan(group)
                note(f"{group['workflow']}: {_count_runs(get_field(group, 'runs', int))}{fate}. {summary}")
                for line in lines:
                    note(line)
            _confirm(verb, get_field(plan, "matched", int))
            body |= {"filter": filters | {"until": plan["until"]}, "max_runs": plan["matched"]}
        operation = _follow(client, client.post(PATH, body, idempotent=True), past)
        skipped = list(client.items(f"{PATH}/{operation['id']}/skipped"))
    if as_json:
        print_json(operation | {"skipped_runs": skipped})
        return
    if skipped:
        print_rows(skipped, _SKIPPED_COLUMNS)
    note(_describe(operation, past))


def _confirm(verb: str, count: int) -> None:
    if not count:
        return
    if not sys.stdin.isatty():
        raise CommandError(f"This would {verb} {_count_runs(count)}. Confirm with --yes.", ExitCode.USAGE)
    typer.confirm(f"{verb.capitalize()} {_count_runs(count)}?", abort=True, err=True)


def _follow(client: ApiClient, operation: Json, past: str) -> Json:
    if operation["finished_at"] is None:
        abort = f"runlane api POST run-operations/{operation['id']}/abort"
        note(f"This continues if you press Ctrl-C. Stop it with `{abort}`.")
    shown = ""
    while operation["finished_at"] is None:
        if shown != (shown := _describe(operation, past)):
            note(shown)
        time.sleep(POLL_INTERVAL_S)
        operation = client.get(f"{PATH}/{operation['id']}")
    return operation


def _describe(operation: Json, past: str) -> str:
    text = f"{past} {operation['changed']:,} of {_count_runs(get_field(operation, 'matched', int))}."
    if operation["skipped"]:
        text += f" Skipped {operation['skipped']:,}."
    return f"{text} The operation was aborted." if operation["is_aborted"] else text


def _count_runs(count: int) -> str:
    return "1 run" if count == 1 else f"{count:,} runs"
