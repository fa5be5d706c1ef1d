"""The decorators, handler discovery and the pytest helper."""

import asyncio
import json
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from decimal import Decimal
from pathlib import Path
from types import ModuleType
from typing import Annotated, Any, assert_type
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, SecretStr

from runlane_sdk import (
    ApiError,
    Client,
    InvalidInput,
    JobResult,
    Limit,
    NotConfigured,
    Payload,
    PermanentError,
    Skip,
    WorkFailed,
    WorkKind,
    current_context,
    current_step,
    handler,
    task,
    testing,
)
from runlane_sdk._discovery import find_handlers
from runlane_sdk._transport.protocol import build_failure
from runlane_sdk._transport.rest import parse_sse
from runlane_sdk.models import Run, RunStep
from runlane_sdk.steps import StepTask
from runlane_sdk.testing import InlineQueue
from tests.support.guides import read_examples
from tests.support.paths import ROOT
from tests.support.work import atomic_handlers, everyday_tasks

runlane_queue, runlane_event_loop = testing.runlane_queue, testing.runlane_event_loop


class Order(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    day: date


@task
def echo(
    order: Order, /, json: bytes = b"", *, copy: Annotated[int, Field(gt=0)] = 1
) -> tuple[Order, bytes, int]:
    return order, json, copy


@task(name="renamed")
async def loop_id() -> int:
    current_context().progress("half", 1, 2)
    return id(asyncio.get_running_loop())


def test_arguments_and_results_keep_their_types(runlane_queue: InlineQueue) -> None:
    order = Order(day=date.min)

    result = assert_type(echo.enqueue(order, b"\xff").result(), tuple[Order, bytes, int])

    assert result == echo(order, b"\xff") == (order, b"\xff", 1)
    assert runlane_queue.attempts[0].payload.keys() == {"order", "json", "copy"}


def test_result_of_the_wrong_type_is_explained(runlane_queue: InlineQueue) -> None:
    @task(name="mistyped")
    def mistyped(value: Any) -> int:
        return value  # type: ignore[no-any-return]

    with pytest.raises(InvalidInput, match="return annotation: Input should be a valid integer"):
        mistyped.enqueue("many").result()


def test_threads_of_a_task_share_its_context(runlane_queue: InlineQueue) -> None:
    @task(name="fan_out")
    def fan_out() -> None:
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(lambda _: current_context().use(pages=1), range(100)))

    fan_out.enqueue()

    assert runlane_queue.attempts[0].usage == {"pages": 100}
    with pytest.raises(RuntimeError, match="No handler is running"):
        current_context()


def test_invalid_argument_is_named() -> None:
    with pytest.raises(InvalidInput, match="copy: Input should be greater than 0"):
        echo.enqueue(Order(day=date.min), copy=0)


async def test_async_tasks_share_a_loop_in_an_async_test(runlane_queue: InlineQueue) -> None:
    assert assert_type(loop_id.enqueue().result(), int) == loop_id.enqueue().result()
    assert [(each.kind, each.progress) for each in runlane_queue.attempts] == [
        ("renamed", [("half", 1, 2)])
    ] * 2


def test_worker_functions_can_be_stubbed(runlane_queue: InlineQueue) -> None:
    runlane_queue.stub(atomic_handlers.LOAD, lambda args: atomic_handlers.Document(args.name, b"abc"))

    runlane_queue.enqueue(atomic_handlers.copy, atomic_handlers.Copy(name="a"))

    assert runlane_queue.attempts[0].writes == [("save", {"name": "a", "body": "Y2Jh"})]


def test_step_can_be_stubbed(runlane_queue: InlineQueue) -> None:
    @task(name="shop.read_step")
    def read_step(name: str) -> list[Any]:
        step = current_step()
        return [step.input, step.upstream, step.result(name), [job.host for job in step.results("each")]]

    jobs = [JobResult(subject_id=uuid4(), host=host) for host in "ab"]
    runlane_queue.stub_step(input={"n": 1}, results={"once": [7], "each": jobs}, upstream={"bad": "failed"})

    statuses = {"once": "completed", "each": "completed", "bad": "failed"}
    assert read_step.enqueue("once").result() == [{"n": 1}, statuses, [7], ["a", "b"]]
    for name, words in {"each": "no single result", "bad": "no single result", "x": "not upstream"}.items():
        with pytest.raises(PermanentError, match=words):
            read_step.enqueue(name)


