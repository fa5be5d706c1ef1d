"""Rate limit reservations keep small jobs from starving jobs that need a large share."""

from collections import deque
from dataclasses import dataclass, field
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.maintenance import retention
from runlane.maintenance.model import Retention
from runlane.registry.policies import rate_limits
from tests.support.registry.rate_limits import (
    claim_shares,
    create_batches,
    keep_port_ranges_whole,
    request_batches,
    set_rate,
)
from tests.support.scanner.scan_host import FakeScanWorker, enroll

pytestmark = [
    pytest.mark.integration,
    pytest.mark.breaks_invariants,  # Attempts are ended without updating their jobs.
]

RATE = 300
USED = "SELECT coalesce(sum(per_second), 0) FROM rate_shares JOIN job_attempts USING (job_id, attempt)"
END = "UPDATE job_attempts SET ended_at = clock_timestamp(), outcome = 'completed'"
WAITERS = "SELECT count(*) FROM rate_waiters"


@dataclass
class StarvationHarness:
    """A run whose jobs need 274 of 300 packets per second, and small jobs that need 50 each."""

    pool: Pool
    host: FakeScanWorker
    large: UUID
    small: deque[UUID]
    calls: int = 100
    running: deque[UUID] = field(default_factory=deque)

    async def dispatch_large(self) -> list[UUID]:
        """Request batches for the large run."""
        self.calls += 1
        found = await request_batches(self.pool, self.large, self.calls)
        return [item.dispatch_id for item in found.dispatches]

    async def next_small(self) -> bool:
        """Claim the next small job and return whether it received a share."""
        dispatch_id = self.small.popleft()
        shares = await claim_shares(self.host, dispatch_id)
        if shares:
            self.running.append(dispatch_id)
        assert await self.pool.fetchval(f"{USED} WHERE ended_at IS NULL") <= RATE
        return bool(shares)

    async def end_small(self) -> None:
        """End the oldest running small job."""
        await self.pool.execute(
            f"{END} WHERE dispatch_id = $1",
            self.running.popleft(),
        )

    async def bypass(self, limit: int) -> int:
        """Keep two small jobs running, and return how many received a share before one was denied."""
        for count in range(limit):
            await self.dispatch_large()
            while len(self.running) > 1:
                await self.end_small()
            if not await self.next_small():
                return count
        return limit


@pytest.fixture
async def harness(pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch) -> StarvationHarness:
    await set_rate(pool, workspace_id, RATE)
    keep_port_ranges_whole(monkeypatch)
    await create_batches(pool, workspace_id, jobs=2, ports="1-65535")
    large = await pool.fetchval("UPDATE job_histories SET status = 'running', owner = 'w' RETURNING id")
    await pool.execute("UPDATE jobs SET dispatch_id = NULL")
    await pool.execute("UPDATE dispatches SET closed_at = clock_timestamp()")
    small = await create_batches(pool, workspace_id, jobs=3 * rate_limits.MAX_BYPASSES)
    created = StarvationHarness(pool, await enroll(pool, workspace_id), large, deque(small))
    await created.next_small()
    await created.next_small()
    return created


async def test_large_job_is_not_starved_by_small_jobs(
    harness: StarvationHarness,
) -> None:
    passed = await harness.bypass(3 * rate_limits.MAX_BYPASSES - 2)
    others = await harness.pool.fetchval(
        "SELECT count(*) FROM jobs WHERE attempt = 0 AND dispatch_id IS NULL"
    )
    while harness.running:
        await harness.end_small()
    (dispatch_id,) = await harness.dispatch_large()
    shares = await claim_shares(harness.host, dispatch_id)
    await harness.pool.execute(END)

    assert passed == rate_limits.MAX_BYPASSES
    assert others == 3  # Both large jobs and the denied small one, all uncharged.
    assert shares == [274]
    assert await harness.next_small()  # The reservation has been used.


async def test_reservation_expires_when_step_stops_checking(harness: StarvationHarness) -> None:
    await harness.bypass(3 * rate_limits.MAX_BYPASSES - 2)
    kept = await harness.next_small()
    await harness.pool.execute("UPDATE rate_waiters SET checked_at = checked_at - interval '151 s'")

    assert (kept, await harness.next_small()) == (False, True)


@pytest.mark.parametrize("ends", ["closed", "outranked"])
async def test_reservation_is_ignored_when_step_is_closed_or_outranked(
    harness: StarvationHarness, ends: str
) -> None:
    await harness.bypass(3 * rate_limits.MAX_BYPASSES - 2)
    kept = await harness.next_small()
    if ends == "closed":
        await harness.pool.execute(
            "UPDATE run_steps SET status = 'cancelled', closed_at = clock_timestamp() WHERE run_id = $1",
            harness.large,
        )
    else:
        await harness.pool.execute("UPDATE job_histories SET priority = 1 WHERE id <> $1", harness.large)

    assert (kept, await harness.next_small()) == (False, True)


async def test_workspace_has_one_reservation_at_a_time(
    harness: StarvationHarness, workspace_id: UUID
) -> None:
    """Otherwise two steps that need the same two limits could each reserve one and deadlock."""
    other = await harness.pool.fetchval("SELECT id FROM job_histories WHERE id <> $1", harness.large)
    target_id = await harness.pool.fetchval("SELECT target_id FROM jobs WHERE run_id = $1", harness.large)
    await harness.pool.execute(
        """INSERT INTO rate_waiters (workspace_id, run_id, step_id, key, times_bypassed)
           SELECT $1, run_id, 'only', key, $4
           FROM (VALUES ($2::uuid, $1::uuid), ($3::uuid, $5::uuid)) w (run_id, key)""",
        workspace_id,
        other,
        harness.large,
        rate_limits.MAX_BYPASSES,
        target_id,
    )

    async with harness.pool.acquire() as conn:
        reservations = [
            await rate_limits.find_reservation(conn, workspace_id, (run, "only"))
            for run in (other, harness.large)
        ]

    assert [
        reservation and (reservation.step[0], list(reservation.keys), reservation.has_precedence)
        for reservation in reservations
    ] == [
        (other, [workspace_id], False),
        (other, [workspace_id], True),
    ]


async def test_waiters_are_removed_when_unblocked_or_stale(
    harness: StarvationHarness,
) -> None:
    await harness.dispatch_large()
    waiting = await harness.pool.fetchval(WAITERS)
    await harness.pool.execute("DELETE FROM rates")
    await set_rate(harness.pool, None, 1_000_000)
    await harness.dispatch_large()
    left = await harness.pool.fetchval(WAITERS)
    await harness.pool.execute(
        """INSERT INTO rate_waiters (workspace_id, run_id, step_id, key, checked_at)
           SELECT workspace_id, id, 'only', id, clock_timestamp() - interval '2 days' FROM job_histories"""
    )
    (rule,) = (rule for rule in retention.build_prune_rules(Retention()) if rule.table == "rate_waiters")
    async with harness.pool.acquire() as conn:
        pruned = await retention.prune_rows(conn, rule, 10)

    assert (waiting, left, pruned) == (1, 0, 2)
