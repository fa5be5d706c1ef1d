"""The migration that converts the runs of the versions before 0.3.0."""

from runpy import run_path

from runlane.db.connection import open_connection
from tests.support.databases import Database
from tests.support.paths import ROOT

FORGET_MARKS = "UPDATE job_histories SET validation = NULL, release = NULL, earlier_runs = DEFAULT"
"""Removes what 0.2.0 did not store when it started a run."""


async def convert_old_rows(database: Database) -> None:
    """Convert the runs again, in a database that already has all migrations."""
    (path,) = ROOT.glob("migrations/versions/*_convert_rows_of_earlier_versions.py")
    statements = map(run_path(str(path)).get, ("SUCCESSORS", "PRUNED_RUNS", "SUPPLIERS"))
    async with open_connection(database.owner, "test") as conn:
        await conn.execute(";".join(["SET runlane.migrating = on", *statements]))