def test_step_result_without_annotation_keeps_its_types(runlane_queue: InlineQueue) -> None:
    stored = json.loads(task(name="a")(lambda: None).encode_result({"day": date.min}))
    runlane_queue.stub_step(results={"first": {"day": date.min}})
    read = task(name="b")(lambda: repr(current_step().result("first")))
    steps = [RunStep(step_id="first", status="completed", result=stored)]

    assert read.enqueue().result() == repr({"day": date.min})
    assert Run.model_construct(steps=steps).results == {"first": {"day": date.min}}


def test_stubbed_results_keep_their_types_by_name_and_by_task(runlane_queue: InlineQueue) -> None:
    @task(name="shop.price")
    def price() -> Decimal:
        return Decimal(1)

    @task(name="shop.double")
    def double() -> list[str]:
        step = current_step()
        values = [assert_type(step.result(price), Decimal), step.result("price"), step.result("price", str)]
        return [*(str(each * 2) for each in values), step.result("orders")[0].day.isoformat()]

    runlane_queue.stub_step(results={price: Decimal("12.50"), "orders": [Order(day=date.min)]})

    assert double.enqueue().result() == ["25.00", "25.00", "12.5012.50", "0001-01-01"]


def test_result_of_a_task_that_is_not_imported_is_never_of_the_wrong_type() -> None:
    foreign = StepTask(name="other.price", result_type="decimal.Decimal")

    assert foreign.decode("1.5", Decimal) == Decimal("1.5")
    assert StepTask(name="other.count").decode([1]) == [1]
    with pytest.raises(InvalidInput, match=r"returns decimal\.Decimal, but this worker has not imported it"):
        foreign.decode("1.5")


@pytest.mark.parametrize(
    ("annotation", "is_needed"),
    [(list[dict[str, int | None]], False), (None, False), (dict[int, str], True), (list[Decimal], True)],
)
def test_kind_tells_whether_its_result_needs_the_annotation(annotation: object, is_needed: bool) -> None:
    def function() -> None: ...

    function.__annotations__["return"] = annotation

    assert bool(task(name="a")(function).kind.spec.result_type) is is_needed


def test_skip_ends_an_item_and_its_dependents_but_not_its_caller(runlane_queue: InlineQueue) -> None:
    @task(name="shop.decline")
    def decline() -> None:
        loop_id.follow_up()
        raise Skip("Paid already.")

    @task(name="shop.caller")
    def caller() -> str:
        return loop_id.using(after=[decline.enqueue()]).enqueue().status()

    assert caller.enqueue().result() == "cancelled"
    with pytest.raises(WorkFailed, match=r"was skipped\. Paid already"):
        decline.enqueue().result()
    runlane_queue.run_follow_ups()
    assert [each.kind for each in runlane_queue.attempts] == ["shop.caller"]


def test_skip_does_not_hide_an_error_beside_it() -> None:
    (caused := RuntimeError()).__cause__ = Skip()
    errors = [Skip(), ExceptionGroup("", [Skip()]), ExceptionGroup("", [Skip(), KeyError()]), caused]

    assert [build_failure(each, retry_on=(Exception,)).is_skip for each in errors] == [
        True,
        True,
        False,
        False,
    ]


def test_defaults_are_sent_unless_json_would_change_them(runlane_queue: InlineQueue) -> None:
    missing = object()

    @task(name="shop.defaults")
    def defaults(a: Any = missing, b: Any = ("x",), c: Decimal = Decimal(1), d: float = 2) -> bool:
        return a is missing and b == ("x",)

    assert defaults.enqueue().result()
    assert runlane_queue.attempts[0].payload == {"c": "1", "d": 2}


def test_repeated_dependency_is_refused_everywhere(runlane_queue: InlineQueue) -> None:
    @task(name="shop.repeat")
    def repeat(by_key: bool) -> None:
        first, second = (loop_id.using(key="k").follow_up() for _ in range(2))
        loop_id.using(after=[first, second if by_key else first]).follow_up()

    for by_key in (False, True):
        with pytest.raises(InvalidInput, match="listed twice"):
            repeat.enqueue(by_key)
    with pytest.raises(InvalidInput, match="listed twice"):
        loop_id.using(after=[loop_id.enqueue()] * 2).enqueue()


