# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Starting of scheduled runs, and the history of each schedule.

A "firing" is one time at which a schedule is due, such as today at 02:00. Each firing adds a history row and
starts at most one run. The history is keyed by schedule and scheduled time, so a firing that Temporal
delivers twice is processed once.

Lock order: the schedule, then its unfinished runs.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from sqlalchemy import select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.bridge.events import EVENT_CATALOG, Envelope, Leaf, envelope
from runlane.core import names
from runlane.core.errors import Refused
from runlane.core.read_models import described, read_model
from runlane.core.schedule_spec import MISSED_GRACE_S, FiringOutcome, Overlap, decide_firing
from runlane.db import query
from runlane.db.commands import CommandKind, enqueue_firing
from runlane.db.connection import Connection
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.tables import job_histories, schedule_firings, schedules
from runlane.inventory.targets.selection import selection_from_scope
from runlane.registry.automation.schedules import (
    LIVE_SCHEDULES,
    ScheduleRow,
    get_schedule,
    set_expected_firing,
)
from runlane.registry.definitions.service import configure_definition
from runlane.registry.lifecycle.run_links import lock_open_runs
from runlane.registry.lifecycle.states import Priority
from runlane.registry.policies.logins import add_login_sites
from runlane.registry.runs.cancel import cancel_run
from runlane.registry.runs.start import RunLinks, StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions, get_sole_project
from runlane.scanning.tools.exclusions import infer_exclusion
from runlane_sdk._engine.job_specs import derive_seed

MAX_MISSED_PER_SWEEP: Final = 200
"""The most missed times that one sweep records per schedule.

The next pass continues from there.
"""

LATE_AFTER_S: Final = 10
"""How long after a scheduled time, plus its jitter, Runlane waits for Temporal before starting the run
itself."""

ORDERS: Final[Orders] = {"due_at": (schedule_firings.c.due_at,)}

_MISSED_REASON: Final = (
    "the run was missed because Temporal was unavailable for longer than the catch-up window, or the "
    "schedule was paused in Temporal"
)
_IS_BUFFERED: Final = schedule_firings.c.outcome == query.inline(FiringOutcome.BUFFERED)
_AWAITS_RUN: Final = _IS_BUFFERED & ~schedule_firings.c.is_backfill


@dataclass(frozen=True, slots=True)
class DueFiring:
    """One time at which a schedule is due, and the Temporal workflow that was started for that time."""

    schedule_id: UUID
    due_at: datetime
    workflow_id: str | None
    """None in a backfill."""
    requested_by: str | None = None
    """The user who triggered the firing manually, if any."""


@dataclass(frozen=True, slots=True)
class FiringResult:
    """Whether a due schedule started a run. The outcome is None if the schedule was deleted."""

    outcome: FiringOutcome | None
    run_id: UUID | None = None
    reason: str | None = None
    error_code: str | None = None
    """Set if it was skipped because its run was refused."""


@read_model
class ScheduleFiring:
    """One time at which a schedule was due, and whether it started a run."""

    due_at: datetime = described("The scheduled time, without jitter.")
    outcome: FiringOutcome
    reason: str | None
    error_code: str | None = described("Set if it was skipped because its run was refused.")
    run_id: UUID | None
    requested_by: str | None = described("The user who triggered the firing manually, if any.")
    is_backfill: bool
    recorded_at: datetime


_IS_LATE: Final = f"""
expected_at < clock_timestamp() - make_interval(
  secs => (spec ->> 'catch_up_s')::int + (spec ->> 'jitter_s')::int + {MISSED_GRACE_S})
"""

# `statement_timestamp()` is stable, so unlike `clock_timestamp()` it can use the index.
_OVERDUE: Final = f"""
WITH overdue AS MATERIALIZED (
  SELECT id FROM schedules
  WHERE expected_at < statement_timestamp() - interval '{MISSED_GRACE_S} seconds' AND {_IS_LATE}
)
SELECT id FROM overdue WHERE id > $1 ORDER BY id LIMIT $2
"""

