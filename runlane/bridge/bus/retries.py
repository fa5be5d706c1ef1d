"""Counts of failed attempts to handle an event, kept in one Redis hash per lane.

Crashes count as failures too. Before a lane retries an event, it marks the event as "in flight". If the
process then crashes, the next process finds the mark and counts a failure.

If Redis loses the counts, an event only gets extra retries.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, cast

import structlog
from redis.asyncio import Redis
from redis.exceptions import RedisError, ResponseError

from runlane.bridge.bus.stream import is_permanent_error
from runlane.core import names

log = structlog.get_logger(__name__)


RETENTION: Final = timedelta(days=7)
"""Lifetime of the hash after the latest failure. It matches the stream's retention."""

CRASH_ERROR: Final = "The process crashed or stalled while handling this event."

_IN_FLIGHT: Final = "in_flight"

_RECORD_FAILURE: Final = """
local key, event, reason, at, ttl_ms = KEYS[1], ARGV[1], ARGV[2], ARGV[3], ARGV[4]
if event == '' then event = redis.call('HGET', key, 'in_flight') end
if not event then return 0 end
redis.call('HDEL', key, 'in_flight')
redis.call('HSETNX', key, event .. '/first', at)
redis.call('HSET', key, event .. '/error', reason)
local times = redis.call('HINCRBY', key, event, 1)
redis.call('PEXPIRE', key, ttl_ms)
return times
"""


@dataclass(frozen=True, slots=True)
class FailureHistory:
    """The time of an event's first failure (None if unknown) and its latest error."""

    first_at: datetime | None
    error: str


class FailureTracker:
    """Counts in Redis how often one lane has failed to handle each event.

    Only the instance that holds the lane's lock updates the counts.
    """

    def __init__(self, redis: Redis, lane: str, kind: str = "failures") -> None:
        self._redis = redis
        self._key = f"{names.EVENT_STREAM}:{kind}:{lane}"
        self._script = redis.register_script(_RECORD_FAILURE)
        self._has_in_flight = False

    async def mark_in_flight(self, sequence: int) -> int:
        """Mark an event as being handled, and return how often handling it has failed so far.

        If the process crashes before the mark is removed, the crash counts as another failure of this event.
        """
        self._has_in_flight = True

        async def mark() -> int:
            async with self._redis.pipeline(transaction=False) as pipe:
                pipe.hset(self._key, _IN_FLIGHT, str(sequence))
                pipe.hget(self._key, str(sequence))
                _, failures = await pipe.execute()
            return int(failures or 0)

        return await self._call_or_reset(mark)

    async def clear_in_flight(self) -> None:
        """Remove the Redis marker that says which event this lane is handling. Ignore Redis errors.

        If the marker stayed, a later crash would be blamed on that event.
        """
        if self._has_in_flight:
            self._has_in_flight = False
            with suppress(RedisError, OSError):
                await self._redis.hdel(self._key, _IN_FLIGHT)

    async def record_failure(self, sequence: int, error: str) -> int:
        """Count a failed attempt to handle an event, and return its number of failures so far.

        The event is no longer marked as being handled.
        """
        return await self._record(str(sequence), error)

    async def record_crash(self) -> None:
        """If the previous process crashed while handling an event, count one failure for that event."""
        await self._record("", CRASH_ERROR)

    async def _record(self, event: str, error: str) -> int:
        self._has_in_flight = False
        ttl_ms = int(RETENTION.total_seconds() * 1000)
        args: list[str | int] = [event, error, datetime.now(UTC).isoformat(), ttl_ms]
        return int(await self._call_or_reset(lambda: self._script(keys=[self._key], args=args)))

    async def get_history(self, sequence: int) -> FailureHistory:

        async def read() -> FailureHistory:
            first, error = await self._values([f"{sequence}/first", f"{sequence}/error"])
            first_at = datetime.fromisoformat(first.decode()).astimezone(UTC) if first else None
            return FailureHistory(first_at, error.decode() if error else CRASH_ERROR)

        return await self._call_or_reset(read)

    async def filter_failed(self, sequences: Sequence[int]) -> set[int]:
        """Return those of `sequences` whose events this lane has failed to handle at least once."""
        if not sequences:
            return set()
        fields = [str(sequence) for sequence in sequences]
        failures = await self._call_or_reset(lambda: self._values(fields))
        return {sequence for sequence, count in zip(sequences, failures, strict=True) if count}

    async def clear(self, sequences: Sequence[int]) -> None:
        """Delete the failure counts of these events, and record that no event is being handled any more."""
        if sequences:
            self._has_in_flight = False
            fields = [f"{sequence}{part}" for sequence in sequences for part in ("", "/first", "/error")]
            await self._call_or_reset(lambda: self._redis.hdel(self._key, _IN_FLIGHT, *fields))

    async def _values(self, fields: Sequence[str]) -> list[bytes | None]:
        return await cast("Awaitable[list[bytes | None]]", self._redis.hmget(self._key, fields))

    async def _call_or_reset[ResultT](self, call: Callable[[], Awaitable[ResultT]]) -> ResultT:
        """Run a Redis call on the stored failure counts. If they are corrupt, delete them and retry once."""
        try:
            return await call()
        except (ResponseError, ValueError, OverflowError) as error:
            if isinstance(error, ResponseError) and not is_permanent_error(error):
                raise
            log.error("failure_counts_reset", key=self._key, error=str(error))  # noqa: TRY400
        await self._redis.delete(self._key)
        return await call()
