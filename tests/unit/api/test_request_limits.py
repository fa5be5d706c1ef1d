"""Token buckets and client addresses."""

from collections.abc import AsyncGenerator
from unittest.mock import AsyncMock

import pytest

from api.rate_limits import RateLimiter, get_client_address
from api.streaming.sse import EventStreamResponse
from runlane.core.errors import RateLimited


def test_retry_after_is_exact_and_idle_time_does_not_accumulate() -> None:
    clock = iter([0, 900, 900, 900, 915, 930, 930])
    limiter = RateLimiter(2, "requests", lambda: next(clock))
    waits = []
    for _ in range(7):
        try:
            limiter.consume("a")
            waits.append(0)
        except RateLimited as error:
            waits.append(error.retry_after_s)

    assert waits == [0, 0, 0, 30, 15, 0, 30]


def test_longest_idle_caller_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("api.rate_limits.MAX_BUCKETS", 2)
    limiter = RateLimiter(1, "requests", lambda: 0)
    for caller in "abca":
        limiter.consume(caller)

    with pytest.raises(RateLimited):
        limiter.consume("c")


@pytest.mark.parametrize(
    ("host", "expected"),
    [("192.0.2.1", "192.0.2.1"), ("::ffff:192.0.2.1", "192.0.2.1"), ("2001:db8::1:2", "2001:db8::/64")],
)
def test_client_address(host: str, expected: str) -> None:
    assert get_client_address({"client": (host, 1)}) == expected


async def test_stream_of_a_busy_workspace_ends_cleanly() -> None:
    async def events() -> AsyncGenerator[bytes]:
        yield b"first"
        raise RateLimited("Busy.", 1, code="workspace.busy")

    response = EventStreamResponse(events(), AsyncMock(return_value=True), on_timeout=b"")

    assert [event async for event in response.body_iterator] == [b"first"]
