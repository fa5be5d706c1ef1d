"""The loop for task steps reads only the steps that have changed, and misses no change of one that waits."""

from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import Mock
from uuid import UUID

import pytest

from lanes.tasks import backlogs
from runlane.core import names
from runlane.db import parking, query
from runlane.registry.jobs import slow_steps, step_warnings, task_jobs
from runlane.registry.runs.advance import AdvanceRequest
from runlane.registry.runs.service import RunOwner
from runlane.registry.runs.task_steps import follow_steps
from runlane.work.applications import register_kinds
from runlane.work.changes import UNSEEN_ITEMS, mark_seen
from runlane.work.leases import record_refusal, release_leases
from runlane.work.model import ClaimRef
from tests.support.api_harness import ApiHarness, Caller
from tests.support.query_plans import count_rows_read, plan
from tests.support.registry.manual_runs import Flow
from tests.support.registry.run_changes import adopt_run, advance_run
from tests.support.registry.task_steps import CLAIM, KINDS, Runs, echo
from tests.support.work.single_claims import claim_items

EACH = {"run": "task:steps.echo", "for_each": "list"}
WAKE_UPS = "SELECT array_agg(payload ->> 'step') FROM commands WHERE kind = 'nudge'"
"""The steps whose activities are to be completed, and None for each signal."""


class Site(Flow):
    """A run whose changes only the real loop notices."""

    def __init__(self, runs: Runs) -> None:
        super().__init__(runs)
        self.pool = runs.api.pool
        self.loop = backlogs.TaskStepLoop(self.pool)

    async def start(self, elements: list[int] | None = None, **steps: Any) -> None:
        await super().start(elements, **steps)
        async with self.pool.acquire() as conn, conn.transaction():
            await adopt_run(conn, UUID(self.id), RunOwner("test", datetime.now(UTC)))
            await slow_steps.hand_over(conn, UUID(self.id))

    async def settle(self) -> None:
        """Poll, and answer each wake-up, until every step only waits."""
        for _ in range(3):
            await self.loop.run_pass()
            if await self.pool.fetchval(
                "SELECT true FROM run_steps WHERE woken_at IS NOT NULL AND closed_at IS NULL"
            ):
                await self.handle_nudge()
        async with self.pool.acquire() as conn:
            assert await parking.list_parked(conn) == []
            assert not (await slow_steps.get_overview(conn)).has_changed_items
            assert not await conn.fetchval(
                "SELECT true FROM run_steps WHERE is_watched AND closed_at IS NULL"
            )

    async def take(self) -> list[ClaimRef]:
        async with self.pool.acquire() as conn, conn.transaction():
            return [item.ref for item in await claim_items(conn, CLAIM)]

    async def handle_nudge(self) -> None:
        async with self.pool.acquire() as conn, conn.transaction():
            await advance_run(conn, AdvanceRequest(UUID(self.id), "test", is_nudged=True))

    async def read(self, selection: str) -> object:
        await self.settle()
        return await self.pool.fetchval(f"SELECT {selection}")


@pytest.fixture
async def site(api: ApiHarness, caller: Caller, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(backlogs, "TASK_POLL_INTERVAL", timedelta(0))
    for name in ("REVIEW_INTERVAL", "REVIEW_INTERVAL_PER_STEP"):
        monkeypatch.setattr(backlogs, name, timedelta(0))
    monkeypatch.setattr(step_warnings, "MIN_REVIEW_AGE", timedelta(0))
    async with api.pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, KINDS, "fake")
        await conn.execute("UPDATE work_kinds SET live_until = 'infinity'")
    return Site(Runs(api, caller, Mock()))


async def test_queued_running_and_backed_off_steps_are_not_read(site: Site) -> None:
    await site.start(a=echo(), b=echo(), c=echo(), d=echo())
    await site.settle()
    await site.queue.fail(*(await site.take())[:2], transient=True, delay=timedelta(hours=1))
    await site.start(a=echo(), b=echo())
    await site.settle()

    changed = query.to_sql(slow_steps._CHANGED, group_delay=timedelta(0), repeat_after=timedelta(0))
    for table in ("run_steps", "jobs", "work_items"):
        assert await count_rows_read(site.pool, table, *changed) == 0
    assert "run_steps_watched" in await plan(site.pool, *changed)
    for statement in (changed, (slow_steps._OVERVIEW,)):
        assert "work_items_unseen" in await plan(site.pool, *statement)


