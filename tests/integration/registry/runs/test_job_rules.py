"""The server judges in SQL which jobs a rerun keeps, and the fixture in Python. Both get the same cases."""

from collections.abc import Mapping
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
}


@pytest.fixture(params=["server", "fixture"])
def engine(request: pytest.FixtureRequest, flow: Flow) -> LinkedEngine:
    return FlowLinkedEngine(flow) if request.param == "server" else InlineLinkedEngine()


async def execute_tasks(engine: LinkedEngine, outcomes: Mapping[str, Outcome]) -> list[str]:
    """End the tasks of the latest run until it has no more, and return their names."""
    executed = []
    while tasks := await engine.claim():
        for task in tasks:
            name = f"{task.step_id} {task.element}" if task.element else task.step_id
            executed.append(name)
            await engine.finish(task.id, outcomes.get(name, "complete"), [1, 2, 3, 4])
    return executed


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
async def test_rerun_executes_only_the_jobs_that_it_does_not_keep(engine: LinkedEngine, case: Case) -> None:
    await engine.save("order", case.steps)
    await engine.start("order")

    for number, outcomes in enumerate(case.runs):
        if number:
            answer = await engine.post((await engine.list_runs())[-1].id, "rerun", **case.request)
            assert "run_id" in answer, answer
        assert sorted(await execute_tasks(engine, outcomes)) == sorted(outcomes)
