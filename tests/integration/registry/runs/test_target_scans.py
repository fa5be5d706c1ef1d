"""The `target.scan.*` events that follow the start and end of a run."""

import asyncio
from collections.abc import Mapping
from datetime import timedelta
from uuid import UUID, uuid4

import pytest

from lanes.tasks import backlogs
from runlane.bridge.bus import outbox
from runlane.db.connection import Pool
from runlane.registry.lifecycle.states import RunVerb
from runlane.registry.scan_jobs import events as run_events
from runlane.settings import Settings
from runlane.workspaces.service import WorkspacePolicy, allow_networks, update_policy
from tests.support.bus import inboxes
from tests.support.factories import insert_pending_run, insert_run_target
from tests.support.registry.dispatched_run import OWNER
from tests.support.registry.merge_harness import MergeHarness
from tests.support.registry.run_changes import adopt_run, close_run
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.breaks_invariants]  # rows are written without their events

SCAN_EVENTS = """
SELECT type, subject, data ->> 'reason' AS reason, attributes ->> 'cause' AS cause, event_id
FROM outbox WHERE type LIKE 'target.scan.%' ORDER BY id
"""


async def add_scanned_targets(
    harness: MergeHarness, jobs: Mapping[str, list[tuple[str, str | None]]]
) -> dict[str, UUID]:
    """Create one target per entry, with a finished job for each (status, cause) pair."""
    await harness.pool.execute(
        "UPDATE job_histories SET status = 'running', started_at = now() WHERE id = $1", harness.run_id
    )
    await harness.pool.execute(
        """INSERT INTO run_steps (workspace_id, run_id, step_id, position, name, tool_id, status, opened_at,
                                  scope_as_of)
           VALUES ($1, $2, 'a', 0, 'a', 'dnsprobe', 'running', now(), now())""",
        harness.workspace_id,
        harness.run_id,
    )
    target_ids = {}
    for name, ends in jobs.items():
        target_ids[name] = target_id = await harness.add_target("domain", name)
        await insert_run_target(harness.pool, harness.workspace_id, harness.run_id, target_id)
        for status, cause in ends:
            await harness.pool.execute(
                """INSERT INTO jobs (workspace_id, run_id, step_id, tool_id, category, toolset, target_id,
                                     subject_id, spec, status, cause, completed_at)
                   VALUES ($1, $2, 'a', 'dnsprobe', 'subdomains', 'probe', $3, $4, '{}', $5, $6, now())""",
                harness.workspace_id,
                harness.run_id,
                target_id,
                uuid4(),
                status,
                cause,
            )
    return target_ids


async def close(harness: MergeHarness, verb: RunVerb = RunVerb.COMPLETE) -> None:
    async with harness.pool.acquire() as conn, conn.transaction():
        await close_run(conn, harness.run_id, verb)


async def test_each_scanned_target_gets_one_event_based_on_its_jobs(pool: Pool) -> None:
    harness = await MergeHarness.create(pool)
    done, failed = ("completed", None), ("failed", None)
    targets = await add_scanned_targets(
        harness,
        {
            "well.test": [done, done],
            "failed.test": [done, failed, ("skipped", None)],
            "stopped.test": [done, ("cancelled", "person")],
            "excluded.test": [done, ("cancelled", "exclusion")],
            "skipped.test": [("skipped", None)],
            "nothing.test": [],
        },
    )

    await close(harness, RunVerb.FAIL)
    await close(harness, RunVerb.FAIL)
    assert await pool.fetch(SCAN_EVENTS) == []
    while await backlogs.emit_scan_events(pool):
        pass

    events = {
        row["subject"]: (row["type"].rpartition(".")[2], row["reason"])
        for row in await pool.fetch(SCAN_EVENTS)
    }
    assert events == {
        f"target/{targets['well.test']}": ("completed", None),
        f"target/{targets['failed.test']}": ("failed", "1 failed and 1 skipped out of 3 jobs"),
        f"target/{targets['excluded.test']}": ("completed", None),
    }
    assert {row["cause"] for row in await pool.fetch(SCAN_EVENTS)} == {"run"}
    assert await pool.fetchval("SELECT count(*) FROM pending_scan_events") == 0


async def test_rolled_back_chunk_is_emitted_again_without_duplicates(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_events, "TARGETS_PER_CHUNK", 2)
    harness = await MergeHarness.create(pool)
    await add_scanned_targets(harness, {f"t{number}.test": [("completed", None)] for number in range(5)})
    await close(harness)

    async with pool.acquire() as conn:
        transaction = conn.transaction()
        await transaction.start()
        assert await run_events.emit_scan_events(conn)
        lost = {row["event_id"] for row in await conn.fetch(SCAN_EVENTS)}
        await transaction.rollback()
    chunks = []
    while await backlogs.emit_scan_events(pool):
        chunks.append(len(await pool.fetch(SCAN_EVENTS)))

    assert chunks == [2, 4, 5]
    events = [row["event_id"] for row in await pool.fetch(SCAN_EVENTS)]
    assert len(set(events)) == 5
    assert lost == set(events[:2])


