"""Escaping of CSV cells, so that spreadsheets do not run them as formulas."""

import csv
import io
import re
from collections.abc import Iterable
from datetime import datetime
from typing import Final

_FORMULA_START: Final = re.compile(r"(?:^|(?<=[;\t\r\n]))(?=[ \"\xa0\ufeff]*[-=+@＝＋－＠])|^(?=[\t\r\n])")
"""The possible start of a formula, also after a character that a spreadsheet may treat as a cell
delimiter."""
_ESCAPE: Final = re.compile(r"(?:^|(?<=[;\t\r\n]))'(?=[ \"\xa0\ufeff]*[-=+@＝＋－＠])")


def csv_cell(value: object) -> str:
    """Format a value as a CSV cell that a spreadsheet will not evaluate.

    Text that could be a formula is prefixed with an apostrophe. Source: CWE-1236.
    """
    if value is None:
        return ""
    if isinstance(value, datetime):
        return value.isoformat(timespec="seconds")
    return _FORMULA_START.sub("'", " ".join(map(str, value)) if isinstance(value, list) else str(value))


def read_csv_cell(cell: str) -> str:
    """Remove the apostrophes that `csv_cell` puts before formulas."""
    return _ESCAPE.sub("", cell)


def encode_rows(rows: Iterable[Iterable[str | None]]) -> bytes:
    """Return a part of a CSV file in UTF-8. Untrusted cells must come from `csv_cell`."""
    output = io.StringIO()
    csv.writer(output).writerows(rows)
    return output.getvalue().encode()
