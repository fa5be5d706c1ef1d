"""Creation, modification and listing of schedules.

The database is authoritative. Each change queues a command to copy the schedule's current row to Temporal, so
it is harmless if commands are handled twice or out of order.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, Final
from uuid import UUID

from sqlalchemy import select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import EVENT_CATALOG, Leaf, envelope
from runlane.core import names
from runlane.core.errors import Forbidden, Invalid, NotFound
from runlane.core.names import validate_resource_name
from runlane.core.offload import run_in_thread
from runlane.core.schedule_spec import ScheduleTiming, parse_timing, validate_spec
from runlane.db import locks, query
from runlane.db.commands import enqueue_schedule_sync
from runlane.db.connection import Connection
from runlane.db.crud import Quota, check_version, require_found
from runlane.db.pagination import Orders, Page, PageRequest, fetch_page
from runlane.db.tables import schedules, workspaces
from runlane.inventory import scopes
from runlane.inventory.event_filters import select_ids
from runlane.inventory.targets.selection import explain_empty_selection, targets_in
from runlane.registry.automation.editors import record_edit
from runlane.registry.definitions.permission import check_opt_in, check_permission
from runlane.registry.definitions.secret_uses import list_uses
from runlane.registry.definitions.service import configure_definition
from runlane.registry.lifecycle import wakeups
from runlane.registry.policies.logins import add_login_sites
from runlane.scanning.tools.exclusions import infer_exclusion
from runlane.workspaces.api_keys import Permission
from runlane.workspaces.secret_bindings import list_network_uses, require_bound

QUOTA: Final = Quota("schedule", schedules, 200)
LISTED_FIRINGS: Final = 5

ORDERS: Final[Orders] = {"created_at": (schedules.c.id,), "name": (schedules.c.name, schedules.c.id)}


@dataclass(frozen=True, slots=True)
class NewSchedule:
    """A request to create a schedule. `run` holds the scan's settings, and `spec` holds its timing."""

    workspace_id: UUID
    name: str
    run: Mapping[str, Any]
    spec: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class ScheduleChanges:
    """The changes to make to a schedule. `version` is the version that the caller last read."""

    version: int
    name: str | None
    run: Mapping[str, Any]
    spec: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class ScheduleRow:
    """A schedule, as read from the database at the time `as_of`.

    `expected_at` is the earliest scheduled time for which no outcome has been recorded yet.
    """

    id: UUID
    workspace_id: UUID
    name: str
    run: dict[str, Any]
    spec: dict[str, Any]
    is_intrusive: bool
    """Whether its scan was intrusive when the schedule was saved. If not, an intrusive one is skipped."""
    version: int
    created_by: str | None
    editors: dict[str, list[str]]
    created_at: datetime
    expected_at: datetime | None
    paused_at: datetime | None
    deleted_at: datetime | None
    as_of: datetime

    async def require_permission(self, conn: Connection, audit: AuditContext) -> None:
        """Raise `run.intrusive` or `run.tasks` if the actor could not have saved the schedule."""
        if self.is_intrusive and not audit.may_intrude:
            detail = (
                f"Schedule '{self.name}' is intrusive, so starting it needs the permission "
                f"'{Permission.RUNS_INTRUSIVE}'. Ask an administrator to grant it."
            )
            raise Forbidden(detail, code="run.intrusive")
        with suppress(Invalid):  # The firing records why it is skipped.
            source, config = self.run["definition"], self.run["config"]
            await configure_definition(
                conn,
                self.workspace_id,
                source,
                config,
                key=self.run.get("key"),
                may_enqueue=audit.may_enqueue,
            )

    @property
    def supplied_by(self) -> list[str]:
        """The names of its creator and of the editors whose choices stand."""
        editors = [name for each in self.editors.values() for name in each]
        return [self.created_by, *editors] if self.created_by else editors

    @property
    def scope(self) -> scopes.Scope:
        return scopes.Scope(**self.run["scope"])

    @property
    def timing(self) -> ScheduleTiming:
        return parse_timing(self.spec, self.id)

    @property
    def next_firings(self) -> list[datetime]:
        """The next scheduled times, without jitter. Empty if the schedule is paused or deleted."""
        is_active = self.paused_at is None and self.deleted_at is None
        return self.timing.next_firings(self.as_of, LISTED_FIRINGS) if is_active else []


