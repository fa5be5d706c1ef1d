"""A helper process that removes a worker's containers if the worker is killed.

The watchdog's stdin is a pipe from the worker, so EOF means that the worker has exited. On a clean shutdown,
the worker removes its own containers and writes one byte to the pipe. The watchdog then exits without doing
anything.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from typing import Final

from runlane.core import names
from runlane.core.errors import Invalid, Unavailable
from runlane.core.processes import python_argv

_ALL_CLEAR: Final = b"."

_INHERITED_VARIABLES: Final = ("PATH", "HOME", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH")
"""The only variables that the watchdog inherits."""

_MAX_ATTEMPTS: Final = 60
_RETRY_S: Final = 5.0
_IN_FLIGHT_S: Final = 3.0
"""How long the engine may take to create a container that the worker requested just before it died."""


@dataclass(slots=True)
class WatchdogHandle:
    is_all_clear: bool = False
    """Set by the worker once it has removed all of its containers."""


@asynccontextmanager
async def run_watchdog(engine_url: str, incarnation: str) -> AsyncIterator[WatchdogHandle]:
    """Run the watchdog, a process that removes this worker's containers even if the worker is killed.

    The watchdog also removes them when the `async with` block ends. To skip that, set `is_all_clear` on the
    yielded handle once no containers are left.
    """
    handle = WatchdogHandle()
    process = await asyncio.create_subprocess_exec(
        *python_argv("runlane.scanning.worker.containers.watchdog", engine_url, incarnation),
        stdin=asyncio.subprocess.PIPE,
        env={
            "PATH": os.defpath,
            **{name: os.environ[name] for name in _INHERITED_VARIABLES if name in os.environ},
        },
        start_new_session=True,  # Signals sent to the worker's group must not reach the watchdog.
    )
    try:
        yield handle
    finally:
        if process.stdin is not None:
            process.stdin.write(_ALL_CLEAR if handle.is_all_clear else b"")
            process.stdin.close()
        if handle.is_all_clear:
            await process.wait()


async def _remove_orphans(engine_url: str, incarnation: str) -> None:
    from runlane.scanning.worker.containers.engine import (
        ContainerEngine,  # Imported late to keep an idle watchdog small.
    )

    for _ in range(_MAX_ATTEMPTS):
        with suppress(Invalid, Unavailable), closing(await ContainerEngine.open(engine_url, 1)) as engine:
            for delay_s in (0, _IN_FLIGHT_S):
                await asyncio.sleep(delay_s)
                for container_id in await engine.list_by_labels({names.CONTAINER_INCARNATION: incarnation}):
                    await engine.remove(container_id)
            return
        await asyncio.sleep(_RETRY_S)


if __name__ == "__main__" and sys.stdin.buffer.read(1) != _ALL_CLEAR:
    asyncio.run(_remove_orphans(sys.argv[1], sys.argv[2]))
