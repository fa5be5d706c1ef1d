"""Event bus overhead relative to plain Redis commands, and recovery time after Redis loses data.

Each ratio is the median of seven alternating measurements, taken on dedicated databases.
"""

import asyncio
import gc
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final, cast
from urllib.parse import urlsplit, urlunsplit
from uuid import UUID, uuid4

from redis.asyncio import Redis

from benchmarks.growth import temporary_database
from benchmarks.report import Bound
from lanes.consumer import ordered
from lanes.consumer.counters import LaneCounters
from lanes.consumer.ordered import OrderedConsumer
from lanes.consumer.runner import LaneConfig, run_lane
from lanes.consumer.sink import Sink
from lanes.relays.outbox import RelayConfig, run_relay
from lanes.runner import supervise
from lanes.sinks.audit import AuditSink
from runlane.bus import checkpoints, outbox, stream
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.embedded.supervisor import Stack
from runlane.events import SUBSCRIPTIONS, BusEvent, Envelope, Lane
from runlane.events.wire import to_fields

ROUNDS: Final = 7
SINGLES: Final = 300
"""Events per round that are published individually."""
EVENTS: Final = 3_000
"""Events per round that are published or read in batches."""
BATCH: Final = 100
"""Events per batched publish."""
CAP: Final = 100_000
REDIS_DB: Final = 14
LANE: Final = cast("Lane", "bench")  # Registered only during the measurement.

MAX_CPU: Final = 1.5
MIN_BATCHED: Final = 3.0
MIN_LANE: Final = 0.3
MAX_RECOVERY_S: Final = 5.0
TIMEOUT_S: Final = 30.0
POLL_S: Final = 0.01


class NullSink(Sink):
    """A sink that discards every event."""

    lane = LANE
    is_ordered = True

    def accepts(self, event_type: str) -> bool:
        return bool(event_type)

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        pass


@dataclass(frozen=True, slots=True)
class BusCost:
    """Median ratios, and the slowest recovery."""

    publish_cpu: float
    batched: float
    lane: float
    recovery_s: float

    def bounds(self) -> list[Bound]:
        return [
            Bound("publish ÷ bare XADD, client CPU", self.publish_cpu, MAX_CPU, False, "×"),
            Bound("batched ÷ unbatched events/s", self.batched, MIN_BATCHED, True, "×"),
            Bound("lane without sink ÷ bare read and ack", self.lane, MIN_LANE, True, "×"),
            Bound("lane recovery after Redis data loss", self.recovery_s, MAX_RECOVERY_S, False, "s"),
        ]


async def measure(stack: Stack) -> BusCost:
    url = urlunsplit(urlsplit(stack.urls.redis)._replace(path=f"/{REDIS_DB}"))
    redis = stream.connect(url, block_s=1)
    try:
        bench = Bench(redis)
        publishing = [await bench.publishing() for _ in range(ROUNDS)]
        async with temporary_database(stack, "bus") as (_, pool), pool.acquire() as conn:
            reading = [await bench.reading(conn) for _ in range(ROUNDS)]
        await redis.flushdb()
        recovery_s = await _recovery_s(stack, redis, url)
    finally:
        await redis.flushdb()
        await redis.aclose()
    return BusCost(
        statistics.median(cpu for cpu, _ in publishing),
        statistics.median(batched for _, batched in publishing),
        statistics.median(reading),
        recovery_s,
    )


async def _recovery_s(stack: Stack, redis: Redis, redis_url: str) -> float:
    """Return the worst event latency after losing the group, the stream or the whole database."""
    database_url = urlunsplit(urlsplit(stack.urls.database_system)._replace(path="/bus_losses"))
    relay, lane = RelayConfig(database_url, redis_url, CAP), LaneConfig(database_url, redis_url)
    stop = asyncio.Event()
    async with temporary_database(stack, "bus_losses") as (_, pool), asyncio.TaskGroup() as group:
        group.create_task(supervise("relay", lambda event: run_relay(relay, event), stop))
        group.create_task(supervise("lane", lambda event: run_lane(AuditSink(), lane, event), stop))
        workspace_id = await pool.fetchval("INSERT INTO workspaces (name) VALUES ('bench') RETURNING id")
        await _audited_s(pool, workspace_id)
        await redis.xgroup_destroy(names.EVENT_STREAM, Lane.AUDIT)
        destroyed_s = await _audited_s(pool, workspace_id)
        await redis.delete(names.EVENT_STREAM)
        deleted_s = await _audited_s(pool, workspace_id)
        await redis.flushdb()
        flushed_s = await _audited_s(pool, workspace_id)
        stop.set()
    return max(destroyed_s, deleted_s, flushed_s)


