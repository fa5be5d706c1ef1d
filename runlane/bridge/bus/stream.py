"""Publishing to and reading from the Redis stream that carries Runlane's events.

Requires Redis 7.0+ or Valkey 8+, not in cluster mode. Failed Redis commands are never retried here; that is
left to the caller.
"""

import asyncio
import math
import re
import ssl
from collections.abc import AsyncIterator, Awaitable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import chain
from typing import Any, Final, cast
from uuid import UUID

import hiredis
import orjson
import structlog
from redis.asyncio import Redis
from redis.asyncio.connection import AbstractConnection
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import ExecAbortError, ResponseError
from redis.exceptions import TimeoutError as RedisTimeoutError

from runlane.bridge.events.wire import SEQUENCE_DIGITS, BusEvent, parse_sequence, to_fields
from runlane.core import names
from runlane.core.errors import Invalid
from runlane_sdk._transport.tls import ca_file, system_ca_file

log = structlog.get_logger(__name__)

MAX_LENGTH: Final = 100_000
"""Entries kept on the stream. Source: event bridge specification, "Delivery guarantees"."""

RETENTION: Final = timedelta(days=7)
"""Lifetime of the stream after its last write. Source: event bridge specification, "Delivery guarantees"."""

_RETENTION_MS: Final = int(RETENTION.total_seconds() * 1000)

DLQ_MAX_LENGTH: Final = 10_000
DLQ_RETENTION: Final = timedelta(days=30)
UNROUTABLE_MAX_LENGTH: Final = 1_000
UNROUTABLE: Final = "_unroutable"
"""Key suffix of the dead-letter stream for entries without a workspace or a known event type."""

COMMAND_TIMEOUT_S: Final = 5.0
"""Time allowed for a command, in addition to the time it is meant to block."""

HIGH_MEMORY_USAGE: Final = 0.9
"""The fraction of `maxmemory` from which handled entries are trimmed early."""

MIN_TRANSACTION_EVENTS: Final = 20
"""The batch size from which publishing in a transaction is worth its second round trip."""

MAX_PEEKED: Final = 20
"""The entries that a waiting lane looks at. A larger batch is worth a transaction, whatever it holds."""

MIN_SERVER_VERSION: Final = (7, 0)
_TRANSIENT_ERROR: Final = re.compile(r"\b(?:BUSY|MISCONF|NOREPLICAS|UNKILLABLE)\b")
_CORRUPT_STREAM_ERROR: Final = re.compile("WRONGTYPE|exhausted the last possible ID")
type Fields = Mapping[bytes, bytes]

_PUBLISH: Final = """
local stream, base, cap, ttl_ms = KEYS[1], tonumber(ARGV[1]), ARGV[2], ARGV[3]
local last, upper, ids = nil, '+', {}
while not last do
  local page = redis.call('XREVRANGE', stream, upper, '-', 'COUNT', 10)
  ids[1] = ids[1] or (page[1] and page[1][1] or '0-0')
  if #page == 0 then break end
  for _, entry in ipairs(page) do
    for i = 1, #entry[2], 2 do
      local text = entry[2][i + 1]
      if entry[2][i] == 'sequence' and string.match(text, '^%d+$') and #text <= 20 then
        last = tonumber(text)
      end
    end
    if last then break end
  end
  upper = '(' .. page[#page][1]
end
local begun = 0
if not last then
  if base < 1 then return {0, -1, 0, ''} end
  last = base - 1
  begun = 1
end
local accepted = 0
for _, entry in ipairs(cjson.decode(ARGV[4])) do
  if tonumber(entry[1]) ~= last + 1 then break end
  ids[#ids + 1] = redis.call('XADD', stream, 'MAXLEN', '~', cap, '*', unpack(entry, 2))
  last = last + 1
  accepted = accepted + 1
end
if accepted > 0 then redis.call('PEXPIRE', stream, ttl_ms) end
return {accepted, last, begun, table.concat(ids, ' ')}
"""

_OWN_FIELDS: Final = ("id", "subject", "sequence", "data")
"""The fields that differ between the events of a bulk action. `_APPEND` ends with them."""

