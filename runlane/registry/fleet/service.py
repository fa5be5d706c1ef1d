# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Scan worker enrollment, authentication, heartbeats and administration.

A row of `workers` represents a host. Its `incarnation` is the id of the current worker process, and changes
at each restart. Every request includes the incarnation, so requests from an earlier process are rejected. A
second process with the same token cannot register while the first is alive.

If `workspace_id` is None, all workspaces share the worker, and no events are published about it.

The caller owns the transaction. This module never changes jobs: it nudges their workflows to requeue them.
"""

import hmac
import re
import secrets
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Final
from uuid import UUID

from sqlalchemy import Update, and_, bindparam, case, delete, func, or_, select, update
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.bridge.bus.outbox import publish_best_effort
from runlane.bridge.events import EVENT_CATALOG, Envelope, envelope
from runlane.bridge.events.leaf import Leaf
from runlane.bridge.events.payloads.base import Payload
from runlane.bridge.events.payloads.scanning import (
    WorkerJoined,
    WorkerLeft,
    WorkerNetworkConnected,
    WorkerNetworkDisconnected,
    WorkerRejected,
)
from runlane.core import names
from runlane.core.errors import Conflict, Unauthenticated
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.crud import Quota, require_found
from runlane.db.lookups import AS_LOOKUP
from runlane.db.status_guards import status_in
from runlane.db.tables import worker_polls, workers
from runlane.inventory.targets.networks import pin_network_by_id
from runlane.registry.fleet import routing
from runlane.registry.lifecycle.guards import IN_PROGRESS
from runlane.scanning.tools.checks import get_release
from runlane.workspaces.api_keys import hash_secret
from runlane.workspaces.issuers import revoke_workers

ALIVE_S: Final = 10.0
"""A new process cannot take over a worker's identity if the old process was seen within this interval."""

MAX_CLOCK_ERROR_S: Final = 300

TOKEN_PREFIX: Final = "rlw_"  # noqa: S105  # Not a secret.

_TOKEN: Final = re.compile(rf"{TOKEN_PREFIX}([0-9a-f]{{32}})_[A-Za-z0-9_-]{{43}}\Z")


class TokenGeneration(StrEnum):
    """The token that a scan worker presented: its current one, a newly issued one or its previous one."""

    CURRENT = "current"
    NEXT = "next"  # Newly issued and used for the first time.
    PREVIOUS = "previous"  # Recently replaced.


class WorkerStatus(StrEnum):
    """The values of `workers.status`."""

    OFFLINE = "offline"  # It has left, or its control stream is gone.
    ONLINE = "online"
    DRAINING = "draining"  # It finishes its jobs and claims no more.
    REVOKED = "revoked"  # An operator has invalidated its token.


class Refusal(StrEnum):
    """Why a worker gets no jobs. It stays connected as `draining`, and is online again once this ends."""

    OUTDATED = "outdated"  # It has other checks than the ones that the server would record as done.
    WRONG_CLOCK = "wrong_clock"  # It would misjudge the validity of certificates.

    def describe(self, release: str | None) -> str:
        """Give the cause and the remedy, for a worker of this release."""
        if self is Refusal.OUTDATED:
            return f"It runs release {release}. Install the server's release, {get_release()}, on its host."
        return f"Its clock differs from the API's by over {MAX_CLOCK_ERROR_S // 60} minutes. Set both by NTP."


def find_refusal(release: str | None, clock_s: float | None) -> Refusal | None:
    """Compare a worker's release and its Unix time, if it sent one, with those of this process."""
    if clock_s is not None and abs(clock_s - time.time()) > MAX_CLOCK_ERROR_S:
        return Refusal.WRONG_CLOCK
    return None if release == get_release() else Refusal.OUTDATED