async def test_run_with_many_jobs_gets_larger_chunks_up_to_a_limit(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_events, "TARGETS_PER_CHUNK", 2)
    monkeypatch.setattr(run_events, "MAX_TARGETS_PER_CHUNK", 3)
    harness = await MergeHarness.create(pool)
    await add_scanned_targets(harness, {f"t{number}.test": [("completed", None)] for number in range(7)})
    await close(harness)
    await pool.execute("UPDATE run_steps SET jobs_total = 1000 WHERE run_id = $1", harness.run_id)

    chunks = []
    while await backlogs.emit_scan_events(pool):
        chunks.append(len(await pool.fetch(SCAN_EVENTS)))

    assert chunks == [3, 6, 7]


async def test_only_one_process_emits_events_for_a_run(pool: Pool) -> None:
    harness = await MergeHarness.create(pool)
    await add_scanned_targets(harness, {"a.test": [("completed", None)]})
    await close(harness)

    async with pool.acquire() as conn, conn.transaction():
        assert await run_events.emit_scan_events(conn)
        assert not await backlogs.emit_scan_events(pool)

    assert len(await pool.fetch(SCAN_EVENTS)) == 1


async def test_end_of_a_run_wakes_the_emitter(pool: Pool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlogs, "POLL_INTERVAL", timedelta(hours=1))
    harness = await MergeHarness.create(pool)
    await add_scanned_targets(harness, {"a.test": [("completed", None)]})
    emit, has_polled, stop = backlogs.emit_scan_events, asyncio.Event(), asyncio.Event()

    async def emit_and_report(pool: Pool) -> bool:
        has_more = await emit(pool)
        has_polled.set()
        return has_more

    monkeypatch.setattr(backlogs, "emit_scan_events", emit_and_report)
    async with asyncio.TaskGroup() as group:
        group.create_task(backlogs.run_scan_events(pool, stop))
        await has_polled.wait()
        await close(harness)
        await until(lambda: pool.fetch(SCAN_EVENTS))
        stop.set()


async def test_events_of_different_runs_are_not_emitted_concurrently(pool: Pool, workspace_id: UUID) -> None:
    for _ in range(2):
        run_id = await insert_pending_run(pool, workspace_id, jobs=1)
        async with pool.acquire() as conn:
            await run_events.queue_scan_events(conn, workspace_id, run_id, is_start=True)

    async with pool.acquire() as conn, conn.transaction():
        assert await run_events.emit_scan_events(conn)
        assert not await backlogs.emit_scan_events(pool)

    assert await backlogs.emit_scan_events(pool)


async def test_workspace_updated_is_emitted_only_for_real_changes(pool: Pool, workspace_id: UUID) -> None:
    async with pool.acquire() as conn, conn.transaction():
        for _ in range(2):
            await update_policy(conn, workspace_id, WorkspacePolicy(allow_shared=True, max_open_runs=7))
            await allow_networks(conn, workspace_id, ["10.0.0.0/8"])

    rows = await pool.fetch(
        "SELECT data -> 'changes' AS changes FROM outbox WHERE type = 'workspace.updated' ORDER BY id"
    )
    assert [row["changes"] for row in rows] == [["allow_shared", "max_open_runs"], ["allowed_networks"]]


async def test_out_of_scope_job_does_not_fail_the_target_scan(pool: Pool) -> None:
    harness = await MergeHarness.create(pool)
    await add_scanned_targets(harness, {"a.test": [("completed", None), ("skipped", None)]})
    await pool.execute("UPDATE jobs SET reason = 'out_of_scope' WHERE status = 'skipped'")

    await close(harness)
    await backlogs.emit_scan_events(pool)

    assert [row["type"] for row in await pool.fetch(SCAN_EVENTS)] == ["target.scan.completed"]


async def test_all_start_events_precede_the_end_events(pool: Pool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_events, "TARGETS_PER_CHUNK", 2)
    harness = await MergeHarness.create(pool)
    await add_scanned_targets(harness, {f"t{number}.test": [("completed", None)] for number in range(3)})
    await pool.execute("UPDATE job_histories SET status = 'accepted', started_at = NULL")
    async with pool.acquire() as conn, conn.transaction():
        await adopt_run(conn, harness.run_id, OWNER)
    await close(harness)

    while await backlogs.emit_scan_events(pool):
        pass

    types = [row["type"] for row in await pool.fetch(SCAN_EVENTS)]
    assert types == ["target.scan.started"] * 3 + ["target.scan.completed"] * 3


@pytest.mark.parametrize(
    ("verb", "expected"), [(RunVerb.FAIL, "workflow.run.failed"), (RunVerb.COMPLETE, "target.scan.failed")]
)
async def test_scan_with_failed_jobs_notifies_once(
    pool: Pool, settings: Settings, verb: RunVerb, expected: str
) -> None:
    harness = await MergeHarness.create(pool)
    await inboxes.add_key(pool, settings, harness.workspace_id, "ann")
    await add_scanned_targets(harness, {name: [("failed", None)] for name in ("a.test", "b.test")})
    await close(harness, verb)
    while await backlogs.emit_scan_events(pool):
        pass
    await inboxes.sequence_events(pool, [inboxes.failed(harness.workspace_id, harness.run_id)])

    async with pool.acquire() as conn:
        events = await outbox.read(conn, 1, 1_000, 1_000)
    await inboxes.notify(pool, [each.envelope for each in events])

    assert [row["type"] for row in await inboxes.read_inbox(pool, "ann")] == [expected]
