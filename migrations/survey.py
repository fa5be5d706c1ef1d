# SQL interpolates only constants.
"""What an upgrade reads from the database of any release before it migrates."""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final

from runlane.db.connection import Connection

_COLUMNS: Final = """
SELECT attrelid::regclass || '.' || attname FROM pg_attribute
WHERE attrelid = ANY (SELECT to_regclass(name) FROM unnest($1::text[]) AS name) AND NOT attisdropped
"""
_BUSY_WORKERS: Final = """
SELECT DISTINCT worker FROM work_items WHERE lease_expires_at > clock_timestamp()
  AND worker IN (SELECT worker FROM work_kinds WHERE live_until > clock_timestamp())
ORDER BY worker
"""
_WORKERS: Final = """
SELECT DISTINCT coalesce(r.release, k.spec ->> 'application'), k.worker
FROM work_kinds k LEFT JOIN ({memberships}) r (worker, release) USING (worker)
WHERE k.live_until > clock_timestamp() AND k.spec ->> 'application' <> '' ORDER BY 1, 2
"""
# A run that has no release is listed under the applications that have its tasks.
_RUNS: Final = """
SELECT DISTINCT coalesce({release}, k.spec ->> 'application'), h.id::text
FROM job_histories h JOIN run_steps s ON s.run_id = h.id LEFT JOIN work_kinds k ON k.name = s.task
WHERE (h.closed_at IS NULL OR {owes_compensation}) AND s.task IS NOT NULL
  AND coalesce({release}, k.spec ->> 'application') <> '' ORDER BY 1, 2
"""


@dataclass(frozen=True, slots=True)
class CodeInUse:
    """A release of an application that has online workers or unfinished runs."""

    name: str
    """`APPLICATION@REVISION`, or only the application if it has no releases."""
    workers: list[str] = field(default_factory=list)
    runs: list[str] = field(default_factory=list)
    """Those that it has started, and that are open or owe a compensation."""


async def is_installed(conn: Connection) -> bool:
    """Return whether the first migration has been applied."""
    return bool(await conn.fetchval("SELECT to_regclass('work_kinds') IS NOT NULL"))


async def list_busy_workers(conn: Connection) -> list[str]:
    """Return the online queue workers that are running an attempt."""
    return [worker for (worker,) in await conn.fetch(_BUSY_WORKERS)]


async def list_code_in_use(conn: Connection) -> list[CodeInUse]:
    tables = ["job_histories", "release_workers", "worker_releases"]
    columns = {name for (name,) in await conn.fetch(_COLUMNS, tables)}
    memberships = "SELECT NULL::text, NULL::text"
    if "worker_releases.release" in columns:
        memberships = "SELECT worker, release FROM worker_releases"
    elif "release_workers.release" in columns:
        memberships = "SELECT worker, release FROM release_workers"
    runs_sql = _RUNS.format(
        release="h.release" if "job_histories.release" in columns else "NULL",
        owes_compensation="h.owed_undos <> '{}'" if "job_histories.owed_undos" in columns else "false",
    )
    workers: dict[str, list[str]] = defaultdict(list)
    for name, worker in await conn.fetch(_WORKERS.format(memberships=memberships)):
        workers[name].append(worker)
    runs: dict[str, list[str]] = defaultdict(list)
    for name, run_id in await conn.fetch(runs_sql):
        runs[name].append(run_id)
    return [CodeInUse(name, workers[name], runs[name]) for name in sorted({*workers, *runs})]