# An XADD command in the Redis protocol (RESP), where `$<length>` precedes each argument.
_APPEND: Final = (
    "%b$2\r\nid\r\n$36\r\n%b\r\n$7\r\nsubject\r\n$%d\r\n%b\r\n"
    f"$8\r\nsequence\r\n${SEQUENCE_DIGITS}\r\n%0{SEQUENCE_DIGITS}d\r\n$4\r\ndata\r\n$%d\r\n%b\r\n"
).encode()

# Returns 1 if the group has nothing pending, its last delivered id is ARGV[2] and the entry ARGV[3] exists.
# If ARGV[4] is given, the group then moves to that entry, which is ARGV[4] entries later.
_SKIP_ENTRIES: Final = """
local groups = redis.pcall('XINFO', 'GROUPS', KEYS[1])
for _, fields in ipairs(groups) do
  local group = {}
  for i = 1, #fields, 2 do group[fields[i]] = fields[i + 1] end
  if group['name'] == ARGV[1] and group['pending'] == 0 and group['last-delivered-id'] == ARGV[2] then
    if #redis.call('XRANGE', KEYS[1], ARGV[3], ARGV[3]) == 0 then return 0 end
    if ARGV[4] then
      local read = group['entries-read'] and string.format('%d', group['entries-read'] + ARGV[4]) or '-1'
      redis.call('XGROUP', 'SETID', KEYS[1], ARGV[1], ARGV[3], 'ENTRIESREAD', read)
    end
    return 1
  end
end
return 0
"""

_WRITE_COPY: Final = """
local letters, index, key, cap, ttl_ms = KEYS[1], KEYS[2], ARGV[1], ARGV[2], ARGV[3]
if redis.call('ZSCORE', index, key) then return 0 end
local id = redis.call('XADD', letters, 'MAXLEN', '~', cap, '*', unpack(cjson.decode(ARGV[4])))
redis.call('ZADD', index, string.match(id, '^%d+'), key)
redis.call('ZREMRANGEBYRANK', index, 0, -tonumber(cap) - 1)
redis.call('PEXPIRE', letters, ttl_ms)
redis.call('PEXPIRE', index, ttl_ms)
return 1
"""

_DELETE_COPY: Final = """
local letters, index, key = KEYS[1], KEYS[2], ARGV[1]
local at = redis.call('ZSCORE', index, key)
if not at then return 0 end
redis.call('ZREM', index, key)
for _, entry in ipairs(redis.call('XRANGE', letters, at, at)) do
  for i = 1, #entry[2], 2 do
    if entry[2][i] == 'dlqkey' and entry[2][i + 1] == key then
      return redis.call('XDEL', letters, entry[1])
    end
  end
end
return 0
"""


@dataclass(frozen=True, slots=True)
class NewestEntry:
    sequence: int
    event_id: str


@dataclass(frozen=True, slots=True)
class PublishResult:
    accepted: int
    last: int | None  # The stream's newest sequence number, or None if it is empty.
    is_new_stream: bool  # Whether this call wrote the stream's first entry.
    entry_ids: Sequence[str] = field(default=(), compare=False)
    """The id of the entry that was the newest before the call, then those of the accepted entries."""
    size: int = field(default=0, compare=False)  # Bytes sent for the accepted entries.


@dataclass(frozen=True, slots=True)
class StreamEntry:
    """An entry of the Redis event stream.

    `fields` is empty if Redis trimmed the entry after delivering it and before it was acknowledged.
    """

    id: str
    fields: Fields


@dataclass(frozen=True, slots=True)
class PendingEntry:
    """A Redis stream entry that was delivered but not acknowledged.

    `sequence` is the event's sequence number, or None if Redis has since trimmed the entry.
    """

    id: str
    sequence: int | None


@dataclass(frozen=True, slots=True)
class DeadLetterCopy:
    """The copy in Redis of a dead letter.

    `key` identifies the dead letter, so that it is not copied twice. `workspace_id` may be None if the event
    could not be decoded.
    """

    workspace_id: UUID | None
    key: str
    fields: Mapping[str, str]
    details: Mapping[str, str]


