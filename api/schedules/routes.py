"""Routes for schedules."""

from dataclasses import replace
from typing import Annotated
from uuid import UUID

from fastapi import Path, Query, Response

from api.dependencies import Access, IdempotencyKey, Paging, ReadRuns, WriteRuns, idempotent_request
from api.etags import IfMatch, etag, parse_if_match
from api.problems import problems
from api.routers import create_router
from api.schedules.schemas import (
    BackfillCancelled,
    BackfillRange,
    NewSchedule,
    PausedSchedule,
    Schedule,
    ScheduleQuery,
    ScheduleUpdate,
)
from api.schemas import ReasonQuery, ReasonRequest, get_reason
from runlane.core.errors import Conflict, NotFound, PreconditionRequired, Stale
from runlane.core.read_models import from_json, to_json
from runlane.db.idempotency import StoredResponse, run_once
from runlane.db.pagination import Page
from runlane.inventory.scopes import name_scope
from runlane.registry.automation import backfills, firings, schedules
from runlane.registry.automation.firings import ScheduleFiring

router = create_router("schedules")

ScheduleId = Annotated[UUID, Path(description="The schedule's id.")]

ROUTE = "POST /v1/schedules"


@router.post("/schedules", status_code=201, responses=problems(Conflict))
async def create_schedule(
    access: WriteRuns, body: NewSchedule, response: Response, key: IdempotencyKey = None
) -> Schedule:
    """Create a schedule. All validation errors are reported at once."""
    conn = access.conn
    request = schedules.NewSchedule(access.workspace_id, body.name, body.run, body.spec)

    async def create() -> StoredResponse:
        schedule = await schedules.create_schedule(conn, request, access.audit_context(None))
        return StoredResponse(201, (await _to_response(access, schedule)).model_dump(mode="json"))

    stored = await run_once(conn, idempotent_request(access, ROUTE, key, body), create)
    schedule = Schedule.model_validate(stored.response)
    response.headers["Location"] = f"/v1/schedules/{schedule.id}"
    response.headers["ETag"] = etag(schedule.version)
    return schedule


@router.get("/schedules", responses=problems(NotFound))
async def list_schedules(access: ReadRuns, query: Annotated[ScheduleQuery, Query()]) -> Page[Schedule]:
    """List schedules, or those that select a host of a scope. Sort by `created_at` or `name`."""
    page = await schedules.list_schedules(access.conn, access.workspace_id, query.page, query.scope)
    return Page([await _to_response(access, row) for row in page.items], page.next)


@router.get("/schedules/{schedule_id}", responses=problems(NotFound))
async def get_schedule(access: ReadRuns, schedule_id: ScheduleId, response: Response) -> Schedule:
    """Get a schedule and the next times at which it will start a run."""
    row = await schedules.get_schedule(access.conn, access.workspace_id, schedule_id)
    schedule = await _to_response(access, row)
    response.headers["ETag"] = etag(schedule.version)
    return schedule


@router.patch("/schedules/{schedule_id}", responses=problems(NotFound, Conflict, Stale, PreconditionRequired))
async def update_schedule(
    access: WriteRuns,
    schedule_id: ScheduleId,
    body: ScheduleUpdate,
    response: Response,
    if_match: IfMatch = None,
) -> Schedule:
    """Update a schedule without affecting runs that it has started. Send its `ETag` in `If-Match`."""
    request = schedules.ScheduleChanges(parse_if_match(if_match), body.name, body.run, body.spec)
    row = await schedules.update_schedule(
        access.conn, access.workspace_id, schedule_id, request, access.audit_context(None)
    )
    schedule = await _to_response(access, row)
    response.headers["ETag"] = etag(schedule.version)
    return schedule


