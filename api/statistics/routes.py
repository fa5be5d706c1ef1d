"""Routes for statistics and summaries."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path, Query

from api.dependencies import ForPlatform, ReadInventory
from api.problems import problems
from api.statistics.schemas import RebuildResult, StatisticQuery, Statistics, TargetSummary, WorkspaceSummary
from runlane.core.errors import NotFound
from runlane.db.connection import Record
from runlane.statistics import daily, summaries
from runlane.statistics.model import select_metrics

router = APIRouter(tags=["statistics"])

TargetId = Annotated[UUID, Path(description="id of a target")]

_SEVERITIES = ("info", "low", "medium", "high", "critical")


@router.get("/statistics")
async def get_statistics(access: ReadInventory, query: Annotated[StatisticQuery, Query()]) -> Statistics:
    """Lists what was counted on each day, week or month."""
    asked = daily.SeriesQuery(select_metrics(query.metric), query.days, query.until, query.by)
    points = await daily.read_series(access.conn, access.workspace_id, asked)
    return Statistics.model_validate({"items": points}, from_attributes=True)


@router.get("/workspace/summary")
async def get_workspace_summary(access: ReadInventory) -> WorkspaceSummary:
    """Says what is known of the workspace: live assets, open findings, jobs of today by outcome."""
    conn = access.conn
    row = await summaries.get_workspace_summary(conn, access.workspace_id)
    today = await daily.read_today(conn, access.workspace_id, select_metrics(["jobs"]))
    return WorkspaceSummary.model_validate({**row, "findings": _findings(row), "today": today})


@router.get("/targets/{target_id}/summary", responses=problems(NotFound))
async def get_target_summary(access: ReadInventory, target_id: TargetId) -> TargetSummary:
    """Says what is known of a target: live assets, open findings, its newest run."""
    row = await summaries.get_target_summary(access.conn, access.workspace_id, target_id)
    run = {name: row[f"run_{name}"] for name in ("name", "status", "created_at", "closed_at")}
    last_run = run | {"run_id": row["run_id"]} if row["run_id"] else None
    return TargetSummary.model_validate({**row, "findings": _findings(row), "last_run": last_run})


@router.post("/platform/summaries/rebuild")
async def rebuild_summaries(access: ForPlatform) -> RebuildResult:
    """Has the summaries of all targets of all workspaces made anew; needs a platform key. Repeatable."""
    return RebuildResult(marked=await summaries.rebuild_all(access.conn))


def _findings(row: Record) -> dict[str, object]:
    return {severity: row[severity] for severity in _SEVERITIES}
