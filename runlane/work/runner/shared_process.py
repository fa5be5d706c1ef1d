"""Processes that run many attempts of async functions at once, and what happens if one disturbs the others.

A process that has been disturbed is *closed*: it gets no further attempts, those that have not started are
taken back, and it is stopped once the others have ended. It is killed earlier only if an attempt must be
stopped or the event loop stays blocked. An attempt that fails because of another gets an *excuse*, and is
then repeated without counting a failure.

Each excuse isolates or suspects a function (see `Isolation`), so an item cannot be excused forever.
"""

import asyncio
import os
import tempfile
import time
from collections import defaultdict
from dataclasses import dataclass, field
from typing import IO, Final
from uuid import UUID

import structlog

from runlane.work.kinds import ProcessLimits
from runlane.work.runner.isolation import MAX_BLOCKED_S, Isolation
from runlane.work.runner.lock_stalls import LockStall, LockStallDetector
from runlane.work.runner.output import OutputForwarder
from runlane.work.runner.pool import ProcessPool
from runlane.work.runner.process import ChildProcess, Submission, build_protocol_error
from runlane_sdk._transport.protocol import (
    CANCELLED_LEFTOVERS,
    MEMORY_GROWTH,
    SEAT_PREFIX,
    ActivityBoard,
    BlockedMessage,
    FailureMessage,
    ReadyMessage,
    SuccessMessage,
    UnshareableMessage,
    parse_message,
)

log = structlog.get_logger(__name__)

CHECK_INTERVAL_S: Final = 0.25
MAX_HOLD_S: Final = 2 * MAX_BLOCKED_S
"""When a call that is still under way counts as blocking. It may be an import, which would not count."""
MAX_STALL_S: Final = 30.0
"""How long one call may block other attempts before their process is replaced."""
MAX_DRAINING: Final = 8
"""Closed processes that may wait for their last attempts before worn ones are no longer replaced."""
_STALLED_SHARE: Final = 0.1  # Of its timeout, for which an attempt must have been stalled to be excused.
_SATURATED_SHARE: Final = 0.75  # Of the time, for which an event loop must be busy to get help.
_BLOCKS: Final = "blocked the event loop"
_KEEPS_LOCK: Final = "kept Python's interpreter lock in a thread"
_CONTAGIOUS_ERRORS: Final = {
    MemoryError.__name__: "its process, which it shared with other attempts, ran out of memory",
    asyncio.CancelledError.__name__: "something in its shared process cancelled it",
}
"""An attempt can get these from a neighbour, such as by awaiting the same future."""


@dataclass(eq=False, slots=True)
class Seat:
    """An attempt in a shared process."""

    number: int
    submission: Submission
    timeout_s: float
    is_exclusive: bool
    """Whether nothing that it has started may outlast its success."""
    output: OutputForwarder | None = None
    stalled_by: defaultdict[tuple[str, str], float] = field(default_factory=lambda: defaultdict(float))
    """For how many seconds other attempts have blocked it, by their kind and the way in which they did."""
    beside_cancelled: str = ""
    """A kind whose leftovers were cancelled while it ran. It may be waiting for one of them in vain."""
    is_stopped: bool = False
    is_recalled: bool = False
    """Whether it has ended without a call of its hooks or its function."""
    is_refused: bool = False
    """Whether one of its calls was refused, so that even a success does not count."""
    excuse: str = ""
    """Why its failure would not be its own fault. Completes the sentence "It was interrupted because …"."""

    @property
    def kind(self) -> str:
        return self.submission.request.kind


