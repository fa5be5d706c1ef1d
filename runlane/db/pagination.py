"""Keyset pagination. Each page starts after the previous page's last row, so inserts do not shift pages."""

import base64
import binascii
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from uuid import UUID

import orjson
from sqlalchemy import BigInteger, ColumnElement, Select, Text, tuple_

from runlane.core.errors import Invalid
from runlane.core.read_models import described
from runlane.db import query
from runlane.db.connection import Connection

MAX_LIMIT: Final = 200
_MAX_CURSOR: Final = 2_000
_YEARS: Final = range(1970, 9000)


@dataclass(frozen=True, slots=True)
class PageRequest:
    """The size, position and order of a page."""

    limit: int = 50
    after: str | None = None
    """The opaque cursor returned with the previous page."""
    sort: str | None = None
    """The name of an order, prefixed with `-` for descending. None selects the default."""
    id_suffix: str | None = None
    """If set, only rows whose ID ends with this are listed."""

    def reject_id_suffix(self) -> None:
        if self.id_suffix is not None:
            detail = "This list cannot be searched by ID. Remove `id_suffix`."
            raise Invalid(detail, code="request.invalid", fields={"id_suffix": detail})


@dataclass(frozen=True, slots=True)
class Page[RowT]:
    """One page of a list."""

    items: list[RowT]
    next: str | None = described("Pass as `after` to get the next page. Null on the last page.")


type Statement = Select[*tuple[Any, ...]]
type SortKey = ColumnElement[Any]
type Orders = Mapping[str, tuple[SortKey, ...]]
"""Sort keys by order name. No key may be NULL, and the last must be unique."""


async def fetch_page[RowT](
    conn: Connection,
    statement: Statement,
    orders: Orders,
    request: PageRequest,
    row_type: type[RowT],
    *,
    fixed_keys: Collection[SortKey] = (),
    joined_key: SortKey | None = None,
) -> Page[RowT]:
    """Fetch one page of a query's rows, using keyset pagination.

    `orders` maps the name of each allowed sort order to its columns, and `request.sort` selects one by name.
    If `request.sort` is None, the rows are sorted by the first entry of `orders`, in descending order.

    `fixed_keys` are the sort keys that `statement` restricts to a single value. They are not compared with
    the cursor, because PostgreSQL would then read the index from that value's first row.

    `joined_key` is a last sort key from a joined table. The others get a bound that their index can use.

    Raises:
        Invalid: `sort.unknown`, or `cursor.invalid` if the cursor does not belong to this order.
    """
    sort = request.sort or f"-{next(iter(orders))}"
    columns = orders.get(sort.removeprefix("-"))
    if columns is None:
        detail = f"Sort by one of: {', '.join(orders)}. Prefix the name with '-' for descending order."
        raise Invalid(detail, code="sort.unknown", fields={"sort": detail})
    if "id" not in statement.selected_columns:
        request.reject_id_suffix()
    elif request.id_suffix is not None:
        statement = statement.where(statement.selected_columns.id.cast(Text).endswith(request.id_suffix))
    descending = sort.startswith("-")
    if request.after is not None:
        values = _read_cursor(request.after, sort, columns)
        varying = [n for n, column in enumerate(columns) if not any(column is key for key in fixed_keys)]
        # The planner estimates by the first key alone, so with `<` it would expect no rows among ties.
        statement = statement.where(tuple_(*reversed(columns)) != tuple_(*reversed(values)))
        for keys in (varying, varying[:-1]) if columns[-1] is joined_key else (varying,):
            key, position = tuple_(*(columns[n] for n in keys)), tuple_(*(values[n] for n in keys))
            statement = statement.where(key <= position if descending else key >= position)
    statement = statement.order_by(*(c.desc() if descending else c.asc() for c in columns))
    labeled = [column.label(f"_key{number}") for number, column in enumerate(columns)]
    rows = await query.fetch_records(conn, statement.add_columns(*labeled).limit(request.limit + 1))
    page = rows[: request.limit]
    more = len(rows) > request.limit
    cursor = _write_cursor(sort, [page[-1][label.name] for label in labeled]) if more else None
    return Page([query.to_row(row, row_type) for row in page], cursor)


def _write_cursor(sort: str, values: list[object]) -> str:
    # orjson cannot serialize asyncpg's UUID subclass.
    return base64.urlsafe_b64encode(orjson.dumps([sort, *values], default=str)).decode().rstrip("=")


def _read_cursor(cursor: str, sort: str, columns: tuple[SortKey, ...]) -> list[object]:
    values = _unpack(cursor)
    if values[:1] == [sort] and len(values) == len(columns) + 1:
        try:
            return [_read_value(value, column) for value, column in zip(values[1:], columns, strict=True)]
        except (ValueError, TypeError) as error:
            raise _invalid_cursor() from error
    raise _invalid_cursor()


def _unpack(cursor: str) -> list[object]:
    try:
        raw = base64.b64decode(cursor[:_MAX_CURSOR] + "=" * (-len(cursor) % 4), altchars=b"-_", validate=True)
        values = orjson.loads(raw)
    except (ValueError, binascii.Error) as error:  # Non-ASCII text also raises ValueError.
        raise _invalid_cursor() from error
    return values if isinstance(values, list) else []


def _invalid_cursor() -> Invalid:
    detail = "The cursor is invalid. Pass the previous page's `next` as `after`, with the same sort."
    return Invalid(detail, code="cursor.invalid", fields={"after": detail})


def _read_value(value: object, column: SortKey) -> object:
    """Validate an untrusted value from a pagination cursor, and convert it to the type of the column."""
    kind = column.type.python_type
    if kind is UUID:
        return UUID(str(value))
    if kind is datetime:
        moment = datetime.fromisoformat(str(value))
        if moment.tzinfo is None or moment.year not in _YEARS:
            raise ValueError("The cursor's timestamp has no time zone or is out of range.")
        return moment
    maximum = 2**63 if isinstance(column.type, BigInteger) else 2**31
    match value:
        case str() if kind is str and "\0" not in value:
            return value
        case int() if kind is int and not isinstance(value, bool) and abs(value) < maximum:
            return value
        case _:
            raise TypeError("The cursor's value does not have the type of the sort column.")
