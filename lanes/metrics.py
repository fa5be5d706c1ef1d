"""The Prometheus endpoint of the lanes process."""

import asyncio
from contextlib import AsyncExitStack, suppress
from typing import Final
from wsgiref.simple_server import WSGIRequestHandler
from wsgiref.types import StartResponse, WSGIEnvironment

import asyncpg
import structlog
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4, start_http_server
from prometheus_client.core import GaugeMetricFamily
from redis.exceptions import RedisError

from runlane.bus import checkpoints, stream
from runlane.bus.metrics import bus_metrics, render_metrics
from runlane.bus.stream import Overlook
from runlane.db.connection import Pool, open_pool
from runlane.settings import Settings

log = structlog.get_logger(__name__)

SCRAPE_TIMEOUT_S: Final = 5.0


class _RequestHandler(WSGIRequestHandler):
    """Disconnects idle clients, which the library's default handler does not."""

    timeout = SCRAPE_TIMEOUT_S

    def handle(self) -> None:
        with suppress(OSError):
            super().handle()

    def log_message(self, *_args: object, **_kwargs: object) -> None:
        """Keep plain-text access lines out of the JSON log."""


async def serve_metrics(settings: Settings, stop: asyncio.Event) -> None:
    """Serve `GET /metrics` until `stop` is set, if a port is configured.

    Raises:
        OSError: The port is in use or the database is unreachable. The supervisor restarts the task.
    """
    if not settings.lanes_metrics_port:
        await stop.wait()
        return
    loop = asyncio.get_running_loop()
    async with AsyncExitStack() as stack:
        pool = await open_pool(settings.database_system_url, size=1, name="runlane-metrics")
        stack.push_async_callback(pool.close)
        redis = stream.connect(settings.redis_url)
        stack.push_async_callback(redis.aclose)

        def app(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
            status, body = "404 Not Found", b""
            if (environ["REQUEST_METHOD"], environ["PATH_INFO"]) == ("GET", "/metrics"):
                status, body = asyncio.run_coroutine_threadsafe(_scrape(pool, Overlook(redis)), loop).result()
            start_response(status, [("Content-Type", CONTENT_TYPE_PLAIN_0_0_4)])
            return [body]

        server, _ = start_http_server(settings.lanes_metrics_port, settings.lanes_metrics_host)
        server.RequestHandlerClass = _RequestHandler
        server.set_app(app)
        stack.callback(server.server_close)
        stack.push_async_callback(asyncio.to_thread, server.shutdown)
        log.info("metrics_server_started", port=settings.lanes_metrics_port)
        await stop.wait()


async def _scrape(pool: Pool, overlook: Overlook) -> tuple[str, bytes]:
    retention_s = None
    try:
        async with asyncio.timeout(SCRAPE_TIMEOUT_S), pool.acquire() as conn:
            bus = await checkpoints.read_bus(conn)
            with suppress(RedisError, OSError):
                retention_s = await overlook.reach_s()
    except (OSError, asyncpg.PostgresError, asyncpg.InterfaceError) as error:
        return "503 Service Unavailable", f"{type(error).__name__}\n".encode()
    retention = GaugeMetricFamily("bridge_retention_seconds", "Age of the oldest stream entry.", retention_s)
    return "200 OK", render_metrics([*bus_metrics(bus), retention])
