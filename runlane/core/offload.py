"""Running work whose cost a tenant chooses, without blocking the event loop that all tenants share.

Use a thread if the cost is proportional to an input of limited size. Use a child process if a small input can
cost much time or memory. This module is also the child's main program.
"""

import asyncio
import os
import pickle
import resource
import signal
import sys
from collections.abc import Callable, Hashable
from typing import Final

from runlane.core.errors import Defect, Refused, Unavailable
from runlane.core.fair_semaphore import FairSemaphore
from runlane.core.processes import lower_limit, prefer_own_packages, python_argv

MAX_INLINE_CHARS: Final = 4096
"""Redacting or validating this much hostile text takes about 30 ms, and ordinary text far less."""

CHILD_MEMORY_BYTES: Final = 768 * 1024**2
MAX_CHILD_RESULT_BYTES: Final = 16 * 1024**2

_OUT_OF_MEMORY: Final = 3
# More threads would finish no sooner, and each competes with the event loop for the interpreter lock.
_THREADS: Final = FairSemaphore(4, max_per_owner=1)


class LimitExceeded(Exception):
    """A child process reached a limit. The message completes a sentence, such as "Parsing needs …"."""


async def run_in_thread[ResultT](
    owner: Hashable, function: Callable[[], ResultT], *, size_chars: int | None = None
) -> ResultT:
    """Call a CPU-bound function in a thread. The calls of one owner, such as a workspace, take turns.

    If the input's `size_chars` is at most `MAX_INLINE_CHARS`, the function is called directly.
    """
    if size_chars is not None and size_chars <= MAX_INLINE_CHARS:
        return function()
    async with _THREADS.acquire(owner):
        call = asyncio.ensure_future(asyncio.to_thread(function))
        try:
            return await asyncio.shield(call)
        except asyncio.CancelledError:
            # A thread cannot be stopped. Without this wait, a client could start more of them by hanging up.
            await asyncio.gather(call, return_exceptions=True)
            raise


async def run_in_child[ResultT](function: Callable[[], ResultT], *, cpu_limit_s: float) -> ResultT:
    """Call a picklable function in a new process that has limited resources and no Runlane settings.

    Cancellation kills the process. The caller limits how many run at once.

    Raises:
        Refused: The function raised this error.
        LimitExceeded: It needed too much CPU time or memory, or its result is too large.
        Unavailable: The process could not be started, or was killed from outside.
    """
    env = {name: value for name, value in os.environ.items() if not name.startswith("RUNLANE_")}
    pipe = asyncio.subprocess.PIPE
    try:
        child = await asyncio.create_subprocess_exec(
            *python_argv(__name__), stdin=pipe, stdout=pipe, stderr=pipe, env=env
        )
    except OSError as error:
        raise Unavailable(f"Cannot start a child process: {error.strerror}. Try again shortly.") from error
    try:
        output, errors = await child.communicate(pickle.dumps((function, cpu_limit_s)))
    finally:
        if child.returncode is None:
            child.kill()
        status = await child.wait()
    if status == -signal.SIGPROF:
        raise LimitExceeded(f"more than {cpu_limit_s:g} CPU seconds")
    if status == _OUT_OF_MEMORY:
        raise LimitExceeded("too much memory")
    if status < 0:
        raise Unavailable(f"A child process was killed by signal {-status}. Try again shortly.")
    if status:
        raise Defect(f"A child process failed: {errors[-2000:].decode(errors='replace')}")
    result: ResultT | Refused = pickle.loads(output)  # noqa: S301  # Written by `_main`.
    if isinstance(result, Refused):
        raise result
    return result


def _main() -> int:
    function, cpu_limit_s = pickle.load(sys.stdin.buffer)  # noqa: S301  # Written by `run_in_child`.
    lower_limit(resource.RLIMIT_DATA, CHILD_MEMORY_BYTES)
    signal.setitimer(signal.ITIMER_PROF, cpu_limit_s)  # Without a handler, its signal ends even C code.
    try:
        output = pickle.dumps(function())
    except Refused as error:
        output = pickle.dumps(error)
    except MemoryError:
        return _OUT_OF_MEMORY
    signal.setitimer(signal.ITIMER_PROF, 0)
    if len(output) > MAX_CHILD_RESULT_BYTES:
        return _OUT_OF_MEMORY
    sys.stdout.buffer.write(output)
    return 0


if __name__ == "__main__":
    prefer_own_packages()
    sys.exit(_main())
