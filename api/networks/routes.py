"""Routes for internal networks."""

from typing import Annotated
from uuid import UUID

from fastapi import Path, Response

from api.dependencies import Paging, ReadTargets, WriteWorkers
from api.etags import IfMatch, parse_if_match, with_etag
from api.networks.schemas import NetworkPatch, NewNetwork
from api.problems import problems
from api.routers import create_router
from api.schemas import ReasonQuery
from runlane.core.errors import Conflict, NotFound, PreconditionRequired, Stale
from runlane.db.pagination import Page
from runlane.inventory.targets import networks
from runlane.inventory.targets.networks import Network

router = create_router("networks")

NetworkId = Annotated[UUID, Path(description="The internal network's ID.")]


@router.get("/networks")
async def list_networks(access: ReadTargets, query: Paging) -> Page[Network]:
    """List internal networks, sorted by `created_at` or `name`."""
    return await networks.list_networks(access.conn, access.workspace_id, query.page)


@router.post("/networks", status_code=201, responses=problems(Conflict))
async def create_network(access: WriteWorkers, body: NewNetwork, response: Response) -> Network:
    """Create an internal network. Its CIDRs may overlap those of other networks, but not each other."""
    audit = access.audit_context(None)
    row = await networks.create_network(access.conn, access.workspace_id, body.name, body.cidrs, audit)
    return with_etag(response, row)


@router.get("/networks/{network_id}", responses=problems(NotFound))
async def get_network(access: ReadTargets, network_id: NetworkId, response: Response) -> Network:
    """Get an internal network."""
    row = await networks.get_network(access.conn, access.workspace_id, network_id)
    return with_etag(response, row)


@router.patch("/networks/{network_id}", responses=problems(NotFound, Conflict, Stale, PreconditionRequired))
async def update_network(
    access: WriteWorkers,
    network_id: NetworkId,
    body: NetworkPatch,
    response: Response,
    if_match: IfMatch = None,
) -> Network:
    """Rename an internal network or replace its CIDRs. Send its `ETag` in `If-Match`.

    New CIDRs do not affect jobs that are already running.
    """
    changes = networks.NetworkUpdate(parse_if_match(if_match), body.name, body.cidrs)
    audit = access.audit_context(None)
    row = await networks.update_network(access.conn, access.workspace_id, network_id, changes, audit)
    return with_etag(response, row)


@router.delete("/networks/{network_id}", responses=problems(NotFound, Conflict))
async def delete_network(access: WriteWorkers, network_id: NetworkId, reason: ReasonQuery = None) -> Network:
    """Delete an internal network.

    This fails if a target, worker, active API key, rate limit, exclusion or blackout window refers to it.
    """
    return await networks.delete_network(
        access.conn, access.workspace_id, network_id, access.audit_context(reason)
    )
