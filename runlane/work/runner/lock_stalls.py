"""Finds the thread that stalls a shared process by keeping Python's global interpreter lock.

A long call of a regular expression or of some C extensions does that. The process cannot say who it is,
because none of its Python code runs meanwhile. But its pulse stops, and Linux shows what each thread does:
one that waits for the lock wakes up every few milliseconds, and the one that has it does not.
"""

import sys
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from runlane_sdk._transport.protocol import ActivityBoard

_LATE_S: Final = 2 * ActivityBoard.PULSE_INTERVAL_S
_MAX_GLANCE_S: Final = 0.5
"""A longer stall is not judged by a single look, because the whole machine may have been paused."""
_MAX_HOLDER_WAKEUPS: Final = 2


@dataclass(frozen=True, slots=True)
class ThreadState:
    is_running: bool
    wakeups: int


@dataclass(frozen=True, slots=True)
class LockStall:
    """A stall by a thread other than the event loop's."""

    seat: int
    """The attempt for which the thread works, or `NO_SEAT`."""
    seconds: float
    new_seconds: float
    """The part of `seconds` that no earlier `LockStall` has reported."""


class LockStallDetector:
    """Watches one shared process. It finds nothing on other systems than Linux."""

    def __init__(self, board: ActivityBoard) -> None:
        self.found_at = 0.0  # When it has last found a stall, by `time.monotonic`.
        self._board = board
        self._pulse = 0.0
        self._first_look: Mapping[int, ThreadState] = {}  # Since that pulse.

    def is_suspended(self) -> bool:
        """Return whether a signal or a debugger has stopped the whole process, which is nobody's fault."""
        pulse = self._board.read(ActivityBoard.PULSE)
        is_late = sys.platform == "linux" and pulse and time.monotonic() - pulse >= _LATE_S
        return bool(is_late) and not read_threads(int(self._board.read(ActivityBoard.PID)))

    def detect(self) -> LockStall | None:
        """Return the stall that is under way, if any. Call this regularly."""
        now = time.monotonic()
        pulse = self._board.read(ActivityBoard.PULSE)
        if not pulse or now - pulse < _LATE_S:
            return None
        pid = int(self._board.read(ActivityBoard.PID))
        threads = read_threads(pid)
        if self._board.read(ActivityBoard.PULSE) != pulse:
            return None
        seats = {each: int(self._board.read(ActivityBoard.thread_owner(each))) - 1 for each in threads}
        if pulse == self._pulse:
            on_loop = [pid] if self._board.read(ActivityBoard.HELD_SINCE) else []
            working = [each for each in threads if seats[each] != ActivityBoard.NO_SEAT]
            holder = find_lock_holder(self._first_look, threads, [*on_loop, *working])
        else:
            self._pulse = pulse
            self._first_look = threads
            running = [each for each in threads if threads[each].is_running]
            holder = running[0] if len(running) == 1 and now - pulse < _MAX_GLANCE_S else None
        if holder is None or holder == pid:
            return None
        stall = LockStall(seats[holder], now - pulse, now - max(pulse, self.found_at))
        self.found_at = now
        return stall


def find_lock_holder(
    before: Mapping[int, ThreadState], after: Mapping[int, ThreadState], in_call: Collection[int]
) -> int | None:
    """Return the thread that has kept the lock between two looks, or None if all have been waiting.

    That is a thread that computes, or else the first of `in_call` that sleeps without waiting for the lock.
    """
    wakeups = {each: after[each].wakeups - before[each].wakeups for each in after if each in before}
    steady = sorted(
        (each for each in wakeups if wakeups[each] <= _MAX_HOLDER_WAKEUPS), key=wakeups.__getitem__
    )
    computing = [each for each in steady if before[each].is_running and after[each].is_running]
    sleeping = [each for each in in_call if each in steady]
    return next(iter(computing or sleeping), None)


def read_threads(pid: int) -> dict[int, ThreadState]:
    """Return the threads of a process by their IDs, except those that a signal or a debugger has stopped."""
    threads = {}
    with suppress(OSError):
        for folder in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError, KeyError, ValueError):  # The thread has ended, or the kernel tells less.
                fields = dict(line.split(b":\t", 1) for line in (folder / "status").read_bytes().splitlines())
                if (state := fields[b"State"][:1]) in b"RSD":
                    wakeups = int(fields[b"voluntary_ctxt_switches"])
                    threads[int(folder.name)] = ThreadState(state == b"R", wakeups)
    return threads
