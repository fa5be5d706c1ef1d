"""The HTTP method for which a script names a URL, as far as the text around the name shows it."""

import re
from dataclasses import dataclass
from enum import Enum, auto
from itertools import islice
from typing import Final

MAX_BRACKETS: Final = 300_000
"""The brackets that are examined in one script, which bounds the processor time."""

_CALL_BYTES: Final = 600
"""How far a call is read on each side of its URL."""
_VARIABLE_BYTES: Final = 20_000
"""How far a variable is followed. Minifiers reuse short names, so those get only `_CALL_BYTES`."""
_MAX_SHORT_NAME: Final = 2
_MAX_USES: Final = 10
_MAX_NESTING: Final = 3

_VERBS: Final = rb"(?:post|put|patch|delete)"
_BRACKET: Final = re.compile(rb"[(){}]")
_LAST_NAME: Final = re.compile(rb"(?<![\w$])([\w$]++)[\"'\]\s]*+$")
_ASSIGNMENT: Final = re.compile(
    rb"(?<![\w$])([\w$]++)\s*+[=:]\s*+(?:[\w$.]++\s*+\+\s*+|`\$\{[\w$.]++)?[\"'`}]$"
)
_WRITE_FUNCTION: Final = re.compile(
    rb"(?:\$|api|http|do|send)?_?(?i:%b(?:_?(?:json|form|data|request))?)|del|sendBeacon" % _VERBS
)
_READ_FUNCTION: Final = re.compile(rb"(?i)\$?get(?:json)?")
_METHOD: Final = re.compile(rb"(?i)[\"'`](?:(get)|%b)[\"'`]" % _VERBS)
_URL_PROPERTY: Final = re.compile(rb"(?i)\b(?:url|uri|path|href|endpoint|action)[\"']?\s*+:")
_OPERATIONS: Final = re.compile(rb'(?s)[^"]*+"\s*+:\s*+\{\s*+"%b"(.*?)(?:"/|$)' % _VERBS)
"""A path of an OpenAPI document whose first operation is no GET, and the text up to the next path."""


class _Use(Enum):
    READ = auto()
    WRITE = auto()
    UNKNOWN = auto()


@dataclass(slots=True)
class MethodReader:
    """The reader of one script or JSON document."""

    source: bytes
    brackets: int = 0

    @property
    def is_exhausted(self) -> bool:
        return self.brackets > MAX_BRACKETS

    def may_get(self, position: int) -> bool:
        """Return whether the URL that begins at a byte offset may be meant for a GET request.

        It is not in `api.post(URL)`, `xhr.open("PUT", URL)` or `{url: URL, method: "POST"}`, nor if it is
        assigned to a variable that only such calls use. Once the reader is exhausted, no URL is.
        """
        if self.is_exhausted:
            return False
        if operations := _OPERATIONS.match(self.source, position, position + _VARIABLE_BYTES):
            return b'"get"' in operations[1]
        uses = {self._find_use(position)}
        if uses == {_Use.UNKNOWN}:
            uses = set(map(self._find_use, self._find_references(position)))
        return _Use.READ in uses or _Use.WRITE not in uses

    def _find_references(self, position: int) -> list[int]:
        """Return the offsets of the next uses of the variable or property that holds a URL."""
        if not (assignment := _ASSIGNMENT.search(self._read_before(position))):
            return []
        name = assignment[1]
        end = position + (_VARIABLE_BYTES if len(name) > _MAX_SHORT_NAME else _CALL_BYTES)
        uses = re.compile(rb"[(,:{.+\s]%b(?=\s*+[,)+}])" % re.escape(name)).finditer(
            self.source, position, end
        )
        return [use.end() for use in islice(uses, _MAX_USES)]

    def _find_use(self, position: int) -> _Use:
        """Judge the calls and the object around an offset, from the inside out."""
        for _ in range(_MAX_NESTING):
            if (position := self._find_opening(position)) < 0:
                break
            before = self._read_before(position)
            is_call = self.source.startswith(b"(", position)
            callee = name[1] if is_call and (name := _LAST_NAME.search(before)) else b""
            if _READ_FUNCTION.fullmatch(callee):
                return _Use.READ
            if _WRITE_FUNCTION.fullmatch(callee):
                return _Use.WRITE
            content = self._read_content(position)
            if not (is_call or before.endswith(b"$") or _URL_PROPERTY.search(content)):
                break  # A block of statements, whose other requests say nothing about this one.
            if methods := _METHOD.findall(content):
                return _Use.READ if any(methods) else _Use.WRITE
            if callee == b"fetch":
                return _Use.READ
        return _Use.UNKNOWN

    def _read_before(self, position: int) -> bytes:
        return self.source[max(0, position - 80) : position]

    def _find_opening(self, position: int) -> int:
        """Return the offset of the bracket that is open at `position`, or -1."""
        depth = 0
        for bracket in _BRACKET.finditer(self.source[max(0, position - _CALL_BYTES) : position][::-1]):
            self.brackets += 1
            depth += 1 if bracket[0] in b")}" else -1
            if depth < 0:
                return position - bracket.end()
        return -1

    def _read_content(self, opening: int) -> bytes:
        """Return the text in a bracket without what is nested in it, except for a call's options."""
        parts = []
        stack = b""
        start = opening
        for bracket in _BRACKET.finditer(self.source, opening, opening + 2 * _CALL_BYTES):
            self.brackets += 1
            if stack in (b"(", b"{", b"({"):
                parts.append(self.source[start : bracket.start()])
            stack = stack + bracket[0] if bracket[0] in b"({" else stack[:-1]
            start = bracket.end()
            if not stack:
                break
        return b" ".join(parts)
