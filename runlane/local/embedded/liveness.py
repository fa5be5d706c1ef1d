"""Detection of frozen processes, which are killed so that their monitors replace them.

A process is frozen if the kernel has not run it for a minute, although it was probed. A probe's result does
not matter, so a server that is busy, recovers or refuses requests is never frozen. A process that sends
keepalives is also frozen if they stop for five minutes, as in an endless loop or a deadlock. Runlane's own
helpers below such a process, such as those that run tasks, are frozen if a signal stops them for a minute.

Time is counted in checks, because nothing can answer while the machine sleeps or the supervisor is suspended.
"""

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from typing import Final

import psutil
import structlog

from runlane.core.keepalives import PORT_VARIABLE
from runlane.core.processes import kill_process
from runlane.local.embedded.state import LOOPBACK

CHECK_INTERVAL_S: Final = 5.0
MAX_IDLE_CHECKS: Final = 12
MAX_MISSED_KEEPALIVES: Final = 60
PROBE_TIMEOUT_S: Final = 3.0

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class WatchedProcess:
    name: str
    pid: int
    probe: Callable[[], Awaitable[None]] | None
    """Makes an idle process run. Without a probe, the process must wake up by itself."""
    owns_children: bool = True
    """Whether its descendants are killed with it. They may be frozen too, and would then never exit."""


@dataclass(frozen=True, slots=True)
class Silence:
    """For how many checks in a row a process has shown no sign of life."""

    switches: int | None = None
    """The last result of `count_context_switches`."""
    idle_checks: int = 0
    missed_keepalives: int | None = None
    """None until the first keepalive, because servers send none."""

    def after_check(self, switches: int | None, *, has_keepalive: bool) -> Silence:
        if has_keepalive:
            return Silence(switches, 0, 0)
        is_idle = switches is not None and switches == self.switches
        missed = None if self.missed_keepalives is None else self.missed_keepalives + 1
        return Silence(switches, self.idle_checks + 1 if is_idle else 0, missed)

    @property
    def needs_probe(self) -> bool:
        return self.idle_checks >= MAX_IDLE_CHECKS // 2

    @property
    def is_frozen(self) -> bool:
        return self.idle_checks >= MAX_IDLE_CHECKS or (self.missed_keepalives or 0) >= MAX_MISSED_KEEPALIVES


class LivenessWatch(asyncio.DatagramProtocol):
    """Receives keepalives, and kills the processes that are frozen."""

    def __init__(self, list_processes: Callable[[], Collection[WatchedProcess]]) -> None:
        self._list_processes = list_processes
        self._senders: set[bytes] = set()
        self._silences: dict[int, Silence] = {}
        self._helpers: dict[int, Silence] = {}

    @asynccontextmanager
    async def run(self) -> AsyncIterator[dict[str, str]]:
        """Check regularly, and yield the environment variables that make a process send keepalives."""
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_datagram_endpoint(lambda: self, local_addr=(LOOPBACK, 0))
        with closing(transport):
            task = asyncio.create_task(self._check_forever(), name="liveness")
            try:
                yield {PORT_VARIABLE: str(transport.get_extra_info("sockname")[1])}
            finally:
                while task.cancel():  # A probe's client library can swallow a cancellation.
                    await asyncio.wait([task], timeout=1)

    def datagram_received(self, data: bytes, _address: object) -> None:
        self._senders.add(data)

    async def check(self) -> None:
        processes = self._list_processes()
        self._silences = {each.pid: self._observe(each.pid) for each in processes}
        self._senders.clear()
        probes = []
        for process in processes:
            silence = self._silences[process.pid]
            if silence.is_frozen:
                _kill(process)
            elif silence.needs_probe and process.probe:
                probes.append(asyncio.wait_for(process.probe(), PROBE_TIMEOUT_S))
        self._helpers = {
            pid: self._helpers.get(pid, Silence()).after_check(
                count_context_switches(pid), has_keepalive=False
            )
            for pid in _list_stopped_helpers(self._silences.keys())
        }
        for pid, silence in self._helpers.items():
            if silence.is_frozen:
                _kill(WatchedProcess("helper", pid, None))
        await asyncio.gather(*probes, return_exceptions=True)

    def _observe(self, pid: int) -> Silence:
        silence = self._silences.get(pid, Silence())
        return silence.after_check(count_context_switches(pid), has_keepalive=b"%d" % pid in self._senders)

    async def _check_forever(self) -> None:
        while True:
            await asyncio.gather(asyncio.sleep(CHECK_INTERVAL_S), self.check())


def count_context_switches(pid: int) -> int | None:
    """Return a number that changes whenever a thread of the process has run.

    Returns None if the process is computing, waits for a core or a disk, or if the kernel does not tell.
    """
    try:
        process = psutil.Process(pid)
        # Linux counts for each thread, and other systems for the whole process.
        is_per_thread = sys.platform == "linux"
        threads = [psutil.Process(each.id) for each in process.threads()] if is_per_thread else [process]
        if is_per_thread and {psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP} & {
            t.status() for t in threads
        }:
            return None
        return sum(sum(each.num_ctx_switches()) for each in threads) or None
    except psutil.Error, OSError, NotImplementedError:
        return None


def _list_stopped_helpers(watched: Collection[int]) -> list[int]:
    """Return the stopped processes below the watched ones, except for programs that users' tasks run."""
    found = []
    for process in psutil.process_iter(["status"]):
        if process.info["status"] == psutil.STATUS_STOPPED and process.pid not in watched:
            with suppress(psutil.Error):
                is_own = any(each.startswith(("runlane.", "runlane_sdk.")) for each in process.cmdline())
                if is_own and any(parent.pid in watched for parent in process.parents()):
                    found.append(process.pid)
    return found


def _kill(process: WatchedProcess) -> None:
    log.warning("process_frozen", name=process.name, pid=process.pid)
    descendants = []
    if process.owns_children:
        with suppress(psutil.Error):
            descendants = psutil.Process(process.pid).children(recursive=True)
    for pid in (process.pid, *(each.pid for each in descendants)):
        kill_process(pid)
