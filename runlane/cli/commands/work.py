"""The `runlane work` commands, which manage work items."""

import json
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

import typer

from runlane.cli.choices import choices
from runlane.cli.client import ApiClient, Json, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import (
    JsonFlag,
    Limit,
    Reason,
    Since,
    Sort,
    Timeout,
    Until,
    confirm_cancel,
    is_file_argument,
    without_none,
)
from runlane.cli.output import (
    Column,
    Listing,
    escape_lines,
    note,
    print_all,
    print_fields,
    print_json,
    print_list,
    print_result,
    print_rows,
)
from runlane.core import names
from runlane.core.escape_codes import strip_escape_codes
from runlane.core.parsed_text import parse_json

app = typer.Typer(
    no_args_is_help=True, help="Enqueue and manage background tasks. Each queued call is a work item."
)

PATH: Final = "/v1/work-items"
MAX_BULK_SIZE: Final = 1_000
"""Maximum number of items that the API changes in one bulk request."""

COLUMNS = (
    Column("ID", "id"), Column("KIND", "kind"), Column("QUEUE", "queue"), Column("STATUS", "status"),
    Column("PRIORITY", "priority"), Column("ATTEMPTS", "attempts"), Column("LABEL", "label"),
    Column("REASON", "reason"), Column("CREATED", "created_at"), Column("ENDED", "ended_at"),
    Column("ERROR", "last_error", first_line_only=True), Column("SNOOZED UNTIL", "snoozed_until"),
)  # fmt: skip
MORE_COLUMNS = (
    Column("KEY", "key"), Column("RUN AFTER", "run_after"), Column("FAILURES", "failures"),
    Column("MANUAL RETRIES", "epoch"), Column("WORKER", "worker"), Column("LEASE UNTIL", "lease_expires_at"),
    Column("PREDECESSOR", "predecessor_id"), Column("AGED", "aged"), Column("ARCHIVED", "archived_at"),
    Column("SNOOZES", "snoozes"), Column("WARNING", "warning"), Column("WAIT REASON", "wait_reason"),
)  # fmt: skip
RELATED_COLUMNS = (Column("ID", "id"), Column("KIND", "kind"), Column("STATUS", "status"))
SECTIONS = {
    "attempt_history": (
        Column("ATTEMPT", "attempt"), Column("WORKER", "worker"), Column("CLAIMED", "claimed_at"),
        Column("ENDED", "ended_at"), Column("OUTCOME", "outcome"),
        Column("ERROR", "error", first_line_only=True),
    ),
    "dead_letters": (
        Column("EPOCH", "epoch"), Column("ATTEMPT", "attempt"), Column("REASON", "reason"),
        Column("FAILED", "created_at"), Column("ERROR", "error", first_line_only=True),
    ),
    "blocked_by": (*RELATED_COLUMNS, Column("REASON", "reason")),
    "dependencies": (*RELATED_COLUMNS, Column("DONE", "satisfied_at")),
    "dependents": RELATED_COLUMNS,
}  # fmt: skip
ENQUEUED = (Column("ID", "id"), Column("STATUS", "status"), Column("NEW", "is_new"))
KINDS = (
    Column("KIND", "name"), Column("QUEUE", "queue"), Column("PRIORITY", "priority"),
    Column("LEASE (s)", "lease_s"), Column("LIMIT (s)", "timeout_s"), Column("ATTEMPTS", "max_attempts"),
)  # fmt: skip

ItemId = Annotated[str, typer.Argument(help="Item ID, ID suffix or @last.")]
Ids = Annotated[list[str] | None, typer.Argument(metavar="[ITEM]...", help="IDs or ID suffixes.")]
KindName = Annotated[str | None, typer.Option("--kind", help="Filter by task name (kind).")]
QueueName = Annotated[str | None, typer.Option("--queue", help="Filter by queue.")]
Label = Annotated[str | None, typer.Option("--label", help="Filter by label.")]


