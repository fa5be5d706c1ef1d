"""Migrations after the first release must allow an upgrade without downtime."""

import ast
import io
import re
import runpy
import sys
from pathlib import Path
from typing import Final

import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations

from runlane.db.tables import vulnerabilities
from tests.contracts import freeze
from tests.support.migration_rules import REMEDY, find_violations
from tests.support.paths import ROOT

MIGRATIONS: Final = ROOT / "migrations"
FILES: Final = sorted((MIGRATIONS / "versions").glob("*.py"))


def render_sql(migration: Path) -> str:
    """Return the statements that a migration would run."""
    output = io.StringIO()
    options = {"as_sql": True, "output_buffer": output}
    context = MigrationContext.configure(dialect_name="postgresql", opts=options)
    with Operations.context(context):
        runpy.run_path(str(migration))["upgrade"]()
    return output.getvalue()


def test_unreleased_migrations_are_additive() -> None:
    released = freeze.MIGRATIONS.read_digests()
    unreleased = [path for path in FILES if f"versions/{path.name}" not in released]

    assert [each for path in unreleased for each in find_violations(render_sql(path))] == [], REMEDY


def test_migrations_import_no_code_that_may_change() -> None:
    """Otherwise a released migration could do something else in a later release."""
    frozen = [name for name in freeze.MIGRATIONS.compute_digests() if name.endswith(".py")]
    nodes = [node for name in frozen for node in ast.walk(ast.parse((MIGRATIONS / name).read_text()))]
    modules = [each.name for node in nodes if isinstance(node, ast.Import) for each in node.names]
    modules += [str(node.module) for node in nodes if isinstance(node, ast.ImportFrom)]
    allowed = {*sys.stdlib_module_names, "alembic", "sqlalchemy", "migrations"}

    assert [name for name in modules if name.partition(".")[0] not in allowed] == []


@pytest.mark.parametrize(
    "sql",
    [
        "DROP TABLE jobs",
        "ALTER TABLE jobs DROP COLUMN spec",
        'ALTER TABLE "jobs" DROP "spec"',
        "ALTER TABLE jobs DROP CONSTRAINT short, DROP IF EXISTS spec",
        "ALTER TABLE jobs ALTER attempt DROP DEFAULT",
        "ALTER TABLE jobs SET SCHEMA archive",
        "ALTER FUNCTION runlane_path RENAME TO path_of",
        "DROP PROCEDURE tidy",
        "DO $$ BEGIN DROP TABLE jobs; END $$",
        "ALTER TABLE jobs RENAME COLUMN spec TO input",
        "ALTER TABLE jobs RENAME TO work",
        "ALTER TABLE jobs ALTER COLUMN attempt TYPE bigint",
        "ALTER TABLE jobs ALTER spec SET NOT NULL",
        "ALTER TABLE jobs ADD COLUMN colour text NOT NULL",
        "ALTER TABLE jobs ADD colour text CHECK (colour <> '') NOT NULL",
        "ALTER TABLE jobs ADD CONSTRAINT short CHECK (length(reason) < 100)",
        "ALTER TABLE jobs ADD FOREIGN KEY (worker_id) REFERENCES workers",
        "ALTER TABLE jobs ADD CONSTRAINT one UNIQUE (run_id)",
        "CREATE INDEX jobs_reason ON jobs (reason)",
        "CREATE UNIQUE INDEX jobs_reason ON jobs (reason)",
        "DROP INDEX jobs_reason",
        "UPDATE jobs SET reason = NULL",
        "LOCK TABLE jobs",
        "REVOKE UPDATE ON jobs FROM runlane_system",
        "DROP FUNCTION runlane_drop_outbox_partition",
        "ALTER TABLE jobs ADD CONSTRAINT short CHECK (length(reason) < 100) NOT VALID",
        "ALTER TABLE jobs DROP  CONSTRAINT short, ALTER attempt DROP NOT NULL",
        "ALTER TABLE jobs ADD CONSTRAINT one UNIQUE USING INDEX jobs_one",
        "DROP INDEX CONCURRENTLY jobs_reason",
        "CREATE UNIQUE INDEX CONCURRENTLY jobs_reason ON jobs (reason)",
        "ALTER TABLE jobs ADD budget numeric(10, 2) NOT NULL",
        "ALTER TABLE jobs ADD checksum text NOT NULL",
        "ALTER TABLE jobs ADD token uuid DEFAULT uuidv7()",
        "ALTER POLICY tenant ON jobs USING (false)",
        "CREATE OR REPLACE FUNCTION runlane_path() RETURNS int RETURN 1",
        "WITH old AS (SELECT id FROM jobs) DELETE FROM jobs USING old",
        "/* unused */ DROP TABLE jobs",
        "-- Unused; remove it\nDROP TABLE jobs",
        "-- expand-only: this is about the previous statement\nDROP TABLE jobs",
        "CREATE TABLE public.colours (id uuid); ALTER TABLE public.jobs DROP spec",
        "CREATE TABLE colours (id uuid); REVOKE UPDATE ON colours, jobs FROM runlane_api",
    ],
)
def test_incompatible_or_blocking_statement_is_rejected(sql: str) -> None:
    assert len(find_violations(f"BEGIN; {sql};")) == 1


