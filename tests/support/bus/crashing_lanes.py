"""Lane processes that kill themselves between commit and acknowledgement.

Usage: `python -m tests.support.bus.crashing_lanes DATABASE REDIS`. Exits with 0 once every lane was killed.
"""

import asyncio
import os
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress

from lanes.consumer.runner import LaneConfig, run_lane
from lanes.consumer.sink import Sink
from lanes.sinks.audit import AuditSink
from lanes.sinks.integrations import IntegrationsSink
from lanes.sinks.notifications import NotificationSink
from runlane.bridge.bus.stream import LaneReader
from runlane.settings import Settings
from tests.support.waiting import WAIT_S

SINKS: tuple[Sink, ...] = (AuditSink(), NotificationSink(), IntegrationsSink())


async def handle_and_die(settings: Settings) -> None:
    """Run the lane of each sink until it has committed one batch and been killed."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", __name__, settings.database_system_url, settings.redis_url),
        start_new_session=True,
    )
    try:
        async with asyncio.timeout(WAIT_S):
            assert await process.wait() == 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


def _main(database_url: str, redis_url: str) -> None:
    LaneReader.acknowledge = _die  # type: ignore[method-assign]  # An external signal would miss this.
    for sink in SINKS:
        if not os.fork():
            asyncio.run(run_lane(sink, LaneConfig(database_url, redis_url), asyncio.Event()))
        assert os.waitstatus_to_exitcode(os.wait()[1]) == -signal.SIGKILL


async def _die(self: LaneReader, entry_ids: Sequence[str]) -> None:
    if entry_ids:
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    _main(*sys.argv[1:])