class SharedProcess(ChildProcess):
    """A process that runs many attempts at once. Set `isolation` before adding one."""

    isolation: Isolation
    _file: IO[bytes]
    _board: ActivityBoard
    _lock_stalls: LockStallDetector

    def __init__(self) -> None:
        super().__init__()
        self.is_closed = False
        self.is_worn = False  # It has grown too much, or objects at module level may be broken.
        self.is_saturated = False  # It uses most of a core.
        self._seats: dict[int, Seat] = {}
        self._free_numbers: list[int] = []
        self._next_number = 0
        self._timer: asyncio.TimerHandle | None = None
        self._checked = (time.monotonic(), 0.0)  # When, and how long the loop had been busy by then.
        self._counted_hold = (0.0, 0.0)  # When a blocking call began, and its seconds that are counted.
        self._lock_stall: LockStall | None = None  # At the last check.
        self._suspended = (0.0, 0.0)  # When it was first and last seen stopped by a signal.
        self._is_replaced = False  # The worker has decided to kill it.

    def _open_descriptors(self) -> dict[str, int]:
        if hasattr(os, "memfd_create"):  # Needs no writable folder.
            self._file = os.fdopen(os.memfd_create("runlane-activity"), "r+b", 0)
        else:
            self._file = tempfile.TemporaryFile()  # noqa: SIM115
        self._file.truncate(ActivityBoard.SIZE)
        self._board = ActivityBoard(self._file.fileno())
        self._lock_stalls = LockStallDetector(self._board)
        return {"board_fd": self._file.fileno()}

    def _close_descriptors(self) -> None:
        self._file.close()

    @property
    def _is_idle(self) -> bool:
        return not self._seats

    @property
    def is_reusable(self) -> bool:
        return self.is_alive and not (self.is_closed or self.is_worn)

    def add(self, submission: Submission, timeout_s: float, *, is_exclusive: bool) -> Seat:
        """Start an attempt. If the process is closed or dead by now, the attempt is recalled at once."""
        seat = Seat(self._take_number(), submission, timeout_s, is_exclusive)
        if self.is_closed or not self.is_alive:
            seat.is_recalled = True
            submission.result.set_result(None)
            return seat
        self._seats[seat.number] = seat
        self._board.write(ActivityBoard.has_started(seat.number), 0)
        request = submission.request.model_dump(mode="json")
        self._write({"run": [request], "seat": seat.number, "is_exclusive": is_exclusive})
        self._timer = self._timer or asyncio.get_running_loop().call_later(CHECK_INTERVAL_S, self._check)
        return seat

    def _take_number(self) -> int:
        if self._free_numbers:
            return self._free_numbers.pop()
        self._next_number += 1
        return self._next_number - 1

    def request_stop(self, item_id: UUID) -> None:
        for seat in self._find_seats(item_id):
            seat.is_stopped = True
        super().request_stop(item_id)

    def _find_seats(self, item_id: UUID) -> list[Seat]:
        return [seat for seat in self._seats.values() if seat.submission.request.id == item_id]

    async def force_stop(self, item_id: UUID) -> None:
        for seat in self._find_seats(item_id)[:1]:
            culprit, stalled_s, reason = self._find_stall()
            if stalled_s >= CHECK_INTERVAL_S and culprit:
                if not self._lock_stall:
                    self._count_hold(culprit, stalled_s)
                self._replace(culprit, reason, excuses_culprit=culprit is not seat)
            else:
                self._replace(seat, "did not stop when it was asked to")
        await self.kill()

    async def kill(self) -> str:
        if self.is_alive and not self._is_replaced:
            self._is_replaced = True
            for seat in self._seats.values():
                seat.excuse = seat.excuse or "the worker has stopped its process"
        return await super().kill()

    def find_excuse(self, seat: Seat, *, is_timed_out: bool) -> str:
        """Return why an attempt that has ended must be repeated without counting, or else an empty string."""
        message = seat.submission.result.result()
        if seat.is_refused:
            return seat.excuse
        if is_timed_out:
            if sum(seat.stalled_by.values()) >= _STALLED_SHARE * seat.timeout_s:
                culprit, reason = max(seat.stalled_by, key=seat.stalled_by.__getitem__)
            elif seat.beside_cancelled:
                culprit, reason = seat.beside_cancelled, "failed with a task or a timer left running"
            else:
                return ""
            self.isolation.isolate(culprit, reason)
            return f"{culprit} {reason}"
        if isinstance(message, FailureMessage):
            is_deliberate = message.had_no_effect or message.is_skip or message.snooze_limit_s
            return "" if is_deliberate else seat.excuse
        return "" if message else seat.excuse

    def _dispatch(self, body: bytes) -> None:
        if len(body) < SEAT_PREFIX.size:
            raise ValueError("A shared process sent the queue worker a frame without a seat.")
        number, is_output = SEAT_PREFIX.unpack_from(body)
        if (seat := self._seats.get(number)) is None:  # It has been recalled.
            return
        if is_output:
            if seat.output is None:
                seat.output = OutputForwarder(self._marker)
                seat.output.begin_batch([seat.submission.output])
            seat.output.feed(body[SEAT_PREFIX.size :])
            return
        message = parse_message(body[SEAT_PREFIX.size :])
        if isinstance(message, ReadyMessage):
            raise build_protocol_error(message)
        if isinstance(message, SuccessMessage | FailureMessage):
            self._end_attempt(seat, message)
        elif isinstance(message, BlockedMessage):
            self._count_hold(seat, min(message.seconds, time.monotonic() - self._suspended[1]))
            self._counted_hold = (0.0, 0.0)
        elif isinstance(message, UnshareableMessage):
            reason = f"used {message.call}, which affects the whole process"
            self.isolation.isolate(seat.kind, reason)
            seat.is_refused = True
            seat.excuse = f"it {reason}"
        else:
            seat.submission.on_message(message)

    def _end_attempt(self, seat: Seat, message: SuccessMessage | FailureMessage) -> None:
        self.attempts += 1
        has_failed = isinstance(message, FailureMessage)
        if isinstance(message, FailureMessage) and not (seat.is_stopped or seat.excuse):
            seat.excuse = _CONTAGIOUS_ERRORS.get(message.error_type or "", "")
            if seat.excuse:
                self.isolation.suspect([seat.kind])
                self.is_worn |= message.error_type == MemoryError.__name__
        if message.retire == CANCELLED_LEFTOVERS:
            note = "The asyncio tasks or timers that this attempt left running were cancelled."
            seat.submission.output.log.add("WARNING", "runlane", note)
            for other in self._seats.values():
                if not other.is_stopped:
                    other.beside_cancelled = seat.kind
        if message.retire in (MEMORY_GROWTH, CANCELLED_LEFTOVERS):
            if not self.is_worn:
                log.info("work_child_replaced", **seat.submission.output.tags, reason=message.retire)
            self.is_worn = True
        elif message.retire and (has_failed or seat.is_stopped or seat.is_exclusive):
            self._replace(seat, f"ended with {message.retire}")
        elif message.retire:
            self._close(seat, f"ended with {message.retire}", excuses_others=False)
        self._remove(seat, message)
        self._free_numbers.append(seat.number)

    @property
    def must_be_killed(self) -> bool:
        """Whether the results of its attempts are final only once it has been killed."""
        return self._is_replaced or not self.is_alive

    def _remove(self, seat: Seat, message: SuccessMessage | FailureMessage | None) -> None:
        self._seats.pop(seat.number, None)
        if seat.output:
            seat.output.flush()
        if not seat.submission.result.done():  # It is cancelled along with the task that awaits it.
            seat.submission.result.set_result(message)

    def _close(self, culprit: Seat | None, reason: str, *, excuses_others: bool = True) -> None:
        """Isolate the function that has disturbed this process, and start no further attempts in it."""
        if culprit:
            self.isolation.isolate(culprit.kind, reason)
        excuse = f"{culprit.kind if culprit else 'code outside any attempt'} {reason}"
        if culprit and not self.is_closed:
            culprit.submission.output.log.add(
                "WARNING", "runlane", f"{excuse}, so it no longer shares a process."
            )
        self.is_closed = True
        self._board.write(ActivityBoard.IS_CLOSED, 1)
        for seat in [each for each in self._seats.values() if each is not culprit]:
            if not self._board.read(ActivityBoard.has_started(seat.number)):
                seat.is_recalled = True
                self._remove(seat, None)
            elif excuses_others and culprit:
                seat.excuse = seat.excuse or excuse

    def _replace(self, culprit: Seat | None, reason: str, *, excuses_culprit: bool = False) -> None:
        """Like `_close`, but also give up the running attempts. The caller must then kill the process."""
        self._close(culprit, reason)
        self._is_replaced = True
        if culprit and excuses_culprit:
            culprit.excuse = f"it {reason}"

    def _read_hold(self) -> tuple[Seat | None, float]:
        """Return whose code is on the event loop, and for how many seconds it has been. 0 if it is idle."""
        holder = self._board.read(ActivityBoard.HOLDER)
        since = self._board.read(ActivityBoard.HELD_SINCE)
        if not since > 0:
            return None, 0.0
        # Until then, it was waiting for the interpreter lock or could not run at all.
        since = max(since, self._lock_stalls.found_at, self._suspended[1])
        if since != self._counted_hold[0]:
            self._counted_hold = (since, 0.0)
        return self._seats.get(holder), max(time.monotonic() - since, 1e-9)  # type: ignore[call-overload]

    def _find_stall(self) -> tuple[Seat | None, float, str]:
        """Return whose code keeps the event loop from running the others, for how many seconds, and how."""
        if stall := self._lock_stall:
            return self._seats.get(stall.seat), stall.seconds, _KEEPS_LOCK
        return *self._read_hold(), _BLOCKS

    def _count_hold(self, holder: Seat, held_s: float) -> None:
        since, counted_s = self._counted_hold
        self._counted_hold = (since, held_s)
        self._count_stall(holder, max(0.0, held_s - counted_s), _BLOCKS)

    def _count_stall(self, culprit: Seat, seconds: float, reason: str) -> None:
        for seat in self._seats.values():
            if seat is not culprit:
                seat.stalled_by[culprit.kind, reason] += seconds
        if self.isolation.add_blocked_time(culprit.kind, seconds):
            self._close(culprit, reason)

    def _check(self) -> None:
        """Look for a blocked or a saturated event loop, for as long as the process has attempts."""
        self._timer = None
        if not (self._seats and self.is_alive):
            self.is_saturated = False
            self._lock_stall = None
            return
        checked_at, was_busy_s = self._checked
        now, busy_s = self._checked = (time.monotonic(), self._board.read(ActivityBoard.BUSY_S))
        self.is_saturated = busy_s - was_busy_s >= _SATURATED_SHARE * (now - checked_at)
        if self._lock_stalls.is_suspended():
            since = self._suspended[0] if self._suspended[1] == checked_at else now
            self._suspended = (since, now)
            if now - since >= MAX_STALL_S:
                self._replace(None, "was suspended")
                for seat in self._seats.values():
                    seat.excuse = seat.excuse or "its process was suspended"
                self._mark_lost()
        self._lock_stall = self._lock_stalls.detect()
        culprit, stalled_s, reason = self._find_stall()
        if self._lock_stall and culprit:
            self._count_stall(culprit, self._lock_stall.new_seconds, reason)
        elif stalled_s >= MAX_HOLD_S and culprit:
            self._count_hold(culprit, stalled_s)
        elif stalled_s >= MAX_HOLD_S:
            self._close(None, reason)
        # The other attempts are repeated elsewhere, and so is the one that blocks.
        if culprit and stalled_s >= MAX_STALL_S and self.is_closed and len(self._seats) > 1:
            self._replace(culprit, reason, excuses_culprit=True)
            self._mark_lost()
        # A thread of the application's own may be working for an attempt, which its timeout then ends.
        elif stalled_s >= MAX_STALL_S and not (culprit or self._lock_stall):
            self._mark_lost()
        self._timer = asyncio.get_running_loop().call_later(CHECK_INTERVAL_S, self._check)

    def _abandon_attempts(self) -> None:
        if not self._seats:
            return
        if not self._is_replaced:
            self._explain_crash()
        self._close(None, "")  # A process that is dying can still start an attempt.
        for seat in list(self._seats.values()):
            self._remove(seat, None)

    def _explain_crash(self) -> None:
        """Find the function that has crashed the process, or else narrow down which it may have been."""
        seats = list(self._seats.values())
        holder, _, _ = self._find_stall()
        in_threads = [seat for seat in seats if self._board.read(ActivityBoard.threads(seat.number))]
        active = [*in_threads, holder] if holder and holder not in in_threads else in_threads
        if holder and all(seat.kind == holder.kind for seat in active):
            # On its own, the attempt is certainly to blame. Otherwise its next crash will show that.
            self._replace(holder, "crashed its process", excuses_culprit=len(seats) > 1)
            return
        # Whatever kills a process from outside seldom does so twice, and isolation would slow all of them.
        if active or any(seat.submission.request.attempt > 1 for seat in seats):
            self.isolation.suspect(seat.kind for seat in active or seats)
        if len(seats) > 1:
            for seat in seats:
                seat.excuse = seat.excuse or "its process, which it shared with other attempts, has crashed"


