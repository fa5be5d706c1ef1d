# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""What people need to know about releases: who serves them, and which runs still use them."""

from dataclasses import replace
from datetime import datetime
from typing import Final
from uuid import UUID

from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.registry.releases.check import check_release

RECENT_RELEASES: Final = 5


@read_model
class ReleaseSummary:
    """One version of an application that has workflows in this workspace."""

    name: str = described("`APPLICATION@REVISION`.")
    application: str
    is_current: bool = described("Whether new runs use it.")
    previous: str | None = described("The release that it replaced when it was deployed.")
    workers: list[str] = described("The names of its online workers.")
    open_runs: int = described("This workspace's runs that started with it and have not ended.")
    created_at: datetime
    is_needed: bool | None = described(
        "For a replaced release with workers: whether they can run something that the current one cannot, "
        "or the current one has none. Null for any other."
    )
    needed_for: str | None = described("What its workers are needed for, in words.")


_NO_CURRENT_WORKER: Final = (
    "Its workers leave new runs to the current release. Start a worker of that, or roll back."
)

# Index: job_histories_open_by_workspace.
_RELEASES: Final = f"""
SELECT name, application, is_current, previous, workers, open_runs, created_at, NULL AS is_needed,
  NULL AS needed_for
FROM (
  SELECT r.name, r.application, r.current_since IS NOT NULL AS is_current, r.previous, r.created_at,
    coalesce(w.workers, '{{}}') AS workers, coalesce(h.open_runs, 0) AS open_runs,
    row_number() OVER (PARTITION BY r.application ORDER BY r.created_at DESC) AS age
  FROM workspace_releases r
  LEFT JOIN (SELECT m.release, array_agg(worker ORDER BY worker) AS workers
             FROM worker_releases m JOIN release_workers w USING (worker)
             WHERE m.workspace_id = $1 AND live_until > statement_timestamp() GROUP BY m.release
  ) w ON w.release = r.name
  LEFT JOIN (SELECT release, count(*) AS open_runs FROM job_histories
             WHERE workspace_id = $1 AND closed_at IS NULL GROUP BY release) h ON h.release = r.name
  WHERE r.workspace_id = $1 AND (h.release IS NOT NULL OR r.application IN (
    SELECT declaration ->> 'application' FROM workflow_definitions WHERE workspace_id = $1))
) listed
WHERE $2 OR is_current OR workers <> '{{}}' OR open_runs > 0 OR age <= {RECENT_RELEASES}
ORDER BY application, age
"""

# What the online workers of the release $2 serve, and the current release $3 has, or may have in a module
# that it has not loaded, without a worker.
_UNSERVED: Final = """
SELECT CASE WHEN t.name IS NULL THEN 'the modules ' || array_to_string(k.modules, ', ')
  ELSE 'the queue ' || (k.spec ->> 'lane') END
FROM worker_releases m JOIN release_workers w USING (worker) JOIN work_kinds k USING (worker, role)
JOIN workspace_releases current ON current.workspace_id = $1 AND current.name = $3
LEFT JOIN release_tasks t ON t.workspace_id = $1 AND t.release = current.name AND t.name = k.name
WHERE m.workspace_id = $1 AND m.release = $2 AND w.live_until > statement_timestamp()
  AND (k.lanes = '{}' OR k.spec ->> 'lane' = ANY (k.lanes))
  AND CASE WHEN t.name IS NULL THEN NOT k.modules <@ current.modules
    ELSE t.queues <> '{}' AND k.spec ->> 'lane' <> ALL (t.queues) END
ORDER BY 1 LIMIT 1
"""


def workers_sql(definition: str, since: str = "statement_timestamp()") -> str:
    """Build the FROM clause for the workers, of any release, that have a saved definition's exact version."""
    return f"""FROM worker_releases m JOIN release_workers w USING (worker)
WHERE m.workspace_id = {definition}.workspace_id AND w.live_until > {since}
  AND {definition}.declaration ->> 'digest' = ANY (m.digests)"""


_SERVICE: Final = f"""
SELECT d.name, d.release, d.declaration ->> 'application', r.previous, w.workers, w.notice
FROM workflow_definitions d
JOIN workspace_releases r ON (r.workspace_id, r.name) = (d.workspace_id, d.release),
  LATERAL (SELECT count(*) AS workers, max(reload_notice) AS notice {workers_sql("d")}) w
WHERE d.workspace_id = $1 AND d.deleted_at IS NULL AND ($2::text IS NULL OR d.name = $2)
ORDER BY d.name
"""


async def list_releases(conn: Connection, workspace_id: UUID, *, is_complete: bool) -> list[ReleaseSummary]:
    """Return each application's releases, newest first. Needs the system role.

    Unless `is_complete`, these are only the latest few, the current one, and those with workers or open runs.
    """
    found = await query.fetch_all(conn, _RELEASES, ReleaseSummary, workspace_id, is_complete)
    needs: dict[str, str | None] = {}
    for current in (each for each in found if each.is_current):
        siblings = (each for each in found if each.application == current.application and not each.is_current)
        if replaced := [each.name for each in siblings if each.workers]:
            counts = (await check_release(conn, workspace_id, current.name, replaced)).needs
            for name in replaced:
                unserved = await conn.fetchval(_UNSERVED, workspace_id, name, current.name)
                texts = (
                    _describe_need(counts[name], unserved),
                    None if current.workers else _NO_CURRENT_WORKER,
                )
                needs[name] = " ".join(filter(None, texts)) or None
    return [
        replace(each, is_needed=bool(needs[each.name]), needed_for=needs[each.name])
        if each.name in needs
        else each
        for each in found
    ]


async def has_workers(conn: Connection, workspace_id: UUID, name: str) -> bool:
    """Return whether a release has an online worker. Needs the system role."""
    found = await query.fetch_all(conn, _RELEASES, ReleaseSummary, workspace_id, True)
    return any(each.name == name and each.workers for each in found)


def _describe_need(stranded: int, unserved: str | None) -> str | None:
    if unserved:
        return f"The current release has had no worker for {unserved} yet."
    return (
        f"The current release cannot continue {stranded:,} of the open runs and waiting tasks."
        if stranded
        else None
    )


async def list_release_warnings(conn: Connection, workspace_id: UUID, name: str | None = None) -> list[str]:
    """Return why a new run of the workflow `name`, or of any workflow, may wait or not run the saved code."""
    warnings = []
    for workflow, release, application, previous, workers, notice in await conn.fetch(
        _SERVICE, workspace_id, name
    ):
        if notice:
            warnings.append(notice)
        elif not workers:
            rollback = f", or run `{format_rollback(application, previous)}`" if previous else ""
            warnings.append(
                f"No running worker has the workflow {workflow} of the current release {release}, "
                f"so its runs may wait. Start one{rollback}."
            )
    return list(dict.fromkeys(warnings))


def format_rollback(application: str, release: str) -> str:
    """Return the command that makes a release current."""
    return f"runlane workflow rollback {application} --to {release}"