_LOCK_OVERDUE: Final = f"""
SELECT *, clock_timestamp() AS as_of, clock_timestamp() - make_interval(
  secs => (spec ->> 'catch_up_s')::int + (spec ->> 'jitter_s')::int + {MISSED_GRACE_S}) AS bound
FROM schedules WHERE id = ANY($1::uuid[]) AND {_IS_LATE}
ORDER BY id FOR NO KEY UPDATE
"""

_INSERT_MISSED: Final = """
INSERT INTO schedule_firings (schedule_id, workspace_id, due_at, outcome, reason)
SELECT $1, $2, u.due_at, 'missed', $4 FROM unnest($3::timestamptz[]) u (due_at)
ON CONFLICT (schedule_id, due_at) DO NOTHING
RETURNING due_at
"""

_REQUEST_SYNC: Final = f"""
WITH written AS (
  INSERT INTO commands (workspace_id, kind, workflow_id)
  SELECT s.workspace_id, '{CommandKind.SCHEDULE}', '{names.SCHEDULE_PREFIX}' || u.id
  FROM unnest($1::uuid[]) u (id) LEFT JOIN schedules s ON s.id = u.id
  WHERE NOT EXISTS (
    SELECT FROM commands c WHERE c.done_at IS NULL AND c.kind = '{CommandKind.SCHEDULE}'
      AND c.workflow_id = '{names.SCHEDULE_PREFIX}' || u.id)
  RETURNING 1
)
SELECT pg_notify('{names.COMMANDS_CHANNEL}', '') FROM written
"""

_HAS_OPEN_BACKFILL_RUN: Final = """
SELECT EXISTS (
  SELECT FROM job_histories h
  JOIN schedule_firings f ON (f.schedule_id, f.due_at) = (h.schedule_id, h.scheduled_at)
  WHERE h.workspace_id = $1 AND h.schedule_id = $2 AND h.closed_at IS NULL AND f.is_backfill)
"""


async def process_firing(conn: Connection, firing: DueFiring) -> FiringResult:
    """Start the run of a schedule that is due, and record the outcome in the schedule's history.

    No run starts if the schedule is paused, or if its overlap policy forbids a second unfinished run.

    A repeated call for the same scheduled time has no effect if the recorded outcome is `RAN` or `SKIPPED`.
    After any other outcome, the call tries again to start the run.
    """
    key = {"schedule_id": firing.schedule_id, "due_at": firing.due_at}
    # FOR UPDATE would deadlock: a transaction that updates a run twice rechecks its key to the schedule.
    lock = LIVE_SCHEDULES.with_for_update(key_share=True, of=schedules)
    schedule = await query.fetch_optional(conn, lock.where(schedules.c.id == firing.schedule_id), ScheduleRow)
    if schedule is None:
        skip = update(schedule_firings).filter_by(**key).values(outcome=FiringOutcome.SKIPPED)
        await query.execute(conn, skip.where(_IS_BUFFERED).values(reason="the schedule was deleted"))
        return FiringResult(None)
    firing = replace(firing, due_at=schedule.timing.normalize(firing.due_at))
    key["due_at"] = firing.due_at
    if previous := await query.fetch_optional(
        conn, select(schedule_firings).filter_by(**key), ScheduleFiring
    ):
        if previous.outcome in {FiringOutcome.RAN, FiringOutcome.SKIPPED}:
            return FiringResult(previous.outcome, previous.run_id, previous.reason, previous.error_code)
        firing = replace(firing, requested_by=previous.requested_by)
    result = await _execute(conn, schedule, firing)
    if not (previous and previous.is_backfill and result.outcome is not FiringOutcome.RAN):
        await record(conn, schedule, firing, result)
    # Never advance past an outstanding firing: it may still arrive, or the sweep must report it as missed.
    if firing.due_at == schedule.expected_at:
        await set_expected_firing(conn, schedule.id, schedule.timing.next_firing(firing.due_at))
    return result