@dataclass(frozen=True, slots=True)
class Worker:
    """An enrolled scan worker."""

    worker_id: UUID
    workspace_id: UUID | None
    network_id: UUID | None
    name: str
    toolsets: Sequence[str]
    slots: Mapping[str, int]
    incarnation: UUID | None
    status: WorkerStatus
    token_generation: TokenGeneration = TokenGeneration.CURRENT
    version: str | None = None
    refusal: str | None = None

    def require_incarnation(self) -> UUID:
        """Return the id of the worker's current process, or raise `Conflict` if the worker has shut down."""
        if self.incarnation is None:
            raise stale_incarnation()
        return self.incarnation

    @property
    def queues(self) -> dict[str, str]:
        """The task queue that the worker may poll for each of its toolsets."""
        if self.workspace_id is None:
            return {toolset: names.shared_scan_queue(toolset) for toolset in self.toolsets}
        return {
            toolset: names.scan_queue(self.workspace_id, toolset, self.network_id)
            for toolset in self.toolsets
        }


@dataclass(frozen=True, slots=True)
class WorkerBinding:
    """The workspace and internal network that a scan worker serves, as fixed by its enrollment key."""

    workspace_id: UUID | None
    network_id: UUID | None = None
    key_id: UUID | None = None


@dataclass(frozen=True, slots=True)
class WorkerProcess:
    """The properties that a scan worker process reports when it registers with the API."""

    name: str
    toolsets: Sequence[str]
    slots: Mapping[str, int]
    version: str
    incarnation: UUID
    tools: Mapping[str, str] = field(default_factory=dict)
    """Versions of the third-party tools on the host."""


@dataclass(frozen=True, slots=True)
class DispatchContext:
    """The workspace and task queue of a batch of jobs, used to authorize a worker's requests about it."""

    dispatch_id: UUID
    workspace_id: UUID
    task_queue: str


_NOW: Final = query.clock_timestamp()
_NO_STREAM: Final[Mapping[str, object]] = {"stream_seen_at": None, "stream_replica": None}
_NO_MISSED_POLLS: Final[Mapping[str, object]] = {"not_polling": [], "not_polling_since": None}

MAY_GET_JOBS: Final = and_(workers.c.drained_at.is_(None), workers.c.refusal.is_(None))
CONNECTED_STATUS: Final = case((MAY_GET_JOBS, "online"), else_="draining")
SHOWN_STATUS: Final = func.coalesce(
    case((workers.c.status == "draining", workers.c.refusal)), workers.c.status
)

SELECT_WITH_DIGESTS: Final = select(
    *workers.c["id", "workspace_id", "network_id", "name", "toolsets", "slots", "incarnation", "status"],
    workers.c.token_digest.label("current_digest"),
    *workers.c["next_digest", "version", "refusal"],
    case((workers.c.previous_expires_at > _NOW, workers.c.previous_digest)).label("previous_digest"),
).where(workers.c.deleted_at.is_(None))

_FIND_WORKER: Final = SELECT_WITH_DIGESTS.where(workers.c.id == bindparam("worker_id"))

_FIND_DISPATCH = "SELECT id, workspace_id, task_queue FROM dispatches WHERE id = $1"

# A worker that says it is shutting down has left on purpose, even if it is killed before it has drained.
_RECORD_HEARTBEAT = """
UPDATE workers
SET heartbeat_at = clock_timestamp(), tools = coalesce($4, tools),
    left_at = coalesce(left_at, CASE WHEN $3 THEN clock_timestamp() END),
    status = CASE WHEN $3 AND status = 'online' THEN 'draining' ELSE status END
WHERE id = $1 AND incarnation = $2 AND status <> 'revoked'
"""

# Statistics rarely know the running jobs, so a join can be quadratic.
_FIND_STALE_JOBS = f"""
SELECT r.job_id, r.attempt
FROM unnest($2::uuid[], $3::int[]) AS r (job_id, attempt)
WHERE NOT EXISTS (
  SELECT FROM jobs j
  WHERE j.id = r.job_id AND j.attempt = r.attempt AND j.worker_id = $1 AND j.status = {IN_PROGRESS}
  {AS_LOOKUP})
"""


async def get_last_join_time(conn: Connection, workspace_id: UUID) -> datetime | None:
    """Return when one of the workspace's scan workers last registered with the API, or None if none has."""
    statement = select(func.max(workers.c.joined_at)).where(workers.c.workspace_id == workspace_id)
    joined_at: datetime | None = await query.fetch_value(conn, statement)
    return joined_at


