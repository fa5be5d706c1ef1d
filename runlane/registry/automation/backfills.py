# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Backfills, which start a schedule's runs for past times, one after the other.

Each time becomes a buffered firing without a Temporal workflow. The lanes process starts the oldest one
whenever the schedule has no run in the way. Temporal's own backfill does not fit: it would deliver all times
at once, and the schedule's overlap policy would then skip all but the first.

Source: `docs/guides/workflows/schedules.md`, "Backfill past dates".
"""

from datetime import date, datetime
from typing import Final
from uuid import UUID
from zoneinfo import ZoneInfo

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.core.offload import run_in_thread
from runlane.core.read_models import described, read_model
from runlane.core.schedule_spec import FiringOutcome, Overlap
from runlane.db import parking, query
from runlane.db.connection import Connection
from runlane.db.tables import schedules
from runlane.registry.automation import firings
from runlane.registry.automation.firings import DueFiring, FiringResult
from runlane.registry.automation.schedules import LIVE_SCHEDULES, ScheduleRow, get_schedule
from runlane.registry.lifecycle.limits import TOO_MANY_OPEN
from runlane.registry.runs.reuse import KEY_TAKEN
from runlane.work.states import is_held_sql
from runlane_sdk._engine.cron import list_backfill_times

_LOOP: Final = parking.Loop("backfills")

# Index: schedule_firings_waiting.
_IS_WAITING: Final = f"outcome = '{FiringOutcome.BUFFERED}' AND is_backfill"

HAS_WAITING_TIMES: Final = f"EXISTS (SELECT FROM schedule_firings WHERE {_IS_WAITING})"

# The history of firings expires, but runs stay. A run that was started by hand for the time counts too.
_WITH_RUN: Final = """
SELECT DISTINCT scheduled_at FROM job_histories h
WHERE workspace_id = $1 AND scheduled_at = ANY ($3::timestamptz[]) AND parent_id IS NULL AND (
  schedule_id = $2 OR rerun_of IS NULL AND definition ->> 'name' = $4 AND NOT EXISTS (
    SELECT FROM schedules WHERE id = h.schedule_id AND deleted_at IS NULL))
"""

_BUFFER: Final = f"""
INSERT INTO schedule_firings AS f
  (workspace_id, schedule_id, due_at, outcome, reason, requested_by, is_backfill)
SELECT $1, $2, unnest($3::timestamptz[]), '{FiringOutcome.BUFFERED}',
  'it waits for its turn in a backfill', $4, true
ON CONFLICT (schedule_id, due_at) DO UPDATE
SET (outcome, reason, requested_by, is_backfill, error_code, workflow_id, recorded_at) = (
  excluded.outcome, excluded.reason, excluded.requested_by, true, NULL, NULL, clock_timestamp())
