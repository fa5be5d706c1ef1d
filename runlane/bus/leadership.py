"""The lease that lets only one outbox relay publish events at a time.

Unlike a session-level advisory lock, the lease expires if its holder freezes.
"""

from datetime import timedelta
from typing import Final
from uuid import UUID

from runlane.db.connection import Connection

LEASE: Final = timedelta(seconds=10)
TRANSACTION_TIMEOUT: Final = timedelta(seconds=20)
"""A leader that freezes in a transaction keeps the lease's row locked until the server ends its session."""

# A lease whose session has ended is free at once, so that a crash or restart causes no delay.
_ACQUIRE: Final = """
UPDATE bus_state SET leader_id = $1, leader_pid = pg_backend_pid(), leader_until = clock_timestamp() + $2
WHERE leader_id = $1 OR leader_id IS NULL
  OR leader_until NOT BETWEEN clock_timestamp() AND clock_timestamp() + 2 * $2::interval
  OR NOT EXISTS (SELECT FROM pg_stat_get_activity(leader_pid))
RETURNING true
"""

_FENCE: Final = """
SELECT set_config('transaction_timeout', $2, true) FROM bus_state WHERE leader_id = $1 FOR UPDATE
"""


async def acquire(conn: Connection, relay_id: UUID) -> bool:
    """Take or renew the lease that lets a relay publish events. Return False if another relay holds it."""
    return bool(await conn.fetchval(_ACQUIRE, relay_id, LEASE))


async def fence(conn: Connection, relay_id: UUID) -> bool:
    """Lock the outbox relay's leader lease, so that no other relay can take over during this transaction.

    Only the relay that holds the lease may publish events. Returns False if `relay_id` no longer holds it.
    """
    return bool(await conn.fetchval(_FENCE, relay_id, f"{TRANSACTION_TIMEOUT.total_seconds()}s"))
