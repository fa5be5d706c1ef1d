"""What happens to the data of the stream's server: flushed, its last writes lost, an older copy in its place.

Files are touched only while the server stands still, and it is killed before it goes on, so that what it
begins with is what a failed disk, a fail-over or a restored backup would leave.
"""

import asyncio
import os
import random
import shutil
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil
from redis.asyncio import Redis
from redis.exceptions import RedisError

from runlane.embedded.errors import StackError
from runlane.embedded.supervisor import Stack
from tests.chaos.fault_injector import Striker
from tests.chaos.plan import CUT, FLUSHED, OLDER, Blow

VALKEY: Final = "valkey"
MOST_CUT_BYTES: Final = 512 * 1024
"""The most that a server loses of its log: some hundred events of a stream and what lanes acknowledged."""

_STILL_S: Final = 5.0
_LOOK_S: Final = 0.005


class Mischief:
    """Does it to the server of one stack. The same seed loses the same share."""

    def __init__(self, stack: Stack, redis_url: str, striker: Striker, seed: int) -> None:
        self._stack = stack
        self._redis_url = redis_url
        self._striker = striker
        self._dice = random.Random(seed)
        self._log = stack.folder / VALKEY / "appendonlydir"
        self._copy = stack.folder / "valkey-copy"

    async def do(self, blow: Blow) -> None:
        """Falls out if the server does not run at the moment."""
        await self._striker.reach(VALKEY)
        what = Blow(blow.gap_s, VALKEY, signal.SIGKILL)
        if blow.process == FLUSHED:
            if await self._flush():
                self._striker.note(what, FLUSHED, name=FLUSHED)
        elif blow.process == OLDER and self._copy.exists():
            await self._kill_with(what, OLDER, self._put_older)
        else:
            await self._kill_with(what, CUT, self._cut)

    async def _flush(self) -> bool:
        redis: Redis = Redis.from_url(self._redis_url, protocol=2)
        try:
            return bool(await redis.flushall())
        except (RedisError, OSError):
            return False
        finally:
            await redis.aclose()

    async def _kill_with(self, what: Blow, name: str, change: Callable[[], None]) -> None:
        try:
            pid = self._stack.pid(VALKEY)
        except StackError:
            return
        with suppress(ProcessLookupError, psutil.NoSuchProcess):
            os.kill(pid, signal.SIGSTOP)
            await _stands_still(pid)
            await asyncio.to_thread(change)
            os.kill(pid, signal.SIGKILL)
        self._striker.note(what, name, self._striker.returned(what, pid), name)

    def _cut(self) -> None:
        self._keep_copy()
        newest = max(self._log.glob("*.incr.aof"), key=_number, default=None)
        if newest is not None:
            size = newest.stat().st_size
            os.truncate(newest, max(0, size - self._dice.randint(1, MOST_CUT_BYTES)))

    def _put_older(self) -> None:
        shutil.rmtree(self._log)
        self._copy.rename(self._log)

    def _keep_copy(self) -> None:
        shutil.rmtree(self._copy, ignore_errors=True)
        shutil.copytree(self._log, self._copy, ignore=shutil.ignore_patterns("temp-*"))


def _number(path: Path) -> int:
    return int(path.name.split(".")[-3])


async def _stands_still(pid: int) -> None:
    async with asyncio.timeout(_STILL_S):
        while psutil.Process(pid).status() != psutil.STATUS_STOPPED:  # noqa: ASYNC110  # nothing tells
            await asyncio.sleep(_LOOK_S)
