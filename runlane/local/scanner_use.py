# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Whether a local installation uses the scanner, and so needs the gateway, a scan worker and built-in tasks.

The processes serve the whole installation, so the answer covers all workspaces.
"""

from contextlib import suppress
from typing import Final
from uuid import UUID

from runlane.bridge.bus.audit import AuditContext
from runlane.core.errors import NotFound
from runlane.core.names import TASKS_KIND
from runlane.db import query
from runlane.db.connection import Connection
from runlane.registry.fleet.service import delete_worker, revoke_worker
from runlane.work.kinds import BUILT_IN_KINDS
from runlane.work.states import runnable_sql

# A target counts before its first scan, so that a dry run or the scan form already knows the worker's tools.
# A gateway's heartbeat is left by a crash, and the health checks report a lost host until it is replaced.
_IS_USED: Final = f"""
SELECT EXISTS (SELECT FROM targets WHERE deleted_at IS NULL)
  OR EXISTS (
    SELECT FROM job_histories WHERE kind <> '{TASKS_KIND}' AND jobs_pruned_at IS NULL AND closed_at IS NULL)
  OR EXISTS (SELECT FROM workers WHERE deleted_at IS NULL AND id IS DISTINCT FROM $own_worker_id::uuid)
  OR EXISTS (SELECT FROM feeds WHERE is_scheduled OR status IN ('queued', 'running'))
  OR EXISTS (
    SELECT FROM work_items w
    WHERE w.lane = ANY ($queues::text[]) AND w.kind = ANY ($kinds::text[]) AND {runnable_sql("w")})
  OR EXISTS (SELECT FROM process_heartbeats WHERE role = 'gateway')
"""


async def is_scanner_used(conn: Connection, own_worker_id: UUID | None = None) -> bool:
    """Return whether there is a target, an open scan, a scan worker, a feed to load or a built-in task.

    `own_worker_id` is the worker of an earlier start, which does not count. `conn` needs the system role.
    """
    is_used = await query.fetch_value(
        conn,
        _IS_USED,
        own_worker_id=own_worker_id,
        queues=[kind.queue for kind in BUILT_IN_KINDS],
        kinds=[kind.name for kind in BUILT_IN_KINDS],
    )
    return bool(is_used)


async def retire_worker(conn: Connection, workspace_id: UUID, worker_id: UUID) -> None:
    """Remove the installation's own scan worker, which the health checks would report as offline."""
    audit = AuditContext(reason="This local installation has nothing to scan, so it starts no scan worker.")
    with suppress(NotFound):
        await revoke_worker(conn, workspace_id, worker_id, audit)
        await delete_worker(conn, workspace_id, worker_id, audit)
