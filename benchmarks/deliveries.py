"""The effect of an unresponsive endpoint on deliveries to other endpoints.

Latency is measured from the outbox insert to the webhook's arrival.
"""

import asyncio
import statistics
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID, uuid4

import orjson

from benchmarks.cost import wait_until_drained
from benchmarks.installation import announce
from benchmarks.report import Bound
from benchmarks.waiting import wait_until
from runlane.bus import outbox
from runlane.bus.audit import AuditContext
from runlane.cli.platform import Platform
from runlane.core import names
from runlane.core.crypto import Keyring
from runlane.db.connection import Pool
from runlane.events import EVENT_CATALOG, envelope
from runlane.events.payloads.scanning import JobCancelled
from runlane.integrations import service as integration_service
from runlane.integrations.model import IntegrationKind
from runlane.integrations.secrets import IntegrationRef
from runlane.integrations.service import NewIntegration
from runlane.integrations.transports.transport import ATTEMPT_TIMEOUT_S
from runlane.integrations.transports.webhook_signing import generate_signing_key

ENDPOINTS: Final = 50
EVENTS: Final = 11
"""Per round, which gives more than 500 deliveries."""

WARM_UP_EVENTS: Final = 3
MAX_SPACING_S: Final = 2.0
PAUSE_S: Final = 0.2
"""The next event follows this long after the previous one has arrived everywhere or is that old."""
ROUNDS: Final = 5

LIMIT_S: Final = 120.0
MAX_SLOWDOWN: Final = 0.2
MAX_DELAY_MS: Final = 50.0

_SENDERS_HAVE_ENDED: Final = "SELECT count(*) = 0 FROM integrations WHERE wakeup_at < clock_timestamp()"


@dataclass(frozen=True, slots=True)
class DeliveryLatency:
    """The p95 latency of healthy endpoints per round, in ms.

    `blocked` counts healthy deliveries that took as long as the dead endpoint's timeout.
    """

    all_healthy: list[float]
    one_dead: list[float]
    blocked: int

    def bounds(self) -> list[Bound]:
        """Compare consecutive rounds, which see a similar machine speed."""
        pairs = zip(self.all_healthy, self.one_dead, strict=True)
        delay = statistics.median(dead - healthy for healthy, dead in pairs)
        limit = max(MAX_SLOWDOWN * statistics.median(self.all_healthy), MAX_DELAY_MS)
        return [
            Bound("p95 delivery delay from a dead endpoint", delay, limit, False, "ms"),
            Bound("deliveries blocked by a dead endpoint", self.blocked, 0, False, ""),
        ]


@dataclass(slots=True)
class _Receivers:
    """Endpoints as paths of one server. The path `dead` never responds."""

    port: int = 0
    dead: str = ""
    arrived: dict[str, dict[UUID, float]] = field(default_factory=lambda: defaultdict(dict))
    round_ended: asyncio.Event = field(default_factory=asyncio.Event)
    """Releases the dead endpoint's requests, so that they cannot slow the next round."""

    async def wait_for(self, paths: list[str], events: int) -> None:
        while any(len(self.arrived[path]) < events for path in paths):  # noqa: ASYNC110  # In-memory state.
            await asyncio.sleep(0.02)


async def measure(platform: Platform, pool: Pool) -> DeliveryLatency:
    """Alternate rounds with and without a dead endpoint. Loopback must be an allowed network."""
    p95s: dict[bool, list[float]] = {False: [], True: []}
    blocked = 0
    async with _receivers() as receivers:
        await _round(platform, pool, receivers, WARM_UP_EVENTS, has_dead=False)
        for _ in range(ROUNDS):
            for has_dead in (False, True):
                latencies = await _round(platform, pool, receivers, EVENTS, has_dead=has_dead)
                p95s[has_dead].append(statistics.quantiles(latencies, n=20, method="inclusive")[18])
                announce(f"{has_dead:d} of {ENDPOINTS} endpoints dead: p95 {p95s[has_dead][-1]:.0f} ms")
                blocked += has_dead and sum(ms >= 1000 * ATTEMPT_TIMEOUT_S for ms in latencies)
    return DeliveryLatency(p95s[False], p95s[True], blocked)


async def _round(
    platform: Platform, pool: Pool, receivers: _Receivers, events: int, *, has_dead: bool
) -> list[float]:
    """Return the latencies of deliveries to healthy endpoints, in ms."""
    keyring, workspace_id = (
        Keyring.from_passphrases(platform.settings.secret_key_texts),
        platform.workspace_id,
    )
    receivers.arrived.clear()
    receivers.round_ended.clear()
    paths = [f"/{uuid4()}" for _ in range(ENDPOINTS)]
    receivers.dead = paths[0] if has_dead else ""
    integrations: list[IntegrationRef] = []
    async with pool.acquire() as conn, conn.transaction():
        for path in paths:
            config = {"url": f"http://127.0.0.1:{receivers.port}{path}"}
            request = NewIntegration(
                workspace_id, IntegrationKind.WEBHOOK, path, config,
                events=["job.*"], signing_key=generate_signing_key(),
            )  # fmt: skip
            row = await integration_service.create_integration(conn, request, keyring, AuditContext())
            integrations.append(IntegrationRef(workspace_id, row.id))
    sent: dict[UUID, float] = {}
    healthy = paths[1:]
    await wait_until_drained(pool)
    for _ in range(events):
        await asyncio.sleep(PAUSE_S)
        began = time.perf_counter()
        sent[await _publish(pool, workspace_id)] = began
        with suppress(TimeoutError):
            await asyncio.wait_for(receivers.wait_for(healthy, len(sent)), MAX_SPACING_S)
    await asyncio.wait_for(receivers.wait_for(healthy, events), LIMIT_S)
    async with pool.acquire() as conn, conn.transaction():
        for integration in integrations:
            await integration_service.delete_integration(conn, integration, AuditContext())
    receivers.round_ended.set()
    await wait_until(lambda: pool.fetchval(_SENDERS_HAVE_ENDED))
    return [
        1000 * (at - sent[event_id]) for path in healthy for event_id, at in receivers.arrived[path].items()
    ]


async def _publish(pool: Pool, workspace_id: UUID) -> UUID:
    job_id = uuid4()
    payload = JobCancelled(
        job_id=job_id, run_id=uuid4(), step_id="bench", tool_id="noop", attempt=0, reason=None
    )
    event = envelope(
        EVENT_CATALOG.job.cancelled, payload, workspace_id=workspace_id, subject=names.job_subject(job_id)
    )
    async with pool.acquire() as conn, conn.transaction():
        await outbox.insert(conn, [event])
    return event.id


@asynccontextmanager
async def _receivers() -> AsyncIterator[_Receivers]:
    receivers = _Receivers()
    handlers: set[asyncio.Task[object]] = set()

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        if task is not None:
            handlers.add(task)
        try:
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
                headers = dict(line.lower().split(": ", 1) for line in head[1:] if line)
                orjson.loads(await reader.readexactly(int(headers["content-length"])))
                path = head[0].split(" ")[1]
                if path == receivers.dead:
                    await receivers.round_ended.wait()
                receivers.arrived[path].setdefault(UUID(headers["webhook-id"]), time.perf_counter())
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
                await writer.drain()
        except (EOFError, OSError, asyncio.CancelledError):
            writer.close()

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    receivers.port = server.sockets[0].getsockname()[1]
    try:
        yield receivers
    finally:
        server.close()
        for task in handlers:
            task.cancel()
        await asyncio.gather(*handlers, return_exceptions=True)
