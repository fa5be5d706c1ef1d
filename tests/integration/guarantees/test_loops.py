"""A background loop holds its locks while it works, keeps nothing of a failed unit, and skips no unit."""

from collections.abc import Sequence
from functools import partial
from typing import Any
from uuid import UUID

import pytest

from lanes.tasks import backlogs, triggers
from runlane.core.errors import Conflict
from runlane.db import locks
from runlane.db.commands import CommandKind
from runlane.db.connection import Connection, Pool
from runlane.db.parking import Loop
from runlane.inventory.projects import membership
from runlane.registry.scan_jobs import events as run_events
from tests.support.api_harness import ApiHarness, Caller
from tests.support.guards import (
    Crash,
    commit,
    count_events,
    crash_after_event,
    list_rows,
    list_subjects,
    unchanged,
)
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.registry.triggers import save

pytestmark = pytest.mark.integration


async def test_each_trigger_is_locked_and_starts_its_run_once_or_not_at_all(
    api: ApiHarness, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool = api.pool
    for name in ("first", "second"):
        await save(caller, name, on="target.created")
    targets = {await api.add_target(caller, name) for name in ("a.lab.test", "b.lab.test")}
    await pool.execute("UPDATE pending_triggers SET queued_at = queued_at - interval '1 hour'")
    start = triggers._HANDLERS[CommandKind.TRIGGER]
    errors = [Crash(), Conflict("Too many runs are open.")]
    unlocked = []

    async def start_and_fail(conn: Connection, payload: Any) -> None:
        unlocked.append(
            len(await pool.fetch("SELECT FROM commands WHERE kind = 'trigger' FOR UPDATE SKIP LOCKED"))
        )
        await start(conn, payload)
        raise errors.pop()

    async with unchanged(pool, "job_histories"):
        with monkeypatch.context() as patch:
            patch.setitem(triggers._HANDLERS, CommandKind.TRIGGER, start_and_fail)
            patch.setattr(triggers, "BATCH_SIZE", 2)
            await triggers.start_triggered(pool)
    assert unlocked == [1, 1]

    for expected in (2, 0):
        await pool.execute("UPDATE commands SET due_at = now()")
        assert await triggers.start_triggered(pool) == expected
    runs = await pool.fetch("SELECT array_agg(target_id::text) FROM run_targets GROUP BY run_id")
    assert [set(ids) for (ids,) in runs] == [targets, targets]


async def test_project_is_locked_and_gains_every_chunk_together_with_its_event(
    api: ApiHarness, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool = api.pool
    for name in "abc":
        await api.add_target(caller, f"{name}.lab.test")
    project = {"name": "lab", "rules": [{"kind": "domain", "value": "lab.test"}]}
    (await caller.http.post("/v1/projects", json=project)).raise_for_status()
    await pool.execute(
        """INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
           SELECT workspace_id, id, value, now(), now() FROM targets"""
    )
    evaluate = membership._evaluate_chunk

    async def evaluate_if_locked(*arguments: Any) -> None:
        assert await pool.fetch(membership.NEXT_DUE) == []
        await evaluate(*arguments)

    monkeypatch.setattr(membership, "_evaluate_chunk", evaluate_if_locked)
    monkeypatch.setattr(membership, "CHUNK_SIZE", 2)
    async with unchanged(pool, "projects", "project_assets"), crash_after_event("project.assets.added"):
        await backlogs.evaluate_projects(pool)
    await pool.execute("DELETE FROM parked_units")

    assert [await backlogs.evaluate_projects(pool) for _ in range(3)] == [True, True, False]
    assert await pool.fetchval("SELECT count(*) FROM project_assets") == 3
    assert await count_events(pool, "project.assets.added") == 2


async def test_one_emitter_announces_the_scan_of_every_target_once(
    pool: Pool, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_events, "TARGETS_PER_CHUNK", 2)
    await dispatched_run(pool, workspace_id, RunShape("dnsprobe", jobs_each=5))
    emit = run_events._emit_chunk

    async def emit_if_locked(*arguments: Any) -> None:
        assert not await commit(pool, partial(locks.try_lock, name=locks.SCAN_EVENTS))
        await emit(*arguments)

    monkeypatch.setattr(run_events, "_emit_chunk", emit_if_locked)
    async with unchanged(pool, "pending_scan_events"), crash_after_event("target.scan.started"):
        await backlogs.emit_scan_events(pool)
    await pool.execute("DELETE FROM parked_units")

    assert [await backlogs.emit_scan_events(pool) for _ in range(4)] == [True, True, True, False]
    assert await list_subjects(pool, "target.scan.started") == await list_rows(pool, "targets")


async def test_sweep_resumes_at_its_cursor_and_passes_only_over_the_bad_row(
    sweeps: SweepHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("activities.sweeps.TIME_BUDGET_S", -1)
    ids = [UUID(int=number) for number in range(1, 8)]
    handled: list[UUID] = []

    async def find(_conn: Connection, after: UUID, limit: int) -> list[UUID]:
        return [each for each in ids if each > after][:limit]

    async def handle(_conn: Connection, page: Sequence[UUID]) -> Sequence[UUID]:
        if ids[1] in page:
            raise Crash
        handled.extend(page)
        return page

    cursor = ""
    for _ in range(3):
        cursor = (await sweeps.activities._process_pages(find, handle, Loop("test"), cursor, 3)).cursor

    assert cursor == ""
    assert sorted(handled) == [ids[0], *ids[2:]]
