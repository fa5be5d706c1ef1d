"""The publish script accepts only consecutive sequence numbers."""

import pytest
import pytest_asyncio
from redis.asyncio import Redis

from runlane.bus import stream
from runlane.bus.stream import PublishResult, StreamPublisher
from runlane.core import names
from runlane.settings import Settings
from tests.support.bus.event_bus import entries, sequences

pytestmark = [pytest.mark.integration, pytest.mark.each_redis]


@pytest_asyncio.fixture
async def publisher(redis: Redis) -> StreamPublisher:
    return StreamPublisher(redis, cap=1000)


def batch(first: int, last: int) -> list[tuple[int, dict[str, str]]]:
    return [(n, {"id": f"event-{n}", "sequence": f"{n:020d}"}) for n in range(first, last + 1)]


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
    result = await publisher.publish([*batch(1, 2), *batch(4, 5)], base=1)

    assert result == PublishResult(accepted=2, last=2, is_new_stream=True)
    assert await sequences(redis) == [1, 2]


async def test_external_entries_do_not_hide_the_newest_sequence(
    publisher: StreamPublisher, redis: Redis
) -> None:
    await publisher.publish(batch(1, 3), base=1)
    for _ in range(25):
        await redis.xadd(names.EVENT_STREAM, {"type": "external"})

    newest = await publisher.get_newest()
    result = await publisher.publish(batch(4, 4))

    assert newest == stream.NewestEntry(3, "event-3")
    assert result == PublishResult(accepted=1, last=4, is_new_stream=False)


async def test_the_stream_is_trimmed_and_expires(redis: Redis) -> None:
    publisher = StreamPublisher(redis, cap=200)

    await publisher.publish(batch(1, 1000), base=1)

    assert 200 <= await redis.xlen(names.EVENT_STREAM) < 400  # Redis trims whole nodes only.
    left_ms = await redis.pttl(names.EVENT_STREAM)
    assert 0 < left_ms <= stream.RETENTION.total_seconds() * 1000


async def test_stream_is_not_deleted_if_it_has_grown(publisher: StreamPublisher, redis: Redis) -> None:
    await publisher.publish(batch(1, 3), base=1)

    await publisher.delete_stream(2)
    assert await sequences(redis) == [1, 2, 3]
    await publisher.delete_stream(3)
    assert await sequences(redis) == []


async def test_non_ascii_text_is_published_unchanged(publisher: StreamPublisher, redis: Redis) -> None:
    text = 'ключ "é" \\ \n 鍵 \U0001f511'

    await publisher.publish([(1, {"sequence": "1", "data": text})], base=1)

    (fields,) = await entries(redis)
    assert fields[b"data"].decode() == text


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
