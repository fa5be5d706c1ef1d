"""The lane workflow keeps polling without a gap across continue-as-new."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from uuid import uuid4

import pytest
import pytest_asyncio
from temporalio.client import Client, WorkflowHandle
from temporalio.worker import Worker

from activities.work import WorkActivities
from runlane.core import names
from runlane.db.connection import Pool
from runlane.settings import Settings
from runlane.work.runner.executor import ExecutorConfig, WorkerSlots, WorkExecutor
from runlane.worker import connect_temporal
from tests.support.waiting import WAIT_S, until
from workflows.work_lane import WorkLane, WorkLaneInput

pytestmark = pytest.mark.integration

LONG_S = 3_600.0


class CountingExecutor(WorkExecutor):
    """An idle executor that counts its capacity checks."""

    checks = 0

    def capacity(self, lane: str) -> int:
        self.checks += 1
        return super().capacity(lane)


@dataclass(frozen=True, slots=True)
class LaneHarness:
    """A uniquely named lane whose workflow continues as new after two polls."""

    pool: Pool
    temporal: Client
    name: str = field(default_factory=lambda: f"test-{uuid4().hex}")

    @asynccontextmanager
    async def worker(self, idle_s: float) -> AsyncIterator[tuple[str, CountingExecutor, WorkActivities]]:
        """Run a worker whose polls end after `idle_s`."""
        executor = CountingExecutor(self.pool, ExecutorConfig("w1", [], WorkerSlots(1, 0)))
        activities = WorkActivities(executor, max_duration_s=LONG_S, idle_s=idle_s)
        queue = names.work_queue(uuid4().hex)
        async with Worker(self.temporal, task_queue=queue, activities=[activities.poll]):
            yield queue, executor, activities

    async def request_poll(self, queue: str) -> WorkflowHandle[WorkLane, int]:
        return await self.temporal.start_workflow(
            WorkLane.run,
            WorkLaneInput(self.name, max_polls=2),
            id=names.work_lane_workflow_id(self.name),
            task_queue=names.CORE_QUEUE,
            start_signal=names.POLL_SIGNAL,
            start_signal_args=[queue],
        )


@pytest_asyncio.fixture
async def lane(pool: Pool, settings: Settings) -> AsyncIterator[LaneHarness]:
    client = await connect_temporal(settings)
    async with Worker(client, task_queue=names.CORE_QUEUE, workflows=[WorkLane]):
        yield LaneHarness(pool, client)


async def test_long_poll_does_not_block_other_workers_at_continue_as_new(lane: LaneHarness) -> None:
    async with lane.worker(idle_s=0) as (short, idle, _):
        async with lane.worker(idle_s=LONG_S) as (long, _, busy):
            await lane.request_poll(long)
            await until(partial(busy.is_polling, lane.name))
            for _ in range(12):
                idle.checks = 0
                handle = await lane.request_poll(short)
                await until(lambda: idle.checks)
                await until(partial(busy.is_polling, lane.name))  # without a new request
        assert await asyncio.wait_for(handle.result(), WAIT_S) <= 8, "the history stays small"


async def test_new_poll_supersedes_the_previous_one(lane: LaneHarness) -> None:
    async with (
        lane.worker(idle_s=LONG_S) as (long, executor, activities),
        lane.worker(idle_s=0) as (short, _, _),
    ):
        handle = await lane.request_poll(long)
        await until(partial(activities.is_polling, lane.name))
        first = (await handle.describe()).run_id

        async def has_continued() -> bool:
            await lane.request_poll(short)  # Repeated, because requests that arrive together count as one.
            return (await handle.describe()).run_id != first

        await until(has_continued)
        await until(lambda: len(executor.notifier._subscribers) == 1)
        assert activities.is_polling(lane.name)
