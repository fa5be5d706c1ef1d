"""Reading of the tables that people save from spreadsheets or type, as CSV with any usual separator."""

import csv
import io
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Final

from runlane.core.csv_cells import read_csv_cell

MAX_HEADER_ROW: Final = 50
"""The rows at the start of a table among which the header is looked for."""

_DELIMITERS: Final = ",;\t|"
_SAMPLE_CHARS: Final = 100_000

type Columns = Mapping[str, Sequence[str]]
"""Each field's headings, in lower case and without punctuation. The first that has a value is used."""


class MalformedTable(ValueError):
    """The table cannot be read from this line on."""

    def __init__(self, line: int, problem: str) -> None:
        super().__init__(problem)
        self.line = line


@dataclass(frozen=True, slots=True)
class Row:
    line: int
    """The number of its first line in the file."""
    cells: list[str]
    """Without surrounding spaces, and without the empty cells at the end."""


@dataclass(frozen=True, slots=True)
class Header:
    """The row that names a table's columns."""

    line: int
    delimiter: str
    cells: list[str]
    headings: list[str]
    """The cells, normalized like the headings of `Columns`."""
    positions: Mapping[str, list[int]]
    """The indexes of each field's cells, for the fields that the table has."""

    def read(self, row: Row) -> dict[str, str]:
        """Return a row's values by field name, without the empty ones."""
        values = {}
        for name, indexes in self.positions.items():
            cells = (row.cells[index] for index in indexes if index < len(row.cells))
            if value := next(filter(None, cells), ""):
                values[name] = value
        return values

    def read_rows(self, text: str) -> Iterator[Row]:
        """Yield all other rows, including those above the header, but not the header's repetitions.

        Raises:
            MalformedTable: The quoting is wrong, or two columns of a field have the same heading.
        """
        for indexes in self.positions.values():
            for heading in (self.headings[index] for index in indexes):
                if self.headings.count(heading) > 1:
                    raise MalformedTable(self.line, f"Two columns are named {heading!r}. Rename one of them.")
        for row in read_rows(text, self.delimiter):
            if (
                len(row.cells) != len(self.headings)
                or list(map(normalize_heading, row.cells)) != self.headings
            ):
                yield row


def normalize_heading(text: str) -> str:
    return re.sub(r"[\W_]", "", text.lower())


def find_header(text: str, columns: Columns) -> Header | None:
    """Return the row that names the most fields with any separator, or None if no row names one."""
    candidates = []
    for delimiter in _rank_delimiters(text):
        with suppress(MalformedTable):
            for row in islice(read_rows(text[:_SAMPLE_CHARS], delimiter, is_strict=False), MAX_HEADER_ROW):
                headings = list(map(normalize_heading, row.cells))
                positions = {
                    name: indexes
                    for name, known in columns.items()
                    if (indexes := [headings.index(each) for each in known if each in headings])
                }
                if positions:
                    candidates.append(Header(row.line, delimiter, row.cells, headings, positions))
    return max(
        candidates, key=lambda each: (len(each.positions), len(each.headings), -each.line), default=None
    )


def _rank_delimiters(text: str) -> list[str]:
    """Return the separators, beginning with the one that the most lines have."""
    lines = text[:_SAMPLE_CHARS].splitlines()
    return sorted(_DELIMITERS, key=lambda each: -sum(each in line.strip() for line in lines))


def read_rows(text: str, delimiter: str | None = None, *, is_strict: bool = True) -> Iterator[Row]:
    """Yield the rows that are not empty. By default, the separator is the one that the most lines have.

    Raises:
        MalformedTable: The quoting is wrong.
    """
    source = io.StringIO(text.removeprefix("\ufeff"), newline="")
    delimiter = delimiter or _rank_delimiters(text)[0]
    reader = csv.reader(source, delimiter=delimiter, skipinitialspace=True, strict=is_strict)
    line = 1
    try:
        for raw in reader:
            cells = [read_csv_cell(cell).strip() for cell in raw]
            while cells and not cells[-1]:
                cells.pop()
            if cells:
                yield Row(line, cells)
            line = reader.line_num + 1
    except csv.Error as error:
        raise MalformedTable(line, f"The CSV is malformed: {error}. Check its quotes.") from error