WHERE f.outcome IN ('{FiringOutcome.SKIPPED}', '{FiringOutcome.MISSED}')
RETURNING due_at
"""

_SKIP: Final = f"""
UPDATE schedule_firings SET outcome = '{FiringOutcome.SKIPPED}', reason = $2
WHERE schedule_id = $1 AND {_IS_WAITING}
"""

_COUNT_WAITING: Final = f"""
SELECT count(*) FROM schedule_firings WHERE workspace_id = $1 AND schedule_id = $2 AND {_IS_WAITING}
"""

_SCHEDULES: Final = f"""
SELECT DISTINCT schedule_id FROM schedule_firings f
WHERE {_IS_WAITING} AND NOT {is_held_sql("f.workspace_id")} AND {parking.is_due_sql(_LOOP, "f.schedule_id")}
"""
_OLDEST: Final = f"""
SELECT due_at, requested_by FROM schedule_firings WHERE schedule_id = $1 AND {_IS_WAITING}
ORDER BY due_at LIMIT 1
"""
_HAS_OPEN_RUN: Final = """
SELECT EXISTS (SELECT FROM job_histories WHERE workspace_id = $1 AND schedule_id = $2 AND closed_at IS NULL)
"""


@read_model
class Backfill:
    """The scheduled times in a range."""

    queued: list[datetime] = described("The times whose runs will now start, one after the other.")
    existing: list[datetime] = described("The times that already have a run, or are already waiting for one.")


async def request_backfill(
    conn: Connection, workspace_id: UUID, schedule_id: UUID, start: date, end: date, audit: AuditContext
) -> Backfill:
    """Queue a run for each of a schedule's past times from `start` through `end` that has none. Idempotent.

    A date stands for a whole day in the schedule's time zone.

    Raises:
        NotFound: `schedule.not_found`.
        Invalid: `schedule.range` if the range has no past time, or more than 1,000.
        Forbidden: The actor could not start the schedule's run.
    """
    schedule = await get_schedule(conn, workspace_id, schedule_id, lock=True)
    await schedule.require_permission(conn, audit)
    timing = schedule.timing
    zone = ZoneInfo(timing.time_zone)
    try:
        times = await run_in_thread(
            workspace_id, lambda: list_backfill_times(timing.next_firing, zone, start, end, schedule.as_of)
        )
    except ValueError as error:
        raise Invalid(str(error), code="schedule.range") from None
    wanted = set(times) - await _find_times_with_run(conn, schedule, times)
    queued = await query.fetch_values(
        conn, _BUFFER, workspace_id, schedule_id, list(wanted), audit.name or "unknown"
    )
    await _audit(conn, schedule, audit, f"from {start} to {end}: {len(queued)} queued")
    return Backfill(sorted(queued), sorted(set(times).difference(queued)))


async def cancel_backfill(
    conn: Connection, workspace_id: UUID, schedule_id: UUID, audit: AuditContext
) -> int:
    """Skip the times that wait in a schedule's backfills, and return their number. A started run goes on."""
    schedule = await get_schedule(conn, workspace_id, schedule_id, lock=True)
    if count := await query.execute(conn, _SKIP, schedule_id, "the backfill was cancelled"):
        await _audit(conn, schedule, audit, f"{count} cancelled")
    return count


async def count_waiting(conn: Connection, workspace_id: UUID, schedule_id: UUID) -> int:
    """Count the times that wait in a schedule's backfills."""
    return int(await conn.fetchval(_COUNT_WAITING, workspace_id, schedule_id))


async def _audit(conn: Connection, schedule: ScheduleRow, audit: AuditContext, value: str) -> None:
    subject = names.schedule_subject(schedule.id)
    entry = AuditEntry(AuditAction.SCHEDULE_BACKFILL, schedule.workspace_id, subject, None, value=value)
    await record_audit(conn, audit, entry)


async def _find_times_with_run(
    conn: Connection, schedule: ScheduleRow, times: list[datetime]
) -> set[datetime]:
    source = schedule.run["definition"]
    name = source if isinstance(source, str) else source.get("name")
    return set(await query.fetch_values(conn, _WITH_RUN, schedule.workspace_id, schedule.id, times, name))


async def start_due_runs(conn: Connection) -> None:
    """Start the next run of each backfill that can go on, each in a transaction of its own."""
    for schedule_id in await query.fetch_values(conn, _SCHEDULES):
        async with conn.transaction(), parking.isolate(conn, _LOOP, schedule_id):
            await _start_next(conn, schedule_id)


async def _start_next(conn: Connection, schedule_id: UUID) -> None:
    lock = LIVE_SCHEDULES.with_for_update(key_share=True, of=schedules).where(schedules.c.id == schedule_id)
    if not (schedule := await query.fetch_optional(conn, lock, ScheduleRow)):
        await conn.execute(_SKIP, schedule_id, "the schedule was deleted")
        return
    if schedule.timing.overlap is Overlap.ALLOW:
        is_busy = await firings.has_open_backfill_run(conn, schedule)
    else:
        is_busy = await conn.fetchval(_HAS_OPEN_RUN, schedule.workspace_id, schedule_id)
    if is_busy or not (oldest := await conn.fetchrow(_OLDEST, schedule_id)):
        return
    firing = DueFiring(schedule_id, oldest["due_at"], None, oldest["requested_by"])
    if await _find_times_with_run(conn, schedule, [firing.due_at]):
        result = FiringResult(FiringOutcome.SKIPPED, reason="a run for this time was started meanwhile")
    else:
        result = await firings.try_start(conn, schedule, firing)
    if result.error_code not in (KEY_TAKEN, TOO_MANY_OPEN):  # These pass, so the time keeps waiting.
        await firings.record(conn, schedule, firing, result)
