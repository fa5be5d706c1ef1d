"""A worker's queues take turns for its slots, whether or not it prefetches."""

import pytest

from runlane.work.runner import prefetch
from tests.support.waiting import until
from tests.support.work.work_runner_harness import RunnerHarness

pytestmark = pytest.mark.integration

LONG_S = 3_600


@pytest.fixture
def _always_prefetch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefetch.PrefetchLimit, "items", 20)
    monkeypatch.setattr(prefetch, "MAX_WAIT_S", LONG_S)


async def test_queues_alternate_in_a_single_slot(work_runner: RunnerHarness) -> None:
    bulk = [await work_runner.enqueue("succeed", queue="bulk", priority=9) for _ in range(3)]
    mail = [await work_runner.enqueue("succeed", queue="mail", priority=1) for _ in range(2)]

    async with work_runner.executor(queues=["bulk", "mail"]) as executor:
        for expected in (bulk[0], mail[0], bulk[1], mail[1], bulk[2]):
            assert await executor.claim("general") == 1
            assert await work_runner.queue.status(expected) != ["runnable"]
            await executor.wait_until_idle()  # Now neither queue has a running item.


@pytest.mark.usefixtures("_always_prefetch")
async def test_prefetched_backlog_yields_to_another_queue(work_runner: RunnerHarness) -> None:
    for action in ("block", "hang", "hang"):
        await work_runner.enqueue(action, queue="bulk", priority=1_000)

    async with work_runner.executor(queues=["bulk", "mail"]) as executor:
        await executor.claim("general")
        await work_runner.wait_for_log("begin")
        await until(lambda: len(executor._waiting) == 2)
        late = await work_runner.enqueue("succeed", queue="mail", priority=-1_000)
        assert await executor.claim("general") == 1
        work_runner.gate.touch()

        await work_runner.wait_for_status(late, "done")


@pytest.mark.usefixtures("_always_prefetch")
async def test_queues_that_alternate_still_share_a_batch(
    work_runner: RunnerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.work.runner.executor.WINDOW_S", LONG_S)
    items = [await work_runner.enqueue("block", queue=name) for name in ("bulk", "mail", "bulk")]
    await work_runner.enqueue("block", queue="bulk")
    await work_runner.enqueue("block", queue="extraction", kind="read")

    async with work_runner.executor(queues=["bulk", "mail", "extraction"]) as executor:
        await executor.claim("general")
        await work_runner.wait_for_log("begin")

        # The batch ends before the item of `extraction`, whose slots are counted separately.
        assert {each.claimed.id for each in executor._busy} == set(items[:2])
