"""Live output buffers: size limits and subscriptions."""

import asyncio
from collections.abc import AsyncIterator, Sequence

import pytest

from runlane.core.errors import Unavailable
from runlane.scanning.worker.tails import MAX_BYTES, MAX_LINE_BYTES, MAX_LINES, TailBuffers
from tests.support.waiting import until


class Api:
    """A fake API that fails the first `failures` calls and records the rest."""

    def __init__(self, failures: int = 0) -> None:
        self.failures = failures
        self.sent: list[tuple[str, int, int, list[str]]] = []

    async def tail(self, job_id: str, attempt: int, first: int, lines: Sequence[str]) -> None:
        if self.failures:
            self.failures -= 1
            raise Unavailable("away")
        self.sent.append((job_id, attempt, first, list(lines)))


@pytest.fixture
def api() -> Api:
    return Api()


@pytest.fixture
async def tails(api: Api) -> AsyncIterator[TailBuffers]:
    tails = TailBuffers()
    sending = asyncio.create_task(tails.send_forever(api))
    yield tails
    sending.cancel()
    await asyncio.wait([sending])


async def test_subscriber_gets_buffered_lines_then_new_lines(api: Api, tails: TailBuffers) -> None:
    tails.open([("a", 1)])
    tails.append(("a", 1), b"one")
    tails.append(("a", 2), b"of another attempt")
    tails.subscribe("a", 1, is_new=True)
    await until(lambda: len(api.sent) == 1)
    tails.append(("a", 1), b"two")
    await until(lambda: len(api.sent) == 2)

    assert api.sent == [("a", 1, 0, ["one"]), ("a", 1, 1, ["two"])]


async def test_only_subscribed_jobs_are_sent(api: Api, tails: TailBuffers) -> None:
    tails.open([("a", 1), ("b", 1)])
    for key in (("a", 1), ("b", 1)):
        tails.append(key, b"line")
    tails.subscribe("b", 1, is_new=True)
    tails.subscribe("c", 1, is_new=True)  # Not running on this worker.
    await until(lambda: bool(api.sent))

    assert api.sent == [("b", 1, 0, ["line"])]


async def test_final_lines_are_sent_after_job_ends(api: Api, tails: TailBuffers) -> None:
    tails.open([("a", 1)])
    tails.subscribe("a", 1, is_new=True)
    tails.append(("a", 1), b"last words")
    tails.close([("a", 1)])
    await until(lambda: bool(api.sent))

    assert api.sent == [("a", 1, 0, ["last words"])]


async def test_buffer_keeps_only_latest_lines(api: Api, tails: TailBuffers) -> None:
    tails.open([("a", 1), ("b", 1)])
    for number in range(10 * MAX_LINES):
        tails.append(("a", 1), b"%d" % number)
    for _ in range(100):
        tails.append(("b", 1), b"\xff" * 10 * MAX_LINE_BYTES)
    tails.subscribe("a", 1, is_new=True)
    tails.subscribe("b", 1, is_new=True)
    await until(lambda: len(api.sent) == 2)

    (_, _, first, lines), (_, _, _, wide) = api.sent
    assert (first, len(lines), lines[-1]) == (9 * MAX_LINES, MAX_LINES, str(10 * MAX_LINES - 1))
    assert all(len(line) == MAX_LINE_BYTES for line in wide)
    assert len(wide) <= MAX_BYTES // MAX_LINE_BYTES


async def test_sending_resumes_after_api_failure(api: Api, tails: TailBuffers) -> None:
    api.failures = 1
    tails.open([("a", 1)])
    tails.append(("a", 1), b"one")
    tails.subscribe("a", 1, is_new=True)
    await until(lambda: api.failures == 0)
    tails.append(("a", 1), b"two")
    await until(lambda: bool(api.sent))

    assert api.sent == [("a", 1, 1, ["two"])]
