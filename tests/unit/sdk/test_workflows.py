"""Python workflows: what they compile to, the mistakes that fail at import, and runs without a server."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Generic, Literal, NewType, TypeVar
from uuid import UUID, uuid4

import pytest
from pydantic import AwareDatetime, BaseModel, Field, create_model

from runlane.registry.definitions.model import parse_definition
from runlane_sdk import (
    ApiError,
    Client,
    Decision,
    Host,
    InvalidInput,
    PermanentError,
    RunFailed,
    Workflow,
    task,
)
from runlane_sdk._discovery import find_handlers, find_workflows
from runlane_sdk._values.annotations import may_fit
from runlane_sdk.testing import InlineQueue, runlane_event_loop, runlane_queue  # noqa: F401
from tests.support.paths import ROOT


class Order(BaseModel):
    number: int
    prices: list[Decimal] = [Decimal(1), Decimal(2)]
    due: datetime = datetime(2020, 1, 1, tzinfo=UTC)


T = TypeVar("T")
Number = NewType("Number", int)


class Box(BaseModel, Generic[T]):
    content: T


class Region(Enum):
    NORTH = "north"


class Batch(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    tags: set[int] = Field(default_factory=set)
    hidden: int = Field(default=0, exclude=True)


@pytest.fixture
def flow() -> Workflow[Order]:
    return Workflow("order", Order, key="number")


@pytest.fixture
def queue(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue("runlane_queue")


def items(order: Order) -> list[Decimal]:
    return order.prices


async def charge(price: Decimal, number: int) -> str:
    return f"{number}: {price}"


def total(items: list[Decimal]) -> Decimal:
    return sum(items, Decimal())


def report(total: Decimal) -> None: ...
def misspelt(totl: Decimal) -> None: ...
def mistyped(total: str) -> None: ...
def pay(review: Decision | None = None) -> None: ...


@task
def greet(number: int, greeting: str, mark: str = "!") -> str:
    return f"{greeting} {number}{mark}"


def test_first_paragraph_of_a_docstring_names_its_step() -> None:
    flow = Workflow("documented")

    @flow.step
    def pay() -> None:
        """Charge the
        card.

        It may be declined.
        """

    @flow.step
    def plain() -> None: ...

    def wordy() -> None: ...

    wordy.__doc__ = "word " * 100
    flow.step(task(name="wordy")(wordy))

    names = [step.name for step in parse_definition(flow.definition).steps]
    assert sorted(names) == ["Charge the card.", "plain", ("word " * 40)[:-1] + "…"]


def test_every_kind_of_step_compiles_to_a_valid_definition() -> None:
    flow = Workflow("all", Order, key="number", timeout=timedelta(hours=1), on="emitted:order.placed")
    listed = flow.step(items)
    charged = flow.for_each(listed, tolerance="50%", fail_fast=True)(charge)
    review = flow.approval("review", "Sure?", needs=[charged], prevent_self_approval=True)
    note = flow.receive("note", str, any_of=[charged, review])
    flow.step(
        greet, needs=[flow.wait("due", until="due", needs=[note])], when="always", config={"greeting": "Hi"}
    )

    @flow.undo(charged)
    def refund(price: Decimal, result: str | None) -> None: ...

    steps = {step.step_id: step for step in parse_definition(flow.definition).steps}

    assert steps["charge"].arguments == {"price": "$element", "number": "$input.number"}
    assert steps["refund"].arguments == {"price": "$element", "result": "$result"}
    assert steps["refund"].handles_unknown
    assert [steps[key].condition for key in ("note", "greet")] == ["any", "always"]


@pytest.mark.parametrize(
    ("mistake", "remedy"),
    [
        (lambda flow: flow.step(misspelt), "Did you mean 'total'"),
        (lambda flow: flow.step(mistyped), "takes 'total' as str, but gets decimal.Decimal"),
        (lambda flow: flow.step(total), "defined twice"),
        (lambda flow: flow.step(report, needs=["total"]), "Pass an earlier step"),
        (lambda flow: flow.step(report, when="always"), "Add `| None`"),
        (lambda flow: flow.step(report, any_of=list(flow.steps.values())), "Add `| None`"),
        (lambda flow: flow.step(report, retries=3), "no option retries="),
        (lambda flow: flow.step(report, config={"mode": 1}), "no parameter 'mode'"),
        (lambda flow: flow.step(greet, config={"greeting": 1}), "has 1 for 'greeting'"),
        (lambda flow: (flow.step(pay), flow.approval("review")), "Define it above that"),
        (lambda flow: [flow.step(report, step_id=each) for each in ("a-b", "a_b")], "has the task"),
        (lambda flow: flow.undo(flow.steps["total"], tolerance=1)(report), "Remove tolerance="),
        (lambda _: Workflow("batch", Batch, cron="@daily"), "Give ['id'] a default"),
        (lambda flow: flow.step(greet, max_attempts=3), "Move max_attempts= to its @task"),
        (lambda flow: flow.for_each(flow.steps["total"])(charge), "returns a list"),
        (lambda flow: flow.for_each(Host)(charge), "takes 'price' as decimal.Decimal"),
        (lambda flow: flow.wait("pause", "1 week"), "Write it like 30s"),
        (lambda flow: flow.wait("pause", until="number"), "but gets int"),
        (lambda flow: flow.step(report, tolerance="10 %"), "a percentage such as '10%'"),
        (lambda flow: [flow.approval(f"gate{number}") for number in range(99)], "at most 100"),
        (lambda flow: flow.step(greet, config={"greeting": "ftp://a:b@c"}), "looks like a credential"),
        (lambda flow: flow.step(pay, when="always"), "List the steps that this one follows"),
        (lambda flow: flow.approval("late", needs=[flow.undo(flow.steps["total"])(report)]), "runs last"),
        (lambda flow: flow.for_each("number")(charge), "Annotate that field as a list"),
        (lambda _: Workflow("paid", on="order.paid").step(pay), "write emitted:NAME"),
        (lambda _: Workflow("daily", cron="0 6 * *"), "needs five fields"),
        (lambda _: Workflow("daily", cron="0 6 30 2 *"), "would never fire"),
        (lambda _: Workflow("daily", cron="@daily", time_zone="Berlin"), "Use an IANA name"),
        (lambda _: Workflow("order", Order, key="id"), "Name a required str"),
        (lambda _: Workflow("order", Order, cron="@daily"), "Give ['number'] a default"),
    ],
)
def test_mistake_fails_at_import(
    flow: Workflow[Order], mistake: Callable[[Any], object], remedy: str
) -> None:
    flow.step(items)
    flow.step(total)

    with pytest.raises(InvalidInput) as raised:
        mistake(flow)

    assert remedy in str(raised.value)


@pytest.mark.parametrize(
    ("given", "wanted", "fits"),
    [
        (int, float, True),
        (list[int], list[Any], True),
        (Literal["a"], str, True),
        (datetime, AwareDatetime, True),
        (Order, Order | None, True),
        (create_model("Rush", __base__=Order), Order, True),
        (create_model("Gift", __base__=Order, card=(str, "")), Order, False),
        (Box[Number], Box[int], True),
        (Box[int], Box[Any], True),
        (Box[int], Box[str], False),
        (Literal["a"], Literal["a", "b"], True),
        (Literal["a"], int, False),
        (None, Literal["a"], False),
        (Number, str, False),
        (AwareDatetime, int, False),
        (tuple[Order, ...], Sequence[Order], True),
        (tuple[Order, ...], Sequence[int], False),
        (Order | None, Order, False),
        (list[int], list[str], False),
        (dict[str, int], Order, False),
    ],
)
def test_only_a_provably_wrong_type_is_refused(given: object, wanted: object, fits: bool) -> None:
    assert may_fit(given, wanted) is fits


def test_signature_follows_the_types_of_a_result_but_not_its_documentation() -> None:
    def sign(**fields: Any) -> str:
        def price() -> None: ...

        price.__annotations__["return"] = create_model("Price", **fields)
        return task(name="price")(price).signature

    assert sign(title=(str, "a")) == sign(title=(str, Field("b", description="Its name.")))
    assert len({sign(), sign(title=(str, "a")), sign(title=(int, 1)), sign(title=(str, ...))}) == 4
    assert sign(a=Literal[1, 2], b=int | str) == sign(b=str | int, a=Literal[2, 1])
    assert sign(a=tuple[int, str]) != sign(a=tuple[str, int])
    old, renamed, changed = (
        sign(line=create_model(name, part=create_model(f"{name}Part", size=size)))
        for name, size in (("Line", int), ("Row", int), ("Line", str))
    )
    assert old == renamed != changed


@pytest.mark.filterwarnings("ignore:Default value")
def test_defaults_belong_to_the_version_unless_json_would_change_them(flow: Workflow[Order]) -> None:
    @flow.step(timeout="1m")
    def bill(unit: str = "cents", pair: Any = (1, 2), log: Any = print) -> None: ...

    @flow.undo(bill)
    def refund(unit: str) -> None: ...

    assert bill.document["config"] == refund.document["config"] == {"unit": "cents"}


def test_all_steps_get_the_input_that_the_caller_had(queue: InlineQueue) -> None:
    flow = Workflow("batch", Batch)

    @flow.step
    def compare(id: UUID, tags: set[int], batch: Batch | None = None) -> bool:  # noqa: A002
        return batch == Batch(id=id, tags=tags)

    assert flow.start().result(compare)
    assert Client().start_run("batch", input={"id": uuid4()}).results["compare"]
    assert flow.definition["input_schema"]["required"] == ["id"]
    with pytest.raises(InvalidInput, match=r"input\.hidden"):
        flow.start(Batch(hidden=5))


@pytest.mark.parametrize("key", [uuid4(), Region.NORTH, datetime(2030, 1, 1, tzinfo=UTC)])
def test_run_is_found_by_a_key_of_any_type(queue: InlineQueue, key: Any) -> None:
    flow = Workflow("keyed", create_model("Keyed", id=type(key)), key="id")
    flow.wait("pause", "1s")

    assert flow.start(flow.input_type(id=key)) == flow.find(key)


@pytest.mark.parametrize(
    ("key_type", "first", "second", "is_same"),
    [
        (UUID, "AB" * 16, str(UUID("ab" * 16)), True),
        (datetime, "2030-01-01T01:00:00+01:00", "2030-01-01T00:00:00Z", True),
        (str, "AB" * 16, "ab" * 16, False),
    ],
)
def test_spellings_of_one_value_are_one_key(key_type: Any, first: str, second: str, is_same: bool) -> None:
    flow = Workflow("keyed", create_model("Keyed", id=key_type), key="id")
    flow.wait("pause", "1s")

    keys = {parse_definition(flow.definition).prepare_start({"id": each})[1] for each in (first, second)}

    assert (keys == {f"keyed/{second}"}) is is_same


def test_step_with_a_wrong_result_fails_and_is_undone(flow: Workflow[Order], queue: InlineQueue) -> None:
    @flow.step
    def book() -> str:
        return 5  # type: ignore[return-value]

    @flow.undo(book)
    def release(result: str | None) -> None: ...

    assert flow.start(Order(number=7)).wait().statuses == {"book": "failed", "release": "completed"}


def test_equal_set_in_another_order_is_the_same_value(flow: Workflow[Order], queue: InlineQueue) -> None:
    note = flow.receive("note", Batch)
    run = flow.start(Order(number=7))
    first = Batch(tags={0, 8})
    second = first.model_copy(update={"tags": {*reversed(list(first.tags))}})
    assert list(first.tags) != list(second.tags)

    run.send(note, first)
    run.send(note, second)

    with pytest.raises(ApiError, match="another value"):
        run.send(note, Batch(id=first.id, tags={0}))


def test_steps_of_two_workflows_are_not_confused(flow: Workflow[Order], queue: InlineQueue) -> None:
    other = Workflow("other", Order)
    flow.step(items)
    queue.fail(foreign := other.step(items), OSError())

    assert [each.start(Order(number=7)).status() for each in (flow, other)] == ["completed", "failed"]
    with pytest.raises(InvalidInput, match="belongs to the workflow 'other'"):
        flow.find(7).result(foreign)


def test_step_has_no_api_key_in_a_test_either(flow: Workflow[Order], queue: InlineQueue) -> None:
    @flow.step
    def look() -> None:
        flow.find(7)

    with pytest.raises(RunFailed, match="A task does not use RUNLANE_API_KEY"):
        flow.start(Order(number=7)).result(look)


def test_workflows_in_a_list_are_loaded(flow: Workflow[Order], monkeypatch: pytest.MonkeyPatch) -> None:
    flow.step(items)
    monkeypatch.setitem(sys.modules, "listed", SimpleNamespace(flows=[flow]))

    assert find_workflows(["listed"]) == (flow.spec,)
    assert list(find_handlers(["listed"])) == ["order.items"]


async def test_results_keep_their_types(flow: Workflow[Order], queue: InlineQueue) -> None:
    charged = flow.for_each(flow.step(items))(charge)
    added = flow.step(total, needs=[flow.wait("pause", "300d")])
    greeted = flow.step(greet, config={"greeting": "Hi"})

    run = await flow.astart(Order(number=7))

    assert await run.aresult(added) == Decimal(3)
    assert run.result(charged) == ["7: 1", "7: 2"]
    assert run.result(greeted) == "Hi 7!"
    assert flow.start(Order(number=7)) == flow.find(7) == run
    assert flow.start(Order(number=7), reuse=False) != run


@pytest.mark.parametrize(
    ("error", "times", "refunds"),
    [(OSError(), 1, [None, "7: 2"]), (PermanentError("Declined"), 1, ["7: 2"]), (ConnectionError(), 2, [])],
)
def test_supplied_failure_is_retried_or_undone(
    flow: Workflow[Order], queue: InlineQueue, error: Exception, times: int, refunds: list[object]
) -> None:
    charged = flow.for_each(flow.step(items))(charge)

    @flow.undo(charged)
    def refund(result: str | None) -> None: ...

    queue.fail(charged, error, times=times)

    assert flow.start(Order(number=7)).status() == ("failed" if refunds else "completed")
    assert [each.payload["result"] for each in queue.attempts if each.kind == "order.refund"] == refunds


def test_undo_that_needs_a_result_is_owed_after_a_crash(flow: Workflow[Order], queue: InlineQueue) -> None:
    listed = flow.step(items)

    @flow.undo(listed)
    def drop(result: list[Decimal]) -> None: ...

    queue.fail(listed, OSError("The disk is gone."), after_effect=True)

    with pytest.raises(RunFailed, match=r"The disk is gone.*Owed undos: drop"):
        flow.start(Order(number=7)).result(listed)
    assert [each.kind for each in queue.attempts] == ["order.items"]


def test_run_waits_for_its_value_until_the_test_lets_it_time_out(
    flow: Workflow[Order], queue: InlineQueue
) -> None:
    note = flow.receive("note", int)
    run = flow.start(Order(number=7))
    with pytest.raises(TimeoutError, match="The run waits for: note"):
        run.result(note)
    with pytest.raises(InvalidInput, match="is no int"):
        run.send(note, "soon")  # type: ignore[misc]

    queue.time_out(run, note)

    with pytest.raises(ApiError, match="already ended"):
        run.send(note, 1)


def test_optional_value_is_none_after_its_timeout(flow: Workflow[Order], queue: InlineQueue) -> None:
    note = flow.receive("note", int, optional=True)
    run = flow.start(Order(number=7))

    queue.time_out(run, note)

    assert run.result(note) is None


def test_function_is_called_for_each_host_of_a_scan(queue: InlineQueue) -> None:
    flow = Workflow("owners")

    @flow.for_each(Host, needs=[flow.scan("noop")])
    def name(host: Host) -> str:
        return host.value

    queue.inventory.append(Host(id=uuid4(), value="a.test", addresses=[], tags=[]))

    assert flow.start().result(name) == ["a.test"]
    assert parse_definition(flow.definition).needs_targets


def test_definition_in_yaml_runs_too(queue: InlineQueue, tmp_path: Path) -> None:
    path = tmp_path / "hello.yaml"
    path.write_text(f"""
