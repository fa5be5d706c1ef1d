"""What the bus costs: a publish in bare XADDs, batches in single publishes, a lane in bare reads.

Each pair is measured in turns, seven times; what counts is the median of the ratios. The first is client CPU,
the others are events a second. On databases of their own, beside those of the platform.
Last, how long an event takes to the audit trail after a loss of the group, the stream or all that Redis held.
"""

import asyncio
import gc
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final, cast
from urllib.parse import urlsplit, urlunsplit
from uuid import UUID, uuid4

from redis.asyncio import Redis

from benchmarks.growth import own_database
from benchmarks.report import Bound
from lanes.consumer import ordered
from lanes.consumer.counters import LaneCounters
from lanes.consumer.ordered import OrderedConsumer
from lanes.consumer.runner import LaneConfig, run_lane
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
"""Events of a round that are published one by one."""
EVENTS: Final = 3_000
"""Events of a round that are published or read in batches."""
BATCH: Final = 100
"""Events of one publish; a lane and a bare loop read as many as a turn has."""
CAP: Final = 100_000
REDIS_DB: Final = 14
LANE: Final = cast("Lane", "bench")  # a lane that exists while it is measured

MOST_CPU: Final = 1.5
LEAST_BATCHED: Final = 3.0
LEAST_LANE: Final = 0.3
MOST_RECOVERY_S: Final = 5.0
GIVE_UP_S: Final = 30.0
LOOK_S: Final = 0.01

Numbered = list[tuple[int, dict[str, str]]]


class NoSink:
    """Takes every event and does nothing."""

    lane = LANE
    is_ordered = True
    from_oldest = False

    def accepts(self, event_type: str) -> bool:
        """Everything."""
        return bool(event_type)

    async def get_batch_limit(self, _conn: Connection, events: Sequence[BusEvent]) -> int:
        return len(events)

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        """Nothing."""


@dataclass(frozen=True, slots=True)
class BusCost:
    """Median ratios, and the slowest recovery."""

    publish_cpu: float
    batched: float
    lane: float
    recovery_s: float

    def bounds(self) -> list[Bound]:
        """Each with its limit."""
        return [
            Bound("publish ÷ bare XADD, client CPU", self.publish_cpu, MOST_CPU, False, "×"),
            Bound("events/s in batches ÷ one by one", self.batched, LEAST_BATCHED, True, "×"),
            Bound("lane without sink ÷ bare read and ack", self.lane, LEAST_LANE, True, "×"),
            Bound("lane goes on after a loss in Redis", self.recovery_s, MOST_RECOVERY_S, False, "s"),
        ]


async def measure(stack: Stack) -> BusCost:
    """Measures all four on these servers."""
    url = urlunsplit(urlsplit(stack.urls.redis)._replace(path=f"/{REDIS_DB}"))
    redis = stream.connect(url, block_s=1)
    try:
        bench = Bench(redis)
        publishing = [await bench.publishing() for _ in range(ROUNDS)]
        async with own_database(stack, "bus") as (_, pool), pool.acquire() as conn:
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
    """The longest that the first event after a loss takes, with the real pauses of relay and lane."""
    database_url = urlunsplit(urlsplit(stack.urls.database_system)._replace(path="/bus_losses"))
    relay, lane = RelayConfig(database_url, redis_url, CAP), LaneConfig(database_url, redis_url)
    stop = asyncio.Event()
    async with own_database(stack, "bus_losses") as (_, pool), asyncio.TaskGroup() as group:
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
    """Seconds from writing an event until the audit trail has it."""
    event = replace(_event(workspace_id, 1).envelope, type="job.cancelled")
    query = "SELECT 1 FROM audit_events WHERE event_id = $1"
    began = time.perf_counter()
    async with pool.acquire() as conn, asyncio.timeout(GIVE_UP_S):
        await outbox.insert(conn, [event])
        while not await conn.fetchval(query, event.id):  # noqa: ASYNC110  # nothing announces it
            await asyncio.sleep(LOOK_S)
    return time.perf_counter() - began


class Bench:
    """One Redis database."""

    def __init__(self, redis: Redis) -> None:
        self._redis = redis
        self._publisher = stream.StreamPublisher(redis, cap=CAP)

    async def publishing(self) -> tuple[float, float]:
        """CPU of single publishes in multiples of XADDs; speed of batches in multiples of single ones."""
        events = _events(1, EVENTS)
        bare_cpu, _ = await self._timed(lambda: self._bare(events[:SINGLES]))
        single_cpu, single_s = await self._timed(lambda: self._publish(events[:SINGLES], 1))
        _, batched_s = await self._timed(lambda: self._publish(events, BATCH))
        return single_cpu / bare_cpu, (len(events) / batched_s) / (SINGLES / single_s)

    async def reading(self, conn: Connection) -> float:
        """Events a second of a lane without sink in multiples of a bare loop that reads and acknowledges."""
        async with _lane(conn) as first:
            events = _events(first, EVENTS)
            await self._redis.flushdb()
            await self._publish(events, BATCH)
            reader = stream.LaneReader(self._redis, "bare")
            await reader.ensure_group()
            _, bare_s = await self._timed(lambda: _read_bare(reader), flush=False)
            await stream.LaneReader(self._redis, LANE).ensure_group()
            loop = OrderedConsumer(NoSink(), conn, self._redis, LaneCounters())
            _, lane_s = await self._timed(lambda: _turn_until(loop, conn, first + EVENTS - 1), flush=False)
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

    async def _bare(self, events: Numbered) -> None:
        for _, fields in events:
            await self._redis.xadd(names.EVENT_STREAM, dict(fields), maxlen=CAP)  # type: ignore[arg-type]

    async def _publish(self, events: Numbered, batch: int) -> None:
        for at in range(0, len(events), batch):
            await self._publisher.publish(events[at : at + batch], events[0][0] if at == 0 else None)


def _events(first: int, count: int) -> Numbered:
    workspace_id = uuid4()
    return [(number, to_fields(_event(workspace_id, number))) for number in range(first, first + count)]


def _event(workspace_id: UUID, number: int) -> BusEvent:
    data: dict[str, object] = {
        "job_id": str(uuid4()),
        "run_id": str(uuid4()),
        "step_id": "ports",
        "attempt": 1,
    }
    sent = Envelope(uuid4(), "job.completed", workspace_id, f"job/{number}", data)
    return BusEvent(sent, number, datetime.now(UTC))


@asynccontextmanager
async def _lane(conn: Connection) -> AsyncIterator[int]:
    """A lane of its own on the database; the first of the numbers that the bus gives to what it takes."""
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


async def _turn_until(loop: OrderedConsumer, conn: Connection, last: int) -> None:
    for _ in range(0, EVENTS, ordered.BATCH_SIZE):
        await loop.run_once()
    reached = await _checkpoint(conn)
    if reached != last:
        raise RuntimeError(f"the lane is at {reached}, not {last}")


async def _checkpoint(conn: Connection) -> int:
    return int(await conn.fetchval("SELECT last_seq FROM lane_checkpoints WHERE lane = $1", LANE))
