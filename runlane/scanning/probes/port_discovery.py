"""Discovery of one address's open TCP ports, with adaptive timeouts and slower retries.

A firewall rule, a rate limiter and packet loss all look like silence. Silent ports are therefore tried again,
more slowly each time, for as long as there is evidence that answers are being lost.
"""

import asyncio
import errno
import math
import selectors
import socket
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from datetime import timedelta
from itertools import repeat
from typing import Final

from runlane.core.backoff import retry
from runlane.core.rate import ADDRESS_PORT_RATE_PER_S
from runlane.scanning.probes.egress import Egress, finish_connection

INITIAL_TIMEOUT_S: Final = 0.9
"""The timeout until a round trip has been measured. The kernel would repeat the SYN after 1 s."""
MIN_TIMEOUT_S: Final = 0.3
MAX_TIMEOUT_S: Final = 2.0

RETRY_SPREAD_S: Final = 3.0
"""The time over which a retry pass is spread, unless that would be slower than `MIN_RATE_PER_S`."""
MIN_RATE_PER_S: Final = 10.0
SLOWDOWN: Final = 3

EXHAUSTED_RETRY_S: Final = 0.1
"""The retry delay when the process is out of file descriptors or buffers."""

_BURST_S: Final = 0.05
"""The attempts of this much time start together, because waking up costs several times as much as one."""
_MAX_PATIENT_ROUNDS: Final = 4
_EXHAUSTED_ERRNOS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS})


class PortDiscovery:
    """A scan of `ports` on one address. Its attributes hold the results so far, even if it is cancelled."""

    def __init__(self, egress: Egress, address: str, ports: Sequence[int], concurrency: int) -> None:
        self.address = address
        self.open: set[int] = set()
        self.closed: set[int] = set()
        self.silent = set(ports)
        self.is_lossy = False
        """Whether the last pass still lost answers, so that silent ports may well be open."""
        self._egress = egress
        self._concurrency = concurrency
        self._round_trip_s: float | None = None
        self._timeout_s = INITIAL_TIMEOUT_S
        self._has_finished = asyncio.Event()
        self._last_answers: set[int] = set()
        """The ports that answered in this pass."""

    async def run(self) -> None:
        # The event loop watches only the selector, which is epoll on Linux and kqueue on macOS. A callback
        # and a timer for each port would cost more than its system calls.
        loop = asyncio.get_running_loop()
        with selectors.DefaultSelector() as self._selector:
            loop.add_reader(self._selector.fileno(), self._collect)
            try:
                await self._scan()
            finally:
                loop.remove_reader(self._selector.fileno())
                self._expire([key.data[0] for key in self._selector.get_map().values()])

    async def _scan(self) -> None:
        await self._sweep(rate_per_s=math.inf)
        if self._round_trip_s is None and len(self.silent) <= _MAX_PATIENT_ROUNDS * self._concurrency:
            self._timeout_s = MAX_TIMEOUT_S  # The host may be distant, and waiting once costs little.
        rate_per_s = math.inf
        while tried := len(self.silent):
            rate_per_s = max(MIN_RATE_PER_S, min(rate_per_s / SLOWDOWN, tried / RETRY_SPREAD_S))
            # A port that is known to answer ends the pass. Its silence reveals a limiter behind a firewall.
            control = min(self.closed or self.open, default=None)
            has_control_answered = await self._sweep(rate_per_s, control)
            recovered = tried - len(self.silent)
            self.is_lossy = recovered > 0 or not has_control_answered
            if not self.is_lossy or (rate_per_s == MIN_RATE_PER_S and recovered * SLOWDOWN < tried):
                return

    async def _sweep(self, rate_per_s: float, control: int | None = None) -> bool:
        """Try each silent port once, and then `control`. Return False if `control` did not answer."""
        self._last_answers.clear()
        ports, due = deque(sorted(self.silent)), time.monotonic()
        burst = math.ceil(min(rate_per_s, ADDRESS_PORT_RATE_PER_S) * _BURST_S)
        while ports:
            free = self._concurrency - await self._wait_for_pending(self._concurrency - 1)
            await asyncio.sleep(due - time.monotonic())
            count = await self._start(ports, min(len(ports), free, burst))
            due = max(due, time.monotonic() - _BURST_S) + count / rate_per_s
        ports.extend([control] if control else [])
        while ports:
            await self._start(ports, 1)
        await self._wait_for_pending(0)
        return control is None or control in self._last_answers

    async def _wait_for_pending(self, max_count: int) -> int:
        while (count := len(self._selector.get_map())) > max_count:
            self._has_finished.clear()
            await self._has_finished.wait()
        return count

    async def _start(self, ports: deque[int], max_count: int) -> int:
        """Take ports and begin to connect to them. Return how many attempts the rate limit has allowed."""
        count = await self._egress.pace(self.address, max_count)
        burst: list[socket.socket] = []
        asyncio.get_running_loop().call_later(self._timeout_s + _BURST_S, self._expire, burst)
        for _ in range(count):
            started = time.monotonic()
            try:
                burst.append(sock := self._egress.start_connection(self.address, ports[0]))
            except OSError as error:
                if error.errno in _EXHAUSTED_ERRNOS:
                    return await asyncio.sleep(EXHAUSTED_RETRY_S, count)
                self._record(ports.popleft(), started, error)
            else:
                self._selector.register(
                    sock.fileno(), selectors.EVENT_WRITE, (sock, ports.popleft(), started)
                )
        return count

    def _collect(self) -> None:
        for key, _ in self._selector.select(0):
            sock, port, started = key.data
            try:
                finish_connection(sock, is_ready=True)
            except OSError as error:
                self._record(port, started, error)
            else:
                self._record(port, started, None)
            self._close(sock)

    def _expire(self, burst: list[socket.socket]) -> None:
        if any(sock.fileno() >= 0 for sock in burst):
            self._collect()  # A busy process notices the answer and the timeout at the same moment.
        for sock in burst:
            if sock.fileno() >= 0:
                self._close(sock)

    def _close(self, sock: socket.socket) -> None:
        self._selector.unregister(sock.fileno())
        sock.close()
        self._has_finished.set()

    def _record(self, port: int, started: float, error: OSError | None) -> None:
        if isinstance(error, ConnectionRefusedError):
            self.closed.add(port)
        elif error is None or isinstance(error, ConnectionError) or error.errno == errno.ENOTCONN:
            self.open.add(port)  # The server may have accepted the connection and reset it at once.
        else:
            return  # A timeout, or one of the many errors that an ICMP message can cause.
        self.silent.discard(port)
        self._last_answers.add(port)
        # The estimate rises at once and falls slowly, because a short timeout loses ports.
        self._round_trip_s = max(time.monotonic() - started, 0.9 * (self._round_trip_s or 0))
        self._timeout_s = min(MAX_TIMEOUT_S, max(MIN_TIMEOUT_S, 4 * self._round_trip_s))


async def retry_exhausted(connect: Callable[[], Awaitable[socket.socket]]) -> socket.socket:
    """Call `connect`, and repeat the call for as long as the process lacks file descriptors or buffers."""
    delays = repeat(timedelta(seconds=EXHAUSTED_RETRY_S))
    return await retry(connect, OSError, delays, only_if=_is_exhausted)


def _is_exhausted(error: Exception) -> bool:
    return isinstance(error, OSError) and error.errno in _EXHAUSTED_ERRNOS
