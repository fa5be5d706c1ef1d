"""The inventory: what scans have found."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path, Query
from pydantic import Field

from api.deps import Access, PageQuery, ReadInventory, WriteInventory
from api.inventory_schemas import (
    Asset,
    Finding,
    FindingsJudged,
    Judgement,
    Judgements,
    Service,
    Severity,
    Url,
)
from api.problems import problems
from api.schemas import PageOf
from runlane.db import inventory_queries
from runlane.db.inventory_queries import InventoryFilter
from runlane.db.judging import FindingStatus, judge
from runlane.errors import NotFound

router = APIRouter(tags=["inventory"])


class InventoryQuery(PageQuery):
    """Which part of the inventory."""

    target: UUID | None = Field(None, description="id of a target")
    asset: UUID | None = Field(None, description="id of an asset")
    run: UUID | None = Field(None, description="id of the run that saw it first")
    gone: bool = Field(False, description="also what later scans no longer saw")

    @property
    def wanted(self) -> InventoryFilter:
        """The filter as the queries know it."""
        return InventoryFilter(self.target, self.asset, self.run, self.gone)


class FindingQuery(PageQuery):
    """Which findings."""

    target: UUID | None = Field(None, description="id of a target")
    asset: UUID | None = Field(None, description="id of an asset")
    run: UUID | None = Field(None, description="id of the run that saw it first")
    severity: list[Severity] = Field(default_factory=list, max_length=5, description="may be repeated")
    status: list[FindingStatus] = Field(default_factory=list, max_length=5, description="may be repeated")

    @property
    def wanted(self) -> InventoryFilter:
        """The filter as the queries know it."""
        return InventoryFilter(self.target, self.asset, self.run, severity=self.severity, status=self.status)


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
    conn, act = access.conn, access.act(body.reason)
    return FindingsJudged(changed=await judge(conn, access.workspace_id, findings, body.status, act))
