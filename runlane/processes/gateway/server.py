"""The gateway process, which serves all scan workers over one connection to Temporal."""

import asyncio
from datetime import timedelta
from functools import partial
from typing import Final

import asyncpg
import structlog
from grpc import aio

from runlane.clients import temporal
from runlane.core.backoff import Backoff
from runlane.core.errors import Unavailable
from runlane.core.tasks import unless_stopped
from runlane.db.connection import Pool, open_pool
from runlane.processes.gateway.errors import unavailable
from runlane.processes.gateway.poll_recorder import PollRecorder
from runlane.processes.gateway.proxy import Gateway
from runlane.processes.gateway.task_tokens import derive_signing_key
from runlane.processes.gateway.worker_cache import WorkerCache
from runlane.settings import Settings
from runlane.telemetry import health
from runlane.workspaces.api_keys import check_pepper

log = structlog.get_logger(__name__)

MAX_MESSAGE_BYTES: Final = 4 * 1024 * 1024
"""Maximum size of a gRPC message, the same as Temporal's own limit."""

MAX_CONCURRENT_CALLS: Final = 4096
"""Maximum concurrent calls across all workers. A waiting poll uses about 50 kB."""

MAX_STREAMS: Final = 512
"""Concurrent calls per connection. Additional calls queue in the worker."""

STOP_GRACE_S: Final = 5.0
POOL_SIZE: Final = 4
"""PostgreSQL connections, including one for LISTEN."""

_INITIAL_RETRY_DELAY: Final = timedelta(milliseconds=100)
_MAX_RETRY_DELAY: Final = timedelta(seconds=2)

_SERVER_OPTIONS: Final = (
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_concurrent_streams", MAX_STREAMS),
    # The SDK pings every 30 s, even when no call is open.
    ("grpc.http2.min_recv_ping_interval_without_data_ms", 10_000),
    ("grpc.keepalive_permit_without_calls", 1),
    # Detect hosts that disappear without closing their connection.
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.max_connection_idle_ms", 300_000),
    # Otherwise a second process could bind the port and silently receive half of the workers.
    ("grpc.so_reuseport", 0),
)
_UPSTREAM_OPTIONS: Final = (
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    # The default reconnect backoff grows to minutes.
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.max_reconnect_backoff_ms", 2_000),
)


async def run_gateway(settings: Settings, stop: asyncio.Event) -> None:
    """Serve scan workers until `stop` is set, then abort polls and let other calls finish.

    Raises:
        Invalid: The key pepper is too short.
        Unavailable: The address is already in use.
    """
    pepper = check_pepper(settings.key_pepper.get_secret_value())
    pool = await unless_stopped(_wait_for_database(settings.session_database_url), stop)
    try:
        async with temporal.open_channel(settings.temporal, _UPSTREAM_OPTIONS) as upstream:
            workers, recorder = WorkerCache(pool, pepper), PollRecorder(pool)
            gateway = Gateway(upstream, workers, recorder, derive_signing_key(pepper), settings.temporal)
            loops = [asyncio.create_task(workers.watch()), asyncio.create_task(recorder.record_forever())]
            try:
                with (
                    health.register_check("temporal", partial(_check_channel, upstream)),
                    health.expect_progress("poll_recorder"),
                ):
                    await _serve(gateway, workers, settings, stop)
            finally:
                for loop in loops:
                    loop.cancel()
                await asyncio.wait(loops)
    finally:
        await pool.close()


async def _check_channel(upstream: aio.Channel) -> list[str]:
    await upstream.channel_ready()
    return []


async def _serve(gateway: Gateway, workers: WorkerCache, settings: Settings, stop: asyncio.Event) -> None:
    server = aio.server(options=_SERVER_OPTIONS, maximum_concurrent_rpcs=MAX_CONCURRENT_CALLS)
    server.add_generic_rpc_handlers((gateway,))
    address = f"{settings.listen_host}:{settings.gateway_port}"
    try:
        server.add_insecure_port(address)
    except RuntimeError as error:
        raise Unavailable(
            f"The gateway cannot listen on {address}. Free the port, or change RUNLANE_LISTEN_HOST or "
            f"RUNLANE_GATEWAY_PORT. Cause: {error}"
        ) from error
    await server.start()
    log.info("gateway_started", address=address)
    try:
        await stop.wait()
    finally:
        workers.abort_polls(unavailable("The gateway is shutting down."))
        await server.stop(STOP_GRACE_S)
        log.info("gateway_stopped")


async def _wait_for_database(url: str) -> Pool:
    """Open a pool once PostgreSQL is reachable."""
    backoff = Backoff(_INITIAL_RETRY_DELAY, _MAX_RETRY_DELAY)
    while True:
        try:
            return await open_pool(url, size=POOL_SIZE, name="runlane-gateway")
        except (OSError, asyncpg.PostgresError) as error:
            log.warning("server_unavailable", server="postgresql", error=str(error)[:200])
        await asyncio.sleep(backoff.next().total_seconds())
