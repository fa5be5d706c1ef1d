"""Run SQLAlchemy Core statements and raw SQL on an asyncpg connection, and return typed rows.

Every function accepts a Core statement, with keyword arguments for its named `bindparam`s, or a SQL string,
with positional arguments for `$1` and `$2` or keyword arguments for `$name`. Use names in SQL that is built
from fragments. SQLAlchemy only compiles; asyncpg executes the statement, decodes the result and raises the
errors. The caller owns the transaction.

`None` always means SQL NULL, also in a jsonb column. Use `JSONB.NULL` to store a JSON null.
"""

import dataclasses
import re
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from enum import Enum
from functools import cache, lru_cache
from types import NoneType, UnionType
from typing import Any, Final, Union, cast, get_args, get_origin, get_type_hints

import orjson
from sqlalchemy import (
    ClauseElement,
    ColumnElement,
    DateTime,
    FromClause,
    Select,
    Text,
    any_,
    func,
    literal,
    literal_column,
    select,
)
from sqlalchemy.dialects.postgresql import ARRAY
from sqlalchemy.dialects.postgresql.asyncpg import PGDialect_asyncpg
from sqlalchemy.util import LRUCache

from runlane.core.errors import Defect
from runlane.db.connection import Connection, Record

type Query = ClauseElement | str
type Condition = ColumnElement[bool]

CACHE_SIZE: Final = 1_000
"""Compiled statements kept per process. The cache is pruned to this size when it is 50% larger."""

# The connection's codec serializes JSON, so values pass through. SQLAlchemy hands `JSONB.NULL` over as None.
_DIALECT: Final = PGDialect_asyncpg(  # type: ignore[no-untyped-call]
    json_serializer=lambda value: orjson.Fragment(b"null") if value is None else value,
    use_insertmanyvalues=False,
)
_CACHE: Final[LRUCache[Any, Any]] = LRUCache(CACHE_SIZE)
_PARAMETER: Final = re.compile(r"\$([a-z_]\w*)")


def to_sql(statement: Query, /, *args: object, **params: object) -> tuple[str, *tuple[Any, ...]]:
    """Compile a statement to the tuple `(sql, *arguments)`, which can be passed to asyncpg's methods.

    The compiled SQL is cached, and reused for statements that differ only in their parameter values.

    Raises:
        Defect: The arguments do not match the parameters. Raw SQL may leave some keywords unused.
    """
    if isinstance(statement, str):
        if not params:
            return (statement, *args)
        numbered, used = _number_parameters(statement)
        if args or not used or not params.keys() >= set(used):
            raise Defect(f"The SQL takes the keywords {used} and no other arguments, not {sorted(params)}.")
        return (numbered, *(params[name] for name in used))
    if args:
        raise Defect("A SQLAlchemy Core statement takes keyword arguments, but got positional ones.")
    # SQLAlchemy has no public API for cached compilation without an engine. These are the calls that its own
    # Connection makes; the version is pinned and this function is their only user.
    # `for_executemany` stops it from adding RETURNING to inserts, which would need the right to read the row.
    compiled: Any
    compiled, extracted, collected, _ = statement._compile_w_cache(
        _DIALECT, compiled_cache=_CACHE, column_keys=[], for_executemany=True
    )
    if unknown := params.keys() - compiled.binds.keys():
        raise Defect(f"The statement has no parameters named {sorted(unknown)}.")
    values = compiled.construct_params(params, extracted, escape_names=False, _collected_params=collected)
    sql, names, processors = compiled.string, compiled.positiontup, compiled._bind_processors
    if compiled.post_compile_params or compiled.literal_execute_params:
        expanded = compiled._process_parameters_for_postcompile(values)
        sql, names, processors = expanded.statement, expanded.positiontup, processors | expanded.processors
    for name, process in processors.items():
        if values.get(name) is not None:
            values[name] = process(values[name])
    return (sql, *(values[name] for name in names))


