"""Discovery of one address's open TCP ports, with adaptive timeouts and slower retries.

A firewall rule, a rate limiter and packet loss all look like silence. Silent ports are therefore tried again,
more slowly each time, for as long as there is evidence that answers are being lost.
"""

import asyncio
import errno
import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from runlane.scanning.probes.egress import Egress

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

_MAX_CATCH_UP_S: Final = 0.1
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

    async def run(self) -> None:
        await self._sweep(rate_per_s=float("inf"))
        if self._round_trip_s is None and len(self.silent) <= self._concurrency:
            self._timeout_s = MAX_TIMEOUT_S  # The host may be distant, and waiting once costs little.
        rate_per_s = float("inf")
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
        loop, slots = asyncio.get_running_loop(), asyncio.Semaphore(self._concurrency)
        due = loop.time()
        async with asyncio.TaskGroup() as group:
            for port in sorted(self.silent):
                await slots.acquire()
                due = max(due + 1 / rate_per_s, loop.time() - _MAX_CATCH_UP_S)
                if due > loop.time():
                    await asyncio.sleep(due - loop.time())
                await self._egress.pace(self.address)
                group.create_task(self._try(port)).add_done_callback(lambda _: slots.release())
            if control is None:
                return True
            await self._egress.pace(self.address)
            return await group.create_task(self._try(control))

    async def _try(self, port: int) -> bool:
        loop = asyncio.get_running_loop()
        started = loop.time()
        try:
            with await retry_exhausted(lambda: self._egress.connect_now(self.address, port, self._timeout_s)):
                self.open.add(port)
        except ConnectionRefusedError:
            self.closed.add(port)
        except OSError as error:
            if not isinstance(error, ConnectionError) and error.errno != errno.ENOTCONN:
                return False  # A timeout, or one of the many errors that an ICMP message can cause.
            self.open.add(port)  # The server accepted the connection and reset it at once.
        self.silent.discard(port)
        # The estimate rises at once and falls slowly, because a short timeout loses ports.
        self._round_trip_s = max(loop.time() - started, 0.9 * (self._round_trip_s or 0))
        self._timeout_s = min(MAX_TIMEOUT_S, max(MIN_TIMEOUT_S, 4 * self._round_trip_s))
        return True


async def retry_exhausted(connect: Callable[[], Awaitable[socket.socket]]) -> socket.socket:
    """Call `connect`, and repeat the call for as long as the process lacks file descriptors or buffers."""
    while True:
        try:
            return await connect()
        except OSError as error:
            if error.errno not in _EXHAUSTED_ERRNOS:
                raise
        await asyncio.sleep(EXHAUSTED_RETRY_S)
