"""One attempt at an item inside a child: the context that its handler is given, and how it ended."""

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Sequence
from datetime import timedelta
from uuid import UUID

from runlane.work.effects import Effects, FollowUp, Options
from runlane.work.handlers import Item
from runlane.work.kinds import Kind
from runlane.work.payloads import Payload
from runlane.work.registry import Registry
from runlane.work_host.frames import Order
from runlane.work_host.telling import tell_follow_up, tell_of_error, tell_progress
from runlane.work_host.words import MAX_EXTENSION_S, Broke, Done, Extend, Told

Speaker = Callable[[Told | Extend], None]


class Attempt:
    """One attempt; `stop` and `answer` are called by the thread that hears the worker."""

    def __init__(self, order: Order, say: Speaker) -> None:
        self.order = order
        self._say = say
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[None] | None = None
        self._is_stopped = False
        self._has_ended = False
        self._asked: deque[asyncio.Future[bool]] = deque()

    @property
    def is_stopped(self) -> bool:
        """Whether the worker wants no more of it."""
        return self._is_stopped

    def stop(self) -> None:
        """Asks the handler to stop: by its flag, and where it awaits something."""
        with self._lock:
            self._is_stopped = True
            if self._loop is not None and self._task is not None:
                self._loop.call_soon_threadsafe(self._task.cancel)

    def answer(self, *, is_held: bool) -> None:
        """Answers the oldest question whether the item is still ours."""
        with self._lock:
            if self._asked and self._loop is not None:
                self._loop.call_soon_threadsafe(_settle, self._asked.popleft(), is_held)

    def say(self, word: Told | Extend) -> bool:
        """Tells the worker, unless the attempt has ended: what is left of it would speak for the next."""
        with self._lock:
            if not self._has_ended:
                self._say(word)
            return not self._has_ended

    async def ask(self, duration: timedelta) -> bool:
        """Has the worker hold the item for so long; answers whether it is still ours."""
        seconds = min(max(duration.total_seconds(), 0.0), MAX_EXTENSION_S)
        asked = asyncio.get_running_loop().create_future()
        self._asked.append(asked)
        return self.say(Extend(duration_s=seconds)) and await asked

    async def run(self, registry: Registry) -> Done | Broke:
        """Runs the handler; answers what is to be said of its end."""
        effects = Effects(registry)
        with self._lock:
            self._loop = asyncio.get_running_loop()
            self._task = self._loop.create_task(self._handle(registry, effects))
            if self._is_stopped:
                self._task.cancel()
        try:
            await self._task
            return Done(usage=dict(effects.usage), follow_ups=tuple(map(tell_follow_up, effects.follow_ups)))
        except BaseException as error:  # noqa: BLE001  # code of others; whatever it raises is how the attempt ended
            return tell_of_error(error, effects.usage)
        finally:
            with self._lock:
                self._has_ended = True
                self._loop = None

    async def _handle(self, registry: Registry, effects: Effects) -> None:
        order = self.order
        handler = registry.handler(order.kind)
        payload = registry.read(order.kind, order.payload)
        item = Item(order.id, order.workspace_id, order.kind, payload, order.attempt)
        await handler.run(_Context(item, self, effects))


class _Context:
    """What a handler is given."""

    def __init__(self, item: Item[Payload], attempt: Attempt, effects: Effects) -> None:
        self._item = item
        self._attempt = attempt
        self._effects = effects

    @property
    def item(self) -> Item[Payload]:
        return self._item

    @property
    def is_cancelled(self) -> bool:
        return self._attempt.is_stopped

    async def extend_lease(self, duration: timedelta) -> bool:
        return await self._attempt.ask(duration)

    async def progress(self, note: str, done: int | None = None, total: int | None = None) -> None:
        self._attempt.say(tell_progress(note, done, total))

    def use(self, **amounts: float) -> None:
        self._effects.use(**amounts)

    def follow_up(
        self,
        kind: Kind[Payload],
        payload: Payload,
        *,
        after: Sequence[FollowUp | UUID] = (),
        options: Options = Options(),  # noqa: B008  # frozen
    ) -> FollowUp:
        return self._effects.follow_up(kind, payload, after, options)


def _settle(asked: "asyncio.Future[bool]", is_held: bool) -> None:
    if not asked.done():
        asked.set_result(is_held)
