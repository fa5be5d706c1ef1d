"""A typed client for work items, runs, findings and events."""

import asyncio
import json
import logging
import math
import os
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, Protocol, TypedDict, TypeVar, Unpack, cast
from uuid import UUID

from pydantic import ValidationError

from runlane_sdk._tracing import current_traceparent
from runlane_sdk._transport.protocol import FollowUpSpec
from runlane_sdk._transport.rest import (
    HANDLER_MARKER_ENV,
    NO_TASK_CREDENTIALS,
    Json,
    Query,
    RestClient,
    load_profile,
    parse_sse,
)
from runlane_sdk._transport.waits import MAX_POLL_S, MAX_WAITING_REQUESTS, Wait, build_item_query
from runlane_sdk._values.codec import Codec, to_json
from runlane_sdk._values.large_values import find_references
from runlane_sdk._values.round_trip import require_unmasked
from runlane_sdk._values.snapshots import take_snapshot
from runlane_sdk._values.values import Fields, dump_fields
from runlane_sdk.effects import ArgsT, FollowUp, Function, ReleaseKey, ResultT, encode_event
from runlane_sdk.errors import (
    ApiError,
    EventsMissed,
    InvalidInput,
    NotConfigured,
    PermanentError,
    WorkFailed,
)
from runlane_sdk.event_filter import EventFilter
from runlane_sdk.handlers import WorkHandler, call_worker, current_context
from runlane_sdk.kinds import Payload
from runlane_sdk.models import Event, Finding, Host, Run, Service, WorkItem
from runlane_sdk.scope import Scope

if TYPE_CHECKING:
    import httpx2

T = TypeVar("T")

MAX_ITEMS_PER_REQUEST: Final = 1_000
_MAX_REQUEST_BYTES: Final = 512 * 1024
_UNSUCCESSFUL: Final = ("failed", "cancelled")
MAX_WAIT_FOR_START_S: Final = 60
"""Tasks that wait for items could otherwise keep all the slots that those items need."""

ENQUEUE: Final = Function("work.enqueue", list[FollowUpSpec], list[tuple[UUID, bool]])
"""Returns the id and `is_new` of each item."""
CANCEL: Final = Function("work.cancel", UUID, bool)
GET_ITEM: Final = Function("work.get_item", UUID, WorkItem)
FIND_KEY: Final = Function("work.find_key", str, list[UUID])
READ_INVENTORY: Final = Function("inventory.read", tuple[str, dict[str, Any]], tuple[list[Any], str | None])
"""Takes `hosts`, `services` or `findings` and a query. Returns a page and the cursor of the next."""


_NO_API_IN_TESTS: Final = (
    "This call needs a server. Under the runlane_queue fixture, Client() can only enqueue and read tasks, "
    "and start, control and read runs by their ID or key. Mock the call, or pass Client(api_url, api_key)."
)


class EnqueueOptions(TypedDict, total=False):
    """Optional settings of a work item to enqueue.

    `after` lists the items that must be done first, and `key` is an idempotency key. For the others,
    see `FollowUpOptions`.
    """

    after: Sequence["ItemHandle[Any] | FollowUp | UUID"]
    """Items that must be done first. Only follow-ups can depend on follow-ups."""
    key: str
    release_key: ReleaseKey
    debounce: timedelta
    label: str
    queue: str
    priority: int
    delay: timedelta


class Queue(Protocol):
    """The interface through which a `@task` function is enqueued and its result is fetched.

    `Client` implements it, as does the in-process queue for tests.
    """

    def enqueue_items(
        self, kind: WorkHandler[Any], payloads: Sequence[object], **options: Unpack[EnqueueOptions]
    ) -> "list[ItemHandle[Any]]": ...

    def get_status(self, item_id: UUID) -> str: ...

    def cancel_item(self, item_id: UUID) -> bool: ...

    async def aresult(self, item_id: UUID, timeout: float | None = None) -> Any: ...  # noqa: ASYNC109

    def result(self, item_id: UUID, timeout: float | None = None) -> Any: ...


