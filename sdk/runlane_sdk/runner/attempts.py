"""The attempts in a handler process, and its connection to the queue worker."""

import asyncio
import inspect
import json
import os
import signal
import threading
import traceback
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, BinaryIO, Final

from runlane_sdk import _tracing as tracing
from runlane_sdk._transport.protocol import (
    LENGTH_PREFIX,
    UNREADABLE,
    WRONG_ARGUMENTS,
    AttemptMessage,
    AttemptRequest,
    CallMessage,
    ChildMessage,
    ExtendMessage,
    FailureMessage,
    SuccessMessage,
    build_attempt_mark,
    build_failure,
    build_success,
    frame,
)
from runlane_sdk._transport.rest import HANDLER_MARKER_ENV
from runlane_sdk._values.large_values import LARGE_KEY
from runlane_sdk._values.untyped import check_task_size
from runlane_sdk.effects import AttemptEffects
from runlane_sdk.errors import InvalidInput, PermanentError, TransientError
from runlane_sdk.handlers import NO_WORKER, CurrentItem, HandlerContext, WorkHandler, build_call, use_context
from runlane_sdk.hooks import attempt_hooks
from runlane_sdk.kinds import Payload
from runlane_sdk.runner import sentry
from runlane_sdk.runner.signals import set_handler

_INTERRUPT: Final = signal.SIGUSR2
_ARGUMENT_FIELDS: Final = {
    "payload",
    "signature",
    "needs_adaptation",
    "results",
    "has_typed_element",
    "is_step",
}


class Channel:
    """A handler process's pipes to and from the queue worker."""

    def __init__(self, reader: BinaryIO, writer: BinaryIO, output_fd: int, tickets_fd: int) -> None:
        self._reader = reader
        self._writer = writer
        self._output_fd = output_fd
        self._tickets_fd = tickets_fd
        self._mark = build_attempt_mark(os.environ.get(HANDLER_MARKER_ENV, ""))
        self._lock = threading.Lock()
        self._replies: dict[int, Future[Any]] = {}  # Request ids are unique within the process.

    def send(self, message: ChildMessage) -> None:
        """Send a message to the queue worker, or do nothing if its pipe is closed. Thread-safe."""
        self.send_frame(message.model_dump_json().encode())

    def send_frame(self, body: bytes) -> None:
        data = frame(body)
        with self._lock, suppress(ConnectionError):
            self._writer.write(data)
            self._writer.flush()

    def receive(self) -> dict[str, Any] | None:
        """Block until the next message arrives. Return None if the worker is gone."""
        head = self._reader.read(LENGTH_PREFIX.size)
        if len(head) < LENGTH_PREFIX.size:
            return None
        (size,) = LENGTH_PREFIX.unpack(head)
        body = self._reader.read(size)
        if len(body) < size:
            return None
        message: dict[str, Any] = json.loads(body)
        return message

    def expect_reply(self, request_id: int) -> Future[Any]:
        reply = self._replies[request_id] = Future()
        return reply

    def resolve(self, message: dict[str, Any]) -> None:
        """Deliver the worker's reply to a request, unless the handler has stopped waiting for it."""
        reply = self._replies.pop(message["reply"], None)
        if reply is None or not reply.set_running_or_notify_cancel():
            return
        if (error := message.get("error")) is None:
            reply.set_result(message["value"])
        elif error["is_transient"]:
            delay = timedelta(seconds=error["delay_s"])
            reply.set_exception(TransientError(error["message"], code=error["code"], delay=delay))
        else:
            reply.set_exception(PermanentError(error["message"], code=error["code"]))

    def take_ticket(self) -> bool:
        """Return whether this process may start the next work item in its batch.

        The queue worker puts one byte (a ticket) in a pipe for each waiting item, and removes bytes to take
        items back. This method tries to read one byte.
        """
        try:
            return bool(os.read(self._tickets_fd, 1))
        except BlockingIOError:
            return False

    def mark_next_attempt(self) -> None:
        """Print a marker that tells the queue worker that further output belongs to the next work item."""
        with suppress(OSError):
            os.write(self._output_fd, self._mark)


def encode_attempt_result(handler: WorkHandler[Any], request: AttemptRequest | None, value: object) -> str:
    """Convert a return value to JSON text, or raise `InvalidInput` (`work.result`)."""
    if request and request.signature:
        return handler.encode_step_result(value)
    text = handler.encode_result(value)
    if not (request and request.is_step):
        check_task_size(text, "result")
    return text


