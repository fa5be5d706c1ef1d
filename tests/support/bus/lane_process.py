"""An audit lane in a separate process, which crashes or blocks on a chosen event.

Usage: `python -m tests.support.bus.lane_process DATABASE REDIS KIND FAULT SEQUENCE`. At that event the sink
prints a marker. It then either waits for a line on stdin, or exits and is replaced by a new process.
"""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from enum import StrEnum

import structlog

from lanes import outages
from lanes.consumer import base, unordered
from lanes.consumer.runner import LaneConfig, run_lane
from lanes.runner import supervise
from lanes.sinks.audit import AuditSink
from runlane.bridge.events import BusEvent
from runlane.db.connection import Connection
from runlane.settings import Settings

FAULT_MARKER = b"in the middle\n"
STALL_TIMEOUT = timedelta(milliseconds=500)


class SinkFault(StrEnum):
    CRASH = "crash"
    WAIT = "wait"


class FaultySink(AuditSink):
    def __init__(self, fault: SinkFault, sequence: int, *, is_ordered: bool) -> None:
        self.is_ordered = is_ordered
        self._fault = fault
        self._sequence = sequence

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        await super().handle(conn, events)
        if any(event.sequence == self._sequence for event in events):
            os.write(1, FAULT_MARKER)
            if self._fault is SinkFault.CRASH:
                os._exit(1)
            self._sequence = 0
            sys.stdin.readline()


@asynccontextmanager
async def lane_process(
    settings: Settings, fault: SinkFault, sequence: int, *, is_ordered: bool = True
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run the process during the block, then kill it."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-m", "tests.support.bus.lane_process", settings.database_system_url, settings.redis_url),
        *("ordered" if is_ordered else "unordered", fault, str(sequence)),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


def _main(database_url: str, redis_url: str, kind: str, fault: str, sequence: str) -> None:
    if SinkFault(fault) is SinkFault.WAIT:  # A stall on a busy machine would be counted as another crash.
        base.STALL_TIMEOUT = STALL_TIMEOUT  # type: ignore[misc]
    outages.INITIAL_RETRY_DELAY = timedelta(milliseconds=5)  # type: ignore[misc]
    base.IDLE_WAIT = timedelta(milliseconds=50)  # type: ignore[misc]
    base.STANDBY_INTERVAL = timedelta(milliseconds=20)  # type: ignore[misc]
    unordered.RETRY_DELAY = timedelta(milliseconds=100)  # type: ignore[misc]
    unordered.RETRY_POLL_INTERVAL = timedelta(0)  # type: ignore[misc]
    sink = FaultySink(SinkFault(fault), int(sequence), is_ordered=kind == "ordered")
    config = LaneConfig(database_url, redis_url)
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    while SinkFault(fault) is SinkFault.CRASH and os.fork():
        os.wait()
    asyncio.run(supervise("lane", lambda stop: run_lane(sink, config, stop), asyncio.Event()))


if __name__ == "__main__":
    _main(*sys.argv[1:])
