"""The database round trips of a quick step, counted at the wire over all processes.

A step's round trips are sequential, so each one adds the network's latency to every step.

Round trips that depend on elapsed time must not decide the result. The frequent polls are therefore slowed
down. Others remain, and a stalled machine makes a workflow hand its run over to the lanes process. So each
statement counts with its lowest number in several runs, and only as often as most steps repeat it.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Final
from uuid import UUID

import pytest

from lanes.runner import run_lanes
from runlane.processes.temporal_workers import run_core
from runlane.settings import Settings
from runlane.work.credentials import build_url, split_url
from tests.support.registry.task_steps import Runs
from tests.support.round_trips import RoundTrip, count_round_trips
from tests.support.waiting import until
from tests.support.work import quick_workflows
from tests.support.work.work_runner_harness import queue_worker
from tests.support.work.worker_credentials import grant_credential

pytestmark = pytest.mark.integration

MAX_ROUND_TRIPS_PER_STEP: Final = 25

EXTRA_STEPS: Final = len(quick_workflows.long.steps) - len(quick_workflows.short.steps)
MIN_ROUNDS: Final = 3
"""The first round also opens connections and prepares statements."""
MAX_ROUNDS: Final = 10

FREQUENT_POLLS: Final = (
    "lanes.relays.outbox.POLL_INTERVAL",
    "lanes.tasks.backlogs.TASK_POLL_INTERVAL",
)


@pytest.fixture(autouse=True)
def slow_down_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    for interval in FREQUENT_POLLS:
        monkeypatch.setattr(interval, timedelta(seconds=10))


@asynccontextmanager
async def run_processes(settings: Settings) -> AsyncIterator[None]:
    """Run the core worker, the lanes, and a queue worker with real handler processes."""
    stop = asyncio.Event()
    processes = asyncio.gather(run_core(settings, stop), run_lanes(settings, stop))
    try:
        url = build_url(
            settings.database_system_url, *split_url(await grant_credential(settings.database_url))
        )
        async with queue_worker(
            settings, work_apps=quick_workflows.__name__, work_slots=8, database_worker_url=url
        ):
            yield
    finally:
        stop.set()
        await processes


async def count_run(runs: Runs, counts: Counter[RoundTrip], workflow: str) -> Counter[RoundTrip]:
    counts.clear()
    run_id = (await runs.post("runs", definition=workflow, input={"number": 1}))["run_id"]
    await runs.harness.until("SELECT closed_at IS NOT NULL FROM job_histories WHERE id = $1", run_id)
    assert await runs.harness.wait_for_result(UUID(run_id)) == "completed"
    return counts.copy()


def divide_by_steps(extra: Counter[RoundTrip]) -> Counter[RoundTrip]:
    """Return the round trips of one step. A statement counts if three of four steps make it."""
    return +Counter({trip: int(count / EXTRA_STEPS + 0.25) for trip, count in extra.items()})


def describe(trips: Counter[RoundTrip]) -> str:
    lines = [f"A step makes {trips.total()} round trips."]
    for application in sorted({trip.application for trip in trips}):
        own = Counter({trip.statement: n for trip, n in trips.items() if trip.application == application})
        lines.append(f"{application}: {own.total()}")
        lines += [f"  {count} x {statement:.150}" for statement, count in own.items()]
    return "\n".join(lines)


async def test_quick_step_makes_few_database_round_trips(settings: Settings, runs: Runs) -> None:
    async with (
        count_round_trips(settings.database_system_url) as (url, counts),
        run_processes(settings.model_copy(update={"database_system_url": url})),
    ):
        await until(lambda: runs.api.pool.fetchval("SELECT count(*) > 0 FROM worker_releases"))
        short = await count_run(runs, counts, "short")
        long = await count_run(runs, counts, "long")
        for rounds in range(2, MAX_ROUNDS + 1):
            short &= await count_run(runs, counts, "short")
            long &= await count_run(runs, counts, "long")
            per_step = divide_by_steps(long - short)  # A run's fixed costs cancel.
            if rounds >= MIN_ROUNDS and per_step.total() <= MAX_ROUND_TRIPS_PER_STEP:
                break

    assert {"runlane-core", "runlane-work"} <= {trip.application for trip in per_step}
    assert per_step.total() <= MAX_ROUND_TRIPS_PER_STEP, describe(per_step)
