"""A pytest plugin that runs tasks and workflows in the test's process, without a server."""

import asyncio
import inspect
import json
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, Literal, Unpack, get_args
from uuid import UUID, uuid4

import pytest

from runlane_sdk._engine.arguments import INPUT
from runlane_sdk._transport.protocol import (
    WRONG_ARGUMENTS,
    AttemptRequest,
    CallMessage,
    ExtendMessage,
    ProgressMessage,
    UsageMessage,
    build_failure,
    build_success,
)
from runlane_sdk._values.codec import to_json
from runlane_sdk._values.durations import parse_duration
from runlane_sdk._values.round_trip import as_stored, store
from runlane_sdk._values.snapshots import detach_snapshot
from runlane_sdk._values.untyped import check_task_size, dump_untyped
from runlane_sdk._values.values import dump_plain
from runlane_sdk.client import CANCEL, FIND_KEY, GET_ITEM, QUEUE_OVERRIDES, EnqueueOptions, ItemHandle
from runlane_sdk.effects import (
    REPEATED_DEPENDENCY,
    ArgsT,
    AttemptEffects,
    Function,
    ResultT,
    describe_other_call,
)
from runlane_sdk.errors import ApiError, InvalidInput, PermanentError, Skip, WorkFailed, is_skip
from runlane_sdk.handlers import (
    GET_RESULTS,
    CurrentItem,
    HandlerContext,
    WorkHandler,
    is_handler_running,
    use_context,
)
from runlane_sdk.hooks import attempt_hooks, run_hooks
from runlane_sdk.kinds import Payload, WorkKind, split_defaults
from runlane_sdk.models import Finding, Host, Run, Service, WorkItem
from runlane_sdk.runner.attempts import encode_attempt_result
from runlane_sdk.runner.step_payloads import read_step_payload
from runlane_sdk.runs import ChildRef, RunHandle, StepRef, get_step_id
from runlane_sdk.steps import GET_JOB_RESULTS, GET_LARGE_VALUE, GET_STEP, JobResult, Step, StepTask
from runlane_sdk.testing._api import InlineApi
from runlane_sdk.testing._chains import is_same_json
from runlane_sdk.testing._runs import get_handler
from runlane_sdk.testing._snoozes import InlineSnoozes
from runlane_sdk.testing._starts import read_definition
from runlane_sdk.testing._store import RunStore
from runlane_sdk.testing._tasks import Fault, StepKey, TaskRunner
from runlane_sdk.testing._waits import end_retest
from runlane_sdk.workflows import DECLARED, Workflow

RetestResult = Literal["fixed", "present", "not_seen", "not_checked"]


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
    run_starts: list[tuple[str, Any]]  # Name and input of each workflow that it starts as a follow-up.


@dataclass
class _Link:
    call: Callable[[str, str], str]
    dependencies: list[tuple[str, Any]]  # Kind and result.
    progress: list[tuple[str, int | None, int | None]] = field(default_factory=list)
    is_stopped: bool = False

    def send(self, message: ProgressMessage | UsageMessage) -> None:
        if isinstance(message, ProgressMessage):
            self.progress.append((message.note, message.done, message.total))

    def request(self, message: ExtendMessage | CallMessage) -> Future[Any]:
        reply: Future[Any] = Future()
        if isinstance(message, ExtendMessage):
            reply.set_result(True)
        elif message.name == GET_RESULTS.name:
            reply.set_result(json.dumps(self.dependencies[int(message.args) :]))
        else:
            reply.set_result(self.call(message.name, message.args))
        return reply


class _StubbedTask(WorkHandler[Payload]):
    """Stands for the task of a stubbed step. Its results are restored as the objects that the test gave."""

    def __init__(self) -> None:
        super().__init__(WorkKind(name=f"stub_{uuid4().hex}", payload=Payload), lambda _: None)
        self._values: dict[str, object] = {}

    def encode_result(self, value: object) -> str:
        text = as_stored(super().encode_result(dump_untyped(value)))
        self._values[text] = value
        return text

    def decode_result(self, text: str) -> Any:
        return self._values[as_stored(text)]


