"""The text search over runs, and the short form of an input by which a list tells them apart."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from sqlalchemy import ColumnElement, Select, Text, and_, case, func, null, select

from runlane.core.redaction.scrub import scrub, scrub_with_paths
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.lookups import AS_LOOKUP, in_hashed
from runlane.db.tables import job_histories, run_search_texts
from runlane_sdk._values.large_values import describe_references, replace_references
from runlane_sdk._values.text import shorten

MAX_SUMMARY_CHARS: Final = 150
MAX_LISTED_MATCHES: Final = 10_000
"""Up to this many matches are looked up by their IDs. For more, a join is cheaper. The answer is the same."""
PLAN_SAMPLE_PERCENT: Final = 0.2
"""The share of runs that `plan_search` reads. It decides only the cost of a search, never its answer."""

_TERM: Final = re.compile(r'"(?P<phrase>[^"]+)"|[^\s=]+')
_PUNCTUATION: Final = ",:#…"
"""Surrounds the words that a user copies from a list."""
_WHOLE_ID: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
_PART_OF_ID: Final = re.compile(r"[0-9a-fA-F-]{8,36}")
"""Lists show eight digits of an ID. Fewer, such as an order's number, would match IDs by chance."""


@dataclass(frozen=True, slots=True)
class SearchPlan:
    """How to filter by a text that many runs match. Every plan selects the same runs."""

    names: Sequence[str] = ()
    """Run names that match by themselves and cover nearly all runs. Only the other runs' texts are read."""
    excludes_misses: bool = False
    """Most runs match, so it is cheaper to find those that do not."""


def redact_input(values: Mapping[str, object]) -> object:
    """Return a stored input without its credentials and references, or None if it has neither."""
    searchable = replace_references(values, lambda *_: None)
    result = scrub_with_paths(searchable)
    return result.value if result.dropped or result.masked or searchable != values else None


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


async def plan_search(conn: Connection, workspace_id: UUID, text: str) -> SearchPlan:
    """Choose how to filter by a text that many runs match. PostgreSQL cannot estimate their number."""
    run = job_histories.tablesample(PLAN_SAMPLE_PERCENT).c
    name_matches = _matches(text, func.runlane_search_text(null(), run.name, null(), type_=Text))
    matching = func.count().filter(_run_matches(workspace_id, text, run.id))
    statement = select(
        run.name, name_matches.label("name_matches"), func.count().label("runs"), matching.label("matching")
    )
    rows = await query.fetch_records(
        conn, statement.where(run.workspace_id == workspace_id).group_by(run.name)
    )
    total = sum(row["runs"] for row in rows)
    named = {row["name"]: row["runs"] for row in rows if row["name_matches"] and row["runs"] > total / 20}
    if sum(named.values()) > 0.9 * total:
        return SearchPlan(names=tuple(named))
    return SearchPlan(excludes_misses=sum(row["matching"] for row in rows) > total / 2)


def matches_text(workspace_id: UUID, text: str, plan: SearchPlan) -> query.Condition:
    """Build a condition on `job_histories` for the runs that `find_matches` describes."""
    run = job_histories.c
    if plan.names:
        return query.any_of(run.name, plan.names) | _run_matches(workspace_id, text, run.id)
    if plan.excludes_misses:
        return ~_select_misses(workspace_id, text).where(run_search_texts.c.run_id == run.id).exists()
    return run.id.in_(_select_matches(workspace_id, text))


def next_run_misses(workspace_id: UUID, text: str, plan: SearchPlan) -> query.Condition:
    """Build a condition on `job_histories` for the runs whose next run in their chain does not match."""
    next_id = job_histories.c.next_id
    # The planner charges a lookup to every run, which would hide the difference between the join methods.
    if plan.excludes_misses:
        misses = _select_misses(workspace_id, text)
        ids = misses.with_only_columns(func.array_agg(run_search_texts.c.run_id)).scalar_subquery()
        return in_hashed(next_id, ids)
    return ~_run_matches(workspace_id, text, next_id)


def _select_misses(workspace_id: UUID, text: str) -> Select[Any]:
    stored = run_search_texts.c
    # The planner expects few rows to pass `IS NULL`, so it hashes the misses instead of the runs.
    is_miss = func.nullif(_matches(text, stored.text, stored.run_id), False).is_(None)
    return select(stored.run_id).where(stored.workspace_id == workspace_id, is_miss)


def _run_matches(workspace_id: UUID, text: str, run_id: ColumnElement[UUID]) -> query.Condition:
    found = _select_matches(workspace_id, text).where(run_search_texts.c.run_id == run_id)
    return found.suffix_with(AS_LOOKUP).exists()


def _select_matches(workspace_id: UUID, text: str) -> Select[Any]:
    stored = run_search_texts.c
    is_match = _matches(text, stored.text, stored.run_id)
    return select(stored.run_id).where(stored.workspace_id == workspace_id, is_match)


def quote_words(text: str) -> str:
    """Return a search for the same words that matches them only as whole words."""
    words = (term["phrase"] or term[0].strip(_PUNCTUATION) for term in _TERM.finditer(text))
    return " ".join(f'"{word}"' for word in words if word) or text


def _matches(
    text: str, stored: ColumnElement[str], run_id: ColumnElement[UUID] | None = None
) -> query.Condition:
    """Build the condition that each word of `text` is in the `stored` text, or else in `run_id`."""
    terms = [
        (term["phrase"] or term[0].strip(_PUNCTUATION) or term[0], bool(term["phrase"]))
        for term in _TERM.finditer(text)
    ]
    conditions = []
    for word, is_whole in terms or [(text, False)]:
        condition = _contains(stored, word, is_whole=is_whole)
        if run_id is not None and _WHOLE_ID.fullmatch(word):
            condition |= run_id == UUID(word)
        elif run_id is not None and _PART_OF_ID.fullmatch(word):
            condition |= run_id.cast(Text).contains(word.lower())
        conditions.append(condition)
    return and_(*conditions)


def _contains(stored: ColumnElement[str], word: str, *, is_whole: bool) -> query.Condition:
    in_json = json.dumps(word, ensure_ascii=False)[1:-1]
    # The database lowers both sides by the same rules. In a subquery it does so once, not for each row.
    condition: query.Condition = func.strpos(stored, select(func.lower(in_json)).scalar_subquery()) > 0
    if is_whole:  # CASE keeps the costly test last.
        pattern = f"(^|[^[:alnum:]]){re.escape(in_json)}($|[^[:alnum:]])"
        return case((condition, stored.regexp_match(pattern, "i")), else_=False)
    return condition


def summarize_input(values: Mapping[str, object]) -> str | None:
    """Return the start of an input without credentials, such as `order_id: 7, lines: 2 items`.

    IDs come first and lists last. A summary that is cut ends with `…`.
    """
    fields = sorted(_flatten(scrub(describe_references(values))), key=lambda each: _rank(*each))
    text = " ".join(", ".join(f"{name}: {_format(value)}" for name, value in fields).split())
    return shorten(text, MAX_SUMMARY_CHARS) or None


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
