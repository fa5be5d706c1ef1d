"""Routes that list queue and scan workers, and administer scan workers."""

from typing import Annotated
from uuid import UUID

from fastapi import Path

from api.dependencies import AppResources, Paging, ReadWorkers, WriteWorkers, WriteWorkersOrPlatform
from api.problems import problems
from api.routers import create_router
from api.schemas import Items, ReasonQuery, ReasonRequest, get_reason
from api.workers.schemas import WorkerActionResult, WorkerRotation
from runlane.core.errors import Conflict, NotFound
from runlane.db.pagination import Page
from runlane.registry.fleet import invitations
from runlane.registry.fleet import service as fleet_service
from runlane.registry.fleet.credentials import request_rotation
from runlane.registry.fleet.invitations import WorkerInvitation
from runlane.registry.inspection import queries
from runlane.registry.inspection.queries import Worker, WorkerDetail
from runlane.registry.inspection.step_workers import StepWorkers, list_step_workers
from runlane.work import workers as queue_workers
from runlane.work.workers import QueueWorker

router = create_router("workers")

WorkerId = Annotated[UUID, Path(description="The worker's id.")]
_ERRORS = problems(NotFound, Conflict)


@router.get("/workers")
async def list_workers(access: ReadWorkers, query: Paging) -> Page[Worker]:
    """List the scan workers that belong to the workspace, sorted by `joined_at` or `name`."""
    return await queries.list_workers(access.conn, access.workspace_id, query.page)


@router.get("/queue-workers")
async def list_queue_workers(access: ReadWorkers) -> Items[QueueWorker]:
    """List the workers that run an application's tasks, with the tasks that each can run."""
    return Items(items=await queue_workers.list_queue_workers(access.conn, access.workspace_id))


@router.get("/runs/{run_id}/workers", responses=problems(NotFound))
async def list_run_workers(
    access: ReadWorkers, resources: AppResources, run_id: Annotated[UUID, Path(description="The run's id.")]
) -> Items[StepWorkers]:
    """List the online workers that can run each task or scan step of a run."""
    async with resources.system_connection(access.workspace_id) as conn:
        return Items(items=await list_step_workers(conn, access.workspace_id, run_id))


@router.post("/worker-invitations", status_code=201, responses=_ERRORS)
async def invite_worker(
    access: WriteWorkers, resources: AppResources, body: invitations.NewWorkerInvitation
) -> WorkerInvitation:
    """Create the command that enrolls one scan worker. The worker is revoked together with the caller."""
    endpoints = resources.settings.public_endpoints
    return await invitations.invite_worker(
        access.conn, access.workspace_id, body, endpoints, resources.pepper, access.principal
    )


@router.get("/workers/{worker_id}", responses=problems(NotFound))
async def get_worker(access: ReadWorkers, worker_id: WorkerId) -> WorkerDetail:
    """Get a scan worker, even a deleted one, with its number of running jobs."""
    return await queries.get_worker(access.conn, access.workspace_id, worker_id)


@router.post("/workers/{worker_id}/rotate", status_code=202, responses=_ERRORS)
@router.post(
    "/platform/workers/{worker_id}/rotate",
    name="rotate_platform_worker_token",
    status_code=202,
    responses=_ERRORS,
)
async def rotate_worker_token(
    access: WriteWorkersOrPlatform, worker_id: WorkerId, body: ReasonRequest | None = None
) -> WorkerRotation:
    """Ask a scan worker to replace its authentication token. Idempotent.

    An offline worker does so when it reconnects.
    """
    audit = access.audit_context(get_reason(body))
    requested_at = await request_rotation(access.conn, access.workspace_id, worker_id, audit)
    return WorkerRotation(worker_id=worker_id, rotation_requested_at=requested_at)


@router.post("/workers/{worker_id}/drain", responses=_ERRORS)
@router.post("/platform/workers/{worker_id}/drain", name="drain_platform_worker", responses=_ERRORS)
async def drain_worker(
    access: WriteWorkersOrPlatform, worker_id: WorkerId, body: ReasonRequest | None = None
) -> WorkerActionResult:
    """Stop giving new jobs to a scan worker. Its running jobs finish."""
    audit = access.audit_context(get_reason(body))
    changed = await fleet_service.drain_worker(access.conn, access.workspace_id, worker_id, audit)
    return WorkerActionResult(worker_id=worker_id, changed=changed)


@router.post("/workers/{worker_id}/undrain", responses=_ERRORS)
@router.post("/platform/workers/{worker_id}/undrain", name="undrain_platform_worker", responses=_ERRORS)
async def undrain_worker(
    access: WriteWorkersOrPlatform, worker_id: WorkerId, body: ReasonRequest | None = None
) -> WorkerActionResult:
    """Resume giving new jobs to a scan worker. This undoes the `drain` action."""
    audit = access.audit_context(get_reason(body))
    changed = await fleet_service.undrain_worker(access.conn, access.workspace_id, worker_id, audit)
    return WorkerActionResult(worker_id=worker_id, changed=changed)


@router.post("/workers/{worker_id}/revoke", responses=_ERRORS)
@router.post("/platform/workers/{worker_id}/revoke", name="revoke_platform_worker", responses=_ERRORS)
async def revoke_worker(
    access: WriteWorkersOrPlatform, worker_id: WorkerId, body: ReasonRequest | None = None
) -> WorkerActionResult:
    """Permanently revoke a worker's token. Its jobs go to other workers."""
    audit = access.audit_context(get_reason(body))
    changed = await fleet_service.revoke_worker(access.conn, access.workspace_id, worker_id, audit)
    return WorkerActionResult(worker_id=worker_id, changed=changed)


@router.delete("/workers/{worker_id}", responses=_ERRORS)
@router.delete("/platform/workers/{worker_id}", name="delete_platform_worker", responses=_ERRORS)
async def delete_worker(
    access: WriteWorkersOrPlatform, worker_id: WorkerId, reason: ReasonQuery = None
) -> WorkerActionResult:
    """Delete a scan worker that is offline or revoked. The history of the jobs that it ran is kept."""
    changed = await fleet_service.delete_worker(
        access.conn, access.workspace_id, worker_id, access.audit_context(reason)
    )
    return WorkerActionResult(worker_id=worker_id, changed=changed)