class InlineQueue:
    """Runs tasks and workflows inside a test, without a server. The `runlane_queue` fixture provides it.

    `enqueue` runs the task immediately, and serializes arguments and results as in production. If the task
    raises an exception, `enqueue` raises it too, except for `Skip`, which cancels the work item. A `Snooze`
    takes no time, but counts toward its `limit`. Follow-ups wait until you call `run_follow_ups`. Events and
    database writes are only recorded.

    A workflow runs as soon as you start it, until it finishes or needs an approval, a signal or a retest:

    ```python
    def test_failed_shipping_is_refunded(runlane_queue):
        runlane_queue.fail(ship, ConnectionError("The carrier is down."))
        run = checkout.start(order)
        run.send(payment, Payment(charge_id="ch_1"))
        assert run.wait().statuses["refund"] == "completed"
    ```

    Steps are retried as in production. Delays, waits and scan steps take no time, and nothing times out,
    unless the test calls `freeze_time`, `advance_time` or `time_out`. A wait that has `unless`, or that
    belongs to a repeating workflow, lasts until you call `advance_time` or `time_out`. A repeating workflow
    that exceeds its `burst` raises `PermanentError`.

    A `RunHandle` cancels, reruns and settles runs as it does on a server. To do so while a step is executing,
    use `outside_task`.

    Attributes:
        attempts: A `RecordedAttempt` for each successful call, in order.
        inventory: Add the `Host`, `Service` and `Finding` objects that fan-out steps should iterate over.
    """

    def __init__(self, wait: Callable[[Awaitable[Any]], Any]) -> None:
        self.attempts: list[RecordedAttempt] = []
        self.inventory: list[Host | Service | Finding] = []
        self.faults: dict[StepKey, Fault] = {}
        self.stubbed_results: dict[StepKey, object] = {}
        self.is_time_frozen = False
        self._frozen_at = datetime.now(UTC)
        self.is_outside_task = False
        self._runs = RunStore(self)
        self._tasks = TaskRunner(self, self._runs)
        self._api = InlineApi(self._runs, self._tasks.run_next)
        self._items: dict[UUID, WorkItem] = {}
        self._keys: dict[str, UUID] = {}
        self._follow_ups: deque[AttemptEffects] = deque()
        self._wait = wait
        self.workspace_id = uuid4()
        self._functions: dict[str, Callable[[str], str]] = {}
        self.stub(GET_ITEM, self._get_item)
        self.stub(FIND_KEY, lambda key: [self._keys[key]] if key in self._keys else [])
        self.stub(CANCEL, self.cancel_item)

    def call(self, name: str, args: str) -> str:
        """Answer a call to the queue worker. Its arguments and result are JSON text."""
        if name not in self._functions:
            raise LookupError(
                f"The task called {name}, a function that runs in the queue worker and is not available in "
                "tests. Provide a replacement with runlane_queue.stub(), or with stub_step() for "
                "current_step()."
            )
        return self._functions[name](args)

    def stub(self, function: Function[ArgsT, ResultT], run: Callable[[ArgsT], ResultT]) -> None:
        """Register `run` as the test implementation of a function that handlers call via `context.call`."""
        self._functions[function.name] = lambda args: function.result.encode(run(function.args.decode(args)))

    def save_definition(self, source: Path | str | Mapping[str, Any]) -> None:
        """Let `Client().start_run(NAME)` start a definition, or the one in a YAML file, which needs PyYAML.

        Import its tasks first. A definition that a server would refuse raises `InvalidInput`.
        """
        definition = read_definition(source)
        self._runs.definitions[definition.name] = definition

    def fail(
        self,
        step: StepRef[object] | str,
        error: Exception,
        *,
        after_effect: bool = False,
        times: int | None = None,
    ) -> None:
        """Make `step` raise `error`. To catch typos, the test fails if no run had that step.

        Args:
            after_effect: Whether to call the step's function first, which simulates a worker that crashes
                after the side effect.
            times: How many attempts fail, counted across all of the step's jobs. By default, every attempt
                fails.
        """
        if isinstance(step, ChildRef):
            detail = (
                f"Step {step.step_id!r} runs a child workflow. Pass one of that workflow's steps instead."
            )
            raise InvalidInput(detail, code="step.not_task")
        self.faults[_get_key(step)] = Fault(error, after_effect, times)

    def stub_result(self, step: StepRef[object] | str, result: object) -> None:
        """Mock `step`: return `result` without calling the step's function.

        In a fan-out, every job returns this result. The result must match the step's return annotation. To
        catch typos, the test fails if no run had that step.
        """
        if isinstance(step, StepRef) and not step.task:
            detail = (
                f"Step {step.step_id!r} has no function. Use send() or approve(), or stub a child's step."
            )
            raise InvalidInput(detail, code="step.not_task")
        self.stubbed_results[_get_key(step)] = result

    @property
    def now(self) -> datetime:
        """The time by which runs wait and expire. It does not affect `datetime.now()` in your code."""
        return self._frozen_at if self.is_time_frozen else datetime.now(UTC)

    def freeze_time(self, at: datetime | None = None) -> None:
        """Freeze the workflow clock at the time `at`, or now. Waits then need `advance_time` to end."""
        if at and not at.tzinfo:
            raise InvalidInput(f"The time {at} has no time zone. Add one, such as tzinfo=UTC.")
        self._frozen_at = at.astimezone(UTC) if at else self.now
        self.is_time_frozen = True

    def advance_time(self, duration: timedelta | str) -> None:
        """Freeze the clock, and move it forward by a `duration` such as `3d`.

        On the way, waits end, and approvals, `receive` steps and runs time out, each at its own time.
        """
        self.freeze_time()
        end = self.now + (parse_duration(duration) if isinstance(duration, str) else duration)
        if end < self.now:
            raise InvalidInput(f"The clock cannot go back by {duration}. Pass a positive duration.")
        while (found := self._api.find_deadline()) and found[0] <= end:
            time, run, step = found
            self._frozen_at = max(time, self.now)
            self._api.expire(run, step)
            self._api.advance()
        for run in self._runs.runs.values():
            self._api.note_wait(run, None)
        self._frozen_at = max(end, self.now)  # A step may have moved the clock further.

    @contextmanager
    def outside_task(self) -> Iterator[RunHandle]:
        """Act as a user while a step is executing, and get a handle to that step's run.

        Use it in the step's function, or in a fake that the step calls. Within the block, `Client()` and
        handles work as they do in the test itself, whereas a task may not control runs.

        ```python
        def fake_carrier(order):
            with runlane_queue.outside_task() as run:
                run.cancel()  # Or runlane_queue.time_out(run).
            return "Parcel 8"
        ```

        The step counts as started. Until it returns, no other step of its run, parent or children executes.

        Raises:
            InvalidInput: No step is executing (`step.none`).
        """
        if not self._tasks.executing:
            detail = "No step is executing. Use outside_task() in a step, or in a fake that a step calls."
            raise InvalidInput(detail, code="step.none")
        run = self._tasks.executing[-1].run
        with self._acting(is_outside_task=True):
            yield RunHandle(run.id, workflow=run.name)

    @contextmanager
    def _acting(self, *, is_outside_task: bool) -> Iterator[None]:
        before = self.is_outside_task
        self.is_outside_task = is_outside_task
        try:
            yield
        finally:
            self.is_outside_task = before

    def time_out(self, run: RunHandle | Run, step: StepRef[object] | str | None = None) -> None:
        """Make a wait, an approval or a `receive` step reach its deadline now. Omit `step` for the whole run.

        For a child step, the unfinished child workflows time out. For a repeating workflow, this applies to
        the latest run.
        """
        found = self._runs.get_run(run.id).latest
        self._api.time_out(found, found.get_step(get_step_id(step, found.name)) if step is not None else None)
        self._api.advance()

    def end_retest(self, run: RunHandle | Run, step: StepRef[object] | str, result: RetestResult) -> None:
        """End the retest that a `step` of a `run` waits for. Any `result` but `fixed` fails the step."""
        if result not in get_args(RetestResult):
            raise InvalidInput(f"Unknown result {result!r}. Use one of: {', '.join(get_args(RetestResult))}.")
        found = self._runs.get_run(run.id)
        end_retest(found.get_step(get_step_id(step, found.name)), result)
        self._api.advance()

    def list_inventory(self, name: str) -> list[dict[str, Any]]:
        """Return each `host`, `service` or `finding` in `inventory` as JSON values."""
        return [
            each.model_dump(mode="json") for each in self.inventory if type(each).__name__.lower() == name
        ]

    def answer(self, method: str, path: str, body: Mapping[str, Any], query: Mapping[str, Any]) -> Any:
        """Return the JSON response to a request of `Client`, or None if that needs a server."""
        return self._api.answer(method, path, body, query)

    def find_cause(self, run_id: UUID) -> BaseException | None:
        """Return the exception with which the first step of a run failed."""
        run = self._runs.runs.get(str(run_id))
        return run.exception if run else None

    def note_wait(self, run_id: UUID, step_id: str | None) -> None:
        """Take note that the test has waited for a run, or for one of its steps."""
        self._api.note_wait(self._runs.get_run(run_id), step_id)

    def is_awaited(self, run_id: UUID) -> bool:
        """Return whether the test has waited so long that a child would also have started on a server."""
        return self._api.is_awaited(self._runs.get_run(run_id))

    def explain_wait(self, run_id: UUID | str) -> str:
        """Name the timers that keep a run waiting, if there are any."""
        return self._api.explain_wait(self._runs.get_run(run_id).latest)

    def convert(self, source: StepRef[object] | Workflow[Any], stored: object) -> Any:
        """Return what a step would get for the JSON that an earlier release has `stored`.

        `source` is a step, or a workflow for its input. Pass the value on to `stub_result` or `start`.

        Raises:
            InvalidInput: There is no such conversion, or it fails (`step.conversion`).
        """
        workflow, key = (
            (source, INPUT) if isinstance(source, Workflow) else (DECLARED[source.workflow], source.step_id)
        )
        if not (converter := workflow.find_converter(key)):
            detail = f"Workflow {workflow.name!r} has no conversion for {key}. Add one with `convert`."
            raise InvalidInput(detail, code="step.conversion")
        return converter.restore(store(dump_plain(stored, "value")))

    def run_attempt(
        self, handler: WorkHandler[Any], request: AttemptRequest, workflow: Workflow[Any] | None
    ) -> Any:
        """Run one attempt of a step's task. Return its stored result, or raise its error."""
        try:
            parsed, payload = read_step_payload(handler, request, self.call, workflow)
        except InvalidInput as error:
            error.code = WRONG_ARGUMENTS
            raise
        item = self._add_item(handler, parsed, payload, request.attempt)
        return self._record(handler, item, _Link(self.call, []), {}, request)

    def stub_step(
        self,
        *,
        input: Mapping[str, object] | None = None,  # noqa: A002
        results: Mapping[Any, object] | None = None,
        upstream: Mapping[str, str] | None = None,
        scheduled_at: datetime | None = None,
    ) -> Step:
        """Run the following tasks as a step of a run with this `input`, and return their `current_step()`.

        `results` has, by step id, the return value of each upstream step, or a list of `JobResult` for one
        with `for_each`. These steps count as completed. `upstream` sets other statuses, such as `failed`.

        A key can also be the step's task, which stands for a step with the function's name.
        """
        run_id, jobs, tasks = uuid4(), dict[str, list[JobResult]](), dict[str, StepTask]()
        for key, value in (results or {}).items():
            step_id, source = (key, _StubbedTask()) if isinstance(key, str) else (key.__name__, key)
            is_fan_out = isinstance(value, list) and bool(value) and isinstance(value[0], JobResult)
            given: Any = value if is_fan_out else [JobResult(subject_id=run_id, value=value)]
            jobs[step_id] = [
                job.model_copy(update={"value": json.loads(source.encode_result(job.value))}) for job in given
            ]
            tasks[step_id] = StepTask(name=source.kind.name, is_fan_out=is_fan_out)
        statuses = {**dict.fromkeys(jobs, "completed"), **(upstream or {})}
        step = Step(
            run_id=run_id,
            step_id="test",
            idempotency_key=str(run_id),
            input=dict(input or {}),
            scheduled_at=scheduled_at,
            upstream=statuses,
            tasks=tasks,
        )

        def get_results(request: tuple[str, UUID | None]) -> list[JobResult]:
            step_id, after = request
            if step_id not in statuses:
                detail = f"Step {step_id!r} is not upstream. Add it to stub_step(results=…)."
                raise PermanentError(detail, code="step.not_needed")
            return [] if after else jobs.get(step_id, [])

        self.stub(GET_STEP, lambda _: step)
        self.stub(GET_LARGE_VALUE, lambda _: "")
        self.stub(GET_JOB_RESULTS, get_results)
        return step

    def enqueue(
        self, kind: WorkHandler[Any], payload: Payload, **options: Unpack[EnqueueOptions]
    ) -> ItemHandle[Any]:
        return self.enqueue_items(kind, [kind.kind.dump(payload)], **options)[0]

    def enqueue_items(
        self, kind: WorkHandler[Any] | str, payloads: Sequence[object], **options: Unpack[EnqueueOptions]
    ) -> list[ItemHandle[Any]]:
        handler = get_handler(kind) if isinstance(kind, str) else kind
        return [self._attempt(handler, to_json(payload, "payload"), options) for payload in payloads]

    def run_follow_ups(self) -> None:
        """Run the follow-ups requested so far, and theirs, until none is left. Delays are ignored.

        A workflow whose key is taken starts as soon as the test lets the key's run end.
        """
        while self._follow_ups:
            ids: list[UUID] = []
            effects = self._follow_ups.popleft()
            for each in effects.follow_ups:
                options: Any = {name: value for name, value in asdict(each.options).items() if value}
                options["after"] = [dep if isinstance(dep, UUID) else ids[dep.index] for dep in each.after]
                ids.append(self._attempt(WorkHandler.declared[each.kind], each.payload, options).id)
            for name, start in effects.run_starts:
                self._api.waiting.follow_ups.append({"definition": name, **json.loads(start)})
                self._api.advance()

    def _attempt(self, kind: WorkHandler[Any], text: str, options: EnqueueOptions) -> ItemHandle[Any]:
        key = options.get("key", "")
        payload = store(dump_plain(_parse_payload(text), "payload"))
        if key in self._keys and not options.get("release_key") and "debounce" not in options:
            holder = self._items[self._keys[key]]
            if holder.kind != kind.kind.name or not is_same_json(holder.payload, payload):
                raise ApiError(describe_other_call(key), status=422, code="idempotency.body_mismatch")
            return ItemHandle(self._keys[key], self)
        dependencies: Sequence[Any] = options.get("after", ())
        after = [self._get_item(getattr(each, "id", each)) for each in dependencies]
        if len({each.id for each in after}) < len(after):
            raise InvalidInput(REPEATED_DEPENDENCY, code="work.dependency")
        check_task_size(to_json(payload, "payload"), "payload")
        item = self._add_item(kind, kind.kind.parse(json.dumps(payload)), payload, 1)
        ending: dict[str, object] = {"status": "cancelled", "reason": Skip.default_code}
        snoozes = InlineSnoozes()

        def call() -> Any:
            link = _Link(self.call, [(each.kind, each.result) for each in after])
            parsed = kind.kind.parse(json.dumps(payload)) if snoozes.count else item.payload
            return self._record(kind, replace(item, payload=parsed, attempt=snoozes.count + 1), link, options)

        try:
            if any(each.status in ("failed", "runnable") for each in after):
                ending = {"status": "runnable"}  # It waits until someone retries its dependency.
            elif not any(each.reason == Skip.default_code for each in after):
                ending = {"status": "done", "result": snoozes.run(call)}
        except Exception as error:
            if is_skip(error):
                ending["last_error"] = str(error)
            elif is_handler_running():  # As on a server, the caller learns of it only through the handle.
                logging.getLogger(__name__).exception("The enqueued task %s failed.", kind.kind.name)
                ending = {"status": "failed", "last_error": build_failure(error).message}
            else:
                raise
        ending |= {"attempt": snoozes.count + 1, "snoozes": snoozes.count}
        self._items[item.id] = self._items[item.id].model_copy(update=ending)
        self._keys |= {key: item.id} if key else {}
        return ItemHandle(item.id, self, is_new=True)

    def _add_item(
        self, kind: WorkHandler[Any], parsed: Payload, payload: dict[str, Any], attempt: int
    ) -> CurrentItem[Any]:
        item = CurrentItem(uuid4(), self.workspace_id, kind.kind.name, parsed, attempt)
        self._items[item.id] = WorkItem.model_validate(
            dict.fromkeys(WorkItem.model_fields)
            | {"id": item.id, "kind": item.kind, "payload": payload, "status": "running"}
            | {"attempt": attempt, "attempts": attempt, "snoozes": 0, "blocked_by": []}
        )
        return item

    def _record(
        self,
        kind: WorkHandler[Any],
        item: CurrentItem[Any],
        link: _Link,
        options: EnqueueOptions,
        request: AttemptRequest | None = None,
    ) -> Any:
        """Run a handler, record its attempt if it succeeds, and return its result."""
        effects = AttemptEffects()
        context = HandlerContext(item, link, effects)
        encode = partial(encode_attempt_result, kind, request)
        success = build_success(copy_context().run(self._run, kind, context, encode), effects)
        result = json.loads(as_stored(success.result))
        self.attempts.append(
            RecordedAttempt(
                item.id,
                item.kind,
                self._items[item.id].payload,
                options,
                result=detach_snapshot(result)[0] if request and request.signature else result,
                usage=dict(effects.usage),
                progress=link.progress,
                follow_ups=[(each.kind, _parse_payload(each.payload)) for each in success.follow_ups],
                events=[(each.name, json.loads(as_stored(each.data))) for each in success.events],
                writes=[(each.name, json.loads(each.args)) for each in success.writes],
                run_starts=[(each.workflow, json.loads(each.start)["input"]) for each in success.run_starts],
            )
        )
        self._follow_ups.append(effects)
        return result

    def _get_item(self, item_id: UUID) -> WorkItem:
        if item_id not in self._items:
            raise PermanentError(f"This test has not enqueued item {item_id}.", code="work_item.not_found")
        return self._items[item_id]

    def _run(
        self, handler: WorkHandler[Any], context: HandlerContext[Any], encode: Callable[[object], str]
    ) -> str:
        with self._acting(is_outside_task=False), use_context(context), attempt_hooks(self._wait):
            value = handler.run(context)
            return encode(self._wait(value) if inspect.isawaitable(value) else value)

    def result(self, item_id: UUID, timeout: float | None = None) -> Any:
        if (item := self._get_item(item_id)).status in ("cancelled", "failed"):
            raise WorkFailed.from_item(item)
        if item.status == "runnable":
            raise WorkFailed(f"Item {item_id} is blocked by a dependency that has failed.", item)
        return item.result

    async def aresult(self, item_id: UUID, timeout: float | None = None) -> Any:  # noqa: ASYNC109
        return self.result(item_id)

    def get_status(self, item_id: UUID) -> str:
        return self._get_item(item_id).status

    def cancel_item(self, item_id: UUID) -> bool:
        return False

    def _check_named_steps(self) -> None:
        runs = self._runs.runs.values()
        for workflow, step_id in (*self.faults, *self.stubbed_results):
            if not any(workflow in (None, run.name) and step_id in run.steps for run in runs):
                pytest.fail(
                    f"No run of this test has the step {step_id!r}. Correct it in fail() or stub_result()."
                )


def _get_key(step: StepRef[object] | str) -> StepKey:
    return (None, step) if isinstance(step, str) else (step.workflow, step.step_id)


def _parse_payload(text: str) -> dict[str, Any]:
    given, defaults = split_defaults(json.loads(text))
    return given | defaults


@pytest.fixture(scope="session")
def runlane_event_loop() -> Iterator[asyncio.AbstractEventLoop]:
    """Provide one event loop for all async handlers in a test session, as a worker does."""
    loop = asyncio.new_event_loop()
    yield loop
    loop.close()


@pytest.fixture
def runlane_queue(runlane_event_loop: asyncio.AbstractEventLoop) -> Iterator[InlineQueue]:
    """Make enqueued tasks and started runs execute at once in the test's process (see `InlineQueue`)."""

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
    run_hooks("start", wait)
    QUEUE_OVERRIDES.append(queue)
    yield queue
    QUEUE_OVERRIDES.remove(queue)
    run_hooks("stop", wait)
    queue._check_named_steps()
