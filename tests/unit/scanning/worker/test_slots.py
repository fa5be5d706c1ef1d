"""When a scan worker polls for another batch."""

import asyncio
import os
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from runlane.scanning.worker.slots import MAX_EXTRA_SLOTS, BatchSlots, count_probe_slots

CONTEXT: Any = None


async def is_waiting(poll: asyncio.Task[Any]) -> bool:
    for _ in range(10):
        await asyncio.sleep(0)
    return not poll.done()


async def test_slot_is_free_when_a_batch_ends_or_enough_jobs_have() -> None:
    spare = [0.75]
    slots = BatchSlots(1, lambda: sum(spare))
    await slots.reserve_slot(CONTEXT)

    for free in (partial(spare.append, 0.25), partial(slots.release_slot, CONTEXT)):
        poll = asyncio.create_task(slots.reserve_slot(CONTEXT))
        assert await is_waiting(poll)
        free()
        await poll


async def test_urgent_batches_get_a_few_slots_more() -> None:
    slots = BatchSlots(1, lambda: 0)
    await slots.reserve_slot(CONTEXT)

    for _ in range(MAX_EXTRA_SLOTS):
        slots.offer_extra()
        await slots.reserve_slot(CONTEXT)

    slots.offer_extra()
    poll = asyncio.create_task(slots.reserve_slot(CONTEXT))
    assert await is_waiting(poll)
    poll.cancel()


@pytest.mark.parametrize(
    ("cpus", "quota", "slots"), [(1, "", 8), (6, "max 100000", 48), (96, "", 64), (96, "250000 100000", 20)]
)
def test_probe_slots_follow_the_usable_cpus(
    cpus: int, quota: str, slots: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "process_cpu_count", lambda: cpus)
    (tmp_path / "cpu.max").write_text(quota)

    assert count_probe_slots(tmp_path / "cpu.max") == slots
