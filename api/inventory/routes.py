"""Routes for hosts, services, URLs, findings and screenshots."""

from dataclasses import replace
from typing import Annotated
from uuid import UUID

import structlog
from fastapi import BackgroundTasks, Path, Query, Response

from api.dependencies import Access, AppResources, Paging, ReadInventory, WriteInventory
from api.inventory.schemas import (
    BulkTriageRequest,
    EntryQuery,
    FindingDetail,
    FindingFilters,
    FindingQuery,
    InventoryQuery,
    ServiceDetail,
    ServiceQuery,
    TicketRequest,
    TriageRequest,
    TriageResponse,
)
from api.openapi import binary_response
from api.problems import problems
from api.routers import create_router
from api.schemas import ReasonQuery
from runlane.alerts.integrations import tickets
from runlane.alerts.integrations.tickets import FindingTicket
from runlane.clients.storage import CorruptObject
from runlane.core.errors import Conflict, NotFound, Unavailable
from runlane.core.read_models import get_values
from runlane.db.pagination import Page
from runlane.db.project_limits import whole_workspace
from runlane.inventory import deletion
from runlane.inventory.deletion import DeletedHost
from runlane.inventory.findings import triage
from runlane.inventory.findings.lifecycle import FindingStatus
from runlane.inventory.findings.triage import FindingActivity
from runlane.inventory.lists import finding_groups, queries
from runlane.inventory.lists.finding_groups import FindingGroup
from runlane.inventory.lists.queries import Finding, Host, Screenshot, Service, Url
from runlane.knowledge.documents.queries import find_subjects
from runlane.knowledge.exposures.coverage import describe_service, has_exploitation_data
from runlane.registry.scans import rescans
from runlane.workspaces.api_keys import Permission

log = structlog.get_logger(__name__)
router = create_router("inventory")


InventoryParams = Annotated[InventoryQuery, Query()]


@router.get("/hosts", responses=problems(NotFound))
async def list_hosts(access: ReadInventory, query: InventoryParams) -> Page[Host]:
    """List discovered names and IP addresses. Sort by `created_at`, `last_seen` or `value`.

    Sorting by `risk` lists only the hosts that have an open finding, in the order of their riskiest one.
    """
    return await queries.list_assets(access.conn, access.workspace_id, query.filters, query.page)


@router.delete("/hosts/{host_id}", responses=problems(NotFound, Conflict))
async def delete_host(
    access: WriteInventory,
    resources: AppResources,
    background: BackgroundTasks,
    host_id: Annotated[UUID, Path(description="The host's ID.")],
    reason: ReasonQuery = None,
) -> DeletedHost:
    """Delete a host with its services, URLs, screenshots and findings.

    This fails while its target is being scanned. A later run can discover the host again.
    """
    deleted = await deletion.delete_asset(
        access.conn, access.workspace_id, host_id, access.audit_context(reason)
    )

    async def delete_images() -> None:
        try:
            await resources.screenshots.discard(deleted.screenshot_keys)
        except Unavailable as error:
            log.warning("screenshots_left_for_sweep", host_id=str(host_id), error=error.detail)

    background.add_task(delete_images)
    return deleted


@router.get("/services", responses=problems(NotFound))
async def list_services(access: ReadInventory, query: Annotated[ServiceQuery, Query()]) -> Page[Service]:
    """List open ports and their services. Sort by `created_at`, `last_seen` or `port`.

    Sorting by `certificate_expiry` lists only the services that have a TLS certificate.
    """
    return await queries.list_services(
        access.conn, access.workspace_id, query.filters, query.page, per_host=query.per_host
    )


@router.get("/services/{service_id}", responses=problems(NotFound))
async def get_service(
    access: ReadInventory, service_id: Annotated[UUID, Path(description="The service's ID.")]
) -> ServiceDetail:
    """Get a service with its certificate and its latest HTTP headers, redirects and favicon hash."""
    service = await queries.get_service(access.conn, access.workspace_id, service_id)
    coverage = await describe_service(access.conn, access.workspace_id, service_id)
    response = await queries.get_response(access.conn, access.workspace_id, service)
    return ServiceDetail(**get_values(service), response=response, advisory_coverage=coverage)


@router.get("/urls", responses=problems(NotFound))
async def list_urls(access: ReadInventory, query: InventoryParams) -> Page[Url]:
    """List crawled URLs. Sort by `created_at` or `last_seen`."""
    return await queries.list_urls(access.conn, access.workspace_id, query.filters, query.page)


@router.get("/findings", responses=problems(NotFound))
async def list_findings(access: ReadInventory, query: Annotated[FindingQuery, Query()]) -> Page[Finding]:
    """List findings and exposures, by default the open ones.

    Sort by `risk` (open, exploited, severity, EPSS), `severity`, `created_at`, `last_seen`, `due`,
    `project` or the state of the `ticket`.
    """
    return await queries.list_findings(
        access.conn, access.workspace_id, query.resolve(access.principal), query.page
    )


@router.get("/findings/groups", responses=problems(NotFound))
async def list_finding_groups(
    access: ReadInventory, query: Annotated[FindingQuery, Query()]
) -> Page[FindingGroup]:
    """List findings grouped by check, and exposures by upgrade. Sort by `risk` or `findings`."""
    filters = query.resolve(access.principal)
    page = await finding_groups.list_groups(access.conn, access.workspace_id, filters, query.page)
    if await has_exploitation_data(access.conn, access.workspace_id):
        return page
    return replace(page, items=[replace(each, exploited=each.exploited or None) for each in page.items])


