"""Rotation of scan workers' authentication tokens.

1. A heartbeat response tells the worker to request a new token.
2. The API issues one and stores its digest in `next_digest`. The old token still works, so the worker can
   repeat the request if the response is lost.
3. The new token becomes current when the worker first uses it. The old token stays valid for `OVERLAP_S` more
   seconds, but cannot be used to register a process or to request another token.
"""

from datetime import datetime, timedelta
from typing import Final, cast
from uuid import UUID

from sqlalchemy import bindparam, select, update

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditAction, AuditContext
from runlane.bridge.events import EVENT_CATALOG
from runlane.bridge.events.payloads.scanning import WorkerCredentialRotated
from runlane.core import names
from runlane.core.errors import Conflict, Unauthenticated
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import workers
from runlane.registry.fleet.service import (
    TokenGeneration,
    Worker,
    WorkerStatus,
    audit_change,
    build_worker_events,
    new_token,
    notify_gateways,
    require_active,
    update_worker,
)
from runlane.workspaces.api_keys import hash_secret

MAX_AGE: Final = timedelta(days=30)
OVERLAP_S: Final = 120.0
"""How long a replaced token stays valid. Exceeds a gateway poll (75 s), so no request is interrupted."""

_NOW: Final = query.clock_timestamp()
_IS_DUE: Final = workers.c.rotation_requested_at.is_not(None) | (workers.c.token_issued_at < _NOW - MAX_AGE)
_CHECK_DUE: Final = select(_IS_DUE).where(workers.c.id == bindparam("worker_id"))
_NOT_REVOKED: Final = workers.c.status != WorkerStatus.REVOKED


async def request_rotation(
    conn: Connection, workspace_id: UUID | None, worker_id: UUID, audit: AuditContext
) -> datetime:
    """Require a worker to rotate its token, and return when that was first requested. Idempotent.

    Raises:
        NotFound: `worker.not_found`.
        Conflict: `worker.revoked`.
    """
    column = workers.c.rotation_requested_at
    statement = update_worker(workspace_id, worker_id).where(column.is_(None)).values({column: _NOW})
    if requested_at := await query.fetch_value(conn, statement.returning(column)):
        await audit_change(
            conn, AuditAction.WORKER_ROTATE, workspace_id, worker_id, audit, requested_at.isoformat()
        )
    else:
        await require_active(conn, workspace_id, worker_id)
        requested_at = await query.fetch_value(conn, select(column).where(workers.c.id == worker_id))
    return cast("datetime", requested_at)


async def is_rotation_due(conn: Connection, worker_id: UUID) -> bool:
    """Return whether a scan worker must replace its token, because that was requested or the token is old."""
    return bool(await query.fetch_value(conn, _CHECK_DUE, worker_id=worker_id))


async def issue_token(conn: Connection, worker: Worker, pepper: bytes) -> str:
    """Issue a new authentication token to a scan worker.

    The new token replaces the old one when the worker first uses it. If the worker requests another token
    before then, the unused one becomes invalid.

    Raises:
        Unauthenticated: `worker.token`, if the presented token has been replaced.
        Conflict: `worker.rotation_not_due`; `worker.stale_incarnation` if the worker process was replaced.
    """
    reject_replaced_token(worker)
    token = new_token(worker.worker_id)
    statement = (
        update(workers)
        .where(workers.c.id == worker.worker_id, workers.c.incarnation == worker.require_incarnation())
        .where(_NOT_REVOKED, _IS_DUE)
        .values(next_digest=hash_secret(token, pepper))
    )
    if not await query.execute(conn, statement):
        detail = "No token rotation is due. Request one with `runlane api POST workers/ID/rotate`."
        raise Conflict(detail, code=names.ROTATION_NOT_DUE_CODE)
    return token


async def replace_token(conn: Connection, worker: Worker, token: str, pepper: bytes) -> None:
    """Make a scan worker's newly issued token its current one, unless a concurrent request has done so."""
    statement = (
        update(workers)
        .where(
            workers.c.id == worker.worker_id,
            workers.c.next_digest == hash_secret(token, pepper),
            _NOT_REVOKED,
        )
        .values(token_digest=workers.c.next_digest, next_digest=None, previous_digest=workers.c.token_digest)
        .values(token_issued_at=_NOW, previous_expires_at=_NOW + timedelta(seconds=OVERLAP_S))
        .values(rotation_requested_at=None)
        .returning(query.old(workers.c.rotation_requested_at), workers.c.token_issued_at)
    )
    for requested_at, issued_at in await query.fetch_records(conn, statement):
        await notify_gateways(conn, worker.worker_id)
        payload = WorkerCredentialRotated(
            worker_id=worker.worker_id, name=worker.name, cause="asked" if requested_at else "age"
        )
        events = build_worker_events(
            worker, EVENT_CATALOG.worker.credential_rotated, payload, issued_at.isoformat()
        )
        await outbox.insert(conn, events)


def reject_replaced_token(worker: Worker) -> None:
    """Raise `Unauthenticated` if the worker presented a token that has been replaced."""
    if worker.token_generation is TokenGeneration.PREVIOUS:
        detail = "The worker token has been replaced. Use the new token."
        raise Unauthenticated(detail, code=names.WORKER_TOKEN_CODE)
