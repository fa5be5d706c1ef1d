"""The text search over runs, and the short form of an input by which a list tells them apart."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Final

from sqlalchemy import Text, and_, func

from runlane.core.redaction.scrub import scrub, scrub_with_paths
from runlane.db import query
from runlane.db.tables import job_histories

MAX_SUMMARY_CHARS: Final = 150

SEARCHED_INPUT: Final = func.coalesce(job_histories.c.redacted_input, job_histories.c.input)

_TERM: Final = re.compile(r'"(?P<phrase>[^"]+)"|[^\s=]+')
_PUNCTUATION: Final = ",:#…"
"""Surrounds the words that a user copies from a list."""
_PART_OF_ID: Final = re.compile(r"[0-9a-fA-F-]{8,36}")
"""Lists show eight digits of an ID. Fewer, such as an order's number, would match IDs by chance."""


def redact_input(values: Mapping[str, object]) -> object:
    """Return the input without its credentials, or None if it has none."""
    result = scrub_with_paths(values)
    return result.value if result.dropped or result.masked else None


def matches_text(text: str) -> query.Condition:
    """Build a condition on `job_histories` for the runs that have every word of a text that is not blank.

    A word can be any part of the name, the key, the ID or the redacted input, in any case. Text in double
    quotes matches only whole words.
    """
    return and_(*map(_matches_term, _TERM.finditer(text))) if _TERM.search(text) else _contains(text)


def quote_words(text: str) -> str:
    """Return a search for the same words that matches them only as whole words."""
    words = (term["phrase"] or term[0].strip(_PUNCTUATION) for term in _TERM.finditer(text))
    return " ".join(f'"{word}"' for word in words if word) or text


def _matches_term(term: re.Match[str]) -> query.Condition:
    if phrase := term["phrase"]:
        return _contains(phrase, is_whole=True)
    return _contains(term[0].strip(_PUNCTUATION) or term[0])


def _contains(word: str, *, is_whole: bool = False) -> query.Condition:
    def to_pattern(literal: str) -> str:
        escaped = re.escape(literal)
        return f"(^|[^[:alnum:]]){escaped}($|[^[:alnum:]])" if is_whole else escaped

    run = job_histories.c
    in_json = json.dumps(word, ensure_ascii=False)[1:-1]
    condition = (
        run.key.regexp_match(to_pattern(word), "i")
        | run.name.regexp_match(to_pattern(word), "i")
        | SEARCHED_INPUT.cast(Text).regexp_match(to_pattern(in_json), "i")
    )
    if _PART_OF_ID.fullmatch(word):
        return condition | run.id.cast(Text).contains(word.lower())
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