@lru_cache(CACHE_SIZE)
def _number_parameters(sql: str) -> tuple[str, list[str]]:
    if numbered := re.search(r"\$\d+", sql):
        raise Defect(f"The SQL takes keywords, so {numbered[0]} would get one of their values. Name it too.")
    names = list(dict.fromkeys(_PARAMETER.findall(sql)))
    return _PARAMETER.sub(lambda match: f"${names.index(match[1]) + 1}", sql), names


def arrays(rows: Iterable[Iterable[object]], *names: str) -> dict[str, Sequence[object]]:
    """Turn rows into one named array parameter for each of their columns, for `unnest`."""
    return dict(zip(names, list(zip(*rows, strict=True)) or [()] * len(names), strict=True))


def unnest_sql(alias: str, definition: str) -> str:
    """Build a FROM item with columns such as `id uuid, port int`, from array parameters of the same names."""
    types = dict(column.split(maxsplit=1) for column in re.split(r",(?![^(]*\))", definition))
    parameters = ", ".join(f"${name}::{sql_type}[]" for name, sql_type in types.items())
    return f"unnest({parameters}) AS {alias} ({', '.join(types)})"


def to_fragment(expression: ClauseElement) -> str:
    """Write a Core expression as text, so that raw SQL can use the same rule. It may hold only constants."""
    return str(expression.compile(dialect=_DIALECT, compile_kwargs={"literal_binds": True}))


async def execute(conn: Connection, statement: Query, /, *args: object, **params: object) -> int:
    """Run a statement and return the number of rows it affected."""
    status = await conn.execute(*to_sql(statement, *args, **params))
    affected = status.rpartition(" ")[2]
    return int(affected) if affected.isdigit() else 0


async def fetch_records(
    conn: Connection, statement: Query, /, *args: object, **params: object
) -> list[Record]:
    """Run a query and return its rows as untyped asyncpg records."""
    return await conn.fetch(*to_sql(statement, *args, **params))


async def fetch_record(
    conn: Connection, statement: Query, /, *args: object, **params: object
) -> Record | None:
    """Return the first row as an untyped asyncpg record, or None if there is no row."""
    return await conn.fetchrow(*to_sql(statement, *args, **params))


async def fetch_all[RowT](
    conn: Connection, statement: Query, row_type: type[RowT], /, *args: object, **params: object
) -> list[RowT]:
    """Return every row as an instance of the dataclass `row_type`; see `to_row`."""
    return [to_row(record, row_type) for record in await fetch_records(conn, statement, *args, **params)]


async def fetch_optional[RowT](
    conn: Connection, statement: Query, row_type: type[RowT], /, *args: object, **params: object
) -> RowT | None:
    """Return the only row, or None if there is none.

    Raises:
        Defect: The statement returned several rows.
    """
    rows = await fetch_all(conn, statement, row_type, *args, **params)
    if len(rows) > 1:
        raise Defect(f"Expected one {row_type.__name__} row, but the statement returned {len(rows)}.")
    return rows[0] if rows else None


async def fetch_one[RowT](
    conn: Connection, statement: Query, row_type: type[RowT], /, *args: object, **params: object
) -> RowT:
    """Return the only row.

    Raises:
        Defect: The statement returned no row or several.
    """
    row = await fetch_optional(conn, statement, row_type, *args, **params)
    if row is None:
        raise Defect(f"Expected one {row_type.__name__} row, but the statement returned none.")
    return row


async def fetch_value(conn: Connection, statement: Query, /, *args: object, **params: object) -> Any:
    """Return the first column of the first row, or None if there is no row."""
    return await conn.fetchval(*to_sql(statement, *args, **params))


async def fetch_values(conn: Connection, statement: Query, /, *args: object, **params: object) -> list[Any]:
    """Return the first column of every row."""
    return [record[0] for record in await fetch_records(conn, statement, *args, **params)]


async def exists(conn: Connection, table: FromClause, *conditions: Condition) -> bool:
    """Return whether any row of a table or join meets all conditions."""
    return bool(await fetch_value(conn, select(select(1).select_from(table).where(*conditions).exists())))


