"""Routes that scan one asset or finding again and report the outcome."""

from typing import Annotated
from uuid import UUID

from fastapi import Path

from api.dependencies import ReadInventory, WriteRuns
from api.problems import problems
from api.rescans.schemas import LatestRescan, LatestRetest
from api.routers import create_router
from api.runs.schemas import RunRef
from runlane.core.errors import Conflict, NotFound
from runlane.registry.runs import rescans

router = create_router("inventory")

AssetId = Annotated[UUID, Path(description="The asset's ID.")]
FindingId = Annotated[UUID, Path(description="The finding's ID.")]


@router.post("/assets/{asset_id}/rescan", status_code=202, responses=problems(NotFound, Conflict))
async def rescan_asset(access: WriteRuns, asset_id: AssetId) -> RunRef:
    """Repeat an asset's latest scan for that host alone. If a rescan is unfinished, return that one."""
    run = await rescans.plan_rescan(access.conn, access.workspace_id, asset_id)
    run_id, status = await rescans.start_once(access.conn, run, access.audit_context(None))
    return RunRef(run_id=run_id, status=status)


@router.get("/assets/{asset_id}/rescan", responses=problems(NotFound))
async def get_rescan(access: ReadInventory, asset_id: AssetId) -> LatestRescan:
    """Get what an asset's latest rescan found to have changed, and what it could not check."""
    rescan = await rescans.get_rescan(access.conn, access.workspace_id, asset_id)
    return LatestRescan.model_validate({"rescan": rescan})


@router.post("/findings/{finding_id}/retest", status_code=202, responses=problems(NotFound, Conflict))
async def retest_finding(access: WriteRuns, finding_id: FindingId) -> RunRef:
    """Repeat a finding's check, and resolve it if it is fixed. If a retest is unfinished, return that one."""
    run = await rescans.plan_retest(access.conn, access.workspace_id, finding_id)
    run_id, status = await rescans.start_once(access.conn, run, access.audit_context(None))
    return RunRef(run_id=run_id, status=status)


@router.get("/findings/{finding_id}/retest", responses=problems(NotFound))
async def get_retest(access: ReadInventory, finding_id: FindingId) -> LatestRetest:
    """Get whether a finding's latest retest found it present or fixed, or could not check it."""
    retest = await rescans.get_retest(access.conn, access.workspace_id, finding_id)
    return LatestRetest.model_validate({"retest": retest})
