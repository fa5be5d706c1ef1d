"""A fan-out over a field of the input, and the jobs by which a reader lines up its results."""

import pytest

from runlane.registry.runs import task_functions
from runlane.work.functions import CallContext
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

STEPS = {"each": echo() | {"for_each": "$input.ids"}, "report": echo("each", when="always")}


async def list_placeholders(flow: Flow) -> list[bool]:
    (item,) = await flow.complete()
    context = CallContext(flow.runs.api.pool, item.workspace_id, item.id)
    return [job.is_placeholder for job in await task_functions._get_results(context, ("each", None))]


async def test_rerun_repeats_only_the_failed_element_of_an_input(flow: Flow) -> None:
    flow.id = await flow.runs.start(STEPS, input={"ids": ["a", 1e17]})
    items = {repr(item.payload["value"]): item for item in await flow.claim()}
    await flow.queue.fail(items["'a'"].ref)
    await flow.queue.complete(items["1e+17"].ref)
    assert await list_placeholders(flow) == [False, False]

    await flow.rerun(failed=True)

    assert [item.payload for item in await flow.complete()] == [{"value": "a"}]


@pytest.mark.parametrize("values", [{}, {"ids": "ab"}])
async def test_input_without_a_list_fails_the_step_and_gives_no_element(flow: Flow, values: object) -> None:
    flow.id = await flow.runs.start(STEPS, input=values)

    assert await list_placeholders(flow) == [True]
    assert await flow.statuses("each") == ["failed"]
