# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Moving a target to another network, together with its pending jobs."""

from dataclasses import replace
from typing import Final
from uuid import UUID

import asyncpg
from sqlalchemy import update

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Conflict
from runlane.db import commands, locks, query
from runlane.db.connection import Connection, Record
from runlane.db.crud import not_found
from runlane.db.tables import jobs, targets
from runlane.inventory.targets import overlaps
from runlane.inventory.targets.networks import get_address_space
from runlane.inventory.targets.service import (
    NOT_FOUND_HINT,
    OPEN_RUNS,
    TargetRow,
    select_targets,
    set_network,
)
from runlane.registry.lifecycle.guards import IN_PROGRESS, LIVE_JOB
from runlane.scanning.tools.targets import (
    parse_target,
)

# Index: `jobs_live`.
_LOCK_LIVE_JOBS: Final = f"""
SELECT id, status = {IN_PROGRESS} AS is_in_progress FROM jobs
WHERE run_id = ANY($1::uuid[]) AND {LIVE_JOB} AND target_id = $2
ORDER BY id
FOR UPDATE NOWAIT
"""


async def move_target(
    conn: Connection, workspace_id: UUID, target_id: UUID, network: str | None, audit: AuditContext
) -> TargetRow:
    """Move a target into the internal network with this name or id. Idempotent.

    If the network is None, the target is removed from its current network. The target's pending jobs are
    requeued for the workers of the new network. Its recorded hosts, services and findings move with it,
    except those that another target in the old network contains.

    A target cannot be moved while it has jobs in progress, because their results would describe the old
    network.

    Raises:
        NotFound: `target.not_found`, `network.not_found`.
        Invalid: `target.address_refused`, the address is not allowed in the new network.
        Conflict: `target.duplicate` if the new network has the target or one of its hosts.
            `target.busy` if the target is locked or has jobs in progress, or if
            a run that scans the target is starting or ending.
    """
    space = await get_address_space(conn, workspace_id, network)
    await overlaps.lock_for_removal(conn, workspace_id)
    # Runs are always locked before targets and jobs. This also waits for job admission, which holds the run.
    runs = await query.fetch_values(conn, f"{OPEN_RUNS} FOR NO KEY UPDATE OF h", workspace_id, target_id)
    # Not before the runs: a cancel that holds one may wait for a merge, which waits for the inventory.
    await locks.lock_inventory(conn, [target_id])
    statement = select_targets(workspace_id).where(targets.c.id == target_id).with_for_update(nowait=True)
    rows = await _lock_nowait(conn, target_id, *query.to_sql(statement))
    if not rows:
        raise not_found("target", target_id, NOT_FOUND_HINT)
    target = query.to_row(rows[0], TargetRow)
    if target.network_id == space.network_id:
        return target
    parse_target(target.value, space.cidrs, is_bound=space.is_bound)
    if await query.fetch_values(conn, OPEN_RUNS, workspace_id, target_id) != runs:
        raise Conflict(
            f"Target '{target.value}' cannot be moved while a run on it is starting or ending. Try again.",
            code="target.busy",
        )
    live_jobs = await _lock_nowait(conn, target_id, _LOCK_LIVE_JOBS, runs, target_id)
    if any(job["is_in_progress"] for job in live_jobs):
        detail = f"Target '{target.value}' has jobs in progress. Wait for them or cancel them."
        raise Conflict(detail, code="target.busy")
    if await overlaps.hand_over_assets(conn, workspace_id, target_id) and runs:
        detail = f"Target '{target.value}' shares hosts with another target. Move it when its scan has ended."
        raise Conflict(detail, code="target.busy")
    await set_network(conn, workspace_id, target, space.network_id)
    move_jobs = update(jobs).where(query.any_of(jobs.c.id, (job["id"] for job in live_jobs)))
    await query.execute(conn, move_jobs.values(network_id=space.network_id, dispatch_id=None))
    await commands.nudge_runs(conn, runs)
    entry = AuditEntry(
        AuditAction.TARGET_NETWORK,
        workspace_id,
        names.target_subject(target_id),
        ordinal=None,
        value=str(space.network_id) if space.network_id else None,
        jobs=len(live_jobs),
    )
    await record_audit(conn, audit, entry)
    return replace(target, network_id=space.network_id)


async def _lock_nowait(conn: Connection, target_id: UUID, statement: str, *args: object) -> list[Record]:
    """Run a query with a NOWAIT lock and return its rows, or raise `target.busy` if a row is locked.

    Waiting for the lock could deadlock with the transaction that merges scan results. That transaction locks
    jobs first and targets second.
    """
    try:
        return await conn.fetch(statement, *args)
    except asyncpg.LockNotAvailableError as error:
        detail = f"Target '{target_id}' is locked by another operation. Try again."
        raise Conflict(detail, code="target.busy") from error
