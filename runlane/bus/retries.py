"""Failure counts of events, kept in one Redis hash per lane.

An attempt is counted when it fails, not when it starts. An event that is handled alone is marked as in
flight, so that the next instance can count a crash against it. Lost or corrupt Redis data can therefore cause
extra retries, but never a premature dead letter.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, TypeVar, cast

import structlog
from redis.asyncio import Redis
from redis.exceptions import RedisError, ResponseError

from runlane.bus.stream import is_for_good
from runlane.core import names

log = structlog.get_logger(__name__)

AnswerT = TypeVar("AnswerT")

RETENTION: Final = timedelta(days=7)
"""Lifetime of the hash after the latest failure. It matches the stream's retention."""

CRASHED: Final = "The process crashed or stalled while handling this event."

_IN_HAND: Final = "in_flight"

_FAIL: Final = """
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
class Story:
    """The time of an event's first failure (None if unknown) and its latest error."""

    first_at: datetime | None
    error: str


class Attempts:
    """The failure counts of one lane. Only the instance that holds the lane's lock updates them."""

    def __init__(self, redis: Redis, lane: str, kind: str = "failures") -> None:
        self._redis = redis
        self._key = f"{names.EVENT_STREAM}:{kind}:{lane}"
        self._fail = redis.register_script(_FAIL)
        self._has_one_in_hand = False

    async def take_in_hand(self, sequence: int) -> int:
        """Mark an event as in flight and return how often it has failed."""
        self._has_one_in_hand = True

        async def mark() -> int:
            async with self._redis.pipeline(transaction=False) as pipe:
                pipe.hset(self._key, _IN_HAND, str(sequence))
                pipe.hget(self._key, str(sequence))
                _, times = await pipe.execute()
            return int(times or 0)

        return await self._legibly(mark)

    async def put_down(self) -> None:
        """Clear the in-flight mark without counting a failure. Redis errors are ignored."""
        if self._has_one_in_hand:
            self._has_one_in_hand = False
            with suppress(RedisError, OSError):
                await self._redis.hdel(self._key, _IN_HAND)

    async def fail(self, sequence: int, error: str) -> int:
        """Count a failure, clear the in-flight mark and return the event's failure count."""
        return await self._note(str(sequence), error)

    async def blame_left(self) -> None:
        """Count a failure against the event that a previous instance left in flight, if any."""
        await self._note("", CRASHED)

    async def _note(self, event: str, error: str) -> int:
        self._has_one_in_hand = False
        ttl_ms = int(RETENTION.total_seconds() * 1000)
        args: list[str | int] = [event, error, datetime.now(UTC).isoformat(), ttl_ms]
        return int(await self._legibly(lambda: self._fail(keys=[self._key], args=args)))

    async def story(self, sequence: int) -> Story:

        async def read() -> Story:
            first, error = await self._values([f"{sequence}/first", f"{sequence}/error"])
            first_at = datetime.fromisoformat(first.decode()).astimezone(UTC) if first else None
            return Story(first_at, error.decode() if error else CRASHED)

        return await self._legibly(read)

    async def failed_of(self, sequences: Sequence[int]) -> set[int]:
        """Return the sequence numbers that have at least one recorded failure."""
        if not sequences:
            return set()
        fields = [str(sequence) for sequence in sequences]
        times = await self._legibly(lambda: self._values(fields))
        return {sequence for sequence, count in zip(sequences, times, strict=True) if count}

    async def forget(self, sequences: Sequence[int]) -> None:
        """Delete the failure history of these events and clear the in-flight mark."""
        if sequences:
            self._has_one_in_hand = False
            fields = [f"{sequence}{part}" for sequence in sequences for part in ("", "/first", "/error")]
            await self._legibly(lambda: self._redis.hdel(self._key, _IN_HAND, *fields))

    async def _values(self, fields: Sequence[str]) -> list[bytes | None]:
        return await cast("Awaitable[list[bytes | None]]", self._redis.hmget(self._key, fields))

    async def _legibly(self, call: Callable[[], Awaitable[AnswerT]]) -> AnswerT:
        """Run a Redis call. If the hash turns out to be corrupt, delete it and retry once."""
        try:
            return await call()
        except (ResponseError, ValueError, OverflowError) as error:
            if isinstance(error, ResponseError) and not is_for_good(error):
                raise
            log.error("failure_counts_reset", key=self._key, error=str(error))  # noqa: TRY400
        await self._redis.delete(self._key)
        return await call()