async def authenticate(conn: Connection, token: str, pepper: bytes) -> Worker:
    """Return the worker that a token belongs to.

    Raises:
        Unauthenticated: `worker.token` for any invalid token; `worker.revoked`.
    """
    row = await conn.fetchrow(*query.to_sql(_FIND_WORKER, worker_id=parse_worker_id(token)))
    actual = hash_secret(token, pepper)
    # Compare even without a row, so that the response time does not reveal which workers exist.
    stored = {kind: (row[f"{kind}_digest"] if row else None) or bytes(32) for kind in TokenGeneration}
    matches = [kind for kind, expected in stored.items() if hmac.compare_digest(actual, expected)]
    if row is None or not matches:
        raise Unauthenticated(
            "Invalid worker token. "
            "Enroll the host again: start the worker with RUNLANE_WORKER_ENROLLMENT_KEY set.",
            code=names.WORKER_TOKEN_CODE,
        )
    if row["status"] == WorkerStatus.REVOKED:
        raise Unauthenticated(
            "This worker was revoked by an operator. Enroll the host again to register it as a new worker.",
            code="worker.revoked",
        )
    return replace(to_worker(row), token_generation=matches[0])


async def find_dispatch(conn: Connection, dispatch_id: UUID) -> DispatchContext | None:
    """Return the workspace and task queue of a job batch, or None if it is unknown or its run was deleted."""
    row = await conn.fetchrow(_FIND_DISPATCH, dispatch_id)
    return None if row is None else DispatchContext(*row)


async def reserve_enrollment(conn: Connection, workspace_id: UUID, maximum: int) -> None:
    """Check that a workspace may enroll another scan worker, or raise `Conflict` (`worker.too_many`).

    Workers that have been offline for an hour do not count, so that replaced hosts need no cleanup.
    """
    is_recent = or_(
        workers.c.status != WorkerStatus.OFFLINE, workers.c.heartbeat_at > _NOW - timedelta(hours=1)
    )
    is_enrolled = (workers.c.status != WorkerStatus.REVOKED, workers.c.deleted_at.is_(None))
    await Quota("worker", workers, maximum).reserve(conn, workspace_id, is_recent, *is_enrolled)


async def enroll(
    conn: Connection, binding: WorkerBinding, process: WorkerProcess, pepper: bytes
) -> tuple[Worker, str]:
    """Register a new scan worker and return `(worker, token)`. Only a digest of the token is stored.

    Not idempotent: a retry creates a second worker, and a sweep takes the unused one offline.

    Raises:
        NotFound: `network.not_found`, if the worker's internal network has just been deleted.
    """
    network = (
        None
        if binding.network_id is None
        else await pin_network_by_id(conn, binding.workspace_id, binding.network_id)
    )
    worker_id: UUID = await query.fetch_value(conn, select(func.uuidv7()))
    token = new_token(worker_id)
    statement = (
        insert(workers)
        .values(id=worker_id, token_digest=hash_secret(token, pepper), status="online", heartbeat_at=_NOW)
        .values(
            tenancy="shared" if binding.workspace_id is None else "workspace",
            **asdict(binding),
            **asdict(process),
        )
    )
    (row,) = await query.fetch_records(conn, statement.returning(workers))
    worker = to_worker(row)
    await _publish_joined(conn, worker)
    if binding.network_id is not None and network is not None:
        payload = WorkerNetworkConnected(
            worker_id=worker_id, name=worker.name, network_id=binding.network_id, network=network
        )
        events = build_worker_events(
            worker, EVENT_CATALOG.worker.network.connected, payload, str(binding.network_id)
        )
        await outbox.insert(conn, events)
    return worker, token


