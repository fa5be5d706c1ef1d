"""What a cancellation says about the work items that its tasks have enqueued."""

import pytest

from runlane.registry.inspection import enqueued_items
from runlane.work.chains import Chain
from tests.support.registry.task_steps import Runs, echo
from tests.support.work.work_queue_harness import item

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("path", ["runs/{run}", "runs/{run}/steps/a", "jobs/{job}"])
async def test_cancellation_counts_the_unfinished_items_of_its_own_tasks(runs: Runs, path: str) -> None:
    run_id = await runs.start({"a": echo()})
    (parent,) = await runs.claim()
    other_run = await runs.start({"a": echo()})
    await runs.claim()
    child = Chain.of(parent.provenance).pass_to(item())
    grandchild = Chain.of(child.provenance).pass_to(item())
    ended, *_ = await runs.queue.add(child, child, grandchild, item())
    await runs.queue.cancel(ended)

    answer = await runs.post(path.format(run=run_id, job=parent.provenance["job"]) + "/cancel")

    assert f"continue: 2 of {child.kind}." in answer["continues"]
    assert (await runs.post(f"runs/{other_run}/cancel"))["continues"] is None


async def test_long_queue_is_not_taken_for_one_without_such_items(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(enqueued_items, "MAX_EXAMINED", 1)
    run_id = await runs.start({"a": echo()})
    await runs.claim()
    await runs.queue.add(item(), item())

    assert (await runs.post(f"runs/{run_id}/cancel"))["continues"].startswith("Any work items")
