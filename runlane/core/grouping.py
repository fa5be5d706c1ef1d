"""Combines concurrent calls into groups, so that they share one request or one transaction."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class GroupLimits:
    max_calls: int
    max_wait_s: float
    """How long a group in progress may hold back the next one."""
    linger_per_call_s: float = 0.0
    max_linger_s: float = 0.0
    """The pause between two groups grows with the number of callers. A lone caller never pauses."""


@dataclass(frozen=True, slots=True)
class _Waiting[CallT, ResultT]:
    call: CallT
    result: asyncio.Future[ResultT | None]


class Grouper[CallT, ResultT]:
    """Makes the calls that arrive during one group together, as the next group. They must be idempotent.

    `call_many` handles two or more calls, and returns a result for each. For a call that it could not handle
    it returns None. That call is then repeated with `call_one`, so that only its own caller gets its error.
    If `call_many` raises an error, all of the group's callers get it.
    """

    def __init__(
        self,
        call_one: Callable[[CallT], Awaitable[ResultT]],
        call_many: Callable[[Sequence[CallT]], Awaitable[Sequence[ResultT | None]]],
        limits: GroupLimits,
    ) -> None:
        self._call_one = call_one
        self._call_many = call_many
        self._limits = limits
        self._waiting: list[_Waiting[CallT, ResultT]] = []
        self._loop_task: asyncio.Task[None] | None = None
        self._in_progress: set[asyncio.Task[None]] = set()

    async def call(self, call: CallT) -> ResultT:
        """Add a call to the next group and return its result. If this call fails, raise its error."""
        waiting: _Waiting[CallT, ResultT] = _Waiting(call, asyncio.get_running_loop().create_future())
        self._waiting.append(waiting)
        if self._loop_task is None or self._loop_task.done():
            self._loop_task = asyncio.create_task(self._start_groups())
        result = await waiting.result
        return await self._call_one(call) if result is None else result

    async def close(self) -> None:
        """Cancel all calls that are waiting or in progress."""
        for waiting in self._waiting:
            waiting.result.cancel()
        tasks = [task for task in (self._loop_task, *self._in_progress) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _start_groups(self) -> None:
        limits = self._limits
        while waiting := [each for each in self._waiting if not each.result.cancelled()]:
            group = waiting[: limits.max_calls]
            self._waiting = waiting[limits.max_calls :]
            task = asyncio.create_task(self._call_group(group))
            self._in_progress.add(task)
            task.add_done_callback(self._in_progress.discard)
            if self._waiting:  # The group was full, so waiting would not make it any larger.
                continue
            await asyncio.wait([task], timeout=limits.max_wait_s)
            other_callers = len(group) + len(self._waiting) - 1
            if linger_s := min(limits.max_linger_s, limits.linger_per_call_s * other_callers):
                await asyncio.sleep(linger_s)

    async def _call_group(self, group: Sequence[_Waiting[CallT, ResultT]]) -> None:
        calls = [waiting.call for waiting in group]
        try:
            results = await self._call_many(calls) if len(calls) > 1 else [await self._call_one(calls[0])]
            for waiting, result in zip(group, results, strict=True):
                if not waiting.result.done():
                    waiting.result.set_result(result)
        except Exception as error:  # noqa: BLE001  # Each caller raises it.
            for waiting in group:
                if not waiting.result.done():
                    waiting.result.set_exception(error)
        finally:
            for waiting in group:
                waiting.result.cancel()
