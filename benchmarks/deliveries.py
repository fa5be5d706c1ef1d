"""The effect of an unresponsive endpoint, or of a burst of events, on deliveries to other endpoints.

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
from runlane.workspaces.service import create_workspace

ENDPOINTS: Final = integration_service.QUOTA.maximum
EVENTS: Final = 23
"""Per round, which gives more than 200 deliveries."""

WARM_UP_EVENTS: Final = 3
MAX_SPACING_S: Final = 2.0
PAUSE_S: Final = 0.2
"""The next event follows this long after the previous one has arrived everywhere or is that old."""
ROUNDS: Final = 5

BURST_EVENTS: Final = 10_000
QUIET_EVENTS: Final = 230
BURST_LEAD_S: Final = 3.0
"""The burst gets this long to fill the stream before the quiet workspace publishes."""
MAX_BESIDE_BURST_S: Final = 30.0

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
    workspace_id = platform.workspace_id
    receivers.arrived.clear()
    receivers.round_ended.clear()
    paths = [f"/{uuid4()}" for _ in range(ENDPOINTS)]
    receivers.dead = paths[0] if has_dead else ""
    integrations = await _add_webhooks(platform, pool, workspace_id, receivers.port, paths)
    sent: dict[UUID, float] = {}
    healthy = paths[1:]
    await wait_until_drained(pool)
    for _ in range(events):
        await asyncio.sleep(PAUSE_S)
        began = time.perf_counter()
        [event_id] = await _publish(pool, workspace_id, 1)
        sent[event_id] = began
        with suppress(TimeoutError):
            await asyncio.wait_for(receivers.wait_for(healthy, len(sent)), MAX_SPACING_S)
    await asyncio.wait_for(receivers.wait_for(healthy, events), LIMIT_S)
    await _delete_webhooks(pool, integrations)
    receivers.round_ended.set()
    await wait_until(lambda: pool.fetchval(_SENDERS_HAVE_ENDED))
    return [
        1000 * (at - sent[event_id]) for path in healthy for event_id, at in receivers.arrived[path].items()
    ]


async def measure_burst(platform: Platform, pool: Pool) -> list[Bound]:
    """Time a workspace's deliveries while another sends a burst to as many webhooks as its quota allows."""
    async with pool.acquire() as conn, conn.transaction():
        quiet = await create_workspace(conn, "quiet")
    async with _receivers() as receivers:
        paths = [f"/{uuid4()}" for _ in range(ENDPOINTS)]
        integrations = await _add_webhooks(platform, pool, platform.workspace_id, receivers.port, paths)
        integrations += await _add_webhooks(platform, pool, quiet, receivers.port, ["/quiet"])
        for burst in (0, BURST_EVENTS):
            receivers.arrived.clear()
            await _publish(pool, platform.workspace_id, burst)
            await asyncio.sleep(BURST_LEAD_S)
            began = time.perf_counter()
            await _publish(pool, quiet, QUIET_EVENTS)
            await asyncio.wait_for(receivers.wait_for(["/quiet"], QUIET_EVENTS), LIMIT_S)
            first, *_, last = (at - began for at in receivers.arrived["/quiet"].values())
            announce(f"beside a burst of {burst:,}: first delivery after {first:.1f} s, last {last:.1f} s")
        await _delete_webhooks(pool, integrations)
        await wait_until_drained(pool)
    return [Bound(f"{QUIET_EVENTS} deliveries beside a burst", last, MAX_BESIDE_BURST_S, False, "s")]


async def _add_webhooks(
    platform: Platform, pool: Pool, workspace_id: UUID, port: int, paths: list[str]
) -> list[IntegrationRef]:
    keyring, integrations = Keyring.from_passphrases(platform.settings.secret_key_texts), []
    async with pool.acquire() as conn, conn.transaction():
        for path in paths:
            request = NewIntegration(
                workspace_id, IntegrationKind.WEBHOOK, path, {"url": f"http://127.0.0.1:{port}{path}"},
                events=["job.*"], signing_key=generate_signing_key(),
            )  # fmt: skip
            row = await integration_service.create_integration(conn, request, keyring, AuditContext())
            integrations.append(IntegrationRef(workspace_id, row.id))
    return integrations


async def _delete_webhooks(pool: Pool, integrations: list[IntegrationRef]) -> None:
    for integration in integrations:
        async with pool.acquire() as conn, conn.transaction():
            await integration_service.delete_integration(conn, integration, AuditContext())


async def _publish(pool: Pool, workspace_id: UUID, count: int) -> list[UUID]:
    events, run_id = [], uuid4()
    for _ in range(count):
        payload = JobCancelled(
            job_id=uuid4(), run_id=run_id, step_id="bench", tool_id="noop", attempt=0, reason=None
        )
        subject = names.job_subject(payload.job_id)
        events.append(
            envelope(EVENT_CATALOG.job.cancelled, payload, workspace_id=workspace_id, subject=subject)
        )
    async with pool.acquire() as conn, conn.transaction():
        await outbox.insert(conn, events)
    return [event.id for event in events]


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
