"""Format detection, and the conversion of documents into trees of plain-text nodes.

All functions raise `MalformedDocument` for a document that cannot be read or exceeds a limit.
"""

import io
import re
import textwrap
from dataclasses import dataclass, replace
from html.parser import HTMLParser
from typing import Final

from runlane.core.text_files import WINDOWS_WESTERN, decode_text
from runlane.knowledge.documents import readers
from runlane.knowledge.model import MAX_NODES, DocumentFormat, MalformedDocument, Metadata, Node, one_line

RENDERER_VERSION: Final = 1
"""Increase this when rendering changes. Reprocessing then creates new revisions."""

MAX_PAGES: Final = 500
MAX_TEXT_LENGTH: Final = 4_000_000
MAX_SECTION_LENGTH: Final = 20_000

_SUFFIXES: Final = {
    "md": DocumentFormat.MARKDOWN,
    "markdown": DocumentFormat.MARKDOWN,
    "html": DocumentFormat.HTML,
    "htm": DocumentFormat.HTML,
    "txt": DocumentFormat.TEXT,
}
_FRONT_MATTER: Final = re.compile(r"---\n(.{0,10000}?)\n---\n", re.DOTALL)
_BLOCK_TAGS: Final = re.compile(r"p|div|li|[uod]l|dt|pre|blockquote|section|article|main|table|hr|body")
_HIDDEN_TAGS: Final = frozenset({"script", "style", "template", "noscript", "svg", "nav", "del", "s"})
_INVISIBLE: Final = re.compile("[\x00-\x08\x0e-\x1f\x7f\xad\u200b\ud800-\udfff]")


def decode(content: bytes) -> str:
    """Decode a document's bytes to text.

    A byte order mark selects the encoding if there is one. Otherwise UTF-8 is tried first, then the charset
    declared in the HTML or else Windows-1252, and then a guess.
    """
    declared = re.search(rb"charset=[\"']?([\w-]{1,30})", content[:1024])
    legacy = declared[1].decode() if declared else WINDOWS_WESTERN
    return decode_text(content, legacy=legacy).replace("\r\n", "\n")


def detect_format(content: bytes, uri: str) -> DocumentFormat | None:
    """Detect the format from the content and file extension. Return None if it is not supported."""
    extension = re.search(r"[^/]/?\.([a-z]{1,8})$", re.sub(r"^\w+://[^/]*|\?.*", "", uri).lower())
    suffix = extension[1] if extension else ""
    if content.startswith(b"%PDF-") or suffix == "pdf":
        return DocumentFormat.PDF
    text = decode(content).lstrip()
    if not text:
        raise MalformedDocument("The document is empty.")
    if suffix == "json" or re.match(r'(\[\s*)?\{\s*"', text):
        return readers.detect_format(readers.parse_json(text))
    if "\0" in text[:4096]:
        return None
    if suffix in _SUFFIXES:
        return _SUFFIXES[suffix]
    if text.startswith("<"):
        is_html = re.search(r"<(!doctype html|html|body|h1|p)\b", text[:4096], re.IGNORECASE)
        return DocumentFormat.HTML if is_html else None
    if suffix:
        return None
    return DocumentFormat.MARKDOWN if re.search(r"^#+ ", text, re.MULTILINE) else DocumentFormat.TEXT


def read_metadata(content: bytes, kind: DocumentFormat) -> Metadata:
    if kind.is_structured:
        return readers.read_metadata(readers.parse_json(decode(content)), kind)
    return Metadata(render(content, kind)[0].headings[0])


def render(content: bytes, kind: DocumentFormat) -> list[Node]:
    """Split a document into nodes, in reading order. For prose, the first heading is the title."""
    if kind.is_structured:
        nodes = readers.split_nodes(readers.parse_json(decode(content)), kind)
    elif kind is DocumentFormat.PDF:
        nodes = _build_tree("", _read_pdf(content))
    elif kind is DocumentFormat.TEXT:
        nodes = _build_tree("", _split_paragraphs(decode(content)))
    else:
        title, markup = "", decode(content)
        if kind is DocumentFormat.MARKDOWN:
            title, markup = _markdown_to_html(markup)
        parser = _HtmlReader()
        parser.feed(markup)
        parser.close()
        nodes = _build_tree(title or parser.title, parser.blocks)
    _check_limit(len(nodes), MAX_NODES, "sections")
    return nodes


def _check_limit(amount: int, limit: int, unit: str) -> None:
    if amount > limit:
        raise MalformedDocument(f"The document has {amount} {unit}, but the limit is {limit}. Split it.")


@dataclass(frozen=True, slots=True)
class _Block:
    text: str
    level: int = 0  # 1 to 6 for a heading.
    page: int | None = None


def _split_paragraphs(text: str, page: int | None = None) -> list[_Block]:
    return [_Block(paragraph, page=page) for paragraph in re.split(r"\n\s*\n", text)]


def _clean(text: str) -> str:
    lines = re.sub("[\u2010\u2011]", "-", _INVISIBLE.sub("", text)).splitlines()
    return "\n".join(filter(None, (" ".join(line.split()) for line in lines)))


