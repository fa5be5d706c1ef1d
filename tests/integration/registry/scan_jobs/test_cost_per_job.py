"""A no-op job stays within its budget of SQL statements, written rows and WAL, from admission to the lanes.

The stages run one after another and without a workflow, so the counts do not depend on the machine's load.
"""

from collections import Counter
from contextlib import AsyncExitStack
from datetime import timedelta
from uuid import UUID

import pytest

from benchmarks.registry import make_targets
from lanes.consumer import unordered
from lanes.runner import SINKS
from runlane.bridge.bus import checkpoints
from runlane.clients.storage import Storage
from runlane.db.connection import Connection, Pool, open_connection
from runlane.local.embedded.supervisor import Stack
from runlane.registry.definitions.model import parse_definition
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.settings import Settings
from tests.support.bus import event_bus
from tests.support.registry.dispatched_run import OWNER
from tests.support.registry.run_changes import adopt_run
from tests.support.registry.run_driver import RunDriver
from tests.support.scanner.scan_host import enroll
from tests.support.waiting import until
from tests.support.write_costs import record_write_costs

pytestmark = pytest.mark.integration

# Measured values plus a margin. `pytest -s` prints the current ones.
MAX_STATEMENTS_PER_JOB = 2.1
MAX_ROWS_PER_JOB = 11.3
MAX_WAL_BYTES_PER_JOB = 4_500

JOBS = 400
BATCH = 25


async def run_jobs(pool: Pool, settings: Settings, workspace_id: UUID, targets: list[UUID]) -> None:
    definition = parse_definition({"name": "test", "jobs": {"only": {"run": "noop"}}})
    host = await enroll(pool, workspace_id)
    async with pool.acquire() as conn, conn.transaction():
        run_id = (
            await start_run(conn, StartRun(workspace_id, definition, ScanOptions(targets), "test"))
        ).run_id
        await adopt_run(conn, run_id, OWNER)
    driver = RunDriver(pool, Storage(settings.storage), workspace_id, run_id)
    while dispatches := (await driver.request_batches(capacity=4, min_size=BATCH, max_size=BATCH)).dispatches:
        for dispatch in dispatches:
            await driver.complete(host, dispatch.dispatch_id)


async def deliver_events(settings: Settings, observer: Connection) -> None:
    async def is_published() -> bool:
        return (await checkpoints.get_bus_status(observer)).unpublished == 0

    async def is_consumed() -> bool:
        return not any(lane.lag_events for lane in (await checkpoints.get_bus_status(observer)).lanes)

    async with event_bus.running(event_bus.relay(settings)):
        await until(is_published)
    async with AsyncExitStack() as lanes:
        for sink in SINKS:
            lane = await lanes.enter_async_context(event_bus.running(event_bus.lane(settings, sink)))
            lanes.push_async_callback(lane.kill)  # A graceful stop would wait for the blocking read.
        await until(is_consumed)


def check_budget(name: str, counts: Counter[str], limit: float) -> None:
    per_job = counts.total() / JOBS
    print(f"{name} per job: {per_job:.2f}")  # noqa: T201
    largest = "\n".join(f"{count / JOBS:10.2f}  {source}" for source, count in counts.most_common(15))
    assert 0 < per_job <= limit, f"{name} per job, largest sources:\n{largest}"


async def test_noop_job_stays_within_its_database_budget(
    stack: Stack, pool: Pool, settings: Settings, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    # This poll runs once. Repeats would depend on the elapsed time, not on the jobs.
    monkeypatch.setattr(unordered, "RETRY_POLL_INTERVAL", timedelta(hours=1))
    targets = await make_targets(pool, workspace_id, JOBS)
    # The observer connects before the recording starts, so its polling is not counted.
    async with open_connection(settings.database_system_url, timeout_s=60) as observer:
        for sink in SINKS:
            await checkpoints.ensure(observer, sink.lane, from_oldest=True)
        with event_bus.quick_lanes(monkeypatch, block=timedelta(seconds=10)):
            async with record_write_costs(stack, pool) as costs:
                await run_jobs(pool, settings, workspace_id, targets)
                await deliver_events(settings, observer)

    assert await pool.fetchval("SELECT count(*) FROM jobs WHERE status = 'completed'") == JOBS
    assert costs.rows["jobs"] >= 2 * JOBS
    check_budget("Statements", costs.statements, MAX_STATEMENTS_PER_JOB)
    check_budget("Rows", costs.rows, MAX_ROWS_PER_JOB)
    check_budget("WAL bytes", costs.wal_bytes, MAX_WAL_BYTES_PER_JOB)
