"""Terminal output. Data goes to stdout; progress, hints and errors go to stderr."""

import json
import re
import sys
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from runlane.cli.client import Json, Query, get_field, open_client
from runlane.cli.errors import CommandError
from runlane.core.durations import describe_duration

_TIME_SUFFIXES: Final = ("_at", "_seen")
"""Suffixes of keys whose values are timestamps."""
_ID_KEYS: Final = frozenset({"id", "item_id", "job_id", "key_id", "run_id", "target_id", "worker_id"})
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_CONTROL_NAMES: Final = {
    "\x1b": "ESC",
    "\r": "CR",
    "\n": "LF",
    "\t": "TAB",
    "\0": "NUL",
    "\x07": "BEL",
    "\x08": "BS",
}
_LINE_BREAK: Final = re.compile(r"\r?\n")
_HIDDEN: Final = frozenset({"Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp"})
"""Unicode categories of invisible characters, such as controls, bidi marks and surrogates."""

_DAY_S: Final = 86_400


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a printed table. `key` names the field to show, with dots for nested fields (`run.id`)."""

    heading: str
    key: str
    first_line_only: bool = False
    full_id: bool = False
    """Keeps an ID whole, because options such as --network take only a name or a full ID."""
    describe: Callable[[Json], object] | None = None
    """Puts the field into words if it is a JSON object, such as a scope."""


def print_json(value: object) -> None:
    """Print one line of JSON, escaped to ASCII so that it cannot control the terminal."""
    print(json.dumps(value, separators=(",", ":"), ensure_ascii=True), flush=True)


def print_rows(rows: Sequence[Mapping[str, object]], columns: Sequence[Column]) -> None:
    """Print a table: aligned and with short IDs on a terminal, tab-separated in a pipe."""
    headings = [column.heading for column in columns]
    if not sys.stdout.isatty():
        cells = [[escape_controls(_pick(row, column)) for column in columns] for row in rows]
        for line in (headings, *cells):
            print("\t".join(line))
        return
    now = datetime.now(UTC)
    cells = [[_format_cell(_pick(row, column), column, now) for column in columns] for row in rows]
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, header_style="bold")
    for heading in headings:
        table.add_column(
            heading,
            overflow="fold" if heading in ("ID", "HOST", "LOCATION", "URL") else "ellipsis",
            no_wrap=heading == "ID",
        )
    for line in cells:
        table.add_row(*(Text(cell) for cell in line))  # Text disables markup in untrusted values.
    Console().print(table)


def print_fields(pairs: Sequence[tuple[str, object]]) -> None:
    """Print aligned name and value pairs."""
    width = max(len(name) for name, _ in pairs)
    for name, value in pairs:
        print(f"{name:<{width}}  {escape_lines(value, indent=width + 2)}")


def print_resource(resource: object, pairs: Sequence[tuple[str, object]], *, as_json: bool) -> None:
    """Print a resource as JSON, or its selected fields."""
    if as_json:
        print_json(resource)
    else:
        print_fields(pairs)


def print_result(result: object, message: str, *, as_json: bool) -> None:
    """Print `result` as JSON if `as_json` is set, and otherwise print `message` to stderr."""
    if as_json:
        print_json(result)
    else:
        note(message)


def print_created(created: object, value: object, message: str, *, as_json: bool) -> None:
    """Print a newly created resource.

    With `as_json`, print all of `created`. Otherwise print `value`, such as its ID, to stdout and `message`
    to stderr.
    """
    if as_json:
        print_json(created)
    else:
        print(value)
        note(message)


def note(text: str) -> None:
    """Print a progress message, hint or warning on stderr. It is lost if that fails, as on a full disk."""
    with suppress(OSError):
        print(escape_controls(text), file=sys.stderr, flush=True)


def print_error(error: CommandError) -> None:
    """Print an error with its details and hint, redacting credentials."""
    from runlane.core.redaction.scrub import scrub_text

    first, *rest = scrub_text(error.message).splitlines() or [""]
    note(f"error: {first}")
    for line in rest:  # For example, a log excerpt.
        note(line)
    cause = error.cause
    for path, problem in cause.fields.items():
        if problem != error.message:
            note(f"       {path}: {scrub_text(problem)}")
    details = [f"code: {cause.code}"] if cause.code else []
    details += [f"request: {cause.request_id}"] if cause.request_id else []
    if details:
        note(f" {'   '.join(details)}")
    if error.hint:
        note(f"  try: {error.hint}")


def _format_cell(value: object, column: Column, now: datetime) -> str:
    if column.key in _ID_KEYS and not column.full_id and _UUID.fullmatch(str(value)):
        return str(value)[-8:]  # The first digits are a timestamp.
    is_time = isinstance(value, str) and column.key.endswith(_TIME_SUFFIXES)
    return format_age(str(value), now) if is_time else escape_controls(value)


def _pick(row: Mapping[str, object], column: Column) -> object:
    value: object = row
    for part in column.key.split("."):
        if not isinstance(value, Mapping):
            return None
        value = value.get(part)
    if isinstance(value, dict) and column.describe:
        return column.describe(value)
    if isinstance(value, list):
        return ", ".join(str(each) for each in value)
    if isinstance(value, str):
        lines = _LINE_BREAK.split(value)
        return lines[0] if column.first_line_only else " ".join(lines)
    return value


def format_scope(scope: object) -> str:
    """Put the `scope` of an API response into words."""
    from runlane_sdk.scope import Scope  # Importing pydantic is slow.

    return str(Scope.model_validate(scope))


def escape_controls(value: object) -> str:
    """Make untrusted text safe to print by showing control characters as `⟦…⟧`. None becomes `-`."""
    if value is None:
        return "-"
    text = str(value)
    if text.isprintable():
        return text
    return "".join(_escape(character) for character in text)


def escape_lines(value: object, *, indent: int) -> str:
    """Like `escape_controls`, but keep the line breaks and tabs of a text such as a traceback.

    Lines after the first start with `indent` spaces, so that they cannot pass for the command's own output.
    """
    if not isinstance(value, str):
        return escape_controls(value)
    lines = _LINE_BREAK.split(value.rstrip("\r\n").expandtabs(4))
    return ("\n" + " " * indent).join(map(escape_controls, lines))


def format_age(text: str, now: datetime) -> str:
    """Format a timestamp as an age (`3 h ago`) within the past day, or else as a local date and time."""
    moment = datetime.fromisoformat(text)
    seconds = int((now - moment).total_seconds())
    if not 0 <= seconds < _DAY_S:
        return moment.astimezone().strftime("%Y-%m-%d %H:%M")
    return f"{describe_duration(seconds)} ago"


def _escape(character: str) -> str:
    if character in _CONTROL_NAMES:
        return f"⟦{_CONTROL_NAMES[character]}⟧"
    if unicodedata.category(character) in _HIDDEN:
        return f"⟦U+{ord(character):04X}⟧"
    return character


@dataclass(frozen=True, slots=True)
class Listing:
    """The API path of a list to print, with its columns, row limit, sort order and output format."""

    path: str
    columns: Sequence[Column]
    limit: int
    sort: str | None
    as_json: bool


def print_list(listing: Listing, query: Query | None = None, *, extra_rows: Sequence[Json] = ()) -> None:
    """Fetch a list from the API and print up to `listing.limit` rows, with a note if there are more.

    JSON output has the form `{"items": […]}`.
    """
    params: dict[str, str | int | list[str]] = dict(query or {})
    if listing.sort:
        params["sort"] = listing.sort
    with open_client() as client:
        rows: list[Mapping[str, object]] = list(client.items(listing.path, params, listing.limit + 1))
    rows += extra_rows
    print_items(rows[: listing.limit], listing.columns, as_json=listing.as_json)
    if len(rows) > listing.limit:
        note(f"Showing the first {listing.limit} rows. Increase --limit to see more.")


def print_all(path: str, columns: Sequence[Column], *, as_json: bool) -> None:
    """Fetch and print a list that the API returns in a single response."""
    with open_client() as client:
        print_items(get_field(client.get(path), "items", list[Json]), columns, as_json=as_json)


def print_items(rows: Sequence[Mapping[str, object]], columns: Sequence[Column], *, as_json: bool) -> None:
    """Print a table, or JSON of the form `{"items": […]}`."""
    if as_json:
        print_json({"items": rows})
    else:
        print_rows(rows, columns)


def name_workflows(names: Sequence[str], limit: int = 8) -> str:
    """Join the first workflow names, and say how to list the others."""
    others = len(names[limit:])
    return ", ".join(names[:limit]) + (f" and {others:,} more (runlane workflow list)" if others else "")
