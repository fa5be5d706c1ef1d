"""Helpers for migrations written in SQL."""

from typing import Any

from alembic import op


def execute(sql: str) -> None:
    """Run one or more statements in the migration's transaction, using the simple query protocol."""
    bind = op.get_bind()
    if bind.dialect.driver == "asyncpg" and not op.get_context().as_sql:
        driver: Any = bind.connection.dbapi_connection  # SQLAlchemy types it as any DBAPI connection
        driver.run_async(lambda connection: connection.execute(sql))
    else:
        op.execute(sql)