async def _audited_s(pool: Pool, workspace_id: UUID) -> float:
    """Return the seconds from writing an event until it is in the audit log."""
    event = _event(workspace_id, 1).envelope._replace(type="job.cancelled")
    query = "SELECT 1 FROM audit_events WHERE event_id = $1"
    began = time.perf_counter()
    async with pool.acquire() as conn, asyncio.timeout(TIMEOUT_S):
        await outbox.insert(conn, [event])
        while not await conn.fetchval(query, event.id):  # noqa: ASYNC110  # polling
            await asyncio.sleep(POLL_S)
    return time.perf_counter() - began


class Bench:
    def __init__(self, redis: Redis) -> None:
        self._redis = redis
        self._publisher = stream.StreamPublisher(redis, cap=CAP)

    async def publishing(self) -> tuple[float, float]:
        """Return the CPU ratio of a publish to an XADD, and the speedup from batching."""
        events = _events(1, EVENTS)
        bare_cpu, _ = await self._timed(lambda: self._bare(events[:SINGLES]))
        single_cpu, single_s = await self._timed(lambda: self._publish(events[:SINGLES], 1))
        _, batched_s = await self._timed(lambda: self._publish(events, BATCH))
        return single_cpu / bare_cpu, (len(events) / batched_s) / (SINGLES / single_s)

    async def reading(self, conn: Connection) -> float:
        """Return a no-op lane's throughput relative to a plain read-and-acknowledge loop."""
        async with _lane(conn) as first:
            events = _events(first, EVENTS)
            await self._redis.flushdb()
            await self._publish(events, BATCH)
            reader = stream.LaneReader(self._redis, "bare")
            await reader.ensure_group()
            _, bare_s = await self._timed(lambda: _read_bare(reader), flush=False)
            await stream.LaneReader(self._redis, LANE).ensure_group()
            loop = OrderedConsumer(NullSink(), conn, self._redis, LaneCounters())
            _, lane_s = await self._timed(lambda: _consume_until(loop, conn, first + EVENTS - 1), flush=False)
        return bare_s / lane_s

    async def _timed(self, work: Callable[[], Awaitable[None]], *, flush: bool = True) -> tuple[float, float]:
        """CPU and wall seconds."""
        if flush:
            await self._redis.flushdb()
        gc.disable()
        try:
            cpu, wall = time.process_time(), time.perf_counter()
            await work()
            return time.process_time() - cpu, time.perf_counter() - wall
        finally:
            gc.enable()

    async def _bare(self, events: list[BusEvent]) -> None:
        for event in events:
            await self._redis.xadd(names.EVENT_STREAM, to_fields(event), maxlen=CAP)  # type: ignore[arg-type]

    async def _publish(self, events: list[BusEvent], batch: int) -> None:
        for offset in range(0, len(events), batch):
            await self._publisher.publish(
                events[offset : offset + batch], events[0].sequence if offset == 0 else None
            )


def _events(first: int, count: int) -> list[BusEvent]:
    workspace_id = uuid4()
    return [_event(workspace_id, number) for number in range(first, first + count)]


def _event(workspace_id: UUID, number: int) -> BusEvent:
    data: dict[str, object] = {
        "job_id": str(uuid4()),
        "run_id": str(uuid4()),
        "step_id": "ports",
        "attempt": 1,
    }
    envelope = Envelope(uuid4(), "job.completed", workspace_id, f"job/{number}", data)
    return BusEvent(envelope, number, datetime.now(UTC))


@asynccontextmanager
async def _lane(conn: Connection) -> AsyncIterator[int]:
    """Create a temporary lane and yield the first sequence number that it will consume."""
    subscriptions = cast("dict[Lane, frozenset[str] | None]", SUBSCRIPTIONS)
    subscriptions[LANE] = None
    try:
        await checkpoints.ensure(conn, LANE, from_oldest=False)
        await conn.execute("UPDATE bus_state SET last_seq = last_seq + $1", EVENTS)
        yield await _checkpoint(conn) + 1
    finally:
        await conn.execute("DELETE FROM lane_checkpoints WHERE lane = $1", LANE)
        del subscriptions[LANE]


async def _read_bare(reader: stream.LaneReader) -> None:
    while entries := await reader.read_new(ordered.BATCH_SIZE):
        await reader.acknowledge([entry.id for entry in entries])


async def _consume_until(loop: OrderedConsumer, conn: Connection, last: int) -> None:
    for _ in range(0, EVENTS, ordered.BATCH_SIZE):
        await loop.run_once()
    reached = await _checkpoint(conn)
    if reached != last:
        raise RuntimeError(f"The lane stopped at sequence {reached} instead of {last}.")


async def _checkpoint(conn: Connection) -> int:
    return int(await conn.fetchval("SELECT last_seq FROM lane_checkpoints WHERE lane = $1", LANE))
