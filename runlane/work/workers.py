# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The queue workers that have loaded an application, and the tasks that each can run."""

from datetime import datetime
from typing import Final
from uuid import UUID

from runlane.core.names import WORKER_ROLE_PREFIX
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.work.applications import LIVE_FOR
from runlane.work.states import running_sql
from runlane.work.worker_scopes import serves_sql


@read_model
class QueueWorker:
    """A process that runs an application's tasks and steps in this workspace."""

    name: str = described("Its host's name, and a suffix that changes when it restarts.")
    status: str = described("`online` or `offline`.")
    modules: list[str] = described("The modules in its `--app`.")
    queues: list[str] = described("The queues that it serves, or empty for all.")
    tasks: list[str] = described("The tasks, and this workspace's steps, that it has loaded and serves.")
    running: int = described("This workspace's work items that it holds.")
    heartbeat_at: datetime = described("For an offline worker, up to 30 seconds after its last heartbeat.")


_FOREIGN_STEPS: Final = f"""
SELECT name FROM work_kinds k WHERE workflow <> '' AND {serves_sql("k", "$workspace_id")} AND NOT EXISTS (
  SELECT FROM workflow_definitions d WHERE d.workspace_id = $workspace_id AND d.name = k.workflow
    AND d.declaration -> 'application' = k.spec -> 'application')"""

# A name without a host belongs to code that has been reloaded.
_WORKERS: Final = f"""
SELECT k.worker AS name, CASE WHEN is_live THEN 'online' ELSE 'offline' END AS status, modules, queues,
  coalesce(tasks, '{{}}') AS tasks,
  (SELECT count(*) FROM work_items w
   WHERE w.workspace_id = $workspace_id AND {running_sql("w")} AND w.worker = k.worker) AS running,
  CASE WHEN is_live THEN live_until - $live_for::interval ELSE live_until END AS heartbeat_at
FROM (
  SELECT worker, max(modules) AS modules, max(lanes) AS queues, max(live_until) AS live_until,
    max(live_until) > statement_timestamp() AS is_live,
    array_agg(name ORDER BY name) FILTER (
      WHERE (lanes = '{{}}' OR spec ->> 'lane' = ANY (lanes)) AND name NOT IN ({_FOREIGN_STEPS})) AS tasks
  FROM work_kinds WHERE {serves_sql("work_kinds", "$workspace_id")} GROUP BY worker) k
WHERE is_live OR strpos(k.worker, '.') > 0
ORDER BY is_live DESC, k.worker
"""


async def list_queue_workers(conn: Connection, workspace_id: UUID) -> list[QueueWorker]:
    """Return the online workers, and then the offline ones that no successor has replaced yet."""
    return await query.fetch_all(conn, _WORKERS, QueueWorker, workspace_id=workspace_id, live_for=LIVE_FOR)


async def list_foreign_steps(conn: Connection, workspace_id: UUID) -> set[str]:
    """Return the names of the step functions whose workflows are registered only in other workspaces."""
    return set(await query.fetch_values(conn, _FOREIGN_STEPS, workspace_id=workspace_id))


async def list_unlimited_workers(conn: Connection) -> list[tuple[str, str]]:
    """Return the name and application of each online worker that has no credential. Needs the system role."""
    statement = """SELECT DISTINCT worker, spec ->> 'application' FROM work_kinds
      WHERE live_until > statement_timestamp() AND NOT starts_with(role, $1) ORDER BY 1"""
    return [(worker, application) for worker, application in await conn.fetch(statement, WORKER_ROLE_PREFIX)]
