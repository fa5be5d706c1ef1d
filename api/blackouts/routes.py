"""Routes for blackout windows."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path

from api.blackouts.schemas import NewWindow, Window, Windows
from api.dependencies import ReadRuns, WriteRuns
from api.problems import problems
from api.schemas import (
    ReasonQuery,
)
from runlane.core.errors import Conflict, Invalid, NotFound
from runlane.registry.policies import blackouts
from runlane.registry.policies.blackout_windows import Once, Weekly

router = APIRouter(tags=["blackouts"])

WindowId = Annotated[UUID, Path(description="id of a window")]


@router.get("/blackouts")
async def list_blackouts(access: ReadRuns) -> Windows:
    """Lists the blackout windows of the workspace."""
    found = await blackouts.list_windows(access.conn, access.workspace_id)
    return Windows.model_validate({"items": found})


@router.post("/blackouts", status_code=201, responses=problems(NotFound, Conflict))
async def create_blackout(access: WriteRuns, body: NewWindow) -> Window:
    """Adds a window. While it is open, jobs that it covers wait; what runs is finished or given back."""
    about = (body.target_id, body.group, body.tag)
    wanted = blackouts.NewWindow(access.workspace_id, _when(body), *about, body.policy, body.network)
    row = await blackouts.add_window(access.conn, wanted, access.act(body.reason))
    return Window.model_validate(row)


@router.delete("/blackouts/{window_id}", responses=problems(NotFound))
async def delete_blackout(access: WriteRuns, window_id: WindowId, reason: ReasonQuery = None) -> Window:
    """Removes a window; jobs that it held go on at once."""
    audit = access.act(reason)
    row = await blackouts.remove_window(access.conn, access.workspace_id, window_id, audit)
    return Window.model_validate(row)


def _when(body: NewWindow) -> Weekly | Once:
    weekly, starts_at, ends_at = body.weekly, body.starts_at, body.ends_at
    if weekly is not None and starts_at is None and ends_at is None:
        begins, ends = weekly.begins.replace(tzinfo=None), weekly.ends.replace(tzinfo=None)
        return Weekly(sorted(set(weekly.weekdays)), begins, ends, weekly.time_zone)
    if weekly is None and starts_at is not None and ends_at is not None:
        return Once(starts_at, ends_at)
    detail = "give either starts_at and ends_at, or weekly"
    raise Invalid(detail, code="blackout.when", fields={"starts_at": detail})
