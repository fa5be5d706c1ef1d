"""The heartbeats of server processes and queue workers, from which the health checks learn of a lost host.

A process deletes its row as soon as it is told to stop. So a row that falls silent belongs to a process that
has crashed, or that has lost the database, and never to one that was scaled down.

Source: `docs/operations/monitoring.md`, "Lost hosts".
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID, uuid4

from sqlalchemy import delete

from runlane.core.backoff import pause
from runlane.core.errors import NotFound
from runlane.db import query
from runlane.db.connection import Connection, open_connection
from runlane.db.errors import DRIVER_ERRORS
from runlane.db.tables import process_heartbeats

INTERVAL: Final = timedelta(minutes=1)
LOST_AFTER: Final = 3 * INTERVAL
_TIMEOUT_S: Final = 3.0

_BEAT: Final = """
INSERT INTO process_heartbeats AS p (id, host, role) VALUES ($1, $2, $3)
ON CONFLICT (id) DO UPDATE SET seen_at = excluded.seen_at,
  steady_since = CASE WHEN excluded.seen_at - p.seen_at > 1.5 * $4::interval THEN excluded.seen_at
    ELSE p.steady_since END
"""
# A process that was restarted after a crash is not lost. Its row is deleted, because the process that has
# replaced it may stop later.
_FORGET_REPLACED: Final = """
DELETE FROM process_heartbeats old USING process_heartbeats own
WHERE own.id = $1 AND (old.host, old.role) = (own.host, own.role) AND old.seen_at < own.started_at
  AND old.seen_at < statement_timestamp() - 1.5 * $2::interval
"""
# After an outage of the database, every process is silent. So another one must have been heard all along.
_LOST: Final = """
SELECT host, array_agg(DISTINCT role) AS roles, max(seen_at) AS seen_at FROM process_heartbeats p
WHERE EXISTS (
  SELECT FROM process_heartbeats witness
  WHERE witness.seen_at > greatest(witness.steady_since, p.seen_at) + $1)
GROUP BY host ORDER BY host
"""


@dataclass(frozen=True, slots=True)
class LostHost:
    """A host with processes that have fallen silent without stopping."""

    host: str
    roles: list[str]
    seen_at: datetime


async def send_heartbeat(conn: Connection, process_id: UUID, host: str, role: str) -> None:
    await conn.execute(_BEAT, process_id, host, role, INTERVAL)
    await conn.execute(_FORGET_REPLACED, process_id, INTERVAL)


@asynccontextmanager
async def beating(url: str, host: str, role: str, stop: asyncio.Event) -> AsyncIterator[None]:
    """Send this process's heartbeats while the block runs, and withdraw them once `stop` is set.

    A process that ends with an error has not been stopped, so its row stays.
    """
    process_id = uuid4()

    async def beat() -> None:
        while not stop.is_set():
            with suppress(*DRIVER_ERRORS):  # Other checks report the database.
                async with open_connection(url, f"runlane-{role}-heartbeat", _TIMEOUT_S) as conn:
                    await send_heartbeat(conn, process_id, host, role)
            await pause(INTERVAL, stop)
        with suppress(*DRIVER_ERRORS):
            async with open_connection(url, f"runlane-{role}-heartbeat", _TIMEOUT_S) as conn:
                await query.execute(conn, delete(process_heartbeats).filter_by(id=process_id))

    task = asyncio.create_task(beat())
    try:
        yield
    finally:
        if not stop.is_set():
            task.cancel()
        await asyncio.wait([task])


async def list_lost_hosts(conn: Connection) -> list[LostHost]:
    return await query.fetch_all(conn, _LOST, LostHost, LOST_AFTER)


async def forget_host(conn: Connection, host: str) -> None:
    """Clear the notice about a lost host. If its processes are alive, they report again within `INTERVAL`.

    Raises:
        NotFound: `host.not_lost`.
    """
    lost = [each.host for each in await list_lost_hosts(conn)]
    if host not in lost:
        detail = f"The host {host!r:.100} is not reported as lost. Lost hosts: {', '.join(lost) or 'none'}."
        raise NotFound(detail, code="host.not_lost")
    await query.execute(conn, delete(process_heartbeats).filter_by(host=host))
