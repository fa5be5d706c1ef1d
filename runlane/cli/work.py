"""`runlane work …`: the work queue's items."""

import json
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Final

import typer

from runlane import names
from runlane.cli.answers import Json, integer_in, objects_in
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.lists import Listing, print_all, print_list
from runlane.cli.options import JsonFlag, Limit, Reason, Sort
from runlane.cli.output import Column, note, print_done, print_fields, print_json, print_rows
from runlane.cli.profile import open_client
from runlane.cli.work_asks import read_items

if TYPE_CHECKING:
    from runlane.cli.client import ApiClient

app = typer.Typer(no_args_is_help=True, help="Work items: what the work queue has, and what became of it.")

PATH: Final = "/v1/work-items"
PORTION: Final = 1_000
"""Items of one act by filter, as the API has it."""

COLUMNS = (
    Column("ID", "id"), Column("KIND", "kind"), Column("LANE", "lane"), Column("STATUS", "status"),
    Column("PRIORITY", "priority"), Column("ATTEMPT", "attempt"), Column("SOURCE", "source"),
    Column("REASON", "reason"), Column("CREATED", "created_at"), Column("ENDED", "ended_at"),
    Column("ERROR", "last_error"),
)  # fmt: skip
MORE_COLUMNS = (
    Column("KEY", "key"), Column("RUN AFTER", "run_after"), Column("FAILURES", "failures"),
    Column("RETRIES BY HAND", "epoch"), Column("WORKER", "worker"), Column("LEASE UNTIL", "lease_expires_at"),
    Column("AGED", "aged"), Column("ARCHIVED", "archived_at"),
)  # fmt: skip
NEIGHBOURS = (Column("ID", "id"), Column("KIND", "kind"), Column("STATUS", "status"))
SECTIONS = {
    "attempts": (
        Column("ATTEMPT", "attempt"), Column("WORKER", "worker"), Column("CLAIMED", "claimed_at"),
        Column("ENDED", "ended_at"), Column("OUTCOME", "outcome"), Column("ERROR", "error"),
    ),
    "dead_letters": (
        Column("EPOCH", "epoch"), Column("ATTEMPT", "attempt"), Column("REASON", "reason"),
        Column("FAILED", "created_at"), Column("ERROR", "error"),
    ),
    "blocked_by": (*NEIGHBOURS, Column("REASON", "reason")),
    "dependencies": (*NEIGHBOURS, Column("DONE", "satisfied_at")),
    "dependents": NEIGHBOURS,
}  # fmt: skip
ENQUEUED = (Column("ID", "id"), Column("STATUS", "status"), Column("NEW", "is_new"))
COUNTS = (
    Column("LANE", "lane"), Column("KIND", "kind"), Column("STATUS", "status"), Column("ITEMS", "items"),
    Column("DUE", "due"),
)  # fmt: skip
KINDS = (
    Column("KIND", "name"), Column("LANE", "lane"), Column("PRIORITY", "priority"),
    Column("LEASE (s)", "lease_s"), Column("LIMIT (s)", "timeout_s"), Column("ATTEMPTS", "max_attempts"),
    Column("DONE HERE", "has_handler"),
)  # fmt: skip
LETTERS = (
    Column("ITEM", "item_id"), Column("KIND", "kind"), Column("EPOCH", "epoch"), Column("REASON", "reason"),
    Column("OPEN", "is_open"), Column("FAILED", "created_at"), Column("ERROR", "error"),
)  # fmt: skip

ItemId = Annotated[str, typer.Argument(help="Id of an item, the end of one, or @last.")]
Ids = Annotated[list[str] | None, typer.Argument(metavar="[ITEM]...", help="Ids, or the ends of them.")]
KindName = Annotated[str | None, typer.Option("--kind", help="Only of this kind.")]
LaneName = Annotated[str | None, typer.Option("--lane", help="extraction or general")]
Source = Annotated[str | None, typer.Option("--source", help="Only about this.")]