async def fire_now(
    conn: Connection, workspace_id: UUID, schedule_id: UUID, audit: AuditContext
) -> ScheduleFiring:
    """Trigger a schedule manually, even if it is paused, or raise `schedule.not_found`.

    If an earlier run of the schedule is unfinished, the schedule's overlap policy decides what happens, as it
    does at a scheduled time. Not idempotent: each call adds an entry to the schedule's history.
    """
    schedule = await get_schedule(conn, workspace_id, schedule_id, lock=True)
    await schedule.require_permission(conn, audit)
    due_at = schedule.as_of
    row = await _fire(conn, schedule, due_at, audit.name or "unknown")
    subject, ordinal = names.schedule_subject(schedule_id), due_at.isoformat()
    entry = AuditEntry(
        AuditAction.SCHEDULE_RUN,
        workspace_id,
        subject,
        ordinal,
        row.run_id,
        value=row.outcome,
    )
    await record_audit(conn, audit, entry)
    return row


async def list_firings(
    conn: Connection, workspace_id: UUID, schedule_id: UUID, page: PageRequest
) -> Page[ScheduleFiring]:
    """Return one page of the times at which a schedule was due, with their outcomes, newest first.

    Raises `schedule.not_found` for an unknown schedule.
    """
    await get_schedule(conn, workspace_id, schedule_id)
    statement = select(schedule_firings).filter_by(workspace_id=workspace_id, schedule_id=schedule_id)
    return await fetch_page(conn, statement, ORDERS, page, ScheduleFiring)