def test_default_client_never_reaches_the_api_under_the_fixture(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RUNLANE_API_URL", "http://127.0.0.1:9")
    monkeypatch.setenv("RUNLANE_API_KEY", "key")
    made_at_import = Client()
    request.getfixturevalue("runlane_queue")

    for client in (made_at_import, Client()):
        item = client.enqueue("renamed", key="k")
        found = client.find_item("k")

        assert found == client.get_item(item.id)
        assert (found.status, client.result(item.id)) == ("done", item.result())
        assert not client.cancel_item(item.id)
        with pytest.raises(NotConfigured, match="runlane_queue"):
            client.emit("paid")
        with pytest.raises(LookupError, match=r"inventory\.read"):
            list(client.hosts())


def test_input_of_a_run_is_converted_to_json(monkeypatch: pytest.MonkeyPatch) -> None:
    client, bodies = Client("http://127.0.0.1:9", "key"), list[Any]()

    def post(_path: str, body: object, **_options: object) -> dict[str, str]:
        bodies.append(body)
        return {"run_id": ""}

    monkeypatch.setattr(client, "post", post)
    monkeypatch.setattr(client, "get_run", str)
    client.start_run(input={"day": date.min})

    assert bodies[0]["input"] == {"day": "0001-01-01"}
    with pytest.raises(InvalidInput, match="token"):
        client.start_run(input={"token": SecretStr("a")})


def test_task_is_pickled_by_name() -> None:
    assert pickle.loads(pickle.dumps(echo)) is echo  # noqa: S301
    assert echo.using(priority=1) is not echo


def test_annotation_that_is_missing_at_run_time_is_named() -> None:
    def export(rows: Any) -> None: ...

    export.__annotations__["rows"] = "Rows[int]"
    with pytest.raises(InvalidInput, match=r"export is annotated with Rows.*TYPE_CHECKING"):
        task(name="a")(export)


def test_task_in_a_class_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "shop", shop := ModuleType("shop"))
    vars(shop)["Billing"] = type("Billing", (), {"a": staticmethod(echo), "b": loop_id})

    assert list(find_handlers(["shop"]).values()) == [echo, loop_id]


def test_examples_in_the_guide_run(runlane_queue: InlineQueue) -> None:
    names: dict[str, Any] = {"__name__": "shop"}
    exec(read_examples("tasks/atomic-effects"), names)  # noqa: S102

    names["bill"].enqueue("ada", 5)

    (attempt,) = runlane_queue.attempts
    assert attempt.follow_ups == [("shop.send_letter", {"to": "ada", "copies": 1})]
    assert attempt.events == [("invoice.created", {"customer": "ada"})]
    assert attempt.writes[0][1][1:] == ["ada", 5]


@pytest.mark.parametrize(
    ("page", "name", "arguments"),
    [
        ("at-most-once", "charge", [8]),
        ("context", "print_pages", [["one"]]),
        ("names", "purge", []),
        ("order", "post_entry", ["ada", 5]),
        ("periodic", "send_newsletter", []),
        ("retries", "fetch_rate", ["EUR"]),
    ],
)
def test_opening_example_of_a_guide_runs(
    runlane_queue: InlineQueue,
    page: str,
    name: str,
    arguments: list[object],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    names: dict[str, Any] = {"__name__": "shop"}
    exec(read_examples(f"tasks/{page}"), names)  # noqa: S102

    names[name].enqueue(*arguments).result()

    assert runlane_queue.attempts[-1].kind.endswith(name)


def test_variadic_arguments_keep_their_types(runlane_queue: InlineQueue) -> None:
    @task(name="shop.send")
    def send(first: int, *days: date, **named: date) -> list[int]:
        return [first, *(each.year for each in (*days, *named.values()))]

    assert send.enqueue(7, date.min, json=date.max).result() == [7, 1, 9999]
    assert send.enqueue(7).result() == [7]
    assert runlane_queue.attempts[0].payload == {"first": 7, "days": ["0001-01-01"], "json": "9999-12-31"}


class Note(BaseModel, extra="ignore"):
    orders: dict[str, list[Order]] = {}


def test_open_payload_rejects_a_field_that_a_nested_model_would_drop() -> None:
    @task(name="variadic")
    def variadic(**orders: Order) -> None: ...
    @task(name="lenient")
    def lenient(note: Note) -> None: ...
    @task(name="subscriber", on="job.failed")
    def subscriber(event: Order, order: Order | None = None) -> None: ...

    order = {"day": "2026-01-01"}
    cases = [
        (variadic.kind, {"first": order}),
        (lenient.kind, {"note": {"unknown": 1, "orders": {"a": [order]}}}),
        (subscriber.kind, {"event": {**order, "unknown": 1}, "order": order}),
    ]
    for kind, payload in cases:
        assert "unknown" not in kind.parse(json.dumps(payload)).model_dump_json()

    order["coupon"] = "new"
    for kind, payload in cases:
        with pytest.raises(InvalidInput, match="Order has no field 'coupon'"):
            kind.parse(json.dumps(payload))


def test_prepared_call_has_a_copy_of_its_arguments(runlane_queue: InlineQueue) -> None:
    order = Order(day=date.min)
    enqueue = echo.prepare(order)
    order.day = date.max

    assert runlane_queue.attempts == []
    assert enqueue().result()[0].day == date.min


def test_follow_ups_run_on_request(runlane_queue: InlineQueue) -> None:
    everyday_tasks.fan_out.enqueue(3)

    runlane_queue.run_follow_ups()

    assert [each.result for each in runlane_queue.attempts] == [None, 0, 1, 4, [4, 1, 0]]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"per": "c", "concurrency": 1}, "one of its parameters"),
        ({"per": "a"}, "no limit"),
        ({"ordered": True}, "Set per="),
        ({"limits": Limit(name="a", rate="1/day", per_key=True)}, "Set per="),
        ({"ordered": True, "per": "a", "concurrency": 2}, "Remove concurrency=2"),
        ({"limits": [Limit(name="a", rate="1/day"), Limit(name="a", rate="1/hour")]}, "its own name"),
        ({"rate": "10/m"}, "'10/m' is not .* like '10/minute'"),
        ({"max_retries": 3}, "no option max_retries=.* max_attempts"),
        ({"cron": "@daily"}, "a default"),
        ({"on": "job.failed"}, "one required"),
        ({"retry_on": "KeyError"}, "exception classes"),
    ],
)
def test_unusable_options_are_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidInput, match=message):
        task(name="a", **options)(lambda a, b: None)


