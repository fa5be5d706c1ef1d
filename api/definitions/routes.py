"""Routes for scan definitions and configuration profiles."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path

from api.definitions.schemas import DefinitionVersion, NewDefinition, NewProfile, Profile, SavedDefinition
from api.dependencies import Paging, ReadRuns, WriteRuns
from api.problems import problems
from api.schemas import PageOf, ReasonQuery
from runlane.core.errors import Conflict, NotFound
from runlane.registry.definitions import profiles
from runlane.registry.definitions import service as definition_service

router = APIRouter(tags=["definitions"])

DefinitionId = Annotated[UUID, Path(description="id of a saved definition")]


@router.put("/definitions", responses=problems(Conflict))
async def save_definition(access: WriteRuns, body: NewDefinition) -> SavedDefinition:
    """Saves a definition under its name, as a new version if there is one of that name."""
    conn, workspace_id = access.conn, access.workspace_id
    definition = await definition_service.read_definition(conn, workspace_id, body.definition)
    row = await definition_service.save_definition(conn, workspace_id, definition, access.act(None))
    return SavedDefinition.model_validate(row)


@router.get("/definitions")
async def list_definitions(access: ReadRuns, query: Paging) -> PageOf[SavedDefinition]:
    """Lists saved definitions; sorts by `created_at` or `name`."""
    page = await definition_service.list_definitions(access.conn, access.workspace_id, query.page)
    return PageOf[SavedDefinition].model_validate(page, from_attributes=True)


@router.get("/definitions/{definition_id}", responses=problems(NotFound))
async def get_definition(access: ReadRuns, definition_id: DefinitionId) -> SavedDefinition:
    """Shows a saved definition in its newest version."""
    row = await definition_service.get_definition(access.conn, access.workspace_id, definition_id)
    return SavedDefinition.model_validate(row)


@router.get("/definitions/{definition_id}/versions", responses=problems(NotFound))
async def list_definition_versions(
    access: ReadRuns, definition_id: DefinitionId, query: Paging
) -> PageOf[DefinitionVersion]:
    """Lists the last 100 versions of a saved definition, the newest first; sorts by `version`."""
    await definition_service.get_definition(access.conn, access.workspace_id, definition_id)
    page = await definition_service.list_versions(access.conn, access.workspace_id, definition_id, query.page)
    return PageOf[DefinitionVersion].model_validate(page, from_attributes=True)


@router.delete("/definitions/{definition_id}", responses=problems(NotFound))
async def delete_definition(
    access: WriteRuns, definition_id: DefinitionId, reason: ReasonQuery = None
) -> SavedDefinition:
    """Deletes a saved definition; its runs go on."""
    audit = access.act(reason)
    row = await definition_service.delete_definition(access.conn, access.workspace_id, definition_id, audit)
    return SavedDefinition.model_validate(row)


ProfileId = Annotated[UUID, Path(description="id of a profile")]


@router.put("/config-profiles", responses=problems(Conflict))
async def save_config_profile(access: WriteRuns, body: NewProfile) -> Profile:
    """Saves options under a tool and a name; runs that have begun keep what they began with."""
    request = profiles.NewProfile(access.workspace_id, body.tool, body.name, body.options)
    row = await profiles.save_profile(access.conn, request, access.act(body.reason))
    return Profile.model_validate(row)


@router.get("/config-profiles")
async def list_config_profiles(access: ReadRuns, query: Paging) -> PageOf[Profile]:
    """Lists profiles; sorts by `created_at`, `name` or `tool`."""
    page = await profiles.list_profiles(access.conn, access.workspace_id, query.page)
    return PageOf[Profile].model_validate(page, from_attributes=True)


@router.delete("/config-profiles/{profile_id}", responses=problems(NotFound))
async def delete_config_profile(
    access: WriteRuns, profile_id: ProfileId, reason: ReasonQuery = None
) -> Profile:
    """Deletes a profile; a later start that names it is refused."""
    audit = access.act(reason)
    row = await profiles.delete_profile(access.conn, access.workspace_id, profile_id, audit)
    return Profile.model_validate(row)