async def rejoin(conn: Connection, worker: Worker, process: WorkerProcess) -> Worker:
    """Register the new process of a restarted scan worker, and requeue the jobs of its previous one.

    Repeating the call for the same process has no effect.

    Raises:
        Conflict: `worker.identity_conflict`, if the previous process is still alive.
    """
    is_replaceable = or_(
        workers.c.incarnation.is_(None),
        workers.c.incarnation == process.incarnation,
        workers.c.status == WorkerStatus.OFFLINE,
        workers.c.stream_seen_at.is_(None),
        func.greatest(workers.c.stream_seen_at, workers.c.heartbeat_at) < _NOW - timedelta(seconds=ALIVE_S),
    )
    statement = (
        update_worker(worker.workspace_id, worker.worker_id)
        .where(is_replaceable)
        .values(status=CONNECTED_STATUS, joined_at=_NOW, heartbeat_at=_NOW, left_at=None)
        .values(**asdict(process), **_NO_STREAM, **_NO_MISSED_POLLS)
    )
    if not (rows := await query.fetch_records(conn, statement.returning(workers))):
        detail = "Another process is using this worker's token. Stop it, or enroll this host separately."
        raise Conflict(detail, code=names.IDENTITY_CONFLICT_CODE)
    joined = to_worker(rows[0])
    if worker.incarnation != process.incarnation:
        await query.execute(conn, delete(worker_polls).filter_by(worker_id=worker.worker_id))
        await routing.recover_jobs(conn, [worker.worker_id])
        await _publish_joined(conn, joined)
    return joined


async def set_refusal(conn: Connection, worker: Worker, refusal: Refusal | None) -> None:
    """Stop giving jobs to a scan worker, or start again if `refusal` is None. Idempotent."""
    if refusal != worker.refusal:
        await query.execute(
            conn, update_worker(worker.workspace_id, worker.worker_id).values(refusal=refusal)
        )
        await _update_status(conn, worker.worker_id)


async def publish_rejection(conn: Connection, worker: Worker, incarnation: UUID, reason: str) -> None:
    """Publish `worker.rejected` to report that the API refused a scan worker.

    The event is published at most once per worker process. A failure to publish is not raised, so that the
    caller can still send the worker its error response.
    """
    payload = WorkerRejected(worker_id=worker.worker_id, reason=reason)
    await publish_best_effort(
        conn, build_worker_events(worker, EVENT_CATALOG.worker.rejected, payload, str(incarnation))
    )


async def record_heartbeat(
    conn: Connection,
    worker: Worker,
    running: Sequence[tuple[UUID, int]],
    *,
    is_draining: bool,
    tools: Mapping[str, str] | None = None,
) -> list[tuple[UUID, int]]:
    """Record a worker's heartbeat, and return the jobs that the worker must stop.

    `running` lists the jobs that the worker is running. It must stop those that are no longer assigned to it.
    Both lists hold `(job id, attempt)` pairs. `tools` replaces the versions of its programs.
    """
    await conn.execute(_RECORD_HEARTBEAT, worker.worker_id, worker.incarnation, is_draining, tools)
    if not running:
        return []
    ids, attempts = [job_id for job_id, _ in running], [attempt for _, attempt in running]
    rows = await conn.fetch(_FIND_STALE_JOBS, worker.worker_id, ids, attempts)
    return [(row["job_id"], row["attempt"]) for row in rows]


async def leave(conn: Connection, worker: Worker) -> None:
    """Record that a scan worker's process is exiting, and mark the worker as offline.

    If a task queue now has no worker, the workflows with jobs on that queue are nudged to reroute them.
    """
    # Workflows with jobs running on this worker are not nudged. They get those jobs back in the worker's
    # activity results, and an earlier nudge would make them treat the jobs as lost.
    statement = (
        update(workers)
        .where(workers.c.id == worker.worker_id, workers.c.incarnation == bindparam("current"))
        .where(workers.c.status != WorkerStatus.REVOKED)
        .values(status=WorkerStatus.OFFLINE, incarnation=None, left_at=_NOW, **_NO_STREAM, **_NO_MISSED_POLLS)
    )
    if not await query.execute(conn, statement, current=worker.incarnation):
        return
    payload = WorkerLeft(worker_id=worker.worker_id, name=worker.name)
    await outbox.insert(
        conn, build_offline_events(worker, EVENT_CATALOG.worker.left, payload, str(worker.incarnation))
    )
    await routing.nudge_stranded_workflows(conn, [worker.worker_id])


async def _publish_joined(conn: Connection, worker: Worker) -> None:
    payload = WorkerJoined(worker_id=worker.worker_id, name=worker.name, toolsets=tuple(worker.toolsets))
    await outbox.insert(
        conn, build_worker_events(worker, EVENT_CATALOG.worker.joined, payload, str(worker.incarnation))
    )


