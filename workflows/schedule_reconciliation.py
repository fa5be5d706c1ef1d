"""Repair of differences between the schedules in Temporal and in the database, after data loss or a restore.

Calls raise `RPCError` if Temporal is unavailable.
"""

from collections.abc import Sequence
from contextlib import suppress
from enum import StrEnum
from operator import attrgetter
from typing import Final
from uuid import UUID

import structlog
from temporalio.client import (
    Client,
    Schedule,
    ScheduleListActionStartWorkflow,
    ScheduleListSchedule,
    ScheduleSpec,
)
from temporalio.service import RPCError, RPCStatusCode

from runlane.core import names
from runlane.db import parking
from runlane.db.connection import Connection, Pool
from runlane.registry.automation import firings
from runlane.registry.automation.schedules import ScheduleRow, list_all_schedules
from workflows.schedules import PAUSE_NOTE, build_spec

log = structlog.get_logger(__name__)

_TIMING_LOOP: Final = parking.Loop("schedule timings")
_REPAIR_LOOP: Final = parking.Loop("schedule repair")
_CATCH_UP_LOOP: Final = parking.Loop("schedule catch-up")


class Drift(StrEnum):
    MISSING = "missing from Temporal"
    DIFFERENT = "different in Temporal"
    ORPHANED = "only in Temporal"


async def reconcile_schedules(pool: Pool, client: Client) -> None:
    """Make Temporal's schedules match the database, and handle scheduled times that Temporal missed.

    Safe to run concurrently.
    """
    async with pool.acquire() as conn:
        rows = await list_all_schedules(conn)
        checked = await parking.isolate_batch(conn, _TIMING_LOOP, rows, _check_timings, attrgetter("id"))
    rows = [row for part in checked.results for row in part]
    drift = await find_drift(client, rows)
    for unreadable, _ in checked.errors:
        drift.pop(unreadable.id, None)  # It would count as orphaned.
    if drift:
        log.warning("schedules_drifted", count=len(drift))
        # The command relay reads each row again under a lock, so a concurrent change is not undone.
        async with pool.acquire() as conn:
            await parking.isolate_batch(conn, _REPAIR_LOOP, list(drift), firings.request_resync)
    for row in filter(firings.list_late_firings, rows):
        found = await _describe(client, row.id)
        is_paused = found is not None and found.state.paused and found.state.note != PAUSE_NOTE
        async with pool.acquire() as conn, parking.isolate(conn, _CATCH_UP_LOOP, row.id):
            await firings.catch_up(conn, row.id, is_paused_in_temporal=is_paused)


async def _check_timings(_conn: Connection, rows: Sequence[ScheduleRow]) -> Sequence[ScheduleRow]:
    """Return `rows`, or raise if one has a timing that cannot be evaluated, such as a removed time zone."""
    for row in rows:
        build_spec(row.timing)
        row.timing.next_firing(row.as_of)
    return rows


async def find_drift(client: Client, rows: Sequence[ScheduleRow]) -> dict[UUID, Drift]:
    """Compare the database's schedules with Temporal's, and return the differences by schedule id."""
    listed: dict[UUID, ScheduleListSchedule] = {}
    starts_firing = ScheduleListActionStartWorkflow(names.SCHEDULE_FIRING_WORKFLOW)
    async for entry in await client.list_schedules():
        if entry.schedule and entry.schedule.action == starts_firing:
            with suppress(ValueError):  # Not created by Runlane.
                listed[names.parse_schedule_id(entry.id)] = entry.schedule
    by_id, drift = {row.id: row for row in rows}, {}
    for schedule_id in sorted({*by_id, *listed}):
        row = by_id.get(schedule_id)
        # The listing is eventually consistent, so confirm each suspect and each schedule that did not fire.
        is_suspect = _compare(row, listed.get(schedule_id)) or (row and firings.list_late_firings(row))
        if is_suspect and (difference := _compare(row, await _describe(client, schedule_id))):
            drift[schedule_id] = difference
    return drift


def _compare(row: ScheduleRow | None, found: Schedule | ScheduleListSchedule | None) -> Drift | None:
    if row is None:
        return None if found is None else Drift.ORPHANED
    if found is None:  # Temporal eventually deletes a schedule that has ended.
        return Drift.MISSING if row.timing.next_firing(row.as_of) else None
    state = found.state
    is_state_wrong = not state.paused if row.paused_at else state.paused and state.note == PAUSE_NOTE
    is_timing_wrong = _timing_key(found.spec) != _timing_key(build_spec(row.timing))
    return Drift.DIFFERENT if is_state_wrong or is_timing_wrong else None


def _timing_key(spec: ScheduleSpec) -> object:
    """Return a schedule's timing in a normalized form, for comparison with Temporal's copy."""
    calendars = [
        list(field)
        for each in spec.calendars
        for field in (each.minute, each.hour, each.day_of_month, each.month, each.day_of_week)
    ]
    return calendars, [each.every for each in spec.intervals], spec.time_zone_name, spec.jitter, spec.end_at


async def _describe(client: Client, schedule_id: UUID) -> Schedule | None:
    try:
        return (await client.get_schedule_handle(names.schedule_id(schedule_id)).describe()).schedule
    except RPCError as error:
        if error.status is RPCStatusCode.NOT_FOUND:
            return None
        raise
