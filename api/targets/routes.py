"""Routes for targets."""

from typing import Annotated
from uuid import UUID

from fastapi import Path, Query

from api.dependencies import ReadTargets, WriteTargets
from api.problems import problems
from api.routers import create_router
from api.targets.schemas import (
    NewTarget,
    TargetImport,
    TargetQuery,
    UpdateTagsRequest,
    UpdateTagsResult,
)
from runlane.core.errors import Conflict, NotFound
from runlane.db.pagination import Page
from runlane.inventory.targets import service
from runlane.inventory.targets.service import ImportRequest, TagUpdate, Target, TargetsImported

router = create_router("targets")

TargetId = Annotated[UUID, Path(description="The target's ID.")]


@router.get("/targets", responses=problems(NotFound))
async def list_targets(access: ReadTargets, query: Annotated[TargetQuery, Query()]) -> Page[Target]:
    """List targets, sorted by `created_at` or `value`."""
    return await service.list_targets(access.conn, access.workspace_id, query.filters, query.page)


@router.post("/targets", status_code=201, responses=problems(NotFound, Conflict))
async def create_target(access: WriteTargets, body: NewTarget) -> Target:
    """Add a domain, IP address or CIDR as a scan target.

    A non-public address must be in a range that the workspace allows. If `network` names an internal network,
    the target must be either a host name, or an address in that network's ranges.
    """
    return await service.create_target(
        access.conn, access.workspace_id, body.value, body.network, access.audit_context(None)
    )


@router.post("/targets/import", responses=problems(NotFound))
async def import_targets(access: WriteTargets, body: TargetImport) -> TargetsImported:
    """Import a file of up to 10,000 targets. Idempotent.

    If any line is invalid, nothing is imported and `errors` lists every invalid line.
    """
    request = ImportRequest(body.text, body.format, body.network)
    return await service.import_targets(access.conn, access.workspace_id, request, access.audit_context(None))


@router.post("/targets/tags", responses=problems(NotFound))
async def update_target_tags(access: WriteTargets, body: UpdateTagsRequest) -> UpdateTagsResult:
    """Add and remove tags on the targets that `scope` selects or that contain its hosts. Idempotent."""
    request = TagUpdate(body.scope, body.add, body.remove)
    changed = await service.update_tags(
        access.conn, access.workspace_id, request, access.audit_context(body.reason)
    )
    return UpdateTagsResult(changed=changed)


@router.get("/targets/{target_id}", responses=problems(NotFound))
async def get_target(access: ReadTargets, target_id: TargetId) -> Target:
    """Get a target."""
    return await service.get_target(access.conn, access.workspace_id, target_id)


@router.delete("/targets/{target_id}", responses=problems(NotFound, Conflict))
async def delete_target(access: WriteTargets, target_id: TargetId) -> Target:
    """Delete a target, and remove its scan results from lists and reports.

    This fails while the target is being scanned. If it takes a host that can still be scanned out of a
    policy, it also needs the permission `policies:write`.
    """
    return await service.delete_target(
        access.conn, access.workspace_id, target_id, access.audit_context(None)
    )
