"""Which steps of an open run wait for other code, in fan-outs, timers, children and loops."""

from dataclasses import replace
from typing import Any
from uuid import uuid4

import pytest

from runlane.registry.compatibility.step_fit import RunData, RunFit, StoredResult
from tests.support.registry.deployment_engines import InlineEngine
from tests.support.registry.deployments import change

type Changes = list[tuple[str, str]]

MODELS = """
from datetime import datetime

class Item(BaseModel):
    count: int

class Order(BaseModel):
    name: str
    #order

payment = Workflow("payment", Item)

@payment.step
def pay(count: int) -> int: ...

flow = Workflow("flow", Order)
"""
FAN_OUT = """
@flow.step
def items() -> list[Item]: ...

@flow.step
def aside() -> int: ...

@flow.for_each(items)
def pack(item: Item) -> int: ...

@flow.step
def ship(pack: list[int]) -> None: ...
"""
TIMER = """
@flow.step
def due() -> datetime: ...

flow.wait("pause", until=due)
"""
CHILD = """
@flow.step
def pick() -> Item: ...

flow.child("paid", payment, input=pick)
"""
LOOP = """
tick = flow.receive("tick", int)

@flow.repeat(needs=[tick])
def renew() -> Order | None: ...
"""


def stored(value: object, task: str | None = None, **fields: Any) -> StoredResult:
    return StoredResult(uuid4(), value, release="1", task=task, **fields)


async def explain(
    source: str, changes: Changes, *, converts: tuple[str, ...] = (), **fields: Any
) -> dict[str, str]:
    """Return why the changed code cannot execute steps of a run, in which those with `results` have ended."""
    with InlineEngine.open() as engine:
        for number, text in enumerate((MODELS + source, change(MODELS + source, *changes)), 1):
            await engine.deploy(number, {"flow": text, "payment": ""})
        code = replace(engine.releases["2"], conversions={"flow": converts})
        releases = {**engine.releases, "2": code}
    definition = releases["1"].workflows["flow"]
    remaining = [each for each in definition["jobs"] if each not in fields.get("results", ())]
    run = RunData(definition, "1", {"name": "ada"}, remaining, is_looping="repeat" in definition)
    fit = RunFit(replace(run, **fields), code, releases)
    return {step_id: str(misfit) for step_id, misfit in fit.list_misfits()}


def assert_reasons(found: dict[str, str], expected: dict[str, str]) -> None:
    assert found.keys() == expected.keys(), found
    assert all(reason in found[step_id] for step_id, reason in expected.items()), found


@pytest.mark.parametrize(
    ("changes", "reasons"),
    [
        ([("ship(", "ship(items: list[Item], name: str, order: Order, ")], {}),
        ([("ship(", "ship(aside: int, ")], {"ship": "'aside', which this run does not wait for"}),
        ([("#order", "tip: int"), ("ship(", "ship(tip: int, ")], {"ship": "input.tip"}),
        ([("#order", "tip: int = 0"), ("ship(", "ship(tip: int, ")], {}),
        (
            [("for_each(items)", "step"), ("item: Item", ""), ("pack: list[int]", "pack: int")],
            {"pack": "now runs once", "ship": "is a list of results"},
        ),
    ],
)
async def test_new_parameter_needs_a_source_that_the_run_has(
    changes: Changes, reasons: dict[str, str]
) -> None:
    results = {"items": [stored([{"count": 1}], "flow.items")]}

    assert_reasons(await explain(FAN_OUT, changes, results=results), reasons)


@pytest.mark.parametrize(("counts", "named"), [([1, 2], []), ([1, 20], ["pack"]), ([20, 1], ["pack"])])
async def test_every_element_of_a_fan_out_has_to_fit(counts: list[int], named: list[str]) -> None:
    results = {"items": [stored([{"count": count} for count in counts], "flow.items")]}
    changes = [("    count: int", "    count: int = Field(le=10)")]

    assert list(await explain(FAN_OUT, changes, results=results)) == named
    assert await explain(FAN_OUT, changes, results=results, converts=("items",)) == {}