async def test_job_of_a_waiting_step_follows_each_change_of_its_item(site: Site) -> None:
    job = "(status, attempt, failures) FROM jobs"
    await site.start(a=echo())
    assert await site.read(job) == ("pending", 0, 0)

    refs = await site.take()
    assert await site.read(job) == ("in_progress", 1, 0)
    await site.queue.fail(*refs, transient=True, delay=timedelta(0))
    assert await site.read(job) == ("in_progress", 1, 1)
    refs = await site.take()
    assert await site.read(job) == ("in_progress", 2, 1)
    await site.queue.complete(*refs)
    assert await site.read(job) == ("completed", 2, 1)


async def test_item_that_ends_while_it_is_marked_as_seen_is_still_copied(site: Site) -> None:
    await site.start(a=echo())
    await site.settle()
    refs = await site.take()
    seen = await site.pool.fetch(f"SELECT * FROM {UNSEEN_ITEMS} w")  # noqa: S608

    await site.queue.complete(*refs)
    async with site.pool.acquire() as conn:
        await mark_seen(conn, seen)

    assert await site.read("status FROM jobs") == "completed"


@pytest.mark.parametrize("table", ["job_histories", "run_steps", "jobs", "work_items"])
async def test_change_outlasts_a_lock(site: Site, table: str) -> None:
    await site.start(a=echo())
    await site.settle()
    await site.queue.complete(*await site.take())

    async with site.pool.acquire() as conn, conn.transaction():
        await conn.execute(f"SELECT FROM {table} FOR NO KEY UPDATE")
        await site.loop.run_pass()

    assert await site.read("status FROM jobs") == "completed"


@pytest.mark.parametrize(
    ("change", "warning"),
    [
        ("UPDATE work_kinds SET live_until = $1::text::timestamptz", "No running worker has this task"),
        ("UPDATE work_items SET lease_expires_at = $1::text::timestamptz", "has stopped responding"),
    ],
)
async def test_waiting_step_gains_and_loses_its_warning(site: Site, change: str, warning: str) -> None:
    await site.start(a=echo())
    await site.settle()
    if "lease" in change:
        await site.take()
        await site.settle()

    await site.pool.execute(change, "2020-01-01Z")
    async with site.pool.acquire() as conn, conn.transaction():
        await conn.execute("SELECT FROM run_steps FOR NO KEY UPDATE")
        await site.loop.run_pass()
    assert warning in str(await site.read("warning FROM run_steps"))
    await site.pool.execute(change, "2100-01-01Z")
    assert await site.read("warning FROM run_steps") is None


async def test_waiting_step_is_warned_when_its_worker_refuses_the_item(site: Site) -> None:
    await site.start(a=echo())
    await site.settle()
    (ref,) = await site.take()
    await site.settle()

    async with site.pool.acquire() as conn, conn.transaction():
        await release_leases(conn, [ref], has_started=False)
        await record_refusal(conn, ref, "unknown field")

    assert "can read its arguments" in str(await site.read("warning FROM run_steps"))


async def test_paused_step_waits_unwatched_and_gets_its_item_afterwards(site: Site) -> None:
    await site.start(a=echo())
    await site.runs.post(f"runs/{site.id}/pause", reason="test")
    assert await site.read("count(*) FROM work_items") == 0

    await site.runs.post(f"runs/{site.id}/resume")
    await site.handle_nudge()

    assert await site.read("count(*) FROM work_items") == 1


async def test_full_step_waits_unwatched_until_it_has_room(site: Site) -> None:
    items = "count(work_item_id) FROM jobs WHERE step_id = 'each'"
    await site.start(list(range(task_jobs.MAX_WAITING + 2)), each=EACH)
    await site.advance()
    assert await site.read(items) == task_jobs.MAX_WAITING

    job_id = await site.read("id FROM jobs WHERE status = 'pending' AND work_item_id IS NOT NULL")
    await site.runs.post(f"jobs/{job_id}/cancel", reason="test")
    await site.handle_nudge()
    assert await site.read(items) == task_jobs.MAX_WAITING + 1

    await site.take()
    assert await site.read(items) == task_jobs.MAX_WAITING + 2


async def test_step_stays_watched_until_a_cancelled_task_has_stopped(site: Site) -> None:
    await site.start(a=echo(), b=echo("a", when="always"))
    await site.claim()
    await site.runs.post(f"runs/{site.id}/cancel", reason="test")
    await site.handle_nudge()
    await site.loop.run_pass()
    assert await site.take() == []

    await site.pool.execute("UPDATE jobs SET completed_at = completed_at - interval '1 min'")

    assert await site.read("count(*) FROM work_items") == 2


