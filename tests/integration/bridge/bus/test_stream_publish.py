"""The relay appends only consecutive sequence numbers."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import pytest
from redis.asyncio import Redis
from redis.exceptions import OutOfMemoryError

from runlane.bridge.bus import stream
from runlane.bridge.bus.stream import PublishResult, StreamPublisher
from runlane.bridge.events import BusEvent, Envelope
from runlane.bridge.events.wire import to_fields
from runlane.core import names
from runlane.settings import Settings
from tests.support.bus.event_bus import entries, sequences
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.each_redis]


@pytest.fixture(params=[1, 10_000], ids=["transaction", "script"])
def publisher(
    redis: Redis, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> StreamPublisher:
    monkeypatch.setattr(stream, "MIN_TRANSACTION_EVENTS", request.param)
    return StreamPublisher(redis, cap=1000)


def batch(first: int, last: int) -> list[BusEvent]:
    now = datetime.now(UTC)
    return [
        BusEvent(Envelope(UUID(int=n), "job.created", UUID(int=0), f"job/{n}", {}), n, now)
        for n in range(first, last + 1)
    ]


async def entry_ids(redis: Redis) -> list[str]:
    return [entry.id for entry in stream._parse_entries(await redis.xrange(names.EVENT_STREAM))]


def interrupt(monkeypatch: pytest.MonkeyPatch, action: Callable[[], Awaitable[object]]) -> None:
    """Run `action` when a publisher has checked the stream and is about to start its transaction."""
    execute = stream._execute_atomically

    async def interrupted(*args: Any) -> list[Any]:
        await action()
        return await execute(*args)

    monkeypatch.setattr(stream, "_execute_atomically", interrupted)


async def test_empty_stream_accepts_nothing_without_a_base(publisher: StreamPublisher, redis: Redis) -> None:
    result = await publisher.publish(batch(1, 3))

    assert result == PublishResult(accepted=0, last=None, is_new_stream=False)
    assert not await redis.exists(names.EVENT_STREAM)


async def test_empty_stream_starts_at_the_base(publisher: StreamPublisher, redis: Redis) -> None:
    result = await publisher.publish(batch(41, 43), base=41)

    assert result == PublishResult(accepted=3, last=43, is_new_stream=True)
    assert await sequences(redis) == [41, 42, 43]


async def test_base_is_ignored_if_the_stream_has_entries(publisher: StreamPublisher) -> None:
    await publisher.publish(batch(1, 3), base=1)

    result = await publisher.publish(batch(10, 12), base=10)

    assert result == PublishResult(accepted=0, last=3, is_new_stream=False)


async def test_repeated_batch_is_rejected_with_the_stream_position(
    publisher: StreamPublisher, redis: Redis
) -> None:
    await publisher.publish(batch(1, 3), base=1)

    result = await publisher.publish(batch(1, 3))

    assert result == PublishResult(accepted=0, last=3, is_new_stream=False)
    assert await sequences(redis) == [1, 2, 3]


async def test_batch_is_accepted_up_to_its_first_gap(publisher: StreamPublisher, redis: Redis) -> None:
    first = await publisher.publish([*batch(1, 2), *batch(4, 5)], base=1)
    second = await publisher.publish([*batch(3, 4), *batch(6, 7)])

    assert first == PublishResult(accepted=2, last=2, is_new_stream=True)
    assert second == PublishResult(accepted=2, last=4, is_new_stream=False)
    assert await sequences(redis) == [1, 2, 3, 4]
    assert [*first.entry_ids, *second.entry_ids[1:]] == ["0-0", *await entry_ids(redis)]
    assert second.entry_ids[0] == first.entry_ids[-1]


async def test_external_entries_do_not_hide_the_newest_sequence(
    publisher: StreamPublisher, redis: Redis
) -> None:
    await publisher.publish(batch(1, 3), base=1)
    for _ in range(25):
        await redis.xadd(names.EVENT_STREAM, {"type": "external"})

    newest = await publisher.get_newest()
    result = await publisher.publish(batch(4, 4))

    assert newest == stream.NewestEntry(3, str(UUID(int=3)))
    assert result == PublishResult(accepted=1, last=4, is_new_stream=False)


async def test_the_stream_is_trimmed_and_expires(publisher: StreamPublisher, redis: Redis) -> None:
    await publisher.publish(batch(1, 1), base=1)
    await redis.persist(names.EVENT_STREAM)

    await publisher.publish(batch(2, 2000))

    assert 1000 <= await redis.xlen(names.EVENT_STREAM) < 1200  # Redis trims whole nodes only.
    left_ms = await redis.pttl(names.EVENT_STREAM)
    assert 0 < left_ms <= stream.RETENTION.total_seconds() * 1000


async def test_stream_is_not_deleted_if_it_has_grown(publisher: StreamPublisher, redis: Redis) -> None:
    await publisher.publish(batch(1, 3), base=1)

    await publisher.delete_stream(2)
    assert await sequences(redis) == [1, 2, 3]
    await publisher.delete_stream(3)
    assert await sequences(redis) == []


async def test_entries_have_the_fields_of_their_events(publisher: StreamPublisher, redis: Redis) -> None:
    text = 'ключ "é" \\ \r\n $3 %b 鍵 \U0001f511'
    changes: list[dict[str, Any]] = [
        {},
        {},
        {"data": {text: [text]}, "subject": text},
        {"type": "job.failed"},
        {"workspace_id": UUID(int=7)},
        {"attributes": {"cause": text}},
        {"attributes": {"cause": "run", "hops": ""}},
        {"attributes": {"data": "shadowed", "type": "shadowed"}, "subject": ""},
        {},
    ]
    events = [
        event._replace(envelope=event.envelope._replace(**change))
        for event, change in zip(batch(1, len(changes)), changes, strict=True)
    ]
    events[-1] = events[-1]._replace(time=events[0].time + timedelta(microseconds=1))

    await publisher.publish(events[:1], base=1)
    await publisher.publish(events[1:])

    stored = [{k.decode(): v.decode() for k, v in fields.items()} for fields in await entries(redis)]
    assert stored == [to_fields(event) for event in events]


async def test_concurrent_publishers_append_each_event_once(publisher: StreamPublisher, redis: Redis) -> None:
    for first in range(1, 50, 10):
        rivals = [publisher.publish(batch(first, first + 9), base=1) for _ in range(4)]
        assert sorted(result.accepted for result in await asyncio.gather(*rivals)) == [0, 0, 0, 10]

    assert await sequences(redis) == list(range(1, 51))


@pytest.mark.parametrize(
    ("change", "accepted", "last"),
    [("publish", 0, 5), ("delete", 0, None), ("flush", 0, None), ("external write", 47, 50)],
)
async def test_stream_is_checked_again_if_it_changes_before_the_transaction(
    redis: Redis, monkeypatch: pytest.MonkeyPatch, change: str, accepted: int, last: int | None
) -> None:
    publisher = StreamPublisher(redis, cap=1000)
    await publisher.publish(batch(1, 3), base=1)
    actions: dict[str, Callable[[], Awaitable[object]]] = {
        "publish": lambda: publisher.publish(batch(4, 5)),
        "delete": lambda: redis.delete(names.EVENT_STREAM),
        "flush": redis.flushdb,
        "external write": lambda: redis.xadd(names.EVENT_STREAM, {"type": "external"}),
    }
    interrupt(monkeypatch, actions[change])

    result = await publisher.publish(batch(4, 50))

    assert result == PublishResult(accepted, last, is_new_stream=False)
    published = [int(fields[b"sequence"]) for fields in await entries(redis) if b"sequence" in fields]
    assert published == list(range(1, (last or 0) + 1))
    if accepted:
        assert result.entry_ids == (await entry_ids(redis))[3:]


async def test_consumers_do_not_disturb_the_transaction(
    redis: Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    publisher = StreamPublisher(redis, cap=1000)
    ids = (await publisher.publish(batch(1, 3), base=1)).entry_ids
    reader = stream.LaneReader(redis, "audit")
    await reader.ensure_group()

    async def consume() -> None:
        await reader.acknowledge([entry.id for entry in await reader.read_new(1)])
        assert await reader.skip(ids[1], ids[2:])

    interrupt(monkeypatch, consume)
    monkeypatch.delattr(StreamPublisher, "_run_script")

    assert (await publisher.publish(batch(4, 50))).accepted == 47


async def test_publishing_continues_after_redis_was_out_of_memory(
    publisher: StreamPublisher, redis: Redis
) -> None:
    await publisher.publish(batch(1, 3), base=1)
    await redis.config_set("maxmemory", 1)
    try:
        with pytest.raises(OutOfMemoryError):
            await publisher.publish(batch(4, 9))
    finally:
        await redis.config_set("maxmemory", 0)

    assert await publisher.publish(batch(4, 9)) == PublishResult(accepted=6, last=9, is_new_stream=False)
    assert await sequences(redis) == list(range(1, 10))


async def test_stream_without_free_entry_ids_is_deleted(publisher: StreamPublisher, redis: Redis) -> None:
    await redis.xadd(names.EVENT_STREAM, {"sequence": "3"}, id=f"{2**64 - 1}-{2**64 - 3}")

    assert await publisher.publish(batch(4, 9)) == PublishResult(accepted=0, last=None, is_new_stream=False)
    assert not await redis.exists(names.EVENT_STREAM)


async def test_redis_client_does_not_retry(settings: Settings) -> None:
    client = stream.connect(settings.redis_url, block_s=2)
    options = client.connection_pool.connection_kwargs
    try:
        assert options["retry"].get_retries() == 0
        assert options["protocol"] == 2
        assert (await client.client_info())["resp"] == "2"
        assert options["socket_timeout"] == 2 + stream.COMMAND_TIMEOUT_S
    finally:
        await client.aclose()


async def test_redis_client_is_closed_if_cancelled_while_closing(settings: Settings, redis: Redis) -> None:
    clients: dict[int, Redis] = {}  # Keeps the garbage collector from closing the connection.

    async def use() -> None:
        async with stream.open_client(settings.redis_url) as client:
            clients[await client.client_id()] = client
            task.cancel()

    async def is_disconnected() -> bool:
        return not await redis.client_list(client_id=list(map(str, clients)))

    task = asyncio.create_task(use())
    await asyncio.wait([task])

    assert task.cancelled()
    await until(is_disconnected)
