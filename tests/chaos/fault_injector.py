"""Strikes the processes of a stack with signals, and sees that each of them comes back."""

import asyncio
import os
import signal
import time
from collections import Counter
from collections.abc import Coroutine
from contextlib import suppress
from typing import Final

import structlog

from runlane.embedded.errors import StackError
from runlane.embedded.supervisor import Stack
from tests.chaos.plan import NEEDS, Blow

log = structlog.get_logger(__name__)

RECOVERY_LIMIT_S: Final = 90.0
"""Longest time until a process is back, from the last blow to it or to one that it needs."""


class Striker:
    """Strikes the processes of one stack, and counts. One that does not come back is added to `faults`."""

    def __init__(self, stack: Stack, faults: list[str]) -> None:
        self.counts: Counter[str] = Counter()
        self._stack = stack
        self._faults = faults
        self._recoveries: dict[str, asyncio.Task[None]] = {}
        self._struck_at: dict[str, float] = {}

    async def reach(self, process: str) -> None:
        """Waits until a process is back from the blow before: one that is dead already cannot be hit."""
        earlier = self._recoveries.pop(process, None)
        if earlier is not None:
            await asyncio.wait([earlier])

    def strike(self, blow: Blow) -> None:
        """Signals a process; a blow falls out that finds its process between two lives."""
        try:
            pid = self._stack.pid(blow.process)
        except StackError:
            return
        with suppress(ProcessLookupError):
            os.kill(pid, blow.signal)
        self.note(blow, str(pid), self._recover(blow, pid))

    def note(
        self, blow: Blow, what: str, recovery: Coroutine[None, None, None] | None = None, name: str = ""
    ) -> None:
        """Counts a blow, under a name of its own if it was no mere signal, and has its end awaited."""
        log.info("chaos_blow", process=blow.process, signal=blow.signal.name, what=what)
        self.counts[name or f"{blow.process} {blow.signal.name}"] += 1
        self._struck_at[blow.process] = time.monotonic()
        if recovery is not None:
            self._recoveries[blow.process] = asyncio.create_task(recovery)

    async def settle(self) -> None:
        """Waits until everything is back."""
        if self._recoveries:
            await asyncio.wait(self._recoveries.values())

    async def returned(self, blow: Blow, pid: int) -> None:
        """Waits for the successor of a process that was killed."""
        recovered = asyncio.create_task(self._stack.wait_for_restart(blow.process, pid))
        while (left_s := self._patience_s(blow.process)) > 0 and not recovered.done():
            await asyncio.wait([recovered], timeout=left_s)
        if not recovered.done():
            recovered.cancel()
            self._faults.append(f"{blow.process} did not come back after {blow.signal.name}")

    async def _recover(self, blow: Blow, pid: int) -> None:
        if blow.signal is not signal.SIGSTOP:
            await self.returned(blow, pid)
            return
        await asyncio.sleep(blow.held_s)
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)

    def _patience_s(self, process: str) -> float:
        involved = {process, *NEEDS.get(process, ())}
        struck_at = max(at for name, at in self._struck_at.items() if name in involved)
        return struck_at + RECOVERY_LIMIT_S - time.monotonic()