@pytest.mark.parametrize(
    "sql",
    [
        "CREATE TABLE colours (id uuid NOT NULL); CREATE INDEX colours_id ON colours (id)",
        "CREATE TABLE colours (id uuid); ALTER TABLE colours ADD CONSTRAINT one UNIQUE (id)",
        "ALTER TABLE jobs ADD COLUMN colour text",
        "ALTER TABLE jobs ADD COLUMN colour text NOT NULL DEFAULT 'red'",
        "ALTER TABLE jobs ADD COLUMN colour text DEFAULT 'red' NOT NULL, ADD size integer",
        "CREATE TABLE colours (id uuid, name text); ALTER TABLE colours DROP name",
        "ALTER TABLE jobs VALIDATE CONSTRAINT short",
        "CREATE INDEX CONCURRENTLY jobs_reason ON jobs (reason)",
        "CREATE FUNCTION f() RETURNS void LANGUAGE sql AS $$ DELETE FROM jobs; $$",
        "CREATE TABLE colours (id uuid); CALL runlane_enable_row_security('colours')",
        "GRANT SELECT ON jobs TO runlane_api",
        "CREATE TABLE colours (id uuid); REVOKE UPDATE ON colours FROM runlane_api",
        "CREATE FUNCTION f() RETURNS int RETURN 1; REVOKE ALL ON FUNCTION f() FROM PUBLIC",
        "COMMENT ON TABLE jobs IS 'Internal; do not edit.'",
        "ALTER TABLE jobs ADD kind text DEFAULT 'unique', ADD budget numeric(10, 2) NOT NULL DEFAULT 0",
        "ALTER TABLE jobs ADD seen_at timestamptz NOT NULL DEFAULT now()",
        "DROP TABLE jobs -- expand-only: nothing has used it since 0.3",
    ],
)
def test_additive_statement_is_accepted(sql: str) -> None:
    assert find_violations(sql) == []


@pytest.mark.parametrize(
    ("code", "violations"),
    [
        ("op.drop_table('jobs')", 1),
        ("op.execute('DELETE FROM pauses -- expand-only: there are few'); op.drop_table('jobs')", 1),
        ("op.drop_column('jobs', 'reason')", 1),
        ("op.add_column('jobs', sa.Column('colour', sa.Text, nullable=False))", 1),
        ("for name in ('jobs', 'pauses'): execute(f'ALTER TABLE {name} DROP reason')", 2),
        ("op.add_column('jobs', sa.Column('colour', sa.Text))", 0),
        ("execute('DROP TABLE jobs -- expand-only: nothing has used it since 0.3')", 0),
        ("with op.get_context().autocommit_block(): execute('CREATE INDEX CONCURRENTLY i ON jobs (id)')", 0),
    ],
)
def test_migration_is_judged_by_the_statements_that_it_runs(
    code: str, violations: int, tmp_path: Path
) -> None:
    imports = "import sqlalchemy as sa\nfrom alembic import op\nfrom migrations.sql import execute"
    (path := tmp_path / "next.py").write_text(f"{imports}\ndef upgrade():\n    {code}")

    assert len(find_violations(render_sql(path))) == violations


def test_member_views_list_only_columns_that_exist() -> None:
    """The views ignore other names, so a typo or a renamed column would hide a field without an error."""
    lists = re.findall(r"text\[\] := '\{(.*?)\}'", (MIGRATIONS / "member_views.sql").read_text(), re.DOTALL)

    assert len(lists) == 2
    assert set(re.findall(r"\w+", " ".join(lists))) - set(vulnerabilities.c.keys()) == set()


def test_revision_chain_follows_file_order() -> None:
    found = [
        {
            target.id: node.value.value
            for node in ast.parse(path.read_text()).body
            if isinstance(node, ast.Assign) and isinstance(node.value, ast.Constant)
            for target in node.targets
            if isinstance(target, ast.Name)
        }
        for path in FILES
    ]

    assert [entry["down_revision"] for entry in found] == [None, *(entry["revision"] for entry in found[:-1])]
