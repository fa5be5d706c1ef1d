"""`make chaos ARGS=--times`: how soon jobs of lost workers are released and cancels take effect."""

import asyncio
import os
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from runlane.local.embedded.fork_server import ForkServer
from tests.chaos.bounds import Timings, percentile
from tests.chaos.cancels import CANCEL_CASES, CancelTimer
from tests.chaos.endless_runs import make_targets
from tests.chaos.fleet import Fleet
from tests.chaos.load import Load
from tests.chaos.programs import TOOLSETS, write_programs
from tests.chaos.releases import ReleaseTimer, rules
from tests.e2e.installation import Installation, open_installation

HEARTBEAT_S: Final = 3.0
SAMPLES: Final = 20

SLEEP_S: Final = 0.01

_SETTINGS: Final = {
    "TEST_HEARTBEAT_TIMEOUT_S": str(HEARTBEAT_S),
    "RUNLANE_WORKER_TOOLSETS": "probe=16",
    "RUNLANE_DISPATCH_MIN_BATCH_SIZE": "4",
    "TEST_MAX_BATCH_SIZE": "4",
}
"""Any two workers can hold all jobs, and every cancelled job has others in its batch."""


@dataclass(frozen=True, slots=True)
class MachineLatency:
    """The machine's own latency, sampled every second."""

    timer_delay_s: list[float] = field(default_factory=list)
    """How much a short sleep overran."""
    fsync_s: list[float] = field(default_factory=list)
    """The duration of a small synced write."""

    async def watch(self, file: Path) -> None:
        loop = asyncio.get_running_loop()
        while True:
            began = loop.time()
            await asyncio.sleep(SLEEP_S)
            self.timer_delay_s.append(loop.time() - began - SLEEP_S)
            began = loop.time()
            await asyncio.to_thread(_write, file)
            self.fsync_s.append(loop.time() - began)
            await asyncio.sleep(1)


def _write(file: Path) -> None:
    with file.open("wb") as opened:
        opened.write(b"x")
        os.fsync(opened.fileno())


@dataclass(frozen=True, slots=True)
class TimingReport:
    """The measured timings and the machine's latency during the measurement."""

    times: list[Timings]
    machine: MachineLatency

    def format_machine_latency(self) -> str:
        late, written = _spread(self.machine.timer_delay_s), _spread(self.machine.fsync_s)
        return f"Machine latency: timer {late}; fsync {written}"


def _spread(values: Sequence[float]) -> str:
    p50, p95, maximum = (1000 * percentile(values, share) for share in (0.5, 0.95, 1.0))
    return f"p50 {p50:.0f} ms, p95 {p95:.0f} ms, max {maximum:.0f} ms"


async def measure_times(
    samples: int, *, under_load: bool = True, fork_server: ForkServer | None = None
) -> TimingReport:
    machine = MachineLatency()
    with tempfile.TemporaryDirectory(prefix="runlane-times-", ignore_cleanup_errors=True) as folder:
        async with open_installation(
            Path(folder) / "state", _SETTINGS, scenario="small", fork_server=fork_server
        ) as installation:
            watching = asyncio.create_task(machine.watch(Path(folder) / "written"))
            try:
                load = _background_load(installation) if under_load else nullcontext()
                return TimingReport(await _measure(installation, Path(folder), samples, load), machine)
            finally:
                watching.cancel()


async def _measure(
    installation: Installation, folder: Path, samples: int, load: AbstractAsyncContextManager[None]
) -> list[Timings]:
    path = await asyncio.to_thread(write_programs, folder / "bin")
    environment = {"PATH": path, "RUNLANE_WORKER_TOOLSETS": f"probe=16,{TOOLSETS}"}
    targets = await make_targets(installation)
    async with Fleet.open(installation, ("one", "two"), environment) as fleet, load:
        cancels = CancelTimer(installation, fleet, targets)
        releases = ReleaseTimer(installation, fleet, targets)
        return [
            *[await cancels.measure(case, samples) for case in CANCEL_CASES],
            *[await releases.measure(rule, samples) for rule in rules(HEARTBEAT_S)],
        ]


@asynccontextmanager
async def _background_load(installation: Installation) -> AsyncIterator[None]:
    """Run a background load of no-op runs."""
    load = Load(installation)
    loading = asyncio.create_task(load.run_noops())
    try:
        yield
    finally:
        load.stop.set()
        await loading
