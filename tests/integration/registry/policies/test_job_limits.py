"""Enforcement of concurrency and per-minute job limits during dispatch and claiming."""

import asyncio
from dataclasses import dataclass
from uuid import UUID, uuid4

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.clients.storage import Storage
from runlane.db.connection import Pool
from runlane.registry.jobs.finalization import BatchEnding
from runlane.registry.policies.concurrency import get_limit_usage
from runlane.registry.runs import cancel
from runlane.registry.runs.cancel import cancel_run
from runlane.settings import Settings
from tests.support.factories import insert_workspace
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.registry.run_driver import RunDriver
from tests.support.scanner.scan_host import enroll

pytestmark = pytest.mark.integration


@dataclass(frozen=True, slots=True)
class Limit:
    """A job limit for a workspace, a toolset or both."""

    workspace_id: UUID | None = None
    toolset: str | None = None
    cap: int | None = None
    rate: int | None = None

    async def set(self, pool: Pool) -> None:
        await pool.execute(
            "INSERT INTO limits (workspace_id, toolset, max_in_progress, per_minute) VALUES ($1, $2, $3, $4)",
            self.workspace_id,
            self.toolset,
            self.cap,
            self.rate,
        )


async def create_run(pool: Pool, workspace_id: UUID, settings: Settings, shape: RunShape) -> RunDriver:
    """Start a run and dispatch as many jobs as its limits allow."""
    run = await dispatched_run(pool, workspace_id, shape)
    return RunDriver(pool, Storage(settings.storage), workspace_id, run.run_id)


async def list_unclaimed_batches(pool: Pool) -> list[UUID]:
    rows = await pool.fetch(
        "SELECT DISTINCT dispatch_id FROM jobs WHERE status = 'pending' AND dispatch_id IS NOT NULL"
    )
    return [row["dispatch_id"] for row in rows]


@pytest.mark.parametrize(
    ("of_workspace", "toolset"),
    [(True, None), (True, "probe"), (False, "probe")],
    ids=["ws", "both", "tools"],
)
async def test_dispatch_stops_at_cap_until_capacity_is_freed(
    pool: Pool, workspace_id: UUID, settings: Settings, *, of_workspace: bool, toolset: str | None
) -> None:
    await Limit(workspace_id if of_workspace else None, toolset, cap=3).set(pool)
    host = await enroll(pool, workspace_id)
    driver = await create_run(pool, workspace_id, settings, RunShape(batches=10))

    first = await list_unclaimed_batches(pool)
    claimed_jobs = [job for dispatch_id in first for job in await driver.claim(host, dispatch_id)]
    more = await driver.request_batches()
    await host.stage(await host.delivery(first[0], []))
    await driver.finalize(first[:1], BatchEnding.RELEASED)
    after = await driver.dispatch_due()

    assert len(first) == len(claimed_jobs) == 3
    assert more.dispatches == []
    assert more.steps[0].has_more is False
    assert more.steps[0].next_due_s is not None
    assert len(after) == 1


async def test_concurrent_claims_never_exceed_cap(pool: Pool, workspace_id: UUID, settings: Settings) -> None:
    hosts = [await enroll(pool, workspace_id) for _ in range(6)]
    driver = await create_run(pool, workspace_id, settings, RunShape(batches=6, jobs_each=4))
    await Limit(workspace_id, cap=5).set(pool)  # All batches are already dispatched.

    responses = await asyncio.gather(
        *(driver.claim(host, i) for host, i in zip(hosts, await list_unclaimed_batches(pool), strict=True))
    )

    assert sum(len(jobs) for jobs in responses) == 5
    assert await pool.fetchval("SELECT count(*) FROM jobs WHERE status = 'in_progress'") == 5
    assert await pool.fetchval("SELECT max(free_attempts) + max(failures) FROM jobs") == 0