def _build_tree(title: str, blocks: list[_Block]) -> list[Node]:
    """Group text blocks into a tree of sections, starting a new one at each heading, page or size limit."""
    blocks = [replace(block, text=text) for block in blocks if (text := _clean(block.text))]
    if not blocks:
        raise MalformedDocument(
            "The document contains no text. If it is a scanned image, run text recognition (OCR) first."
        )
    _check_limit(sum(len(block.text) for block in blocks), MAX_TEXT_LENGTH, "characters")
    title = one_line(title or blocks[0].text.partition("\n")[0])
    nodes: list[Node] = []
    path: list[tuple[_Block, int]] = []  # The enclosing headings and the positions of their nodes.
    for block in blocks:
        path = [entry for entry in path if not block.level or entry[0].level < block.level]
        parent = path[-1][1] if path else None
        if block.level:
            path.append((block, len(nodes)))
        elif nodes and nodes[-1].page == block.page:
            joined = f"{nodes[-1].text}\n\n{block.text}"
            if len(joined) <= MAX_SECTION_LENGTH:
                nodes[-1] = replace(nodes[-1], text=joined)
                continue
        headings = (title, *(one_line(heading.text, 400) for heading, _ in path))
        pieces = textwrap.wrap(
            block.text, MAX_SECTION_LENGTH, replace_whitespace=False, break_on_hyphens=False
        )
        nodes += [Node(piece, headings, parent, block.page) for piece in pieces]
    return nodes


def _markdown_to_html(text: str) -> tuple[str, str]:
    """Return `(title, HTML)` for a Markdown text. The title comes from the front matter and may be empty."""
    from markdown_it import MarkdownIt

    _check_limit(len(text), MAX_TEXT_LENGTH, "characters")
    title = None
    if front := _FRONT_MATTER.match(text):
        title, text = re.search(r"^title:(.+)", front[1], re.MULTILINE), text[front.end() :]
    text = re.sub(r"(?m)^([-* ]{0,8})(?=>=)", r"\1\\", text)  # `>= 1.2` is a range, not a block quote.
    parser = MarkdownIt("commonmark", {"breaks": True}).enable(["table", "strikethrough"])
    return title[1].strip(" '\"") if title else "", parser.render(text)


class _HtmlReader(HTMLParser):
    """Collects headings and paragraphs. A table row becomes one paragraph of `header: cell` lines."""

    def __init__(self) -> None:
        super().__init__()
        self.title = ""
        self.blocks: list[_Block] = []
        self._text: list[str] = []
        self._level = 0
        self._hidden_by = ""
        self._is_preformatted = False
        self._headers: list[str] = []
        self._cells: list[tuple[str, list[str]]] = []  # The tag and text of each cell of the open row.

    def handle_starttag(self, tag: str, attrs: object) -> None:
        if self._hidden_by or tag in _HIDDEN_TAGS:
            self._hidden_by = self._hidden_by or tag
        elif tag in ("td", "th"):
            self._cells.append((tag, []))
        elif tag in ("br", "dd"):
            self._write("\n")
        else:
            self._boundary(tag, is_start=True)

    def handle_endtag(self, tag: str) -> None:
        if self._hidden_by:
            self._hidden_by = "" if tag == self._hidden_by else self._hidden_by
        elif tag == "title":
            self.title, self._text = "".join(self._text).strip(), []
        elif tag != "dt":  # A term stays with its definition.
            self._boundary(tag, is_start=False)

    def handle_data(self, data: str) -> None:
        if not self._hidden_by:
            self._write(data if self._is_preformatted else data.replace("\n", " "))

    def close(self) -> None:
        super().close()
        self._flush()

    def _write(self, text: str) -> None:
        (self._cells[-1][1] if self._cells else self._text).append(text)

    def _boundary(self, tag: str, *, is_start: bool) -> None:
        is_heading = re.fullmatch("h[1-6]", tag)
        if is_heading or tag in ("tr", "table") or (_BLOCK_TAGS.fullmatch(tag) and not self._cells):
            self._flush()
            self._level = int(tag[1]) if is_heading and is_start else 0
            self._is_preformatted = tag == "pre" and is_start
            self._headers = [] if tag == "table" else self._headers
        elif _BLOCK_TAGS.fullmatch(tag):
            self._write("\n")

    def _flush(self) -> None:
        text, cells = "".join(self._text), [_clean("".join(parts)) for _, parts in self._cells]
        self.blocks += [_Block(text, self._level)] if self._level else _split_paragraphs(text)
        if cells and all(tag == "th" for tag, _ in self._cells):
            self._headers = [one_line(cell, 50) for cell in cells]
        elif len(cells) == len(self._headers) and not (len(cells) == 2 and re.fullmatch(r"\D+", cells[0])):
            self.blocks.append(_Block("\n".join(map(": ".join, zip(self._headers, cells, strict=True)))))
        else:  # No headers, or the first of two cells is the label.
            self.blocks.append(_Block("\n".join(cells)))
        self._text, self._cells = [], []


def _read_pdf(content: bytes) -> list[_Block]:
    from pypdf import PdfReader

    reader = PdfReader(io.BytesIO(content))
    if reader.is_encrypted and not reader.decrypt(""):
        raise MalformedDocument("The PDF is encrypted. Remove its password first.")
    _check_limit(len(reader.pages), MAX_PAGES, "pages")
    blocks = []
    for number, page in enumerate(reader.pages, start=1):
        if "/Contents" in page:  # Layout mode keeps the blank lines between paragraphs.
            text = page.extract_text(extraction_mode="layout").strip() or page.extract_text()
            blocks += _split_paragraphs(text, number)
    return blocks
