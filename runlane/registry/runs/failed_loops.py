"""Keeps the key of a loop that has failed, so that signal-with-start does not begin again with a fresh state.

Signals queue behind the failed run until it is rerun or given up. Any other start with its key gives it up.

Source: `docs/guides/workflows/repeat.md`, "When a loop fails".
"""

from typing import Final
from uuid import UUID

from sqlalchemy import update

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.validation import raising_refused
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import job_histories
from runlane.registry.lifecycle import run_links
from runlane.registry.lifecycle.states import RunStatus
from runlane.registry.runs import sent_values
from runlane.registry.runs.lookups import LockedRun, lock_run
from runlane.registry.runs.run_states import load_state
from runlane_sdk._engine.failed_loops import (
    describe_queueing,
    has_broken_off,
    list_unused_values,
    refuse_give_up,
)
from runlane_sdk._engine.unread_values import describe_unread

# Index: job_histories_by_key.
_LATEST_LOOP: Final = """
SELECT id, chain_id, status, name FROM (
  SELECT id, chain_id, status, definition ->> 'name' AS name, parent_id, is_given_up FROM job_histories
  WHERE workspace_id = $1 AND key = $2 AND key_wait IS NULL ORDER BY created_at DESC, id DESC LIMIT 1) latest
WHERE chain_id IS NOT NULL AND parent_id IS NULL AND NOT is_given_up
"""
_MAY_HOLD: Final = """
SELECT status = 'failed' AND num_nulls(key, chain_id) = 0 AND NOT is_given_up
  AND num_nonnulls(parent_id, successor_id, jobs_pruned_at) = 0
FROM job_histories WHERE workspace_id = $1 AND id = $2
"""
_HAS_QUEUED: Final = """
SELECT EXISTS (
  SELECT FROM job_histories h JOIN sent_values v USING (workspace_id, chain_id)
  WHERE h.id = $1 AND v.run_id IS NULL AND v.created_at > h.closed_at)
"""


async def holds_key(conn: Connection, workspace_id: UUID, run_id: UUID) -> bool:
    """Return whether signals for a run's key queue behind it."""
    may_hold = await conn.fetchval(_MAY_HOLD, workspace_id, run_id)
    return bool(may_hold) and has_broken_off(await load_state(conn, run_id))


async def find_holder(conn: Connection, workspace_id: UUID, key: str) -> tuple[UUID, str] | None:
    """Return the failed loop that holds a key, and the name of its workflow."""
    latest = await conn.fetchrow(_LATEST_LOOP, workspace_id, key)
    if latest and await holds_key(conn, workspace_id, latest["id"]):
        return latest["id"], latest["name"]
    return None


async def report_queueing(conn: Connection, run: LockedRun) -> None:
    """Raise an alert if a signal is about to become the first that waits behind a failed run."""
    if not await conn.fetchval(_HAS_QUEUED, run.id):
        await sent_values.alert(conn, run, describe_queueing(run.id), "queueing")


async def lock_previous_loop(
    conn: Connection, workspace_id: UUID, key: str, chain_id: UUID | None
) -> UUID | None:
    """Return another loop whose key a new run is about to take, if that loop has failed or may yet fail.

    A failed one is locked before the key is taken, because its rerun does these two things in that order.
    """
    latest = await conn.fetchrow(_LATEST_LOOP, workspace_id, key)
    if not latest or latest["chain_id"] == chain_id:
        return None
    if latest["status"] == RunStatus.FAILED:
        await lock_run(conn, workspace_id, latest["id"])
    return None if latest["status"] in (RunStatus.COMPLETED, RunStatus.CANCELLED) else UUID(str(latest["id"]))


async def give_way(conn: Connection, workspace_id: UUID, loop_id: UUID, new_id: UUID) -> None:
    """Give up the result of `lock_previous_loop` if it has failed, now that another run has its key."""
    run = await lock_run(conn, workspace_id, await run_links.lock_latest(conn, workspace_id, loop_id))
    if await holds_key(conn, workspace_id, run.id):
        reason = f"The failed loop was given up, because the new run {new_id} has taken its key."
        unread = await _release_key(conn, run)
        await sent_values.alert(
            conn, run, f"{reason} {describe_unread(unread)}" if unread else reason, "given-up"
        )


async def give_up(conn: Connection, workspace_id: UUID, run_id: UUID, audit: AuditContext) -> UUID:
    """Free the key of a failed loop, given any of its runs, and return its last run. Safe to repeat.

    Raises:
        NotFound: `run.not_found`.
        Conflict: `run.not_failed_loop`.
    """
    run = await lock_run(conn, workspace_id, await run_links.lock_latest(conn, workspace_id, run_id))
    if run.is_given_up and run.status is RunStatus.FAILED:
        return run.id
    if not await holds_key(conn, workspace_id, run.id):
        with raising_refused():
            raise refuse_give_up(run.id)
    await _release_key(conn, run)
    entry = AuditEntry(AuditAction.RUN_GIVE_UP, workspace_id, names.run_subject(run.id), run_id=run.id)
    await record_audit(conn, audit, entry)
    return run.id


async def mark_given_up(conn: Connection, run_id: UUID) -> None:
    await query.execute(conn, update(job_histories).filter_by(id=run_id).values(is_given_up=True))


async def _release_key(conn: Connection, run: LockedRun) -> dict[str, int]:
    """Return the numbers of values that are then unread."""
    await mark_given_up(conn, run.id)
    await sent_values.put_back(conn, run, list_unused_values(await load_state(conn, run.id)))
    return await sent_values.count_unread(conn, run.workspace_id, run.id)