async def test_finished_jobs_count_against_per_minute_limit(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    await Limit(workspace_id, rate=4).set(pool)
    host = await enroll(pool, workspace_id)
    driver = await create_run(pool, workspace_id, settings, RunShape(batches=8))
    first = await list_unclaimed_batches(pool)
    for dispatch_id in first:
        await driver.complete(host, dispatch_id)

    held = await driver.request_batches()
    await pool.execute("UPDATE limit_claims SET claimed_at = claimed_at - interval '61 seconds'")
    later = await driver.request_batches()

    assert len(first) == 4
    assert held.dispatches == []
    assert 1 <= (held.steps[0].next_due_s or 0) <= 60
    assert len(later.dispatches) == 4


async def test_repeated_claim_is_counted_once(pool: Pool, workspace_id: UUID, settings: Settings) -> None:
    await Limit(workspace_id, cap=4).set(pool)
    host = await enroll(pool, workspace_id)
    await create_run(pool, workspace_id, settings, RunShape(jobs_each=2))
    dispatch_id = (await list_unclaimed_batches(pool))[0]
    key = str(uuid4())

    first, again = await asyncio.gather(*(host.claim(dispatch_id, key, 10) for _ in range(2)))

    assert first == again
    assert len(first.jobs) == await pool.fetchval("SELECT count(*) FROM limit_claims")


async def test_jobs_on_unserved_queue_reserve_no_capacity(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    driver = await create_run(pool, workspace_id, settings, RunShape(batches=2))  # It has no worker.
    await Limit(toolset="probe", cap=2).set(pool)
    other_id = await insert_workspace(pool, "other")
    await enroll(pool, other_id)

    other = await dispatched_run(pool, other_id, RunShape(batches=2))

    assert driver.run_id != other.run_id
    assert len(other.dispatches) == 2


async def test_waiting_run_gets_freed_capacity_before_previous_holder(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    await Limit(workspace_id, cap=1).set(pool)
    host = await enroll(pool, workspace_id)
    greedy = await create_run(pool, workspace_id, settings, RunShape(batches=5))
    (held,) = await list_unclaimed_batches(pool)
    await pool.execute("UPDATE targets SET value = 'x' || value")
    waiting = await create_run(pool, workspace_id, settings, RunShape(batches=5))

    none = await waiting.request_batches()
    text = await pool.fetchval("SELECT blocked_reason FROM job_histories WHERE id = $1", waiting.run_id)
    await greedy.complete(host, held)
    yielded = await greedy.request_batches()
    nudged = await pool.fetchval("SELECT count(*) FROM commands WHERE kind = 'nudge'")
    claimed_jobs = await waiting.request_batches()

    assert none.dispatches == yielded.dispatches == []
    assert text == "1 of 1 in progress for the workspace"
    assert nudged == 1
    assert len(claimed_jobs.dispatches) == 1


async def test_waiting_run_is_nudged_when_holder_is_cancelled(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    await Limit(workspace_id, cap=1).set(pool)
    host = await enroll(pool, workspace_id)
    greedy = await create_run(pool, workspace_id, settings, RunShape())
    (held,) = await list_unclaimed_batches(pool)
    await greedy.claim(host, held)
    await pool.execute("UPDATE targets SET value = 'x' || value")
    waiting = await create_run(pool, workspace_id, settings, RunShape())
    await waiting.request_batches()

    async with pool.acquire() as conn, conn.transaction():
        await cancel_run(conn, workspace_id, greedy.run_id, AuditContext())
    await greedy.finalize([held], BatchEnding.CANCELLED)

    nudged = "SELECT nudged_at IS NOT NULL FROM job_histories WHERE id = $1"
    assert await pool.fetchval(nudged, waiting.run_id)
    assert len((await waiting.request_batches()).dispatches) == 1


async def test_waiting_run_is_nudged_when_holder_is_partly_cancelled(
    pool: Pool, workspace_id: UUID, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancel, "CHUNK_SIZE", 1)
    await Limit(workspace_id, cap=2).set(pool)
    host = await enroll(pool, workspace_id)
    greedy = await create_run(pool, workspace_id, settings, RunShape(batches=2))
    held = await list_unclaimed_batches(pool)
    for dispatch_id in held:
        await greedy.claim(host, dispatch_id)
    await pool.execute("UPDATE targets SET value = 'x' || value")
    waiting = await create_run(pool, workspace_id, settings, RunShape())
    await waiting.request_batches()

    async with pool.acquire() as conn, conn.transaction():
        await cancel_run(conn, workspace_id, greedy.run_id, AuditContext())
    await greedy.finalize(held, BatchEnding.CANCELLED)

    assert await pool.fetchval(
        "SELECT nudged_at IS NOT NULL FROM job_histories WHERE id = $1", waiting.run_id
    )


async def test_usage_is_reported_for_each_applicable_limit(
    pool: Pool, workspace_id: UUID, settings: Settings
) -> None:
    await Limit(workspace_id, cap=3, rate=9).set(pool)
    await Limit(workspace_id, "probe", cap=2).set(pool)
    await Limit(workspace_id, "nmap", cap=1).set(pool)
    host = await enroll(pool, workspace_id)
    driver = await create_run(pool, workspace_id, settings, RunShape(batches=3))
    for dispatch_id in await list_unclaimed_batches(pool):
        await driver.claim(host, dispatch_id)

    async with pool.acquire() as conn:
        uses = await get_limit_usage(conn, workspace_id, "probe")

    assert [(use.scope, use.used, use.maximum) for use in uses.in_progress] == [
        ("the workspace", 2, 3),
        ("the toolset probe", 2, 2),
    ]
    assert [(use.used, use.maximum) for use in uses.per_minute] == [(2, 9)]
