"""Runs that share a transaction, and the hand-over between a run's workflow and the lanes process."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any
from unittest.mock import Mock
from uuid import UUID

import asyncpg
import pytest

from activities import item_changes
from activities import runs as run_activities
from activities.item_changes import ItemChanges
from activities.runs import AdvanceInput, RunActivities, RunView
from runlane.bridge.bus.audit import AuditContext
from runlane.core import names
from runlane.db.connection import open_connection
from runlane.registry.jobs import slow_steps
from runlane.registry.lifecycle.states import RunStatus
from runlane.registry.runs.advance import AdvanceRequest
from runlane.registry.runs.start import resume_run
from runlane.work.applications import register_kinds
from tests.support.api_harness import ApiHarness, Caller
from tests.support.databases import Database
from tests.support.guards import race
from tests.support.registry.run_changes import advance_run
from tests.support.registry.task_steps import CLAIM, KINDS, Runs, echo
from tests.support.waiting import WAIT_S, until
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import QueueHarness

pytestmark = [pytest.mark.integration, pytest.mark.core]

NEVER_S = 3_600.0
CHAIN = {"a": echo(), "b": echo("a")}
SHAPES: list[dict[str, Any]] = [
    CHAIN,
    {"a": echo(), "b": echo(), "c": echo("a", "b"), "alert": echo("c", when="failure")},
    {"a": echo(fails=True), "b": echo("a"), "tidy": echo("b", when="always")},
    {"pay": echo(), "refund": {"run": "task:steps.echo", "undoes": "pay"}, "ship": echo("pay", fails=True)},
    {"a": echo(), "gate": {"run": "approval", "needs": ["a"]}},
]
EVENTS = """
SELECT array_agg(type || ' ' || coalesce(data ->> 'step_id', '') ORDER BY type, data ->> 'step_id')
FROM outbox WHERE data ->> 'run_id' = $1
"""
STARTING_TRANSACTIONS = """
SELECT count(DISTINCT b.xmin::text) FROM outbox e JOIN outbox_batches b ON b.id = e.id / 1000
WHERE e.type = 'workflow.run.started' AND e.data ->> 'run_id' = ANY ($1)
"""


class Core:
    """Calls the activities of a core worker as the workflows of runs would, without Temporal."""

    def __init__(self, runs: Runs) -> None:
        self.runs = runs
        self.pool = runs.api.pool
        self.activities = RunActivities(self.pool, heartbeat_s=30)
        self._known: dict[str, dict[str, str]] = {}

    async def advance(self, run_id: str, *awaited: str, wait_s: float = NEVER_S, **fields: Any) -> RunView:
        started_at = None if run_id in self._known else datetime.now(UTC)
        known = self._known.setdefault(run_id, {})
        request = AdvanceRequest(UUID(run_id), "test", **fields)
        call = AdvanceInput(request, dict(known), started_at, list(awaited), wait_s, is_small=True)
        view = await asyncio.wait_for(self.activities.advance_run(call), WAIT_S)
        known.update((step.step_id, step.status) for step in view.steps)
        return view

    async def work(self) -> int:
        """End all waiting items, and return their number."""
        async with self.pool.acquire() as conn, conn.transaction():
            items = await claim_items(conn, CLAIM)
        for item in items:
            queue = QueueHarness(self.pool, item.workspace_id)
            await (queue.fail if item.payload.get("fails") else queue.complete)(item.ref)
        return len(items)

    async def list_steps_for_lanes(self) -> list[str]:
        async with self.pool.acquire() as conn:
            return [step.key.step_id for step in await slow_steps.find_changed(conn)]


@pytest.fixture
async def core(api: ApiHarness, caller: Caller) -> AsyncIterator[Core]:
    async with api.pool.acquire() as conn, conn.transaction():
        await register_kinds(conn, KINDS, "fake")
    core = Core(Runs(api, caller, Mock()))
    async with core.activities.item_changes.listening(api.pool):
        yield core


async def test_activity_hears_of_its_task_and_starts_the_next_step_without_a_nudge(core: Core) -> None:
    run_id = await core.runs.start(CHAIN)
    assert (await core.advance(run_id)).is_attended

    waiting = asyncio.create_task(core.advance(run_id, "a"))
    await core.work()
    view = await waiting
    await core.work()  # This task ends before its activity starts.
    last = await core.advance(run_id, "b")

    assert [(step.step_id, step.status) for step in view.steps] == [("a", "completed"), ("b", "running")]
    assert (view.is_attended, last.is_attended, last.status) == (True, False, RunStatus.COMPLETED)
    assert await core.pool.fetchval("SELECT array_agg(kind) FROM commands") == ["start_run"]


async def test_cancellation_ends_the_wait_at_once(core: Core) -> None:
    run_id = await core.runs.start(CHAIN)
    await core.advance(run_id)
    waiting = asyncio.create_task(core.advance(run_id, "a"))

    await core.runs.post(f"runs/{run_id}/cancel")

    assert (await waiting).status is RunStatus.CANCELLED


async def test_job_of_a_quick_task_starts_when_its_item_did(core: Core) -> None:
    run_id = await core.runs.start(CHAIN)
    await core.advance(run_id)
    await core.work()

    await core.advance(run_id, "a")

    picked_at = await core.pool.fetchval("SELECT picked_at FROM jobs WHERE step_id = 'a'")
    assert picked_at == await core.pool.fetchval("SELECT claimed_at FROM work_attempts")


async def test_lanes_leave_a_run_alone_until_it_is_handed_over(core: Core) -> None:
    run_id = await core.runs.start(CHAIN)
    assert await core.list_steps_for_lanes() == []
    await core.advance(run_id)

    assert not (await core.advance(run_id, "a", wait_s=0)).is_attended
    await core.work()

    assert await core.list_steps_for_lanes() == ["a"]
    assert (await core.advance(run_id, is_nudged=True)).is_attended
    await core.work()
    assert await core.list_steps_for_lanes() == []


async def test_task_that_was_slow_in_a_workspace_is_not_awaited_there_until_it_is_quick(core, monkeypatch):
    monkeypatch.setattr(run_activities, "SLOW_STEP_S", 60)
    run_id = await core.runs.start(CHAIN | {"c": echo("b")})
    await core.advance(run_id)
    await core.pool.execute("UPDATE run_steps SET opened_at = opened_at - interval '1 min'")
    await core.work()
    await core.advance(run_id)

    later = await core.runs.start(CHAIN)
    assert not (await core.advance(later)).is_attended
    async with core.runs.api.caller("theirs") as other:
        assert (await core.advance(await replace(core.runs, caller=other).start(CHAIN))).is_attended

    await core.work()
    await core.advance(later)
    assert (await core.advance(await core.runs.start(CHAIN))).is_attended


async def test_run_is_not_attended_while_it_needs_signals_or_timers(
    core: Core, monkeypatch: pytest.MonkeyPatch
) -> None:
    approval = await core.runs.start(CHAIN | {"gate": {"run": "approval"}})
    slow, paused, large = [await core.runs.start(CHAIN) for _ in range(3)]
    await core.runs.post(f"runs/{paused}/pause")

    views = [await core.advance(approval), await core.advance(paused)]
    await core.advance(slow, wait_s=0)
    views.append(await core.advance(slow))
    monkeypatch.setattr(slow_steps, "MAX_ATTENDED_JOBS", 0)
    views.append(await core.advance(large))

    assert [view.is_attended for view in views] == [False] * 4
    assert await core.pool.fetchval("SELECT bool_and(is_slow) FROM run_steps WHERE step_id = 'a'")


async def test_further_runs_are_handed_over_while_too_many_calls_wait(
    core: Core, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_activities, "MAX_WAITING_CALLS", 1)
    first, second = [await core.runs.start(CHAIN) for _ in range(2)]
    await asyncio.gather(core.advance(first), core.advance(second))
    waiting = asyncio.create_task(core.advance(first, "a"))
    await until(lambda: core.activities._waiting)

    assert not (await core.advance(second, "a")).is_attended

    await core.work()
    assert (await waiting).is_attended
    assert (await core.advance(second, is_nudged=True)).is_attended


async def test_run_sees_the_end_of_a_pause_for_whose_lock_it_waited(core: Core) -> None:
    run_id = await core.runs.start({"nap": {"run": "wait", "config": {"duration": "1h"}}})
    await core.advance(run_id)
    await core.runs.post(f"runs/{run_id}/pause")  # Its nudge is still pending, so the resume sends none.
    ids = core.runs.caller.workspace_id, UUID(run_id)

    outcome = await race(
        core.pool,
        lambda conn: resume_run(conn, *ids, AuditContext()),
        lambda conn: advance_run(conn, AdvanceRequest(UUID(run_id), "test", is_nudged=True)),
    )

    assert outcome.has_waited
    assert [deadline.label for deadline in outcome.result.deadlines] == ["End of step nap"]


async def test_runs_that_advance_together_end_as_they_do_alone(core: Core) -> None:
    async with core.runs.api.caller("theirs") as other:
        owners = [core.runs, replace(core.runs, caller=other)]
        alone = [await core.runs.start(steps) for steps in SHAPES]
        together = [await runs.start(steps) for runs in owners for steps in SHAPES]
        views: dict[str, RunView] = {}
        for _ in range(4):
            views |= {run_id: await core.advance(run_id) for run_id in alone}
            views |= zip(together, await asyncio.gather(*map(core.advance, together)), strict=True)
            await core.work()

    assert [views[each].status for each in alone] == ["completed", "completed", "failed", "failed", "running"]
    for expected, run_id in zip(alone * 2, together, strict=True):
        assert views[run_id].status == views[expected].status
        assert await core.pool.fetchval(EVENTS, run_id) == await core.pool.fetchval(EVENTS, expected)
    assert await core.pool.fetchval(STARTING_TRANSACTIONS, together) == 1
    misplaced = """SELECT count(*) FROM jobs j JOIN job_histories h ON h.id = j.run_id
        JOIN work_items w ON w.id = j.work_item_id
        WHERE w.label <> 'run/' || h.id OR w.workspace_id <> h.workspace_id"""
    assert await core.pool.fetchval(misplaced) == 0


async def test_locked_run_does_not_hold_up_the_others(core: Core) -> None:
    locked, *others = [await core.runs.start(CHAIN) for _ in range(3)]

    async with core.pool.acquire() as conn, conn.transaction():
        await conn.execute("SELECT FROM job_histories WHERE id = $1 FOR UPDATE", locked)
        waiting = asyncio.create_task(core.advance(locked))
        views = await asyncio.gather(*map(core.advance, others))
        assert not waiting.done()

    assert [view.status for view in (*views, await waiting)] == [RunStatus.RUNNING] * 3
    assert await core.pool.fetchval("SELECT count(*) FROM work_items") == 3
    assert await core.pool.fetchval("SELECT count(*) FROM parked_units") == 0


async def test_error_of_one_run_reaches_only_its_own_workflow(core: Core, database: Database) -> None:
    run_ids = [await core.runs.start(CHAIN) for _ in range(3)]
    owner = await asyncpg.connect(database.owner)
    try:
        await owner.execute(
            f"ALTER TABLE job_histories ADD CONSTRAINT bad CHECK (id <> '{run_ids[1]}') NOT VALID"
        )
        results = await asyncio.gather(*map(core.advance, run_ids), return_exceptions=True)
        await owner.execute("ALTER TABLE job_histories DROP CONSTRAINT bad")
    finally:
        await owner.close()

    assert [isinstance(result, RunView) for result in results] == [True, False, True]
    assert await core.pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'workflow.run.started'") == 2


async def test_job_whose_item_is_rejected_fails_without_its_neighbour(core: Core) -> None:
    defaults = [f"{number}{'x' * 900}" for number in range(20)]
    rejected = echo() | {"config": {**dict.fromkeys(defaults, 1), "__runlane_defaults__": defaults}}

    view = await core.advance(await core.runs.start({"bad": rejected, "good": echo()}))

    assert {step.step_id: step.status for step in view.steps} == {"bad": "failed", "good": "running"}
    assert await core.pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'workflow.run.started'") == 1


async def test_step_that_raises_is_parked_until_it_succeeds(core: Core, database: Database) -> None:
    run_id = await core.runs.start({"bad": echo(), "good": echo()})
    await core.advance(run_id)
    await core.work()

    async with open_connection(database.owner) as owner:
        await owner.execute("""
            CREATE FUNCTION poison() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'poisoned'; END $$;
            CREATE TRIGGER poison AFTER UPDATE ON jobs FOR EACH ROW WHEN (NEW.step_id = 'bad')
              EXECUTE FUNCTION poison()""")
        view = await core.advance(run_id)
        await owner.execute("DROP FUNCTION poison CASCADE")

    assert {step.step_id: step.status for step in view.steps} == {"bad": "running", "good": "completed"}
    assert await core.pool.fetchval("SELECT array_agg(unit) FROM parked_units") == [f"{run_id}/bad"]
    assert (await core.advance(run_id)).status is RunStatus.COMPLETED
    assert await core.pool.fetchval("SELECT count(*) FROM parked_units") == 0


async def test_notification_wakes_only_its_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(item_changes, "MAX_RUNS", 2)
    changes = ItemChanges()
    first, second = changes.watch(UUID(int=1)), changes.watch(UUID(int=2))
    assert first.is_set()  # Another process may have advanced the run so far.
    first.clear()
    second.clear()

    changes.notify(slow_steps.HANDED_OVER + names.run_subject(UUID(int=1)))
    changes.notify(names.run_subject(UUID(int=2)))
    assert (first.is_set(), second.is_set()) == (False, True)

    changes.watch(UUID(int=3))
    await until(first.is_set)  # It no longer hears of its items, so it must not wait for them.
