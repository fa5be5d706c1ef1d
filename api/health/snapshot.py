# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The state of all workspaces that the health checks read from PostgreSQL, in one transaction."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import UUID

import asyncpg
from sqlalchemy import select

from api.health.model import Unhealthy
from runlane.bridge.bus.checkpoints import BusStatus, get_bus_status
from runlane.core.errors import Unavailable
from runlane.db import query
from runlane.db.commands import CommandKind
from runlane.db.connection import Connection, Record, register_codecs
from runlane.db.parking import ParkedUnit, list_parked
from runlane.db.tables import members, permission_groups
from runlane.knowledge.feeds.service import FeedRow, list_feeds
from runlane.maintenance import version_check, workflow_health
from runlane.maintenance.db_health import probe_disk
from runlane.maintenance.heartbeats import LOST_AFTER, LostHost, list_lost_hosts
from runlane.maintenance.recovery import omit_open_runs
from runlane.registry.automation.schedules import ScheduleRow, list_all_schedules
from runlane.registry.lifecycle.blocked_reasons import BlockCode, has_reason_sql, join_reasons_sql
from runlane.work.queries import UnclaimedKind, find_unclaimed_kinds
from runlane.work.triggers import select_workspaces
from runlane.work.worker_scopes import serves_sql
from runlane.workspaces.api_keys import Permission

MAX_SILENCE: Final = timedelta(seconds=60)
"""The time after which a process that reports every few seconds counts as stopped."""
MAX_COMMAND_ATTEMPTS: Final = 8
"""These take about a minute."""
MIN_BURST_RUNS: Final = 10
MAX_LOCK_WAIT: Final = timedelta(seconds=2)
LOCK_TIMEOUT: Final = "5s"

_PROGRESS: Final = f"""
SELECT statement_timestamp() AS now,
  EXISTS (SELECT FROM api_replicas WHERE seen_at > statement_timestamp() - $1::interval) AS has_api,
  EXISTS (SELECT FROM gateway_replicas WHERE seen_at > statement_timestamp() - $1::interval) AS has_gateway,
  EXISTS (SELECT FROM bus_state WHERE leader_until > statement_timestamp()) AS has_relay,
  EXISTS (
    SELECT FROM (SELECT min(due_at) AS due_at FROM commands WHERE done_at IS NULL) oldest
    WHERE CASE WHEN oldest.due_at < statement_timestamp() - $1::interval THEN NOT EXISTS (
      SELECT FROM commands ahead
      WHERE ahead.due_at <= oldest.due_at AND ahead.done_at > statement_timestamp() - $1::interval) END
  ) AS are_commands_delayed,
  (SELECT min(error) FROM commands
   WHERE done_at IS NULL AND parked_at IS NULL AND attempts >= {MAX_COMMAND_ATTEMPTS}
     AND kind NOT IN ('{CommandKind.TRIGGER}', '{CommandKind.EVENT_RUNS}')) AS command_error,
  (SELECT count(*) >= {MIN_BURST_RUNS} FROM job_histories
   WHERE closed_at IS NULL AND (owner IS NULL OR nudged_at IS NOT NULL)) AS has_burst,
  EXISTS (SELECT FROM pauses p JOIN workspaces w ON w.id = p.workspace_id AND w.deleted_at IS NULL
          WHERE p.resumed_at IS NULL AND p.level = 'restore') AS has_restore_pause,
  EXISTS (SELECT FROM database_progress WHERE is_access_held) AS is_access_held,
  (SELECT lost_commits_at FROM database_progress) AS lost_commits_at
"""  # Interpolates only constants.

OPERATED_WORKSPACES: Final = (
    select(members.c.workspace_id)
    .join(permission_groups, permission_groups.c.id == members.c.permission_group_id)
    .where(
        members.c.removed_at.is_(None), permission_groups.c.permissions.contains([Permission.PLATFORM_ADMIN])
    )
    .distinct()
)

_RUNS_WITHOUT_WORKER: Final = f"""
SELECT DISTINCT ON (s.id) 'run/' || h.id AS subject, h.workspace_id, s.name AS workspace,
  {join_reasons_sql("h")} AS blocked_reason
FROM job_histories h JOIN workspaces s ON s.id = h.workspace_id AND s.deleted_at IS NULL
WHERE h.closed_at IS NULL AND {has_reason_sql("h", BlockCode.NO_WORKER)} ORDER BY s.id, h.id
"""

_TASKS_WITHOUT_WORKSPACE: Final = f"""
SELECT DISTINCT k.name, k.spec ->> 'workspace' AS workspace FROM work_kinds k
WHERE k.live_until > statement_timestamp() AND k.spec ->> 'workspace' <> '*' AND NOT EXISTS (
  SELECT FROM workspaces w WHERE w.deleted_at IS NULL AND k.spec ->> 'workspace' IN (w.name, w.id::text)
    AND {serves_sql("k", "w.id")})
"""

# Runlane's own sessions wait for each other under load.
_BLOCKERS: Final = """
SELECT DISTINCT blocker.pid, blocker.usename, blocker.application_name
FROM pg_locks l JOIN pg_stat_activity waiter ON waiter.pid = l.pid,
  unnest(pg_blocking_pids(l.pid)) AS held (pid) JOIN pg_stat_activity blocker ON blocker.pid = held.pid
WHERE NOT l.granted AND l.waitstart < statement_timestamp() - $1::interval
  AND waiter.datname = current_database() AND waiter.application_name ^@ 'runlane'
  AND blocker.usename IS NOT NULL AND NOT blocker.application_name ^@ 'runlane'
"""

