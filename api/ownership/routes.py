"""Routes for the origins, tags and notes of hosts, and for related domains."""

from typing import Annotated
from uuid import UUID

from fastapi import Path, Query

from api.dependencies import ReadInventory, WriteTargets
from api.ownership.schemas import (
    AnnotateHostRequest,
    DecideDomainsRequest,
    RelatedDomainQuery,
)
from api.problems import problems
from api.routers import create_router
from api.schemas import Items
from api.targets.schemas import UpdateTagsRequest, UpdateTagsResult
from runlane.core.errors import Conflict, NotFound
from runlane.db.pagination import Page
from runlane.inventory import annotations, related_domains
from runlane.inventory.annotations import HostAnnotations
from runlane.inventory.merging import origins
from runlane.inventory.merging.origins import Origin
from runlane.inventory.related_domains import RelatedDomain
from runlane.inventory.targets.service import TagUpdate

router = create_router("inventory")

HostId = Annotated[UUID, Path(description="The host's ID.")]


@router.get("/hosts/{host_id}/origins", responses=problems(NotFound))
async def list_host_origins(access: ReadInventory, host_id: HostId) -> Items[Origin]:
    """List how and when a host was found."""
    return Items(items=await origins.list_origins(access.conn, access.workspace_id, host_id))


@router.post("/hosts/tags", responses=problems(NotFound))
async def update_host_tags(access: WriteTargets, body: UpdateTagsRequest) -> UpdateTagsResult:
    """Add and remove tags on the hosts that `scope` selects now. Idempotent."""
    request, audit = TagUpdate(body.scope, body.add, body.remove), access.audit_context(body.reason)
    return UpdateTagsResult(
        changed=await annotations.tag_hosts(access.conn, access.workspace_id, request, audit)
    )


@router.post("/hosts/{host_id}/annotations", responses=problems(NotFound))
async def annotate_host(access: WriteTargets, host_id: HostId, body: AnnotateHostRequest) -> HostAnnotations:
    """Set a host's tags or note."""
    audit = access.audit_context(body.reason)
    return await annotations.annotate_host(
        access.conn, access.workspace_id, host_id, audit, tags=body.tags, note=body.note
    )


@router.get("/related-domains")
async def list_related_domains(
    access: ReadInventory, query: Annotated[RelatedDomainQuery, Query()]
) -> Page[RelatedDomain]:
    """List domains from certificates and redirects. Sort by `confidence`, `created_at` or `value`."""
    return await related_domains.list_related_domains(
        access.conn, access.workspace_id, query.status, query.page
    )


@router.post("/related-domains/accept", responses=problems(NotFound, Conflict))
async def accept_related_domains(access: WriteTargets, body: DecideDomainsRequest) -> Items[RelatedDomain]:
    """Make related domains targets, so that they can be scanned. Either all change or none. Idempotent."""
    audit = access.audit_context(body.reason)
    domains = await related_domains.accept_domains(access.conn, access.workspace_id, body.domains, audit)
    return Items(items=domains)


@router.post("/related-domains/reject", responses=problems(NotFound, Conflict))
async def reject_related_domains(access: WriteTargets, body: DecideDomainsRequest) -> Items[RelatedDomain]:
    """Never suggest these domains again. Either all change or none. Idempotent."""
    audit = access.audit_context(body.reason)
    domains = await related_domains.reject_domains(access.conn, access.workspace_id, body.domains, audit)
    return Items(items=domains)
