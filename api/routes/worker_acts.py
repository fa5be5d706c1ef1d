"""What people do to scan workers, beside the new credential: drain, undo that, revoke, delete. Repeatable.

Each exists twice: for a worker of the workspace, and with a platform key for a shared one.
"""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path

from api.action_schemas import ReasonQuery, Why, reason_of
from api.deps import ScopedWriteWorkers
from api.problems import problems
from api.schemas import WorkerActed
from runlane.db import draining, revoking
from runlane.errors import Conflict, NotFound

router = APIRouter(tags=["workers"])

WorkerId = Annotated[UUID, Path(description="id of a worker")]


@router.post("/workers/{worker_id}/drain", responses=problems(NotFound, Conflict))
@router.post(
    "/platform/workers/{worker_id}/drain",
    name="drain_platform_worker",
    responses=problems(NotFound, Conflict),
)
async def drain_worker(
    access: ScopedWriteWorkers, worker_id: WorkerId, body: Why | None = None
) -> WorkerActed:
    """Let a worker finish its running jobs without claiming new ones."""
    act = access.act(reason_of(body))
    changed = await draining.drain_worker(access.conn, access.workspace_id, worker_id, act)
    return WorkerActed(worker_id=worker_id, changed=changed)


@router.post("/workers/{worker_id}/undrain", responses=problems(NotFound, Conflict))
@router.post(
    "/platform/workers/{worker_id}/undrain",
    name="undrain_platform_worker",
    responses=problems(NotFound, Conflict),
)
async def undrain_worker(
    access: ScopedWriteWorkers, worker_id: WorkerId, body: Why | None = None
) -> WorkerActed:
    """Let a drained worker claim jobs again."""
    act = access.act(reason_of(body))
    changed = await draining.undrain_worker(access.conn, access.workspace_id, worker_id, act)
    return WorkerActed(worker_id=worker_id, changed=changed)


@router.post("/workers/{worker_id}/revoke", responses=problems(NotFound, Conflict))
@router.post(
    "/platform/workers/{worker_id}/revoke",
    name="revoke_platform_worker",
    responses=problems(NotFound, Conflict),
)
async def revoke_worker(
    access: ScopedWriteWorkers, worker_id: WorkerId, body: Why | None = None
) -> WorkerActed:
    """Permanently revoke a worker's token. Its jobs go to other workers."""
    act = access.act(reason_of(body))
    changed = await revoking.revoke_worker(access.conn, access.workspace_id, worker_id, act)
    return WorkerActed(worker_id=worker_id, changed=changed)


@router.delete("/workers/{worker_id}", responses=problems(NotFound, Conflict))
@router.delete(
    "/platform/workers/{worker_id}", name="delete_platform_worker", responses=problems(NotFound, Conflict)
)
async def delete_worker(
    access: ScopedWriteWorkers, worker_id: WorkerId, reason: ReasonQuery = None
) -> WorkerActed:
    """Delete an offline or revoked worker. Its past attempts still refer to it."""
    changed = await revoking.delete_worker(access.conn, access.workspace_id, worker_id, access.act(reason))
    return WorkerActed(worker_id=worker_id, changed=changed)
