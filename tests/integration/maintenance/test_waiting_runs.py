"""A run that only waits is neither examined nor woken, and is still recovered."""

from dataclasses import replace
from uuid import UUID

import pytest
from temporalio.client import Client

from runlane.db.connection import Pool
from runlane.maintenance import recovery, workflow_health
from runlane.maintenance.model import SweepCounts, SweepPart
from runlane.registry.definitions.model import parse_definition
from runlane.registry.fleet import routing
from runlane.registry.lifecycle.blocked_reasons import BlockCode, BlockedReason
from runlane.registry.runs.advance import AdvanceRequest
from runlane.settings import Settings
from tests.support.api_harness import Caller
from tests.support.factories import insert_pending_run
from tests.support.guards import supposing
from tests.support.health import run_check
from tests.support.registry.run_changes import advance_run
from tests.support.registry.run_harness import RunHarness
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.scanner.scan_host import enroll
from tests.support.waiting import until

pytestmark = pytest.mark.integration

APPROVAL = {"run": "approval"}
TIMER = {"run": "wait", "config": {"duration": "1d"}}
NUDGED = "SELECT array_agg(id) FROM job_histories WHERE nudged_at IS NOT NULL"


async def start_waiting(harness: RunHarness, step: object) -> UUID:
    """Start a run and its workflow an hour ago, and take its first step without a worker."""
    run_id = await harness.start(parse_definition({"name": "n", "jobs": {"a": step}}), count=0)
    async with harness.pool.acquire() as conn, conn.transaction():
        await conn.execute(
            """UPDATE job_histories SET status = 'running', owner = 'test', owner_started_at = now(),
                 started_at = now(), created_at = now() - interval '1 h' WHERE id = $1""",
            run_id,
        )
        await advance_run(conn, AdvanceRequest(run_id, "test"))
    return run_id


async def until_listed(client: Client, *run_ids: UUID) -> None:
    async def is_listed() -> bool:
        return await workflow_health.list_running(client) == set(run_ids)

    await until(is_listed)


def freeze_listing(monkeypatch: pytest.MonkeyPatch, *run_ids: UUID) -> None:
    async def list_running(_: Client) -> set[UUID]:
        return set(run_ids)

    monkeypatch.setattr(workflow_health, "list_running", list_running)


@pytest.mark.core
async def test_waiting_run_is_examined_only_while_its_workflow_is_missing(
    idle_harness: RunHarness, sweeps: SweepHarness, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workflow_health, "LIST_PAGE_SIZE", 1)
    lost, kept = [await start_waiting(idle_harness, step) for step in (APPROVAL, TIMER)]
    await until_listed(sweeps.temporal, lost, kept)
    assert await sweeps.sweep(SweepPart.LOST_WORKFLOWS) == SweepCounts()

    await idle_harness.handle(lost).terminate()
    await until_listed(sweeps.temporal, kept)
    assert await sweeps.sweep(SweepPart.LOST_WORKFLOWS) == SweepCounts(1, 1)
    assert f"{lost}: The run's workflow was terminated" in (await run_check(settings, "run workflows")).detail

    await sweeps.relay()
    await until_listed(sweeps.temporal, lost, kept)
    assert await sweeps.sweep(SweepPart.LOST_WORKFLOWS) == SweepCounts()
    assert (await run_check(settings, "run workflows")).level == "ok"


async def test_scan_waits_until_one_of_its_postponed_jobs_is_due(pool: Pool, workspace_id: UUID) -> None:
    await insert_pending_run(pool, workspace_id, jobs=2)
    postpone = """UPDATE jobs SET due_at = now() + interval '1 day';
        UPDATE job_histories SET owner = 'test', owner_started_at = now(),
          blocked_reasons = '[{"code": "blackout", "step_id": "only", "text": "blackout"}]'"""
    async with supposing(pool, postpone) as conn:
        assert await recovery.find_waiting_runs(conn)

        await conn.execute("UPDATE jobs SET due_at = now() WHERE id = (SELECT id FROM jobs LIMIT 1)")
        assert not await recovery.find_waiting_runs(conn)


async def test_workflow_that_is_not_listed_yet_is_kept(
    idle_harness: RunHarness, sweeps: SweepHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    await start_waiting(idle_harness, TIMER)
    freeze_listing(monkeypatch)

    assert await sweeps.sweep(SweepPart.LOST_WORKFLOWS) == SweepCounts(1, 0)


@pytest.mark.parametrize(
    "change",
    [
        "UPDATE job_histories SET nudged_at = now()",
        "UPDATE job_histories SET owner = NULL, owner_started_at = NULL",
        "UPDATE jobs SET due_at = now()",
        "DELETE FROM jobs",
    ],
)
async def test_lost_workflow_that_is_still_listed_is_replaced_once_it_has_work(
    idle_harness: RunHarness, sweeps: SweepHarness, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    run_id = await start_waiting(idle_harness, TIMER)
    await idle_harness.handle(run_id).terminate()
    freeze_listing(monkeypatch, run_id)
    assert await sweeps.sweep(SweepPart.LOST_WORKFLOWS) == SweepCounts()

    await sweeps.pool.execute(change)

    assert await sweeps.sweep(SweepPart.LOST_WORKFLOWS) == SweepCounts(1, 1)


@pytest.mark.core
async def test_every_run_with_work_is_recovered_while_temporal_is_slow(
    idle_harness: RunHarness, sweeps: SweepHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("activities.sweeps.LIST_TIMEOUT_S", 0)
    monkeypatch.setattr("activities.sweeps.TIME_BUDGET_S", 0)
    monkeypatch.setattr(workflow_health, "MAX_CONCURRENT_CHECKS", 1)
    for _ in range(2):
        await idle_harness.handle(await start_waiting(idle_harness, TIMER)).terminate()
    await sweeps.pool.execute("UPDATE jobs SET due_at = now()")
    await start_waiting(idle_harness, TIMER)

    assert await sweeps.sweep(SweepPart.LOST_WORKFLOWS) == SweepCounts(2, 2)


@pytest.fixture
async def blocked_scan(idle_harness: RunHarness, caller: Caller) -> UUID:
    """A blocked scan, beside a run that awaits approval."""
    await start_waiting(replace(idle_harness, workspace_id=caller.workspace_id), APPROVAL)
    run_id = await insert_pending_run(idle_harness.pool, caller.workspace_id, jobs=1)
    reasons = [BlockedReason(BlockCode.OTHER, "", "x")]
    await idle_harness.pool.execute(
        "UPDATE job_histories SET blocked_reasons = $2 WHERE id = $1", run_id, reasons
    )
    return run_id


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", "pauses", {}),
        ("PUT", "rate-limits", {"per_second": 5}),
        (
            "POST",
            "blackouts",
            {"starts_at": "2099-01-01T00:00Z", "ends_at": "2099-01-02T00:00Z"},
        ),
    ],
)
async def test_scan_policy_wakes_only_scans(
    idle_harness: RunHarness, caller: Caller, blocked_scan: UUID, method: str, path: str, body: object
) -> None:
    response = await caller.http.request(method, f"/v1/{path}", json=body)

    assert response.is_success, response.text
    assert await idle_harness.value(NUDGED) == [blocked_scan]


async def test_new_scan_worker_wakes_only_scans(
    idle_harness: RunHarness, caller: Caller, blocked_scan: UUID
) -> None:
    host = await enroll(idle_harness.pool, caller.workspace_id)
    async with idle_harness.pool.acquire() as conn, conn.transaction():
        await routing.nudge_blocked_workflows(conn, [host.worker_id])

    assert await idle_harness.value(NUDGED) == [blocked_scan]