class GroupLost(Exception):
    """A Redis consumer group no longer exists, so its list of unacknowledged entries is lost."""


def connect(url: str, *, block_s: float = 0.0) -> Redis:
    """Create a Redis client that has one connection and never retries a command.

    For blocking reads, set `block_s` to the longest wait in seconds. The socket timeout is extended by that
    much.
    """
    tls: dict[str, Any] = {}
    if url.startswith("rediss://"):  # redis-py takes no context, so this repeats `create_ssl_context`.
        flags = [ssl.VERIFY_X509_STRICT, ssl.VERIFY_X509_PARTIAL_CHAIN]
        tls = {"ssl_ca_certs": ca_file() or system_ca_file(), "ssl_exclude_verify_flags": flags}
    return Redis.from_url(
        url,
        protocol=2,
        max_connections=1,
        socket_timeout=block_s + COMMAND_TIMEOUT_S,
        socket_connect_timeout=COMMAND_TIMEOUT_S,
        retry=Retry(NoBackoff(), 0),
        **tls,
    )


@asynccontextmanager
async def open_client(url: str, *, block_s: float = 0.0) -> AsyncIterator[Redis]:
    """Yield a client from `connect` and close it afterwards, even if the task is cancelled while closing."""
    redis = connect(url, block_s=block_s)
    try:
        yield redis
    finally:
        # redis-py disconnects in a new task. Cancelling that task before it starts leaves the socket open.
        await asyncio.shield(redis.aclose())


def is_permanent_error(error: Exception) -> bool:
    """Return whether retrying a Redis command is pointless, for example because a key has the wrong type."""
    # redis-py raises subclasses of ResponseError for most temporary errors. The others are matched by
    # message.
    return type(error) is ResponseError and not _TRANSIENT_ERROR.search(str(error))


def memory_usage(info: Mapping[str, str | int]) -> float:
    """Return the used fraction of `maxmemory` from an INFO reply, or 0 if there is no limit."""
    limit = int(info.get("maxmemory", 0))
    return (
        (int(info["used_memory"]) - int(info.get("mem_not_counted_for_evict", 0))) / limit if limit else 0.0
    )


def require_supported(info: Mapping[str, object]) -> None:
    """Raise `Invalid` if an INFO reply is from a server that runs in cluster mode or is too old."""
    if int(str(info.get("cluster_enabled", 0))):
        raise Invalid(
            "The Redis server runs in cluster mode, which the event bridge does not support. Use a single "
            "Redis primary.",
            code="redis.cluster",
        )
    version = str(info.get("redis_version", "0.0"))
    if tuple(int(part) for part in version.split(".")[:2]) < MIN_SERVER_VERSION:
        raise Invalid(f"Redis {version} is too old. Use Redis 7.0+ or Valkey 8+.", code="redis.version")


async def check_server(redis: Redis) -> None:
    """Apply `require_supported` to a server, and log its version."""
    require_supported(info := await redis.info())
    log.info("redis_connected", version=info["redis_version"], valkey=info.get("valkey_version"))
    if info.get("maxmemory_policy") != "noeviction":
        log.warning("redis_may_evict", policy=info.get("maxmemory_policy"))


