"""Routes for the advisory store."""

from typing import Annotated, Final
from uuid import UUID

from fastapi import Depends, Path, Query, Request

from api.advisories.schemas import (
    AdvisoryPack,
    AdvisorySettingsRequest,
    ClaimQuery,
    PatchRequest,
    PublicationQuery,
    PublicationRequest,
    QueuedWork,
    SearchQuery,
    SubjectQuery,
    UpgradeRequest,
)
from api.dependencies import (
    Access,
    AppResources,
    ReadAdvisories,
    WriteAdvisories,
    caller_with,
    open_access,
    require_workspace,
)
from api.problems import problems
from api.routers import create_router
from api.schemas import Name, ReasonQuery
from runlane.clients.egress_policy import EgressPolicy, ForbiddenEndpoint
from runlane.core.errors import Conflict, Invalid, NotFound
from runlane.db.pagination import Page
from runlane.knowledge import service
from runlane.knowledge.documents import patches, queries
from runlane.knowledge.documents.queries import (
    ArticleRow,
    ClaimRow,
    PublicationRow,
    SearchResults,
    SubjectDetail,
    SubjectRow,
)
from runlane.knowledge.pack import check_pack, default_pack_text
from runlane.knowledge.service import AdvisoryStatus, NewPublication
from runlane.knowledge.session import Session, read_session, write_session
from runlane.workspaces.api_keys import Permission, Principal

router = create_router("advisories")

PublicationId = Annotated[UUID, Path(description="The publication's ID.")]
SubjectName = Annotated[Name, Path(description="Any of the subject's IDs, such as a CVE or GHSA ID.")]

