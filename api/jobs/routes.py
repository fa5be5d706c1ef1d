"""Routes for jobs, their results, the reasons why they are waiting, and bulk operations."""

from typing import Annotated, Final
from uuid import UUID

from fastapi import Path, Query, Response

from api.dependencies import (
    AppResources,
    IdempotencyKey,
    JobReader,
    JobReaderAccess,
    Paging,
    ReadJobs,
    ReadRuns,
    WriteJobs,
    WriteRuns,
    idempotent_request,
)
from api.jobs.schemas import (
    CancelJobs,
    JobCancelled,
    JobQuery,
    Operation,
    RerunJob,
    ResultQuery,
    RunDiagnosis,
    StepQuery,
)
from api.openapi import binary_response
from api.problems import problems
from api.routers import create_router
from api.runs.reruns import Reruns
from api.runs.routes import RunId
from api.runs.schemas import Rerun
from api.schemas import Items, ReasonRequest, get_reason
from runlane.clients.storage import CorruptObject
from runlane.core.errors import Conflict, NotFound
from runlane.core.offload import run_in_thread
from runlane.db import idempotency
from runlane.db.idempotency import StoredResponse
from runlane.db.pagination import Page
from runlane.maintenance.workflow_health import explain_workflow
from runlane.registry.bulk import job_operations
from runlane.registry.bulk.job_operations import CancelFilter
from runlane.registry.inspection import queries
from runlane.registry.inspection.attempts import (
    AttemptDetail,
    JobError,
    StoredResult,
    get_stored_result,
    list_attempts,
    list_errors,
    result_gone,
)
from runlane.registry.inspection.enqueued_items import describe_continuing
from runlane.registry.inspection.explain import (
    BacklogEntry,
    JobDiagnosis,
    explain_job,
    explain_run,
    list_backlog,
)
from runlane.registry.inspection.queries import Job, JobDetail
from runlane.registry.lifecycle.states import JobStatus
from runlane.registry.runs import cancel, rerun
from runlane.registry.scans import remerge
from runlane.scanning.tools.staged import TooManyBytes, filter_lines

router = create_router("jobs")

MAX_DOWNLOAD_BYTES: Final = 32 * 1024 * 1024
"""Maximum size of a downloaded result: twice the output that a scan worker retains per job."""

JobId = Annotated[UUID, Path(description="The job's id.")]
OperationId = Annotated[UUID, Path(description="The operation's id.")]


@router.get("/jobs", responses=problems(NotFound))
async def list_jobs(access: ReadJobs, query: Annotated[JobQuery, Query()]) -> Page[Job]:
    """List jobs. Sort by `created_at`, `due_at` or `priority`."""
    return await queries.list_jobs(access.conn, access.workspace_id, query.filters, query.page)


@router.post("/jobs/cancel", status_code=202, responses=problems(NotFound, Conflict))
async def cancel_jobs(
    access: WriteJobs, body: CancelJobs, response: Response, key: IdempotencyKey = None
) -> Operation:
    """Cancel all unfinished jobs that match a filter. Work items that their tasks have enqueued continue.

    The `Location` header has a URL to poll for progress.
    """
    conn = access.conn
    filters = CancelFilter(body.run, body.step, body.tool, body.scope, body.status)

    async def begin() -> StoredResponse:
        row = await job_operations.begin_cancel(
            conn, access.workspace_id, filters, access.audit_context(body.reason)
        )
        return StoredResponse(202, Operation.model_validate(row).model_dump(mode="json"))

    stored = await idempotency.run_once(
        conn, idempotent_request(access, "POST /v1/jobs/cancel", key, body), begin
    )
    operation = Operation.model_validate(stored.response)
    response.headers["Location"] = f"/v1/operations/{operation.id}"
    return operation


@router.get("/jobs/{job_id}", responses=problems(NotFound))
async def get_job(access: ReadJobs, job_id: JobId) -> JobDetail:
    """Get a job with its input, attempts and errors."""
    return await queries.get_job(access.conn, access.workspace_id, job_id)


@router.post("/jobs/{job_id}/cancel", responses=problems(NotFound, Conflict))
async def cancel_job(access: WriteJobs, job_id: JobId, body: ReasonRequest | None = None) -> JobCancelled:
    """Cancel a job, and stop its scan tool if it is running. The worker's other jobs are not affected.

    The job of a task, wait or approval also needs `work_items:write`.
    """
    audit = access.audit_context(get_reason(body))
    is_changed = await cancel.cancel_job(access.conn, access.workspace_id, job_id, audit)
    continues = await describe_continuing(access.conn, access.workspace_id, id=job_id)
    return JobCancelled(job_id=job_id, status=JobStatus.CANCELLED, changed=is_changed, continues=continues)


@router.post(
    "/jobs/{job_id}/remerge",
    status_code=202,
    responses=problems(NotFound, Conflict),
)
async def remerge_job(
    access: WriteRuns,
    job_id: JobId,
    responder: Reruns,
    body: ReasonRequest | None = None,
    key: IdempotencyKey = None,
) -> Rerun:
    """Retry adding a job's scan result to the inventory, after an earlier attempt to add it failed.

    This creates a new job, which reuses the stored result and scans nothing.
    """
    options = body or ReasonRequest()
    conn, audit = access.conn, access.audit_context(options.reason)
    request = idempotent_request(access, f"POST /v1/jobs/{job_id}/remerge", key, options)

    return await responder.respond(
        conn, request, lambda: remerge.remerge_job(conn, access.workspace_id, job_id, audit)
    )