class StreamPublisher:
    """Appends events to the Redis stream and deletes old ones.

    Several publishers can run at once without creating duplicates, because each event's sequence number is
    accepted only once.
    """

    def __init__(self, redis: Redis, *, cap: int) -> None:
        self._redis = redis
        self._cap = cap
        self._script = redis.register_script(_PUBLISH)

    async def publish(self, events: Sequence[BusEvent], base: int | None = None) -> PublishResult:
        """Append events to the Redis stream, stopping at the first event that is out of sequence.

        For example, if the stream ends with sequence number 7, only event 8 is accepted next. A retry
        therefore never appends an event twice. To start an empty stream, pass the first event's sequence
        number as `base`.
        """
        # For large batches, a WATCH transaction needs a third of the CPU time of the Lua script.
        try:
            if len(events) >= MIN_TRANSACTION_EVENTS and (result := await self._try_transaction(events)):
                return result
            return await self._run_script(events, base)
        except ResponseError as error:
            await self._delete_if_corrupt(error)
            return PublishResult(0, None, is_new_stream=False)

    async def _run_script(self, events: Sequence[BusEvent], base: int | None) -> PublishResult:
        batch = orjson.dumps([[str(e.sequence), *chain.from_iterable(to_fields(e).items())] for e in events])
        accepted, last, was_empty, ids = await self._script(
            keys=[names.EVENT_STREAM], args=[base or 0, self._cap, _RETENTION_MS, batch]
        )
        is_new = bool(was_empty and accepted)
        return PublishResult(accepted, None if last < 0 else last, is_new, ids.decode().split(), len(batch))

    async def _try_transaction(self, events: Sequence[BusEvent]) -> PublishResult | None:
        """Try to append events to the Redis stream in one WATCH transaction.

        Returns None, and appends nothing, if the first event does not have the stream's next sequence number
        or if another client changes the stream meanwhile.
        """
        first, appends = events[0].sequence, _encode_appends(events)
        # WATCH belongs to one connection, so a reconnection must not go unnoticed.
        async with _borrow_connection(self._redis) as connection:
            last_id, last = await _watch_stream(connection)
            if last != first - 1:
                await _execute(connection, [_pack("UNWATCH")])
                return None
            commands = [
                *appends,
                _pack("XTRIM", names.EVENT_STREAM, "MAXLEN", "~", self._cap),
                _pack("PEXPIRE", names.EVENT_STREAM, _RETENTION_MS),
            ]
            replies = await _execute_atomically(connection, commands)
        if not replies:
            return None
        ids = [last_id, *(entry_id.decode() for entry_id in replies[: len(appends)])]
        return PublishResult(len(appends), last + len(appends), False, ids, sum(map(len, appends)))

    async def get_memory_usage(self) -> float:
        return memory_usage(await self._redis.info("memory"))

    async def trim(self, keep: int) -> int:
        """Delete all but the newest `keep` entries of the Redis stream, and return the number deleted.

        This works even if Redis is out of memory. At least one entry is always kept, because publishing
        continues from its sequence number.
        """
        return int(await self._redis.xtrim(names.EVENT_STREAM, maxlen=max(keep, 1), approximate=False))

    async def delete_stream(self, last: int) -> None:
        """Delete the Redis event stream if its newest entry still has the sequence number `last`.

        This also deletes the stream's consumer groups, which the lanes then recreate.
        """
        newest = await self.get_newest()
        if newest is not None and newest.sequence == last:
            await self._redis.delete(names.EVENT_STREAM)

    async def _delete_if_corrupt(self, error: ResponseError) -> None:
        """Delete the Redis event stream if `error` shows that the stream is corrupt. Otherwise raise `error`.

        After a deletion, the events are published again from the outbox table.
        """
        if not (is_permanent_error(error) and _CORRUPT_STREAM_ERROR.search(str(error))):
            raise error
        log.error("stream_corrupt", error=str(error))
        await self._redis.delete(names.EVENT_STREAM)

    async def get_newest(self) -> NewestEntry | None:
        """Return the Redis stream's newest entry that has a sequence number, or None if there is none."""
        upper = "+"
        try:
            while page := _parse_entries(
                await self._redis.xrevrange(names.EVENT_STREAM, upper, "-", count=10)
            ):
                for entry in page:
                    if (sequence := parse_sequence(entry.fields)) is not None:
                        return NewestEntry(sequence, entry.fields.get(b"id", b"").decode(errors="replace"))
                upper = f"({page[-1].id}"
        except ResponseError as error:
            await self._delete_if_corrupt(error)
        return None


def _pack(*arguments: str | int) -> bytes:
    """Encode a command in the Redis protocol."""
    return cast("bytes", hiredis.pack_command(cast("Any", arguments)))  # The stub allows only one argument.