@router.get("/findings/counts", responses=problems(NotFound))
async def count_findings(
    access: ReadInventory, query: Annotated[FindingFilters, Query()]
) -> finding_groups.FindingCounts:
    """Count the matching findings, in all and for each value of the main filters.

    `exploited` is null if no data says what is exploited.
    """
    filters = query.resolve(access.principal)
    counts = await finding_groups.count_findings(access.conn, access.workspace_id, filters)
    if await has_exploitation_data(access.conn, access.workspace_id):
        return counts
    return replace(counts, exploited=counts.exploited or None)


@router.get("/findings/{finding_id}", responses=problems(NotFound))
async def get_finding(
    access: ReadInventory, finding_id: Annotated[UUID, Path(description="The finding's ID.")]
) -> FindingDetail:
    """Get a finding with its evidence, remediation advice and advisory information about its CVEs."""
    row = await queries.get_finding(access.conn, access.workspace_id, finding_id)
    advisories = await find_subjects(access.conn, access.workspace_id, row.cve)
    found = await tickets.list_tickets(access.conn, access.workspace_id, [row])
    return FindingDetail(**get_values(row), advisories=advisories, tickets=found)


@router.post("/findings/{finding_id}/tickets", status_code=202, responses=problems(NotFound, Conflict))
async def request_ticket(
    access: WriteInventory,
    finding_id: Annotated[UUID, Path(description="The finding's ID.")],
    body: TicketRequest,
) -> FindingTicket:
    """Create a finding's ticket unless it has one, or link an existing ticket in its place.

    The tracker is contacted after the response. Get the finding to see the ticket's URL or the error.
    """
    return await tickets.request_ticket(
        access.conn, access.workspace_id, finding_id, access.audit_context(None), body.integration, body.link
    )


@router.get("/findings/{finding_id}/timeline", responses=problems(NotFound))
async def list_finding_activity(
    access: ReadInventory, finding_id: Annotated[UUID, Path(description="The finding's ID.")], query: Paging
) -> Page[FindingActivity]:
    """List the comments on a finding and the changes since it was first seen, newest first."""
    await queries.get_finding(access.conn, access.workspace_id, finding_id)
    return await triage.list_activity(access.conn, access.workspace_id, finding_id, query.page)


@router.post("/findings/triage", responses=problems(NotFound))
async def triage_findings(access: WriteInventory, body: BulkTriageRequest) -> TriageResponse:
    """Triage up to 1,000 findings by ID, or up to 10,000 by filter. Either all change or none."""
    ids = body.findings
    if body.filter is not None:
        access.principal.require(Permission.INVENTORY_READ)
        ids = await finding_groups.find_matches(
            access.conn, access.workspace_id, body.filter.resolve(access.principal)
        )
    return await _triage(access, body, ids)


@router.post("/findings/{finding_id}/triage", responses=problems(NotFound))
async def triage_finding(
    access: WriteInventory,
    finding_id: Annotated[UUID, Path(description="The finding's ID.")],
    body: TriageRequest,
) -> TriageResponse:
    """Set a finding's status, severity, assignee or due date, or comment on it.

    Later runs change only the status. Reporting a fix starts a retest.
    """
    return await _triage(access, body, [finding_id])


async def _triage(access: Access, body: TriageRequest, findings: list[UUID]) -> TriageResponse:
    conn, audit = access.conn, access.audit_context(body.reason)
    changes = body.resolve(access.principal)
    changed = await triage.update_findings(conn, access.workspace_id, findings, changes, audit, body.comment)
    if body.status is FindingStatus.RESOLVED:
        async with whole_workspace(conn):  # All of the workspace's policies apply to the runs.
            await rescans.retest_reported(conn, findings[: rescans.MAX_AUTOMATIC_RETESTS], audit)
    return TriageResponse(changed=changed)


@router.get("/screenshots", responses=problems(NotFound))
async def list_screenshots(access: ReadInventory, query: Annotated[EntryQuery, Query()]) -> Page[Screenshot]:
    """List screenshots of web services. Sort by `created_at` or `observed_at`."""
    return await queries.list_screenshots(access.conn, access.workspace_id, query.filters, query.page)


@router.get(
    "/screenshots/{screenshot_id}/image",
    response_class=Response,
    responses=binary_response("image/png") | problems(NotFound, Conflict),
)
async def download_screenshot(
    access: ReadInventory,
    resources: AppResources,
    screenshot_id: Annotated[UUID, Path(description="The screenshot's ID.")],
) -> Response:
    """Download a screenshot as a PNG image."""
    stored = await queries.get_screenshot(access.conn, access.workspace_id, screenshot_id)
    try:
        png = await resources.screenshots.load(
            stored.object_key, size_bytes=stored.size_bytes, sha256=stored.sha256
        )
    except CorruptObject as error:
        detail = f"Screenshot '{screenshot_id}' is missing or corrupt. Scan the host again."
        raise Conflict(detail, code="screenshot.unreadable") from error
    # The content is untrusted, so browsers must treat it only as an image.
    headers = {"X-Content-Type-Options": "nosniff", "Content-Security-Policy": "sandbox"}
    return Response(png, media_type="image/png", headers=headers)
