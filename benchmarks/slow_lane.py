"""Whether one slow lane delays the others during a burst of events, and whether it loses any.

The relay and the lanes run in this process, as they do in `runlane admin serve lanes`.
"""

import asyncio
import time
from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from benchmarks.installation import announce
from benchmarks.report import Bound
from lanes.consumer.runner import LaneConfig, run_lane
from lanes.relays.outbox import RelayConfig, run_relay
from lanes.runner import SINKS
from lanes.sinks.projection import ProjectionSink
from runlane.bridge.bus import checkpoints, outbox
from runlane.bridge.events import BusEvent
from runlane.cli.platform import PROCESSES, Platform
from runlane.db.connection import Connection, Pool
from tests.support.bus.event_bus import cancelled, produce, running
from tests.support.waiting import until

EVENTS: Final = 100_000
SLOW_EVENTS_PER_S: Final = 10
STREAM_LENGTH: Final = EVENTS // 2
"""Short enough that the slow lane must catch up from the outbox."""

MAX_SLOWDOWN: Final = 1.2
TIMEOUT_S: Final = 900.0


class ThrottledSink(ProjectionSink):
    """Counts the events that it handles, and takes its time while `is_slow` is set."""

    is_slow = False
    handled = 0

    async def get_batch_limit(self, conn: Connection, events: Sequence[BusEvent]) -> int:
        return min(len(events), SLOW_EVENTS_PER_S) if self.is_slow else len(events)

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        await super().handle(conn, events)
        self.handled += sum(event.envelope.type == "job.cancelled" for event in events)
        if self.is_slow:
            await asyncio.sleep(len(events) / SLOW_EVENTS_PER_S)


async def measure(platform: Platform, pool: Pool) -> list[Bound]:
    await asyncio.gather(*map(platform.stack.stop_process, PROCESSES))
    database_url, redis_url = platform.settings.session_database_url, platform.settings.redis_url
    config, throttled = LaneConfig(database_url, redis_url), ThrottledSink()
    others = {sink.lane: sink for sink in SINKS if sink.lane != throttled.lane}
    relay = partial(run_relay, RelayConfig(database_url, redis_url, STREAM_LENGTH, config.cache))
    seconds = {}
    for is_slow in (False, True):
        for _ in range(EVENTS // outbox.INSERT_CHUNK):
            await produce(pool, [cancelled(platform.workspace_id) for _ in range(outbox.INSERT_CHUNK)])
        end = await pool.fetchval(f"SELECT last_seq + {outbox.UNSEQUENCED_EVENTS} FROM bus_state")  # noqa: S608
        throttled.is_slow = is_slow
        async with AsyncExitStack() as stack:
            began = time.monotonic()
            for task in (relay, *(partial(run_lane, sink, config) for sink in (throttled, *others.values()))):
                await stack.enter_async_context(running(task))
            await _wait_for_lanes(pool, others, end)
            seconds[is_slow] = time.monotonic() - began
            announce(f"The other lanes took {seconds[is_slow]:.1f} s (slow lane: {is_slow})")
            throttled.is_slow = False
            await _wait_for_lanes(pool, [throttled.lane], end)
    slowdown, miscounted = seconds[True] / seconds[False], abs(2 * EVENTS - throttled.handled)
    return [
        Bound("time of the other lanes, relative to undisturbed", slowdown, MAX_SLOWDOWN, False, "×"),
        Bound("events that the slow lane missed or repeated", miscounted, 0, False, ""),
    ]


async def _wait_for_lanes(pool: Pool, lanes: Collection[str], sequence: int) -> None:
    async def have_read() -> bool:
        async with pool.acquire() as conn:
            bus = await checkpoints.get_bus_status(conn)
        return all(status.read_seq >= sequence for status in bus.lanes if status.lane in lanes)

    await until(have_read, limit_s=TIMEOUT_S, poll_s=0.2)