class ServerStandIn(Queue, Protocol):
    """What `Client` needs from the test runner."""

    is_outside_task: bool

    def enqueue_items(
        self, kind: WorkHandler[Any] | str, payloads: Sequence[object], **options: Unpack[EnqueueOptions]
    ) -> "list[ItemHandle[Any]]": ...

    def call(self, name: str, args: str) -> str: ...

    def answer(self, method: str, path: str, body: Mapping[str, Any], query: Mapping[str, Any]) -> Any: ...

    def find_cause(self, run_id: UUID) -> BaseException | None: ...

    def note_wait(self, run_id: UUID, step_id: str | None) -> None: ...

    def is_awaited(self, run_id: UUID) -> bool: ...

    def explain_wait(self, run_id: UUID | str) -> str: ...


QUEUE_OVERRIDES: Final[list[ServerStandIn]] = []
"""The test helper adds a queue here, which then stands in for the API and the queue worker."""


@dataclass(frozen=True)
class ItemHandle(Generic[T]):
    """A handle to an enqueued task call (a work item). Use it to get the result or to cancel the call.

    ```python
    item = count_words.enqueue("a durable queue")
    assert item.result(timeout=30) == 3
    ```

    To get the handle again later, store its `id` and pass that to `Task.item`. A failed request raises
    `ApiError`.
    """

    id: UUID
    _queue: Queue = field(repr=False, compare=False)
    _codec: Codec[T] | None = field(default=None, repr=False, compare=False)
    is_new: bool = field(default=False, compare=False)
    """Whether the call that returned this handle created the item. False if its `key` was in use."""

    def result(self, timeout: float | None = None) -> T:
        """Wait up to `timeout` seconds for the item, and return its result as the task's return type.

        Raises:
            WorkFailed: The item or one of its dependencies failed or was cancelled.
            TimeoutError: The item has not ended. It stays in the queue.
            InvalidInput: The item is done, but its result does not have that type (`work.result`).
        """
        return self._decode(self._queue.result(self.id, timeout))

    def status(self) -> str:
        """Return `pending`, `runnable`, `running`, `done`, `failed` or `cancelled`."""
        return self._queue.get_status(self.id)

    def cancel(self) -> bool:
        """Cancel the item, even while it runs. Return False if it had already ended."""
        return self._queue.cancel_item(self.id)

    async def aresult(self, timeout: float | None = None) -> T:  # noqa: ASYNC109
        """The async form of `result`."""
        return self._decode(await self._queue.aresult(self.id, timeout))

    async def astatus(self) -> str:
        """The async form of `status`."""
        return await asyncio.to_thread(self.status)

    async def acancel(self) -> bool:
        """The async form of `cancel`."""
        return await asyncio.to_thread(self.cancel)

    def _decode(self, value: T) -> T:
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

    ```python
    with Client() as client:
        for finding in client.findings(severity=["high", "critical"]):
            print(finding.host, finding.name)
    ```

    Without arguments, the client uses `RUNLANE_API_URL` and `RUNLANE_API_KEY`, or the connection details that
    `runlane up` saved. Methods that take `filters` send them as query parameters.

    Inside a task, `Client()` has no API key and talks to the queue worker instead. It can enqueue, read and
    cancel work items and list the inventory of the task's workspace, and reports failures as `PermanentError`
    or `TransientError`. Any other request raises `NotConfigured`. In a test with the `runlane_queue` fixture,
    `Client()` talks to the fixture in the same way.

    Args:
        api_url: The server's URL without a path, such as `https://runlane.example.com`.
        api_key: An API key, which determines the workspace and the permissions.

    Raises:
        InvalidInput: Only one of `api_url` and `api_key` is given.
        NotConfigured: Neither argument is given, and no connection details were found.
    """

    def __init__(self, api_url: str | None = None, api_key: str | None = None) -> None:
        self._is_default = api_url is None and api_key is None
        self._is_in_task = self._is_default and HANDLER_MARKER_ENV in os.environ
        if self._is_default and not self._is_in_task:
            with suppress(*([NotConfigured] if QUEUE_OVERRIDES else [])):
                profile = load_profile()
                api_url, api_key = profile.api_url, profile.api_key
        if not (self._uses_worker or (api_url and api_key)):
            raise InvalidInput(
                "Pass both api_url and api_key, or neither. Without them, the client uses RUNLANE_API_URL "
                "and RUNLANE_API_KEY or the local installation."
            )
        super().__init__(api_url or "", api_key or "")
        self._slots_by_process: dict[int, threading.Semaphore] = {}

    @property
    def _wait_slots(self) -> threading.Semaphore:
        """Limits this process's waiting requests. A queue worker answers at once, so a task only polls."""
        if self._uses_worker:
            return threading.Semaphore(0)
        return self._slots_by_process.setdefault(os.getpid(), threading.Semaphore(MAX_WAITING_REQUESTS))

    @property
    def _uses_worker(self) -> bool:
        return self._is_in_task or (self._is_default and bool(QUEUE_OVERRIDES))

    @property
    def _client(self) -> "httpx2.Client":
        if self._uses_worker:
            raise NotConfigured(NO_TASK_CREDENTIALS if self._is_in_task else _NO_API_IN_TESTS)
        return super()._client

    def request(self, method: str, path: str, *, idempotent: bool = False, **options: Any) -> Json:
        """Send a request, with `method`, `path`, `idempotent` and `options` as for `RestClient.request`.

        Raises `ApiError` if it fails, and `NotConfigured` in a task whose client has no key of its own.
        """
        if self._is_default and QUEUE_OVERRIDES:
            api = QUEUE_OVERRIDES[-1]
            if not api.is_outside_task:
                with suppress(RuntimeError):  # A test's task has no more rights than a worker's.
                    current_context()
                    raise NotConfigured(NO_TASK_CREDENTIALS)
            if answer := api.answer(method, path, options.get("json") or {}, options.get("params") or {}):
                return dict(answer)
        return super().request(method, path, idempotent=idempotent, **options)

    def enqueue(
        self,
        kind: WorkHandler[Any] | str,
        payload: Payload | Mapping[str, object] | None = None,
        **options: Unpack[EnqueueOptions],
    ) -> ItemHandle[Any]:
        """Enqueue a task by name, without having to import its function.

        If the HTTP request has to be retried, no duplicate is created.

        Args:
            kind: The task's name, or the task itself.
            payload: The arguments by name, at most 256 KiB as JSON.
            **options: The same options as for `Task.using`.

        Raises:
            InvalidInput: The payload cannot be converted to JSON (`work.payload`).
            ApiError: No worker has ever loaded the kind (`kind.unknown`), or the payload does not fit it.
        """
        if isinstance(payload, Payload) and isinstance(kind, WorkHandler):
            payload = kind.kind.dump(payload)
        return self.enqueue_items(kind, [payload or {}], **options)[0]

    def enqueue_many(
        self, kind: WorkHandler[Any] | str, payloads: Sequence[object], **options: Unpack[EnqueueOptions]
    ) -> list[UUID]:
        """Enqueue a work item for each of the JSON `payloads`, in batches, and return the items' IDs.

        `kind`, `options` and the errors are the same as for `enqueue`. If a batch fails, earlier batches stay
        enqueued.
        """
        return [each.id for each in self.enqueue_items(kind, payloads, **options)]

    def enqueue_items(
        self, kind: WorkHandler[Any] | str, payloads: Sequence[object], **options: Unpack[EnqueueOptions]
    ) -> list[ItemHandle[Any]]:
        """Like `enqueue_many`, but return handles.

        It takes the same `kind`, `payloads` and `options`. A follow-up in `after` raises `InvalidInput`.
        """
        if self._is_default and QUEUE_OVERRIDES:
            return QUEUE_OVERRIDES[-1].enqueue_items(kind, payloads, **options)
        after = [each.id if isinstance(each, ItemHandle) else each for each in options.pop("after", ())]
        if any(isinstance(each, FollowUp) for each in after):
            raise InvalidInput(
                "An item passed to enqueue() cannot depend on one created with follow_up(), because "
                "follow-up items are not created until the running task succeeds. Use follow_up() for both "
                "items."
            )
        delay_s = options.pop("delay", timedelta(0)).total_seconds()
        debounce = options.pop("debounce", None)
        item = {**_identify_kind(kind), "after": after, "delay_s": delay_s, **options}
        if debounce is not None:
            item["debounce_s"] = debounce.total_seconds()
        shared = to_json(item, "payload")
        handles: list[ItemHandle[Any]] = []
        for texts in _split_requests(payloads, len(shared)):
            if self._uses_worker:
                new = call_worker(ENQUEUE, [_build_spec(item, text) for text in texts])
            else:
                items = [json.loads(shared) | {"payload": json.loads(text)} for text in texts]
                response: Any = self.post("/v1/work-items", {"items": items}, idempotent=True)
                new = [(UUID(each["id"]), each["is_new"]) for each in response["items"]]
            handles += [ItemHandle(item_id, self, is_new=is_new) for item_id, is_new in new]
        return handles

    def get_item(self, item_id: UUID | str) -> WorkItem:
        """Return the item `item_id` with its payload and result, or raise `ApiError` if there is none."""
        if self._uses_worker:
            return _call(GET_ITEM, UUID(str(item_id).removeprefix("work_item:")))
        return WorkItem.model_validate(self.get(f"/v1/work-items/{item_id}"))

    def find_item(self, key: str) -> WorkItem | None:
        """Return the item that holds an idempotency `key`, if there is one."""
        if self._uses_worker:
            ids = _call(FIND_KEY, key)
        else:
            ids = [UUID(str(each["id"])) for each in self.items("/v1/work-items", {"key": key}, 1)]
        return self.get_item(ids[0]) if ids else None

    def get_status(self, item_id: UUID | str) -> str:
        """Return the status of the item `item_id`, as `ItemHandle.status` does."""
        return self.get_item(item_id).status

    def cancel_item(self, item_id: UUID | str) -> bool:
        """Cancel the item `item_id`. Return False if it had already ended."""
        if self._uses_worker:
            return _call(CANCEL, UUID(str(item_id).removeprefix("work_item:")))
        try:
            return bool(self.post(f"/v1/work-items/{item_id}/cancel")["changed"])
        except ApiError as error:
            if error.code != "work.ended":
                raise
            return False

    def retry_item(self, item_id: UUID | str) -> None:
        """Retry the failed item `item_id`. Raises `ApiError` if it cannot be retried by itself."""
        self.post(f"/v1/work-items/{item_id}/retry")

    def result(self, item_id: UUID | str, timeout: float | None = None) -> Any:
        """Wait up to `timeout` seconds for the item `item_id`, and return its result as JSON values.

        Raises:
            WorkFailed: The item or one of its dependencies failed or was cancelled.
            TimeoutError: The item has not ended. It stays in the queue.
            PermanentError: In a task and without a `timeout`, the item has not started within
                `MAX_WAIT_FOR_START_S` (`work.not_started`).
        """
        watch = _ItemWatch(self, item_id, timeout)
        return watch.require(Wait(watch.check, timeout, self._wait_slots).run()).result

    async def aresult(self, item_id: UUID | str, timeout: float | None = None) -> Any:  # noqa: ASYNC109
        """The async form of `result`. While it waits, it leaves the event loop's executor free."""
        watch = _ItemWatch(self, item_id, timeout)
        return watch.require(await Wait(watch.check, timeout, self._wait_slots).arun()).result

    def start_run(
        self,
        definition: str | Mapping[str, object] = "domain_discovery",
        *,
        input: Fields | None = None,  # noqa: A002
        scope: Scope | None = None,
        key: str | None = None,
        reuse: bool | None = None,
        if_running: Literal["wait", "replace"] | None = None,
        timeout_s: int | None = None,
        config: Mapping[str, Mapping[str, object]] | None = None,
        name: str | None = None,
        priority: Literal["critical", "high", "normal", "low", "background"] | None = None,
        exclude: Sequence[str] | None = None,
        rate_per_s: int | None = None,
        exact: bool | None = None,
        changed: bool | None = None,
        max_age_days: int | None = None,
    ) -> Run:
        """Start a workflow or scan by name, and return without waiting for it.

        ```python
        run = client.start_run("release", input={"version": "1.4"}, key="release-1.4", reuse=True)
        scan = client.start_run(scope=Scope(targets=["example.com"]))
        ```

        Args:
            definition: The name of a saved or built-in workflow, or a whole definition as a dict.
            input: A model, dataclass or mapping, at most 8 MiB as JSON.
            scope: The existing targets or hosts to scan.
            key: A deduplication key, which only one unfinished run can have. Allowed only if the workflow
                does not define its own key.
            reuse: Whether to return the latest run with the same key, even a finished run, instead of
                starting another. Defaults to the workflow's `reuse`, or else to False.
            if_running: Whether to `wait` for an unfinished run with the same key, or to `replace` it.
            timeout_s: Overrides the workflow's timeout, in seconds.
            config: Overrides of step options, by step name.
            name: The run's display name.
            priority: The priority relative to other scans.
            exclude: Hosts, networks and ports that this run must not scan.
            rate_per_s: An additional limit on the scan's requests per second.
            exact: Whether to skip the targets' subdomains.
            changed: Whether to scan incrementally, skipping unchanged services that were checked recently.
            max_age_days: With `changed`, the number of days after which unchanged services are rechecked.

        Raises:
            InvalidInput: The input cannot be converted (`work.input`), or `definition` has another type.
            ApiError: Such as `definition.unknown`, `run.input`, `run.key_taken` or `run.input_differs`.
        """
        if not isinstance(cast("object", definition), str | Mapping):
            detail = f"A {type(definition).__name__} is no definition. Pass its name, and a scope as scope=."
            raise InvalidInput(detail, code="definition.invalid")
        fields = {
            "definition": definition,
            "input": {} if input is None else dump_fields(input, "input"),
            "input_snapshot": None if input is None or isinstance(input, Mapping) else take_snapshot(input),
            "scope": scope.as_json() if scope else {},
            "key": key,
            "timeout_s": timeout_s,
            "config": config,
            "name": name,
            "priority": priority,
            "exclude": exclude,
            "rate_per_s": rate_per_s,
            "exact": exact,
            "changed": changed,
            "max_age_days": max_age_days,
        }
        body: Json = {field: value for field, value in fields.items() if value is not None}
        started = self.post(build_start_path(reuse, if_running), body, idempotent=True)
        if warning := started.get("warning"):
            logging.getLogger(__name__).warning("%s", warning)
        return self.get_run(str(started["run_id"]))

    def get_run(self, run_id: UUID | str) -> Run:
        """Return the run `run_id` with its steps, or raise `ApiError` (`run.not_found`)."""
        return self._fetch_run(f"/v1/runs/{run_id}")

    def _fetch_run(self, path: str, query: Query | None = None) -> Run:
        run = Run.model_validate(self.get(path, query))
        if any(find_references([run.input, *(step.result for step in run.steps)])):
            run._load = partial(self.get_large_value, run.id)
        return run

    def get_large_value(self, run_id: UUID | str, digest: str) -> str:
        """Download a large part of the run `run_id`'s input or results as JSON text, by its `digest`.

        `RunHandle.result` does this for you. Raises `ApiError` (`value.not_found`) after retention.
        """
        if self._is_default and QUEUE_OVERRIDES:
            return ""  # See `LoadText`.
        return self.get_text(f"/v1/runs/{run_id}/values/{digest}")

    def cancel_run(self, run_id: UUID | str) -> None:
        """Cancel the run `run_id`. If it is too late, raise `ApiError` (`run.closed` or `run.finishing`)."""
        self.post(f"/v1/runs/{run_id}/cancel")

    def get_latest_run(self, run_id: UUID | str) -> Run:
        """Return the run `run_id` or, if its workflow repeats, the latest run of its chain."""
        run = self.get_run(run_id)
        if run.chain_id and run.closed_at:
            run = self._fetch_run(f"/v1/runs/{run.id}/latest")
        while run.next_id:  # It has completed while it was being read.
            run = self._fetch_run(f"/v1/runs/{run.id}/latest")
        return run

    def wait_for_run(
        self,
        run_id: UUID | str,
        timeout: float | None = None,
        *,
        step_id: str | None = None,
        until: Literal["started", "ended"] = "started",
    ) -> Run:
        """Wait until the run `run_id` has ended, successfully or not, and return it.

        With `step_id`, wait only `until` that step has started or ended, or can no longer start.
        If the workflow repeats, this follows the chain and returns its latest run.

        Raises:
            TimeoutError: `timeout` seconds have passed. Under `runlane_queue`, where nothing would happen in
                that time, it is raised at once.
        """
        watch = _RunWatch(self, run_id, timeout, step_id, until)
        return watch.require(Wait(watch.check, watch.timeout, self._wait_slots).run())

    async def await_run(
        self,
        run_id: UUID | str,
        timeout: float | None = None,  # noqa: ASYNC109
        *,
        step_id: str | None = None,
        until: Literal["started", "ended"] = "started",
    ) -> Run:
        """The async form of `wait_for_run`. While it waits, it leaves the event loop's executor free."""
        watch = _RunWatch(self, run_id, timeout, step_id, until)
        return watch.require(await Wait(watch.check, watch.timeout, self._wait_slots).arun())

    def runs(self, limit: int | None = None, **filters: object) -> Iterator[Run]:
        """Yield up to `limit` runs, newest first.

        `filters` include `search` (words in the key, ID, name or input), `workflow`, `status`, `waits_for`,
        `key`, `since`, `error_type`, `failed_step` and `release`. A parent stands for its children, unless
        a filter names runs or you pass `with_children=True`.
        """
        return map(Run.model_validate, self.items("/v1/runs", _query(filters), limit))

    def findings(self, limit: int | None = None, **filters: object) -> Iterator[Finding]:
        """Yield up to `limit` findings. `filters` are those of `GET /v1/findings`, or a `scope`."""
        return map(Finding.model_validate, self._list_inventory("findings", filters, limit))

    def hosts(self, limit: int | None = None, **filters: object) -> Iterator[Host]:
        """Yield up to `limit` hosts. `filters` are those of `GET /v1/hosts`, or a `scope`."""
        return map(Host.model_validate, self._list_inventory("hosts", filters, limit))

    def services(self, limit: int | None = None, **filters: object) -> Iterator[Service]:
        """Yield up to `limit` services. `filters` are those of `GET /v1/services`, or a `scope`."""
        return map(Service.model_validate, self._list_inventory("services", filters, limit))

    def _list_inventory(
        self, name: str, filters: Mapping[str, object], limit: int | None
    ) -> Iterator[object]:
        if self._uses_worker:
            return islice(read_inventory(name, filters), limit)
        return self.items(f"/v1/{name}", _query(filters), limit)

    def emit(self, name: str, data: Fields | None = None, *, key: str | None = None) -> UUID:
        """Publish an event that starts the tasks and definitions with `on="emitted:NAME"`, and return its id.

        A call that repeats a `key` within 24 hours publishes nothing. In a task, use the context's `emit`.

        Raises:
            InvalidInput: `work.event` if `name` is invalid, or `data` exceeds 16 KiB or would change.
        """
        body = {"name": name, "data": json.loads(encode_event(name, {} if data is None else data))}
        with suppress(RuntimeError):  # Outside a task.
            body["caused_by"] = str(current_context().item.id)
        headers = {} if key is None else {"Idempotency-Key": key}
        return UUID(
            str(self.request("POST", "/v1/events", json=body, headers=headers, idempotent=True)["id"])
        )

    def events(
        self, event_filter: EventFilter | None = None, limit: int | None = None, **filters: object
    ) -> Iterator[Event]:
        """Yield up to `limit` past events that match `event_filter`, newest first.

        `filters` are further query parameters, such as `since`.
        """
        query = _query((event_filter.as_query() if event_filter else {}) | filters)
        return map(Event.model_validate, self.items("/v1/events", query, limit))

    def stream_events(
        self, event_filter: EventFilter | None = None, *, after: int | None = None
    ) -> Iterator[Event]:
        """Yield the events that match `event_filter` forever, from now or the sequence number `after`.

        The stream reconnects without gaps or duplicates. It
        raises `EventsMissed` if the server can no longer replay the events since the last one received.
        """
        while True:
            query = _query((event_filter.as_query() if event_filter else {}) | {"last_event_id": after})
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
            time.sleep(MAX_POLL_S)


