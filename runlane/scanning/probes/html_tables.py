"""Extraction of the text in a page's tables, in linear time. See `html` for why no tree is built."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from runlane.scanning.probes.html import MAX_MARKUP, MAX_PAGE_LENGTH

_MAX_COLUMNS: Final = 100
_MAX_CELL_LENGTH: Final = 400
_CHANGE: Final = re.compile(r"(?i)(?<![a-z])(?:edit|delete|remove|destroy|change)(?![a-z])")
_LABELS: Final = ("href", "action", "formaction", "title", "aria-label", "class", "name", "value")


@dataclass(slots=True)
class Table:
    rows: list[list[str]] = field(default_factory=list)
    has_controls: bool = False
    """Whether a cell has a link, a form or a button that edits or deletes."""
    has_mail_links: bool = False


def read_tables(text: str, max_rows: int) -> list[Table]:
    """Return each table with its first rows. The text of a nested table belongs to that table alone."""
    from turbohtml import TokenType, tokenize

    tables: list[Table] = []
    opened: list[Table] = []
    for token in islice(tokenize(text[:MAX_PAGE_LENGTH]), 2 * MAX_MARKUP):
        is_start = token.type is TokenType.START_TAG
        if token.tag == "table" and is_start:
            tables.append(Table())
            opened.append(tables[-1])
        elif token.tag == "table":
            del opened[-1:]
        elif not opened or len(rows := opened[-1].rows) > max_rows:
            continue
        elif is_start and token.tag == "tr":
            rows.append([])
        elif is_start and token.tag in ("td", "th") and rows and len(rows[-1]) < _MAX_COLUMNS:
            rows[-1].append("")
        elif is_start and token.tag in ("a", "form", "button", "input"):
            _note_control(opened[-1], dict(token.attrs or ()))
        elif token.type is TokenType.TEXT and rows and rows[-1]:
            rows[-1][-1] = (rows[-1][-1] + " ".join((token.data or "").split()))[:_MAX_CELL_LENGTH]
    return tables


def _note_control(table: Table, attributes: Mapping[str, str]) -> None:
    target = attributes.get("href", "")
    table.has_mail_links |= target.startswith("mailto:")
    if not target.startswith(("#", "mailto:")):  # A sample's buttons lead nowhere.
        table.has_controls |= any(_CHANGE.search(attributes.get(name, "")[:400]) for name in _LABELS)
