"""Routes for assets, services, URLs, findings and screenshots."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path, Query, Response

from api.dependencies import Access, AppResources, ReadInventory, WriteInventory
from api.inventory.schemas import (
    Asset,
    Finding,
    FindingQuery,
    FindingsJudged,
    InventoryQuery,
    Judgement,
    Judgements,
    Screenshot,
    ScreenshotQuery,
    Service,
    Url,
)
from api.openapi import binary_response
from api.problems import problems
from api.schemas import PageOf
from runlane.core.errors import Conflict, NotFound
from runlane.registry.inventory import queries as inventory_queries
from runlane.registry.inventory.triage import judge
from runlane.storage import CorruptObject

router = APIRouter(tags=["inventory"])


Wanted = Annotated[InventoryQuery, Query()]


@router.get("/assets")
async def list_assets(access: ReadInventory, query: Wanted) -> PageOf[Asset]:
    """Lists names and addresses; sorts by `created_at`, `last_seen` or `value`."""
    page = await inventory_queries.list_assets(access.conn, access.workspace_id, query.wanted, query.page)
    return PageOf[Asset].model_validate(page, from_attributes=True)


@router.get("/services")
async def list_services(access: ReadInventory, query: Wanted) -> PageOf[Service]:
    """Lists open ports and what answers there; sorts by `created_at`, `last_seen` or `port`."""
    page = await inventory_queries.list_services(access.conn, access.workspace_id, query.wanted, query.page)
    return PageOf[Service].model_validate(page, from_attributes=True)


@router.get("/urls")
async def list_urls(access: ReadInventory, query: Wanted) -> PageOf[Url]:
    """Lists URLs; sorts by `created_at` or `last_seen`."""
    page = await inventory_queries.list_urls(access.conn, access.workspace_id, query.wanted, query.page)
    return PageOf[Url].model_validate(page, from_attributes=True)


@router.get("/findings")
async def list_findings(access: ReadInventory, query: Annotated[FindingQuery, Query()]) -> PageOf[Finding]:
    """Lists findings; sorts by `created_at`, `last_seen` or `severity`."""
    page = await inventory_queries.list_findings(access.conn, access.workspace_id, query.wanted, query.page)
    return PageOf[Finding].model_validate(page, from_attributes=True)


@router.post("/findings/status", responses=problems(NotFound))
async def triage_findings(access: WriteInventory, body: Judgements) -> FindingsJudged:
    """Says how findings are, all of them or, if one is not there, none. Repeatable."""
    return await _judge(access, body, body.findings)


@router.post("/findings/{finding_id}/status", responses=problems(NotFound))
async def triage_finding(
    access: WriteInventory, finding_id: Annotated[UUID, Path(description="id of a finding")], body: Judgement
) -> FindingsJudged:
    """Says how a finding is. Scans that see it again leave it so; what is resolved they open again."""
    return await _judge(access, body, [finding_id])


async def _judge(access: Access, body: Judgement, findings: list[UUID]) -> FindingsJudged:
    conn, audit = access.conn, access.act(body.reason)
    return FindingsJudged(changed=await judge(conn, access.workspace_id, findings, body.status, audit))


@router.get("/screenshots")
async def list_screenshots(
    access: ReadInventory, query: Annotated[ScreenshotQuery, Query()]
) -> PageOf[Screenshot]:
    """Lists screenshots of web services; sorts by `created_at` or `observed_at`."""
    page = await inventory_queries.list_screenshots(
        access.conn, access.workspace_id, query.wanted, query.page
    )
    return PageOf[Screenshot].model_validate(page, from_attributes=True)


@router.get(
    "/screenshots/{screenshot_id}/image",
    response_class=Response,
    responses=binary_response("image/png") | problems(NotFound, Conflict),
)
async def download_screenshot(
    access: ReadInventory,
    opened: AppResources,
    screenshot_id: Annotated[UUID, Path(description="id of a screenshot")],
) -> Response:
    """Downloads a screenshot."""
    stored = await inventory_queries.find_screenshot(access.conn, access.workspace_id, screenshot_id)
    try:
        png = await opened.screenshots.load(stored.key, size_bytes=stored.size_bytes, sha256=stored.sha256)
    except CorruptObject as error:
        raise Conflict("the screenshot cannot be read", code="screenshot.unreadable") from error
    # a hostile host has drawn it: it is an image and nothing else
    headers = {"X-Content-Type-Options": "nosniff", "Content-Security-Policy": "sandbox"}
    return Response(png, media_type="image/png", headers=headers)
