"""The text search over runs, and the short form of an input by which a list tells them apart."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final
from uuid import UUID

from sqlalchemy import Select, Text, case, func, select

from runlane.core.redaction.scrub import scrub, scrub_with_paths
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP
from runlane.db.tables import job_histories, run_search_texts

MAX_SUMMARY_CHARS: Final = 150
MAX_LISTED_MATCHES: Final = 10_000
"""Up to this many matches are looked up by their IDs. For more, a join is cheaper. The answer is the same."""

_TERM: Final = re.compile(r'"(?P<phrase>[^"]+)"|[^\s=]+')
_PUNCTUATION: Final = ",:#…"
"""Surrounds the words that a user copies from a list."""
_PART_OF_ID: Final = re.compile(r"[0-9a-fA-F-]{8,36}")
"""Lists show eight digits of an ID. Fewer, such as an order's number, would match IDs by chance."""


def redact_input(values: Mapping[str, object]) -> object:
    """Return the input without its credentials, or None if it has none."""
    result = scrub_with_paths(values)
    return result.value if result.dropped or result.masked else None


async def find_matches(
    conn: Connection, workspace_id: UUID, text: str, among: Sequence[UUID] = ()
) -> list[UUID] | None:
    """Return the IDs of the runs that have every word of a text that is not blank.

    A word can be any part of the name, the key, the ID or the redacted input, in any case. Text in double
    quotes matches only whole words. If `among` has IDs, only those runs are searched.

    Returns:
        None if more than `MAX_LISTED_MATCHES` runs match. Filter with `matches_text` then.
    """
    matches = _select_matches(workspace_id, text)
    if among:
        matches = matches.where(query.any_of(run_search_texts.c.run_id, among))
    ids = await query.fetch_values(conn, matches.limit(MAX_LISTED_MATCHES + 1))
    return ids if len(ids) <= MAX_LISTED_MATCHES else None


def matches_text(workspace_id: UUID, text: str) -> query.Condition:
    """Build a condition on `job_histories` for the runs that `find_matches` describes."""
    return job_histories.c.id.in_(_select_matches(workspace_id, text))


def next_run_matches(workspace_id: UUID, text: str) -> query.Condition:
    """Build a condition on `job_histories` for the runs whose next run in their chain matches."""
    next_run = _select_matches(workspace_id, text).where(run_search_texts.c.run_id == job_histories.c.next_id)
    return next_run.suffix_with(AS_LOOKUP).exists()


def _select_matches(workspace_id: UUID, text: str) -> Select[Any]:
    terms = [_matches_term(term) for term in _TERM.finditer(text)] or [_contains(text)]
    return select(run_search_texts.c.run_id).where(run_search_texts.c.workspace_id == workspace_id, *terms)


def quote_words(text: str) -> str:
    """Return a search for the same words that matches them only as whole words."""
    words = (term["phrase"] or term[0].strip(_PUNCTUATION) for term in _TERM.finditer(text))
    return " ".join(f'"{word}"' for word in words if word) or text


def _matches_term(term: re.Match[str]) -> query.Condition:
    if phrase := term["phrase"]:
        return _contains(phrase, is_whole=True)
    return _contains(term[0].strip(_PUNCTUATION) or term[0])


def _contains(word: str, *, is_whole: bool = False) -> query.Condition:
    stored = run_search_texts.c
    in_json = json.dumps(word, ensure_ascii=False)[1:-1]
    # The database lowers both sides by the same rules. In a subquery it does so once, not for each row.
    condition: query.Condition = func.strpos(stored.text, select(func.lower(in_json)).scalar_subquery()) > 0
    if is_whole:  # CASE keeps the costly test last.
        pattern = f"(^|[^[:alnum:]]){re.escape(in_json)}($|[^[:alnum:]])"
        condition = case((condition, stored.text.regexp_match(pattern, "i")), else_=False)
    if _PART_OF_ID.fullmatch(word):
        return condition | stored.run_id.cast(Text).contains(word.lower())
    return condition


def summarize_input(values: Mapping[str, object]) -> str | None:
    """Return the start of an input without credentials, such as `order_id: 7, lines: 2 items`.

    IDs come first and lists last. A summary that is cut ends with `…`.
    """
    fields = sorted(_flatten(scrub(values)), key=lambda each: _rank(*each))
    text = " ".join(", ".join(f"{name}: {_format(value)}" for name, value in fields).split())
    return text[: MAX_SUMMARY_CHARS - 1] + "…" if len(text) > MAX_SUMMARY_CHARS else text or None


def _flatten(values: Mapping[str, object], prefix: str = "") -> Iterator[tuple[str, object]]:
    for name, value in values.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{name}.")
        elif value is not None:
            yield prefix + name, value


def _rank(name: str, value: object) -> tuple[bool, bool, int]:
    is_id = re.search(r"(^|[._-])(id|key|number)$|Id$", name)
    return isinstance(value, list), not is_id, name.count(".")


def _format(value: object) -> str:
    if isinstance(value, list) and any(isinstance(each, dict | list) for each in value):
        return "1 item" if len(value) == 1 else f"{len(value):,} items"
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
