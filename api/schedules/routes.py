"""Routes for schedules."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path, Response

from api.dependencies import IdempotencyKey, Paging, ReadRuns, WriteRuns, keyed
from api.etags import IfMatch, etag, version_in
from api.problems import problems
from api.schedules.schemas import EditedSchedule, Fire, NewSchedule, Schedule
from api.schemas import PageOf, ReasonQuery, ReasonRequest, reason_of
from runlane.core.errors import Conflict, NotFound, PreconditionRequired, Stale
from runlane.db.idempotency import Answer, once
from runlane.registry.automation import firings, schedules

router = APIRouter(tags=["schedules"])

ScheduleId = Annotated[UUID, Path(description="id of a schedule")]

ROUTE = "POST /v1/schedules"
CREATED = 201
FIRED = 200


@router.post("/schedules", status_code=CREATED, responses=problems(Conflict))
async def create_schedule(
    access: WriteRuns, body: NewSchedule, response: Response, key: IdempotencyKey = None
) -> Schedule:
    """Makes a schedule. What is wrong with it is said all at once."""
    conn = access.conn
    wanted = schedules.NewSchedule(access.workspace_id, body.name, body.run, body.spec)

    async def make() -> Answer:
        made = await schedules.create_schedule(conn, wanted, access.act(None))
        return Answer(CREATED, Schedule.model_validate(made).model_dump(mode="json"))

    answer = await once(conn, keyed(access, ROUTE, key, body), make)
    made = Schedule.model_validate(answer.response)
    response.headers["Location"] = f"/v1/schedules/{made.id}"
    response.headers["ETag"] = etag(made.version)
    return made


@router.get("/schedules")
async def list_schedules(access: ReadRuns, query: Paging) -> PageOf[Schedule]:
    """Lists schedules; sorts by `created_at` or `name`."""
    page = await schedules.list_schedules(access.conn, access.workspace_id, query.page)
    return PageOf[Schedule].model_validate(page, from_attributes=True)


@router.get("/schedules/{schedule_id}", responses=problems(NotFound))
async def get_schedule(access: ReadRuns, schedule_id: ScheduleId, response: Response) -> Schedule:
    """Shows one schedule and when it fires next."""
    found = await schedules.get_schedule(access.conn, access.workspace_id, schedule_id)
    shown = Schedule.model_validate(found)
    response.headers["ETag"] = etag(shown.version)
    return shown


@router.patch(
    "/schedules/{schedule_id}",
    responses=problems(NotFound, Conflict, Stale, PreconditionRequired),
)
async def update_schedule(
    access: WriteRuns,
    schedule_id: ScheduleId,
    body: EditedSchedule,
    response: Response,
    if_match: IfMatch = None,
) -> Schedule:
    """Changes what a schedule starts, when, or its name; its runs go on. `If-Match` is its `ETag`."""
    wanted = schedules.Edit(version_in(if_match), body.name, body.run, body.spec)
    done = await schedules.edit_schedule(
        access.conn, access.workspace_id, schedule_id, wanted, access.act(None)
    )
    edited = Schedule.model_validate(done)
    response.headers["ETag"] = etag(edited.version)
    return edited


@router.post("/schedules/{schedule_id}/run", responses=problems(NotFound))
async def trigger_schedule(
    access: WriteRuns, schedule_id: ScheduleId, body: ReasonRequest | None = None, key: IdempotencyKey = None
) -> Fire:
    """Fires a schedule now, also a paused one; answers what became of it, as the ledger has it."""
    wanted, conn = body or ReasonRequest(), access.conn

    async def make() -> Answer:
        fired = await firings.fire_now(conn, access.workspace_id, schedule_id, access.act(wanted.reason))
        return Answer(FIRED, Fire.model_validate(fired).model_dump(mode="json"))

    answer = await once(conn, keyed(access, f"{ROUTE}/{schedule_id}/run", key, wanted), make)
    return Fire.model_validate(answer.response)


@router.get("/schedules/{schedule_id}/firings", responses=problems(NotFound))
async def list_schedule_firings(access: ReadRuns, schedule_id: ScheduleId, query: Paging) -> PageOf[Fire]:
    """Lists what became of each fire: ran, skipped, buffered or missed, and why; sorts by `due_at`."""
    await schedules.get_schedule(access.conn, access.workspace_id, schedule_id)
    page = await schedules.list_fires(access.conn, access.workspace_id, schedule_id, query.page)
    return PageOf[Fire].model_validate(page, from_attributes=True)


@router.post("/schedules/{schedule_id}/pause", responses=problems(NotFound))
async def pause_schedule(
    access: WriteRuns, schedule_id: ScheduleId, body: ReasonRequest | None = None
) -> Schedule:
    """Lets a schedule fire no more until it is resumed; its runs go on."""
    audit = access.act(reason_of(body))
    done = await schedules.pause_schedule(access.conn, access.workspace_id, schedule_id, audit)
    return Schedule.model_validate(done)


@router.post("/schedules/{schedule_id}/resume", responses=problems(NotFound))
async def resume_schedule(
    access: WriteRuns, schedule_id: ScheduleId, body: ReasonRequest | None = None
) -> Schedule:
    """Lets a schedule fire again from now on; what was due meanwhile is not made up for."""
    audit = access.act(reason_of(body))
    done = await schedules.resume_schedule(access.conn, access.workspace_id, schedule_id, audit)
    return Schedule.model_validate(done)


@router.delete("/schedules/{schedule_id}", responses=problems(NotFound))
async def delete_schedule(access: WriteRuns, schedule_id: ScheduleId, reason: ReasonQuery = None) -> Schedule:
    """Deletes a schedule; its runs go on."""
    audit = access.act(reason)
    done = await schedules.delete_schedule(access.conn, access.workspace_id, schedule_id, audit)
    return Schedule.model_validate(done)