@app.command("list")
def list_items(
    status: Annotated[
        str | None, typer.Option(help=f"Filter by status: {choices('runlane.work.states:WorkStatus')}.")
    ] = None,
    kind: KindName = None,
    queue: QueueName = None,
    label: Label = None,
    key: Annotated[str | None, typer.Option("--key", help="Filter by deduplication key.")] = None,
    since: Since = None,
    until: Until = None,
    limit: Limit = 50,
    sort: Sort = None,
    as_json: JsonFlag = False,
) -> None:
    """List work items, newest first."""
    query = without_none(
        status=status, kind=kind, queue=queue, label=label, key=key, since=since, until=until
    )
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json), query)


@app.command("show")
def show(item: ItemId, as_json: JsonFlag = False) -> None:
    """Show a work item with its attempts, their logs and its dependencies."""
    with open_client() as client:
        found = client.get(f"{PATH}/{_resolve(client, item)}")
    if as_json:
        print_json(found)
        return
    fields = [(column.heading, found.get(column.key)) for column in (*COLUMNS, *MORE_COLUMNS)]
    print_fields(
        [*fields, *((name.upper(), json.dumps(found[name])) for name in ("payload", "result", "usage"))]
    )
    for title, columns in SECTIONS.items():
        if rows := get_field(found, title, list[Json]):
            print(f"\n{title.replace('_', ' ')}")
            print_rows(rows, columns)
    attempts = {each["error"]: each["attempt"] for each in get_field(found, "attempt_history", list[Json])}
    for error, attempt in attempts.items():
        if error != found["last_error"] and "\n" in str(error):  # The table has only its first line.
            print(f"\nerror of attempt {attempt}\n  {escape_lines(error, indent=2)}")
    for each in get_field(found, "attempt_history", list[Json]):
        if each["log"]:
            log = strip_escape_codes(str(each["log"])).rstrip()
            print(f"\nlog of attempt {each['attempt']}\n  {escape_lines(log, indent=2)}")


@app.command("wait")
def wait(
    item: ItemId,
    timeout: Timeout = None,
    as_json: JsonFlag = False,
) -> None:
    """Wait until a work item finishes.

    Exit codes: 0 if it succeeded, 7 if it or one of its dependencies failed, 9 if it was cancelled, and 124
    on timeout.
    """
    with open_client() as client:
        path = f"{PATH}/{_resolve(client, item)}"
        outcome = wait_for_item(client, path, timeout)
    print_result(outcome.item, outcome.message, as_json=as_json)
    if not as_json and outcome.item["result"] is not None:
        print(json.dumps(outcome.item["result"]))
    raise typer.Exit(outcome.exit_code)


