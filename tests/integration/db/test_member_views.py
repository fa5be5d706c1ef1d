"""Migrations recreate the views through which limited members read findings."""

import asyncio
from pathlib import Path
from typing import Final

import asyncpg
import pytest
from alembic import command

from runlane.cli.commands.migration import migrate_database
from runlane.db.connection import Pool, open_connection
from runlane.db.project_limits import limit_to_projects
from runlane.maintenance import migrate
from runlane.settings import Settings
from tests.support.databases import Database
from tests.support.paths import ROOT
from tests.support.waiting import until

pytestmark = pytest.mark.integration

_FINDING: Final = """
WITH w AS (INSERT INTO workspaces (name) VALUES ('acme') RETURNING id),
t AS (INSERT INTO targets (workspace_id, kind, value) SELECT id, 'domain', 'acme.test' FROM w RETURNING *),
a AS (INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
      SELECT workspace_id, id, value, now(), now() FROM t RETURNING *),
p AS (INSERT INTO projects (workspace_id, name) SELECT id, 'Shop' FROM w RETURNING id),
m AS (INSERT INTO project_assets (workspace_id, project_id, asset_id)
      SELECT a.workspace_id, p.id, a.id FROM a, p),
v AS (INSERT INTO vulnerabilities (workspace_id, asset_id, check_id, name, severity, fingerprint, first_seen,
                                   last_seen)
      SELECT workspace_id, id, 'env', 'Exposed', 'high', sha256(''), now(), now() FROM a RETURNING *)
INSERT INTO finding_locations (workspace_id, finding_id, asset_id, observed_id, key, first_seen, last_seen)
SELECT workspace_id, id, asset_id, id, '', now(), now() FROM v
"""
_IS_BLOCKING: Final = "SELECT bool_or(pg_backend_pid() = ANY (pg_blocking_pids(pid))) FROM pg_locks"


async def upgrade(database: Database, folder: Path, *lines: str) -> None:
    """Apply one more migration, whose `upgrade` function has these lines."""
    header = "from alembic import op\nfrom migrations.sql import execute\n"
    header += f"revision, down_revision = 'next', {migrate.head()!r}\ndef upgrade():"
    (folder / "next.py").write_text("\n    ".join((header, *lines)))
    config = migrate._config(database.owner)
    config.set_main_option("path_separator", "newline")
    config.set_main_option("version_locations", f"{ROOT / 'migrations/versions'}\n{folder}")
    await asyncio.to_thread(command.upgrade, config, "head")


async def read_as_member(database: Database, pool: Pool, columns: str) -> tuple[object, ...]:
    [(workspace_id, project_id)] = await pool.fetch("SELECT workspace_id, id FROM projects")
    async with open_connection(database.api) as conn, conn.transaction():
        await conn.execute("SELECT set_config('runlane.workspace', $1, true)", str(workspace_id))
        async with limit_to_projects(conn, [project_id]):
            [row] = await conn.fetch(f"SELECT {columns} FROM vulnerabilities")  # noqa: S608
    return tuple(row)


async def test_new_columns_are_hidden_until_they_are_listed(
    database: Database, pool: Pool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pool.execute(_FINDING)
    await upgrade(
        database,
        tmp_path,
        "execute('ALTER TABLE vulnerabilities ADD impact text, ADD cost int NOT NULL DEFAULT 0')",
        "execute('ALTER TABLE vulnerabilities ADD twice int GENERATED ALWAYS AS (2 * cost) STORED')",
    )
    await pool.execute("UPDATE vulnerabilities SET impact = 'outage', cost = 7")
    assert await read_as_member(database, pool, "name, impact, cost, twice") == ("Exposed", None, 0, None)

    listed = migrate.read_script("member_views.sql").replace("last_reminder}", "last_reminder, impact, cost}")
    monkeypatch.setattr(migrate, "read_script", lambda _: listed)
    settings = Settings.model_validate(
        {"database_url": database.owner, "database_system_url": database.system}
    )
    await migrate_database(settings)
    assert await read_as_member(database, pool, "impact, cost, twice") == ("outage", 7, None)


async def test_migration_changes_the_rows_of_all_workspaces(
    database: Database, pool: Pool, tmp_path: Path
) -> None:
    await pool.execute(_FINDING + ";" + _FINDING.replace("'acme'", "'other'"))
    await upgrade(
        database,
        tmp_path,
        "execute('ALTER TABLE vulnerabilities ADD impact text')",
        "execute(\"UPDATE vulnerabilities SET impact = 'a', severity = 'low'\")",
        "with op.get_context().autocommit_block():",
        "    execute(\"UPDATE vulnerabilities SET impact = impact || 'b'\")",
        "op.execute(\"UPDATE vulnerabilities SET impact = impact || 'c'\")",
    )

    assert [row[0] for row in await pool.fetch("SELECT impact FROM vulnerabilities")] == ["abc", "abc"]
    async with open_connection(database.owner) as conn:
        assert await conn.fetchval("SELECT count(*) FROM vulnerabilities") == 0
    async with open_connection(database.api) as conn:
        await conn.execute("SET runlane.migrating = 'on'")
        assert await conn.fetchval("SELECT count(*) FROM vulnerabilities") == 0
        workspace_id = await pool.fetchval("SELECT id::text FROM workspaces WHERE name = 'acme'")
        await conn.execute("SELECT set_config('runlane.workspace', $1, false)", workspace_id)
        assert await conn.execute("UPDATE vulnerabilities SET impact = NULL") == "UPDATE 1"


async def test_migration_changes_shown_columns_and_never_commits_without_the_views(
    database: Database, pool: Pool, tmp_path: Path
) -> None:
    await pool.execute(_FINDING)
    await upgrade(
        database,
        tmp_path,
        "execute('ALTER TABLE vulnerabilities DROP cvss_vector')",
        "with op.get_context().autocommit_block():",
        "    execute('CREATE INDEX CONCURRENTLY by_name ON vulnerabilities (name)')",
        "    execute('SELECT FROM runlane_member.vulnerabilities')",
        "execute('ALTER TABLE vulnerabilities ALTER missed TYPE bigint')",
    )

    assert await read_as_member(database, pool, "pg_typeof(missed)::text") == ("bigint",)


async def test_member_waits_for_a_migration_and_then_reads_the_new_view(
    database: Database, pool: Pool
) -> None:
    await pool.execute(_FINDING)
    async with open_connection(database.owner) as owner, owner.transaction():
        await owner.execute("DROP VIEW runlane_member.vulnerabilities CASCADE")
        await owner.execute("ALTER TABLE vulnerabilities ADD impact text")
        await owner.execute(migrate.read_script("member_views.sql"))
        reading = asyncio.create_task(read_as_member(database, pool, "name, impact"))
        await until(lambda: owner.fetchval(_IS_BLOCKING))

    assert await reading == ("Exposed", None)


async def test_hidden_column_that_could_only_be_null_fails_its_migration(
    database: Database, pool: Pool, tmp_path: Path
) -> None:
    await pool.execute(_FINDING)
    column = "size int NOT NULL GENERATED ALWAYS AS (length(name)) STORED"

    with pytest.raises(asyncpg.RaiseError, match=r"(?s)vulnerabilities\.size is NOT NULL.*member_views\.sql"):
        await upgrade(database, tmp_path, f"execute('ALTER TABLE vulnerabilities ADD {column}')")

    async with open_connection(database.owner) as owner:
        assert await owner.fetchval("SELECT version_num FROM schema_revision") == migrate.head()
    assert await read_as_member(database, pool, "name") == ("Exposed",)