@app.command("list")
def index(
    status: Annotated[
        str | None, typer.Option("--status", help="pending, runnable, running, done, failed or cancelled")
    ] = None,
    kind: KindName = None,
    lane: LaneName = None,
    source: Source = None,
    key: Annotated[str | None, typer.Option("--key", help="The item of this key.")] = None,
    since: Annotated[str | None, typer.Option("--since", help="Enqueued then or later.")] = None,
    until: Annotated[str | None, typer.Option("--until", help="Enqueued before.")] = None,
    limit: Limit = 50,
    sort: Sort = None,
    as_json: JsonFlag = False,
) -> None:
    """List work items, the newest first."""
    query = _given(status=status, kind=kind, lane=lane, source=source, key=key, since=since, until=until)
    print_list(Listing(PATH, COLUMNS, limit, sort, as_json), query)


@app.command("show")
def show(item: ItemId, as_json: JsonFlag = False) -> None:
    """Show an item with its history, what it waits for and what holds it up."""
    with open_client() as client:
        found = client.get(f"{PATH}/{_resolve(client, item)}")
    if as_json:
        print_json(found)
        return
    fields = [(column.heading, found[column.key]) for column in (*COLUMNS, *MORE_COLUMNS)]
    print_fields([*fields, *((name.upper(), json.dumps(found[name])) for name in ("payload", "usage"))])
    for title, columns in SECTIONS.items():
        if rows := objects_in(found, title):
            print(f"\n{title.replace('_', ' ')}")
            print_rows(rows, columns)


@app.command("wait")
def wait(
    item: ItemId,
    timeout: Annotated[float | None, typer.Option("--timeout", min=0, help="Give up (seconds).")] = None,
    as_json: JsonFlag = False,
) -> None:
    """Wait for an item. Exit code 0: done, 7: it or a dependency failed, 9: cancelled, 124: not ended."""
    from runlane.cli.work_waits import wait_for_item

    with open_client() as client:
        path = f"{PATH}/{_resolve(client, item)}"
        waited = wait_for_item(lambda: client.get(path), timeout)
    print_done(waited.item, waited.sentence, as_json=as_json)
    raise typer.Exit(waited.exit_code)


