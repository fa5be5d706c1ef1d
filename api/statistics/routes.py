"""Routes for statistics and for the summaries of targets and workspaces."""

from dataclasses import asdict, replace
from typing import Annotated
from uuid import UUID

from fastapi import Path, Query

from api.dependencies import PlatformAdmin, ReadInventory
from api.problems import problems
from api.routers import create_router
from api.schemas import Items, ScopeParams
from api.statistics.schemas import ProgressQuery, RebuildResult, StatisticQuery
from runlane.core.errors import NotFound
from runlane.inventory.statistics import daily, progress, summaries
from runlane.inventory.statistics.daily import StatisticPoint
from runlane.inventory.statistics.model import select_metrics
from runlane.inventory.statistics.summaries import TargetSummary, WorkspaceSummary
from runlane.registry.inspection.run_counts import count_needing_attention
from runlane.registry.inspection.workspace_use import load_use
from runlane.reports.statistics import count_series, count_summary
from runlane.workspaces.api_keys import Permission

router = create_router("statistics")

TargetId = Annotated[UUID, Path(description="The target's ID.")]


@router.get("/statistics", responses=problems(NotFound))
async def get_statistics(
    access: ReadInventory, query: Annotated[StatisticQuery, Query()]
) -> Items[StatisticPoint]:
    """List statistics per day, week or month, ordered by metric and then by time."""
    request = daily.SeriesQuery(select_metrics(query.metric), query.days, query.until, query.by)
    if query.scope:
        points = await count_series(access.conn, access.workspace_id, query.scope, request)
    else:
        points = await daily.read_series(access.conn, access.workspace_id, request)
    return Items[StatisticPoint].model_validate({"items": points})


@router.get("/progress", responses=problems(NotFound))
async def get_progress(access: ReadInventory, query: Annotated[ProgressQuery, Query()]) -> progress.Progress:
    """Get open findings per day, their age, the median time to a verified fix and the share fixed on time."""
    filters = query.resolve(access.principal)
    return await progress.read_progress(access.conn, access.workspace_id, filters, query.days)


@router.get("/workspace/summary", responses=problems(NotFound))
async def get_workspace_summary(
    access: ReadInventory, query: Annotated[ScopeParams, Query()]
) -> WorkspaceSummary:
    """Get the counts of hosts, open findings, runs and today's jobs, of the workspace or of a scope."""
    if query.scope:
        row = await count_summary(access.conn, access.workspace_id, query.scope)
    else:
        row = await summaries.get_workspace_summary(access.conn, access.workspace_id)
    if access.principal.has(Permission.RUNS_READ):
        runs = await count_needing_attention(access.conn, access.workspace_id, query.scope)
        row = replace(row, runs_needing_attention=asdict(runs))
    is_limited = access.principal.is_limited
    row = replace(row, has_scans=is_limited or (await load_use(access.conn, access.workspace_id)).has_scans)
    points = await get_statistics(access, StatisticQuery(**dict(query), metric=["jobs"], days=1))
    counted = {each.metric: each.value for each in points.items}
    return replace(row, today=dict.fromkeys(select_metrics(["jobs"]), 0) | counted)


@router.get("/targets/{target_id}/summary", responses=problems(NotFound))
async def get_target_summary(access: ReadInventory, target_id: TargetId) -> TargetSummary:
    """Summarize a target: current hosts, open findings and its latest run."""
    return await summaries.get_target_summary(access.conn, access.workspace_id, target_id)


@router.post("/platform/summaries/rebuild")
async def rebuild_summaries(access: PlatformAdmin) -> RebuildResult:
    """Recompute the summaries of all targets and hosts in all workspaces, in the background."""
    return RebuildResult(marked=await summaries.rebuild_all(access.conn))
