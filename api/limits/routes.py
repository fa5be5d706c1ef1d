"""Routes for job limits and rate limits."""

from typing import Annotated
from uuid import UUID

from fastapi import Path

from api.dependencies import PlatformAdmin, ScopedReadRuns, ScopedWritePolicies, WritePolicies
from api.limits.schemas import (
    JobLimit,
    JobLimits,
    NewJobLimit,
    NewPlatformJobLimit,
    NewPlatformRateLimit,
    NewRateLimit,
    RateLimit,
    RateLimits,
)
from api.problems import problems
from api.routers import create_router
from api.schemas import ReasonQuery
from runlane.core.errors import Conflict, NotFound
from runlane.registry.policies import concurrency, rate_limits

router = create_router("limits")

LimitId = Annotated[UUID, Path(description="The limit's id.")]


@router.get("/job-limits")
@router.get("/platform/job-limits", name="list_platform_job_limits")
async def list_job_limits(access: ScopedReadRuns) -> JobLimits:
    """List the limits on concurrent jobs and on jobs started per minute, with their current usage.

    Limits that apply to all workspaces are included.
    """
    rows = await concurrency.list_limits(access.conn, access.workspace_id)
    return JobLimits.model_validate({"items": rows})


@router.put("/job-limits")
async def set_job_limit(access: WritePolicies, body: NewJobLimit) -> JobLimit:
    """Limit how many jobs may run at once or start per minute.

    The limit applies to the whole workspace, or to one toolset in it. Jobs that are already running continue.
    """
    request = concurrency.NewLimit(access.workspace_id, body.toolset, body.max_in_progress, body.per_minute)
    row = await concurrency.set_limit(access.conn, request, access.audit_context(body.reason))
    return JobLimit.model_validate(row)


@router.delete("/job-limits/{limit_id}", responses=problems(NotFound))
@router.delete(
    "/platform/job-limits/{limit_id}", name="delete_platform_job_limit", responses=problems(NotFound)
)
async def delete_job_limit(
    access: ScopedWritePolicies, limit_id: LimitId, reason: ReasonQuery = None
) -> JobLimit:
    """Delete a limit on concurrent jobs or on jobs started per minute."""
    row = await concurrency.delete_limit(
        access.conn, access.workspace_id, limit_id, access.audit_context(reason)
    )
    return JobLimit.model_validate(row)


@router.put("/platform/job-limits")
async def set_platform_job_limit(access: PlatformAdmin, body: NewPlatformJobLimit) -> JobLimit:
    """Limit how many jobs of one toolset may run at once or start per minute.

    The jobs of all workspaces count toward the same limit. Requires a platform key.
    """
    request = concurrency.NewLimit(None, body.toolset, body.max_in_progress, body.per_minute)
    return JobLimit.model_validate(
        await concurrency.set_limit(access.conn, request, access.audit_context(body.reason))
    )


@router.get("/rate-limits")
@router.get("/platform/rate-limits", name="list_platform_rate_limits")
async def list_rate_limits(access: ScopedReadRuns) -> RateLimits:
    """List the limits on scan packets or requests per second, including the platform-wide limit."""
    rows = await rate_limits.list_rates(access.conn, access.workspace_id)
    return RateLimits.model_validate({"items": rows})


@router.put("/rate-limits", responses=problems(NotFound, Conflict))
async def set_rate_limit(access: WritePolicies, body: NewRateLimit) -> RateLimit:
    """Limit the packets or requests per second that scans send. Running jobs keep their current limit."""
    request = rate_limits.NewRate(access.workspace_id, body.per_second, body.target_id, body.network_id)
    row = await rate_limits.set_rate(access.conn, request, access.audit_context(body.reason))
    return RateLimit.model_validate(row)


@router.delete("/rate-limits/{rate_id}", responses=problems(NotFound))
@router.delete(
    "/platform/rate-limits/{rate_id}", name="delete_platform_rate_limit", responses=problems(NotFound)
)
async def delete_rate_limit(
    access: ScopedWritePolicies, rate_id: LimitId, reason: ReasonQuery = None
) -> RateLimit:
    """Delete a limit on the packets or requests per second that scans send."""
    row = await rate_limits.delete_rate(
        access.conn, access.workspace_id, rate_id, access.audit_context(reason)
    )
    return RateLimit.model_validate(row)


@router.put("/platform/rate-limits")
async def set_platform_rate_limit(access: PlatformAdmin, body: NewPlatformRateLimit) -> RateLimit:
    """Limit the scan rate per target in all workspaces. Requires a platform key."""
    request = rate_limits.NewRate(None, body.per_second)
    return RateLimit.model_validate(
        await rate_limits.set_rate(access.conn, request, access.audit_context(body.reason))
    )
