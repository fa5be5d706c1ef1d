"""Rules that keep migrations compatible with the previous version and free of long locks.

The rules match SQL text conservatively. Exempt a safe statement with `-- expand-only: <reason>`.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

EXEMPTION: Final = re.compile(r"--\s*expand-only:\s*\S+")
_COMMENT: Final = re.compile(r"--[^\n]*")
_BODY: Final = re.compile(r"\$(\w*)\$.*?\$\1\$", re.DOTALL)
_NEW_TABLE: Final = re.compile(r"create\s+table\s+(?:if\s+not\s+exists\s+)?(\w+)", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Rule:
    """A forbidden statement pattern and its remedy."""

    pattern: re.Pattern[str]
    remedy: str
    is_allowed_on_new_tables: bool = True
    """No running process uses a table that the same migration creates."""


def _rule(pattern: str, remedy: str, *, on_new: bool = True) -> Rule:
    return Rule(re.compile(pattern, re.IGNORECASE | re.DOTALL), remedy, on_new)


_ON: Final = r"alter\s+table\s+(?:only\s+)?(?:if\s+exists\s+)?(?P<table>\w+)\b[^;]*?"
_COLUMN: Final = r"\badd\s+(?:column\s+)?(?!constraint|check|foreign|unique|primary)\w+\b"
_CONSTRAINT: Final = r"\badd\s+(?:constraint\s+\w+\s+)?"
RULES: Final = (
    _rule(r"^drop\s+table\b", "a table is dropped two releases after its last use", on_new=False),
    _rule(
        _ON + r"\bdrop\s+(?!constraint\b|not\s+null\b)\w",
        "a column or its default is dropped two releases after its last use",
    ),
    _rule(
        rf"^(?:{_ON}|alter\b.*)\b(?:rename|set\s+schema)\b", "do not rename or move: add, copy, drop later"
    ),
    _rule(
        _ON + r"\balter\s+(?:column\s+)?\w+\s+(?:set\s+data\s+)?type\b", "a change of type rewrites the table"
    ),
    _rule(_ON + r"\bset\s+not\s+null\b", "add a CHECK NOT VALID, validate it, SET NOT NULL a release later"),
    _rule(
        _ON + _COLUMN + r"(?![^,;]*\bdefault\b)[^,;]*?\bnot\s+null\b",
        "give a new NOT NULL column a default, because older processes do not write it",
    ),
    _rule(
        _ON + _CONSTRAINT + r"(?:check|foreign\s+key)\b(?![^;]*\bnot\s+valid\b)",
        "a constraint is added NOT VALID and validated later: the scan must not hold the lock",
    ),
    _rule(
        _ON + _CONSTRAINT + r"(?:unique|primary\s+key)\b(?!\s+using\s+index)",
        "make the index CONCURRENTLY, then add the constraint USING INDEX",
    ),
    _rule(
        r"^create\s+(?:unique\s+)?index\s+(?!concurrently\b).*?\bon\s+(?:only\s+)?(?P<table>\w+)",
        "create the index CONCURRENTLY in an autocommit block, so that writes can continue",
    ),
    _rule(r"^drop\s+index\s+(?!concurrently\b)", "an index is dropped CONCURRENTLY", on_new=False),
    _rule(r"^drop\s+(?!table\b|index\b)\w", "older processes may use it"),
    _rule(r"^do\b", "these rules cannot see what it runs, so write plain statements"),
    _rule(r"^(?:update|delete\s+from)\s+(?P<table>\w+)", "rows are changed by a sweep, in batches"),
    _rule(r"^(?:lock\s+table|truncate|vacuum\s+full|cluster|reindex)\b", "this holds a long lock"),
    _rule(r"^revoke\b.*\bfrom\b", "older processes may need the privilege", on_new=False),
)


def find_violations(sql: str) -> list[str]:
    """Return the rule violations in a migration's SQL."""
    new_tables = {name.lower() for name in _NEW_TABLE.findall(_COMMENT.sub("", sql))}
    return [
        violation for statement in _statements(sql) for violation in _check_statement(statement, new_tables)
    ]


def _check_statement(statement: str, new_tables: set[str]) -> Iterator[str]:
    if EXEMPTION.search(statement):
        return
    text = _COMMENT.sub("", statement).replace('"', "").strip()
    for rule in RULES:
        match = rule.pattern.search(text)
        if match is None:
            continue
        table = match.groupdict().get("table")
        if rule.is_allowed_on_new_tables and table and table.lower() in new_tables:
            continue
        yield f"{rule.remedy}: {' '.join(text.split())[:120]}"


def _statements(sql: str) -> list[str]:
    """Split SQL into statements, omitting the bodies of functions and code blocks."""
    return [entry for entry in _BODY.sub("''", sql).split(";") if entry.strip()]
