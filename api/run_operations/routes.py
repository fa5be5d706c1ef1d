"""Routes for bulk operations on runs."""

from dataclasses import replace
from typing import Annotated
from uuid import UUID

from fastapi import Path, Query, Response
from fastapi.responses import JSONResponse

from api.dependencies import Access, IdempotencyKey, Paging, ReadRuns, WriteRuns, idempotent_request
from api.problems import problems
from api.routers import create_router
from api.run_operations.schemas import NewRunOperation, PlanQuery
from api.schemas import ReasonRequest, get_reason
from runlane.core.errors import Conflict, NotFound
from runlane.core.read_models import to_json
from runlane.db import idempotency
from runlane.db.idempotency import StoredResponse
from runlane.db.pagination import Page
from runlane.registry.bulk import run_operations, run_plans
from runlane.registry.bulk.run_operations import RunOperation, SkippedRun
from runlane.registry.bulk.run_plans import RunOperationPlan
from runlane.registry.inspection.queries import RunFilter
from runlane.workspaces.api_keys import Permission

router = create_router("runs")

OperationId = Annotated[UUID, Path(description="The operation's id.")]


def authorize_filter(access: Access, filters: RunFilter) -> None:
    """Require `runs:read` for any filter but IDs, because the number of matches reveals what runs contain."""
    if not replace(filters, ids=()).is_empty or not filters.ids:
        access.principal.require(Permission.RUNS_READ)


@router.post(
    "/run-operations",
    status_code=202,
    response_model=RunOperation,
    responses={
        200: {"model": RunOperationPlan, "description": "The result of a dry run."},
        **problems(NotFound, Conflict),
    },
)
async def create_run_operation(
    access: WriteRuns, body: NewRunOperation, query: Annotated[PlanQuery, Query()], key: IdempotencyKey = None
) -> Response:
    """Cancel or rerun all runs that match a filter now. Any filter but `id` also needs `runs:read`.

    A run is skipped if you could not cancel or rerun it by itself. Poll the URL in `Location` for progress.
    """
    authorize_filter(access, body.filter.filters)
    selection = access.conn, access.workspace_id, body.action, body.filter.filters
    audit = access.audit_context(body.reason)
    if query.plan:
        return JSONResponse(to_json(await run_plans.plan(*selection, audit)))

    async def begin() -> StoredResponse:
        return StoredResponse(
            202, to_json(await run_operations.begin(*selection, audit, max_runs=body.max_runs))
        )

    request = idempotent_request(access, "POST /v1/run-operations", key, body)
    created = (await idempotency.run_once(access.conn, request, begin)).response
    return JSONResponse(created, 202, {"Location": f"/v1/run-operations/{created['id']}"})


@router.get("/run-operations")
async def list_run_operations(access: ReadRuns, query: Paging) -> Page[RunOperation]:
    """List bulk operations on runs. Sort by `created_at`."""
    return await run_operations.OPERATIONS.list_page(access.conn, access.workspace_id, query.page)


@router.get("/run-operations/{run_operation_id}", responses=problems(NotFound))
async def get_run_operation(access: ReadRuns, run_operation_id: OperationId) -> RunOperation:
    """Get the progress of a bulk operation on runs."""
    return await run_operations.OPERATIONS.get(access.conn, access.workspace_id, run_operation_id)


@router.get("/run-operations/{run_operation_id}/skipped", responses=problems(NotFound))
async def list_skipped_runs(
    access: ReadRuns, run_operation_id: OperationId, query: Paging
) -> Page[SkippedRun]:
    """List the runs that a bulk operation has skipped, with the reasons. Sort by `created_at`."""
    return await run_operations.list_skipped(access.conn, access.workspace_id, run_operation_id, query.page)


@router.post("/run-operations/{run_operation_id}/abort", responses=problems(NotFound))
async def abort_run_operation(
    access: WriteRuns, run_operation_id: OperationId, body: ReasonRequest | None = None
) -> RunOperation:
    """Stop a bulk operation, unless it has finished. What it has done is not taken back."""
    audit = access.audit_context(get_reason(body))
    return await run_operations.abort(access.conn, access.workspace_id, run_operation_id, audit)
