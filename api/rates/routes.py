"""Routes for rate limits."""

from typing import Annotated
from uuid import UUID

from fastapi import Path

from api.dependencies import PlatformAdmin, ReadRunsOrPlatform, WritePolicies, WritePoliciesOrPlatform
from api.problems import problems
from api.rates.schemas import NewPlatformRateLimit, NewRateLimit, RateLimit, RateLimits
from api.routers import create_router
from api.schemas import ReasonQuery
from runlane.core.errors import Conflict, NotFound
from runlane.registry.policies import rate_limits

router = create_router("rate-limits")

LimitId = Annotated[UUID, Path(description="The limit's id.")]


@router.get("/rate-limits")
@router.get("/platform/rate-limits", name="list_platform_rate_limits")
async def list_rate_limits(access: ReadRunsOrPlatform) -> RateLimits:
    """List the limits on scan packets or requests per second, including the platform-wide limit."""
    rows = await rate_limits.list_rates(access.conn, access.workspace_id)
    return RateLimits.model_validate({"items": rows})


@router.put("/rate-limits", responses=problems(NotFound, Conflict))
async def set_rate_limit(access: WritePolicies, body: NewRateLimit) -> RateLimit:
    """Limit the packets or requests per second that scans send. Running jobs keep their current limit."""
    request = rate_limits.NewRate(access.workspace_id, body.per_second, body.scope, body.network)
    row = await rate_limits.set_rate(access.conn, request, access.audit_context(body.reason))
    return RateLimit.model_validate(row)


@router.delete("/rate-limits/{rate_id}", responses=problems(NotFound))
@router.delete(
    "/platform/rate-limits/{rate_id}", name="delete_platform_rate_limit", responses=problems(NotFound)
)
async def delete_rate_limit(
    access: WritePoliciesOrPlatform, rate_id: LimitId, reason: ReasonQuery = None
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