@app.command("enqueue")
def enqueue(
    what: Annotated[
        str, typer.Argument(metavar="KIND|@FILE", help="A kind, or @file with a list of items (JSON).")
    ],
    payload: Annotated[str | None, typer.Option("--payload", help="What it is about, as JSON.")] = None,
    after: Annotated[
        list[str] | None, typer.Option("--after", help="Item that must be done before. Repeatable.")
    ] = None,
    key: Annotated[str | None, typer.Option("--key", help="The same key gives the same item.")] = None,
    source: Annotated[str | None, typer.Option("--source", help="What it is about, for lists.")] = None,
    priority: Annotated[int | None, typer.Option("--priority", help="Default: that of its kind.")] = None,
    delay_s: Annotated[float | None, typer.Option("--delay", min=0, help="Not before (seconds).")] = None,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Enqueue an item, or all items of a file with what they wait for: all of them or none."""
    said = {"key": key, "source": source, "priority": priority, "delay_s": delay_s}
    options: Json = {name: value for name, value in said.items() if value is not None}
    with open_client() as client:
        if after:
            options["after"] = [_resolve(client, each) for each in after]
        body: Json = {"items": read_items(what, payload, options), "reason": reason}
        done = client.post(PATH, body, once=True)
    if as_json:
        print_json(done)
        return
    print_rows(objects_in(done, "items"), ENQUEUED)


@app.command("retry")
def retry(
    items: Ids = None,
    kind: KindName = None,
    lane: LaneName = None,
    source: Source = None,
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Try a failed item again, or the oldest 1,000 failed ones that fit the options."""
    given = _given(kind=kind, lane=lane, source=source)
    _require_choice(items, given)
    with open_client() as client:
        if items is not None and len(items) == 1 and not given:
            done = client.post(f"{PATH}/{_resolve(client, items[0])}/retry", {"reason": reason})
            print_done(done, f"item {done['id']} is tried again", as_json=as_json)
            return
        done = client.post(f"{PATH}/retry", _choice(client, items, given, reason))
    _print_changed(done, "tried again", as_json)


@app.command("cancel")
def cancel(
    items: Ids = None,
    kind: KindName = None,
    lane: LaneName = None,
    source: Source = None,
    status: Annotated[str | None, typer.Option("--status", help="pending, runnable or running")] = None,
    reason: Reason = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask before many are cancelled.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Cancel an item, or the oldest 1,000 that fit the options and have not ended. Final."""
    given = _given(kind=kind, lane=lane, source=source, status=status)
    _require_choice(items, given)
    with open_client() as client:
        if items is not None and len(items) == 1 and not given:
            done = client.post(f"{PATH}/{_resolve(client, items[0])}/cancel", {"reason": reason})
            said = f"cancelled item {done['id']}" if done["changed"] else "it had been cancelled before"
            print_done(done, said, as_json=as_json)
            return
        if not items:
            _confirm(given, yes)
        done = client.post(f"{PATH}/cancel", _choice(client, items, given, reason))
    _print_changed(done, "cancelled", as_json)


@app.command("counts")
def counts(as_json: JsonFlag = False) -> None:
    """Count all items by lane, kind and status; DUE: those that a worker may claim now."""
    _print_whole("counts", COUNTS, as_json)


@app.command("kinds")
def kinds(as_json: JsonFlag = False) -> None:
    """List the kinds of work, and which of them are done here; `--json` has their payloads."""
    _print_whole("kinds", KINDS, as_json)


@app.command("dead-letters")
def dead_letters(
    kind: KindName = None,
    why: Annotated[str | None, typer.Option("--reason", help="Only what failed for this.")] = None,
    is_open: Annotated[
        bool | None, typer.Option("--open/--closed", help="Not retried since, or retried.")
    ] = None,
    limit: Limit = 50,
    sort: Sort = None,
    as_json: JsonFlag = False,
) -> None:
    """List each time that an item failed for good, the newest first; `retry` is their redrive."""
    query = _given(kind=kind, reason=why, open=None if is_open is None else str(is_open).lower())
    print_list(Listing(f"{PATH}/dead-letters", LETTERS, limit, sort, as_json), query)


def _given(**values: str | None) -> dict[str, str]:
    return {name: value for name, value in values.items() if value is not None}


def _resolve(client: "ApiClient", text: str) -> str:
    return client.resolve(PATH, text.removeprefix(names.WORK_ID_PREFIX))


def _require_choice(items: list[str] | None, given: Mapping[str, str]) -> None:
    if not items and not given:
        raise CommandError("say which: items, or options that they fit", ExitCode.USAGE)


def _choice(
    client: "ApiClient", items: list[str] | None, given: Mapping[str, str], reason: str | None
) -> Json:
    ids = [_resolve(client, each) for each in items] if items else None
    return {**given, "ids": ids, "reason": reason}


def _confirm(given: Mapping[str, str], yes: bool) -> None:
    words = " ".join(f"{name}={value}" for name, value in given.items())
    if not yes and not sys.stdin.isatty():
        raise CommandError(f"this cancels every item with {words}: say --yes", ExitCode.USAGE)
    if not yes:
        typer.confirm(f"cancel every item with {words}?", abort=True, err=True)


def _print_changed(done: Json, said: str, as_json: bool) -> None:
    changed = integer_in(done, "items")
    print_done(done, f"1 item is {said}" if changed == 1 else f"{changed} items are {said}", as_json=as_json)
    if changed == PORTION:
        note("there may be more: say it again")


def _print_whole(name: str, columns: tuple[Column, ...], as_json: bool) -> None:
    with open_client() as client:
        found = client.get(f"{PATH}/{name}")
    print_all(found, columns, as_json=as_json)
