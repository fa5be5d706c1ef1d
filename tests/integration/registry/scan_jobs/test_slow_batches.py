"""A long-running job does not delay the other results of its batch."""

from dataclasses import replace
from uuid import UUID

import pytest

from runlane.core.config import DispatchLimits
from runlane.core.outcomes import Outcome
from runlane.maintenance.model import SweepCounts, SweepPart
from tests.support.registry.run_harness import Gate, RunHarness, graph
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.scanner.scan_host import FakeResult
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.ci]

IN_ONE = DispatchLimits(min_batch_size=2)
IN_A_SHARD = DispatchLimits(min_batch_size=2, budget=1, window=1, open_shards=1)

AGE_BATCHES = "UPDATE dispatches SET created_at = created_at - interval '10 min'"
AGE_STAGED = "UPDATE job_attempts SET staged_at = staged_at - interval '5 min' WHERE staged_at IS NOT NULL"


@pytest.mark.parametrize(("limits", "jobs"), [(IN_ONE, 2), (IN_A_SHARD, 4)], ids=["run", "shard"])
async def test_staged_result_is_merged_while_sibling_still_runs(
    sweeps: SweepHarness, idle_harness: RunHarness, limits: DispatchLimits, jobs: int
) -> None:
    gate = Gate()
    idle_harness = replace(idle_harness, limits=limits)
    async with idle_harness.workers(), idle_harness.host(gate.tool) as host:
        run_id = await idle_harness.start(graph(a=[]), count=jobs)
        await until(lambda: len(host.jobs) == jobs)
        batch = UUID(host.batches[-1].dispatch_id)
        # Claims can finish out of order, so the last job claimed may belong to the other batch.
        job_id = await idle_harness.value("SELECT id FROM jobs WHERE dispatch_id = $1 LIMIT 1", batch)
        (job,) = [claimed for claimed in host.jobs if claimed.job_id == job_id]
        await host.stage(await host.delivery(batch, [(job, FakeResult())]))

        young = await sweeps.sweep(SweepPart.SLOW_BATCHES)
        await idle_harness.pool.execute(AGE_BATCHES)
        await idle_harness.pool.execute(AGE_STAGED)
        result = await sweeps.sweep(SweepPart.SLOW_BATCHES)
        await sweeps.relay()
        await idle_harness.until("SELECT count(*) = 1 FROM jobs WHERE status = 'completed'")
        counts = await idle_harness.count_jobs(run_id)
        again = await sweeps.sweep(SweepPart.SLOW_BATCHES)
        is_open = await idle_harness.value("SELECT closed_at IS NULL FROM dispatches WHERE id = $1", batch)

        gate.open()
        status = await idle_harness.wait_for_result(run_id)

    assert (young, result, again) == (SweepCounts(), SweepCounts(1, 1), SweepCounts())
    assert counts == {"completed": 1, "in_progress": jobs - 1}
    assert is_open
    assert status == "completed"
    assert await idle_harness.row("SELECT count(*), max(attempt) FROM job_attempts") == (jobs, 1)


async def test_failed_job_is_retried_while_sibling_still_runs(
    sweeps: SweepHarness, idle_harness: RunHarness
) -> None:
    gate = Gate()
    idle_harness = replace(idle_harness, limits=IN_ONE)
    async with idle_harness.workers(), idle_harness.host(gate.tool) as host:
        run_id = await idle_harness.start(graph(a=[]), count=2)
        await until(lambda: len(host.jobs) == 2)
        failed = FakeResult(Outcome.TOOL_FAILED, error="no luck")
        await host.stage(await host.delivery(UUID(host.batches[0].dispatch_id), [(host.jobs[1], failed)]))
        await idle_harness.pool.execute(AGE_BATCHES)
        await idle_harness.pool.execute(AGE_STAGED)

        await sweeps.sweep(SweepPart.SLOW_BATCHES)
        await sweeps.relay()
        await idle_harness.until("SELECT count(*) = 1 FROM jobs WHERE failures = 1 AND status = 'pending'")
        await idle_harness.end_back_off(run_id)
        await idle_harness.until("SELECT count(*) = 1 FROM jobs WHERE status = 'completed'")
        counts = await idle_harness.count_jobs(run_id)

        gate.open()
        status = await idle_harness.wait_for_result(run_id)

    assert counts == {"completed": 1, "in_progress": 1}
    assert status == "completed"
