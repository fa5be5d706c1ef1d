"""The state of all workspaces that the health checks read from PostgreSQL, in one transaction."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

import asyncpg

from api.health.model import Unhealthy
from runlane.bridge.bus.checkpoints import BusStatus, get_bus_status
from runlane.core.errors import Unavailable
from runlane.db import query
from runlane.db.connection import Connection, Record, register_codecs
from runlane.db.parking import ParkedUnit, list_parked
from runlane.knowledge.feeds.service import FeedRow, list_feeds
from runlane.maintenance import migrate
from runlane.maintenance.db_health import probe_disk
from runlane.maintenance.recovery import list_open_runs
from runlane.registry.automation.schedules import ScheduleRow, list_all_schedules
from runlane.registry.lifecycle.states import RunStatus
from runlane.work.queries import find_unclaimed_kinds
from runlane.work.states import is_held_sql

MAX_SILENCE: Final = timedelta(seconds=60)
"""The time after which a process that reports every few seconds counts as stopped."""
MAX_CHECKED_RUNS: Final = 500

_PROGRESS: Final = f"""
SELECT statement_timestamp() AS now,
  EXISTS (SELECT FROM api_replicas WHERE seen_at > statement_timestamp() - $1::interval) AS has_api,
  EXISTS (SELECT FROM gateway_replicas WHERE seen_at > statement_timestamp() - $1::interval) AS has_gateway,
  EXISTS (SELECT FROM bus_state WHERE leader_until > statement_timestamp()) AS has_relay,
  EXISTS (SELECT FROM commands WHERE done_at IS NULL AND due_at < statement_timestamp() - $1::interval)
    AS are_commands_delayed,
  EXISTS (SELECT FROM workspaces w WHERE deleted_at IS NULL AND {is_held_sql("w.id")}) AS has_restore_pause,
  (SELECT min(blocked_reason) FROM job_histories WHERE closed_at IS NULL AND blocked_reason ~ $2) AS no_worker
"""  # noqa: S608  # Interpolates only a constant.

# A person who drains a worker expects it to take no jobs. That is a fault only once a run waits for it.
_WORKERS: Final = """
SELECT w.name, w.status, w.refusal, w.version, w.not_polling, w.workspace_id, w.network_id, s.allow_shared
FROM workers w LEFT JOIN workspaces s ON s.id = w.workspace_id
WHERE w.deleted_at IS NULL AND s.deleted_at IS NULL AND w.drained_at IS NULL ORDER BY w.joined_at DESC
"""


@dataclass(frozen=True, slots=True)
class Snapshot:
    revision: str | None
    now: datetime
    has_api: bool
    has_gateway: bool
    has_relay: bool
    are_commands_delayed: bool
    has_restore_pause: bool
    no_worker: str | None
    """The `blocked_reason` of a run that waits for a scan worker."""
    workers: list[Record]
    bus: BusStatus
    parked: list[ParkedUnit]
    unclaimed_kinds: list[str]
    open_runs: dict[UUID, RunStatus]
    schedules: list[ScheduleRow]
    feeds: list[FeedRow]


async def load_snapshot(conn: Connection) -> Snapshot:
    """Read the state, or raise `Unhealthy` if the schema is behind or the disk is full."""
    try:
        await migrate.require_current(conn)
        await probe_disk(conn)
    except Unavailable as error:
        raise Unhealthy(error.detail) from error
    except asyncpg.DiskFullError as error:
        raise Unhealthy(f"PostgreSQL's disk is full. Add space. It reports: {error.args[0]}") from error
    await register_codecs(conn)
    (progress,) = await query.fetch_records(conn, _PROGRESS, MAX_SILENCE, "no live [a-z -]*worker for")
    return Snapshot(
        await migrate.get_revision(conn),
        **progress,
        workers=await conn.fetch(_WORKERS),
        bus=await get_bus_status(conn),
        parked=await list_parked(conn),
        unclaimed_kinds=await find_unclaimed_kinds(conn, MAX_SILENCE),
        open_runs=await list_open_runs(conn, MAX_CHECKED_RUNS),
        schedules=await list_all_schedules(conn),
        feeds=await list_feeds(conn),
    )