@router.post(
    "/jobs/{job_id}/rerun",
    status_code=202,
    responses=problems(NotFound, Conflict),
)
async def rerun_job(
    access: WriteRuns,
    job_id: JobId,
    responder: Reruns,
    body: RerunJob | None = None,
    key: IdempotencyKey = None,
) -> Rerun:
    """Run a finished job again.

    The new job joins the original run if the job's step is still in progress. Otherwise a new run is created.
    """
    options = body or RerunJob()
    conn, audit = access.conn, access.audit_context(options.reason)
    request = idempotent_request(access, f"POST /v1/jobs/{job_id}/rerun", key, options)

    return await responder.respond(
        conn,
        request,
        lambda: rerun.rerun_job(conn, access.workspace_id, job_id, audit, follow=options.follow),
    )


@router.get("/jobs/{job_id}/attempts", responses=problems(NotFound))
async def list_job_attempts(access: ReadJobs, job_id: JobId) -> Items[AttemptDetail]:
    """List a job's attempts, newest first, with their worker, arguments, tool version and outcome."""
    rows = await list_attempts(access.conn, access.workspace_id, job_id)
    return Items[AttemptDetail].model_validate({"items": rows})


@router.get("/jobs/{job_id}/errors", responses=problems(NotFound))
async def list_job_errors(access: ReadJobs, job_id: JobId) -> Items[JobError]:
    """List a job's errors, most recent first, with any partial output."""
    rows = await list_errors(access.conn, access.workspace_id, job_id)
    return Items[JobError].model_validate({"items": rows})


@router.get(
    "/jobs/{job_id}/result",
    response_class=Response,
    responses=binary_response("application/x-ndjson") | problems(NotFound, Conflict),
)
async def download_job_result(
    reader: JobReaderAccess, job_id: JobId, query: Annotated[ResultQuery, Query()]
) -> Response:
    """Download a job attempt's raw result as NDJSON.

    Raw results are deleted once their records have been added to the inventory.
    """
    async with reader.transaction() as conn:
        result = await get_stored_result(conn, reader.workspace_id, job_id, query.attempt)
    async with reader.resources.downloads:
        body = await _read_job_lines(reader, result)
    if not body:
        raise result_gone(job_id)
    name = f"job-{job_id}-attempt-{result.attempt}.ndjson"
    headers = {
        "Content-Disposition": f'attachment; filename="{name}"',
        # The body contains untrusted data from targets, so browsers must not render it.
        "Content-Security-Policy": "sandbox",
    }
    return Response(body, media_type="application/x-ndjson", headers=headers)


async def _read_job_lines(reader: JobReader, result: StoredResult) -> bytes:
    body = result.body or b""
    try:
        if result.object_key is not None:
            storage = reader.resources.storage
            body = await storage.load(result.object_key, size_bytes=result.size_bytes, sha256=result.sha256)
        return await run_in_thread(
            "downloads", lambda: filter_lines(body, result.line_prefix, MAX_DOWNLOAD_BYTES)
        )
    except (CorruptObject, TooManyBytes) as error:
        raise Conflict(
            "The job's stored result is corrupt or too large to download. Rerun the job.",
            code="result.unreadable",
        ) from error


@router.get("/jobs/{job_id}/pending-reasons", responses=problems(NotFound))
async def get_job_pending_reasons(access: ReadJobs, resources: AppResources, job_id: JobId) -> JobDiagnosis:
    """Explain why a job has not started. Lists each condition for starting, and whether it is met."""
    async with resources.system_connection(access.workspace_id) as conn:
        return await explain_job(conn, access.workspace_id, job_id)


@router.get("/backlog")
async def get_backlog(access: ReadJobs) -> Items[BacklogEntry]:
    """Get the oldest pending job for each combination of priority and toolset."""
    entries = await list_backlog(access.conn, access.workspace_id)
    return Items[BacklogEntry].model_validate({"items": entries})


@router.get("/runs/{run_id}/pending-reasons", responses=problems(NotFound))
async def get_run_pending_reasons(
    access: ReadRuns, resources: AppResources, run_id: RunId, query: Annotated[StepQuery, Query()]
) -> RunDiagnosis:
    """Explain why a run's jobs are pending, grouped by step and reason, and check its Temporal workflow."""
    async with resources.system_connection(access.workspace_id) as conn:
        found = await explain_run(conn, access.workspace_id, run_id, query.step)
    problem = await explain_workflow(resources.temporal, run_id, found.status, found.created_at)
    return RunDiagnosis.model_validate(found).model_copy(update={"workflow_problem": problem})


@router.get("/operations")
async def list_operations(access: ReadJobs, query: Paging) -> Page[Operation]:
    """List bulk operations, such as cancelling all jobs that match a filter. Sort by `created_at`."""
    page = await job_operations.OPERATIONS.list_page(access.conn, access.workspace_id, query.page)
    return Page([Operation.model_validate(row) for row in page.items], page.next)


@router.get("/operations/{operation_id}", responses=problems(NotFound))
async def get_operation(access: ReadJobs, operation_id: OperationId) -> Operation:
    """Get the progress of a bulk operation, such as cancelling all jobs that match a filter."""
    found = await job_operations.OPERATIONS.get(access.conn, access.workspace_id, operation_id)
    return Operation.model_validate(found)


@router.post("/operations/{operation_id}/abort", responses=problems(NotFound, Conflict))
async def abort_operation(
    access: WriteJobs, operation_id: OperationId, body: ReasonRequest | None = None
) -> Operation:
    """Stop a bulk cancellation of jobs. Jobs that it has already cancelled stay cancelled."""
    audit = access.audit_context(get_reason(body))
    result = await job_operations.abort(access.conn, access.workspace_id, operation_id, audit)
    return Operation.model_validate(result)
