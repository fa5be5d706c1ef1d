"""CSV export of any list page, with the page's own columns, filters and order."""

import csv
import io
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final

from fastapi import Response

from api.console import security
from api.console.components import (
    SEVERITIES,
    Chips,
    ExternalLink,
    Lines,
    Link,
    Mono,
    Pager,
    Severity,
    SeverityCounts,
    Status,
    Table,
    Toned,
    View,
)
from api.console.formatting import humanize, reveal_controls
from api.console.forms import invalid_fields
from api.console.routing import ConsoleRoute, Context
from runlane.core.csv_cells import csv_cell
from runlane.core.errors import TooLarge

PARAMETER: Final = "_csv"
"""The query parameter that requests an export. Its value is the table's position among the page's blocks."""

MAX_ROWS: Final = 100_000


async def export_table(route: ConsoleRoute, context: Context) -> Response:
    """Return all pages of a table as a CSV file. Raises `TooLarge` if there are more than `MAX_ROWS` rows."""
    position = context.values[PARAMETER][0]
    values = {name: texts for name, texts in context.values.items() if name not in (PARAMETER, "after")}
    rows: list[dict[str, str]] = []
    while True:
        view = await route.handler(
            replace(context, values=values, is_export=True), **context.request.path_params
        )
        table, cursor = _find_table(view, position)
        rows += [
            {
                label: csv_cell(reveal_controls(_as_text(value)))
                for column in table.columns
                for label, value in _split(column.label, column.cell(row))
            }
            for row in table.rows
        ]
        if len(rows) > MAX_ROWS:
            raise TooLarge(f"The list has more than {MAX_ROWS:,} rows. Narrow it with a filter.")
        if cursor is None:
            break
        values = {**values, "after": [cursor]}
    labels = dict.fromkeys(label for row in rows for label in row) or [each.label for each in table.columns]
    output = io.StringIO()
    writer = csv.DictWriter(output, list(labels))
    writer.writeheader()
    writer.writerows(rows)
    name = "-".join(part for part in route.path.split("/") if part and "{" not in part) or "overview"
    return security.download(output.getvalue().encode(), "text/csv", f"{name}-{datetime.now(UTC):%F}.csv")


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
        yield from ((humanize(name), cell.format(name).replace(",", "")) for name in SEVERITIES)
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