class BaseAttempt:
    """One run of a work item's handler. This class has the parts that are the same in every process."""

    def __init__(self, request: AttemptRequest, channel: Channel, loop: asyncio.AbstractEventLoop) -> None:
        self.is_stopped = False
        self.timeout_s = request.timeout_s
        self._request = request
        self._channel = channel
        self._loop = loop
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._task: asyncio.Future[Any] | None = None
        self._has_ended = False

    def send(self, message: AttemptMessage) -> None:
        """Send a message to the worker, unless this attempt has already ended.

        A late message would otherwise be attributed to the next attempt.
        """
        with self._lock:
            if not self._has_ended:
                self._transmit(message)

    def _transmit(self, message: ChildMessage) -> None:
        self._channel.send(message)

    def request(self, message: ExtendMessage | CallMessage) -> Future[Any]:
        if self._has_ended or os.getpid() != self._pid:  # No reply would arrive.
            raise PermanentError(NO_WORKER, code="work.no_worker")
        reply = self._channel.expect_reply(message.id)
        self.send(message)
        return reply

    def stop(self) -> None:
        """Raise `CancelledError` in the handler, so that its cleanup code runs. Thread-safe."""
        self.is_stopped = True
        self._loop.call_soon_threadsafe(lambda: self._task and self._task.cancel())

    def _report_missing_handler(self) -> FailureMessage:
        detail = f"The application no longer has a handler for {self._request.kind}. Restart the worker."
        return build_failure(TransientError(detail, code=UNREADABLE))

    @property
    def _is_plain_call(self) -> bool:
        """Whether the payload has all arguments, so that reading them needs nothing from the worker."""
        request = self._request
        has_references = request.is_step and LARGE_KEY in request.payload
        return not (request.signature or request.results or request.has_typed_element or has_references)

    def _read_payload(self, handler: WorkHandler[Payload]) -> Payload:
        request = self._request
        if request.signature and request.signature != handler.signature and not request.needs_adaptation:
            detail = (
                f"This run needs another version of {request.kind}, whose parameters or result have other "
                "types. Start a worker with the code that the run began with, or cancel the run."
            )
            raise InvalidInput(detail, code=UNREADABLE)
        try:
            if self._is_plain_call:
                return handler.kind.parse(request.payload)
            from runlane_sdk.runner.step_payloads import read_step_payload

            return read_step_payload(
                handler, request, lambda *call: self.request(build_call(*call)).result()
            )[0]
        except InvalidInput as error:
            if error.code == "work.payload":
                is_own_version = request.signature and request.signature == handler.signature
                error.code = WRONG_ARGUMENTS if is_own_version else UNREADABLE
            raise

    def _build_context(self, handler: WorkHandler[Any], effects: AttemptEffects) -> HandlerContext[Any]:
        """Read the arguments, which blocks until the worker has answered unless this is a plain call."""
        # SQL can enqueue an item without the API's check.
        if handler.workflow and not self._request.signature:
            detail = (
                f"{handler.kind.name} runs only as a step. Start the workflow {handler.workflow} instead."
            )
            raise InvalidInput(detail, code="kind.step")
        fields = self._request.model_dump(exclude={*_ARGUMENT_FIELDS, "timeout_s"})
        return HandlerContext(CurrentItem(**fields, payload=self._read_payload(handler)), self, effects)

    @staticmethod
    @contextmanager
    def _observe(item: CurrentItem[Any]) -> Iterator[None]:
        attributes: dict[str, str | int] = {"runlane.item": str(item.id), "runlane.attempt": item.attempt}
        with (
            tracing.resume_trace(item.traceparent, f"process {item.kind}", attributes),
            sentry.report_errors(item),
        ):
            yield

    def _encode(self, handler: WorkHandler[Any], value: object) -> str:
        return encode_attempt_result(handler, self._request, value)

    def _exit_if_forked(self, error: BaseException | None) -> None:
        """End a fork of the handler that has returned or raised, because it must not report for the item."""
        if os.getpid() != self._pid:
            code = (error.code or 0) if isinstance(error, SystemExit) else int(error is not None)
            os._exit(code if isinstance(code, int) else 1)


class Attempt(BaseAttempt):
    """An attempt that has its process to itself.

    The handler runs in the main thread. Another thread reads the worker's messages, and may call `stop`.
    """

    _is_in_sync_code = False

    def stop(self) -> None:
        super().stop()
        if self._is_in_sync_code:
            signal.pthread_kill(threading.main_thread().ident or 0, _INTERRUPT)

    def run(self, handlers: dict[str, WorkHandler[Any]]) -> SuccessMessage | FailureMessage:
        effects = AttemptEffects()
        if (handler := handlers.get(self._request.kind)) is None:
            return self._report_missing_handler()
        try:
            return build_success(self._call_with_hooks(handler, effects), effects)
        except BaseException as error:  # noqa: BLE001  # Any exception from the handler is its result.
            self._exit_if_forked(error)
            traceback.clear_frames(error.__traceback__)  # Frees memory for reporting a MemoryError.
            was_cancelled = self.is_stopped and self._task is not None and self._task.cancelled()
            is_plain = isinstance(error, Exception) and not isinstance(error, MemoryError)
            retire = "" if was_cancelled or (is_plain and not self.is_stopped) else "interrupted"
            return build_failure(error, retire, handler.retry_on)
        finally:
            self._exit_if_forked(None)
            with self._lock:
                self._has_ended, self._task = True, None

    def _call_with_hooks(self, handler: WorkHandler[Any], effects: AttemptEffects) -> str:
        context = self._build_context(handler, effects)
        set_handler(_INTERRUPT, self._raise_if_stopped)
        try:
            with (
                use_context(context),
                self._observe(context.item),
                attempt_hooks(self._loop.run_until_complete),
            ):
                return self._encode(handler, self._call(handler, context))
        finally:
            sentry.flush()

    def _call(self, handler: WorkHandler[Any], context: HandlerContext[Any]) -> object:
        try:
            self._is_in_sync_code = True
            self._raise_if_stopped()
            value = handler.run(context)
        finally:
            self._is_in_sync_code = False
        if not inspect.isawaitable(value):
            return value
        self._task = asyncio.ensure_future(value, loop=self._loop)
        return self._loop.run_until_complete(self._task)

    def _raise_if_stopped(self, *_: object) -> None:
        if self.is_stopped and self._is_in_sync_code:
            self._is_in_sync_code = False
            raise asyncio.CancelledError
