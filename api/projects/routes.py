"""Routes for projects, which are named sets of hosts selected by rules."""

from dataclasses import replace
from typing import Annotated, Any, Final, cast
from uuid import UUID

from fastapi import Path, Response

from api.dependencies import Access, Paging, ReadTargets, WriteTargets
from api.etags import IfMatch, parse_if_match, with_etag
from api.problems import problems
from api.projects.schemas import NewProject, ProjectPatch, ProjectSettings
from api.request_events import emits, response_fields
from api.routers import create_router
from api.schemas import ReasonQuery
from runlane.bridge.events import EVENT_CATALOG
from runlane.core import names
from runlane.core.errors import Conflict, NotFound, PreconditionRequired, Stale
from runlane.db.pagination import Page
from runlane.inventory.projects import service
from runlane.inventory.projects.model import MembershipRule
from runlane.inventory.projects.service import Project, ProjectDetail
from runlane.workspaces.api_keys import Permission

router = create_router("projects")

_METADATA: Final = response_fields("name", "hosts")

ProjectId = Annotated[UUID, Path(description="The project's ID.")]


@router.get("/projects")
async def list_projects(access: ReadTargets, query: Paging) -> Page[Project]:
    """List projects, sorted by `created_at` or `name`."""
    return await service.list_projects(access.conn, access.workspace_id, query.page)


@router.post("/projects", status_code=201, responses=problems(NotFound, Conflict))
@emits(EVENT_CATALOG.asset_group.created, names.project_subject, metadata=_METADATA)
async def create_project(access: WriteTargets, body: NewProject, response: Response) -> ProjectDetail:
    """Create a project: a set of hosts that is defined by rules.

    Existing and future hosts that match any of its rules are added to it in the background. Their open
    findings get its owner as their assignee, and a due date from its days to fix.
    """
    rules = [MembershipRule(**dict(each)) for each in body.rules]
    row = await service.create_project(
        access.conn, access.workspace_id, body.name, rules, access.audit_context(None), _to_settings(body)
    )
    return with_etag(response, await _to_detail(access, row))


@router.get("/projects/{project_id}", responses=problems(NotFound))
async def get_project(access: ReadTargets, project_id: ProjectId, response: Response) -> ProjectDetail:
    """Get a project with its rules, settings, host count, schedules and channels.

    `GET /hosts?project=` lists its hosts.
    """
    row = await service.get_project(access.conn, access.workspace_id, project_id)
    return with_etag(response, await _to_detail(access, row))


@router.patch("/projects/{project_id}", responses=problems(NotFound, Conflict, Stale, PreconditionRequired))
@emits(EVENT_CATALOG.asset_group.updated, names.project_subject, metadata=_METADATA)
async def update_project(
    access: WriteTargets,
    project_id: ProjectId,
    body: ProjectPatch,
    response: Response,
    if_match: IfMatch = None,
) -> ProjectDetail:
    """Change a project's name, rules or settings. Send its `ETag` in `If-Match`."""
    rules = None if body.rules is None else [MembershipRule(**dict(each)) for each in body.rules]
    changes = service.ProjectUpdate(parse_if_match(if_match), body.name, rules, _to_settings(body))
    row = await service.update_project(
        access.conn, access.workspace_id, project_id, changes, access.audit_context(None)
    )
    return with_etag(response, await _to_detail(access, row))


@router.delete("/projects/{project_id}", responses=problems(NotFound, Conflict))
@emits(EVENT_CATALOG.asset_group.deleted, names.project_subject, metadata=_METADATA)
async def delete_project(
    access: WriteTargets, project_id: ProjectId, reason: ReasonQuery = None
) -> ProjectDetail:
    """Delete a project. Its hosts and runs are kept."""
    return await service.delete_project(
        access.conn, access.workspace_id, project_id, access.audit_context(reason)
    )


async def _to_detail(access: Access, row: ProjectDetail) -> ProjectDetail:
    links: dict[str, Any] = {
        kind: await service.list_links(access.conn, access.workspace_id, row.id, kind)
        for kind, permission in (
            ("schedules", Permission.RUNS_READ),
            ("channels", Permission.INTEGRATIONS_READ),
        )
        if access.principal.has(permission)
    }
    return replace(row, **links)


def _to_settings(body: ProjectSettings) -> service.ProjectSettings:
    given = body.model_dump(include=set(ProjectSettings.model_fields), exclude_unset=True)
    return cast("service.ProjectSettings", given)