name: hello
steps:
  first: {{run: "task:{greet.kind.name}", config: {{greeting: Hi}}}}
  second: {{run: "task:{greet.kind.name}", needs: first, arguments: {{greeting: first}}}}
""")
    queue.save_definition(path)

    assert Client().start_run("hello", input={"number": 1}).results["second"] == "Hi 1! 1!"
    assert parse_definition(path.read_text()).steps[1].arguments == {"greeting": "first"}


@pytest.mark.ci
@pytest.mark.parametrize(("example", "count"), [("orders", 12), ("composition", 8)])
def test_example_passes_its_stories_with_only_the_sdk(example: str, count: int) -> None:
    script = "import sys, pytest; sys.modules['runlane'] = None; sys.exit(pytest.main(sys.argv[1:]))"
    options = ["-c", os.devnull, "--rootdir", ".", "-p", "runlane_sdk.testing", "-p", "no:cacheprovider"]
    command = [sys.executable, "-c", script, "--disable-plugin-autoload", *options]

    done = subprocess.run(command, cwd=ROOT / "examples" / example, capture_output=True, text=True)

    assert f" {count} passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.slow
def test_strict_mypy_accepts_the_order_example_and_rejects_wrong_types(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "examples/orders", tmp_path, dirs_exist_ok=True)
    (tmp_path / "wrong.py").write_text("""from shop import checkout, payment, reserve, review, ship
run = checkout.start("7")
run.send(payment, "ch_1")
run.send(review, True)
run.result(ship) + 1
run.result(reserve)[0].upper()
""")

    done = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", "."], cwd=tmp_path, capture_output=True, text=True
    )

    errors = set(re.findall(r"^(\S+): error", done.stdout, re.MULTILINE))
    assert errors == {f"wrong.py:{line}" for line in range(2, 7)}, done.stdout
