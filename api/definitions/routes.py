"""Routes for workflow definitions, and for the releases that deploy them."""

from typing import Annotated, Any, cast
from uuid import UUID

from fastapi import Path, Query

from api.definitions.schemas import (
    CodeToCheck,
    DefinitionSaved,
    HandedOver,
    HandOver,
    NewDefinition,
    ReleaseQuery,
    Rollback,
    RolledBack,
    StoredValues,
    ValuesToCheck,
)
from api.dependencies import Access, AppResources, Paging, PlatformAdmin, ReadRuns, WorkspaceAdmin, WriteRuns
from api.problems import problems
from api.routers import create_router
from api.schemas import Items, ReasonQuery
from runlane.core.errors import Conflict, NotFound
from runlane.core.read_models import get_values
from runlane.db.pagination import Page
from runlane.inventory.scopes import Scope, name_scope
from runlane.registry.automation import held_events
from runlane.registry.automation.held_events import HeldEvents
from runlane.registry.definitions import service as definition_service
from runlane.registry.definitions.service import DefinitionDetail, DefinitionVersion, SavedDefinition
from runlane.registry.definitions.warnings import list_warnings
from runlane.registry.inspection.workflow_summaries import WorkflowSummary, list_summaries
from runlane.registry.releases import activation, check, queries, rollbacks
from runlane.registry.releases.check import ReleaseCheck
from runlane.registry.releases.queries import ReleaseSummary
from runlane.registry.runs.action_plans import ActionPlan
from runlane.workspaces.api_keys import Permission

router = create_router("definitions")

DefinitionId = Annotated[UUID, Path(description="The saved definition's id.")]


@router.put("/definitions", responses=problems(NotFound, Conflict))
async def save_definition(access: WriteRuns, body: NewDefinition) -> DefinitionSaved:
    """Save a workflow definition. If the name is in use, this saves a new version.

    A definition with `on` also needs the permission `events:read`.
    """
    conn, workspace_id = access.conn, access.workspace_id
    definition = await definition_service.read_definition(conn, workspace_id, body.definition)
    row = await definition_service.save_definition(conn, workspace_id, definition, access.audit_context(None))
    warnings = await list_warnings(conn, workspace_id, definition)
    return await _name_scopes(access, DefinitionSaved(**get_values(row), warnings=warnings))


@router.get("/workflows")
async def list_workflows(access: ReadRuns) -> Items[WorkflowSummary]:
    """List the saved and built-in workflows, with their triggers, failure rates and durations."""
    found = await list_summaries(access.conn, access.workspace_id)
    return Items(items=[await _name_scopes(access, each) for each in found])


@router.get("/definitions")
async def list_definitions(access: ReadRuns, query: Paging) -> Page[DefinitionDetail]:
    """List saved workflow definitions. Sort by `created_at` or `name`."""
    page = await definition_service.list_definitions(access.conn, access.workspace_id, query.page)
    return Page([await _name_scopes(access, row) for row in page.items], page.next)


@router.get("/definitions/{definition_id}", responses=problems(NotFound))
async def get_definition(access: ReadRuns, definition_id: DefinitionId) -> DefinitionDetail:
    """Get the latest version of a saved workflow definition."""
    row = await definition_service.get_definition(access.conn, access.workspace_id, definition_id)
    return await _name_scopes(access, row)


@router.get("/definitions/{definition_id}/versions", responses=problems(NotFound))
async def list_definition_versions(
    access: ReadRuns, definition_id: DefinitionId, query: Paging
) -> Page[DefinitionVersion]:
    """List the last 100 versions of a workflow definition, newest first. Sort by `version`."""
    page = await definition_service.list_versions(access.conn, access.workspace_id, definition_id, query.page)
    return Page([await _name_scopes(access, row) for row in page.items], page.next)


@router.delete("/definitions/{definition_id}", responses=problems(NotFound))
async def delete_definition(
    access: WriteRuns, definition_id: DefinitionId, reason: ReasonQuery = None
) -> SavedDefinition:
    """Delete a saved workflow definition. Runs that have already started from it continue."""
    audit = access.audit_context(reason)
    row = await definition_service.delete_definition(access.conn, access.workspace_id, definition_id, audit)
    return await _name_scopes(access, row)


@router.get("/releases")
async def list_releases(
    access: ReadRuns, resources: AppResources, query: Annotated[ReleaseQuery, Query()]
) -> Items[ReleaseSummary]:
    """List the releases of this workspace's applications, with their workers and open runs."""
    async with resources.system_connection(access.workspace_id) as conn:
        return Items(items=await queries.list_releases(conn, access.workspace_id, is_complete=query.all))


