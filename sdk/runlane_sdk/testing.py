"""A pytest plugin that runs handlers in the test's process, without a server."""

import asyncio
import inspect
import json
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import dataclass, field
from typing import Any, Unpack
from uuid import UUID, uuid4

import pytest

from runlane_sdk.client import EnqueueOptions, ItemHandle
from runlane_sdk.effects import ArgsT, AttemptEffects, Function, ResultT, to_json
from runlane_sdk.handlers import CurrentItem, HandlerContext, WorkHandler, use_context
from runlane_sdk.kinds import Payload
from runlane_sdk.protocol import CallMessage, ExtendMessage, ProgressMessage, UsageMessage, build_success
from runlane_sdk.tasks import QUEUE_OVERRIDES


@dataclass
class RecordedAttempt:
    """The record of a handler's successful run in a test. Payloads, arguments and results are JSON values."""

    id: UUID
    kind: str
    payload: dict[str, Any]
    options: EnqueueOptions
    result: Any
    usage: dict[str, float]
    progress: list[tuple[str, int | None, int | None]]
    follow_ups: list[tuple[str, Any]]  # Kind and payload.
    events: list[tuple[str, Any]]  # Name and data.
    writes: list[tuple[str, Any]]  # SQL or writer name, and arguments.


@dataclass
class _Link:
    functions: dict[str, Callable[[str], str]]
    progress: list[tuple[str, int | None, int | None]] = field(default_factory=list)
    is_stopped: bool = False

    def send(self, message: ProgressMessage | UsageMessage) -> None:
        if isinstance(message, ProgressMessage):
            self.progress.append((message.note, message.done, message.total))

    def request(self, message: ExtendMessage | CallMessage) -> Future[Any]:
        reply: Future[Any] = Future()
        if isinstance(message, ExtendMessage):
            reply.set_result(True)
        elif message.name in self.functions:
            reply.set_result(self.functions[message.name](message.args))
        else:
            raise LookupError(
                f"The task called {message.name}, a function that runs in the queue worker and is not "
                "available in tests. Provide a replacement with runlane_queue.stub()."
            )
        return reply


class InlineQueue:
    """A work queue for tests that runs each task immediately when it is enqueued.

    Payloads and results are converted to JSON and back, as in production. If the task raises an exception,
    `enqueue` raises it too. Work items, events and database writes that the task requests are only recorded.
    """

    def __init__(self, wait: Callable[[Awaitable[Any]], Any]) -> None:
        self.attempts: list[RecordedAttempt] = []
        self._wait = wait
        self._workspace_id = uuid4()
        self._functions: dict[str, Callable[[str], str]] = {}

    def stub(self, function: Function[ArgsT, ResultT], run: Callable[[ArgsT], ResultT]) -> None:
        """Register `run` as the test implementation of a function that handlers call via `context.call`."""
        self._functions[function.name] = lambda args: function.result.encode(run(function.args.decode(args)))

    def enqueue(
        self, kind: WorkHandler[Any], payload: Payload, **options: Unpack[EnqueueOptions]
    ) -> ItemHandle[Any]:
        for earlier in self.attempts:
            if "key" in options and earlier.options.get("key") == options["key"]:
                return ItemHandle(earlier.id, self)
        text = to_json(kind.kind.dump(payload), "payload")
        item = CurrentItem(uuid4(), self._workspace_id, kind.kind.name, kind.kind.parse(text), attempt=1)
        link, effects = _Link(self._functions), AttemptEffects()
        context = HandlerContext(item, link, effects)
        success = build_success(copy_context().run(self._run, kind, context), effects)
        self.attempts.append(
            RecordedAttempt(
                item.id,
                item.kind,
                json.loads(text),
                options,
                result=json.loads(success.result),
                usage=dict(effects.usage),
                progress=link.progress,
                follow_ups=[(each.kind, json.loads(each.payload)) for each in success.follow_ups],
                events=[(each.name, json.loads(each.data)) for each in success.events],
                writes=[(each.name, json.loads(each.args)) for each in success.writes],
            )
        )
        return ItemHandle(item.id, self)

    def _run(self, handler: WorkHandler[Any], context: HandlerContext[Any]) -> str:
        with use_context(context):
            value = handler.run(context)
            return handler.encode_result(self._wait(value) if inspect.isawaitable(value) else value)

    def result(self, item_id: UUID, timeout: float | None = None) -> Any:
        return {attempt.id: attempt.result for attempt in self.attempts}[item_id]


@pytest.fixture(scope="session")
def runlane_event_loop() -> Iterator[asyncio.AbstractEventLoop]:
    """Provide one event loop for all async handlers in a test session, as a worker does."""
    loop = asyncio.new_event_loop()
    yield loop
    loop.close()


@pytest.fixture
def runlane_queue(runlane_event_loop: asyncio.AbstractEventLoop) -> Iterator[InlineQueue]:
    """Make every task's `enqueue` run the task immediately in the test's process (see `InlineQueue`)."""

    async def resolve(awaitable: Awaitable[Any]) -> Any:
        return await awaitable

    def wait(awaitable: Awaitable[Any]) -> Any:
        # The shared loop is busy if an async handler enqueues another. The test's thread may have a loop too.
        run: Callable[[Any], Any] = (
            asyncio.run if runlane_event_loop.is_running() else runlane_event_loop.run_until_complete
        )
        context = copy_context()
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(lambda: context.run(run, resolve(awaitable))).result()

    queue = InlineQueue(wait)
    QUEUE_OVERRIDES.append(queue)
    yield queue
    QUEUE_OVERRIDES.remove(queue)
