"""Random families of children and chains, advanced one transaction at a time."""

import os
from collections import Counter
from collections.abc import Iterator
from pprint import pformat
from random import Random
from typing import Any

import pytest

from runlane.maintenance import invariants
from runlane_sdk import Client, PermanentError, RunHandle, current_step, task
from runlane_sdk.testing import InlineQueue, runlane_event_loop, runlane_queue  # noqa: F401
from tests.support.registry.linked_cases import LinkedCase, Place, draw_family
from tests.support.registry.manual_runs import Flow

pytestmark = pytest.mark.integration

FAST_SEEDS = (2, 5, 9)
SEEDS = [
    pytest.param(seed, marks=() if seed in FAST_SEEDS else pytest.mark.slow)
    for seed in range(int(os.environ.get("LINKED_CASES", "60")))
]


@pytest.mark.parametrize("seed", SEEDS)
async def test_children_and_chains_keep_the_ledger(flow: Flow, seed: int) -> None:
    case = LinkedCase(Random(seed), flow)
    try:
        await case.play()
    except AssertionError as error:
        error.add_note("\n".join([pformat(case.root, width=160), *case.trace]))
        raise

    async with flow.runs.api.pool.acquire() as conn:
        violations = await invariants.check(conn, None, at_rest=False)
    assert not [each for each in violations if each.name.startswith(("I2", "I5"))]


class Script:
    """Decides how each step ends, whichever engine asks. `asked` counts the executions of the steps."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self.root = draw_family(Random(seed), is_serial=True)
        self.asked = Counter[tuple[Place, str]]()

    def __call__(self, place: Place, step_id: str) -> str:
        if step_id != "inbox":  # How often a chain has to ask depends on how many values it is sent at once.
            self.asked[place, step_id] += 1
        return Random(f"{self._seed}/{place}/{step_id}").choices(["complete", "fail", "crash"], [12, 1, 1])[0]


_INLINE_SCRIPTS: dict[int, Script] = {}


@task(name="linked_cases.act")
def act(value: Any = None, seed: int = 0) -> Any:
    step = current_step()
    script = _INLINE_SCRIPTS[seed]
    place = Place(**step.input)
    outcome = script(place, step.step_id)
    if outcome == "complete":
        return script.root.build_result(place, step.step_id)
    raise {"fail": PermanentError, "crash": RuntimeError}[outcome]("It was drawn.")


def find_waiting(handle: RunHandle) -> Iterator[tuple[RunHandle, str]]:
    for step_id, status in Client().get_latest_run(handle.id).statuses.items():
        if status == "running" and step_id.startswith("call"):
            for child in handle.children(step_id):
                yield from find_waiting(child)
        elif status == "running":
            yield handle.latest(), step_id


def run_inline(queue: InlineQueue, seed: int) -> tuple[str, list[str]]:
    script = _INLINE_SCRIPTS[seed] = Script(seed)
    scripted = {"run": "task:linked_cases.act", "config": {"seed": seed}}
    for drawn in script.root.list_family():
        jobs = {key: s | scripted if s["run"].startswith("task:") else s for key, s in drawn.jobs.items()}
        queue.save_definition(
            {"name": drawn.name, "jobs": jobs} | ({"repeat": "more"} if "more" in jobs else {})
        )
    root = RunHandle(Client().start_run("root", input={"path": "", "round": 1}).id)
    while not (last := Client().get_latest_run(root.id)).closed_at:
        run, step_id = next(find_waiting(root))
        shown: Any = Client().get(f"/v1/runs/{run.id}")
        if step_id == "inbox":
            run.send(step_id, "value", key=str(run.id))
        elif script(Place(**shown["input"]), step_id) == "complete":
            run.approve(step_id)
        else:
            run.refuse(step_id)
    return last.status, last.owed_undos


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
async def test_families_end_the_same_in_the_test_runner(
    flow: Flow, request: pytest.FixtureRequest, seed: int
) -> None:
    expected = run_inline(request.getfixturevalue("runlane_queue"), seed)
    script = Script(seed)

    ending = await LinkedCase(Random(seed), flow, is_serial=True).play_script(script)

    assert (ending, script.asked) == (expected, _INLINE_SCRIPTS.pop(seed).asked)