@router.post("/releases/rollback", responses=problems(NotFound, Conflict))
async def roll_back(access: WorkspaceAdmin, resources: AppResources, body: Rollback) -> RolledBack:
    """Make another release of an application current in this workspace. Open runs keep their release."""
    audit = access.audit_context(body.reason)
    async with resources.system_connection(access.workspace_id) as conn:
        async with conn.transaction():
            (release,) = await activation.roll_back(
                conn, access.workspace_id, body.application, body.to, audit
            )
        found = await check.check_release(conn, access.workspace_id, release.name)
    return RolledBack(release=release.name, check=found.to_check())


@router.post("/releases/rollback/preview", responses=problems(NotFound, Conflict))
async def preview_rollback(access: WorkspaceAdmin, resources: AppResources, body: Rollback) -> ActionPlan:
    """Show which release a rollback would make current, and what that cannot run. This changes nothing."""
    audit = access.audit_context(body.reason)
    async with resources.system_connection(access.workspace_id) as conn:
        return await rollbacks.plan_rollback(conn, access.workspace_id, body.application, body.to, audit)


@router.post("/releases/hand-over", responses=problems(NotFound))
async def hand_over(access: WorkspaceAdmin, resources: AppResources, body: HandOver) -> HandedOver:
    """Give one application's workflow to another application. Open runs keep their release."""
    audit = access.audit_context(body.reason)
    async with resources.system_connection(access.workspace_id) as conn, conn.transaction():
        release = await activation.hand_over(conn, access.workspace_id, body.workflow, body.to, audit)
    return HandedOver(release=release.name)


@router.post("/releases/check", responses=problems(Conflict))
async def check_code(access: ReadRuns, resources: AppResources, body: CodeToCheck) -> ReleaseCheck:
    """List the open runs and waiting tasks that a version of an application could not continue.

    This changes nothing. It also needs the permission `work_items:read`.
    """
    access.principal.require(Permission.WORK_ITEMS_READ)
    async with resources.system_connection(access.workspace_id) as conn:
        return await check.check_candidate(conn, access.workspace_id, body.to_candidate())


@router.post("/releases/check/values", responses=problems(Conflict))
async def list_values_to_check(
    access: ReadRuns, resources: AppResources, body: ValuesToCheck
) -> StoredValues:
    """Get the stored values that a version of an application would have to read in some runs.

    This changes nothing. It also needs the permission `work_items:read`.
    """
    access.principal.require(Permission.WORK_ITEMS_READ)
    async with resources.system_connection(access.workspace_id) as conn:
        runs = await check.describe_values(conn, access.workspace_id, body.to_candidate(), body.run_ids)
    return StoredValues(runs=[each.model_dump(mode="json") for each in runs])


@router.post("/platform/releases/rollback", responses=problems(NotFound, Conflict))
async def roll_back_everywhere(access: PlatformAdmin, resources: AppResources, body: Rollback) -> RolledBack:
    """Make another release current, in every workspace that has that release of the application."""
    audit = access.audit_context(body.reason)
    async with resources.system_connection(None) as conn, conn.transaction():  # The check must not delay it.
        releases = await activation.roll_back(conn, None, body.application, body.to, audit)
    found = await check.check_everywhere(access.conn, {each.workspace_id: each.name for each in releases})
    return RolledBack(release=releases[0].name, check=found)


@router.post("/platform/releases/rollback/preview", responses=problems(NotFound, Conflict))
async def preview_rollback_everywhere(
    access: PlatformAdmin, resources: AppResources, body: Rollback
) -> ActionPlan:
    """Show what a rollback in every workspace would do. This changes nothing."""
    audit = access.audit_context(body.reason)
    async with resources.system_connection(None) as conn:
        return await rollbacks.plan_rollback(conn, None, body.application, body.to, audit)


@router.get("/held-events")
async def list_held_events(access: ReadRuns) -> Items[HeldEvents]:
    """Count, by workflow, the waiting events whose workflow or trigger a release has removed."""
    return Items(items=await held_events.list_held_events(access.conn, access.workspace_id))


@router.delete("/held-events/{definition_id}", responses=problems(NotFound))
async def discard_held_events(
    access: WriteRuns, definition_id: DefinitionId, reason: ReasonQuery = None
) -> HeldEvents:
    """Discard a workflow's held events, so that they start no run even if a release brings it back."""
    audit = access.audit_context(reason)
    return await held_events.discard_held_events(access.conn, access.workspace_id, definition_id, audit)


async def _name_scopes[RowT: SavedDefinition | DefinitionVersion | WorkflowSummary](
    access: Access, row: RowT
) -> RowT:
    """Replace the stored IDs in the scopes of a definition's triggers with names."""
    for trigger in cast("list[Any]", row.body.get("on", [])):
        if isinstance(trigger, dict) and "scope" in trigger:
            named = await name_scope(access.conn, access.workspace_id, Scope(**trigger["scope"]))
            trigger["scope"] = named.as_json()
    return row