def test_key_can_be_a_field_of_a_model() -> None:
    def ship(order: Order) -> None: ...

    assert task(name="a", per="order.day", ordered=True)(ship).kind.concurrency == 1
    with pytest.raises(InvalidInput, match=r"\['id', 'day'\]"):
        task(name="a", per="order.date", ordered=True)(ship)


def test_unusable_functions_are_rejected() -> None:
    with pytest.raises(InvalidInput, match="not yield"):
        task(name="a")(lambda: (yield))
    functions: list[Any] = [lambda: None, lambda a, b: None, 7]
    for function in functions:
        with pytest.raises(InvalidInput, match="one argument"):
            handler(WorkKind(name="a", payload=Payload))(function)


def test_kind_with_two_handlers_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "shop", shop := ModuleType("shop"))
    vars(shop).update(first=echo, alias=[echo])
    assert find_handlers(["shop", "shop"]) == {f"{__name__}.echo": echo}

    vars(shop).update(second=task(name=echo.kind.name)(lambda: None))
    with pytest.raises(InvalidInput, match=r"shop\.alias and shop\.second"):
        find_handlers(["shop"])


def test_event_data_may_span_chunks_and_contain_unicode_line_separators() -> None:
    stream = "event: event\r\nid: 7\ndata: a\u2028b\n\n".encode()

    assert list(parse_sse(bytes([byte]) for byte in stream)) == [("event", "7", "a\u2028b")]


def test_built_in_handler_process_imports_no_server_library() -> None:
    from runlane.work.registry import BUILT_IN_MODULES

    imports = ", ".join(["sys", "runlane_sdk.runner.child", *BUILT_IN_MODULES])
    program = f"import {imports}; from runlane_sdk import *; print(*sys.modules)"

    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()

    assert {"sqlalchemy", "asyncpg", "temporalio", "httpx2", "structlog"} & set(modules) == set()


def test_server_never_requires_the_unpublished_sdk() -> None:
    for path in (
        ROOT / "pyproject.toml",
        ROOT / "Dockerfile",
        *ROOT.glob("*.lock"),
        *ROOT.glob("deploy/*.lock"),
    ):
        assert "runlane-sdk" not in path.read_text(), path


def test_sets_are_stored_in_one_order_and_lists_in_their_own() -> None:
    """The server compares the payloads of two calls with one key, and a set's order differs by process."""

    @task(name="tag")
    def tag(names: set[str], groups: list[frozenset[int]], order: list[str]) -> None: ...

    letters = list("abcdefghijklmnop")
    arguments = {"names": set(letters), "groups": [frozenset({8, 1})], "order": letters[::-1]}
    payload = tag.kind.payload.model_validate(arguments)

    assert tag.kind.dump(payload) == {"names": letters, "groups": [[1, 8]], "order": letters[::-1]}


@pytest.mark.usefixtures("runlane_queue")
def test_fixture_refuses_a_key_with_other_arguments() -> None:
    @task(name="count")
    def count(number: int) -> int:
        return number

    keyed = count.using(key="a")
    assert keyed.enqueue(1).id == keyed.enqueue(number=1).id

    with pytest.raises(ApiError, match="already belongs to a different work item"):
        keyed.enqueue(2)
