"""Steps with `for_each: STEP`, tasks that raise `Skip`, and the types of results."""

from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import date
from typing import Any
from uuid import UUID

import pytest
import pytest_asyncio

from runlane.core import names
from runlane.registry.jobs import admission, elements
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.task_steps import Runs, echo, fake_queue_worker, lanes
from tests.support.work import fan_out_tasks, step_tasks
from tests.support.work.fan_out_tasks import LINE
from tests.support.work.work_runner_harness import queue_worker

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest_asyncio.fixture
async def runs(api: ApiHarness, caller: Caller, run_harness: RunHarness) -> AsyncIterator[Runs]:
    async with lanes(run_harness):
        yield Runs(api, caller, replace(run_harness, workspace_id=caller.workspace_id))


@pytest_asyncio.fixture
async def worker(runs: Runs) -> AsyncIterator[None]:
    modules = f"{fan_out_tasks.__name__} {step_tasks.__name__}"
    async with queue_worker(runs.api.settings, work_apps=modules, work_slots=2):
        await runs.harness.until("SELECT count(*) > 0 FROM work_kinds")
        yield


def each(source: str, task: str = "fan.judge", **options: object) -> dict[str, Any]:
    return {"run": f"task:{task}", "for_each": source, **options}


async def list_jobs(runs: Runs, run_id: str) -> dict[str, list[Any]]:
    """Return each step's jobs in the order of `results()`, as their results or else their reasons."""
    rows = await runs.api.pool.fetch(
        """SELECT step_id, jsonb_agg(coalesce(to_jsonb(reason), result) ORDER BY subject_id)
           FROM jobs WHERE run_id = $1 GROUP BY step_id""",
        run_id,
    )
    return {row[0]: row[1] for row in rows}


@pytest.mark.usefixtures("worker")
async def test_elements_results_and_input_keep_their_types(runs: Runs) -> None:
    steps: dict[str, Any] = {
        "annotated": {"run": "task:fan.annotated"},
        "unannotated": {"run": "task:fan.unannotated"},
        "model_to_model": each("annotated", "fan.take_line"),
        "model_to_any": each("annotated", "fan.take_any"),
        "any_to_model": each("unannotated", "fan.take_line"),
        "any_to_dict": each("unannotated", "fan.take_dict"),
        "any_to_any": each("unannotated", "fan.take_any"),
        "twice": each("model_to_model", "fan.take_any"),
    }
    # A task without a return annotation cannot return a model, and its error shows that it got one.
    steps["model_to_any"]["optional"] = True
    steps["report"] = {"run": "task:fan.report", "needs": list(steps)}

    run_id = await runs.start(steps, input={"since": "0001-01-01", "unused": 1})

    assert (await runs.finish(run_id))[0] == "completed"
    report = (await runs.results(run_id))["report"]
    fields = {"day": LINE.day, "price": LINE.price}
    assert report == {
        "annotated": repr([[LINE]]),
        "unannotated": repr([[fields]]),
        "model_to_any": "[None]",
        "any_to_any": repr([fields]),
        **dict.fromkeys(("model_to_model", "any_to_model", "any_to_dict", "twice"), repr([LINE.price])),
        "since": repr(date.min),
        "by task": repr([LINE]),
    }
    assert "from Line to dict" in str((await runs.get(run_id))["summary"]["gaps"])


@pytest.mark.usefixtures("worker")
async def test_each_kind_of_list_and_each_ending_of_a_job(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "CHUNK_SIZE", 2)
    monkeypatch.setattr(elements, "MAX_SOURCE_JOBS", 2)
    steps = {
        "mixed": echo(value=["b", "skip", "a", "fail", "b", 7]),
        "tolerant": each("mixed", tolerance=2),
        "chained": each("tolerant"),
        "strict": each("mixed", tolerance=1),
        "after_strict": each("strict"),
        "clean_up": each("strict", **{"if": "failure"}),
        "empty": echo(value=[]),
        "none": each("empty"),
        "none_again": each("none"),
        "text": echo(value="abc"),
        "no_list": each("text", tolerance=5),
        "skips": echo(value=["skip", "skip"]),
        "all_skip": each("skips"),
        "after_all_skip": echo("all_skip"),
        "branch": {"run": "task:fan.judge", "config": {"verdict": "skip"}},
        "after_branch": echo("branch"),
        "over_branch": each("branch", **{"if": "always"}),
        "join": echo("after_branch", when="always", value="joined"),
    }

    run_id = await runs.start(steps)

    status, ended = await runs.finish(run_id)
    skipped = {"after_strict", "all_skip", "after_all_skip", "branch", "after_branch", "over_branch"}
    assert (status, ended) == (
        "failed",
        dict.fromkeys(steps, "completed")
        | dict.fromkeys(skipped, "skipped")
        | dict.fromkeys(("strict", "no_list"), "failed"),
    )
    jobs = await list_jobs(runs, run_id)
    assert jobs["tolerant"] == ["b", "task_skipped", "a", "task_failed", "b", "task_failed"]
    assert jobs["chained"] == jobs["clean_up"] == ["b", "no_element", "a", "no_element", "b", "no_element"]
    assert jobs.keys().isdisjoint({"none", "none_again"})
    causes = {cause["step_id"]: cause["text"] for cause in (await runs.get(run_id))["summary"]["causes"]}
    assert "for fail, one of 2 such jobs: It broke." in causes["strict"]
    assert "needs a list, but step 'text' returned str" in causes["no_list"]
    assert await runs.harness.value("SELECT count(*) FROM work_dead_letters") == 2


async def test_history_does_not_grow_with_the_number_of_elements(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`make bench ARGS="--only task-step"` measures 10,000 elements."""
    monkeypatch.setattr(admission, "CHUNK_SIZE", 30)
    sizes = []
    async with fake_queue_worker(runs.harness):
        for count in (31, 300):
            values = list(range(count))
            run_id = await runs.start({"list": echo(value=values), "each": each("list", "steps.echo")})
            assert (await runs.finish(run_id))[0] == "completed"
            assert (await list_jobs(runs, run_id))["each"] == values
            sizes.append(len((await runs.harness.handle(UUID(run_id)).fetch_history()).events))

    # Timing can add a wake-up. One event for each element would add 269.
    assert sizes[1] < sizes[0] + 60


@pytest.mark.usefixtures("worker")
async def test_rerun_repeats_only_the_unfinished_elements_unless_it_starts_above(runs: Runs) -> None:
    steps = {"list": echo(value=["a", "skip", "fail", "a"]), "each": each("list")}
    run_id, executed = await runs.start(steps), []

    for options in ({"failed": True}, {"failed": True}, {"from_step": "each"}, {"from_step": "list"}, None):
        assert (await runs.finish(run_id))[0] == "failed"
        assert (await list_jobs(runs, run_id))["each"] == ["a", "task_skipped", "task_failed", "a"]
        items = "SELECT count(*) FROM work_items WHERE kind = 'fan.judge' AND label = $1"
        executed.append(await runs.harness.value(items, names.run_subject(UUID(run_id))))
        if options:
            run_id = (await runs.post(f"runs/{run_id}/rerun", **options))["run_id"]

    assert executed == [4, 1, 1, 4, 4]
