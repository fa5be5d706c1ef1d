"""Routes for exclusions."""

from typing import Annotated
from uuid import UUID

from fastapi import Path

from api.dependencies import PlatformAdmin, ReadRunsOrPlatform, WritePolicies, WritePoliciesOrPlatform
from api.exclusions.schemas import CreatedExclusion, Exclusion, Exclusions, NewExclusion, NewPlatformExclusion
from api.problems import problems
from api.routers import create_router
from api.schemas import ReasonQuery
from runlane.core.errors import Conflict, NotFound
from runlane.registry.scans import exclusions

router = create_router("exclusions")

ExclusionId = Annotated[UUID, Path(description="The exclusion's id.")]


@router.get("/exclusions")
@router.get("/platform/exclusions", name="list_platform_exclusions")
async def list_exclusions(access: ReadRunsOrPlatform) -> Exclusions:
    """List exclusions, including platform-wide ones."""
    rows = await exclusions.list_exclusions(access.conn, access.workspace_id)
    return Exclusions.model_validate({"items": rows})


@router.post("/exclusions", responses=problems(NotFound, Conflict))
async def create_exclusion(access: WritePolicies, body: NewExclusion) -> CreatedExclusion:
    """Exclude the hosts of a scope from scanning, or only one of their ports. Idempotent.

    Matching pending jobs are skipped, and matching running jobs are cancelled.
    """
    request = exclusions.NewExclusion(
        access.workspace_id, body.scope, body.port, body.network, body.allow_unknown_hosts
    )
    row = await exclusions.create_exclusion(access.conn, request, access.audit_context(body.reason))
    return CreatedExclusion.model_validate(row)


@router.delete("/exclusions/{exclusion_id}", responses=problems(NotFound))
@router.delete(
    "/platform/exclusions/{exclusion_id}",
    name="delete_platform_exclusion",
    responses=problems(NotFound),
)
async def delete_exclusion(
    access: WritePoliciesOrPlatform, exclusion_id: ExclusionId, reason: ReasonQuery = None
) -> Exclusion:
    """Delete a scan exclusion. Jobs that were skipped or cancelled because of it are not restarted."""
    row = await exclusions.delete_exclusion(
        access.conn, access.workspace_id, exclusion_id, access.audit_context(reason)
    )
    return Exclusion.model_validate(row)


@router.post("/platform/exclusions", responses=problems(Conflict))
async def create_platform_exclusion(access: PlatformAdmin, body: NewPlatformExclusion) -> CreatedExclusion:
    """Exclude hosts or a port from scanning in all workspaces.

    Requires a platform key.
    """
    request = exclusions.NewExclusion(None, body.scope, body.port)
    row = await exclusions.create_exclusion(access.conn, request, access.audit_context(body.reason))
    return CreatedExclusion.model_validate(row)
