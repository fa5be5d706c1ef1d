"""Routes for dispatch pauses."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path

from api.dependencies import ForPlatform, ScopedReadRuns, ScopedWriteRuns, WriteRuns
from api.pauses.schemas import Pause, Pauses, PauseToolset
from api.problems import problems
from api.schemas import ReasonQuery, ReasonRequest, reason_of
from runlane.core.errors import NotFound
from runlane.registry.policies import pauses
from runlane.registry.policies.pauses import NewPause

router = APIRouter(tags=["pauses"])

PauseId = Annotated[UUID, Path(description="id of a pause")]


@router.get("/pauses")
@router.get("/platform/pauses", name="list_platform_pauses")
async def list_pauses(access: ScopedReadRuns) -> Pauses:
    """List active pauses. A workspace also sees the platform's pauses."""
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
@router.delete("/platform/pauses/{pause_id}", name="delete_platform_pause", responses=problems(NotFound))
async def delete_pause(access: ScopedWriteRuns, pause_id: PauseId, reason: ReasonQuery = None) -> Pause:
    """End a pause. Dispatch resumes unless another pause applies."""
    audit = access.act(reason)
    done = await pauses.lift(access.conn, access.workspace_id, pause_id, audit)
    return Pause.model_validate(done.row)


@router.post("/platform/pauses")
async def create_platform_pause(access: ForPlatform, body: ReasonRequest | None = None) -> Pause:
    """Stops dispatch in every workspace, for maintenance; what runs is finished. Needs a platform key."""
    done = await pauses.pause(access.conn, NewPause(None), access.act(reason_of(body)))
    return Pause.model_validate(done.row)
