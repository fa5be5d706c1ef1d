"""Helpers for migrations written in SQL."""

from typing import Any, Final

from alembic import op

_CURRENT: Final = "nullif(current_setting('runlane.workspace', true), '')::uuid"


def execute(sql: str) -> None:
    """Run one or more statements in the migration's transaction, using the simple query protocol."""
    bind = op.get_bind()
    if bind.dialect.driver == "asyncpg" and not op.get_context().as_sql:
        driver: Any = bind.connection.dbapi_connection  # SQLAlchemy types it as any DBAPI connection
        driver.run_async(lambda connection: connection.execute(sql))
    else:
        op.execute(sql)


def execute_across_tenants(sql: str, *tables: str) -> None:
    """Run a data migration on tables whose forced row-level security would hide all rows from the owner."""
    for table in tables:
        execute(f"ALTER TABLE {table} NO FORCE ROW LEVEL SECURITY")
    execute(sql)
    for table in tables:
        execute(f"ALTER TABLE {table} FORCE ROW LEVEL SECURITY")


def secure_tenant(table: str) -> str:
    """Return SQL that restricts the API role to the rows of its current workspace."""
    own = f"workspace_id = {_CURRENT}"
    return f"""
    ALTER TABLE {table} ENABLE ROW LEVEL SECURITY;
    ALTER TABLE {table} FORCE ROW LEVEL SECURITY;
    CREATE POLICY tenant_read ON {table} FOR SELECT TO runlane_api USING ({own});
    CREATE POLICY tenant_write ON {table} FOR ALL TO runlane_api USING ({own}) WITH CHECK ({own});
    """
