"""Cancellation of a command by SIGINT or SIGTERM."""

import asyncio
import signal
from collections.abc import Coroutine


async def until_interrupted[ResultT](work: Coroutine[object, object, ResultT]) -> ResultT | None:
    """Run `work` and return its result, or None if SIGINT or SIGTERM interrupts it.

    The first signal cancels `work` and waits for its cleanup. Later signals are ignored, because a second
    cancellation would interrupt the cleanup.
    """
    loop = asyncio.get_running_loop()
    task = asyncio.create_task(work)
    interrupted = False

    def stop() -> None:
        nonlocal interrupted
        if not interrupted:
            interrupted = True
            task.cancel()

    for each in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(each, stop)
    try:
        await asyncio.wait([task])
    finally:
        if not task.done():
            task.cancel()
            await asyncio.wait([task])
        for each in (signal.SIGINT, signal.SIGTERM):
            loop.remove_signal_handler(each)
    return None if interrupted and task.cancelled() else task.result()
