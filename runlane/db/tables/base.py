"""The shared `MetaData` and helpers for declaring tables."""

from typing import Any, Final

from sqlalchemy import (
    Column,
    Computed,
    DateTime,
    ForeignKey,
    ForeignKeyConstraint,
    Identity,
    Index,
    MetaData,
    Table,
    Text,
    UniqueConstraint,
    Uuid,
    text,
)
from sqlalchemy.schema import SchemaItem
from sqlalchemy.types import TypeEngine

metadata: Final = MetaData()

Timestamp: Final = DateTime(timezone=True)
NOW: Final = "clock_timestamp()"

_Type = TypeEngine[Any] | type[TypeEngine[Any]]


def table(name: str, *items: SchemaItem, **options: Any) -> Table:
    """Declare a table in the shared metadata."""
    return Table(name, metadata, *items, **options)


def required(name: str, type_: _Type, *items: SchemaItem, default: str | None = None) -> Column[Any]:
    """Declare a NOT NULL column. `default` is an SQL expression."""
    server_default = text(default) if default else None
    # Without this, SQLAlchemy treats every integer primary key as SERIAL.
    is_identity = any(isinstance(item, Identity) for item in items)
    return Column(
        name, type_, *items, nullable=False, server_default=server_default, autoincrement=is_identity
    )


def nullable(name: str, type_: _Type, *items: SchemaItem, default: str | None = None) -> Column[Any]:
    """Declare a nullable column. `default` is an SQL expression."""
    return Column(name, type_, *items, server_default=text(default) if default else None)


def uuid_pk() -> Column[Any]:
    """Declare `id`, a time-ordered primary key that the database generates."""
    return Column("id", Uuid, primary_key=True, server_default=text("uuidv7()"))


def workspace_id(*, optional: bool = False) -> Column[Any]:
    """Declare the `workspace_id` column. With `optional`, it is NULL in rows that belong to no workspace."""
    return Column("workspace_id", Uuid, ForeignKey("workspaces.id", ondelete="CASCADE"), nullable=optional)


def created_at() -> Column[Any]:
    """Declare the `created_at` column, which holds the time of insertion."""
    return required("created_at", Timestamp, default=NOW)


def path_column(name: str, suffix_sql: str = "") -> Column[Any]:
    """Declare a column that is generated from a row's network and value; see `runlane.db.containment`."""
    path = f"CASE WHEN deleted_at IS NULL THEN runlane_path(network_id, value) ELSE NULL END{suffix_sql}"
    return Column(name, Text(collation="C"), Computed(path, persisted=True))


def tenant_fk(column: str, table: str, *, ondelete: str | None = None) -> ForeignKeyConstraint:
    """Declare a foreign key from `column` to a row of `table` in the same workspace.

    With `ondelete="SET NULL"`, only `column` is cleared and `workspace_id` is kept.
    """
    action = f"SET NULL ({column})" if ondelete == "SET NULL" else ondelete
    return ForeignKeyConstraint(
        ["workspace_id", column], [f"{table}.workspace_id", f"{table}.id"], ondelete=action
    )


def step_fk(column: str) -> ForeignKeyConstraint:
    """Declare a foreign key from `column` to the `run_steps` table, with ON DELETE CASCADE.

    The key also includes `workspace_id` and `run_id`, so a row can refer only to a step of its own run.
    """
    step_key = ["run_steps.workspace_id", "run_steps.run_id", "run_steps.step_id"]
    return ForeignKeyConstraint(["workspace_id", "run_id", column], step_key, ondelete="CASCADE")


def release_fk() -> ForeignKeyConstraint:
    """Declare a foreign key from the column `release` to a release of the same workspace."""
    key = ["workspace_releases.workspace_id", "workspace_releases.name"]
    return ForeignKeyConstraint(["workspace_id", "release"], key, ondelete="CASCADE")


def unique(*columns: str, nulls_equal: bool | None = None) -> UniqueConstraint:
    """Declare a unique constraint. `nulls_equal` adds NULLS NOT DISTINCT."""
    return UniqueConstraint(*columns, postgresql_nulls_not_distinct=nulls_equal)


def index(
    name: str,
    columns: str,
    *,
    where: str | None = None,
    unique: bool = False,
    nulls_equal: bool | None = None,
    include: str = "",
) -> Index:
    """Declare an index on columns listed as in SQL ("a, b DESC"). `where` makes it a partial index."""
    return Index(
        name,
        *(column if column.isidentifier() else text(column) for column in columns.split(", ")),
        unique=unique,
        postgresql_where=text(where) if where else None,
        postgresql_nulls_not_distinct=nulls_equal,
        postgresql_include=include.replace(",", "").split(),
    )
