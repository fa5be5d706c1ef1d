"""Routes for internal networks."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path, Response

from api.dependencies import Paging, ReadTargets, WriteWorkers
from api.etags import IfMatch, etag, version_in
from api.networks.schemas import Network, NetworkPatch, NewNetwork
from api.problems import problems
from api.schemas import PageOf, ReasonQuery
from runlane.core.errors import Conflict, NotFound, PreconditionRequired, Stale
from runlane.registry.targets import networks

router = APIRouter(tags=["networks"])

NetworkId = Annotated[UUID, Path(description="id of an internal network")]


@router.get("/networks")
async def list_networks(access: ReadTargets, query: Paging) -> PageOf[Network]:
    """Lists networks; sorts by `created_at` or `name`."""
    page = await networks.list_networks(access.conn, access.workspace_id, query.page)
    return PageOf[Network].model_validate(page, from_attributes=True)


@router.post("/networks", status_code=201, responses=problems(Conflict))
async def create_network(access: WriteWorkers, body: NewNetwork, response: Response) -> Network:
    """Makes a network. Its CIDRs do not overlap; those of another network may be the same."""
    made = await networks.create_network(
        access.conn, access.workspace_id, body.name, body.cidrs, access.act(None)
    )
    return _tagged(Network.model_validate(made), response)


@router.get("/networks/{network_id}", responses=problems(NotFound))
async def get_network(access: ReadTargets, network_id: NetworkId, response: Response) -> Network:
    """Shows one network."""
    found = await networks.get_network(access.conn, access.workspace_id, network_id)
    return _tagged(Network.model_validate(found), response)


@router.patch(
    "/networks/{network_id}",
    responses=problems(NotFound, Conflict, Stale, PreconditionRequired),
)
async def update_network(
    access: WriteWorkers,
    network_id: NetworkId,
    body: NetworkPatch,
    response: Response,
    if_match: IfMatch = None,
) -> Network:
    """Renames a network, or gives it other CIDRs for what begins from then on. `If-Match` is its `ETag`."""
    wanted = networks.NetworkUpdate(version_in(if_match), body.name, body.cidrs)
    done = await networks.update_network(
        access.conn, access.workspace_id, network_id, wanted, access.act(None)
    )
    return _tagged(Network.model_validate(done), response)


@router.delete("/networks/{network_id}", responses=problems(NotFound, Conflict))
async def delete_network(access: WriteWorkers, network_id: NetworkId, reason: ReasonQuery = None) -> Network:
    """Deletes a network that no target, worker, valid key or rule refers to."""
    audit = access.act(reason)
    done = await networks.delete_network(access.conn, access.workspace_id, network_id, audit)
    return Network.model_validate(done)


def _tagged(network: Network, response: Response) -> Network:
    response.headers["ETag"] = etag(network.version)
    return network