@dataclass(frozen=True, slots=True)
class DesiredSchedule:
    """The state that a schedule should have in Temporal. `spec` is None if it should be deleted."""

    schedule_id: UUID
    workspace_id: UUID | None = None
    spec: Mapping[str, object] | None = None
    is_paused: bool = False


_COLUMNS: Final = query.columns(schedules, ScheduleRow, as_of=query.clock_timestamp())
_IS_LIVE: Final = schedules.c.deleted_at.is_(None)
LIVE_SCHEDULES: Final = (
    select(*_COLUMNS)
    .join_from(schedules, workspaces, workspaces.c.id == schedules.c.workspace_id)
    .where(_IS_LIVE, workspaces.c.deleted_at.is_(None))
)


async def create_schedule(conn: Connection, request: NewSchedule, audit: AuditContext) -> ScheduleRow:
    """Create a schedule.

    Raises:
        Invalid: `name.ambiguous` if the name looks like an ID; `schedule.invalid`, listing every invalid
            field. If only the scope is invalid, the errors of `resolve_scope`.
        Conflict: `schedule.duplicate`, `schedule.too_many`.
        Forbidden: `run.intrusive`.
    """
    now = await query.fetch_value(conn, select(query.clock_timestamp()))
    values = await _validate(conn, request, now, audit)
    await QUOTA.reserve(conn, request.workspace_id, _IS_LIVE)
    await QUOTA.reserve_name(conn, request.workspace_id, request.name, _IS_LIVE)
    statement = insert(schedules).values(workspace_id=request.workspace_id, created_by=audit.name, **values)
    schedule = await query.fetch_one(conn, statement.returning(*_COLUMNS), ScheduleRow)
    await set_expected_firing(conn, schedule.id, schedule.timing.next_firing(schedule.as_of))
    await _publish(conn, schedule, audit, EVENT_CATALOG.scan.schedule.created)
    return schedule


async def update_schedule(
    conn: Connection, workspace_id: UUID, schedule_id: UUID, changes: ScheduleChanges, audit: AuditContext
) -> ScheduleRow:
    """Update a schedule without affecting the runs that it has already started.

    A scan that is still waiting for the schedule's previous run to end uses the new settings. If the timing
    changes, scans that were overdue under the old timing are neither started nor reported as missed.

    Raises:
        NotFound: `schedule.not_found`.
        Stale: `etag.stale` if the schedule has changed since the caller read it.
        Invalid: `name.ambiguous` if the name looks like an ID; `schedule.invalid`, listing every invalid
            field. If only the scope is invalid, the errors of `resolve_scope`.
        Conflict: `schedule.duplicate`.
        Forbidden: `run.intrusive`.
    """
    current = await get_schedule(conn, workspace_id, schedule_id, lock=True)
    check_version("schedule", current=current.version, expected=changes.version)
    run, spec = {**current.run, **changes.run}, {**current.spec, **changes.spec}
    request = NewSchedule(workspace_id, changes.name or current.name, run, spec)
    values = await _validate(conn, request, current.as_of, audit, has_new_scope="scope" in changes.run)
    if audit.name:
        values["editors"] = record_edit(current.editors, current.run, values["run"], audit.name)
    if all(getattr(current, name) == value for name, value in values.items()):
        return current
    if request.name != current.name:
        await QUOTA.reserve_name(conn, request.workspace_id, request.name, _IS_LIVE)
    if spec != current.spec and current.paused_at is None:
        values["expected_at"] = parse_timing(spec, schedule_id).next_firing(current.as_of)
    schedule = await _apply(conn, schedule_id, audit, "edited", **values)
    await wakeups.nudge_firings(conn, schedule_id)
    return schedule


async def pause_schedule(
    conn: Connection, workspace_id: UUID, schedule_id: UUID, audit: AuditContext
) -> ScheduleRow:
    """Pause a schedule, or raise `schedule.not_found`. Idempotent."""
    schedule = await get_schedule(conn, workspace_id, schedule_id, lock=True)
    if schedule.paused_at is not None:
        return schedule
    return await _apply(conn, schedule_id, audit, "paused", paused_at=schedule.as_of, expected_at=None)


