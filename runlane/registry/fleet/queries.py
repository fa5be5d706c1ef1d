"""Queries for scan workers' state, which the gateway uses to authorize requests."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final
from uuid import UUID

from sqlalchemy import and_

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.status_guards import status_in
from runlane.db.tables import workers
from runlane.registry.fleet import service as fleet_service
from runlane.registry.fleet.service import Worker, WorkerStatus

HEARTBEAT_TIMEOUT_S: Final = 15.0
"""The time (three heartbeats) after which a silent worker counts as unreachable, even if it is connected."""

_IS_PRESENT: Final = and_(
    workers.c.stream_seen_at.is_not(None),
    status_in(workers, WorkerStatus.ONLINE, WorkerStatus.DRAINING),
    fleet_service.MAY_GET_JOBS,
)


@dataclass(frozen=True, slots=True)
class WorkerState:
    """A scan worker's valid tokens, and whether it is online and accepting jobs."""

    worker: Worker
    digests: tuple[bytes, ...] = field(repr=False)
    """Digest of the current token and, during a rotation, of the next or previous one."""
    is_present: bool
    """True if its control stream is open, its heartbeats are recent and it is neither drained nor refused."""

    @property
    def is_revoked(self) -> bool:
        return self.worker.status is WorkerStatus.REVOKED


async def get_worker_states(conn: Connection, worker_ids: Sequence[UUID]) -> dict[UUID, WorkerState]:
    """Return the state of each worker, omitting unknown and deleted ones."""
    is_recent = workers.c.heartbeat_at > query.clock_timestamp() - timedelta(seconds=HEARTBEAT_TIMEOUT_S)
    statement = fleet_service.SELECT_WITH_DIGESTS.add_columns((_IS_PRESENT & is_recent).label("is_present"))
    states = {}
    for row in await query.fetch_records(conn, statement.where(query.any_of(workers.c.id, worker_ids))):
        digests = tuple(filter(None, (row["current_digest"], row["next_digest"], row["previous_digest"])))
        states[row["id"]] = WorkerState(fleet_service.to_worker(row), digests, row["is_present"])
    return states
