"""Wake-ups for the tasks that wait for new work or free capacity."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta

from runlane.core import names
from runlane.core.tasks import new_backoff
from runlane.db.connection import Pool
from runlane.db.listener import Handler, listen_forever


class Bell:
    """A broadcast signal. Each subscriber has its own event and clears it before checking its condition."""

    def __init__(self) -> None:
        self._heard: set[asyncio.Event] = set()

    def ring(self) -> None:
        """Wake all subscribers."""
        for event in self._heard:
            event.set()

    @contextmanager
    def heard(self) -> Iterator[asyncio.Event]:
        """Yield an event that every `notify` sets until the block exits."""
        event = asyncio.Event()
        self._heard.add(event)
        try:
            yield event
        finally:
            self._heard.discard(event)

    async def wait_until(self, condition: Callable[[], bool], max_wait: timedelta) -> None:
        """Recheck a condition after each notification until it holds or `max_wait` has passed."""
        with suppress(TimeoutError), self.heard() as changed:
            async with asyncio.timeout(max_wait.total_seconds()):
                while not condition():
                    changed.clear()
                    await changed.wait()


async def hear_notices(pool: Pool, bell: Bell, look: Callable[[], None]) -> None:
    """Forward PostgreSQL notifications forever: new work to `notifier`, cancellations to `check_leases`.

    Both are also triggered after each reconnect, because notifications may have been missed.
    """

    def catch_up() -> None:
        bell.ring()
        look()

    handlers: dict[str, Handler] = {
        names.WORK_CHANNEL: lambda _: bell.ring(),
        names.WORK_STOPS_CHANNEL: lambda _: look(),
    }
    await listen_forever(pool, handlers, on_connect=catch_up, backoff=new_backoff())