class _ItemWatch:
    """Checks whether a work item is done."""

    def __init__(self, client: Client, item_id: UUID | str, timeout: float | None) -> None:
        self._client = client
        self._item_id = item_id
        self._timeout = timeout
        self._start_by = self._warn_at = time.monotonic() + MAX_WAIT_FOR_START_S
        self._explanation = ""
        self._status = ""

    def check(self, wait_s: float) -> WorkItem | None:
        item = self._read(wait_s)
        if item.status == "done":
            return item
        subject = f"Item {item.id} ({item.kind})"
        self._explanation = item.warning or item.wait_reason or ""
        self._status = item.status
        if item.warning and time.monotonic() > self._warn_at:
            logging.getLogger(__name__).warning("%s is waiting. %s", subject, item.warning)
            self._warn_at = math.inf
        if item.status in _UNSUCCESSFUL:
            raise WorkFailed.from_item(item)
        for other in item.blocked_by:
            if other.status in _UNSUCCESSFUL:
                raise WorkFailed(
                    f"{subject} is blocked by its dependency {other.kind} {other.id}, whose status is "
                    f"{other.status}.",
                    item,
                )
        if item.status == "running":
            self._start_by = time.monotonic() + MAX_WAIT_FOR_START_S
        elif self._client._uses_worker and self._timeout is None and time.monotonic() > self._start_by:
            raise PermanentError(
                f"{subject} has not started within {MAX_WAIT_FOR_START_S} s. A waiting task keeps its "
                "worker slot. Read the result in a task enqueued with after=[item], or pass a timeout.",
                code="work.not_started",
            )
        return None

    def require(self, item: WorkItem | None) -> WorkItem:
        if item is None:
            detail = f"Work item {self._item_id} did not end within {self._timeout} s. {self._explanation}"
            raise TimeoutError(detail.strip())
        return item

    def _read(self, wait_s: float) -> WorkItem:
        if not wait_s:
            return self._client.get_item(self._item_id)
        query = build_item_query(wait_s, self._status)
        return WorkItem.model_validate(self._client.get(f"/v1/work-items/{self._item_id}", query))


