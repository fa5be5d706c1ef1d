"""A monitor that records when PostgreSQL or Temporal is down.

Runlane uses these records so that an outage does not count against a job's retry limit.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from temporalio.api.workflowservice.v1 import GetSystemInfoRequest
from temporalio.service import RPCError

from lanes.outages import is_transient
from runlane.bridge.bus.leadership import WRITE_NOTHING
from runlane.clients import temporal
from runlane.core.backoff import pause
from runlane.db.connection import Pool, open_pool
from runlane.db.errors import DRIVER_ERRORS
from runlane.registry.fleet.presence import begin_outage, end_outages
from runlane.settings import Settings
from runlane.telemetry import health

PROBE_INTERVAL: Final = timedelta(seconds=2)
PROBE_TIMEOUT_S: Final = 5.0

POSTGRESQL: Final = "postgresql"
TEMPORAL: Final = "temporal"

Probe = Callable[[], Awaitable[object]]


@dataclass(slots=True)
class _ServerState:
    last_seen_at: float | None = None  # Event loop time.
    has_failed: bool = False  # A probe has failed since the last success.
    is_recorded_up: bool = False  # No outage is open. A monitor that crashed may have left one.


async def run_outage_monitor(settings: Settings, stop: asyncio.Event) -> None:
    """Check PostgreSQL and Temporal periodically and record their outages, until `stop` is set.

    The monitor has its own connection pool, because waiting for a shared connection would look like an
    outage.
    """
    pool = await open_pool(settings.database_system_url, size=1, name="runlane-outage-monitor")
    client = await temporal.connect(settings.temporal, lazy=True)
    probes: Mapping[str, Probe] = {
        POSTGRESQL: lambda: pool.execute(WRITE_NOTHING, timeout=PROBE_TIMEOUT_S),
        TEMPORAL: lambda: client.workflow_service.get_system_info(
            GetSystemInfoRequest(), timeout=timedelta(seconds=PROBE_TIMEOUT_S)
        ),
    }
    states = {server: _ServerState() for server in probes}
    try:
        while not stop.is_set():
            for server, probe in probes.items():
                await _check_server(pool, server, probe, states[server])
            await pause(PROBE_INTERVAL, stop)
    finally:
        await pool.close()


async def _check_server(pool: Pool, server: str, probe: Probe, state: _ServerState) -> None:
    """Check whether a server responds, and record the start or end of an outage in the database.

    If the database itself is down, the outage is recorded once it is back.
    """
    is_up = await _is_reachable(probe)
    if is_up:
        health.report_progress(f"{server}_probe")
    now = asyncio.get_running_loop().time()
    if state.last_seen_at is None:
        state.last_seen_at = now
    state.has_failed = state.has_failed or not is_up
    if is_up and state.is_recorded_up and not state.has_failed:
        state.last_seen_at = now
        return
    try:
        async with pool.acquire() as conn, conn.transaction():
            if state.has_failed:
                await begin_outage(conn, server, now - state.last_seen_at)
            if is_up:
                await end_outages(conn, server)
    except DRIVER_ERRORS:
        return
    if is_up:
        state.last_seen_at, state.has_failed, state.is_recorded_up = now, False, True


async def _is_reachable(probe: Probe) -> bool:
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S + 1):
            await probe()
    except TimeoutError, RPCError, RuntimeError:
        return False
    except Exception as error:
        if is_transient(error):
            return False
        raise
    return True
