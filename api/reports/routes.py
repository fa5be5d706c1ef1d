"""Routes for reports and run comparisons."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Annotated

from fastapi import Query, Response
from fastapi.responses import StreamingResponse

from api.dependencies import Access, AppResources, ReadInventory
from api.openapi import binary_response
from api.problems import problems
from api.reports.schemas import DiffQuery, ReportQuery
from api.routers import create_router
from api.runs.routes import RunId
from runlane.bridge.bus.audit import AuditAction, AuditEntry, record_audit
from runlane.core import names
from runlane.core.errors import NotFound
from runlane.core.offload import run_in_thread
from runlane.db.connection import Connection
from runlane.db.project_limits import limit_to_projects
from runlane.inventory import history
from runlane.inventory.history import RunDiff
from runlane.reports.findings_csv import stream_findings
from runlane.reports.formats import MEDIA_TYPES, ReportFormat, render
from runlane.reports.model import build_report
from runlane.reports.totals import RunTotals, count_run_results
from runlane.workspaces.api_keys import Permission

router = create_router("inventory")


@router.get(
    "/report", response_class=Response, responses=binary_response(*MEDIA_TYPES.values()) | problems(NotFound)
)
async def download_report(
    access: ReadInventory, resources: AppResources, query: Annotated[ReportQuery, Query()]
) -> Response:
    """Download a report. It takes the filters of the findings list, and by default omits only resolved ones.

    CSV is streamed and has no size limit. The other formats fail with `report.too_large` above 50,000
    services or findings.
    """
    if query.run is not None:
        access.principal.require(Permission.RUNS_READ)
    filters = query.resolve(access.principal)
    if not query.status:
        filters = filters.without("status")
    headers = {
        "Content-Disposition": f'attachment; filename="runlane-report.{query.format}"',
        "Content-Security-Policy": "sandbox",
    }
    media_type = MEDIA_TYPES[query.format]
    if query.format is ReportFormat.CSV:
        parts = await stream_findings(
            access.conn, access.workspace_id, filters, partial(_reopen, access, resources)
        )
        response: Response = StreamingResponse(parts, media_type=media_type, headers=headers)
    else:
        report = await build_report(access.conn, access.workspace_id, filters, query.days)
        body = await run_in_thread(access.workspace_id, partial(render, report, query.format))
        response = Response(body, media_type=media_type, headers=headers)
    subject = names.run_subject(query.run) if query.run else names.workspace_subject(access.workspace_id)
    value = f"{query.format} of {query.scope}"[:200] if query.scope else query.format
    entry = AuditEntry(AuditAction.REPORT_EXPORT, access.workspace_id, subject, None, value=value)
    await record_audit(access.conn, access.audit_context(None), entry)
    return response


@asynccontextmanager
async def _reopen(access: Access, resources: AppResources) -> AsyncIterator[Connection]:
    """Open another transaction that sees what the request's own did."""
    async with (
        resources.transaction(access.workspace_id) as conn,
        limit_to_projects(conn, access.principal.project_ids),
    ):
        yield conn


@router.get("/runs/{run_id}/totals", responses=problems(NotFound))
async def get_run_totals(access: ReadInventory, run_id: RunId) -> RunTotals:
    """Count the services and findings that a run saw. Unlike a report, this has no size limit."""
    return await count_run_results(access.conn, access.workspace_id, run_id)


@router.get("/runs/{run_id}/diff", responses=problems(NotFound))
async def diff_run(access: ReadInventory, run_id: RunId, query: Annotated[DiffQuery, Query()]) -> RunDiff:
    """List the hosts, services and findings that changed between this run and the previous run.

    Set `base` to compare with a specific run instead.
    """
    page = history.ChangePage(query.kind, query.change, query.after, query.limit)
    return await history.diff_run(access.conn, access.workspace_id, run_id, query.base, page)
