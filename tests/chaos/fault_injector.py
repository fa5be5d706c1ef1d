"""Fault injection by signal, with a check that each process recovers."""

import asyncio
import os
import signal
import time
from collections import Counter
from collections.abc import Coroutine
from contextlib import suppress
from typing import Final

import structlog

from runlane.local.embedded.errors import StackError
from runlane.local.embedded.supervisor import Stack
from tests.chaos.plan import NEEDS, Injection

log = structlog.get_logger(__name__)

RECOVERY_LIMIT_S: Final = 90.0
"""The time allowed for recovery after the last injection into a process or its dependencies."""


class FaultInjector:
    """An injector for one stack, which records a problem if a process does not recover."""

    def __init__(self, stack: Stack, problems: list[str]) -> None:
        self.counts: Counter[str] = Counter()
        self._stack = stack
        self._problems = problems
        self._recoveries: dict[str, asyncio.Task[None]] = {}
        self._injected_at: dict[str, float] = {}

    async def wait_for(self, process: str) -> None:
        """Wait for a process to recover from the previous injection."""
        earlier = self._recoveries.pop(process, None)
        if earlier is not None:
            await asyncio.wait([earlier])

    def inject(self, injection: Injection, name: str = "") -> None:
        """Signal a process, or skip the injection if it is restarting."""
        try:
            pid = self._stack.pid(injection.process)
        except StackError:
            return
        with suppress(ProcessLookupError):
            os.kill(pid, injection.signal)
        self.record(injection, str(pid), self._recover(injection, pid), name)

    def record(
        self,
        injection: Injection,
        target: str,
        recovery: Coroutine[None, None, None] | None = None,
        name: str = "",
    ) -> None:
        """Count an injection and track its recovery. `name` overrides the default label."""
        log.info("chaos_injection", process=injection.process, signal=injection.signal.name, what=target)
        self.counts[name or f"{injection.process} {injection.signal.name}"] += 1
        self._injected_at[injection.process] = time.monotonic()
        if recovery is not None:
            self._recoveries[injection.process] = asyncio.create_task(recovery)

    async def wait_for_all(self) -> None:
        """Wait for all processes to recover."""
        if self._recoveries:
            await asyncio.wait(self._recoveries.values())

    async def wait_for_restart(self, injection: Injection, pid: int) -> None:
        """Wait for a killed process to restart."""
        recovered = asyncio.create_task(self._stack.wait_for_restart(injection.process, pid))
        while (left_s := self._remaining_s(injection.process)) > 0 and not recovered.done():
            await asyncio.wait([recovered], timeout=left_s)
        if not recovered.done():
            recovered.cancel()
            self._problems.append(f"{injection.process} did not restart after {injection.signal.name}")

    async def _recover(self, injection: Injection, pid: int) -> None:
        if injection.signal is not signal.SIGSTOP:
            await self.wait_for_restart(injection, pid)
            return
        await asyncio.sleep(injection.held_s)
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)

    def _remaining_s(self, process: str) -> float:
        involved = {process, *NEEDS.get(process, ())}
        injected_at = max(at for name, at in self._injected_at.items() if name in involved)
        return injected_at + RECOVERY_LIMIT_S - time.monotonic()