def _encode_appends(events: Sequence[BusEvent]) -> list[bytes]:
    """Encode one Redis XADD command per event, stopping at the first gap in the events' sequence numbers."""
    # Each command has the fields of to_fields(event). For speed, shared fields are encoded only once.
    commands = []
    prefixes: dict[tuple[object, ...], bytes] = {}
    previous, prefix = None, b""
    for expected, event in enumerate(events, events[0].sequence):
        (uuid, name, workspace_id, subject_text, payload, attributes), sequence, time = event
        if sequence != expected:
            break
        if (shared := (name, workspace_id, time, attributes)) != previous:
            key = (name, workspace_id, time, *attributes.items())
            prefix = prefixes.get(key) or prefixes.setdefault(key, _encode_append_prefix(event))
            previous = shared
        event_id, subject, data = str(uuid).encode(), subject_text.encode(), orjson.dumps(payload)
        commands.append(_APPEND % (prefix, event_id, len(subject), subject, sequence, len(data), data))
    return commands


def _encode_append_prefix(event: BusEvent) -> bytes:
    """Encode the start of a Redis XADD command, so that it can be reused for similar events.

    The result has the fields that such events share, such as their type. The caller must append the fields
    that differ per event (`_OWN_FIELDS`), such as the id.
    """
    shared = [pair for pair in to_fields(event).items() if pair[0] not in _OWN_FIELDS]
    arguments = ("XADD", names.EVENT_STREAM, "*", *chain.from_iterable(shared))
    count = len(arguments) + 2 * len(_OWN_FIELDS)
    return b"*%d\r\n%b" % (count, _pack(*arguments).partition(b"\r\n")[2])


@asynccontextmanager
async def _borrow_connection(redis: Redis) -> AsyncIterator[AbstractConnection]:
    """Borrow a Redis connection from the pool. If the block raises, close it to discard unread replies."""
    connection = await redis.connection_pool.get_connection()  # type: ignore[no-untyped-call]
    try:
        yield connection
    except BaseException:
        await connection.disconnect(nowait=True)
        raise
    finally:
        await redis.connection_pool.release(connection)


async def _watch_stream(connection: AbstractConnection) -> tuple[str, int | None]:
    """Send WATCH for the Redis event stream, and return the id and sequence number of its last entry."""
    commands = [("WATCH", names.EVENT_STREAM), ("XREVRANGE", names.EVENT_STREAM, "+", "-", "COUNT", "1")]
    for entry_id, values in await _execute(connection, [_pack(*command) for command in commands]):
        return entry_id.decode(), parse_sequence(dict(zip(values[::2], values[1::2], strict=True)))
    return "0-0", None


async def _execute_atomically(connection: AbstractConnection, commands: Sequence[bytes]) -> list[Any]:
    """Run encoded Redis commands in MULTI/EXEC and return their replies, or [] if Redis aborts them."""
    try:
        replies = await _execute(connection, [_pack("MULTI"), *commands, _pack("EXEC")])
    except ExecAbortError:
        return []
    for reply in replies or ():
        if isinstance(reply, ResponseError):
            raise reply
    return replies or []


async def _execute(connection: AbstractConnection, commands: Sequence[bytes]) -> Any:
    """Send encoded Redis commands in one request and return the last reply. Raise if any command fails."""
    # redis-py's pipeline is slower: it encodes commands in Python and starts a timer for each reply.
    await connection.send_packed_command(b"".join(commands))
    try:
        async with asyncio.timeout(COMMAND_TIMEOUT_S):
            for _ in commands:
                reply = await connection.read_response(timeout=math.inf)
    except TimeoutError:
        raise RedisTimeoutError(f"Redis did not reply within {COMMAND_TIMEOUT_S:g} seconds.") from None
    return reply


