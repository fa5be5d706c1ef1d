"""The lease that lets only one process at a time publish events from the outbox table to Redis.

A lease is used instead of an advisory lock because it expires if the process that holds it freezes.
"""

from datetime import timedelta
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection

LEASE: Final = timedelta(seconds=10)
TRANSACTION_TIMEOUT: Final = timedelta(seconds=20)
"""A leader that freezes in a transaction keeps the lease's row locked until the server ends its session."""

WRITE_NOTHING: Final = "UPDATE bus_state SET epoch = epoch WHERE false"
"""Fails if the server is read-only, when no relay can lead."""

# A lease whose session has ended is free at once, so that a crash or restart causes no delay.
_ACQUIRE: Final = """
UPDATE bus_state SET leader_id = $1, leader_pid = pg_backend_pid(), leader_until = clock_timestamp() + $2
WHERE leader_id = $1 OR leader_id IS NULL
  OR leader_until NOT BETWEEN clock_timestamp() AND clock_timestamp() + 2 * $2::interval
  OR NOT EXISTS (SELECT FROM pg_stat_get_activity(leader_pid))
RETURNING true
"""


async def acquire(conn: Connection, relay_id: UUID) -> bool:
    """Take or renew the exclusive right to publish events. Return False if another process has it."""
    return bool(await conn.fetchval(_ACQUIRE, relay_id, LEASE))