async def resume_schedule(
    conn: Connection, workspace_id: UUID, schedule_id: UUID, audit: AuditContext
) -> ScheduleRow:
    """Resume a paused schedule, or raise `schedule.not_found`. Idempotent.

    No runs are started for the times that passed while it was paused.
    """
    schedule = await get_schedule(conn, workspace_id, schedule_id, lock=True)
    if schedule.paused_at is None:
        return schedule
    await schedule.require_permission(conn, audit)
    expected_at = schedule.timing.next_firing(schedule.as_of)
    return await _apply(conn, schedule_id, audit, "resumed", paused_at=None, expected_at=expected_at)


async def delete_schedule(
    conn: Connection, workspace_id: UUID, schedule_id: UUID, audit: AuditContext
) -> ScheduleRow:
    """Mark a schedule as deleted, keeping its runs and history, or raise `schedule.not_found`."""
    await get_schedule(conn, workspace_id, schedule_id, lock=True)
    schedule = await _update(conn, schedule_id, deleted_at=query.clock_timestamp(), expected_at=None)
    await _publish(conn, schedule, audit, EVENT_CATALOG.scan.schedule.deleted, reason=audit.clean_reason)
    await wakeups.nudge_firings(conn, schedule_id)
    return schedule


async def list_schedules(
    conn: Connection, workspace_id: UUID, page: PageRequest, scope: scopes.Scope | None = None
) -> Page[ScheduleRow]:
    """List all schedules, or those that select a host of `scope`. Raises the errors of `resolve_scope`."""
    statement = LIVE_SCHEDULES.where(schedules.c.workspace_id == workspace_id)
    if scope:
        ids = await query.fetch_values(conn, statement.with_only_columns(schedules.c.id))
        scope = await scopes.resolve_scope(conn, workspace_id, scope)
        inside = await select_ids(conn, workspace_id, scope, "schedule_id", ids)
        statement = statement.where(query.any_of(schedules.c.id, inside))
    return await fetch_page(conn, statement, ORDERS, page, ScheduleRow)


async def list_all_schedules(conn: Connection) -> list[ScheduleRow]:
    """Return the schedules of all workspaces, except deleted ones, for comparison with Temporal's copies."""
    return await query.fetch_all(conn, LIVE_SCHEDULES, ScheduleRow)


async def get_schedule(
    conn: Connection, workspace_id: UUID, schedule_id: UUID, *, lock: bool = False
) -> ScheduleRow:
    """Return a schedule, optionally locked FOR NO KEY UPDATE, or raise `schedule.not_found`."""
    statement = LIVE_SCHEDULES.where(schedules.c.workspace_id == workspace_id, schedules.c.id == schedule_id)
    if lock:  # A separate statement, so that `as_of` is read after any wait for the lock.
        await query.execute(conn, statement.with_for_update(key_share=True, of=schedules))
    row = await query.fetch_optional(conn, statement, ScheduleRow)
    return require_found(row, "schedule", schedule_id, "See `runlane schedule list`.")


async def set_expected_firing(conn: Connection, schedule_id: UUID, due_at: datetime | None) -> None:
    """Store the next time at which a schedule is due to start a scan.

    A sweep uses this time to detect that Temporal has failed to trigger the schedule.
    """
    await query.execute(conn, update(schedules).filter_by(id=schedule_id).values(expected_at=due_at))


async def lock_desired_schedules(
    conn: Connection, schedule_ids: Sequence[UUID]
) -> dict[UUID, DesiredSchedule]:
    """Lock these schedules and return, by id, the state that each should have in Temporal.

    A schedule is omitted if another process has locked it.
    """
    # Without the lock, two processes could write to Temporal at once, and the older state could win.
    locked = [key for key in sorted(set(schedule_ids)) if await locks.try_lock(conn, f"schedule/{key}")]
    if not locked:
        return {}
    desired = {schedule_id: DesiredSchedule(schedule_id) for schedule_id in locked}
    statement = LIVE_SCHEDULES.where(query.any_of(schedules.c.id, locked))
    for row in await query.fetch_all(conn, statement, ScheduleRow):
        desired[row.id] = DesiredSchedule(row.id, row.workspace_id, row.spec, row.paused_at is not None)
    return desired


