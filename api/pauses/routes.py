"""Routes for pauses, which keep new scan jobs from starting."""

from dataclasses import replace
from typing import Annotated
from uuid import UUID

from fastapi import Path

from api.dependencies import (
    Access,
    PlatformAccess,
    PlatformAdmin,
    ReadRunsOrPlatform,
    WritePolicies,
    WritePoliciesOrPlatform,
)
from api.pauses.schemas import PauseRequest, Pauses
from api.problems import problems
from api.routers import create_router
from api.schemas import ReasonQuery, ReasonRequest, get_reason
from runlane.core.errors import Conflict, NotFound
from runlane.inventory.scopes import Scope, name_scope
from runlane.registry.policies import pauses
from runlane.registry.policies.pauses import NewPause, Pause

router = create_router("pauses")

PauseId = Annotated[UUID, Path(description="The pause's id.")]


@router.get("/pauses")
@router.get("/platform/pauses", name="list_platform_pauses")
async def list_pauses(access: ReadRunsOrPlatform) -> Pauses:
    """List the active pauses that keep scan jobs from starting, including platform-wide ones."""
    rows = await pauses.list_active_pauses(access.conn, access.workspace_id)
    return Pauses(items=[await _to_response(access, row) for row in rows])


@router.post("/pauses", responses=problems(NotFound, Conflict))
async def create_pause(access: WritePolicies, body: PauseRequest | None = None) -> Pause:
    """Pause scanning for the workspace, for one toolset in it, or for the hosts of a scope.

    Running jobs finish, but no new ones start.
    """
    body = body or PauseRequest(scope=Scope())
    request = NewPause(access.workspace_id, toolset=body.toolset, scope=body.scope)
    result = await pauses.create_pause(access.conn, request, access.audit_context(body.reason))
    return await _to_response(access, result.row)


@router.delete("/pauses/{pause_id}", responses=problems(NotFound))
@router.delete("/platform/pauses/{pause_id}", name="delete_platform_pause", responses=problems(NotFound))
async def delete_pause(
    access: WritePoliciesOrPlatform, pause_id: PauseId, reason: ReasonQuery = None
) -> Pause:
    """End a pause. Scan jobs start again unless another pause applies to them."""
    result = await pauses.end_pause(access.conn, access.workspace_id, pause_id, access.audit_context(reason))
    return await _to_response(access, result.row)


@router.post("/platform/pauses")
async def create_platform_pause(access: PlatformAdmin, body: ReasonRequest | None = None) -> Pause:
    """Stop starting scan jobs in all workspaces. Running jobs finish. Requires a platform key."""
    result = await pauses.create_pause(access.conn, NewPause(None), access.audit_context(get_reason(body)))
    return await _to_response(access, result.row)


async def _to_response(access: Access | PlatformAccess, row: Pause) -> Pause:
    if row.workspace_id:
        row = replace(row, scope=await name_scope(access.conn, row.workspace_id, row.scope))
    return row
