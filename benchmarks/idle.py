"""The start-up time and idle memory of `runlane up` with a new state folder. Linux only.

Memory is the proportional set size (PSS) of all processes, so pages that they share count once. Mapped files
count in full even if another installation maps them too.
"""

import asyncio
import os
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from benchmarks.installation import describe_servers
from benchmarks.memory import read_tree
from runlane.core.processes import python_argv

SETTLE_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class IdleStack:
    startup_s: float
    pss_mib: float
    rss_mib: float
    """The sum over all processes, which counts a shared page many times."""
    servers: list[str]
    """The name, version and distributor of each server. They change if conda-forge is not available."""

    def line(self) -> str:
        return (
            f"Started in {self.startup_s:.1f} s; idle PSS {self.pss_mib:.0f} MiB, RSS {self.rss_mib:.0f} MiB"
            f" with {', '.join(self.servers)}"
        )


async def measure() -> IdleStack:
    """Start and stop an installation twice. Return the first start-up time and the higher memory use.

    Raises:
        RuntimeError: It did not start.
    """
    with tempfile.TemporaryDirectory(prefix="runlane-idle-", ignore_cleanup_errors=True) as folder:
        starts = [await _measure_start(f"{folder}/state") for _ in range(2)]
    return replace(max(starts, key=lambda start: start.pss_mib), startup_s=starts[0].startup_s)


async def _measure_start(state_dir: str) -> IdleStack:
    env = {**os.environ, "RUNLANE_STATE_DIR": state_dir}
    began = time.monotonic()
    supervisor = await asyncio.create_subprocess_exec(
        *python_argv("runlane.cli", "up"), env=env, stderr=asyncio.subprocess.PIPE
    )
    assert supervisor.stderr is not None
    try:
        await supervisor.stderr.readuntil(b"services: ready")
        startup_s = time.monotonic() - began
        await asyncio.sleep(SETTLE_S)
        memory = await asyncio.to_thread(read_tree, supervisor.pid)
        return IdleStack(startup_s, *memory, describe_servers(Path(state_dir)))
    except asyncio.IncompleteReadError as error:
        raise RuntimeError(f"`runlane up` failed:\n{error.partial.decode()}") from error
    finally:
        if supervisor.returncode is None:
            supervisor.terminate()
        await supervisor.communicate()