@router.post("/schedules/{schedule_id}/run", responses=problems(NotFound))
async def trigger_schedule(
    access: WriteRuns, schedule_id: ScheduleId, body: ReasonRequest | None = None, key: IdempotencyKey = None
) -> ScheduleFiring:
    """Start a schedule's run now, even if the schedule is paused.

    If the previous run has not finished, the schedule's overlap policy applies, and may skip or delay the new
    run.
    """
    request, conn = body or ReasonRequest(), access.conn

    async def trigger() -> StoredResponse:
        firing = await firings.fire_now(
            conn, access.workspace_id, schedule_id, access.audit_context(request.reason)
        )
        return StoredResponse(200, to_json(firing))

    stored = await run_once(
        conn, idempotent_request(access, f"{ROUTE}/{schedule_id}/run", key, request), trigger
    )
    return from_json(ScheduleFiring, stored.response)


@router.post("/schedules/{schedule_id}/backfill", status_code=202, responses=problems(NotFound))
async def backfill_schedule(
    access: WriteRuns, schedule_id: ScheduleId, body: BackfillRange
) -> backfills.Backfill:
    """Start a run for each past scheduled time in a range that has none, one after the other. Safe to repeat.

    The schedule's firings show the progress.
    """
    audit = access.audit_context(body.reason)
    return await backfills.request_backfill(
        access.conn, access.workspace_id, schedule_id, body.start, body.end, audit
    )


@router.delete("/schedules/{schedule_id}/backfill", responses=problems(NotFound))
async def cancel_backfill(
    access: WriteRuns, schedule_id: ScheduleId, reason: ReasonQuery = None
) -> BackfillCancelled:
    """Skip the times that are still waiting in a backfill. A run that has started continues."""
    audit = access.audit_context(reason)
    return BackfillCancelled(
        skipped=await backfills.cancel_backfill(access.conn, access.workspace_id, schedule_id, audit)
    )


@router.get("/schedules/{schedule_id}/firings", responses=problems(NotFound))
async def list_schedule_firings(
    access: ReadRuns, schedule_id: ScheduleId, query: Paging
) -> Page[ScheduleFiring]:
    """List the times at which a schedule was due to start a run.

    Each entry has an outcome: ran, skipped, buffered (delayed) or missed. Sort by `due_at`.
    """
    return await firings.list_firings(access.conn, access.workspace_id, schedule_id, query.page)


@router.post("/schedules/{schedule_id}/pause", responses=problems(NotFound))
async def pause_schedule(
    access: WriteRuns, schedule_id: ScheduleId, body: ReasonRequest | None = None
) -> PausedSchedule:
    """Pause a schedule. Runs that it has already started continue."""
    audit = access.audit_context(get_reason(body))
    row = await schedules.pause_schedule(access.conn, access.workspace_id, schedule_id, audit)
    return PausedSchedule(**dict(await _to_response(access, row)), continues="Its open runs continue.")


@router.post("/schedules/{schedule_id}/resume", responses=problems(NotFound))
async def resume_schedule(
    access: WriteRuns, schedule_id: ScheduleId, body: ReasonRequest | None = None
) -> Schedule:
    """Resume a paused schedule. Runs that were due during the pause are not started afterwards."""
    audit = access.audit_context(get_reason(body))
    row = await schedules.resume_schedule(access.conn, access.workspace_id, schedule_id, audit)
    return await _to_response(access, row)


@router.delete("/schedules/{schedule_id}", responses=problems(NotFound))
async def delete_schedule(access: WriteRuns, schedule_id: ScheduleId, reason: ReasonQuery = None) -> Schedule:
    """Delete a schedule. Runs that it has already started continue."""
    audit = access.audit_context(reason)
    row = await schedules.delete_schedule(access.conn, access.workspace_id, schedule_id, audit)
    return await _to_response(access, row)


async def _to_response(access: Access, row: schedules.ScheduleRow) -> Schedule:
    scope = await name_scope(access.conn, access.workspace_id, row.scope)
    return Schedule.model_validate(replace(row, run=row.run | {"scope": scope}))
