"""Scan workers, as people see them."""

from typing import Annotated
from uuid import UUID

from fastapi import APIRouter, Path

from api.action_schemas import Why, reason_of
from api.deps import (
    Paging,
    ReadWorkers,
    ScopedWriteWorkers,
)
from api.problems import problems
from api.schemas import PageOf, Worker, WorkerDetail, WorkerRotation
from runlane.db import queries
from runlane.db.credentials import ask_rotation
from runlane.errors import Conflict, NotFound

router = APIRouter(tags=["workers"])

WorkerId = Annotated[UUID, Path(description="id of a worker")]


@router.get("/workers")
async def list_workers(access: ReadWorkers, query: Paging) -> PageOf[Worker]:
    """Lists the workspace's own scan workers; sorts by `joined_at` or `name`."""
    page = await queries.list_workers(access.conn, access.workspace_id, query.page)
    return PageOf[Worker].model_validate(page, from_attributes=True)


@router.get("/workers/{worker_id}", responses=problems(NotFound))
async def get_worker(access: ReadWorkers, worker_id: WorkerId) -> WorkerDetail:
    """Shows one scan worker and how many jobs it has in progress. One that was deleted is shown as well."""
    return WorkerDetail.model_validate(await queries.get_worker(access.conn, access.workspace_id, worker_id))


@router.post(
    "/workers/{worker_id}/rotate",
    status_code=202,
    responses=problems(NotFound, Conflict),
)
@router.post(
    "/platform/workers/{worker_id}/rotate",
    name="rotate_platform_worker_token",
    status_code=202,
    responses=problems(NotFound, Conflict),
)
async def rotate_worker_token(
    access: ScopedWriteWorkers, worker_id: WorkerId, body: Why | None = None
) -> WorkerRotation:
    """Request that a worker replace its token, now or when it reconnects. Idempotent."""
    act = access.act(reason_of(body))
    requested_at = await ask_rotation(access.conn, access.workspace_id, worker_id, act)
    return WorkerRotation(worker_id=worker_id, rotation_requested_at=requested_at)
