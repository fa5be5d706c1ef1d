"""What people do to scan workers, beside the new credential: drain, undo that, revoke, delete. Repeatable.

Each exists twice: for a worker of the workspace, and with a platform key for a shared one.
"""

from collections.abc import Awaitable, Callable
from typing import Annotated, Final, TypeAlias
from uuid import UUID

from fastapi import APIRouter, Path

from api.action_schemas import ReasonQuery, Why, reason_of
from api.deps import ForPlatform, WriteWorkers
from api.problems import problems
from api.schemas import WorkerActed
from runlane.db import revoking
from runlane.db.acts import Act
from runlane.db.draining import drain_worker, undrain_worker
from runlane.db.pool import Connection
from runlane.db.revoking import revoke_worker
from runlane.errors import Conflict, NotFound

router = APIRouter(tags=["workers"], responses=problems(NotFound, Conflict))

WorkerId = Annotated[UUID, Path(description="id of a worker")]

_Deed: TypeAlias = Callable[[Connection, UUID | None, UUID, Act], Awaitable[bool]]

_DEEDS: Final[dict[str, tuple[_Deed, str]]] = {
    "drain": (drain_worker, "Has a worker finish what it has and take nothing new, until that is undone."),
    "undrain": (undrain_worker, "Has a drained worker take jobs again."),
    "revoke": (revoke_worker, "Makes a worker's credential worthless, for good. Its jobs go to others."),
}


def _add(verb: str, deed: _Deed, sentence: str) -> None:
    """Both routes of one deed; their names are those of the operations in OpenAPI."""

    async def own(access: WriteWorkers, worker_id: WorkerId, body: Why | None = None) -> WorkerActed:
        act = access.act(reason_of(body))
        changed = await deed(access.conn, access.workspace_id, worker_id, act)
        return WorkerActed(worker_id=worker_id, changed=changed)

    async def shared(access: ForPlatform, worker_id: WorkerId, body: Why | None = None) -> WorkerActed:
        changed = await deed(access.conn, None, worker_id, access.act(reason_of(body)))
        return WorkerActed(worker_id=worker_id, changed=changed)

    router.post(f"/workers/{{worker_id}}/{verb}", name=f"{verb}_worker", description=sentence)(own)
    router.post(
        f"/platform/workers/{{worker_id}}/{verb}",
        name=f"{verb}_platform_worker",
        description="The same of a shared worker; needs a platform key.",
    )(shared)


for _verb, (_deed, _sentence) in _DEEDS.items():
    _add(_verb, _deed, _sentence)


@router.delete("/workers/{worker_id}")
async def delete_worker(access: WriteWorkers, worker_id: WorkerId, reason: ReasonQuery = None) -> WorkerActed:
    """Delete an offline or revoked worker. Its past attempts still refer to it."""
    changed = await revoking.delete_worker(access.conn, access.workspace_id, worker_id, access.act(reason))
    return WorkerActed(worker_id=worker_id, changed=changed)


@router.delete("/platform/workers/{worker_id}")
async def delete_platform_worker(
    access: ForPlatform, worker_id: WorkerId, reason: ReasonQuery = None
) -> WorkerActed:
    """Delete an offline or revoked shared worker."""
    changed = await revoking.delete_worker(access.conn, None, worker_id, access.act(reason))
    return WorkerActed(worker_id=worker_id, changed=changed)
