"""What lanes remember in Redis of events that failed: how often, when first, why; and which one is in hand.

An event is counted when it has failed, not when it is begun. One that is handled alone is in hand meanwhile:
if the process ends, the successor finds it there and counts that. So a server that lost its last second, or
all it had, has forgotten failures and never invented one: the event is tried once more. What somebody else
has put there, and cannot be read, is forgotten alike.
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
"""How long failures are remembered after the last one: as long as entries of the stream."""

CRASHED: Final = "handling it ended the process"
"""Why an event failed whose handling never came to an end."""

_IN_HAND: Final = "in_hand"

_FAIL: Final = """
local key, event, why, at, ttl_ms = KEYS[1], ARGV[1], ARGV[2], ARGV[3], ARGV[4]
if event == '' then event = redis.call('HGET', key, 'in_hand') end
if not event then return 0 end
redis.call('HDEL', key, 'in_hand')
redis.call('HSETNX', key, event .. '/first', at)
redis.call('HSET', key, event .. '/error', why)
local times = redis.call('HINCRBY', key, event, 1)
redis.call('PEXPIRE', key, ttl_ms)
return times
"""


@dataclass(frozen=True, slots=True)
class Story:
    """How an event failed. `first_at` None: nothing is remembered of it."""

    first_at: datetime | None
    error: str


class Attempts:
    """Those of one lane. All of it is done by whoever drives the lane."""

    def __init__(self, redis: Redis, lane: str, kind: str = "failures") -> None:
        self._redis = redis
        self._key = f"{names.EVENT_STREAM}:{kind}:{lane}"
        self._fail = redis.register_script(_FAIL)
        self._has_one_in_hand = False

    async def take_in_hand(self, sequence: int) -> int:
        """Notes that this event is handled from now on; returns how often it has failed."""
        self._has_one_in_hand = True

        async def take() -> int:
            async with self._redis.pipeline(transaction=False) as pipe:
                pipe.hset(self._key, _IN_HAND, str(sequence))
                pipe.hget(self._key, str(sequence))
                _, times = await pipe.execute()
            return int(times or 0)

        return await self._legibly(take)

    async def put_down(self) -> None:
        """Notes, if the server answers, that nothing is in hand any more: what happened blames no event."""
        if self._has_one_in_hand:
            self._has_one_in_hand = False
            with suppress(RedisError, OSError):
                await self._redis.hdel(self._key, _IN_HAND)

    async def fail(self, sequence: int, error: str) -> int:
        """Counts a failure of this event, which is out of hand then; returns how many that makes."""
        return await self._note(str(sequence), error)

    async def blame_left(self) -> None:
        """Counts a failure of the event that was in hand when its process ended, if there is one."""
        await self._note("", CRASHED)

    async def _note(self, event: str, error: str) -> int:
        self._has_one_in_hand = False
        ttl_ms = int(RETENTION.total_seconds() * 1000)
        now = datetime.now(UTC).isoformat()

        async def note() -> int:
            return int(await self._fail(keys=[self._key], args=[event, error, now, ttl_ms]))

        return await self._legibly(note)

    async def story(self, sequence: int) -> Story:
        """When an event failed first, and why it failed last."""

        async def read() -> Story:
            first, error = await self._values([f"{sequence}/first", f"{sequence}/error"])
            first_at = datetime.fromisoformat(first.decode()).astimezone(UTC) if first else None
            return Story(first_at, error.decode() if error else CRASHED)

        return await self._legibly(read)

    async def failed_of(self, sequences: Sequence[int]) -> set[int]:
        """Those of `sequences` whose events have failed."""
        if not sequences:
            return set()
        fields = [str(sequence) for sequence in sequences]
        times = await self._legibly(lambda: self._values(fields))
        return {sequence for sequence, count in zip(sequences, times, strict=True) if count}

    async def forget(self, sequences: Sequence[int]) -> None:
        """Forgets how these events failed, and that one of them was in hand."""
        if sequences:
            self._has_one_in_hand = False
            fields = [f"{sequence}{part}" for sequence in sequences for part in ("", "/first", "/error")]
            await self._legibly(lambda: self._drop([_IN_HAND, *fields]))

    async def _values(self, fields: Sequence[str]) -> list[bytes | None]:
        return await cast("Awaitable[list[bytes | None]]", self._redis.hmget(self._key, fields))

    async def _drop(self, fields: Sequence[str]) -> None:
        await self._redis.hdel(self._key, *fields)

    async def _legibly(self, call: Callable[[], Awaitable[AnswerT]]) -> AnswerT:
        """Calls; if what is there can never be read or counted on, it is forgotten, and called again."""
        try:
            return await call()
        except (ResponseError, ValueError, OverflowError) as error:
            if isinstance(error, ResponseError) and not is_for_good(error):
                raise
            log.error("attempts_forgotten", key=self._key, error=str(error))  # noqa: TRY400  # nothing to trace
        await self._redis.delete(self._key)
        return await call()