def build_worker_events[PayloadT: Payload](
    worker: Worker, leaf: Leaf[PayloadT], payload: PayloadT, ordinal: str
) -> list[Envelope]:
    """Return a list with one event about a scan worker, or an empty list if all workspaces share the worker.

    `leaf` is the event's type. `ordinal` goes into the event's id, to distinguish repeated events of that
    type.
    """
    # Every event must belong to one workspace, and a shared worker has none.
    if worker.workspace_id is None:
        return []
    subject = names.worker_subject(worker.worker_id)
    return [envelope(leaf, payload, workspace_id=worker.workspace_id, subject=subject, ordinal=ordinal)]


def build_offline_events[PayloadT: Payload](
    worker: Worker, leaf: Leaf[PayloadT], payload: PayloadT, ordinal: str
) -> list[Envelope]:
    """Build the events that report that a scan worker went offline.

    The list starts with an event of the type `leaf`. If the worker serves an internal network, the list also
    has a `worker.network.disconnected` event.
    """
    events = build_worker_events(worker, leaf, payload, ordinal)
    if worker.network_id is not None:
        lost = WorkerNetworkDisconnected(
            worker_id=worker.worker_id, name=worker.name, network_id=worker.network_id
        )
        events += build_worker_events(worker, EVENT_CATALOG.worker.network.disconnected, lost, ordinal)
    return events


def stale_incarnation() -> Conflict:
    return Conflict(
        "This worker process is no longer registered, because it has shut down or was replaced by another "
        "process. Restart the worker to register it again.",
        code="worker.stale_incarnation",
    )


def new_token(worker_id: UUID) -> str:
    return f"{TOKEN_PREFIX}{worker_id.hex}_{secrets.token_urlsafe(32)}"


def parse_worker_id(token: str) -> UUID | None:
    """Extract the worker id from a token without verifying it. Return None if the token is malformed."""
    match = _TOKEN.match(token)
    return UUID(match[1]) if match else None


def to_worker(row: Record) -> Worker:
    return Worker(
        worker_id=row["id"],
        workspace_id=row["workspace_id"],
        network_id=row["network_id"],
        name=row["name"],
        toolsets=row["toolsets"],
        slots=row["slots"],
        incarnation=row["incarnation"],
        status=WorkerStatus(row["status"]),
        version=row["version"],
        refusal=row["refusal"],
    )


async def revoke_worker(
    conn: Connection, workspace_id: UUID | None, worker_id: UUID, audit: AuditContext
) -> bool:
    """Revoke a worker, disconnect it and requeue its jobs. Return False if it was already revoked.

    Raises:
        NotFound: `worker.not_found`.
    """
    if not await revoke_workers(conn, workspace_id, workers.c.id == worker_id, audit):
        await _get_status(conn, workspace_id, worker_id)
        return False
    await routing.recover_jobs(conn, [worker_id])
    return True


async def delete_worker(
    conn: Connection, workspace_id: UUID | None, worker_id: UUID, audit: AuditContext
) -> bool:
    """Soft-delete an offline or revoked worker, invalidating its token. Return False if already deleted.

    Raises:
        NotFound: `worker.not_found`.
        Conflict: `worker.present`, if it is still connected.
    """
    is_worker = (workers.c.id == worker_id) & (workers.c.workspace_id == workspace_id)
    is_gone = status_in(workers, WorkerStatus.OFFLINE, WorkerStatus.REVOKED)
    statement = update(workers).where(is_worker, is_gone, workers.c.deleted_at.is_(None))
    if not await query.execute(conn, statement.values(deleted_at=_NOW)):
        is_deleted = await query.fetch_value(conn, select(workers.c.deleted_at.is_not(None)).where(is_worker))
        if not require_found(is_deleted, "worker", worker_id):
            raise Conflict(
                f"Worker '{worker_id}' is online and cannot be deleted. Stop or revoke it first.",
                code="worker.present",
            )
        return False
    await notify_gateways(conn, worker_id)
    await routing.recover_jobs(conn, [worker_id])
    await audit_change(conn, AuditAction.WORKER_DELETE, workspace_id, worker_id, audit)
    return True