async def _validate(
    conn: Connection, request: NewSchedule, now: datetime, audit: AuditContext, *, has_new_scope: bool = True
) -> dict[str, Any]:
    """Validate a schedule request and return its column values.

    An unchanged scope is not validated again, so that a deleted target does not block other edits.
    """
    validate_resource_name(request.name)
    errors, run = validate_spec(request.spec, now), dict(request.run)
    is_intrusive, needs_targets = False, True
    try:
        resolved = await configure_definition(
            conn,
            request.workspace_id,
            run["definition"],
            run["config"],
            key=run.get("key"),
            may_enqueue=audit.may_enqueue,
        )
        steps, needs_targets = resolved.definition.steps, resolved.definition.needs_targets
        is_intrusive = check_permission(steps, may_intrude=audit.may_intrude)
        check_opt_in(steps)
        prepare = partial(resolved.definition.prepare_start, run.get("input", {}), run.get("key"))
        await run_in_thread(request.workspace_id, prepare)
    except Invalid as error:
        errors.update(error.fields or {"definition": error.detail})
    for text in run.get("exclude", ()):
        try:
            infer_exclusion(text)
        except Invalid as error:
            errors["exclude"] = error.detail
    if not (scope := scopes.Scope(**run["scope"])) and needs_targets:
        errors["scope.targets"] = "Specify at least one target, host, tag or project."
    elif has_new_scope:
        try:
            scope = await scopes.resolve_scope(conn, request.workspace_id, scope, discovered=True)
            if needs_targets and (gap := await explain_empty_selection(conn, request.workspace_id, scope)):
                errors["scope.projects"] = gap
        except (Invalid, NotFound) as error:
            if not errors:
                raise
            errors.update(error.fields)
    run["scope"] = scope.as_json()
    if errors:
        detail = "The schedule is not valid. Correct the listed fields."
        raise Invalid(detail, code="schedule.invalid", fields=errors)
    with_sites = await add_login_sites(conn, request.workspace_id, resolved.definition, scope)
    uses = list_uses(with_sites)
    uses.update(
        await list_network_uses(conn, request.workspace_id, uses, targets_in(request.workspace_id, scope))
    )
    await require_bound(conn, request.workspace_id, uses, audit)
    return {"name": request.name, "run": run, "spec": dict(request.spec), "is_intrusive": is_intrusive}


async def _update(conn: Connection, schedule_id: UUID, **values: object) -> ScheduleRow:
    statement = update(schedules).filter_by(id=schedule_id).values(version=schedules.c.version + 1, **values)
    return await query.fetch_one(conn, statement.returning(*_COLUMNS), ScheduleRow)


async def _apply(
    conn: Connection, schedule_id: UUID, audit: AuditContext, change: str, **values: object
) -> ScheduleRow:
    """Update a locked schedule and publish `scan.schedule.updated`."""
    schedule = await _update(conn, schedule_id, **values)
    leaf = EVENT_CATALOG.scan.schedule.updated
    await _publish(conn, schedule, audit, leaf, change=change, reason=audit.clean_reason)
    return schedule


async def _publish(
    conn: Connection, schedule: ScheduleRow, audit: AuditContext, leaf: Leaf[Any], **fields: object
) -> None:
    """Emit an event about a changed schedule, and queue the update of the schedule's copy in Temporal.

    `leaf` is the event's type, and `fields` are added to its payload.
    """
    await enqueue_schedule_sync(conn, schedule.workspace_id, schedule.id)
    event = envelope(
        leaf,
        leaf.payload(schedule_id=schedule.id, name=schedule.name, **fields),
        workspace_id=schedule.workspace_id,
        subject=names.schedule_subject(schedule.id),
        ordinal=schedule.version,
        actor=audit.actor,
    )
    await outbox.insert(conn, [event])


async def get_time_zones(conn: Connection, workspace_id: UUID, ids: Sequence[UUID]) -> dict[UUID, str]:
    """Return the time zones of these schedules, also of deleted ones."""
    statement = select(schedules.c.id, schedules.c.spec["time_zone"].astext).where(
        schedules.c.workspace_id == workspace_id, query.any_of(schedules.c.id, ids)
    )
    return {row[0]: row[1] for row in await query.fetch_records(conn, statement)}
