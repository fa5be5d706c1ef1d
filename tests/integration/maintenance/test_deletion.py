"""Deletion of assets and workspaces, with their objects, workflows and schedules."""

from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock
from uuid import UUID, uuid4

import pytest
import pytest_asyncio
from temporalio.client import WorkflowExecutionStatus
from temporalio.exceptions import ApplicationError
from temporalio.service import RPCError
from temporalio.testing import ActivityEnvironment

from activities.sweeps import SweepPartInput
from runlane.bridge.bus.audit import AuditContext
from runlane.cli.errors import ExitCode
from runlane.clients.storage import Storage, object_key
from runlane.core import names
from runlane.db.connection import Pool
from runlane.maintenance import invariants
from runlane.maintenance.model import SweepCounts, SweepPart
from runlane.workspaces.api_keys import NewKey, create_key, revoke_key
from runlane.workspaces.service import delete_workspace
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.api_resources import CREATE_REQUESTS, dump_database
from tests.support.cli import Terminal
from tests.support.console.client import signed_in, text_of
from tests.support.console.seed import run_lanes, seed_workspace
from tests.support.registry.run_harness import Gate, RunHarness, graph
from tests.support.registry.schedule_harness import ScheduleHarness
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.waiting import until
from tests.support.work.work_queue_harness import QueueHarness, item

pytestmark = pytest.mark.integration
PURGE = SweepPart.DELETED_WORKSPACES


@pytest_asyncio.fixture
async def ids(api: ApiHarness, caller: Caller) -> dict[str, str]:
    return await seed_workspace(api, caller)


@pytest_asyncio.fixture
async def terminal(api: ApiHarness, caller: Caller, tmp_path: Path) -> AsyncIterator[Terminal]:
    async with served(api.app) as url:
        yield Terminal(url, caller.key, tmp_path, api.settings)


async def list_objects(sweeps: SweepHarness, workspace_id: UUID) -> list[str]:
    results, prefix = sweeps.buckets.results, f"{workspace_id}/"
    return await results.keys(prefix) + await results.screenshot_bucket().keys(prefix)


async def tables_with_rows(pool: Pool, workspace_id: UUID) -> set[str]:
    """Search every table that has a workspace column, according to PostgreSQL, except the outbox."""
    dump = await dump_database(pool, workspace_id)
    return {name for name, rows in dump.items() if rows and not name.startswith("outbox_")}


async def delete(pool: Pool, workspace_id: UUID) -> None:
    async with pool.acquire() as conn, conn.transaction():
        await delete_workspace(conn, workspace_id, AuditContext())


async def catch_up(api: ApiHarness) -> None:
    await run_lanes(api)
    await api.pool.execute("UPDATE lane_checkpoints SET last_seq = (SELECT last_seq FROM bus_state)")


@pytest.mark.checks_route_event("DELETE /v1/hosts/{host_id}")
async def test_asset_is_deleted_with_its_results_and_images(
    api: ApiHarness, caller: Caller, ids: dict[str, str], sweeps: SweepHarness, terminal: Terminal
) -> None:
    path, images = f"/v1/hosts/{ids['host_id']}", await list_objects(sweeps, caller.workspace_id)
    job_id = await api.pool.fetchval("SELECT id FROM jobs WHERE service_id = $1", ids["service_id"])
    assert_problem(await caller.http.delete(path), 409, "target.busy")
    await caller.http.post(f"/v1/runs/{ids['open_run_id']}/cancel")
    await run_lanes(api)

    result = await terminal.api(f"DELETE {path} -f reason=Sold")

    assert result.code == 0, result.err
    kept = {row[0] for row in await api.pool.fetch("SELECT object_key FROM screenshots")}
    assert len(kept) == len(images) - 1

    async def has_only_kept_images() -> bool:
        return set(await list_objects(sweeps, caller.workspace_id)) == kept

    await until(has_only_kept_images)
    for listing in ("hosts", "services", "urls", "findings", f"runs/{ids['run_id']}/diff"):
        response = await caller.http.get(f"/v1/{listing}")
        assert response.is_success
        assert "shop.acme.test" not in response.text, listing
    assert_problem(await caller.http.delete(path), 404, "host.not_found")
    assert_problem(await caller.http.post(f"/v1/jobs/{job_id}/rerun"), 409, "job.no_target")
    await run_lanes(api)
    assert await api.pool.fetchval("SELECT sum(findings_critical) FROM target_summaries") == 0
    record = await api.pool.fetchval("SELECT data FROM audit_events WHERE type = 'asset.deleted'")
    assert (record["value"], record["reason"]) == ("shop.acme.test", "Sold")