@app.command("enqueue")
def enqueue(
    kind_or_file: Annotated[
        str,
        typer.Argument(
            metavar="KIND|FILE", help="A task name (kind), or a JSON file with a list of work items."
        ),
    ],
    payload: Annotated[str | None, typer.Option("--payload", help="The task's arguments, as JSON.")] = None,
    after: Annotated[
        list[str] | None, typer.Option("--after", help="Item that must finish first. Repeatable.")
    ] = None,
    key: Annotated[str | None, typer.Option("--key", help="Deduplication key.")] = None,
    release_key: Annotated[
        bool, typer.Option("--release-key", help="Deduplicate only until a worker picks up the item.")
    ] = False,
    debounce_s: Annotated[
        float | None,
        typer.Option(
            "--debounce",
            min=0,
            help="Debounce: replace any waiting item that has the same key, and wait this many seconds.",
        ),
    ] = None,
    label: Annotated[str | None, typer.Option("--label", help="Label, for filtering.")] = None,
    priority: Annotated[
        int | None, typer.Option("--priority", help="Override the task's default priority.")
    ] = None,
    delay_s: Annotated[float | None, typer.Option("--delay", min=0, help="Start delay in seconds.")] = None,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Enqueue background tasks.

    Pass a task's name to enqueue one call, or a JSON file to enqueue many calls in one transaction.
    """
    values = {"key": key, "label": label, "priority": priority, "delay_s": delay_s}
    values |= {"release_key": release_key or None, "debounce_s": debounce_s}
    options: Json = {name: value for name, value in values.items() if value is not None}
    with open_client() as client:
        if after:
            options["after"] = [_resolve(client, each) for each in after]
        body: Json = {"items": read_items(kind_or_file, payload, options), "reason": reason}
        result = client.post(PATH, body, idempotent=True)
    if as_json:
        print_json(result)
        return
    print_rows(get_field(result, "items", list[Json]), ENQUEUED)


@app.command("retry")
def retry(
    items: Ids = None,
    kind: KindName = None,
    queue: QueueName = None,
    label: Label = None,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Retry failed work items, selected by ID or filter.

    One call retries at most 1,000 items, oldest first. If you pass the ID of a single item that is waiting
    for a retry or is snoozed, the item runs now.
    """
    filters = without_none(kind=kind, queue=queue, label=label)
    _require_selection(items, filters)
    with open_client() as client:
        if items is not None and len(items) == 1 and not filters:
            result = client.post(f"{PATH}/{_resolve(client, items[0])}/retry", {"reason": reason})
            print_result(result, f"Requeued item {result['id']}.", as_json=as_json)
            return
        result = client.post(f"{PATH}/retry", _selection(client, items, filters, reason))
    _print_changed(result, "Requeued", as_json)


@app.command("cancel")
def cancel(
    items: Ids = None,
    kind: KindName = None,
    queue: QueueName = None,
    label: Label = None,
    status: Annotated[
        str | None, typer.Option(help=f"Only {choices('runlane.work.states:UnfinishedWorkStatus')} items.")
    ] = None,
    reason: Reason = None,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation prompt.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Cancel unfinished work items by ID or filter. This cannot be undone.

    One call cancels at most 1,000 items, oldest first.
    """
    filters = without_none(kind=kind, queue=queue, label=label, status=status)
    _require_selection(items, filters)
    with open_client() as client:
        if items is not None and len(items) == 1 and not filters:
            result = client.post(f"{PATH}/{_resolve(client, items[0])}/cancel", {"reason": reason})
            message = (
                f"Cancelled item {result['id']}." if result["changed"] else "The item was already cancelled."
            )
            print_result(result, message, as_json=as_json)
            return
        if not items:
            confirm_cancel("item", filters, yes=yes)
        result = client.post(f"{PATH}/cancel", _selection(client, items, filters, reason))
    _print_changed(result, "Cancelled", as_json)


@app.command("release")
def release(
    worker: Annotated[str, typer.Argument(help="The WORKER that `runlane work show` prints.")],
    force: Annotated[
        bool, typer.Option("--force", help="Do not wait for the worker to miss a heartbeat.")
    ] = False,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Requeue the tasks of a dead queue worker now, instead of waiting for their leases to expire.

    Another worker then runs the tasks again. A task with max_attempts=1 that had already started fails
    instead.
    """
    with open_client() as client:
        result = client.post(f"{PATH}/release", {"worker": worker, "force": force, "reason": reason})
    _print_changed(result, "Released", as_json)


@app.command("kinds")
def kinds(as_json: JsonFlag = False) -> None:
    """List the registered tasks (kinds). Use --json to include the schemas of their arguments."""
    print_all(f"{PATH}/kinds", KINDS, as_json=as_json)


def _resolve(client: ApiClient, text: str) -> str:
    return client.resolve(PATH, text.removeprefix(names.WORK_ID_PREFIX))


def _require_selection(items: list[str] | None, filters: Mapping[str, str]) -> None:
    if not items and not filters:
        raise CommandError("Specify work item IDs or a filter such as --kind.", ExitCode.USAGE)


def _selection(
    client: ApiClient, items: list[str] | None, filters: Mapping[str, str], reason: str | None
) -> Json:
    ids = [_resolve(client, each) for each in items] if items else None
    return {**filters, "ids": ids, "reason": reason}


def _print_changed(result: Json, message: str, as_json: bool) -> None:
    changed = get_field(result, "items", int)
    print_result(result, f"{message} {changed} {'item' if changed == 1 else 'items'}.", as_json=as_json)
    if changed == MAX_BULK_SIZE:
        note(
            f"One command changes at most {MAX_BULK_SIZE} items, so more items may match. "
            "Run the command again."
        )


def read_items(kind_or_file: str, payload: str | None, options: Mapping[str, object]) -> list[object]:
    """Return the work items to enqueue, as given on the command line.

    If `kind_or_file` is a JSON file, the items are read from it. Otherwise one item of that kind
    is built from `payload` and `options`.

    Raises:
        CommandError: The input is unreadable or invalid JSON, or a file was combined with options.
    """
    path = kind_or_file.removeprefix("@")
    # A task can have a name such as `export.json`.
    if path == kind_or_file and not (is_file_argument(path) and Path(path).is_file()):
        return [{**options, "kind": kind_or_file, "payload": _parse_json(payload or "{}", "--payload")}]
    if payload is not None or options:
        raise CommandError(
            "A file cannot be combined with options that describe a single work item, such as --payload. "
            "Set them for each item in the file instead.",
            ExitCode.USAGE,
        )
    try:
        text = Path(path).read_text()
    except (OSError, UnicodeDecodeError) as error:
        raise CommandError(f"Cannot read {path}: {error}", ExitCode.USAGE) from error
    items = _parse_json(text, path)
    if not isinstance(items, list):
        raise CommandError(f"{path} must contain a JSON list of work items.", ExitCode.USAGE)
    return items


def _parse_json(text: str, where: str) -> object:
    try:
        return parse_json(text, parse_constant=_reject_constant)
    except ValueError as error:
        raise CommandError(f"{where} is not valid JSON: {error}", ExitCode.USAGE) from error


def _reject_constant(constant: str) -> object:
    """Reject NaN and Infinity, which Python accepts but JSON does not allow."""
    raise ValueError(f"JSON does not allow the number {constant}.")


@dataclass(frozen=True, slots=True)
class WaitResult:
    """A work item's last observed state, with the message and exit code to report."""

    item: Json
    message: str
    exit_code: ExitCode


def wait_for_item(client: ApiClient, path: str, timeout_s: float | None) -> WaitResult:
    """Wait until the work item at `path` finishes or the timeout expires.

    Also stops if the item cannot run because one of its dependencies failed or was cancelled.
    """
    from runlane_sdk._transport.waits import Wait, build_item_query

    item: Json = {}

    def check(wait_s: float) -> WaitResult | None:
        item.update(client.get(path, build_item_query(wait_s, item.get("status"))))
        outcome = _wait_result(item)
        return None if outcome.exit_code is ExitCode.TIMED_OUT else outcome

    return Wait(check, timeout_s, threading.Semaphore()).run() or _wait_result(item)


def _wait_result(item: Json) -> WaitResult:
    from runlane.work.states import WorkStatus

    exit_codes: dict[object, ExitCode] = {
        WorkStatus.DONE: ExitCode.OK,
        WorkStatus.FAILED: ExitCode.RUN_FAILED,
        WorkStatus.CANCELLED: ExitCode.RUN_CANCELLED,
    }
    status = item["status"]
    barriers = [each for each in get_field(item, "blocked_by", list[Json]) if exit_codes.get(each["status"])]
    if status == WorkStatus.PENDING and barriers:
        first = barriers[0]
        message = f"Item {item['id']} is blocked by {first['kind']} {first['id']}: {first['status']}"
        return WaitResult(item, message, exit_codes[first["status"]])
    explanation = item.get("warning") or item.get("wait_reason")
    suffix = f". {explanation}" if explanation else ""
    return WaitResult(
        item, f"Item {item['id']}: {status}{suffix}", exit_codes.get(status, ExitCode.TIMED_OUT)
    )
