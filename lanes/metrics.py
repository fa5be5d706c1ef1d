"""The Prometheus endpoint of the lanes process."""

import asyncio
import socket
import threading
from contextlib import AsyncExitStack, suppress
from typing import Final
from wsgiref.simple_server import WSGIRequestHandler
from wsgiref.types import StartResponse, WSGIEnvironment

import asyncpg
import structlog
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4, start_http_server
from prometheus_client.core import GaugeMetricFamily
from redis.asyncio import Redis
from redis.exceptions import RedisError

from runlane.bus import checkpoints, stream
from runlane.bus.metrics import bus_metrics, render_metrics
from runlane.db.connection import Pool
from runlane.settings import Settings

log = structlog.get_logger(__name__)

REQUEST_TIMEOUT_S: Final = 5.0
SCRAPE_TIMEOUT_S: Final = 4.0
"""Shorter than the request timeout, to leave time for sending a 503 response."""


class _RequestHandler(WSGIRequestHandler):
    """A handler with a deadline for the whole request. A socket timeout would restart with every byte."""

    def handle(self) -> None:
        deadline = threading.Timer(REQUEST_TIMEOUT_S, self._disconnect)
        deadline.start()
        try:
            with suppress(OSError):
                super().handle()
        finally:
            deadline.cancel()

    def _disconnect(self) -> None:
        with suppress(OSError):
            self.connection.shutdown(socket.SHUT_RDWR)

    def log_message(self, *_args: object, **_kwargs: object) -> None:
        """Keep plain-text access lines out of the JSON log."""


async def serve_metrics(settings: Settings, pool: Pool, stop: asyncio.Event) -> None:
    """Serve `GET /metrics` until `stop` is set, if a port is configured."""
    if not settings.lanes_metrics_port:
        await stop.wait()
        return
    loop = asyncio.get_running_loop()
    lock = asyncio.Lock()  # Concurrent scrapes must not exhaust the shared pool.
    async with AsyncExitStack() as stack:
        redis = stream.connect(settings.redis_url)
        stack.push_async_callback(redis.aclose)

        def app(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
            status, body = "404 Not Found", b""
            if (environ["REQUEST_METHOD"], environ["PATH_INFO"]) == ("GET", "/metrics"):
                status, body = asyncio.run_coroutine_threadsafe(_scrape(pool, redis, lock), loop).result()
            start_response(status, [("Content-Type", CONTENT_TYPE_PLAIN_0_0_4)])
            return [body]

        server, _ = start_http_server(settings.lanes_metrics_port, settings.lanes_metrics_host)
        server.RequestHandlerClass = _RequestHandler
        server.set_app(app)
        stack.callback(server.server_close)
        stack.push_async_callback(asyncio.to_thread, server.shutdown)
        log.info("metrics_server_started", port=settings.lanes_metrics_port)
        await stop.wait()


async def _scrape(pool: Pool, redis: Redis, lock: asyncio.Lock) -> tuple[str, bytes]:
    retention_s = None
    try:
        async with asyncio.timeout(SCRAPE_TIMEOUT_S), lock, pool.acquire() as conn:
            bus = await checkpoints.get_bus_status(conn)
            with suppress(RedisError, OSError):
                retention_s = await stream.get_oldest_entry_age_s(redis)
    except (OSError, asyncpg.PostgresError, asyncpg.InterfaceError) as error:
        return "503 Service Unavailable", f"{type(error).__name__}\n".encode()
    retention = GaugeMetricFamily("bridge_retention_seconds", "Age of the oldest stream entry.", retention_s)
    return "200 OK", render_metrics([*bus_metrics(bus), retention])