async def find_overdue(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Return one page of ids of schedules that missed a scan and can no longer start it late."""
    # Uses the index schedules_expected.
    return await query.fetch_values(conn, _OVERDUE, after, limit)


async def record_missed(conn: Connection, schedule_ids: Sequence[UUID]) -> list[UUID]:
    """Record the scans that these schedules failed to start on time and that are now too late to start.

    Each such scan gets a "missed" entry in its schedule's history. Returns `schedule_ids` unchanged.
    Idempotent.
    """
    # Temporal's copy of a schedule that missed a time may be lost or wrong, so the schedule is copied again.
    events, to_sync = [], []
    for record in await conn.fetch(_LOCK_OVERDUE, schedule_ids):
        schedule = query.to_row(record, ScheduleRow)
        timing, due_at = schedule.timing, schedule.expected_at
        overdue: list[datetime] = []
        while due_at is not None and due_at < record["bound"] and len(overdue) < MAX_MISSED_PER_SWEEP:
            overdue.append(due_at)
            due_at = timing.next_firing(due_at)
        await set_expected_firing(conn, schedule.id, due_at)
        if missed := await _insert_missed(conn, schedule, overdue):
            events += missed
            to_sync.append(schedule.id)
    await conn.execute(_REQUEST_SYNC, to_sync)
    await outbox.insert(conn, events)
    return list(schedule_ids)


async def _insert_missed(conn: Connection, schedule: ScheduleRow, times: list[datetime]) -> list[Envelope]:
    """Add a "missed" entry to the schedule's history for each of `times` that has no entry yet.

    Returns a list with one `scan.schedule.missed` event, or an empty list if nothing was added.
    """
    rows = await conn.fetch(_INSERT_MISSED, schedule.id, schedule.workspace_id, times, _MISSED_REASON)
    if not (missed := sorted(row["due_at"].isoformat() for row in rows)):
        return []
    fields = {"fires": len(missed), "first_due_at": missed[0], "last_due_at": missed[-1]}
    return [_event(EVENT_CATALOG.scan.schedule.missed, schedule, missed[0], **fields)]


def list_late_firings(schedule: ScheduleRow) -> list[datetime]:
    """Return the recent times at which a schedule should have fired but did not.

    Times that are too old to catch up on (older than `catch_up_s`) are omitted.
    """
    if schedule.expected_at is None or schedule.expected_at > schedule.as_of:
        return []
    timing = schedule.timing
    now = schedule.as_of - timedelta(seconds=timing.jitter_s)
    oldest, newest = now - timedelta(seconds=timing.catch_up_s), now - timedelta(seconds=LATE_AFTER_S)
    due_at = timing.next_firing(max(schedule.expected_at - timedelta(seconds=1), oldest))
    late: list[datetime] = []
    while due_at is not None and due_at <= newest and len(late) < MAX_MISSED_PER_SWEEP:
        late.append(due_at)
        due_at = timing.next_firing(due_at)
    return late


async def catch_up(conn: Connection, schedule_id: UUID, *, is_paused_in_temporal: bool) -> None:
    """Start a schedule's recent scans that are late because Temporal did not trigger them. Idempotent.

    If the schedule is paused in Temporal (`is_paused_in_temporal`), the late scans are not started. They are
    recorded as "missed" in the schedule's history instead.
    """
    lock = LIVE_SCHEDULES.with_for_update(key_share=True, of=schedules)
    schedule = await query.fetch_optional(conn, lock.where(schedules.c.id == schedule_id), ScheduleRow)
    if schedule is None or not (late := list_late_firings(schedule)):
        return
    if is_paused_in_temporal:
        await outbox.insert(conn, await _insert_missed(conn, schedule, late))
    recorded = select(schedule_firings.c.due_at).filter_by(schedule_id=schedule_id)
    known = await query.fetch_values(conn, recorded.where(schedule_firings.c.due_at >= late[0]))
    for due_at in sorted(set(late).difference(known)):
        await _fire(conn, schedule, due_at)
    if late[0] == schedule.expected_at:  # Otherwise, the sweep must first report older ones as missed.
        await set_expected_firing(conn, schedule_id, schedule.timing.next_firing(late[-1]))


async def request_resync(conn: Connection, schedule_ids: Sequence[UUID]) -> None:
    """Queue requests to copy these schedules from the database to Temporal again.

    If a schedule is deleted or missing in the database, its copy in Temporal is deleted.
    """
    # Also restart the workflows that wait for a schedule's previous run, in case Temporal lost them.
    await conn.execute(_REQUEST_SYNC, schedule_ids)
    buffered = select(schedule_firings).where(
        _AWAITS_RUN, query.any_of(schedule_firings.c.schedule_id, schedule_ids)
    )
    for row in await query.fetch_records(conn, buffered):
        payload = {"schedule": str(row["schedule_id"]), "due_at": row["due_at"]}
        await enqueue_firing(conn, row["workspace_id"], row["workflow_id"], payload)


async def _fire(
    conn: Connection, schedule: ScheduleRow, due_at: datetime, requested_by: str | None = None
) -> ScheduleFiring:
    """Start a schedule's scan for the time `due_at` without a trigger from Temporal.

    If the schedule's previous run must end first, a workflow is queued to start the scan afterwards. Returns
    the new entry in the schedule's history.
    """
    workflow_id = f"{names.firing_workflow_id(schedule.id)}-{due_at.isoformat()}"
    firing = DueFiring(schedule.id, due_at, workflow_id, requested_by)
    row = await record(conn, schedule, firing, await _execute(conn, schedule, firing))
    if row.outcome is FiringOutcome.BUFFERED:
        await enqueue_firing(
            conn, schedule.workspace_id, workflow_id, {"schedule": str(schedule.id), "due_at": due_at}
        )
    return row


async def _execute(conn: Connection, schedule: ScheduleRow, firing: DueFiring) -> FiringResult:
    """Start a run for a due schedule, unless a pause, an overlapping run or invalid settings prevent it."""
    open_runs = await lock_open_runs(conn, schedule.workspace_id, job_histories.c.schedule_id == schedule.id)
    is_other = (schedule_firings.c.schedule_id == schedule.id, schedule_firings.c.due_at != firing.due_at)
    overlap = schedule.timing.overlap
    waiting = await query.count(conn, schedule_firings, _AWAITS_RUN, *is_other)
    # A backfill must neither cost the schedule one of its own times, nor lose a run to it.
    if open_runs and overlap is not Overlap.ALLOW and await has_open_backfill_run(conn, schedule):
        overlap = Overlap.BUFFER_ONE
        waiting = 0
    decision = decide_firing(
        overlap,
        is_paused=schedule.paused_at is not None and firing.requested_by is None,
        open_runs=len(open_runs),
        waiting=waiting,
    )
    if decision.outcome is not FiringOutcome.RAN:
        return FiringResult(decision.outcome, reason=decision.reason)
    return await try_start(conn, schedule, firing, open_runs if overlap is Overlap.CANCEL_OTHER else ())


async def has_open_backfill_run(conn: Connection, schedule: ScheduleRow) -> bool:
    return bool(await conn.fetchval(_HAS_OPEN_BACKFILL_RUN, schedule.workspace_id, schedule.id))


async def try_start(
    conn: Connection, schedule: ScheduleRow, firing: DueFiring, superseded: Sequence[UUID] = ()
) -> FiringResult:
    """Cancel the `superseded` runs and start a firing's run. If that is refused, the firing is skipped."""
    try:
        async with conn.transaction():  # A rejected start also rolls back the cancellations.
            audit = AuditContext(reason="superseded by the schedule's next firing")
            for run_id in superseded:
                await cancel_run(conn, schedule.workspace_id, run_id, audit)
            return FiringResult(FiringOutcome.RAN, await _start_run(conn, schedule, firing))
    except Refused as error:
        reason = f"{error.code}: {error.describe()}"[:500]
        return FiringResult(FiringOutcome.SKIPPED, reason=reason, error_code=error.code)


async def _start_run(conn: Connection, schedule: ScheduleRow, firing: DueFiring) -> UUID:
    template = schedule.run
    resolved = await configure_definition(
        conn, schedule.workspace_id, template["definition"], template["config"], may_enqueue=True
    )
    start = StartRun(
        workspace_id=schedule.workspace_id,
        definition=await add_login_sites(conn, schedule.workspace_id, resolved.definition, schedule.scope),
        scan=ScanOptions(
            selection=selection_from_scope(schedule.scope),
            project_id=get_sole_project(schedule.scope),
            may_intrude=schedule.is_intrusive,
            exclusions=[infer_exclusion(text) for text in template.get("exclude", ())],
            rate_per_s=template.get("rate_per_s"),
            is_exact=template.get("exact", False),
            max_age_days=template["max_age_days"] if template.get("changed") else None,
        ),
        name=schedule.name,
        priority=Priority(template["priority"]),
        created_by=firing.requested_by or schedule.created_by,
        trigger="schedule",
        schedule_id=schedule.id,
        definition_id=resolved.definition_id,
        definition_version=resolved.version,
        release=resolved.release,
        input=template.get("input", {}),
        overrides=template["config"],
        supplied_by=schedule.supplied_by,
        key=template.get("key"),
        timeout_s=template.get("timeout_s"),
        links=RunLinks(key_seed=derive_seed(schedule.id, firing.due_at.timestamp())),
        scheduled_at=firing.due_at.astimezone(ZoneInfo(schedule.timing.time_zone)),
    )
    return (await start_run(conn, start)).run_id


async def record(
    conn: Connection, schedule: ScheduleRow, firing: DueFiring, result: FiringResult
) -> ScheduleFiring:
    """Store the outcome of a firing in its schedule's history, and publish it."""
    changes = {**asdict(result), "workflow_id": firing.workflow_id, "recorded_at": query.clock_timestamp()}
    statement = (
        insert(schedule_firings)
        .values(workspace_id=schedule.workspace_id, **asdict(firing), **asdict(result))
        .on_conflict_do_update(index_elements=["schedule_id", "due_at"], set_=changes)
    )
    row = await query.fetch_one(conn, statement.returning(schedule_firings), ScheduleFiring)
    leaves = EVENT_CATALOG.scan.schedule
    time = firing.due_at.isoformat()
    if row.outcome is FiringOutcome.RAN:
        await outbox.insert(conn, [_event(leaves.fired, schedule, time, due_at=time, run_id=row.run_id)])
    elif row.outcome is FiringOutcome.SKIPPED:
        await outbox.insert(conn, [_event(leaves.skipped, schedule, time, due_at=time, reason=row.reason)])
    return row


def _event(leaf: Leaf[Any], schedule: ScheduleRow, ordinal: str, **fields: object) -> Envelope:
    payload = leaf.payload(schedule_id=schedule.id, name=schedule.name, **fields)
    subject = names.schedule_subject(schedule.id)
    return envelope(leaf, payload, workspace_id=schedule.workspace_id, subject=subject, ordinal=ordinal)