def build_start_path(reuse: bool | None, if_running: str | None) -> str:
    """Return the path of a request that starts a run, or raise `InvalidInput` (`run.key`)."""
    if if_running not in (None, "wait", "replace"):
        raise InvalidInput(f"if_running is {if_running!r}. Use 'wait' or 'replace'.", code="run.key")
    options = {"reuse": None if reuse is None else json.dumps(reuse), "if_running": if_running}
    return "/v1/runs?{}".format("&".join(f"{name}={each}" for name, each in options.items() if each)).rstrip(
        "?"
    )


class _RunWatch:
    """Checks whether a run has ended, or one of its steps has got far enough."""

    def __init__(
        self, client: Client, run_id: UUID | str, timeout: float | None, step_id: str | None, until: str
    ) -> None:
        self.timeout = 0 if client._uses_worker else timeout
        self._client = client
        self._run_id = run_id
        self._step_id = step_id
        self._until = "started" if until == "started" else "ended"
        self._running: list[str] = []
        self._stand_in = QUEUE_OVERRIDES[-1] if client._is_default and QUEUE_OVERRIDES else None

    def check(self, wait_s: float) -> Run | None:
        run = self._read(wait_s)
        too_early = ("waiting",) if self._until == "started" else ("waiting", "running")
        if run.closed_at or (self._step_id and run.get_step(self._step_id).status not in too_early):
            return run
        self._running = [step.step_id for step in run.steps if step.status == "running"]
        return None

    def require(self, run: Run | None) -> Run:
        if run is None:
            step_id = self._step_id
            subject = f"Step {step_id!r} of run {self._run_id}" if step_id else f"Run {self._run_id}"
            verb = "start" if step_id and self._until == "started" else "end"
            running = ", ".join(self._running)
            hint = self._stand_in.explain_wait(self._run_id) if self._stand_in else ""
            raise TimeoutError(
                f"{subject} did not {verb} within {self.timeout} s. The run waits for: {running}.{hint}"
            )
        if self._stand_in:
            self._stand_in.note_wait(run.id, self._step_id)
        return run

    def _read(self, wait_s: float) -> Run:
        if not wait_s:
            return self._client.get_latest_run(self._run_id)
        query = {"wait": f"{wait_s:.3f}"}
        if self._step_id:
            query |= {"step": self._step_id, "until": self._until}
        run = self._client._fetch_run(f"/v1/runs/{self._run_id}/latest", query)
        return self._client.get_latest_run(run.id) if run.next_id else run


