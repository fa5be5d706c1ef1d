"""Routes for projects."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path, Response

from api.dependencies import Paging, ReadTargets, WriteTargets
from api.etags import IfMatch, etag, version_in
from api.problems import problems
from api.projects.schemas import NewProject, Project, ProjectAsset, ProjectDetail, ProjectPatch, ProjectRule
from api.schemas import PageOf, ReasonQuery
from runlane.core.errors import Conflict, NotFound, PreconditionRequired, Stale
from runlane.projects import service as project_service
from runlane.projects.model import MembershipRule

router = APIRouter(tags=["projects"])

ProjectId = Annotated[UUID, Path(description="id of a project")]


@router.get("/projects")
async def list_projects(access: ReadTargets, query: Paging) -> PageOf[Project]:
    """Lists projects; sorts by `created_at` or `name`."""
    page = await project_service.list_projects(access.conn, access.workspace_id, query.page)
    return PageOf[Project].model_validate(page, from_attributes=True)


@router.post("/projects", status_code=201, responses=problems(NotFound, Conflict))
async def create_project(access: WriteTargets, body: NewProject, response: Response) -> ProjectDetail:
    """Makes a project; what any of its rules fits comes in soon, and whatever is found later."""
    conn, audit = access.conn, access.act(None)
    made = await project_service.create_project(
        conn, access.workspace_id, body.name, _rules(body.rules), audit
    )
    return _tagged(made, response)


@router.get("/projects/{project_id}", responses=problems(NotFound))
async def get_project(access: ReadTargets, project_id: ProjectId, response: Response) -> ProjectDetail:
    """Shows one project."""
    found = await project_service.get_project(access.conn, access.workspace_id, project_id)
    return _tagged(found, response)


@router.patch(
    "/projects/{project_id}",
    responses=problems(NotFound, Conflict, Stale, PreconditionRequired),
)
async def update_project(
    access: WriteTargets,
    project_id: ProjectId,
    body: ProjectPatch,
    response: Response,
    if_match: IfMatch = None,
) -> ProjectDetail:
    """Renames a project, or gives it other rules. `If-Match` is its `ETag`."""
    rules = None if body.rules is None else _rules(body.rules)
    wanted = project_service.ProjectUpdate(version_in(if_match), body.name, rules)
    conn, audit = access.conn, access.act(None)
    return _tagged(
        await project_service.update_project(conn, access.workspace_id, project_id, wanted, audit), response
    )


@router.delete("/projects/{project_id}", responses=problems(NotFound))
async def delete_project(
    access: WriteTargets, project_id: ProjectId, reason: ReasonQuery = None
) -> ProjectDetail:
    """Deletes a project; its assets and its runs stay."""
    audit = access.act(reason)
    done = await project_service.delete_project(access.conn, access.workspace_id, project_id, audit)
    return ProjectDetail.model_validate(done)


@router.get("/projects/{project_id}/assets", responses=problems(NotFound))
async def list_project_assets(
    access: ReadTargets, project_id: ProjectId, query: Paging
) -> PageOf[ProjectAsset]:
    """Lists the assets that are in a project now; sorts by `value` or `since`."""
    await project_service.get_project(access.conn, access.workspace_id, project_id)
    page = await project_service.list_project_assets(access.conn, access.workspace_id, project_id, query.page)
    return PageOf[ProjectAsset].model_validate(page, from_attributes=True)


def _rules(said: list[ProjectRule]) -> list[MembershipRule]:
    return [MembershipRule(rule.kind, rule.value) for rule in said]


def _tagged(row: dict[str, object], response: Response) -> ProjectDetail:
    shown = ProjectDetail.model_validate(row)
    response.headers["ETag"] = etag(shown.version)
    return shown