@pytest.mark.checks_route_event("DELETE /v1/platform/workspaces/{workspace_id}")
async def test_workspace_keeps_only_its_events_and_others_are_untouched(
    api: ApiHarness, caller: Caller, ids: dict[str, str], sweeps: SweepHarness
) -> None:
    doomed = caller.workspace_id
    async with api.caller("other", ["*", "platform:admin"]) as other, signed_in(api, doomed) as browser:
        for owner in (caller, other):
            await api.add_target(owner)
            for method, path, body in CREATE_REQUESTS.values():
                assert (await owner.http.request(method, path, json=body)).is_success, path
            await sweeps.buckets.results.put(object_key(owner.workspace_id, uuid4()), b"x")
        await sweeps.relay()
        for _ in range(2):  # Notifications are events too.
            await catch_up(api)
        assert len(await tables_with_rows(api.pool, doomed)) > 55
        before = await dump_database(api.pool, other.workspace_id)

        path = f"/v1/platform/workspaces/{doomed}?reason=Left"
        assert [(await other.http.delete(path)).status_code for _ in range(2)] == [202, 404]
        assert_problem(await caller.http.get("/v1/runs"), 401, "key.invalid")
        assert text_of(await browser.open("/runs"), "h1") == "Sign in"
        assert (
            await api.pool.fetchval("SELECT status FROM workers WHERE id = $1", ids["worker_id"]) == "revoked"
        )
        await sweeps.sweep(PURGE)
        await sweeps.relay()
        await sweeps.sweep(PURGE)
        await catch_up(api)  # A slow lane writes statistics after the rows were deleted.
        assert (await sweeps.sweep(PURGE)).failed == 0

        assert await tables_with_rows(api.pool, doomed) == {"audit_events"}
        assert await dump_database(api.pool, other.workspace_id) == before
        assert [len(await list_objects(sweeps, each)) for each in (doomed, other.workspace_id)] == [0, 1]
        (listed,) = (await other.http.get("/v1/platform/workspaces?deleted=true")).json()["items"]
        assert listed["purged_at"]
        async with api.pool.acquire() as conn:
            assert await invariants.check(conn, None, at_rest=False) == []
        await api.pool.execute("UPDATE bus_state SET pruned_seq = last_seq")  # Only the audit log is read.
        events = await other.http.get(f"/v1/platform/events?workspace={doomed}&type=workspace.deleted")
        (record,) = events.json()["items"]
        assert (record["data"]["deleted_by"], record["data"]["reason"]) == ("test", "Left")


