"""Downloads from any page: a list as CSV, with its columns, filters and order, and a text that is cut off."""

import asyncio
import tempfile
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Final

import orjson
from fastapi import Response

from api.console import security
from api.console.components import (
    SEVERITIES,
    Block,
    Chips,
    ExternalLink,
    Lines,
    Link,
    Mono,
    Pager,
    Row,
    Severity,
    SeverityCounts,
    Split,
    Status,
    Table,
    Text,
    Toned,
    View,
)
from api.console.formatting import as_text, humanize, reveal_controls
from api.console.forms import invalid_fields
from api.console.routing import ConsoleRoute, Context
from runlane.core.csv_cells import csv_cell, encode_rows
from runlane.core.offload import run_in_thread

PARAMETER: Final = "_csv"
"""The query parameter that requests an export. Its value is the table's position among the page's blocks."""
TEXT_PARAMETER: Final = "_text"
"""The query parameter that requests the whole of a `Text`. Its value is that block's title."""


async def export_text(route: ConsoleRoute, context: Context) -> Response:
    title = context.value(TEXT_PARAMETER)
    values = {name: texts for name, texts in context.values.items() if name != TEXT_PARAMETER}
    view = await route.handler(replace(context, values=values), **context.request.path_params)
    for text in _list_texts(view.blocks if isinstance(view, View) else ()):
        if text.title == title and text.value:
            return security.download([as_text(text.value).encode()], "text/plain", "value.txt")
    raise invalid_fields({TEXT_PARAMETER: f"This page has no text {title[:50]!r}. Use its Download link."})


def _list_texts(blocks: Iterable[Block | None]) -> Iterator[Text]:
    for block in blocks:
        if isinstance(block, Split):
            yield from _list_texts([*block.main, *block.side])
        elif isinstance(block, Row):
            yield from _list_texts(block.blocks)
        elif isinstance(block, Text):
            yield block


async def export_table(route: ConsoleRoute, context: Context) -> Response:
    """Return all pages of a table as a CSV file. Only one page at a time is in memory."""
    labels: dict[str, None] = {}  # Any page can add a column, so the header is known only after the last.

    async def read_pages() -> AsyncIterator[bytes]:
        async for table in _read_tables(route, context):
            rows = await run_in_thread(context.access.workspace_id, partial(_format_rows, table))
            found = [label for row in rows for label in row] or [each.label for each in table.columns]
            labels.update(dict.fromkeys(found))
            yield orjson.dumps(rows)

    def write_csv(pages: Iterator[bytes]) -> Iterator[bytes]:
        yield encode_rows([labels])
        for page in pages:
            yield encode_rows(map(row.get, labels) for row in orjson.loads(page))

    name = "-".join(part for part in route.path.split("/") if part and "{" not in part) or "overview"
    return security.download(
        write_csv(await spool(read_pages())), "text/csv", f"{name}-{datetime.now(UTC):%F}.csv"
    )


async def spool(chunks: AsyncIterator[bytes]) -> Iterator[bytes]:
    """Store chunks in a temporary file and replay them, so that a slow download holds no transaction."""
    with ExitStack() as cleanup:
        file = cleanup.enter_context(tempfile.TemporaryFile())
        sizes = [await asyncio.to_thread(file.write, chunk) async for chunk in chunks]
        cleanup.pop_all()

    def replay() -> Iterator[bytes]:
        with file:
            file.seek(0)
            yield from map(file.read, sizes)

    return replay()


async def _read_tables(route: ConsoleRoute, context: Context) -> AsyncIterator[Table]:
    position = context.values[PARAMETER][0]
    values = {name: texts for name, texts in context.values.items() if name not in (PARAMETER, "after")}
    while True:
        view = await route.handler(
            replace(context, values=values, is_export=True), **context.request.path_params
        )
        table, cursor = _find_table(view, position)
        yield table
        if cursor is None:
            return
        values = {**values, "after": [cursor]}


def _format_rows(table: Table) -> list[dict[str, str]]:
    return [
        {
            label: csv_cell(reveal_controls(_as_text(value)))
            for column in table.columns
            for label, value in _split(column.label, column.cell(row))
        }
        for row in table.rows
    ]


def _find_table(view: object, position: str) -> tuple[Table, str | None]:
    """Return the table at a position, and the cursor of its next page."""
    blocks = [*view.blocks, None] if isinstance(view, View) else []
    for number, block in enumerate(blocks):
        if str(number) == position and isinstance(block, Table) and block.has_export and not block.more:
            pager = blocks[number + 1]
            return block, pager.next if isinstance(pager, Pager) else None
    raise invalid_fields({PARAMETER: f"This page has no list {position[:20]!r}. Use its Download CSV link."})


def _split(label: str, cell: object) -> Iterator[tuple[str, object]]:
    """Give each value of a compound cell its own column, so that a spreadsheet can sort by it."""
    if isinstance(cell, SeverityCounts):
        yield from ((humanize(name), cell.counts.get(name, 0)) for name in SEVERITIES)
    elif isinstance(cell, Lines):
        yield from ((label, cell.main), (f"{label} details", cell.note))
    else:
        yield label, cell


def _as_text(cell: object) -> str:
    match cell:
        case Link(inner) | Mono(inner) | Status(inner) | Severity(inner) | Toned(inner) | ExternalLink(inner):
            return _as_text(inner)
        case Chips(items) | [*items]:
            return ", ".join(map(_as_text, items))
        case datetime():
            return cell.isoformat(timespec="seconds")
        case _:
            return "" if cell is None else str(cell)