LOST_WORKER_NOTICE: Final = timedelta(days=7)
"""How long a scan worker that fell silent is named. Replaced hosts thus need no clean-up."""

# A person who drains a worker expects it to take no jobs. That is a fault only once a run waits for it.
# A host that enrolls again under its name has replaced the worker that fell silent.
_WORKERS: Final = """
SELECT w.id, w.name, w.status, w.refusal, w.version, w.not_polling, w.workspace_id, w.network_id,
  s.allow_shared, 'worker/' || w.id AS subject, s.name AS workspace,
  CASE WHEN w.status = 'offline' AND w.left_at IS NULL
    AND statement_timestamp() - w.heartbeat_at BETWEEN $1 AND $2 AND NOT EXISTS (
      SELECT FROM workers later
      WHERE later.name = w.name AND later.joined_at > w.heartbeat_at
        AND (later.workspace_id, later.network_id) IS NOT DISTINCT FROM (w.workspace_id, w.network_id))
  THEN w.heartbeat_at END AS lost_at
FROM workers w LEFT JOIN workspaces s ON s.id = w.workspace_id
WHERE w.deleted_at IS NULL AND s.deleted_at IS NULL AND w.drained_at IS NULL ORDER BY w.joined_at DESC
"""


@dataclass(frozen=True, slots=True)
class Snapshot:
    now: datetime
    clock_offset_s: float
    """How far the database's clock is at least ahead of this process's. Negative if it is behind."""
    has_api: bool
    has_gateway: bool
    has_relay: bool
    are_commands_delayed: bool
    """Whether the oldest command is overdue, and the line in front of it does not move."""
    command_error: str | None
    has_burst: bool
    """Whether many runs wait for their workflows to start or to act on a nudge."""
    has_restore_pause: bool
    is_access_held: bool
    lost_commits_at: datetime | None
    operated_workspaces: set[UUID | None]
    """The first workspace, those with an operator, and None, which owns the shared workers."""
    runs_without_worker: list[Record]
    tasks_without_workspace: list[Record]
    blockers: list[Record]
    """The sessions of other programs whose locks Runlane waits for."""
    workers: list[Record]
    bus: BusStatus
    parked: list[ParkedUnit]
    lost_hosts: list[LostHost]
    unclaimed_kinds: list[UnclaimedKind]
    stuck_runs: list[ParkedUnit]
    schedules: list[ScheduleRow]
    feeds: list[FeedRow]


@asynccontextmanager
async def limit_lock_waits(conn: Connection) -> AsyncIterator[None]:
    """Raise `Unhealthy` if the block waits for a locked table, which would look like a server that is down.

    `conn` must be in a transaction.
    """
    await conn.execute(f"SET LOCAL lock_timeout = '{LOCK_TIMEOUT}'")
    try:
        yield
    except asyncpg.LockNotAvailableError as error:
        raise Unhealthy("Another session keeps a table locked. Find it in pg_locks, and end it.") from error


async def load_snapshot(conn: Connection) -> Snapshot:
    """Read the state, or raise `Unhealthy` if the schema is behind or the disk is full."""
    try:
        await version_check.require_current(conn)
        await probe_disk(conn)
    except Unavailable as error:
        raise Unhealthy(error.detail) from error
    except asyncpg.DiskFullError as error:
        raise Unhealthy(f"PostgreSQL's disk is full. Add space. It reports: {error.args[0]}") from error
    await register_codecs(conn)
    asked_at = datetime.now(UTC)
    (progress,) = await query.fetch_records(conn, _PROGRESS, MAX_SILENCE)
    # Any time between the question and the answer is right, so that a slow query is no wrong clock.
    expected = min(max(progress["now"], asked_at), datetime.now(UTC))
    operated = await query.fetch_values(conn, OPERATED_WORKSPACES)
    first = await query.fetch_values(conn, select_workspaces(None))
    parked = await list_parked(conn)
    return Snapshot(
        **progress,
        clock_offset_s=(progress["now"] - expected).total_seconds(),
        operated_workspaces={None, *first, *operated},
        runs_without_worker=await conn.fetch(_RUNS_WITHOUT_WORKER),
        tasks_without_workspace=await conn.fetch(_TASKS_WITHOUT_WORKSPACE),
        blockers=await conn.fetch(_BLOCKERS, MAX_LOCK_WAIT),
        workers=await conn.fetch(_WORKERS, LOST_AFTER, LOST_WORKER_NOTICE),
        bus=await get_bus_status(conn),
        parked=[each for each in parked if each.loop != workflow_health.LOOP.name],
        lost_hosts=await list_lost_hosts(conn),
        unclaimed_kinds=await find_unclaimed_kinds(conn, MAX_SILENCE),
        stuck_runs=await _select_stuck_runs(conn, parked),
        schedules=await list_all_schedules(conn),
        feeds=await list_feeds(conn),
    )


async def _select_stuck_runs(conn: Connection, parked: list[ParkedUnit]) -> list[ParkedUnit]:
    stuck = {UUID(each.unit): each for each in parked if each.loop == workflow_health.LOOP.name}
    ended = await omit_open_runs(conn, set(stuck)) if stuck else set()
    return [each for run_id, each in stuck.items() if run_id not in ended]
