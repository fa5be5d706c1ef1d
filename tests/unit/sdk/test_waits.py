"""The pace of the SDK's waits, on a clock that only sleeping and waiting advance."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from runlane_sdk import ApiError
from runlane_sdk._transport import waits
from runlane_sdk._transport.waits import Wait


class Server:
    """Never has a result, and records when it is asked and for how long."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, can_wait: bool) -> None:
        self.now = 0.0
        self.calls: list[tuple[float, float]] = []
        self._can_wait = can_wait
        monkeypatch.setattr(waits, "time", SimpleNamespace(monotonic=lambda: self.now, sleep=self.sleep))

    def sleep(self, duration_s: float) -> None:
        self.now += duration_s

    def check(self, wait_s: float) -> None:
        self.calls.append((self.now, wait_s))
        self.sleep(wait_s * self._can_wait)


def test_server_does_the_waiting_until_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    server = Server(monkeypatch, can_wait=True)

    assert Wait(server.check, 25, threading.Semaphore(1)).run() is None

    assert server.calls == [(0, 0), (0, 10), (10, 10), (20, 5)]


@pytest.mark.parametrize("slots", [0, 1])
def test_early_responses_are_spaced_out(monkeypatch: pytest.MonkeyPatch, slots: int) -> None:
    server = Server(monkeypatch, can_wait=False)

    Wait(server.check, 60, threading.Semaphore(slots)).run()

    assert 60 < len(server.calls) < 70
    assert any(wait_s for _, wait_s in server.calls) is bool(slots)


@pytest.mark.parametrize(
    ("statuses", "is_raised"), [([503], True), ([200, 503, 503], False), ([200, 404], True)]
)
async def test_only_temporary_errors_after_the_first_call_are_ignored(
    statuses: list[int], is_raised: bool
) -> None:
    remaining = list(statuses)
    slots = threading.Semaphore(1)

    def check(_wait_s: float) -> str | None:
        if not remaining:
            return "result"
        if (status := remaining.pop(0)) != 200:
            raise ApiError("It failed.", status=status)
        return None

    (outcome,) = await asyncio.gather(Wait(check, None, slots).arun(), return_exceptions=True)

    assert isinstance(outcome, ApiError) if is_raised else outcome == "result"
    assert slots.acquire(blocking=False)
