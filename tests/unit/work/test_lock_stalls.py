"""Which thread of a shared process is blamed for keeping the interpreter's lock."""

import pytest

from runlane.work.runner.lock_stalls import ThreadState, find_lock_holder

type Looks = tuple[bool, bool, int]
"""Whether a thread was running at each of two looks, and how often it has woken up between them."""

COMPUTING, ASLEEP, CONTENDING = (True, True, 0), (False, False, 0), (True, True, 50)


@pytest.mark.parametrize(
    ("threads", "in_call", "holder"),
    [
        ([CONTENDING, COMPUTING], [], 1),
        ([ASLEEP, COMPUTING], [0], 1),
        ([(True, True, 2), COMPUTING], [], 1),
        ([(True, True, 2)], [], 0),
        ([(True, True, 3)], [0], None),
        ([(True, False, 0), (False, True, 0)], [], None),
        ([ASLEEP, CONTENDING, ASLEEP], [1, 2, 0], 2),
    ],
)
def test_holder_computes_or_sleeps_in_a_call_without_waking_up(
    threads: list[Looks], in_call: list[int], holder: int | None
) -> None:
    before = {number: ThreadState(each[0], 100) for number, each in enumerate(threads)}
    after = {number: ThreadState(each[1], 100 + each[2]) for number, each in enumerate(threads)}
    started = {9: ThreadState(is_running=True, wakeups=0)}

    assert find_lock_holder(before, after | started, in_call) == holder
