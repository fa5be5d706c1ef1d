"""Rings when there may be something to do: a notice of the database, or room that is free again."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from runlane.core import names
from runlane.core.tasks import new_backoff
from runlane.db.connection import Pool
from runlane.db.listener import Handler, listen_forever


class Bell:
    """Heard by any number of listeners, each by an event of its own, which it clears before it looks."""

    def __init__(self) -> None:
        self._heard: set[asyncio.Event] = set()

    def ring(self) -> None:
        """Sets the events of all listeners."""
        for event in self._heard:
            event.set()

    @contextmanager
    def heard(self) -> Iterator[asyncio.Event]:
        """An event that each ring sets, for the length of the block."""
        event = asyncio.Event()
        self._heard.add(event)
        try:
            yield event
        finally:
            self._heard.discard(event)


async def hear_notices(pool: Pool, bell: Bell, look: Callable[[], None]) -> None:
    """Rings for each notice of work, and calls `look` when something may have been taken from us; for ever.

    What is said while the connection is away is made up for when it is back.
    """

    def catch_up() -> None:
        bell.ring()
        look()

    handlers: dict[str, Handler] = {
        names.WORK_CHANNEL: lambda _: bell.ring(),
        names.WORK_STOPS_CHANNEL: lambda _: look(),
    }
    await listen_forever(pool, handlers, on_connect=catch_up, backoff=new_backoff())
