"""Turns under a rate: jobs that need much of it are not passed over for ever by jobs that need little."""

from collections import deque
from dataclasses import dataclass, field
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.maintenance import retention
from runlane.maintenance.model import Retention
from runlane.registry.policies import rate_limits
from tests.support.registry.rate_limits import ask, dispatched, set_rate, take
from tests.support.scanner.scan_host import FakeScanWorker, enroll

pytestmark = [
    pytest.mark.integration,
    pytest.mark.breaks_invariants,  # attempts are ended without their jobs
]

RATE = 300
USED = "SELECT coalesce(sum(per_second), 0) FROM rate_shares JOIN job_attempts USING (job_id, attempt)"
END = "UPDATE job_attempts SET ended_at = clock_timestamp(), outcome = 'completed'"
WAITERS = "SELECT count(*) FROM rate_waiters"


@dataclass
class Scene:
    """A run of a large job, which needs 274 of 300 a second, and batches of small ones of 50 each."""

    pool: Pool
    host: FakeScanWorker
    large: UUID
    small: deque[UUID]
    calls: int = 100
    out: deque[UUID] = field(default_factory=deque)

    async def look(self) -> list[UUID]:
        """The large run asks for batches."""
        self.calls += 1
        found = await ask(self.pool, self.large, self.calls)
        return [each.dispatch_id for each in found.dispatches]

    async def next_small(self) -> bool:
        """The next small job is claimed; whether it was given a share."""
        dispatch_id = self.small.popleft()
        shares = await take(self.host, dispatch_id)
        if shares:
            self.out.append(dispatch_id)
        assert await self.pool.fetchval(f"{USED} WHERE ended_at IS NULL") <= RATE
        return bool(shares)

    async def end_small(self) -> None:
        """The small job that runs for the longest time ends."""
        await self.pool.execute(
            f"{END} WHERE dispatch_id = $1",
            self.out.popleft(),
        )

    async def pass_by(self, most: int) -> int:
        """Of small jobs two run at any time; how many were given a share before one was not."""
        for count in range(most):
            await self.look()
            while len(self.out) > 1:
                await self.end_small()
            if not await self.next_small():
                return count
        return most


@pytest.fixture
async def scene(pool: Pool, workspace_id: UUID) -> Scene:
    await set_rate(pool, workspace_id, RATE)
    await dispatched(pool, workspace_id, jobs=2, ports="1-65535")
    large = await pool.fetchval("UPDATE job_histories SET status = 'running', owner = 'w' RETURNING id")
    await pool.execute("UPDATE jobs SET dispatch_id = NULL")
    await pool.execute("UPDATE dispatches SET closed_at = clock_timestamp()")
    small = await dispatched(pool, workspace_id, jobs=3 * rate_limits.MAX_BYPASSES)
    made = Scene(pool, await enroll(pool, workspace_id), large, deque(small))
    await made.next_small()
    await made.next_small()
    return made


async def test_job_that_needs_much_of_a_rate_gets_its_turn_though_small_ones_never_end_to_come(
    scene: Scene,
) -> None:
    """Whatever became free went to a small one at once: it was never enough for the large one."""
    passed = await scene.pass_by(3 * rate_limits.MAX_BYPASSES - 2)
    others = await scene.pool.fetchval("SELECT count(*) FROM jobs WHERE attempt = 0 AND dispatch_id IS NULL")
    while scene.out:
        await scene.end_small()
    (dispatch_id,) = await scene.look()
    shares = await take(scene.host, dispatch_id)
    await scene.pool.execute(END)

    assert passed == rate_limits.MAX_BYPASSES
    assert others == 3  # the other large ones and the small one that was kept from it, uncharged
    assert shares == [274]
    assert await scene.next_small()  # it had its turn, and waits anew


async def test_turn_of_what_does_not_look_any_more_lapses(scene: Scene) -> None:
    await scene.pass_by(3 * rate_limits.MAX_BYPASSES - 2)
    kept = await scene.next_small()
    await scene.pool.execute("UPDATE rate_waiters SET checked_at = checked_at - interval '151 s'")

    assert (kept, await scene.next_small()) == (False, True)


@pytest.mark.parametrize("ends", ["closed", "outranked"])
async def test_no_turn_is_kept_for_a_step_that_is_closed_or_from_one_of_higher_priority(
    scene: Scene, ends: str
) -> None:
    await scene.pass_by(3 * rate_limits.MAX_BYPASSES - 2)
    kept = await scene.next_small()
    if ends == "closed":
        await scene.pool.execute(
            "UPDATE run_steps SET status = 'cancelled', closed_at = clock_timestamp() WHERE run_id = $1",
            scene.large,
        )
    else:
        await scene.pool.execute("UPDATE job_histories SET priority = 1 WHERE id <> $1", scene.large)

    assert (kept, await scene.next_small()) == (False, True)


async def test_one_step_of_a_workspace_has_its_turn_at_a_time(scene: Scene, workspace_id: UUID) -> None:
    """Two that wait for the same two rates would keep from each other what both need."""
    other = await scene.pool.fetchval("SELECT id FROM job_histories WHERE id <> $1", scene.large)
    target_id = await scene.pool.fetchval("SELECT target_id FROM jobs WHERE run_id = $1", scene.large)
    await scene.pool.execute(
        """INSERT INTO rate_waiters (workspace_id, run_id, step_id, key, times_bypassed)
           SELECT $1, run_id, 'only', key, $4
           FROM (VALUES ($2::uuid, $1::uuid), ($3::uuid, $5::uuid)) w (run_id, key)""",
        workspace_id,
        other,
        scene.large,
        rate_limits.MAX_BYPASSES,
        target_id,
    )

    async with scene.pool.acquire() as conn:
        turns = [
            await rate_limits.find_reservation(conn, workspace_id, (run, "only"))
            for run in (other, scene.large)
        ]

    assert [turn and (turn.step[0], list(turn.keys), turn.has_precedence) for turn in turns] == [
        (other, [workspace_id], False),
        (other, [workspace_id], True),
    ]


async def test_who_waits_for_a_rate_no_more_leaves_the_line_and_what_is_forgotten_there_is_pruned(
    scene: Scene,
) -> None:
    await scene.look()
    waiting = await scene.pool.fetchval(WAITERS)
    await scene.pool.execute("DELETE FROM rates")
    await set_rate(scene.pool, None, 1_000_000)
    await scene.look()
    left = await scene.pool.fetchval(WAITERS)
    await scene.pool.execute(
        """INSERT INTO rate_waiters (workspace_id, run_id, step_id, key, checked_at)
           SELECT workspace_id, id, 'only', id, clock_timestamp() - interval '2 days' FROM job_histories"""
    )
    (rule,) = (rule for rule in retention.build_prune_rules(Retention()) if rule.table == "rate_waiters")
    async with scene.pool.acquire() as conn:
        pruned = await retention.prune_rows(conn, rule, 10)

    assert (waiting, left, pruned) == (1, 0, 2)