@pytest.mark.slow
@pytest.mark.usefixtures("ids")
async def test_purge_resumes_and_keeps_the_invariants_after_every_transaction(
    pool: Pool, caller: Caller, sweeps: SweepHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("activities.sweeps.TIME_BUDGET_S", -1)
    await delete(pool, caller.workspace_id)
    while (await ActivityEnvironment().run(sweeps.activities.sweep, SweepPartInput(PURGE))).cursor:
        await sweeps.relay()
        async with pool.acquire() as conn:
            assert await invariants.check(conn, None, at_rest=False) == []
    assert await tables_with_rows(pool, caller.workspace_id) == {"audit_events"}
    assert await list_objects(sweeps, caller.workspace_id) == []


async def test_temporal_schedule_and_unresponsive_workflow_are_ended(
    schedule_harness: ScheduleHarness, sweeps: SweepHarness
) -> None:
    harness, workspace_id = schedule_harness, schedule_harness.caller.workspace_id
    schedule, run = await harness.create(), await harness.api.start_run(harness.caller, harness.target)
    await sweeps.pool.execute("UPDATE commands SET due_at = now()")
    await harness.relay()
    await harness.describe(schedule)

    async def count_workflows() -> int:
        return (await harness.client.count_workflows(f"{names.SA_WORKSPACE} = '{workspace_id}'")).count

    await until(count_workflows)
    await delete(sweeps.pool, workspace_id)
    for _ in range(2):
        await sweeps.sweep(PURGE)
        await harness.relay()

    workflow = await harness.client.get_workflow_handle(names.run_workflow_id(UUID(run))).describe()
    assert workflow.status is WorkflowExecutionStatus.TERMINATED
    assert await harness.events("workflow.run.cancelled")
    with pytest.raises(RPCError):
        await harness.describe(schedule)


@pytest.mark.slow
async def test_scan_in_progress_is_stopped(run_harness: RunHarness, sweeps: SweepHarness) -> None:
    gate = Gate()
    async with run_harness.host(gate.tool):
        run_id = await run_harness.start(graph(scan=[]))
        await gate.entered()
        await delete(sweeps.pool, run_harness.workspace_id)
        await sweeps.sweep(PURGE)
        assert await run_harness.count_jobs(run_id) == {"cancelled": 1}
        await sweeps.relay()
        gate.open()
        assert await run_harness.wait_for_result(run_id) == "cancelled"
    await sweeps.relay()
    await sweeps.sweep(PURGE)
    assert await tables_with_rows(sweeps.pool, run_harness.workspace_id) == set()


@pytest.mark.slow
async def test_sweep_requeues_the_job_of_a_worker_whose_key_was_revoked(
    run_harness: RunHarness, sweeps: SweepHarness
) -> None:
    gate = Gate()
    async with run_harness.host(gate.tool):
        await run_harness.start(graph(scan=[]))
        await gate.entered()
        async with sweeps.pool.acquire() as conn, conn.transaction():
            key = await create_key(conn, NewKey("join", run_harness.workspace_id, ["worker:join"]), bytes(32))
            await conn.execute("UPDATE workers SET key_id = $1", key.key_id)
            await revoke_key(conn, key.key_id)
        assert (await sweeps.sweep(SweepPart.ORPHANED_JOBS)).changed == 1
        await sweeps.relay()
        await run_harness.until("SELECT status = 'pending' FROM jobs")
        gate.open()


@pytest.mark.core
async def test_one_purge_removes_every_page_of_rows_and_objects(
    api: ApiHarness, caller: Caller, sweeps: SweepHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("activities.sweeps.PAGE_SIZE", 1)
    monkeypatch.setattr("runlane.work.admin.CHUNK_SIZE", 1)
    for number in range(4):
        await QueueHarness(api.pool, caller.workspace_id).add(item(number))
        await sweeps.buckets.results.put(object_key(caller.workspace_id, uuid4()), b"x")
    await delete(api.pool, caller.workspace_id)

    await sweeps.sweep(PURGE)

    assert await api.pool.fetchval("SELECT count(*) FROM work_items") == 0
    assert await list_objects(sweeps, caller.workspace_id) == []


async def test_late_upload_is_removed_by_a_second_purge(
    api: ApiHarness, caller: Caller, sweeps: SweepHarness
) -> None:
    await delete(api.pool, caller.workspace_id)
    await catch_up(api)
    await sweeps.sweep(PURGE)
    await sweeps.buckets.results.put(object_key(caller.workspace_id, uuid4()), b"x")
    assert await sweeps.sweep(PURGE) == SweepCounts()
    await api.pool.execute(
        "UPDATE workspaces SET deleted_at = deleted_at - interval '1h', purged_at = purged_at - interval '1h'"
    )
    await sweeps.sweep(PURGE)
    assert await list_objects(sweeps, caller.workspace_id) == []


async def test_workspace_is_not_purged_while_the_storage_keeps_an_object(
    api: ApiHarness, caller: Caller, sweeps: SweepHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    await sweeps.buckets.results.put(object_key(caller.workspace_id, uuid4()), b"x")
    await delete(api.pool, caller.workspace_id)
    await catch_up(api)
    monkeypatch.setattr(Storage, "discard", AsyncMock())
    with pytest.raises(ApplicationError, match="did not delete"):
        await sweeps.sweep(PURGE)
    assert await api.pool.fetchval("SELECT count(purged_at) FROM workspaces") == 0


async def test_cli_needs_confirmation_and_frees_the_name(terminal: Terminal) -> None:
    commands = [
        "create old",
        "delete old",
        "delete old --yes",
        "delete old --yes",
        "create old",
        "list --deleted",
    ]
    results = [await terminal.run("admin", "workspace", *command.split()) for command in commands]
    assert [result.code for result in results] == [0, ExitCode.USAGE, 0, ExitCode.NOT_FOUND, 0, 0]
    assert [results[index].out.strip() in results[-1].out for index in (0, 4)] == [True, False]
