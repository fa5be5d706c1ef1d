"""Routes for job limits and rate limits."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path

from api.dependencies import ForPlatform, ScopedReadRuns, ScopedWriteRuns, WriteRuns
from api.limits.schemas import (
    Limits,
    LimitSet,
    NewLimit,
    NewPlatformRate,
    NewRate,
    NewToolsetLimit,
    Rate,
    Rates,
)
from api.problems import problems
from api.schemas import ReasonQuery
from runlane.core.errors import Conflict, NotFound
from runlane.registry.policies import concurrency, rate_limits

router = APIRouter(tags=["limits"])

LimitId = Annotated[UUID, Path(description="id of a limit")]


@router.get("/job-limits")
@router.get("/platform/job-limits", name="list_platform_job_limits")
async def list_job_limits(access: ScopedReadRuns) -> Limits:
    """List job limits and their current usage. A workspace also sees the platform's limits."""
    found = await concurrency.list_limits(access.conn, access.workspace_id)
    return Limits.model_validate({"items": found})


@router.put("/job-limits")
async def set_job_limit(access: WriteRuns, body: NewLimit) -> LimitSet:
    """Limits the workspace, or one tool set in it, from the next dispatch and claim on."""
    wanted = concurrency.NewLimit(access.workspace_id, body.toolset, body.max_in_progress, body.per_minute)
    row = await concurrency.set_limit(access.conn, wanted, access.act(body.reason))
    return LimitSet.model_validate(row)


@router.delete("/job-limits/{limit_id}", responses=problems(NotFound))
@router.delete(
    "/platform/job-limits/{limit_id}", name="delete_platform_job_limit", responses=problems(NotFound)
)
async def delete_job_limit(
    access: ScopedWriteRuns, limit_id: LimitId, reason: ReasonQuery = None
) -> LimitSet:
    """Delete a job limit."""
    audit = access.act(reason)
    row = await concurrency.delete_limit(access.conn, access.workspace_id, limit_id, audit)
    return LimitSet.model_validate(row)


@router.put("/platform/job-limits")
async def set_platform_job_limit(access: ForPlatform, body: NewToolsetLimit) -> LimitSet:
    """Limits a tool set in all workspaces together. Needs a platform key."""
    wanted = concurrency.NewLimit(None, body.toolset, body.max_in_progress, body.per_minute)
    return LimitSet.model_validate(await concurrency.set_limit(access.conn, wanted, access.act(body.reason)))


RateId = Annotated[UUID, Path(description="id of a rate")]


@router.get("/rate-limits")
@router.get("/platform/rate-limits", name="list_platform_rate_limits")
async def list_rate_limits(access: ScopedReadRuns) -> Rates:
    """List rate limits. A workspace also sees the platform's limit."""
    found = await rate_limits.list_rates(access.conn, access.workspace_id)
    return Rates.model_validate({"items": found})


@router.put("/rate-limits", responses=problems(NotFound, Conflict))
async def set_rate_limit(access: WriteRuns, body: NewRate) -> Rate:
    """Sets what is sent at most a second, for jobs that are claimed from now on."""
    wanted = rate_limits.NewRate(access.workspace_id, body.per_second, body.target_id, body.network_id)
    row = await rate_limits.set_rate(access.conn, wanted, access.act(body.reason))
    return Rate.model_validate(row)


@router.delete("/rate-limits/{rate_id}", responses=problems(NotFound))
@router.delete(
    "/platform/rate-limits/{rate_id}", name="delete_platform_rate_limit", responses=problems(NotFound)
)
async def delete_rate_limit(access: ScopedWriteRuns, rate_id: RateId, reason: ReasonQuery = None) -> Rate:
    """Delete a rate limit."""
    audit = access.act(reason)
    row = await rate_limits.remove_rate(access.conn, access.workspace_id, rate_id, audit)
    return Rate.model_validate(row)


@router.put("/platform/rate-limits")
async def set_platform_rate_limit(access: ForPlatform, body: NewPlatformRate) -> Rate:
    """Sets what every single target is sent at most, which no workspace lifts. Needs a platform key."""
    wanted = rate_limits.NewRate(None, body.per_second)
    return Rate.model_validate(await rate_limits.set_rate(access.conn, wanted, access.act(body.reason)))
