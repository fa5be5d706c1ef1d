"""The step after a database restore, which keeps the past from being taken for the present.

Whatever was open at the backup may since have run or been cancelled, and schedules and waiting events derive
more such work once the processes start. So no row is singled out: one pause per workspace holds everything
that has side effects, until a person ends it.

Failing the open work instead would start its failure handlers, and lose its delays.

Source: `docs/operations/backup/after-restore.md`.
"""

from typing import Final

from sqlalchemy import delete, select

from runlane.bridge.bus.audit import AuditContext
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import pauses, process_heartbeats, sessions, sign_in_links, work_items
from runlane.maintenance.recovery import restart_open_runs
from runlane.registry.lifecycle.pending_reason import PauseLevel
from runlane.registry.policies.pauses import NewPause, create_pause, end_pause
from runlane.work.leases import expire_leases
from runlane.workspaces.service import list_workspaces

PAUSE_REASON: Final = (
    "The database was restored, so tasks, intrusive scans and deliveries wait. Discard those that have run "
    "or were cancelled since the backup, and then end this pause."
)
_TIMEOUT_S: Final = 3_600

# A scan by change would otherwise skip the services whose later findings were lost.
_FORGET_SERVICE_STATES: Final = "UPDATE service_checks SET state = ''"

# A sender searches the tracker for a ticket that an earlier attempt may have created.
_ASSUME_TICKET_ATTEMPTS: Final = """
UPDATE tickets t SET attempted_at = d.created_at FROM deliveries d
WHERE d.state = 'pending' AND (d.integration_id, d.subject) = (t.integration_id, t.subject)
  AND t.key IS NULL AND t.attempted_at IS NULL
"""


async def hold_work(conn: Connection) -> None:
    """Pause the side effects of all workspaces, and end all sessions and leases. No process may be running.

    An at-most-once item that was running fails as `interrupted` at the next claim. Idempotent.
    """
    for workspace in await list_workspaces(conn):
        await create_pause(conn, NewPause(workspace.id, is_restore=True), AuditContext(reason=PAUSE_REASON))
    for table in (sessions, sign_in_links, process_heartbeats):
        await query.execute(conn, delete(table))
    workers = select(work_items.c.worker).where(work_items.c.lease_expires_at.is_not(None)).distinct()
    for worker in await query.fetch_values(conn, workers):
        await expire_leases(conn, worker)
    # A surviving workflow remembers batches that the database does not, so it has to adopt its run again.
    await restart_open_runs(conn)
    await conn.execute(_ASSUME_TICKET_ATTEMPTS)
    await conn.execute(_FORGET_SERVICE_STATES, timeout=_TIMEOUT_S)


async def release_work(conn: Connection) -> int:
    """End the pauses that `hold_work` created, and return their number. Other pauses stay."""
    active = select(pauses.c.workspace_id, pauses.c.id).filter_by(level=PauseLevel.RESTORE, resumed_at=None)
    for workspace_id, pause_id in (rows := await query.fetch_records(conn, active)):
        await end_pause(conn, workspace_id, pause_id, AuditContext())
    return len(rows)
