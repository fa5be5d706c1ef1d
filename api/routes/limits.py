"""Limits of a workspace and of tool sets everywhere."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path

from api.action_schemas import ReasonQuery
from api.deps import ForPlatform, ScopedReadRuns, ScopedWriteRuns, WriteRuns
from api.limit_schemas import Limits, LimitSet, NewLimit, NewToolsetLimit
from api.problems import problems
from runlane.db import limit_rules
from runlane.errors import NotFound

router = APIRouter(tags=["job limits"])

LimitId = Annotated[UUID, Path(description="id of a limit")]


@router.get("/job-limits")
@router.get("/platform/job-limits", name="list_platform_job_limits")
async def list_job_limits(access: ScopedReadRuns) -> Limits:
    """List job limits and their current usage. A workspace also sees the platform's limits."""
    found = await limit_rules.list_limits(access.conn, access.workspace_id)
    return Limits.model_validate({"items": found})


@router.put("/job-limits")
async def set_job_limit(access: WriteRuns, body: NewLimit) -> LimitSet:
    """Limits the workspace, or one tool set in it, from the next dispatch and claim on."""
    wanted = limit_rules.NewLimit(access.workspace_id, body.toolset, body.max_in_progress, body.per_minute)
    row = await limit_rules.set_limit(access.conn, wanted, access.act(body.reason))
    return LimitSet.model_validate(row)


@router.delete("/job-limits/{limit_id}", responses=problems(NotFound))
@router.delete(
    "/platform/job-limits/{limit_id}", name="delete_platform_job_limit", responses=problems(NotFound)
)
async def delete_job_limit(
    access: ScopedWriteRuns, limit_id: LimitId, reason: ReasonQuery = None
) -> LimitSet:
    """Delete a job limit."""
    act = access.act(reason)
    row = await limit_rules.delete_limit(access.conn, access.workspace_id, limit_id, act)
    return LimitSet.model_validate(row)


@router.put("/platform/job-limits")
async def set_platform_job_limit(access: ForPlatform, body: NewToolsetLimit) -> LimitSet:
    """Limits a tool set in all workspaces together. Needs a platform key."""
    wanted = limit_rules.NewLimit(None, body.toolset, body.max_in_progress, body.per_minute)
    return LimitSet.model_validate(await limit_rules.set_limit(access.conn, wanted, access.act(body.reason)))