class LaneReader:
    """Reads the Redis event stream for one lane, through a Redis consumer group.

    Every process reads under the same Redis consumer name. A process that takes over therefore receives the
    entries that the previous one did not acknowledge.
    """

    def __init__(self, redis: Redis, lane: str) -> None:
        self._redis = redis
        self._lane = lane
        self._claim_from: Any = "0-0"
        self._last_seen_id = "0-0"
        self._skip_entries = redis.register_script(_SKIP_ENTRIES)
        self._write_copy = redis.register_script(_WRITE_COPY)
        self._delete_copy = redis.register_script(_DELETE_COPY)

    async def read_pending(self, count: int, after: str = "0") -> list[StreamEntry]:
        """Read the oldest stream entries that were delivered but not acknowledged.

        Only entries with an id higher than `after` are returned.
        """
        return await self._read(after, count)

    async def wait(self, max_wait: timedelta) -> list[StreamEntry]:
        """Wait up to `max_wait` for the Redis event stream to change, and return its unseen entries.

        An entry without fields stands for any further change, such as more than `MAX_PEEKED` new entries.
        This consumes no entries, so it is safe to call without the lane's lock.
        """
        block_ms = max(1, int(max_wait.total_seconds() * 1000))  # With 0, Redis would wait forever.
        reply = await self._redis.xread({names.EVENT_STREAM: self._last_seen_id}, MAX_PEEKED, block_ms)
        entries = _parse_stream(reply)
        if entries:
            self._last_seen_id = entries[-1].id
        last = _parse_entries(await self._redis.xrevrange(names.EVENT_STREAM, count=1))
        previous, self._last_seen_id = self._last_seen_id, last[0].id if last else "0-0"
        if self._last_seen_id != previous:
            entries.append(StreamEntry(self._last_seen_id, {}))
        return entries

    def mark_seen(self, entry_id: str) -> None:
        """Make `wait` return only the entries after this one."""
        self._last_seen_id = entry_id

    async def read_new(self, count: int) -> list[StreamEntry]:
        """Read stream entries that Redis has not yet delivered to this consumer group, without blocking."""
        return await self._read(">", count)

    async def _read(self, after: str, count: int) -> list[StreamEntry]:
        with _detect_group_loss(self._lane):
            reply = await self._redis.xreadgroup(
                self._lane, self._lane, {names.EVENT_STREAM: after}, count=count
            )
        return _parse_stream(reply)

    async def can_skip(self, after: str, last: str) -> bool:
        """Return whether this Redis consumer group can safely skip a range of stream entries.

        `after` and `last` are stream ids. The range excludes `after` and includes `last`. Skipping is safe if
        all of these are true:

        - `after` is the latest entry that was delivered to the group.
        - The group has no unacknowledged entries.
        - The entry `last` still exists.
        """
        # After a failover, the stream may hold different events than the caller saw.
        return bool(await self._skip_entries(keys=[names.EVENT_STREAM], args=[self._lane, after, last]))

    async def skip(self, after: str, entry_ids: Sequence[str]) -> bool:
        """Move the Redis consumer group past the stream entries `entry_ids` without delivering them.

        The entries must directly follow the stream id `after`. Returns False, and changes nothing, if
        skipping them is not safe (see `can_skip`).
        """
        args: list[str | int] = [self._lane, after, entry_ids[-1], len(entry_ids)]
        if not await self._skip_entries(keys=[names.EVENT_STREAM], args=args):
            return False
        self._last_seen_id = entry_ids[-1]
        return True

    async def claim_idle(self, count: int, idle: timedelta) -> list[StreamEntry]:
        """Fetch again the stream entries that have been unacknowledged for at least `idle` (XAUTOCLAIM).

        Each call continues where the previous one stopped. An entry that Redis has since deleted is returned
        once, with empty `fields`.
        """
        with _detect_group_loss(self._lane):
            cursor, claimed, trimmed = await self._redis.xautoclaim(
                names.EVENT_STREAM,
                self._lane,
                self._lane,
                min_idle_time=int(idle.total_seconds() * 1000),
                start_id=self._claim_from,
                count=count,
            )
        self._claim_from = cursor
        return [*(StreamEntry(entry_id.decode(), {}) for entry_id in trimmed), *_parse_entries(claimed)]

    async def oldest_pending(self) -> PendingEntry | None:
        with _detect_group_loss(self._lane):
            pending = await self._redis.xpending_range(names.EVENT_STREAM, self._lane, "-", "+", 1)
        if not pending:
            return None
        entry_id = cast("bytes", pending[0]["message_id"])
        page = _parse_entries(await self._redis.xrange(names.EVENT_STREAM, entry_id, entry_id))
        return PendingEntry(entry_id.decode(), parse_sequence(page[0].fields) if page else None)

    async def ensure_group(self) -> None:
        """Create the Redis consumer group at the start of the stream, unless it exists.

        Source: event bridge specification, "Delivery guarantees".
        """
        try:
            await self._redis.xgroup_create(names.EVENT_STREAM, self._lane, id="0", mkstream=True)
        except ResponseError as error:
            if not str(error).startswith("BUSYGROUP"):
                raise
        else:
            log.info("group_created", lane=self._lane)

    async def acknowledge(self, entry_ids: Sequence[str]) -> None:
        if entry_ids:
            await self._redis.xack(names.EVENT_STREAM, self._lane, *entry_ids)

    async def copy_dead_letter(self, copy: DeadLetterCopy) -> bool:
        """Store a copy of a dead letter in Redis. Idempotent.

        Returns False if Redis rejects the copy with an error that a retry cannot fix.
        """
        cap = DLQ_MAX_LENGTH if copy.workspace_id else UNROUTABLE_MAX_LENGTH
        record = {**copy.fields, **copy.details, "dlqlane": self._lane, "dlqkey": copy.key}
        pairs = orjson.dumps(list(chain.from_iterable(record.items())))
        ttl_ms = int(DLQ_RETENTION.total_seconds() * 1000)
        call = self._write_copy(keys=_dlq_keys(copy.workspace_id), args=[copy.key, cap, ttl_ms, pairs])
        return await self._try_dlq_command(copy.key, call)

    async def delete_dead_letter(self, workspace_id: UUID | None, key: str) -> None:
        """Delete the Redis copy of a dead letter, if it exists."""
        await self._try_dlq_command(key, self._delete_copy(keys=_dlq_keys(workspace_id), args=[key]))

    async def _try_dlq_command(self, key: str, call: Awaitable[object]) -> bool:
        """Await a Redis command that writes or deletes a dead letter, and return whether it succeeded.

        A permanent error is logged, and False is returned. A temporary error is raised.
        """
        try:
            await call
        except ResponseError as error:
            if not is_permanent_error(error):
                raise
            log.error("dlq_copy_rejected", lane=self._lane, key=key, error=str(error))  # noqa: TRY400
            return False
        return True


