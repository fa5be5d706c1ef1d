"""Routes for reports and run comparisons."""

from typing import Annotated
from uuid import UUID

from fastapi import Query, Response

from api.dependencies import ReadInventory
from api.openapi import binary_response
from api.problems import problems
from api.reports.schemas import ReportQuery
from api.routers import create_router
from api.runs.routes import RunId
from runlane.bridge.bus.audit import AuditAction, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import NotFound
from runlane.core.offload import run_in_thread
from runlane.inventory import history
from runlane.inventory.history import RunDiff
from runlane.reports.formats import MEDIA_TYPES, render
from runlane.reports.model import build_report
from runlane.reports.totals import RunTotals, count_run_results
from runlane.workspaces.api_keys import Permission

router = create_router("inventory")


@router.get(
    "/report", response_class=Response, responses=binary_response(*MEDIA_TYPES.values()) | problems(NotFound)
)
async def download_report(access: ReadInventory, query: Annotated[ReportQuery, Query()]) -> Response:
    """Download a report. It takes the filters of the findings list, and by default omits only resolved ones.

    If the report would have more than 50,000 hosts, services or findings, the request fails with
    `report.too_large`.
    """
    if query.run is not None:
        access.principal.require(Permission.RUNS_READ)
    filters = query.resolve(access.principal)
    report = await build_report(
        access.conn, access.workspace_id, filters if query.status else filters.without("status"), query.days
    )
    headers = {
        "Content-Disposition": f'attachment; filename="runlane-report.{query.format}"',
        "Content-Security-Policy": "sandbox",
    }
    body = await run_in_thread(access.workspace_id, lambda: render(report, query.format))
    subject = names.run_subject(query.run) if query.run else names.workspace_subject(access.workspace_id)
    value = f"{query.format} of {query.scope}"[:200] if query.scope else query.format
    entry = AuditEntry(AuditAction.REPORT_EXPORT, access.workspace_id, subject, None, value=value)
    await record_audit(access.conn, access.audit_context(None), entry)
    return Response(body, media_type=MEDIA_TYPES[query.format], headers=headers)


@router.get("/runs/{run_id}/totals", responses=problems(NotFound))
async def get_run_totals(access: ReadInventory, run_id: RunId) -> RunTotals:
    """Count the services and findings that a run saw. Unlike a report, this has no size limit."""
    return await count_run_results(access.conn, access.workspace_id, run_id)


@router.get("/runs/{run_id}/diff", responses=problems(NotFound))
async def diff_run(
    access: ReadInventory,
    run_id: RunId,
    base: Annotated[UUID | None, Query(description="Another run. The older of the two is the base.")] = None,
) -> RunDiff:
    """List the hosts, services and findings that changed between this run and the previous run.

    Set `base` to compare with a specific run instead.
    """
    return await history.diff_run(access.conn, access.workspace_id, run_id, base)
