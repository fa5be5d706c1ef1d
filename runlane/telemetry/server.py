"""The metrics port of a process, which serves `/metrics`, `/healthz` and `/readyz` without authentication.

It runs on the process's event loop, so a frozen process fails its probes.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from typing import Final

import orjson
import structlog
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4
from prometheus_client.core import GaugeMetricFamily

from runlane.core.errors import Unavailable
from runlane.core.local_requests import REFUSAL, is_local_request, is_loopback
from runlane.telemetry import health
from runlane.telemetry.metrics import collect_metrics, render_metrics

log = structlog.get_logger(__name__)

REQUEST_TIMEOUT_S: Final = 5.0
"""Time for a client to send its whole request, and again to read the response."""
MAX_REQUEST_BYTES: Final = 16_384
MAX_CONNECTIONS: Final = 32

_JSON: Final = "application/json"


@asynccontextmanager
async def serve_metrics(process: str, host: str, port: int) -> AsyncIterator[None]:
    """Serve metrics and health probes over HTTP until the `async with` block ends.

    `process` is the label value of the `runlane_process_ready` metric.

    Raises:
        Unavailable: The address is in use or does not belong to this host.
    """
    endpoint = _Endpoint(process, is_local=is_loopback(host))
    try:
        server = await asyncio.start_server(endpoint.handle, host, port, limit=MAX_REQUEST_BYTES)
    except OSError as error:
        raise Unavailable(
            f"Cannot serve metrics on {host}:{port}: {error.strerror}. Check RUNLANE_METRICS_HOST, and give "
            "each process on this host its own RUNLANE_METRICS_PORT."
        ) from error
    log.info("metrics_server_started", host=host, port=port)
    try:
        yield
    finally:
        server.close()
        endpoint.is_closed = True
        for task in endpoint.connections:
            task.cancel()
        await asyncio.gather(*endpoint.connections, return_exceptions=True)


def _close_now(writer: asyncio.StreamWriter) -> None:
    # asyncio fails to abort a connection that it has already closed after sending buffered data.
    if writer.transport.get_write_buffer_size():
        writer.transport.abort()
    else:
        writer.close()


class _Endpoint:
    def __init__(self, process: str, *, is_local: bool) -> None:
        self._is_local = is_local
        self._process = process
        self._lock = asyncio.Lock()  # Concurrent scrapes must not exhaust a connection pool.
        self.is_closed = False
        self.connections: set[asyncio.Task[None]] = set()

    def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.is_closed or len(self.connections) >= MAX_CONNECTIONS:
            writer.close()
            return
        task = asyncio.create_task(self._serve_request(reader, writer))
        self.connections.add(task)
        task.add_done_callback(self.connections.discard)
        task.add_done_callback(lambda _: _close_now(writer))

    async def _serve_request(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                method, _, rest = (await reader.readuntil(b"\r\n\r\n")).partition(b" ")
            status, content_type, body = await self._respond(method, rest)
            head = (
                f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {content_type}\r\n"
                f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
            )
            writer.write(head.encode() + (b"" if method == b"HEAD" else body))
            writer.close()
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                await writer.wait_closed()

    async def _respond(self, method: bytes, head: bytes) -> tuple[HTTPStatus, str, bytes]:
        if self._is_local and not is_local_request(head):
            return HTTPStatus.FORBIDDEN, "text/plain", REFUSAL
        path = head.partition(b" ")[0].partition(b"?")[0]
        if method not in (b"GET", b"HEAD") or path not in (b"/metrics", b"/healthz", b"/readyz"):
            return HTTPStatus.NOT_FOUND, "text/plain", b"Use GET /metrics, /healthz or /readyz.\n"
        if path == b"/metrics":
            return HTTPStatus.OK, CONTENT_TYPE_PLAIN_0_0_4, await self._scrape()
        if path == b"/readyz" and (problems := await health.find_problems()):
            body = orjson.dumps({"status": "unavailable", "problems": problems})
            return HTTPStatus.SERVICE_UNAVAILABLE, _JSON, body
        return HTTPStatus.OK, _JSON, orjson.dumps({"status": "ok"})

    async def _scrape(self) -> bytes:
        async with self._lock:
            metrics, problems = await asyncio.gather(collect_metrics(), health.find_problems())
            ready = GaugeMetricFamily("runlane_process_ready", "1 if /readyz succeeds.", labels=["process"])
            ready.add_metric([self._process], not problems)
            return await asyncio.to_thread(render_metrics, [*metrics, ready])
