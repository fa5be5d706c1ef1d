"""A typed client for work items, runs, findings and events."""

import json
import math
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypedDict, TypeVar, Unpack
from uuid import UUID

from pydantic import ValidationError

from runlane_sdk.effects import Codec, FollowUp, Function, to_json
from runlane_sdk.errors import (
    ApiError,
    Error,
    EventsMissed,
    InvalidInput,
    NotConfigured,
    PermanentError,
    WorkFailed,
)
from runlane_sdk.handlers import WorkHandler, call_worker
from runlane_sdk.kinds import Payload
from runlane_sdk.models import Event, Finding, Run, WorkItem
from runlane_sdk.protocol import FollowUpSpec
from runlane_sdk.rest import (
    HANDLER_MARKER_ENV,
    NO_TASK_CREDENTIALS,
    Query,
    RestClient,
    load_profile,
    parse_sse,
)
from runlane_sdk.round_trip import require_unmasked

if TYPE_CHECKING:
    import httpx2

T = TypeVar("T")

_MIN_POLL_S: Final = 0.05
_MAX_POLL_S: Final = 1.0
_UNSUCCESSFUL: Final = ("failed", "cancelled")
MAX_WAIT_FOR_START_S: Final = 60
"""Tasks that wait for items could otherwise keep all the slots that those items need."""

ENQUEUE: Final = Function("work.enqueue", FollowUpSpec, UUID)
GET_ITEM: Final = Function("work.get_item", UUID, WorkItem)


class EnqueueOptions(TypedDict, total=False):
    """Optional settings of a work item to enqueue.

    `after` lists the items that must be done first, and `key` is an idempotency key. For `source`, `priority`
    and `delay`, see `FollowUpOptions`.
    """

    after: Sequence["ItemHandle[Any] | FollowUp | UUID"]
    """Items that must be done first. Only follow-ups can depend on follow-ups."""
    key: str
    source: str
    priority: int
    delay: timedelta


class Queue(Protocol):
    """The interface through which a `@task` function is enqueued and its result is fetched.

    `Client` implements it, as does the in-process queue for tests.
    """

    def enqueue(
        self, kind: WorkHandler[Any], payload: Payload, **options: Unpack[EnqueueOptions]
    ) -> "ItemHandle[Any]": ...

    def result(self, item_id: UUID, timeout: float | None = None) -> Any: ...


@dataclass(frozen=True)
class ItemHandle(Generic[T]):
    """A handle to an enqueued work item, with which to wait for its result."""

    id: UUID
    _queue: Queue = field(repr=False, compare=False)
    _codec: Codec[T] | None = field(default=None, repr=False, compare=False)

    def result(self, timeout: float | None = None) -> T:
        """Wait up to `timeout` seconds for the item, and return its result as the task's return type.

        Raises:
            InvalidInput: The item is done, but its result does not have that type (`work.result`).
        """
        value: T = self._queue.result(self.id, timeout)
        try:
            return value if self._codec is None else self._codec.decode(json.dumps(value))
        except ValidationError as error:
            detail = (
                f"Item {self.id} is done, but its result does not match the task's return annotation: "
                f"{error.errors()[0]['msg']}. Correct the task, or read the value with Client.result()."
            )
            raise InvalidInput(detail, code="work.result") from None


