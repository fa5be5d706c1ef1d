"""Routes for scan exclusions."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path

from api.dependencies import ForPlatform, ScopedReadRuns, ScopedWriteRuns, WriteRuns
from api.exclusions.schemas import Exclusion, Exclusions, ExclusionSet, NewExclusion, NewPlatformExclusion
from api.problems import problems
from api.schemas import ReasonQuery
from runlane.core.errors import Conflict, NotFound
from runlane.registry.runs import exclusions

router = APIRouter(tags=["exclusions"])

ExclusionId = Annotated[UUID, Path(description="id of an exclusion")]


@router.get("/exclusions")
@router.get("/platform/exclusions", name="list_platform_exclusions")
async def list_exclusions(access: ScopedReadRuns) -> Exclusions:
    """List exclusions. A workspace also sees the platform's exclusions."""
    found = await exclusions.list_exclusions(access.conn, access.workspace_id)
    return Exclusions.model_validate({"items": found})


@router.post("/exclusions", responses=problems(NotFound, Conflict))
async def create_exclusion(access: WriteRuns, body: NewExclusion) -> ExclusionSet:
    """Excludes a domain, host, network or port at once. Repeated, it changes nothing.

    Jobs that wait for it are skipped, those in progress are cancelled.
    """
    about = (body.target_id, body.network)
    wanted = exclusions.NewExclusion(access.workspace_id, body.kind, body.value, *about)
    row = await exclusions.create_exclusion(access.conn, wanted, access.act(body.reason))
    return ExclusionSet.model_validate(row)


@router.delete("/exclusions/{exclusion_id}", responses=problems(NotFound))
@router.delete(
    "/platform/exclusions/{exclusion_id}",
    name="delete_platform_exclusion",
    responses=problems(NotFound),
)
async def delete_exclusion(
    access: ScopedWriteRuns, exclusion_id: ExclusionId, reason: ReasonQuery = None
) -> Exclusion:
    """Delete an exclusion. Jobs that it skipped or cancelled are not restarted."""
    audit = access.act(reason)
    row = await exclusions.delete_exclusion(access.conn, access.workspace_id, exclusion_id, audit)
    return Exclusion.model_validate(row)


@router.post("/platform/exclusions", responses=problems(Conflict))
async def create_platform_exclusion(access: ForPlatform, body: NewPlatformExclusion) -> ExclusionSet:
    """Excludes something in every workspace, as above. Needs a platform key."""
    wanted = exclusions.NewExclusion(None, body.kind, body.value)
    return ExclusionSet.model_validate(
        await exclusions.create_exclusion(access.conn, wanted, access.act(body.reason))
    )
