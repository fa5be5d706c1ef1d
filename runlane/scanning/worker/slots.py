"""The decision when a scan worker asks Temporal for another batch."""

import asyncio
import math
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from temporalio.worker import (
    CustomSlotSupplier,
    SlotMarkUsedContext,
    SlotPermit,
    SlotReleaseContext,
    SlotReserveContext,
)

MIN_SLOT_SHARE: Final = 0.25
"""The part of a slot that the smallest batch needs, which limits a worker's processes."""

MAX_EXTRA_SLOTS: Final = 2
"""The slots that a worker may add for urgent batches."""

_RECHECK_S: Final = 0.1
_OFFER_S: Final = 1.0

_SLOTS_PER_CPU: Final = 8
"""A batch mostly waits: at 50 ms of latency, it needs a tenth to a fifth of a CPU."""
_PROBE_SLOTS: Final = range(8, 65)


def count_probe_slots(quota_file: Path = Path("/sys/fs/cgroup/cpu.max")) -> int:
    """Return the default slots of the built-in probes: eight per usable CPU, from 8 to 64."""
    cpus: float = os.process_cpu_count() or 1
    with suppress(OSError, ValueError):  # A container without a limit has the quota `max`.
        quota, period = quota_file.read_text().split()
        cpus = min(cpus, int(quota) / int(period))
    return max(_PROBE_SLOTS[0], min(math.ceil(_SLOTS_PER_CPU * cpus), _PROBE_SLOTS[-1]))


class BatchSlots(CustomSlotSupplier):
    """The slots of one task queue. Each batch and each waiting poll takes one.

    `get_spare` returns how many slots the running batches have given back as their jobs ended.
    """

    def __init__(self, slots: int, get_spare: Callable[[], float]) -> None:
        self._free = slots
        self._get_spare = get_spare
        self._loop = asyncio.get_running_loop()
        self._released = asyncio.Event()
        self._offered_until = -math.inf

    def offer_extra(self) -> None:
        """Allow one poll beyond the slots, for a moment. Temporal answers it with the most urgent batch."""
        self._offered_until = self._loop.time() + _OFFER_S
        self._released.set()

    async def reserve_slot(self, ctx: SlotReserveContext) -> SlotPermit:
        while (free := self._free + self._get_spare()) < 1:
            if free > -MAX_EXTRA_SLOTS and self._loop.time() < self._offered_until:
                self._offered_until = -math.inf
                break
            self._released.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(_RECHECK_S):
                    await self._released.wait()
        self._free -= 1
        return SlotPermit()

    def try_reserve_slot(self, ctx: SlotReserveContext) -> None:
        """Refuse, because only eager activities ask, and scan workers take none."""

    def mark_slot_used(self, ctx: SlotMarkUsedContext) -> None:
        """Do nothing, because the slot counts from its reservation."""

    def release_slot(self, ctx: SlotReleaseContext) -> None:
        with suppress(RuntimeError):  # The SDK calls from its own threads, even after the loop has closed.
            self._loop.call_soon_threadsafe(self._release)

    def _release(self) -> None:
        self._free += 1
        self._released.set()
