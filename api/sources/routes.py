"""Routes for sources of hosts."""

from dataclasses import replace
from typing import Annotated, Final
from uuid import UUID

from fastapi import Path, Query, Request

from api.dependencies import Access, AppResources, Paging, ReadTargets, WriteTargets
from api.problems import problems
from api.routers import create_router
from api.schemas import ReasonQuery
from api.sources.schemas import NewSource, RecordQuery, SourceUpload
from runlane.alerts.integrations.transports.masking import mask_url
from runlane.clients.egress_policy import EgressPolicy
from runlane.core.errors import Conflict, NotFound, TooLarge
from runlane.db.pagination import Page
from runlane.inventory.sources import marks, service
from runlane.inventory.sources.marks import SourceRecord
from runlane.inventory.sources.model import SourceKind
from runlane.inventory.sources.service import Source
from runlane.workspaces.api_keys import Permission

router = create_router("sources")

SourceId = Annotated[UUID, Path(description="The source's ID.")]
_FILE: Final = {"content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}}


@router.get("/sources")
async def list_sources(access: ReadTargets, query: Paging) -> Page[Source]:
    """List the sources of hosts, sorted by `created_at` or `name`."""
    page = await service.list_sources(access.conn, access.workspace_id, query.page)
    return Page([_mask(access, each) for each in page.items], page.next)


@router.put("/sources", responses=problems(NotFound, Conflict))
async def save_source(access: WriteTargets, resources: AppResources, body: NewSource) -> Source:
    """Create a source or replace the settings of the one with this name, and start a sync.

    A source with a `secret` also needs the permission `secrets:write`, because the secret is sent to its URL.
    """
    return await save(access, resources, body)


@router.post(
    "/sources/uploads", responses=problems(NotFound, Conflict, TooLarge), openapi_extra={"requestBody": _FILE}
)
async def upload_source(
    access: WriteTargets, resources: AppResources, query: Annotated[SourceUpload, Query()], request: Request
) -> Source:
    """Create or replace a source from a zone file or a list of hosts, and start a sync.

    Send the file, up to 16 MiB, as the request body.
    """
    return await save(access, resources, query, await request.body())


async def save(
    access: Access, resources: AppResources, body: NewSource | SourceUpload, file: bytes | None = None
) -> Source:
    source = service.NewSource(**body.model_dump(exclude={"kind"}), kind=SourceKind(body.kind), file=file)
    if source.secret:
        access.principal.require(Permission.SECRETS_WRITE)
    policy = EgressPolicy.from_settings(
        resources.settings.outbound_allowed_networks, resources.settings.platform_urls
    )
    return await service.save_source(
        access.conn, access.workspace_id, source, policy, access.audit_context(None)
    )


@router.get("/sources/{source_id}", responses=problems(NotFound))
async def get_source(access: ReadTargets, source_id: SourceId) -> Source:
    """Get a source and the result of its last sync."""
    return _mask(access, await service.get_source(access.conn, access.workspace_id, source_id))


def _mask(access: Access, source: Source) -> Source:
    is_shown = not source.url or access.principal.has(Permission.TARGETS_WRITE)
    return source if is_shown else replace(source, url=mask_url(str(source.url)))


@router.get("/sources/{source_id}/records", responses=problems(NotFound))
async def list_source_records(
    access: ReadTargets, source_id: SourceId, query: Annotated[RecordQuery, Query()]
) -> Page[SourceRecord]:
    """List the records of a source's last stored sync, sorted by `created_at` or `name`."""
    await service.get_source(access.conn, access.workspace_id, source_id)
    return await marks.list_records(access.conn, access.workspace_id, source_id, query.mark, query.page)


@router.post("/sources/{source_id}/sync", status_code=202, responses=problems(NotFound))
async def sync_source(access: WriteTargets, source_id: SourceId) -> Source:
    """Start a sync now, unless one is waiting or running."""
    return await service.request_sync(access.conn, access.workspace_id, source_id, access.audit_context(None))


@router.delete("/sources/{source_id}", responses=problems(NotFound))
async def delete_source(access: WriteTargets, source_id: SourceId, reason: ReasonQuery = None) -> Source:
    """Delete a source and its records. Hosts and targets are kept."""
    return await service.delete_source(
        access.conn, access.workspace_id, source_id, access.audit_context(reason)
    )