_FILE: Final = {"content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}}


async def _lock(access: Access) -> Session:
    return await write_session(access.conn, access.workspace_id)


async def _require_writer(
    principal: Annotated[Principal, caller_with(Permission.ADVISORIES_WRITE)],
) -> Principal:
    require_workspace(principal, Permission.ADVISORIES_WRITE)
    return principal


async def store_publication(access: Access, new: NewPublication) -> PublicationRow:
    publication_id = await service.add_publication(await _lock(access), new, access.audit_context(None))
    return await get_publication(access, publication_id)


@router.get("/advisories")
async def get_advisory_status(access: ReadAdvisories, resources: AppResources) -> AdvisoryStatus:
    """Get the advisory store's settings, language model token usage and amount of queued work."""
    return await service.get_status(access.conn, access.workspace_id, resources.settings.llm)


@router.post("/advisories/settings")
async def change_advisory_settings(
    principal: Annotated[Principal, Depends(_require_writer)],
    body: AdvisorySettingsRequest,
    request: Request,
    resources: AppResources,
) -> AdvisoryStatus:
    """Change the advisory store's settings.

    Setting a new `pack` reprocesses all documents in the background.
    """
    changes = body.model_dump(exclude_unset=True, exclude={"reason"})
    if body.pack is not None:  # This can take seconds, so it precedes the transaction.
        async with resources.uploads.acquire(principal.workspace_id):
            await check_pack(body.pack)
    async with open_access(request, principal, Permission.ADVISORIES_WRITE) as access:
        await service.configure(await _lock(access), changes, access.audit_context(body.reason))
        return await get_advisory_status(access, resources)


@router.get("/advisories/pack")
async def get_pack(access: ReadAdvisories) -> AdvisoryPack:
    """Get the pack: the YAML rules that say which facts the advisory store extracts from documents."""
    session = await read_session(access.conn, access.workspace_id)
    return AdvisoryPack(yaml=session.settings.pack or default_pack_text())


@router.post(
    "/advisories/uploads", status_code=202, responses=problems(Conflict), openapi_extra={"requestBody": _FILE}
)
async def upload_publication(
    access: WriteAdvisories, query: Annotated[PublicationRequest, Query()], request: Request
) -> PublicationRow:
    """Add the document in the request body, up to 16 MiB, to the advisory store.

    It is processed in the background. Poll the publication until its status is no longer `processing`.
    """
    return await store_publication(access, query.to_publication(await request.body()))


@router.post("/advisories/publications", status_code=202, responses=problems(Conflict))
async def add_publication(
    access: WriteAdvisories, body: PublicationRequest, resources: AppResources
) -> PublicationRow:
    """Add a URL to the advisory store. It is downloaded and processed now, and again every day."""
    settings = resources.settings
    try:
        EgressPolicy.from_settings(settings.outbound_allowed_networks, settings.platform_urls).validate_url(
            body.uri
        )
    except ForbiddenEndpoint as error:
        raise Invalid(str(error), code="advisory.uri", fields={"uri": str(error)}) from error
    return await store_publication(access, body.to_publication(None))


@router.get("/advisories/publications")
async def list_publications(
    access: ReadAdvisories, query: Annotated[PublicationQuery, Query()]
) -> Page[PublicationRow]:
    """List the advisory store's publications (files and URLs), most recently submitted first."""
    return await queries.list_publications(
        access.conn, access.workspace_id, query.page, status=query.status, uri=query.uri
    )


@router.get("/advisories/publications/{publication_id}", responses=problems(NotFound))
async def get_publication(access: ReadAdvisories, publication_id: PublicationId) -> PublicationRow:
    """Get a file or URL in the advisory store, with the outcome of its latest processing."""
    return await queries.get_publication(access.conn, access.workspace_id, publication_id)


@router.post(
    "/advisories/publications/{publication_id}/upgrade",
    status_code=202,
    responses=problems(NotFound, Conflict),
)
async def upgrade_publication(
    access: WriteAdvisories, publication_id: PublicationId, body: UpgradeRequest
) -> PublicationRow:
    """Make an advisory store document searchable, and optionally extract facts from it.

    Set `mode` to `retrieval` to index its text for search, or to `graph` to also extract facts.
    """
    await service.upgrade_publication(
        await _lock(access), publication_id, body.mode, access.audit_context(None)
    )
    return await get_publication(access, publication_id)


@router.delete("/advisories/publications/{publication_id}", responses=problems(NotFound))
async def delete_publication(
    access: WriteAdvisories, publication_id: PublicationId, reason: ReasonQuery = None
) -> PublicationRow:
    """Delete a file or URL from the advisory store, along with the information extracted from it.

    The advisory store's facts and the list of vulnerable services are updated in the background.
    """
    publication = await get_publication(access, publication_id)
    await service.remove_publication(await _lock(access), publication_id, access.audit_context(reason))
    return publication


@router.get("/advisories/search")
async def search_advisories(access: ReadAdvisories, query: Annotated[SearchQuery, Query()]) -> SearchResults:
    """Search the advisory store's subjects, such as CVEs, and the text of its documents."""
    return await queries.search(access.conn, access.workspace_id, query.q, query.limit)


@router.get("/advisories/subjects")
async def list_subjects(access: ReadAdvisories, query: Annotated[SubjectQuery, Query()]) -> Page[SubjectRow]:
    """List the subjects, such as CVEs, that the advisory store has facts about."""
    return await queries.list_subjects(
        access.conn,
        access.workspace_id,
        query.page,
        text=query.q or "",
        only_conflicts=query.conflicts,
        only_stale=query.stale,
    )


@router.get("/advisories/subjects/{subject}", responses=problems(NotFound))
async def get_subject(access: ReadAdvisories, subject: SubjectName) -> SubjectDetail:
    """Get the known facts about a subject such as a CVE, with their evidence and a wiki article."""
    return await queries.get_subject(access.conn, access.workspace_id, subject)


@router.get("/advisories/subjects/{subject}/articles/{revision}", responses=problems(NotFound))
async def get_article(
    access: ReadAdvisories, subject: SubjectName, revision: Annotated[int, Path(ge=1, lt=2**31)]
) -> ArticleRow:
    """Get one revision of the advisory store's wiki article about a subject."""
    return await queries.get_article(access.conn, access.workspace_id, subject, revision)


@router.get("/advisories/claims")
async def list_claims(access: ReadAdvisories, query: Annotated[ClaimQuery, Query()]) -> Page[ClaimRow]:
    """List claims: statements extracted from the advisory store's documents, such as a CVE's severity.

    Claims with the status `proposed` are waiting for review.
    """
    return await queries.list_claims(
        access.conn, access.workspace_id, query.page, subject=query.subject, status=query.status
    )


@router.post("/advisories/patches", status_code=202, responses=problems(NotFound, Conflict))
async def submit_patches(access: WriteAdvisories, body: PatchRequest) -> QueuedWork:
    """Submit patches: manual corrections to the advisory store. They are applied in the background.

    A patch can accept or retract a claim, override a fact, or add an alias for an advisory or product.
    """
    item_id = await patches.submit(await _lock(access), body.patches, access.audit_context(body.reason))
    return QueuedWork(item_id=item_id)


@router.post("/advisories/refresh", status_code=202)
async def refresh_advisories(access: WriteAdvisories) -> QueuedWork:
    """Run the advisory store's daily refresh now.

    The refresh downloads a new copy of each document that was added by URL. It also flags a fact as stale if
    no document has confirmed that fact for a long time.
    """
    item_id = await service.start_maintenance(await _lock(access), "refresh", access.audit_context(None))
    return QueuedWork(item_id=item_id)


@router.post("/advisories/reprocess", status_code=202)
async def reprocess_advisories(access: WriteAdvisories) -> QueuedWork:
    """Analyze all of the advisory store's documents again, with the current settings and language model."""
    item_id = await service.start_maintenance(await _lock(access), "reprocess", access.audit_context(None))
    return QueuedWork(item_id=item_id)
