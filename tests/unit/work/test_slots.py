"""Room of a worker: what is kept for extraction is kept, and nothing is given twice."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.core.errors import Invalid
from runlane.work.runner.executor import WorkerSlots

TOTALS = st.integers(1, 40)


@given(total=TOTALS, data=st.data())
def test_both_rooms_together_are_what_is_free(total: int, data: st.DataObject) -> None:
    slots = WorkerSlots(total, data.draw(st.integers(0, total - 1)))
    extracting = data.draw(st.integers(0, total))
    others = data.draw(st.integers(0, total - extracting))
    rooms = [slots.capacity(lane, extracting, others) for lane in ("extraction", "general")]
    assert sum(rooms) == total - extracting - others
    assert min(rooms) >= 0


@given(total=TOTALS, data=st.data())
def test_other_work_never_finds_room_in_what_is_kept_for_extraction(total: int, data: st.DataObject) -> None:
    slots = WorkerSlots(total, data.draw(st.integers(0, total - 1)))
    others = 0
    while room := slots.capacity("general", 0, others):
        others += room
    assert slots.capacity("extraction", 0, others) == slots.extraction


@pytest.mark.parametrize(("total", "extraction"), [(1, 1), (4, 4), (4, 5), (4, -1)])
def test_slots_of_which_none_is_left_for_other_work_are_refused(total: int, extraction: int) -> None:
    with pytest.raises(Invalid, match="nothing is left") as refused:
        WorkerSlots(total, extraction)
    assert refused.value.code == "work.slots"


@given(total=TOTALS, data=st.data())
def test_slots_without_a_process_are_no_room(total: int, data: st.DataObject) -> None:
    slots = WorkerSlots(total, data.draw(st.integers(0, total - 1)))
    alive, extracting = data.draw(st.integers(0, total)), data.draw(st.integers(0, total))
    others = data.draw(st.integers(0, total - extracting))
    rooms = [slots.capacity(lane, extracting, others, alive) for lane in ("extraction", "general")]
    assert sum(rooms) == max(0, alive - extracting - others)
    assert min(rooms) >= 0


@pytest.mark.parametrize("alive", [1, 2, 3, 4])
def test_last_processes_are_not_all_kept_for_extraction(alive: int) -> None:
    assert WorkerSlots(8, 3).capacity("general", 0, 0, alive) == 1
