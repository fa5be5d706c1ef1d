"""The lists of records in a response, read into columns whatever their format.

Only a sample is read, and JSON, XML and YAML are searched as text, because a response may be cut off.
"""

import codecs
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Final

from runlane.core.csv_tables import MalformedTable, normalize_heading, read_rows
from runlane.scanning.probes.html_tables import read_tables
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.tools.checks.model import find, find_all

JSON_LIST: Final = re.compile(rb'\s*+(?:\{(?!\s*"(?:openapi|swagger)")[^\[]{0,200}+)?\[\s*+\{')
"""The start of a document that is a list of objects, or has one as its first."""

_SAMPLE_ROWS: Final = 50
_SAMPLE_BYTES: Final = 50_000
_MAX_SAMPLES: Final = 5
_PRIVATE_WORDS: Final = r"passw|passport|\bssn\b|social.?security|birth|\bdob\b|salary|\biban\b|national"
_PRIVATE_HINT: Final = f"(?i){_PRIVATE_WORDS}"
_HINT: Final = rf"(?i)\w@\w[\w.-]*\s*[<,;\t|\"\r\n]|{_PRIVATE_WORDS}"
"""What every list of interest has. Looking for it is much cheaper than reading the lists."""
_ARTICLE: Final = r"(?i)<meta[^>]*(?:og:|generator)|rel=.?canonical|<(?:article|pre)\b"
"""The signs of a page that is written for the public, such as a tutorial with sample data."""
_CSV_START: Final = re.compile(rb"(?:\xef\xbb\xbf)?[^\x00-\x08<{\[,;\t|]{0,200}+[,;\t|]")
_JSON_START: Final = re.compile(rb'(?:\xef\xbb\xbf)?\s*+(?:\[|\{(?!\s*"(?:openapi|swagger)"))')
_HAS_JSON_LIST: Final = r"\[\s*\{|\}\r?\n\{"
_EMBEDDED_JSON: Final = r"(?i)<script\b[^<>]*application/json[^<>]*>([^<]*)"
_XML_START: Final = re.compile(
    rb"(?s)(?:\xef\xbb\xbf)?\s*+(?>(?><!--.*?-->|<[?!][^>]*+>)\s*+){0,8}+<(?!rss|feed|rdf|svg|project)\w"
)
"""The start of data. A feed or a package's description names its authors on purpose."""
_YAML_START: Final = re.compile(rb"(?>(?:---|#[^\n]*+|(?!openapi|swagger)\w++:)?\s*?\n){0,20}+ *+- ")
_JSON_FIELD: Final = re.compile(
    r'"([\w -]{1,60}+)":\s*+(?:"((?>[^"\\]|\\.){0,400}+)"|(-?[0-9.]{1,30}+|null))'
)
_XML_FIELD: Final = re.compile(r'[<\s]([\w:-]{1,60}+)(?:>([^<]{0,400}+)</|="([^"]{0,400}+)")')
_YAML_FIELD: Final = re.compile(
    r"""(?m)^[ -]{1,20}+(\w{1,60}+): ++(?:["']([^"'\n]{0,400}+)|([^\n]{0,400}+))"""
)


@dataclass(frozen=True, slots=True)
class RecordList:
    columns: dict[str, list[str]]
    """The cells by their normalized heading."""
    is_incidental: bool = False
    """Whether it is a part of a larger document, whose other parts may add to its columns."""
    is_html: bool = False
    has_controls: bool = False
    has_mail_links: bool = False


def read_json(response: WebResponse) -> Iterator[RecordList]:
    """Yield the parts of JSON or JSON Lines that may have private fields."""
    body = response.body
    if _JSON_START.match(body) and find(_HAS_JSON_LIST, body):
        yield from _sample_json(body, is_incidental=not JSON_LIST.match(body))


def read_others(response: WebResponse) -> Iterator[RecordList]:
    """Yield a page's tables and data, or the list in a CSV, XML or YAML file."""
    body = response.body
    if body.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        body = response.text[:_SAMPLE_BYTES].encode(errors="replace")
    is_code = response.is_script or response.content_type == "text/css"
    if is_code or not find(_HINT, body if response.is_html else body[:_SAMPLE_BYTES]):
        return
    if response.is_html:
        yield from _read_page(response)
    if _YAML_START.match(body):
        yield RecordList(_collect(_YAML_FIELD, response.text[:_SAMPLE_BYTES]), is_incidental=True)
    elif _CSV_START.match(body):
        rows = []
        with suppress(MalformedTable):
            for row in islice(read_rows(response.text[:_SAMPLE_BYTES], is_strict=False), _SAMPLE_ROWS):
                rows.append(row.cells)  # The rows before an error count.
        yield RecordList(_transpose(rows))
    elif not response.is_html and _XML_START.match(body[:_SAMPLE_BYTES]):
        yield RecordList(_collect(_XML_FIELD, response.text[:_SAMPLE_BYTES]))


def _read_page(response: WebResponse) -> Iterator[RecordList]:
    for script in islice(find_all(_EMBEDDED_JSON, response.body), _MAX_SAMPLES):
        if find(_HAS_JSON_LIST, script[1]):
            yield from _sample_json(script[1], is_incidental=True)
    if any(tag.name == "table" for tag in response.page.tags):
        is_article = find(_ARTICLE, response.body) is not None
        for table in read_tables(response.text, _SAMPLE_ROWS):
            if table.has_controls or not is_article:
                marks = {"has_controls": table.has_controls, "has_mail_links": table.has_mail_links}
                yield RecordList(_transpose(table.rows), is_html=True, **marks)


def _sample_json(data: bytes, *, is_incidental: bool) -> Iterator[RecordList]:
    end = 0
    for _ in range(_MAX_SAMPLES):
        if (hint := find(_PRIVATE_HINT, data[end:])) is None:
            return
        start = max(0, end + hint.start() - _SAMPLE_BYTES // 10)
        end = start + _SAMPLE_BYTES
        yield RecordList(_collect(_JSON_FIELD, data[start:end].decode(errors="replace")), is_incidental)


def _collect(field: re.Pattern[str], text: str) -> dict[str, list[str]]:
    columns = defaultdict(list)
    for name, quoted, plain in field.findall(text):
        columns[name].append(quoted or plain.strip().removeprefix("null"))
    return {normalize_heading(name): cells for name, cells in columns.items()}


def _transpose(rows: Iterable[list[str]]) -> dict[str, list[str]]:
    """Return the columns of a table with at least two records. A repeated heading gives a number."""
    headings, *records = [row for row in rows if row[1:]] or [[]]
    columns: dict[str, list[str]] = {}
    for index, heading in enumerate(headings if records[1:] else ()):
        name = normalize_heading(heading[:100])
        columns[f"#{index}" if name in columns else name] = [
            "".join(row[index : index + 1]) for row in records
        ]
    return columns
