"""Division of a worker's slots between the extraction and general claim lanes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.core.errors import Invalid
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


@pytest.mark.parametrize(("total", "extraction"), [(1, 1), (4, 4), (4, 5), (4, -1)])
def test_out_of_range_reservation_is_rejected(total: int, extraction: int) -> None:
    with pytest.raises(Invalid, match="Cannot reserve") as raised:
        WorkerSlots(total, extraction)
    assert raised.value.code == "work.slots"