@pytest.mark.parametrize(("parameter", "named"), [("int", ["ship"]), ("int | None", [])])
async def test_result_that_is_missing_needs_a_parameter_that_takes_none(
    parameter: str, named: list[str]
) -> None:
    source = change(FAN_OUT, ("\ndef ship(pack: list[int]", "(when='always')\ndef ship(aside: int | None"))
    changes = [("(when='always')", ""), ("aside: int | None", f"aside: {parameter}, fee: int = 1")]
    skipped = {"aside": [stored(None, is_completed=False)]}

    assert list(await explain(source, changes, results=skipped)) == named
    assert await explain(source, changes, results={"aside": [stored(1, "flow.aside")]}) == {}


@pytest.mark.parametrize(
    ("source", "changes", "named"),
    [
        (TIMER, [("-> datetime", "-> int"), ('flow.wait("pause", until=due)', "")], "due"),
        (TIMER, [("-> datetime", "-> int"), ("until=due", '"1s", needs=[due]')], "due"),
        (TIMER, [("due()", "due(days: int = 1)"), ('flow.wait("pause", until=due)', "")], None),
        (CHILD, [("-> Item", "-> Order"), ('flow.child("paid", payment, input=pick)', "")], "pick"),
        (CHILD, [("    count: int", "    count: int\n    tax: int")], None),
    ],
)
async def test_step_keeps_its_result_type_for_the_server_unless_the_new_code_uses_it_alike(
    source: str, changes: Changes, named: str | None
) -> None:
    reasons = {named: "needs the result as the run's release declares it"} if named else {}

    assert_reasons(await explain(source, changes), reasons)


async def test_child_is_judged_with_its_parent_only_until_it_has_started() -> None:
    results = {"pick": [stored({"count": 1}, "flow.pick")]}
    changes = [("def pay(", "def debit(")]

    assert_reasons(await explain(CHILD, changes, results=results), {"paid": "'pay' of the child payment"})
    assert await explain(CHILD, changes, results=results, started=["paid"]) == {}


async def test_run_without_a_release_waits_only_at_steps_with_other_types() -> None:
    found = await explain(FAN_OUT, [("aside()", "aside(fee: int = 1)")], release=None)

    assert_reasons(found, {"aside": "the run has no release"})


@pytest.mark.parametrize(
    ("changes", "unread", "reason"),
    [
        ([('"tick", int', '"tock", int')], [], None),
        ([('"tick", int', '"tock", int')], [1], "no longer receives any"),
        ([('receive("tick", int)', 'approval("tick")')], [1], "no longer receives any"),
        ([('"tick", int', '"tick", int | None')], [1, 2], None),
        ([('"tick", int', '"tick", str')], [1], "tick"),
    ],
)
async def test_next_iteration_has_to_read_the_waiting_signals(
    changes: Changes, unread: list[int], reason: str | None
) -> None:
    signals = {"tick": [stored(each) for each in unread]} if unread else {}

    assert_reasons(await explain(LOOP, changes, unread=signals), {"renew": reason} if reason else {})
    assert await explain(LOOP, changes, unread=signals, is_looping=False) == {}
    assert await explain(LOOP, changes, unread=signals, converts=("tick",)) == {}


async def test_next_iteration_has_to_read_its_stored_input_or_convert_it() -> None:
    results = {"tick": [stored(1)], "renew": [stored({"name": "bob"}, "flow.renew")]}
    required = [("#order", "tip: int")]

    assert await explain(LOOP, [("#order", "tip: int = 0")], results=results) == {}
    assert_reasons(await explain(LOOP, required, results=results), {"renew": "input.tip"})
    assert await explain(LOOP, required, results=results, converts=("$input",)) == {}
    assert await explain(LOOP, required, results={**results, "renew": [stored(None, "flow.renew")]}) == {}
