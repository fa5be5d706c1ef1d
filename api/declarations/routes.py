"""Routes for declarations of intended exposure."""

from dataclasses import replace
from typing import Annotated
from uuid import UUID

from fastapi import Path, Query

from api.declarations.schemas import (
    DecidedPorts,
    Declaration,
    Declarations,
    NewDeclaration,
    PortDecisions,
    SavedDeclaration,
)
from api.dependencies import ReadInventory, ReadRuns, WritePolicies
from api.inventory.schemas import EntryQuery
from api.problems import problems
from api.routers import create_router
from api.schemas import ReasonQuery
from runlane.core.errors import Conflict, NotFound
from runlane.db.pagination import Page
from runlane.inventory.intents import Rule
from runlane.registry.policies import declarations
from runlane.registry.policies.declarations import OpenPort
from runlane.workspaces.api_keys import Permission

router = create_router("declarations")

DeclarationId = Annotated[UUID, Path(description="The declaration's id.")]


@router.get("/declarations")
async def list_declarations(access: ReadRuns) -> Declarations:
    """List the declarations of what hosts are intended to expose."""
    rows = await declarations.list_declarations(access.conn, access.workspace_id)
    return Declarations.model_validate({"items": rows})


@router.put("/declarations", responses=problems(NotFound, Conflict))
async def set_declaration(access: WritePolicies, body: NewDeclaration) -> SavedDeclaration:
    """Declare what the hosts of a scope may expose. It replaces a declaration with the same scope.

    The violations are listed only for a caller with the permission `inventory:read`.
    """
    rule, audit = Rule(body.ports, body.requires_login, body.public_paths), access.audit_context(body.reason)
    saved = await declarations.set_declaration(
        access.conn, access.workspace_id, body.scope, body.network, rule, audit
    )
    may_see = access.principal.has(Permission.INVENTORY_READ)
    return SavedDeclaration.model_validate(saved if may_see else replace(saved, violations=[]))


@router.delete("/declarations/{declaration_id}", responses=problems(NotFound))
async def delete_declaration(
    access: WritePolicies, declaration_id: DeclarationId, reason: ReasonQuery = None
) -> Declaration:
    """Delete a declaration. The findings that only it caused end, and do not count as fixed."""
    row = await declarations.delete_declaration(
        access.conn, access.workspace_id, declaration_id, access.audit_context(reason)
    )
    return Declaration.model_validate(row)


@router.get("/open-ports", responses=problems(NotFound))
async def list_open_ports(access: ReadInventory, query: Annotated[EntryQuery, Query()]) -> Page[OpenPort]:
    """List each host's open TCP ports, compared with its declarations."""
    return await declarations.list_open_ports(access.conn, access.workspace_id, query.filters, query.page)


@router.post("/open-ports/decisions", responses=problems(NotFound))
async def decide_ports(access: WritePolicies, body: PortDecisions) -> DecidedPorts:
    """Accept ports as intended, or mark them as private.

    It changes only their own hosts, and takes precedence over the declarations. The ports are returned only
    to a caller with the permission `inventory:read`.
    """
    rows = await declarations.decide(
        access.conn, access.workspace_id, body.services, body.choice, access.audit_context(body.reason)
    )
    return DecidedPorts(items=rows if access.principal.has(Permission.INVENTORY_READ) else [])