async def drain_worker(
    conn: Connection, workspace_id: UUID | None, worker_id: UUID, audit: AuditContext
) -> bool:
    """Stop a scan worker from taking new jobs, even after a restart. Return False if it was already drained.

    The worker stays connected, but receives no more tasks from Temporal. Raises `NotFound` for an unknown
    worker and `Conflict` for a revoked one.
    """
    return await _set_drained(conn, workspace_id, worker_id, audit, drained=True)


async def undrain_worker(
    conn: Connection, workspace_id: UUID | None, worker_id: UUID, audit: AuditContext
) -> bool:
    """Let a drained scan worker take new jobs again. Return False if the worker was not drained.

    Raises `NotFound` for an unknown worker and `Conflict` for a revoked one.
    """
    # A process that is shutting down sets its status back to draining with its next heartbeat.
    return await _set_drained(conn, workspace_id, worker_id, audit, drained=False)


async def require_active(conn: Connection, workspace_id: UUID | None, worker_id: UUID) -> None:
    """Raise `NotFound` if the worker is unknown or deleted, and `Conflict` if it is revoked."""
    if await _get_status(conn, workspace_id, worker_id) is WorkerStatus.REVOKED:
        raise Conflict(f"Worker '{worker_id}' was revoked. Enroll the host again.", code="worker.revoked")


def update_worker(workspace_id: UUID | None, worker_id: UUID) -> Update:
    """Build an UPDATE statement for a worker's row. The statement skips a deleted or revoked worker."""
    statement = update(workers).filter_by(id=worker_id, workspace_id=workspace_id, deleted_at=None)
    return statement.where(workers.c.status != WorkerStatus.REVOKED)


async def notify_gateways(conn: Connection, worker_id: UUID) -> None:
    """Tell the gateways to reload a worker's row after the commit."""
    await query.execute(conn, select(func.pg_notify(names.WORKERS_CHANNEL, str(worker_id))))


async def audit_change(
    conn: Connection,
    action: AuditAction,
    workspace_id: UUID | None,
    worker_id: UUID,
    audit: AuditContext,
    ordinal: str = "",
) -> None:
    """Write an audit event for an operator's action on a worker. Does nothing for a platform-wide worker."""
    if workspace_id is not None:
        entry = AuditEntry(action, workspace_id, names.worker_subject(worker_id), ordinal)
        await record_audit(conn, audit, entry)


async def _get_status(conn: Connection, workspace_id: UUID | None, worker_id: UUID) -> WorkerStatus:
    statement = select(workers.c.status).filter_by(id=worker_id, workspace_id=workspace_id, deleted_at=None)
    return WorkerStatus(require_found(await query.fetch_value(conn, statement), "worker", worker_id))


async def _set_drained(
    conn: Connection, workspace_id: UUID | None, worker_id: UUID, audit: AuditContext, *, drained: bool
) -> bool:
    statement = (
        update_worker(workspace_id, worker_id)
        .where(workers.c.drained_at.is_(None) if drained else workers.c.drained_at.is_not(None))
        .values(drained_at=_NOW if drained else None)
    )
    changed_at = await query.fetch_value(conn, statement.returning(_NOW))
    if changed_at is None:
        await require_active(conn, workspace_id, worker_id)
        return False
    await _update_status(conn, worker_id)
    action = AuditAction.WORKER_DRAIN if drained else AuditAction.WORKER_UNDRAIN
    await audit_change(conn, action, workspace_id, worker_id, audit, changed_at.isoformat())
    return True


async def _update_status(conn: Connection, worker_id: UUID) -> None:
    """Apply a change of `MAY_GET_JOBS` to a connected worker, and tell the gateways and waiting workflows."""
    is_connected = status_in(workers, WorkerStatus.ONLINE, WorkerStatus.DRAINING)
    statement = update(workers).where(workers.c.id == worker_id, is_connected).values(status=CONNECTED_STATUS)
    is_online = await query.fetch_value(conn, statement.returning(workers.c.status)) == WorkerStatus.ONLINE
    await notify_gateways(conn, worker_id)
    await (routing.nudge_blocked_workflows if is_online else routing.nudge_stranded_workflows)(
        conn, [worker_id]
    )
