"""Routes for blackout windows."""

from typing import Annotated
from uuid import UUID

from fastapi import Path

from api.blackouts.schemas import Blackout, Blackouts, NewBlackout
from api.dependencies import ReadRuns, WritePolicies
from api.problems import problems
from api.routers import create_router
from api.schemas import ReasonQuery
from runlane.core.errors import Conflict, Invalid, NotFound
from runlane.registry.policies import blackouts
from runlane.registry.policies.blackout_windows import OneOffPeriod, WeeklyPeriod

router = create_router("blackouts")

WindowId = Annotated[UUID, Path(description="The blackout window's id.")]


@router.get("/blackouts")
async def list_blackouts(access: ReadRuns) -> Blackouts:
    """List the workspace's blackout windows."""
    rows = await blackouts.list_windows(access.conn, access.workspace_id)
    return Blackouts.model_validate({"items": rows})


@router.post("/blackouts", status_code=201, responses=problems(NotFound, Conflict))
async def create_blackout(access: WritePolicies, body: NewBlackout) -> Blackout:
    """Create a blackout window: a period during which scan jobs do not start for the hosts of a scope."""
    request = blackouts.NewWindow(access.workspace_id, _parse_period(body), body.scope, body.network)
    row = await blackouts.create_window(access.conn, request, access.audit_context(body.reason))
    return Blackout.model_validate(row)


@router.delete("/blackouts/{window_id}", responses=problems(NotFound))
async def delete_blackout(access: WritePolicies, window_id: WindowId, reason: ReasonQuery = None) -> Blackout:
    """Delete a blackout window. The jobs that it postponed become due immediately."""
    row = await blackouts.delete_window(
        access.conn, access.workspace_id, window_id, access.audit_context(reason)
    )
    return Blackout.model_validate(row)


def _parse_period(body: NewBlackout) -> WeeklyPeriod | OneOffPeriod:
    weekly, starts_at, ends_at = body.weekly, body.starts_at, body.ends_at
    if weekly is not None and starts_at is None and ends_at is None:
        begins, ends = weekly.begins.replace(tzinfo=None), weekly.ends.replace(tzinfo=None)
        return WeeklyPeriod(sorted(set(weekly.weekdays)), begins, ends, weekly.time_zone)
    if weekly is None and starts_at is not None and ends_at is not None:
        return OneOffPeriod(starts_at, ends_at)
    detail = "Set either `weekly`, or both `starts_at` and `ends_at`."
    raise Invalid(detail, code="blackout.period", fields={"starts_at": detail})
