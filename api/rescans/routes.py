"""Routes that scan one host or finding again and report the outcome."""

from typing import Annotated
from uuid import UUID

from fastapi import Path

from api.dependencies import ReadInventory, WriteRuns
from api.problems import problems
from api.rescans.schemas import LatestRescan, LatestRetest
from api.routers import create_router
from api.runs.schemas import RunRef
from runlane.core.errors import Conflict, NotFound
from runlane.registry.scans import rescans

router = create_router("inventory")

HostId = Annotated[UUID, Path(description="The host's ID.")]
FindingId = Annotated[UUID, Path(description="The finding's ID.")]


@router.post("/hosts/{host_id}/rescan", status_code=202, responses=problems(NotFound, Conflict))
async def rescan_host(access: WriteRuns, host_id: HostId) -> RunRef:
    """Repeat a host's latest run for that host alone. If a rescan is unfinished, return that one."""
    run = await rescans.plan_rescan(access.conn, access.workspace_id, host_id)
    run_id, status = await rescans.start_once(access.conn, run, access.audit_context(None))
    return RunRef(run_id=run_id, status=status)


@router.get("/hosts/{host_id}/rescan", responses=problems(NotFound))
async def get_rescan(access: ReadInventory, host_id: HostId) -> LatestRescan:
    """Get what a host's latest rescan found to have changed, and what it could not check."""
    rescan = await rescans.get_rescan(access.conn, access.workspace_id, host_id)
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