def _call(function: Function[ArgsT, ResultT], args: ArgsT) -> ResultT:
    """Call the queue worker, or the test helper, which also answers outside a task."""
    if not QUEUE_OVERRIDES:
        return call_worker(function, args)
    return function.result.decode(QUEUE_OVERRIDES[-1].call(function.name, function.args.encode(args)))


def read_inventory(name: str, filters: Mapping[str, object]) -> Iterator[object]:
    """Yield the `hosts`, `services` or `findings` of the running task's workspace as JSON objects."""
    query: dict[str, Any] = dict(_query(filters))
    while True:
        rows, query["after"] = _call(READ_INVENTORY, (name, query))
        yield from rows
        if query["after"] is None:
            return


def _identify_kind(kind: WorkHandler[Any] | str) -> dict[str, str]:
    """Return the fields by which the server checks that its workers have the same function as the caller."""
    if isinstance(kind, str):
        return {"kind": kind}
    fields = {"kind": kind.kind.name, "function": kind.kind.function}
    if HANDLER_MARKER_ENV not in os.environ and (application := os.environ.get("RUNLANE_WORK_APP_NAME")):
        fields["application"] = application
    return fields


def _build_spec(item: Mapping[str, object], payload: str) -> FollowUpSpec:
    fields = {"priority": None, "key": None, "label": None, "payload": payload, **item}
    fields["traceparent"] = current_traceparent()
    try:
        return FollowUpSpec.model_validate(fields, strict=False)
    except ValidationError as error:
        raise InvalidInput.from_validation(error, f"Cannot enqueue {item['kind']}.", "work.options") from None


def _split_requests(payloads: Sequence[object], item_bytes: int) -> list[list[str]]:
    """Convert payloads to JSON text, in groups that each fit in a request."""
    groups: list[list[str]] = []
    free_bytes = 0
    for payload in payloads:
        text = to_json(payload, "payload")
        require_unmasked(payload, text, "payload")
        size = len(json.dumps(text)) + item_bytes
        if size > free_bytes or len(groups[-1]) == MAX_ITEMS_PER_REQUEST:
            groups.append([])
            free_bytes = _MAX_REQUEST_BYTES
        groups[-1].append(text)
        free_bytes -= size
    return groups


def _query(filters: Mapping[str, object]) -> Query:
    given = {name: value for name, value in filters.items() if value is not None}
    if isinstance(scope := given.get("scope"), Scope):
        del given["scope"]
        given |= scope.as_query()
    query: Query = json.loads(to_json(given, "filter"))
    return query
