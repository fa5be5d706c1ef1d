"""Helpers for producing events, running relays and lanes, and inspecting the results."""

import asyncio
import signal
import subprocess
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import cast
from uuid import UUID, uuid4

import pytest
import structlog.testing
from redis.asyncio import Redis

from lanes import outages
from lanes.consumer import base, unordered
from lanes.consumer.runner import LaneConfig, run_lane
from lanes.consumer.sink import Sink
from lanes.relays.outbox import RelayConfig, run_relay
from lanes.runner import BackgroundTask, supervise
from lanes.sinks.audit import AuditSink
from runlane.bridge.bus import outbox
from runlane.bridge.bus.checkpoints import get_bus_status
from runlane.bridge.events import EVENT_CATALOG, Envelope, envelope
from runlane.bridge.events.payloads import scanning
from runlane.core import names
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.ports import free_port
from tests.support.servers.sources import valkey_server
from tests.support.waiting import until

CAP = 100_000


@contextmanager
def quick_lanes(
    monkeypatch: pytest.MonkeyPatch,
    block: timedelta = timedelta(milliseconds=50),
    *,
    idle: timedelta | None = None,
) -> Iterator[None]:
    """Shorten the lanes' delays and capture their logs. `idle` is the retry delay of unordered lanes."""
    monkeypatch.setattr(outages, "INITIAL_RETRY_DELAY", timedelta(milliseconds=5))
    monkeypatch.setattr(base, "IDLE_WAIT", block)
    monkeypatch.setattr(base, "STANDBY_INTERVAL", timedelta(milliseconds=20))
    if idle is not None:
        monkeypatch.setattr(unordered, "RETRY_DELAY", idle)
        monkeypatch.setattr(unordered, "RETRY_POLL_INTERVAL", timedelta(0))
    with structlog.testing.capture_logs():
        yield


@contextmanager
def cluster(folder: Path) -> Iterator[str]:
    """Start a Redis server in cluster mode and yield its URL, without waiting until it is ready."""
    port, bus_port = free_port(), free_port()
    argv = [str(valkey_server()), "--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder)]
    argv += ["--cluster-enabled", "yes", "--cluster-port", str(bus_port), "--save", ""]
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL, start_new_session=True) as server:
        try:
            yield f"redis://127.0.0.1:{port}/0"
        finally:
            server.send_signal(signal.SIGTERM)


def created(workspace_id: UUID, job_id: UUID | None = None) -> Envelope:
    """Build a `job.created` event, which is not audited."""
    job = job_id or uuid4()
    payload = scanning.JobCreated(
        job_id=job, run_id=job, step_id="ports", tool_id="portprobe", attempt=0,
        category="ports_scanner", target_id=None, asset_id=None,
    )  # fmt: skip
    subject = names.job_subject(job)
    return envelope(EVENT_CATALOG.job.created, payload, workspace_id=workspace_id, subject=subject)


def cancelled(workspace_id: UUID, job_id: UUID | None = None, reason: str | None = None) -> Envelope:
    """Build a `job.cancelled` event, which is audited."""
    job = job_id or uuid4()
    payload = scanning.JobCancelled(
        job_id=job, run_id=job, step_id="ports", tool_id="portprobe", attempt=0, reason=reason
    )
    subject = names.job_subject(job)
    return envelope(EVENT_CATALOG.job.cancelled, payload, workspace_id=workspace_id, subject=subject)


async def produce(pool: Pool, events: Sequence[Envelope]) -> None:
    """Insert events into the outbox in one transaction."""
    async with pool.acquire() as conn, conn.transaction():
        await outbox.insert(conn, events)


@dataclass(slots=True)
class SupervisedTask:
    target: BackgroundTask
    stop: asyncio.Event
    task: asyncio.Task[None]

    async def kill(self) -> None:
        """Cancel the task and wait for it to end."""
        while not self.task.done():
            # Cancel repeatedly, because a library can swallow a cancellation.
            self.task.cancel()
            await asyncio.wait([self.task], timeout=1)

    async def restart(self) -> None:
        await self.kill()
        self.task = asyncio.create_task(supervise("test", self.target, self.stop))


@asynccontextmanager
async def running(target: BackgroundTask) -> AsyncIterator[SupervisedTask]:
    """Run a supervised task during the block, then stop it gracefully."""
    stop = asyncio.Event()
    run = SupervisedTask(target, stop, asyncio.create_task(supervise("test", target, stop)))
    try:
        yield run
    finally:
        stop.set()
        if not run.task.cancelled():
            await run.task


def relay(settings: Settings, cap: int = CAP) -> BackgroundTask:
    config = RelayConfig(settings.database_system_url, settings.redis_url, cap=cap)
    return lambda stop: run_relay(config, stop)


def lane(settings: Settings, sink: Sink | None = None) -> BackgroundTask:
    """Build the task of a lane, by default the audit lane."""
    config = LaneConfig(settings.database_system_url, settings.redis_url)
    return lambda stop: run_lane(sink or AuditSink(), config, stop)


async def entries(redis: Redis, key: str = names.EVENT_STREAM) -> list[dict[bytes, bytes]]:
    """Return the fields of each stream entry, oldest first."""
    pairs = await redis.xrange(key)
    return [fields for _, fields in cast("list[tuple[bytes, dict[bytes, bytes]]]", pairs)]  # protocol 2


async def entry_ids(redis: Redis) -> list[bytes]:
    return [
        entry_id for entry_id, _ in cast("list[tuple[bytes, object]]", await redis.xrange(names.EVENT_STREAM))
    ]


async def sequences(redis: Redis) -> list[int]:
    return [int(fields[b"sequence"]) for fields in await entries(redis)]


async def are_published(pool: Pool) -> bool:
    """Return whether every event in the outbox has been published."""
    async with pool.acquire() as conn:
        return (await get_bus_status(conn)).unpublished == 0


async def checkpoint(pool: Pool) -> int:
    """Return the audit lane's checkpoint, or 0 if it has never run."""
    return await pool.fetchval("SELECT last_seq FROM lane_checkpoints WHERE lane = 'audit'") or 0


async def audited(pool: Pool) -> list[int]:
    """Return the sequence numbers in the audit log, in insertion order."""
    rows = await pool.fetch("SELECT bus_seq FROM audit_events ORDER BY audit_id")
    return [row["bus_seq"] for row in rows]


async def publish(pool: Pool, settings: Settings, events: Sequence[Envelope]) -> None:
    """Insert events and run a relay until all of them are published."""
    await produce(pool, events)
    async with running(relay(settings)):
        await until(lambda: are_published(pool))


async def wait_for_checkpoint(pool: Pool, sequence: int) -> None:
    """Wait until the audit lane's checkpoint reaches a sequence number."""

    async def is_there() -> bool:
        return await checkpoint(pool) >= sequence

    await until(is_there)
