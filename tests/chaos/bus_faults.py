"""Valkey data loss: a flush, a truncated log or a restored backup.

Files are changed while the server is suspended. It is then killed, so that it restarts from the changed
files.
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

from runlane.local.embedded.errors import StackError
from runlane.local.embedded.supervisor import Stack
from tests.chaos.fault_injector import FaultInjector
from tests.chaos.plan import FLUSHED, RESTORED, TRUNCATED, Injection

VALKEY: Final = "valkey"
MAX_CUT_BYTES: Final = 512 * 1024
"""Enough to lose a few hundred events and their acknowledgments."""

_SUSPEND_TIMEOUT_S: Final = 5.0
_POLL_S: Final = 0.005


class DataLossInjector:
    """A seeded injector of data loss into one stack's Valkey server."""

    def __init__(self, stack: Stack, redis_url: str, injector: FaultInjector, seed: int) -> None:
        self._stack = stack
        self._redis_url = redis_url
        self._injector = injector
        self._rng = random.Random(seed)
        self._log = stack.folder / VALKEY / "appendonlydir"
        self._copy = stack.folder / "valkey-copy"

    async def inject(self, injection: Injection) -> None:
        """Inject the data loss, or skip it if the server is not running."""
        await self._injector.wait_for(VALKEY)
        kill = Injection(injection.gap_s, VALKEY, signal.SIGKILL)
        if injection.process == FLUSHED:
            if await self._flush():
                self._injector.record(kill, FLUSHED, name=FLUSHED)
        elif injection.process == RESTORED and self._copy.exists():
            await self._kill_with(kill, RESTORED, self._restore_backup)
        else:
            await self._kill_with(kill, TRUNCATED, self._truncate_log)

    async def _flush(self) -> bool:
        redis: Redis = Redis.from_url(self._redis_url, protocol=2)
        try:
            return bool(await redis.flushall())
        except RedisError, OSError:
            return False
        finally:
            await redis.aclose()

    async def _kill_with(self, kill: Injection, name: str, change: Callable[[], None]) -> None:
        try:
            pid = self._stack.pid(VALKEY)
        except StackError:
            return
        with suppress(ProcessLookupError, psutil.NoSuchProcess):
            os.kill(pid, signal.SIGSTOP)
            await _wait_until_stopped(pid)
            await asyncio.to_thread(change)
            os.kill(pid, signal.SIGKILL)
        self._injector.record(kill, name, self._injector.wait_for_restart(kill, pid), name)

    def _truncate_log(self) -> None:
        self._back_up()
        newest = max(self._log.glob("*.incr.aof"), key=_number, default=None)
        if newest is not None:
            size = newest.stat().st_size
            os.truncate(newest, max(0, size - self._rng.randint(1, MAX_CUT_BYTES)))

    def _restore_backup(self) -> None:
        shutil.rmtree(self._log)
        self._copy.rename(self._log)

    def _back_up(self) -> None:
        shutil.rmtree(self._copy, ignore_errors=True)
        shutil.copytree(self._log, self._copy, ignore=shutil.ignore_patterns("temp-*"))


def _number(path: Path) -> int:
    return int(path.name.split(".")[-3])


async def _wait_until_stopped(pid: int) -> None:
    async with asyncio.timeout(_SUSPEND_TIMEOUT_S):
        while psutil.Process(pid).status() != psutil.STATUS_STOPPED:  # noqa: ASYNC110  # polling is required
            await asyncio.sleep(_POLL_S)
