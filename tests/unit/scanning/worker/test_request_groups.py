"""Grouping of a worker's concurrent API requests."""

import asyncio
from collections.abc import AsyncIterator, Sequence

import pytest
import pytest_asyncio

from runlane.core.errors import Forbidden, TooLarge, Unavailable
from runlane.scanning.protocol import MAX_BULK_REQUESTS
from runlane.scanning.worker import request_groups
from runlane.scanning.worker.request_groups import MAX_GROUPED_BYTES, RequestGrouper, Response


class FakeApi:
    """An API that echoes requests, refuses `bad` and answers `slow` only when released."""

    def __init__(self) -> None:
        self.grouper = RequestGrouper(self._send_one, self._send_bulk)
        self.received: list[list[bytes]] = []
        self.bulk_error: Exception | None = None
        self.has_slow, self.release = asyncio.Event(), asyncio.Event()

    async def send_all(self, *bodies: bytes) -> list[Response | BaseException]:
        return await asyncio.gather(*map(self.grouper.send, bodies), return_exceptions=True)

    async def start_slow(self) -> asyncio.Task[Response]:
        task = asyncio.create_task(self.grouper.send(b"slow"))
        await self.has_slow.wait()
        return task

    async def _send_one(self, body: bytes) -> Response:
        self.received.append([body])
        if body == b"bad":
            raise Forbidden("Refused.")
        if body == b"slow":
            self.has_slow.set()
            await self.release.wait()
        return {"echo": body}

    async def _send_bulk(self, bodies: Sequence[bytes]) -> list[Response | None]:
        self.received.append(list(bodies))
        if self.bulk_error:
            raise self.bulk_error
        return [None if body == b"bad" else {"echo": body} for body in bodies]


@pytest_asyncio.fixture
async def api() -> AsyncIterator[FakeApi]:
    fake = FakeApi()
    yield fake
    await fake.grouper.close()


async def test_concurrent_requests_share_groups_of_limited_size(api: FakeApi) -> None:
    bodies = [b"%d" % n for n in range(MAX_BULK_REQUESTS + 2)] + [b"x" * (MAX_GROUPED_BYTES + 1)]

    assert await api.send_all(*bodies) == [{"echo": body} for body in bodies]
    assert sorted(map(len, api.received)) == [1, 2, MAX_BULK_REQUESTS]


@pytest.mark.parametrize("bulk_error", [None, TooLarge("Too large.")])
async def test_refusal_reaches_only_its_caller(api: FakeApi, bulk_error: Exception | None) -> None:
    api.bulk_error = bulk_error

    good, bad = await api.send_all(b"good", b"bad")

    assert good == {"echo": b"good"}
    assert isinstance(bad, Forbidden)


async def test_outage_reaches_every_caller_without_more_requests(api: FakeApi) -> None:
    api.bulk_error = Unavailable("Down.")

    assert await api.send_all(b"a", b"b") == [api.bulk_error] * 2
    assert len(api.received) == 1


async def test_stalled_request_does_not_block_later_ones(api: FakeApi) -> None:
    slow = await api.start_slow()

    assert await api.grouper.send(b"next") == {"echo": b"next"}
    await api.grouper.close()
    with pytest.raises(asyncio.CancelledError):
        await slow


async def test_cancelled_request_is_not_sent(api: FakeApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_groups, "MAX_WAIT_S", 600)
    slow = await api.start_slow()
    first, cancelled, last = (asyncio.create_task(api.grouper.send(body)) for body in (b"a", b"b", b"c"))
    await asyncio.sleep(0)

    cancelled.cancel()
    api.release.set()
    await asyncio.gather(slow, first, last)

    assert api.received == [[b"slow"], [b"a", b"c"]]