async def get_pending_summary(redis: Redis, lane: str) -> tuple[int | None, float | None]:
    """Return `(count, age of the oldest in seconds)` for a lane's unacknowledged stream entries.

    Both are None if its Redis consumer group does not exist. The age is also None if the count is 0.
    """
    try:
        summary = await redis.xpending(names.EVENT_STREAM, lane)
    except ResponseError as error:
        if not str(error).startswith("NOGROUP"):
            raise
        return None, None
    oldest = cast("bytes | None", summary["min"])
    return cast("int", summary["pending"]), _age_s(oldest.decode()) if oldest else None


async def get_oldest_entry_age_s(redis: Redis) -> float | None:
    page = _parse_entries(await redis.xrange(names.EVENT_STREAM, count=1))
    return _age_s(page[0].id) if page else None


def _age_s(entry_id: str) -> float:
    return max(datetime.now(UTC).timestamp() - int(entry_id.partition("-")[0]) / 1000, 0.0)


def _dlq_keys(workspace_id: UUID | None) -> list[str]:
    name = str(workspace_id) if workspace_id else UNROUTABLE
    return [names.DLQ_PREFIX + name, names.DLQ_INDEX_PREFIX + name]


@contextmanager
def _detect_group_loss(lane: str) -> Iterator[None]:
    """Translate Redis errors about a missing consumer group or stream into `GroupLost`."""
    try:
        yield
    except ResponseError as error:
        if not str(error).startswith(("NOGROUP", "UNBLOCKED")):
            raise
        log.warning("group_lost", lane=lane)
        raise GroupLost(lane) from error


def _parse_stream(reply: object) -> list[StreamEntry]:
    streams = cast("list[tuple[bytes, object]]", reply)  # RESP2 returns one pair per stream.
    return _parse_entries(streams[0][1]) if streams else []


def _parse_entries(reply: object) -> list[StreamEntry]:
    pairs = cast("list[tuple[bytes, Fields | None]]", reply)  # The shape of entries in a RESP2 reply.
    return [StreamEntry(entry_id.decode(), fields or {}) for entry_id, fields in pairs]
