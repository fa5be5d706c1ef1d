"""Routes that list and delete workspaces."""

from typing import Annotated
from uuid import UUID

from fastapi import Path, Query

from api.dependencies import PlatformAdmin
from api.problems import problems
from api.routers import create_router
from api.schemas import Items, ReasonQuery
from api.workspaces.schemas import Workspace
from runlane.core.errors import NotFound
from runlane.workspaces import service

router = create_router("workspaces")


@router.get("/platform/workspaces")
async def list_workspaces(
    access: PlatformAdmin,
    deleted: Annotated[bool, Query(description="List deleted workspaces instead.")] = False,
) -> Items[Workspace]:
    """List workspaces by name."""
    rows = await service.list_workspaces(access.conn, deleted=deleted)
    return Items[Workspace].model_validate({"items": rows})


@router.delete("/platform/workspaces/{workspace_id}", status_code=202, responses=problems(NotFound))
async def delete_workspace(
    access: PlatformAdmin,
    workspace_id: Annotated[UUID, Path(description="The workspace's ID.")],
    reason: ReasonQuery = None,
) -> Workspace:
    """Delete a workspace. This cannot be undone.

    Access ends at once. Its work is cancelled and its data removed in the background. The audit log is kept.
    """
    row = await service.delete_workspace(access.conn, workspace_id, access.audit_context(reason))
    return Workspace.model_validate(row)
