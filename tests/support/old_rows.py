"""The migration that converts the rows of the versions before 0.3.0."""

from runpy import run_path

import pytest

from runlane.db.connection import open_connection
from tests.support.databases import Database
from tests.support.paths import ROOT

FORGET_MARKS = "UPDATE job_histories SET validation = NULL, release = NULL, earlier_runs = DEFAULT"
"""Removes what 0.2.0 did not store when it started a run."""


async def convert_old_rows(database: Database) -> None:
    """Run that migration again, on a database that already has all migrations."""
    statements = ["SET runlane.migrating = on"]
    (path,) = ROOT.glob("migrations/versions/*_convert_rows_of_earlier_versions.py")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("migrations.sql.execute", statements.append)
        run_path(str(path))["upgrade"]()
    async with open_connection(database.owner, "test") as conn:
        await conn.execute(";".join(statements))