class Client(RestClient):
    """A blocking, thread-safe and fork-safe client for Runlane's API. A failed request raises `ApiError`.

    Without arguments, it uses RUNLANE_API_URL and RUNLANE_API_KEY, or the connection details that
    `runlane up` saved. Methods that take `filters` send them as query parameters.

    In a task, a client without arguments has no key. `enqueue`, `get_item` and `result` then go through the
    queue worker, act in the running item's workspace and raise `PermanentError` or `TransientError`. Other
    methods raise `NotConfigured`.
    """

    def __init__(self, api_url: str | None = None, api_key: str | None = None) -> None:
        self._uses_worker = api_url is None and api_key is None and HANDLER_MARKER_ENV in os.environ
        if self._uses_worker:
            super().__init__("", "")
            return
        if api_url is None and api_key is None:
            profile = load_profile()
            api_url, api_key = profile.api_url, profile.api_key
        if not api_url or not api_key:
            raise InvalidInput(
                "Pass both api_url and api_key, or neither. Without them, the client uses RUNLANE_API_URL "
                "and RUNLANE_API_KEY or the local installation."
            )
        super().__init__(api_url, api_key)

    def _open_client(self) -> "httpx2.Client":
        if self._uses_worker:
            raise NotConfigured(NO_TASK_CREDENTIALS)
        return super()._open_client()

    def enqueue(
        self,
        kind: WorkHandler[Any] | str,
        payload: Payload | Mapping[str, object] | None = None,
        **options: Unpack[EnqueueOptions],
    ) -> ItemHandle[Any]:
        """Enqueue a work item, given its handler or the name of its kind.

        If the HTTP request has to be retried, no duplicate is created.
        """
        if isinstance(kind, WorkHandler):
            payload = kind.kind.dump(payload) if isinstance(payload, Payload) else payload
            kind = kind.kind.name
        after = [each.id if isinstance(each, ItemHandle) else each for each in options.pop("after", ())]
        if any(isinstance(each, FollowUp) for each in after):
            raise InvalidInput(
                "An item passed to enqueue() cannot depend on one created with follow_up(), because "
                "follow-up items are not created until the running task succeeds. Use follow_up() for both "
                "items."
            )
        delay_s = options.pop("delay", timedelta(0)).total_seconds()
        text = to_json(payload or {}, "payload")
        require_unmasked(payload, text, "payload")
        item = {"kind": kind, "after": after, "delay_s": delay_s, **options}
        if self._uses_worker:
            return ItemHandle(call_worker(ENQUEUE, _build_spec(item, text)), self)
        body = json.loads(to_json({"items": [item | {"payload": json.loads(text)}]}, "payload"))
        response: Any = self.post("/v1/work-items", body, idempotent=True)
        return ItemHandle(UUID(response["items"][0]["id"]), self)

    def get_item(self, item_id: UUID | str) -> WorkItem:
        if self._uses_worker:
            return call_worker(GET_ITEM, UUID(str(item_id).removeprefix("work_item:")))
        return WorkItem.model_validate(self.get(f"/v1/work-items/{item_id}"))

    def cancel_item(self, item_id: UUID | str) -> None:
        self.post(f"/v1/work-items/{item_id}/cancel")

    def retry_item(self, item_id: UUID | str) -> None:
        self.post(f"/v1/work-items/{item_id}/retry")

    def result(self, item_id: UUID | str, timeout: float | None = None) -> Any:
        """Wait up to `timeout` seconds for an item, and return its result as JSON values.

        Raises:
            WorkFailed: The item or one of its dependencies failed or was cancelled.
            TimeoutError: The item has not ended. It stays in the queue.
            PermanentError: In a task and without a `timeout`, the item has not started within
                `MAX_WAIT_FOR_START_S` (`work.not_started`).
        """
        start_by = time.monotonic() + MAX_WAIT_FOR_START_S
        for item in _poll(lambda: self.get_item(item_id), timeout):
            if item.status == "done":
                return item.result
            subject = f"Item {item.id} ({item.kind})"
            if item.status in _UNSUCCESSFUL:
                outcome = f"failed: {item.last_error}" if item.status == "failed" else "was cancelled."
                raise WorkFailed(f"{subject} {outcome}", item)
            for other in item.blocked_by:
                if other.status in _UNSUCCESSFUL:
                    raise WorkFailed(
                        f"{subject} is blocked by its dependency {other.kind} {other.id}, whose status is "
                        f"{other.status}.",
                        item,
                    )
            if item.status == "running":
                start_by = time.monotonic() + MAX_WAIT_FOR_START_S
            elif self._uses_worker and timeout is None and time.monotonic() > start_by:
                raise PermanentError(
                    f"{subject} has not started within {MAX_WAIT_FOR_START_S} s. A waiting task keeps its "
                    "worker slot. Read the result in a task enqueued with after=[item], or pass a timeout.",
                    code="work.not_started",
                )
        raise TimeoutError(f"Work item {item_id} did not end within {timeout} s.")

    def start_run(self, *targets: UUID | str, definition: str = "domain_discovery", **fields: object) -> Run:
        """Start a scan run of existing targets, each given by its id or by a value such as `example.com`.

        `definition` names the set of scan steps to run. `fields` are added to the body of `POST /v1/runs`.
        """
        body = {
            "targets": [self._target_id(target) for target in targets],
            "definition": definition,
            **fields,
        }
        return self.get_run(str(self.post("/v1/runs", body, idempotent=True)["run_id"]))

    def get_run(self, run_id: UUID | str) -> Run:
        return Run.model_validate(self.get(f"/v1/runs/{run_id}"))

    def cancel_run(self, run_id: UUID | str) -> None:
        self.post(f"/v1/runs/{run_id}/cancel")

    def wait_for_run(self, run_id: UUID | str, timeout: float | None = None) -> Run:
        """Wait until a scan run has ended, successfully or not, and return it.

        Raises `TimeoutError` after `timeout` seconds.
        """
        for run in _poll(lambda: self.get_run(run_id), timeout):
            if run.status in ("completed", *_UNSUCCESSFUL):
                return run
        raise TimeoutError(f"Run {run_id} did not end within {timeout} s.")

    def runs(self, limit: int | None = None, **filters: object) -> Iterator[Run]:
        return map(Run.model_validate, self.items("/v1/runs", _query(filters), limit))

    def findings(self, limit: int | None = None, **filters: object) -> Iterator[Finding]:
        return map(Finding.model_validate, self.items("/v1/findings", _query(filters), limit))

    def events(self, limit: int | None = None, **filters: object) -> Iterator[Event]:
        return map(Event.model_validate, self.items("/v1/events", _query(filters), limit))

    def stream_events(self, *types: str, after: int | None = None) -> Iterator[Event]:
        """Yield events forever, starting now or after the sequence number `after`.

        `types` filters by event type or type prefix. The stream reconnects without gaps or duplicates. It
        raises `EventsMissed` if the server can no longer replay the events since the last one received.
        """
        while True:
            query = _query({"type": types, "last_event_id": after})
            try:
                with self.streamed("/v1/events/stream", query) as response:
                    for name, position, data in parse_sse(response.iter_bytes()):
                        if name == "resync":
                            raise EventsMissed(
                                f"The event stream can no longer replay the events after {after}. "
                                "List them with GET /v1/events instead."
                            )
                        after = int(position) if position else after
                        if name == "event":
                            yield Event.model_validate({**json.loads(data), "sequence": after})
            except ApiError as error:
                if not error.retryable or after is None:
                    raise
            time.sleep(_MAX_POLL_S)

    def _target_id(self, target: UUID | str) -> str:
        with suppress(ValueError):
            return str(UUID(str(target)))
        ids = [str(row["id"]) for row in self.items("/v1/targets", {"value": str(target).lower()}, limit=2)]
        if len(ids) != 1:
            problem = "exists in several networks. Pass its id" if ids else "not found. Create it first"
            raise InvalidInput(f"Target {target!r} {problem}.")
        return ids[0]


def _build_spec(item: Mapping[str, object], payload: str) -> FollowUpSpec:
    fields = {"priority": None, "key": None, "source": None, "payload": payload, **item}
    try:
        return FollowUpSpec.model_validate(fields, strict=False)
    except ValidationError as error:
        raise InvalidInput.from_validation(error, f"Cannot enqueue {item['kind']}.", "work.options") from None


def _poll(read: Callable[[], T], timeout: float | None) -> Iterator[T]:
    """Yield the result of `read` repeatedly, at growing intervals, until `timeout` seconds have passed.

    Temporary API errors are ignored, except on the first call.
    """
    deadline = time.monotonic() + (math.inf if timeout is None else timeout)
    interval = _MIN_POLL_S
    yield read()
    while (remaining := deadline - time.monotonic()) > 0:
        time.sleep(min(interval, remaining))
        interval = min(1.5 * interval, _MAX_POLL_S)
        try:
            yield read()
        except Error as error:
            if not error.retryable:
                raise


def _query(filters: Mapping[str, object]) -> Query:
    query: Query = json.loads(to_json({k: v for k, v in filters.items() if v is not None}, "filter"))
    return query