class SharedPool:
    """Keeps attempts in one shared process, or in up to one for each core if they keep it busy."""

    def __init__(
        self, processes: ProcessPool[SharedProcess], limits: ProcessLimits, isolation: Isolation
    ) -> None:
        self.processes = processes
        self._limits = limits
        self._isolation = isolation
        self._attempts: dict[SharedProcess, int] = {}  # Of the processes that are in use.
        self._starting = asyncio.Lock()

    async def acquire(self) -> SharedProcess | None:
        """Return a process for one more attempt, or None if there is none and none can be started."""
        if not self._list_open() or (self._needs_help() and not self._starting.locked()):
            async with self._starting:
                if self.processes.is_available and (not self._list_open() or self._needs_help()):
                    await self._add_process()
        if not (candidates := self._list_open()):
            return None
        child = min(candidates, key=self._attempts.__getitem__)
        self._attempts[child] += 1
        return child

    async def _add_process(self) -> None:
        if child := await self.processes.acquire():
            child.isolation = self._isolation
            self._attempts[child] = 0

    def release(self, child: SharedProcess) -> None:
        self._attempts[child] -= 1
        if not self._attempts[child]:
            del self._attempts[child]
            self.processes.release(child)

    def _list_open(self) -> list[SharedProcess]:
        healthy = [each for each in self._attempts if each.is_alive and not each.is_closed]
        fresh = [each for each in healthy if each.is_reusable and each.attempts < self._limits.recycle_items]
        # One long attempt can keep each worn process from stopping, so their number needs a limit.
        return fresh or (healthy[-1:] if len(self._attempts) > MAX_DRAINING else [])

    def _needs_help(self) -> bool:
        candidates = self._list_open()
        return len(candidates) < (os.process_cpu_count() or 1) and all(
            each.is_saturated for each in candidates
        )
