"""Live output of running jobs, buffered in memory and sent to the API only while a client is subscribed.

Delivery is best effort. Lost lines do not affect the job's result.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, Protocol

from runlane.core.errors import Refused, Unavailable

MAX_LINES: Final = 200
MAX_BYTES: Final = 16 * 1024
"""Buffer size per job. Small, because a worker may run hundreds of jobs."""

MAX_LINE_BYTES: Final = 2_000
SUBSCRIPTION_TTL_S: Final = 15.0
SEND_INTERVAL_S: Final = 0.5

type AttemptKey = tuple[str, int]
"""Job and attempt."""


class TailApi(Protocol):
    async def tail(self, job_id: str, attempt: int, first: int, lines: Sequence[str]) -> None:
        """Send lines of a job's live output to the API. `first` is the number of the first line."""


@dataclass(slots=True)
class _RingBuffer:
    lines: list[bytes] = field(default_factory=list)
    """Not a deque, which takes 600 bytes even when it is empty."""
    size_bytes: int = 0
    next_number: int = 0

    def add(self, line: bytes) -> None:
        truncated = line[:MAX_LINE_BYTES]
        self.lines.append(truncated)
        self.size_bytes += len(truncated)
        self.next_number += 1
        while len(self.lines) > MAX_LINES or self.size_bytes > MAX_BYTES:
            self.size_bytes -= len(self.lines.pop(0))

    def since(self, number: int) -> tuple[int, list[str]]:
        """Return `(first, lines)`: a job's buffered output lines from line `number` onwards.

        `first` is the line number of `lines[0]`. It is greater than `number` if the buffer has already
        dropped some of the requested lines.
        """
        first = max(number, self.next_number - len(self.lines))
        skipped = len(self.lines) - (self.next_number - first)
        return first, [line.decode(errors="replace") for line in self.lines[skipped:]]


@dataclass(slots=True)
class _Subscription:
    ring: _RingBuffer
    expires_at: float
    next_number: int = 0
    """The number of the next line to send."""


class TailBuffers:
    """Ring buffers of recent output per job. `append` runs for every line, so it must stay cheap."""

    def __init__(self) -> None:
        self._rings: dict[AttemptKey, _RingBuffer] = {}
        self._subscriptions: dict[AttemptKey, _Subscription] = {}
        self._has_subscriptions = asyncio.Event()

    def open(self, keys: Iterable[AttemptKey]) -> None:
        for key in keys:
            self._rings[key] = _RingBuffer()

    def close(self, keys: Iterable[AttemptKey]) -> None:
        """Free the output buffers of finished jobs.

        Clients that are following a job's live output still get its remaining lines.
        """
        for key in keys:
            self._rings.pop(key, None)

    def append(self, key: AttemptKey, line: bytes) -> None:
        if ring := self._rings.get(key):
            ring.add(line)

    def subscribe(self, job_id: str, attempt: int, *, is_new: bool) -> None:
        """Start or continue sending a job's live output to the API.

        For a new subscriber, the buffered lines are sent too.
        """
        key = (job_id, attempt)
        if (ring := self._rings.get(key)) is None:
            return
        subscription = self._subscriptions.setdefault(key, _Subscription(ring, 0.0))
        subscription.expires_at = asyncio.get_running_loop().time() + SUBSCRIPTION_TTL_S
        if is_new:
            subscription.next_number = 0
        self._has_subscriptions.set()

    async def send_forever(self, api: TailApi) -> None:
        """Periodically send the API the new output lines of each job that a client is watching."""
        while True:
            await self._has_subscriptions.wait()
            await self._send(api)
            if not self._subscriptions:
                self._has_subscriptions.clear()
            await asyncio.sleep(SEND_INTERVAL_S)

    async def _send(self, api: TailApi) -> None:
        now = asyncio.get_running_loop().time()
        for key, subscription in list(self._subscriptions.items()):
            first, lines = subscription.ring.since(subscription.next_number)
            if subscription.expires_at < now or (not lines and key not in self._rings):
                self._subscriptions.pop(key, None)
            elif lines:
                subscription.next_number = subscription.ring.next_number
                # Delivery is best effort, and the heartbeat detects a rejected worker.
                with suppress(Unavailable, Refused):
                    await api.tail(*key, first, lines)
