"""Division of a worker's slots between the extraction and general claim lanes."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.processes.queue_worker import choose_slots
from runlane.settings import Settings
from runlane.work.runner.executor import WorkerSlots

TOTALS = st.integers(1, 40)


@given(total=TOTALS, data=st.data())
def test_claim_lane_capacities_add_up_to_the_free_slots(total: int, data: st.DataObject) -> None:
    slots = WorkerSlots(total, data.draw(st.integers(0, total - 1)))
    extracting = data.draw(st.integers(0, total))
    others = data.draw(st.integers(0, total - extracting))
    capacities = [slots.capacity(each, extracting, others) for each in ("extraction", "general")]
    assert sum(capacities) == total - extracting - others
    assert min(capacities) >= 0


@given(total=TOTALS, data=st.data())
def test_general_work_never_uses_reserved_slots(total: int, data: st.DataObject) -> None:
    slots = WorkerSlots(total, data.draw(st.integers(0, total - 1)))
    others = 0
    while capacity := slots.capacity("general", 0, others):
        others += capacity
    assert slots.capacity("extraction", 0, others) == slots.extraction


@pytest.mark.parametrize(("total", "extraction"), [(1, 0), (3, 2), (8, 3)])
def test_reservation_leaves_a_slot_for_other_work(total: int, extraction: int) -> None:
    assert WorkerSlots.with_reservation(total) == WorkerSlots(total, extraction)


@pytest.mark.parametrize(
    ("chosen", "slots"),
    [
        ({}, WorkerSlots(8, 0, 100)),
        ({"work_slots": 8}, WorkerSlots(8, 0, None)),
        ({"work_async_slots": 1_000}, WorkerSlots(8, 0, 1_000)),
        ({"work_slots": 2, "work_async_slots": 0}, WorkerSlots(2, 0, 0)),
        ({"work_apps": ""}, WorkerSlots(8, 3)),
    ],
)
def test_slots_follow_the_settings(chosen: dict[str, Any], slots: WorkerSlots) -> None:
    values: dict[str, Any] = {"work_apps": "shop"} | chosen
    assert choose_slots(Settings.model_construct(**values)) == slots
