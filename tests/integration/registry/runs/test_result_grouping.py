"""Batches that end in quick succession are merged together, unless waiting would hold something up."""

from dataclasses import replace
from uuid import UUID

import pytest

from runlane.core.config import DispatchLimits
from runlane.registry.scan_jobs.claims import ClaimedJobRow
from tests.support.registry.run_harness import Gate, RunHarness, graph
from tests.support.scanner.scan_host import FakeResult

pytestmark = [pytest.mark.integration, pytest.mark.slow]

COMPLETED = "SELECT count(*) = $1 FROM jobs WHERE status = 'completed'"


class OneSlowJob(Gate):
    """A fake tool that blocks only the first job of step `a`."""

    is_blocking = False

    async def tool(self, step_id: str, job: ClaimedJobRow) -> FakeResult:
        if self.is_blocking or step_id != "a":
            return FakeResult()
        self.is_blocking = True
        return await super().tool(step_id, job)


@pytest.fixture
def harness(idle_harness: RunHarness) -> RunHarness:
    """A harness whose runs would wait for more results for longer than any test lasts."""
    return replace(idle_harness, limits=DispatchLimits(finalize_wait_s=3_600))


async def count_merges(harness: RunHarness, run_id: UUID) -> int:
    events = (await harness.handle(run_id).fetch_history()).events
    scheduled = [event.activity_task_scheduled_event_attributes.activity_type.name for event in events]
    return scheduled.count("finalize_batches")


async def test_batches_of_a_step_share_one_merge(harness: RunHarness) -> None:
    slow = OneSlowJob()
    async with harness.workers(), harness.host(slow.tool):
        run_id = await harness.start(graph(a=[]), count=3)
        await harness.until_timer(run_id)
        slow.open()

        assert await harness.wait_for_result(run_id) == "completed"
    assert await count_merges(harness, run_id) == 1


async def test_results_do_not_wait_for_a_slow_batch_beyond_the_limit(harness: RunHarness) -> None:
    slow, harness = OneSlowJob(), replace(harness, limits=DispatchLimits(finalize_wait_s=1))
    async with harness.workers(), harness.host(slow.tool):
        run_id = await harness.start(graph(a=[]), count=3)
        await harness.until(COMPLETED, 2)
        slow.open()

        assert await harness.wait_for_result(run_id) == "completed"


async def test_results_do_not_wait_for_another_step(harness: RunHarness) -> None:
    slow = OneSlowJob()
    async with harness.workers(), harness.host(slow.tool):
        run_id = await harness.start(graph(a=[], b=[], c=["b"]))
        await harness.until(COMPLETED, 2)
        slow.open()

        assert await harness.wait_for_result(run_id) == "completed"


async def test_results_do_not_wait_while_their_jobs_use_up_a_rate(harness: RunHarness) -> None:
    harness = replace(harness, limits=replace(harness.limits, max_batch_size=1))
    slow = OneSlowJob()
    await harness.pool.execute(
        "INSERT INTO rates (workspace_id, per_second) VALUES ($1, 100)", harness.workspace_id
    )
    async with harness.workers(), harness.host(slow.tool):
        run_id = await harness.start(graph("dnsprobe", a=[]), count=4)
        await harness.until("SELECT count(*) = 4 FROM jobs WHERE attempt = 1")
        slow.open()

        assert await harness.wait_for_result(run_id) == "completed"


async def test_run_is_cancelled_while_results_wait(harness: RunHarness) -> None:
    slow = OneSlowJob()
    async with harness.workers(), harness.host(slow.tool):
        run_id = await harness.start(graph(a=[]), count=3)
        await harness.until_timer(run_id)
        await harness.cancel(run_id)
        slow.open()

        assert await harness.wait_for_result(run_id) == "cancelled"
    assert await harness.value("SELECT count(*) FROM dispatches WHERE closed_at IS NULL") == 0
