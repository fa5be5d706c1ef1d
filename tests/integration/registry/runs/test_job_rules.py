"""The server judges sets of jobs in SQL, and the fixture in Python. Both get the same cases."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import pytest

from tests.support.registry.inline_engines import InlineLinkedEngine
from tests.support.registry.linked_cases import LinkedEngine
from tests.support.registry.manual_runs import Flow
from tests.support.registry.server_engines import FlowLinkedEngine
from tests.support.registry.step_cases import Outcome
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

EACH: dict[str, Any] = {"list": echo(), "each": echo() | {"for_each": "list"}}
SAGA: dict[str, Any] = EACH | {"undo": echo() | {"undoes": "each", "for_each": "each"}, "last": echo("each")}
FAILED = {"failed": True}


class Case(NamedTuple):
    """A run and its reruns. A task is named by its step and the position of its element."""

    steps: dict[str, Any]
    runs: list[dict[str, Outcome]]
    """For each run, all tasks that it must execute, and how they end."""
    request: Mapping[str, object] = FAILED
    results: Sequence[object] = ()
    """For each run, what its tasks return, if that is not `[1, 2, 3, 4]`."""
    status: str | None = None
    """How the last run ends."""


CASES = {
    "completed and skipped jobs are kept": Case(
        EACH,
        [
            {"list": "complete", "each 1": "complete", "each 2": "skip", "each 3": "fail", "each 4": "crash"},
            {"each 3": "complete", "each 4": "complete"},
        ],
    ),
    "jobs of all earlier runs are kept": Case(
        EACH,
        [
            {"list": "complete", "each 1": "complete", "each 2": "fail", "each 3": "fail", "each 4": "fail"},
            {"each 2": "complete", "each 3": "skip", "each 4": "fail"},
            {"each 4": "complete"},
        ],
    ),
    "a named step keeps nothing": Case(
        EACH,
        [
            {"list": "complete", "each 1": "complete", "each 2": "skip", "each 3": "fail", "each 4": "fail"},
            {"each 1": "complete", "each 2": "complete", "each 3": "complete", "each 4": "complete"},
        ],
        {"from_step": "each", "confirmed": True},
    ),
    "the job of another step is not kept": Case(
        EACH | {"twin": EACH["each"]},
        [
            {
                "list": "complete",
                "each 1": "fail",
                "each 2": "skip",
                "each 3": "skip",
                "each 4": "complete",
                "twin 1": "complete",
                "twin 2": "skip",
                "twin 3": "skip",
                "twin 4": "fail",
            },
            {"each 1": "complete", "twin 4": "complete"},
        ],
    ),
    "an undo keeps the jobs that have taken their effects back": Case(
        SAGA,
        [
            {
                "list": "complete",
                "each 1": "complete",
                "each 2": "complete",
                "each 3": "skip",
                "each 4": "skip",
                "last": "fail",
                "undo 1": "complete",
                "undo 2": "fail",
            },
            {"undo 2": "complete"},
        ],
        {"from_step": "undo"},
    ),
    "an element that was missing gets its job": Case(
        {"list": echo() | {"tolerance": 1, "for_each": "$input.parts"}, "each": EACH["each"]},
        [
            {"list 1": "complete", "list 2": "fail", "each 1": "fail"},
            {"list 2": "complete", "each 1": "complete", "each 2": "complete"},
        ],
        status="completed",
    ),
    "no tolerance covers a result that is no list": Case(
        EACH | {"each": EACH["each"] | {"tolerance": "100%"}},
        [{"list": "complete"}],
        results=[7],
        status="failed",
    ),
    "a skipped element is skipped in the next fan-out": Case(
        EACH | {"next": echo() | {"for_each": "each"}},
        [{"list": "complete", "each 1": "skip", "each 2": "complete", "next 2": "complete"}],
        results=[[1, 2]],
        status="completed",
    ),
}


@pytest.fixture(params=["server", "fixture"])
def engine(request: pytest.FixtureRequest, flow: Flow) -> LinkedEngine:
    return FlowLinkedEngine(flow) if request.param == "server" else InlineLinkedEngine()


async def execute_tasks(engine: LinkedEngine, outcomes: Mapping[str, Outcome], result: object) -> list[str]:
    """End the tasks of the latest run until it has no more, and return their names."""
    executed = []
    while tasks := await engine.claim():
        for task in tasks:
            name = f"{task.step_id} {task.element}" if task.element else task.step_id
            executed.append(name)
            await engine.finish(task.id, outcomes.get(name, "complete"), result)
    return executed


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
async def test_rerun_executes_only_the_jobs_that_it_does_not_keep(engine: LinkedEngine, case: Case) -> None:
    await engine.save("order", case.steps)
    await engine.start("order", parts=[1, 2])

    for number, outcomes in enumerate(case.runs):
        if number:
            answer = await engine.post((await engine.list_runs())[-1].id, "rerun", **case.request)
            assert "run_id" in answer, answer
        result = case.results[number] if case.results else [1, 2, 3, 4]
        assert sorted(await execute_tasks(engine, outcomes, result)) == sorted(outcomes)
    assert case.status in (None, (await engine.list_runs())[-1].status)


@pytest.mark.parametrize(("outcome", "unknown"), [("complete", []), ("fail", ["ship"])])
async def test_only_a_later_success_resolves_a_pivots_unknown_outcome(shop, outcome, unknown):
    await shop.save("parcel", {"jobs": {"ship": echo() | {"pivot": True}}})
    first = await shop.start("parcel")
    await shop.do("ship", "crash")

    rerun = await shop.rerun(first, failed=True, pivots=["ship"])
    await shop.do("ship", outcome)

    assert (await shop.get(rerun))["unknown_pivots"] == unknown


@pytest.mark.parametrize(("second", "code"), [(1.0, None), (True, "step.received"), ("1", "step.received")])
@pytest.mark.parametrize("repeat", [None, "add"])
async def test_repeated_signal_is_compared_as_json(shop, repeat, second, code):
    await shop.save("tally", {"jobs": {"click": {"run": "receive"}, "add": echo("click")}}, repeat=repeat)
    run_id = await shop.start("tally")
    await shop.post(run_id, "steps/click/send", value=1, key="a")

    assert (await shop.post(run_id, "steps/click/send", value=second, key="a")).get("code") == code
