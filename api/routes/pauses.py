"""Pauses of a workspace and of everything. A run is paused and resumed under its own address."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path

from api.action_schemas import Pause, Pauses, PauseToolset, ReasonQuery, Why, reason_of
from api.deps import ForPlatform, ReadRuns, WriteRuns
from api.problems import problems
from runlane.db import pauses
from runlane.db.pauses import NewPause
from runlane.errors import NotFound

router = APIRouter(tags=["pauses"])

PauseId = Annotated[UUID, Path(description="id of a pause")]


@router.get("/pauses")
async def list_pauses(access: ReadRuns) -> Pauses:
    """Lists the pauses in force, those of everything included."""
    found = await pauses.active(access.conn, access.workspace_id)
    return Pauses.model_validate({"items": found})


@router.post("/pauses")
async def create_pause(access: WriteRuns, body: PauseToolset | None = None) -> Pause:
    """Stops dispatch of the workspace, or of one of its tool sets; what runs is finished."""
    body = body or PauseToolset()
    wanted = NewPause(access.workspace_id, toolset=body.toolset)
    done = await pauses.pause(access.conn, wanted, access.act(body.reason))
    return Pause.model_validate(done.row)


@router.delete("/pauses/{pause_id}", responses=problems(NotFound))
async def delete_pause(access: WriteRuns, pause_id: PauseId, reason: ReasonQuery = None) -> Pause:
    """Lets dispatch go on, unless another pause still stops it."""
    act = access.act(reason)
    done = await pauses.lift(access.conn, access.workspace_id, pause_id, act)
    return Pause.model_validate(done.row)


@router.get("/platform/pauses")
async def list_platform_pauses(access: ForPlatform) -> Pauses:
    """Lists the pauses of everything; needs a platform key."""
    return Pauses.model_validate({"items": await pauses.active(access.conn, None)})


@router.post("/platform/pauses")
async def create_platform_pause(access: ForPlatform, body: Why | None = None) -> Pause:
    """Stops dispatch in every workspace, for maintenance; what runs is finished. Needs a platform key."""
    done = await pauses.pause(access.conn, NewPause(None), access.act(reason_of(body)))
    return Pause.model_validate(done.row)


@router.delete("/platform/pauses/{pause_id}", responses=problems(NotFound))
async def delete_platform_pause(access: ForPlatform, pause_id: PauseId, reason: ReasonQuery = None) -> Pause:
    """Ends the maintenance. Needs a platform key."""
    act = access.act(reason)
    done = await pauses.lift(access.conn, None, pause_id, act)
    return Pause.model_validate(done.row)