async def test_workflow_enqueues_the_first_items_of_the_step_that_it_starts(site: Site) -> None:
    await site.start(a=echo(), b=echo("a"))
    await site.complete()

    await site.handle_nudge()

    assert len(await site.take()) == 1


async def test_new_step_that_gets_no_item_ends_in_the_same_transaction(site: Site) -> None:
    await site.start(a=echo(), b=echo("a"))
    await site.complete()
    await site.pool.execute("DELETE FROM work_kinds; DELETE FROM commands")

    await site.handle_nudge()

    assert await site.pool.fetchval("SELECT status FROM jobs WHERE step_id = 'b'") == "failed"
    assert await site.pool.fetchval("SELECT status FROM job_histories") == "failed"


async def test_replica_takes_the_steps_of_a_batch_that_another_has_not_locked(site: Site) -> None:
    for _ in range(3):
        await site.start(a=echo())

    async with site.pool.acquire() as first, site.pool.acquire() as second, first.transaction():
        batch = await slow_steps.find_changed(first)
        assert await follow_steps(first, batch[:1])
        assert not await follow_steps(second, batch)
        assert await second.fetchval("SELECT count(*) FROM work_items") == 2

    assert await site.read("count(*) FROM work_items") == 3


async def test_loop_heeds_a_run_only_after_it_was_handed_over(site):
    label, other = (names.run_subject(UUID(int=n)) for n in (1, 2))

    payloads = (label, slow_steps.HANDED_OVER + label, label, other, "late success")

    assert list(map(site.loop.needs_pass, payloads)) == [False, True, True, False, True]


async def test_loop_copies_no_outcome_and_wakes_the_workflow_once(site):
    await site.start(a=echo())
    await site.settle()
    await site.queue.complete(*await site.take())

    for _ in range(3):
        await site.loop.run_pass()

    assert await site.pool.fetchval("SELECT status FROM jobs") == "pending"
    assert await site.pool.fetchval(WAKE_UPS) == ["a"]


async def test_fan_out_is_refilled_without_its_workflow_and_wakes_it_in_groups(site, monkeypatch):
    monkeypatch.setattr(slow_steps, "GROUP_DELAY", timedelta(hours=1))
    monkeypatch.setattr(slow_steps, "GROUP_SIZE", 200)
    monkeypatch.setattr(slow_steps, "MAX_UNCOPIED", 300)
    await site.start(list(range(450)), each=EACH)
    await site.advance()
    await site.pool.execute("DELETE FROM commands")

    seen = []
    for _ in range(4):
        refs = await site.take()
        await site.queue.complete(*refs)
        await site.loop.run_pass()
        seen.append((len(refs), await site.pool.fetchval(WAKE_UPS)))

    assert seen == [(100, None), (100, [None]), (100, [None]), (0, [None])]
    await site.handle_nudge()
    assert len(await site.take()) == 100


async def test_lone_outcome_of_a_fan_out_wakes_the_workflow_after_a_while(site, monkeypatch):
    monkeypatch.setattr(slow_steps, "GROUP_DELAY", timedelta(minutes=1))
    completed = "count(*) FROM jobs WHERE step_id = 'each' AND status = 'completed'"
    await site.start([1, 2], each=EACH)
    await site.advance()
    await site.queue.complete((await site.take())[0])
    await site.loop.run_pass()
    assert not await site.pool.fetchval("SELECT woken_at FROM run_steps WHERE step_id = 'each'")

    await site.pool.execute("UPDATE work_items SET ended_at = ended_at - interval '1 min'")

    assert await site.read(completed) == 1


async def test_failure_in_a_step_that_fails_fast_wakes_at_once_and_stops_the_refill(site, monkeypatch):
    monkeypatch.setattr(slow_steps, "GROUP_DELAY", timedelta(hours=1))
    await site.start(list(range(task_jobs.MAX_WAITING + 2)), each=EACH | {"fail_fast": True})
    await site.advance()
    await site.pool.execute("DELETE FROM commands")
    await site.queue.fail((await site.take())[0])

    await site.loop.run_pass()

    assert (await site.take(), await site.pool.fetchval(WAKE_UPS)) == ([], [None])
    await site.handle_nudge()
    assert await site.pool.fetchval("SELECT count(*) FROM jobs WHERE status = 'cancelled'") == 2