async def count(conn: Connection, table: FromClause, *conditions: Condition) -> int:
    """Count the rows of a table or join that meet all conditions."""
    return int(await fetch_value(conn, select(func.count()).select_from(table).where(*conditions)))


async def count_by(conn: Connection, rows: Select[Any], value: ColumnElement[Any]) -> dict[Any, int]:
    """Count the rows of a query by the value of an expression, the most frequent first."""
    [key] = rows.with_only_columns(value.label("value"), maintain_column_froms=True).subquery().c
    counts = select(key, func.count()).group_by(key).order_by(func.count().desc(), key)
    return {row[0]: row[1] for row in await fetch_records(conn, counts)}


async def explain(conn: Connection, statement: Query, /, *args: object, **params: object) -> str:
    """Return the query plan as text, without running the statement."""
    sql, *arguments = to_sql(statement, *args, **params)
    return "\n".join(await fetch_values(conn, f"EXPLAIN (COSTS OFF) {sql}", *arguments))


def columns(table: FromClause, row_type: type, /, **computed: ColumnElement[Any]) -> list[ColumnElement[Any]]:
    """Return the columns to SELECT from `table` in order to fill the dataclass `row_type`.

    Each field is read from the column of the same name. To compute a field instead, pass an SQL expression as
    a keyword argument, such as `total=func.count()`.
    """
    stored = [table.c[name] for name in _converters(row_type) if name not in computed]
    return [*stored, *(expression.label(name) for name, expression in computed.items())]


def to_row[RowT](record: Record, row_type: type[RowT]) -> RowT:
    """Convert a database row to a dataclass, matching columns to fields by name.

    Extra columns are ignored. If a field's type is an enum, tuple, frozenset or pydantic model, the value is
    converted to that type. This includes optional fields.
    """
    values = {}
    dataclass: type = row_type
    for name, convert in _converters(dataclass).items():
        value = record[name]
        values[name] = value if convert is None or value is None else convert(value)
    return row_type(**values)


@cache
def _converters(row_type: type) -> dict[str, Callable[[Any], object] | None]:
    hints = get_type_hints(row_type)
    return {field.name: _converter(hints[field.name]) for field in dataclasses.fields(row_type) if field.init}


def _converter(hint: object) -> Callable[[Any], object] | None:
    origin: Any = get_origin(hint)
    members = [member for member in get_args(hint) if member not in (NoneType, ...)]
    inner = _converter(members[0]) if len(members) == 1 else None
    if origin in (Union, UnionType):
        return inner
    if origin in (tuple, frozenset, list):
        return lambda values: origin(values if inner is None else map(inner, values))
    is_enum = isinstance(hint, type) and issubclass(hint, Enum)
    return cast("type", hint) if is_enum else getattr(hint, "model_validate", None)


def any_of(column: ColumnElement[Any], values: Iterable[object]) -> Condition:
    """Build `column = ANY($1)`. Unlike `in_`, it is one prepared statement for any list size."""
    return column == any_(literal(list(values), ARRAY(column.type)))


def inline(constant: str) -> ColumnElement[str]:
    """Write a constant into the SQL text instead of passing it as a parameter. Never pass user input.

    PostgreSQL's cached plans can use a partial index only if the value in its condition is a constant.
    """
    return literal_column("'" + constant.replace("'", "''") + "'", Text)


def planned(value: str) -> ColumnElement[str]:
    """Write an escaped value into the SQL text, so that PostgreSQL plans the statement for that value.

    Use it where one value matches a single row and another most of a table, so that no cached plan fits both.
    """
    return literal(value, Text, literal_execute=True)


def clock_timestamp() -> ColumnElement[datetime]:
    """Build a SQL expression for the current time, which keeps advancing during a transaction."""
    return func.clock_timestamp(type_=DateTime(timezone=True))


def old(column: ColumnElement[Any]) -> ColumnElement[Any]:
    """Build `old.<column>` for a RETURNING clause: the column's previous value, or NULL for a new row."""
    return literal_column(f'old."{column.name}"', column.type)
