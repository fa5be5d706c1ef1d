"""Counts for the filters of a list, and actions on all rows that match them."""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from itertools import batched
from typing import Any, Final
from uuid import UUID

from pydantic import BaseModel

from api.console import security
from api.console.components import Column, Filters, Lines, Link, Pairs, Table
from api.console.formatting import humanize, plural, with_query
from api.console.forms import REASON, Done, Field, Form, parse
from api.console.rendering import get_path
from api.console.routing import Context
from api.console.time_zones import get_zone, to_input_value
from api.dependencies import PageQuery
from runlane.db.connection import Connection
from runlane.db.pagination import Page, PageRequest

MAX_BULK_ROWS: Final = 10_000
_MAX_MESSAGES: Final = 3
_ANSWERS: Final = {"true": "yes", "false": "no"}

type ListRows = Callable[[Connection, UUID, Any, PageRequest], Awaitable[Page[Any]]]
"""A domain function that lists rows. Its third argument is the `filters` property of a query model."""
type CountBy = Callable[[Connection, UUID, Any, str], Awaitable[dict[str, int]]]
"""Likewise, one that counts rows by their values for the filter that its last argument names."""


async def add_counts(context: Context, filters: Filters, count_by: CountBy, *names: str) -> Filters:
    """Count the rows that each value of the named filters would match, given the other filters."""
    if context.is_export or security.is_background(context.request):  # Live updates leave filters alone.
        return filters
    counts = {}
    for name in names:
        others: Any = parse(filters.model, get_filters(context, filters.model) | {name: []})
        counts[name] = await count_by(context.access.conn, context.access.workspace_id, others.filters, name)
    return replace(filters, counts=counts)


def get_filters(context: Context, model: type[BaseModel]) -> dict[str, Sequence[str]]:
    """Return the request's values for the filters in `model`, without paging."""
    names = model.model_fields.keys() - {*PageQuery.model_fields, REASON.name}
    return {name: texts for name, texts in context.values.items() if name in names}


def with_filters(context: Context, model: type[BaseModel], *paths: str) -> list[str]:
    return [with_query(path, **get_filters(context, model)) for path in paths]


async def find_matches(
    context: Context, model: type[BaseModel], list_rows: ListRows, *statuses: str
) -> list[Any]:
    """Return the rows that match the filters and one of `statuses`. Stops after `MAX_BULK_ROWS`."""
    rows: list[Any] = []
    for status in select_statuses(context, *statuses):
        rows += (await _list(context, model, list_rows, MAX_BULK_ROWS, status=[status])).items
    return rows[:MAX_BULK_ROWS]


def preview_matches(
    context: Context, model: type[BaseModel], name: str, matches: Iterable[tuple[str, str]]
) -> Table | None:
    """Show what a bulk action would take, with links that narrow it.

    Each of `matches` has a row's value for the filter `name`, and its error or status.
    """
    groups: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for value, message in matches:
        groups[value][message] += 1

    def describe(value: str) -> Lines:
        narrowed: dict[str, object] = {**get_filters(context, model), name: value}
        link = Link("Only these", with_query(get_path(context.request), **narrowed))
        return Lines(f"{value}: {groups[value].total():,}", link if len(groups) > 1 else None)

    columns = [
        Column(humanize(name), describe, "m"),
        Column("Messages", lambda value: list_messages(groups[value], groups[value].total())),
    ]
    by_size = sorted(groups, key=lambda value: -groups[value].total())
    return Table(by_size, columns, title="What matches", wrap=True) if groups else None


def list_messages(messages: Counter[str], total: int) -> Pairs:
    """List the commonest messages of `total` rows, and count the rows that those do not cover."""
    shown = messages.most_common(_MAX_MESSAGES)
    rows = [(f"{count:,} ×", text) for text, count in shown]
    if others := total - sum(count for _, count in shown):
        rows.append((f"{others:,} ×", "Not shown here. Their messages may differ."))
    return Pairs(rows)


async def has_matches(context: Context, model: type[BaseModel], list_rows: ListRows, *statuses: str) -> bool:
    """Return whether `find_matches` would find a row, so that an action on them is worth offering."""
    if context.is_export:
        return False
    for status in select_statuses(context, *statuses):
        if (await _list(context, model, list_rows, 1, status=[status])).items:
            return True
    return False


def select_statuses(context: Context, *statuses: str) -> list[str]:
    """Return those of `statuses` that the list's status filter admits."""
    selected = ",".join(context.values.get("status", statuses)).split(",")
    return [status for status in statuses if status in selected]


def confirm_matches(
    context: Context,
    model: type[BaseModel],
    count: int,
    verb: str,
    noun: str,
    submit: Callable[[Any], Awaitable[Done]],
    *,
    is_exact: bool = False,
) -> Form:
    """Build the form of an action on `count` matches. `model` has the list's filters and a `reason`.

    Unless `is_exact`, counting has stopped at `MAX_BULK_ROWS`.
    """
    filters = get_filters(context, model)
    conditions = "; ".join(_describe_filter(name, texts) for name, texts in filters.items())
    text = f"{verb} {plural(count, noun)}? " + (f"{conditions}." if filters else "No filter is set.")
    if count >= MAX_BULK_ROWS and not is_exact:
        text += " More may match. Repeat this if any remain."
    fields = [*(Field(name, kind="hidden") for name in filters), REASON]
    return Form(text, submit, model=model, fields=fields, count=count)


def _describe_filter(name: str, texts: Sequence[str]) -> str:
    text = ", ".join(texts)
    if name in ("since", "until", "failed_since") and (local := to_input_value(text)):
        text = f"{local.replace('T', ' ')} ({get_zone()})"
    return f"{humanize(name)}: {_ANSWERS.get(text, text)}"


def split_batches(ids: list[UUID], size: int) -> list[list[UUID]]:
    ordered = sorted(ids)  # The lock order.
    return [list(batch) for batch in batched(ordered, size, strict=False)]


async def _list(
    context: Context, model: type[BaseModel], list_rows: ListRows, limit: int, **changes: Sequence[str]
) -> Page[Any]:
    query: Any = parse(model, get_filters(context, model) | changes)
    return await list_rows(
        context.access.conn, context.access.workspace_id, query.filters, PageRequest(limit)
    )
