"""How the scans of targets ended is told once for each target and run, in portions."""

from collections.abc import Mapping
from uuid import UUID, uuid4

import pytest

from lanes.tasks import backlogs
from runlane.db.connection import Pool
from runlane.registry.lifecycle.states import RunVerb
from runlane.registry.runs import events as run_events
from runlane.registry.runs.service import close_run
from runlane.workspaces.service import WorkspacePolicy, allow_networks, update_policy
from tests.support.factories import insert_run_target
from tests.support.registry.merge_harness import MergeHarness

pytestmark = [pytest.mark.integration, pytest.mark.breaks_invariants]  # rows are written without their events

TOLD = """
SELECT type, subject, data ->> 'reason' AS reason, attributes ->> 'cause' AS cause, event_id
FROM outbox WHERE type LIKE 'target.scan.%' ORDER BY id
"""


async def scanned(world: MergeHarness, jobs: Mapping[str, list[tuple[str, str | None]]]) -> dict[str, UUID]:
    """A target for each entry, with jobs of these statuses and causes in the world's run."""
    await world.pool.execute(
        "UPDATE job_histories SET status = 'running', started_at = now() WHERE id = $1", world.run_id
    )
    await world.pool.execute(
        """INSERT INTO run_steps (workspace_id, run_id, step_id, position, name, tool_id, status, opened_at,
                                  scope_as_of)
           VALUES ($1, $2, 'a', 0, 'a', 'dnsprobe', 'running', now(), now())""",
        world.workspace_id,
        world.run_id,
    )
    made = {}
    for name, ends in jobs.items():
        made[name] = target_id = await world.add_target("domain", name)
        await insert_run_target(world.pool, world.workspace_id, world.run_id, target_id)
        for status, cause in ends:
            await world.pool.execute(
                """INSERT INTO jobs (workspace_id, run_id, step_id, tool_id, category, toolset, target_id,
                                     subject_id, spec, status, cause, completed_at)
                   VALUES ($1, $2, 'a', 'dnsprobe', 'subdomains', 'probe', $3, $4, '{}', $5, $6, now())""",
                world.workspace_id,
                world.run_id,
                target_id,
                uuid4(),
                status,
                cause,
            )
    return made


async def close(world: MergeHarness, verb: RunVerb = RunVerb.COMPLETE) -> None:
    async with world.pool.acquire() as conn, conn.transaction():
        await close_run(conn, world.run_id, verb)


async def test_each_target_of_a_closed_run_is_told_once_by_how_its_own_jobs_ended(pool: Pool) -> None:
    world = await MergeHarness.create(pool)
    done, failed = ("completed", None), ("failed", None)
    targets = await scanned(
        world,
        {
            "well.test": [done, done],
            "failed.test": [done, failed, ("skipped", None)],
            "stopped.test": [done, ("cancelled", "person")],
            "excluded.test": [done, ("cancelled", "scope")],
            "skipped.test": [("skipped", None)],
            "nothing.test": [],
        },
    )

    await close(world, RunVerb.FAIL)
    await close(world, RunVerb.FAIL)
    assert await pool.fetch(TOLD) == []
    while await backlogs.emit_scan_events(pool):
        pass

    told = {row["subject"]: (row["type"].rpartition(".")[2], row["reason"]) for row in await pool.fetch(TOLD)}
    assert told == {
        f"target/{targets['well.test']}": ("completed", None),
        f"target/{targets['failed.test']}": ("failed", "1 failed and 1 skipped out of 3 jobs"),
        f"target/{targets['excluded.test']}": ("completed", None),
    }
    assert {row["cause"] for row in await pool.fetch(TOLD)} == {"run"}
    assert await pool.fetchval("SELECT count(*) FROM pending_scan_events") == 0


async def test_run_of_many_targets_is_told_in_portions_that_a_crash_repeats_and_doubles_nothing(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_events, "TARGETS_PER_CHUNK", 2)
    world = await MergeHarness.create(pool)
    await scanned(world, {f"t{number}.test": [("completed", None)] for number in range(5)})
    await close(world)

    async with pool.acquire() as conn:
        transaction = conn.transaction()
        await transaction.start()
        assert await run_events.emit_scan_events(conn)
        lost = {row["event_id"] for row in await conn.fetch(TOLD)}
        await transaction.rollback()
    portions = []
    while await backlogs.emit_scan_events(pool):
        portions.append(len(await pool.fetch(TOLD)))

    assert portions == [2, 4, 5]
    told = [row["event_id"] for row in await pool.fetch(TOLD)]
    assert len(set(told)) == 5
    assert lost == set(told[:2])


async def test_two_instances_tell_of_no_run_together(pool: Pool) -> None:
    world = await MergeHarness.create(pool)
    await scanned(world, {"a.test": [("completed", None)]})
    await close(world)

    async with pool.acquire() as conn, conn.transaction():
        assert await run_events.emit_scan_events(conn)
        assert not await backlogs.emit_scan_events(pool)

    assert len(await pool.fetch(TOLD)) == 1


async def test_new_settings_of_a_workspace_are_told_and_the_same_ones_are_not(
    pool: Pool, workspace_id: UUID
) -> None:
    async with pool.acquire() as conn, conn.transaction():
        for _ in range(2):
            await update_policy(conn, workspace_id, WorkspacePolicy(allow_shared=True, max_open_runs=7))
            await allow_networks(conn, workspace_id, ["10.0.0.0/8"])

    rows = await pool.fetch(
        "SELECT data -> 'changes' AS changes FROM outbox WHERE type = 'workspace.updated'"
    )
    assert [row["changes"] for row in rows] == [["allow_shared", "max_open_runs"], ["allowed_networks"]]


async def test_out_of_scope_job_does_not_fail_the_target_scan(pool: Pool) -> None:
    world = await MergeHarness.create(pool)
    await scanned(world, {"a.test": [("completed", None), ("skipped", None)]})
    await pool.execute("UPDATE jobs SET reason = 'out_of_scope' WHERE status = 'skipped'")

    await close(world)
    await backlogs.emit_scan_events(pool)

    assert [row["type"] for row in await pool.fetch(TOLD)] == ["target.scan.completed"]
