# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The check that this release can take over an installation. It only reads, and runs before any migration.

Source: docs/adr/0064-upgrade-one-minor-version-at-a-time.md.
"""

from collections.abc import Sequence
from typing import Final

from asyncpg import Record

from runlane.core.errors import Conflict
from runlane.core.names import IMPORT_KIND
from runlane.db.connection import Connection

PREVIOUS_VERSION: Final = "0.3.0"
PREVIOUS_REVISION: Final = "release_policy"
"""The last migration of the previous version."""

MAX_LISTED: Final = 20

# Runs do not store a version, but only 0.3.0 starts a run with one of these values.
# A validation by a worker proves nothing, because the workers of 0.3.0 also add one to older runs.
_IS_MARKED: Final = """(release IS NOT NULL OR parent_id IS NOT NULL OR chain_id IS NOT NULL
  OR earlier_runs <> '{}' OR validation IS NOT NULL AND validation ->> 'by' IS DISTINCT FROM 'worker')"""

# The recovery sweep marks none of its runs, and a worker's validation may have replaced a mark.
# Such a run is old unless 0.3.0 left a trace before it. An import is the same in both versions.
_OLD_RUNS: Final = f"""
SELECT id, name, closed_at IS NULL AS is_open, count(*) OVER () AS total,
  (SELECT name FROM workspaces WHERE id = h.workspace_id) AS workspace
FROM job_histories h
WHERE (closed_at IS NULL OR cardinality(owed_undos) > 0) AND kind <> '{IMPORT_KIND}' AND NOT {_IS_MARKED}
  AND (validation IS NULL AND trigger <> 'sweep'
    OR NOT EXISTS (SELECT FROM releases WHERE created_at < h.created_at)
      AND NOT EXISTS (SELECT FROM job_histories WHERE created_at < h.created_at AND {_IS_MARKED}))
ORDER BY created_at, id LIMIT $1
"""

# Later workers register in `release_workers`.
_OLD_WORKERS: Final = """
SELECT DISTINCT worker FROM workflow_registrations WHERE live_until > statement_timestamp()
ORDER BY worker LIMIT $1
"""


async def require_upgradable(conn: Connection, revision: str | None, revisions: Sequence[str]) -> None:
    """Check that a database is empty, or has the previous version's schema and no work of older ones.

    Args:
        conn: A connection of the role that owns the schema.
        revision: The database's revision, or None if it has never been migrated.
        revisions: The revisions of this release, newest first.

    Raises:
        Conflict: `upgrade.roles`, `upgrade.too_old`, `upgrade.old_runs` or `upgrade.old_workers`.
    """
    if not await conn.fetchval("SELECT to_regrole('runlane_worker') IS NOT NULL"):
        detail = (
            "The database role runlane_worker is missing. The database was not changed. Run this version's "
            "postgres-init.sql as described in docs/operations/managed-services.md, and then migrate again."
        )
        raise Conflict(detail, code="upgrade.roles")
    if revision not in revisions[revisions.index(PREVIOUS_REVISION) :]:
        return
    async with conn.transaction(readonly=True):
        await conn.execute("SET LOCAL runlane.migrating = 'on'")  # Otherwise the owner sees no rows.
        if revision == PREVIOUS_REVISION:
            await _refuse_old_work(conn)
        # A first installation that was interrupted also has an old revision, but it has no workspace yet.
        elif await conn.fetchval("SELECT EXISTS (SELECT FROM workspaces)"):
            detail = (
                f"This version upgrades only from Runlane {PREVIOUS_VERSION}, and the database is older "
                f"(revision '{revision}'). It was not changed. Upgrade to {PREVIOUS_VERSION} first, let the "
                "runs that are open now finish, and then upgrade again."
            )
            raise Conflict(detail, code="upgrade.too_old")


async def _refuse_old_work(conn: Connection) -> None:
    if runs := await conn.fetch(_OLD_RUNS, MAX_LISTED):
        raise Conflict(_describe_runs(runs), code="upgrade.old_runs")
    if workers := await conn.fetch(_OLD_WORKERS, MAX_LISTED):
        listed = ", ".join(row["worker"] for row in workers)
        detail = (
            f"These queue workers are older than Runlane {PREVIOUS_VERSION}: {listed}. The database was not "
            f"changed. Stop them or upgrade them to {PREVIOUS_VERSION}, and then upgrade again."
        )
        raise Conflict(detail, code="upgrade.old_workers")


def _describe_runs(runs: Sequence[Record]) -> str:
    lines = [f"This version cannot continue runs that were started before Runlane {PREVIOUS_VERSION}:"]
    for run in runs:
        state = "is open" if run["is_open"] else "owes a compensation"
        lines.append(f"  {run['id']} ({run['name']!r} in the workspace {run['workspace']!r}) {state}")
    if unlisted := runs[0]["total"] - len(runs):
        lines.append(f"  and {unlisted} more")
    lines.append(
        f"The database was not changed. With {PREVIOUS_VERSION}, let each open run finish, or stop it with "
        "`runlane run cancel RUN`. Run each owed compensation with `runlane run rerun RUN --from STEP`, or "
        "settle it with `runlane run step settle RUN STEP`. Then upgrade again."
    )
    return "\n".join(lines)
